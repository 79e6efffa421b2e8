"""Each hand-written route and Python method has the options of its RPC, and no others.

A field of a request is named without the messages around it: `expiry.after_ms` is `after_ms`. A difference is
`WHO.FIELD` if an option is missing, and `WHO+OPTION` if an option has no field. A new RPC needs no entry here.
"""

import inspect
import keyword
import re
from fnmatch import fnmatchcase

import pytest
from schema import METHODS, is_unary

import ratoon
import ratoon.aio

# Each of these messages is one option.
WHOLE = {"CollectionName", "Revision", "SessionSequence", "Resolution"}

# The fields for the options that have another name.
ALIASES = {
    "at": "revision",
    "expires_unix_ms": "at_unix_ms",
    "if_exists": "absent present",
    "if_version": "version",
    "ttl": "after_ms ttl_ms",
}
HTTP_ALIASES = ALIASES | {
    "body": "value patch data",
    "Content-Type": "content_type",
    "Idempotency-Key": "session",
    "If-Match": "version present",
    "If-None-Match": "absent",
    "json": "value patch",
    "key_base64": "key",
    "Last-Event-ID": "cursor",
    "metadata.NAME": "metadata",
    "collection": "collection scope",
    "namespace": "collection scope",
    "op": "delete check",
    "Range": "offset length",
    "stale": "level",
    "value_base64": "value patch",
}
HTTP_EXCEPTIONS = {
    "HTTP's own conditions and ranges, which the route applies to the response": [
        *(f"get*+{header}" for header in ["If-Match", "If-None-Match", "If-Range"]),
        "getRecord+Range",
    ],
    "the end of the body marks the last piece": ["putFile.last"],
    "the RPC streams its requests, and so takes its session from a header, too": ["putFile+Idempotency-Key"],
    "a credential, for an EventSource": ["watch*+access_token"],
    "the route reads twice; these name the other side": ["patch+from", "patch+from_at"],
}

# The RPC of each method. A word after it chooses the action of a write.
SCOPE_METHODS = {
    "diff": "Diff", "merge": "Merge", "revert": "Revert", "restore": "Restore", "log": "Log",
    "tag": "CreateTag", "tags": "ListTags", "drop_tag": "DropTag", "clone": "CreateClone",
}  # fmt: skip
WRAPPERS = {
    "Client": SCOPE_METHODS | {
        "collections": "ListCollections", "create_namespace": "CreateNamespace", "drop_namespace": "DropNamespace",
        "set": "ConfigureNamespace",
    },
    "Collection": SCOPE_METHODS | {
        "create": "CreateCollection", "drop": "DropCollection", "set": "ConfigureCollection", "record": "Get", "get": "Get",
        "put": "Put", "patch": "Patch", "delete": "Delete", "increment": "Batch increment", "open": "PutFile", "load": "BeginLoad",
        "cancel": "CancelMerge", "scan": "Scan", "keys": "Scan", "count": "Scan", "log": "History", "watch": "Watch",
        "lock": "AcquireLock", "try_lock": "AcquireLock", "locks": "ListLocks", "break_lock": "ReleaseLock",
    },
    "Batch": {action: f"Batch {action}" for action in ["put", "patch", "increment", "delete", "check"]},
}  # fmt: skip
# They call no RPC, or only other methods.
NOT_WRAPPERS = {"at", "batch", "collection", "using", "items", "values", "update"}
# The object of a method has these: its name, and what `at` and `connect` were given.
OF_THE_OBJECT = set("collection namespace scope clone source to revision to_revision level min_index".split())
PYTHON_ALIASES = ALIASES | {
    "after": "from",
    "base": "from from_revision",
    "content": "with_content",
    "detach_clones": "dependants",
    "history": "history_ms",
    "into": "target update",
    "max_removed": "records parts_per_million",
    "name": "tag target",
    "prefix": "start end",
    "previous": "with_previous",
    "protected": "is_protected",
    "quota": "quota_bytes",
    "resolve": "resolutions",
    "revert": "revert_index",
    "undo": "undo_ms",
}
SETTINGS = ["history_ms", "undo_ms", "value_bytes_max", "content_type", "schema_label"]
PYTHON_EXCEPTIONS = {
    "the library sets it": [
        "*.session", "*.cursor", "*.log.before", "*.step_rows", "*.load.idle_ms", "*.watch.has_content", "*.open.data",
        "*.open.last", "*lock.fence", "*lock.holder", "*.cancel.began_index", "*.cancel.target",
    ],
    "the method stands for one value of it": [
        "*.drop_namespace.recursive", "*.break_lock.force", "Batch.delete.delete",
        "Batch.check.check", *(f"*.{method}.{field}" for method in ["scan", "keys", "count"] for field in ["keys_only", "count_only"]),
    ],
    "it does not apply here": [
        "*.count.limit", "*.count.reverse", "Collection.clone.grants", *(f"Client.clone.{field}" for field in SETTINGS),
    ],
    "only the command line restores from a backup": ["*.restore.backup_index"],
    "the codec of the collection has it": ["*.put.content_type"],
    "a `ttl` gives the same": ["*.at_unix_ms"],
    "the iterator reads only as many pages as are used": ["Collection.log.limit"],
    "it chooses between reading and writing": ["*.open+mode"],
    "the library applies it": ["*.get+default", "*.open+newline", "*.load+replace"],
}  # fmt: skip


def fields_of(message, action: str | None = None) -> set[str]:
    names = set()
    for field in message.fields:
        nested = field.message_type
        if action and field.containing_oneof and field.containing_oneof.name == "action" and field.name != action:
            continue
        if nested and nested.fields and nested.name not in WHOLE and not nested.GetOptions().map_entry:
            names |= fields_of(nested, action)
        else:
            names.add(field.name)
    return names


def differences(who: str, rpc: str, options: set[str], aliases: dict[str, str], implied: set[str]) -> set[str]:
    name, *action = rpc.split()
    fields = fields_of(METHODS[name].input_type, *action)
    covered = {option: {option} & fields or set(aliases.get(option, "").split()) & fields for option in options}
    missing = fields.difference(implied, *covered.values())
    return {f"{who}.{field}" for field in missing} | {f"{who}+{option}" for option in options if not covered[option]}


def assert_explained(found: set[str], exceptions: dict[str, list[str]]) -> None:
    patterns = [pattern for listed in exceptions.values() for pattern in listed]
    unexplained = sorted(it for it in found if not any(fnmatchcase(it, pattern) for pattern in patterns))
    unneeded = [pattern for pattern in patterns if not any(fnmatchcase(it, pattern) for it in found)]
    assert not unexplained and not unneeded, f"without a reason: {unexplained}; no longer needed: {unneeded}"


def parameters_of(function) -> set[str]:
    return set(inspect.signature(function).parameters) - {"self"}


def test_each_route_has_the_options_of_its_rpc(admin):
    document = admin.ok("GET /openapi.json")
    found = set()
    for operation in (operation for methods in document["paths"].values() for operation in methods.values()):
        name, rpc = operation["operationId"], operation["x-rpc"]
        options = {parameter["name"] for parameter in operation["parameters"]}
        body_types = operation.get("requestBody", {}).get("content", {})
        if name == "batch":
            options |= set(document["components"]["schemas"]["BatchWrite"]["properties"])
        elif body_types:
            options |= {"body", "Content-Type"} if name.startswith("put") else {"body"}
        found |= differences(name, f"{rpc} increment" if name == "increment" else rpc, options, HTTP_ALIASES, set())
    assert_explained(found, HTTP_EXCEPTIONS)


def test_each_python_method_has_the_options_of_its_rpc():
    assert {"stale", "min_index"} <= parameters_of(ratoon.connect)
    found = set()
    for kind, wrappers in WRAPPERS.items():
        for owner in [getattr(ratoon, kind), getattr(ratoon.aio, f"Async{kind}")]:
            functions = inspect.getmembers(owner, inspect.isfunction)
            own = {name for name, function in functions if function.__module__.startswith("ratoon") and name[0] != "_"}
            assert own - NOT_WRAPPERS == set(wrappers)
            for name, rpc in wrappers.items():
                found |= differences(f"{kind}.{name}", rpc, parameters_of(getattr(owner, name)), PYTHON_ALIASES, OF_THE_OBJECT)
    assert_explained(found, PYTHON_EXCEPTIONS)


@pytest.mark.parametrize("api", [ratoon.Api, ratoon.aio.AsyncApi])
def test_the_python_api_has_every_unary_method_with_every_field(api):
    expected = {
        re.sub(r"(?<!^)(?=[A-Z])", "_", name).lower(): {it.name + "_" * keyword.iskeyword(it.name) for it in method.input_type.fields}
        for name, method in METHODS.items()
        if is_unary(method)
    }
    functions = inspect.getmembers(api, inspect.isfunction)
    assert {name: parameters_of(function) for name, function in functions if name[0] != "_"} == expected
