"""One table of scenarios. Each runs through every interface that has its operations, and expects the same."""

import json
import random

import pytest
from interfaces import ALL, MIB, CommandLine, Grpc, Python, Refused
from support import wait_for

FILE = random.Random(1).randbytes(5 * MIB)
"""Too large for a value."""
ODD_KEYS = ["a b+c", "a%2Fb", "a&b=c?d#e", "a/", "a//b", "a@1/b", "aé€😀", "A", "a<b>\"'"]


def through_all_with(*operations: str):
    kinds = [kind for kind in ALL if all(hasattr(kind, operation) for operation in operations)]
    assert len(kinds) > 1, operations
    return pytest.mark.parametrize("api", kinds, indirect=True)


values_and_files = pytest.mark.parametrize("put", ["put", "put_file"], indirect=True)


@pytest.fixture(scope="module")
def connected(ratoon_cluster):
    return {kind: kind(ratoon_cluster) for kind in ALL}


@pytest.fixture
def apis(connected, db):
    """All interfaces, for one empty collection."""
    return {kind: api.of("items", db.namespace) for kind, api in connected.items()}


@pytest.fixture
def api(request, apis):
    return apis[request.param]


@pytest.fixture
def put(request):
    """Writes either a value or a file."""
    return lambda api, key, content: getattr(api, request.param)(key, content)


def refused(code: str):
    return pytest.raises(Refused, match=f"^{code}$")


def content_of(api) -> dict[str, bytes]:
    return {key: api.get(key) for key in api.keys()}


@through_all_with()
def test_every_interface_reads_what_another_has_written(api, apis):
    values = {"binary": bytes(range(256)), "empty": b"", "json": b'{ "a":1.0 }\n'}
    files = {"empty-file": b"", "file": FILE}
    for key, value in values.items():
        api.put(key, value)
    for key, content in files.items():
        api.put_file(key, content)
    for reader in apis.values():
        assert content_of(reader) == values | files
        assert reader.get_range("file", MIB - 3, MIB) == FILE[MIB - 3 : 2 * MIB - 3]
        assert reader.get_range("binary", 250, 100) == values["binary"][250:]


@through_all_with()
def test_keys_are_kept_exactly_and_listed_in_the_order_of_their_bytes(api, apis):
    for key in ODD_KEYS:
        api.put(key, key.encode())
    assert api.keys() == apis[Python].keys() == sorted(ODD_KEYS)
    assert content_of(api) == {key: key.encode() for key in ODD_KEYS}
    assert api.keys("a/") == ["a/", "a//b"]
    assert api.keys("a b+") == ["a b+c"]


@through_all_with()
@values_and_files
def test_a_key_is_created_only_while_it_is_absent(api, put):
    put(api, "k", b"first")
    with refused("condition_failed"):
        api.put_if_absent("k", b"second")
    assert api.get("k") == b"first"
    api.delete("k")
    with refused("record_not_found"):
        api.get("k")
    api.put_if_absent("k", b"third")
    assert content_of(api) == {"k": b"third"}


@through_all_with()
@values_and_files
def test_a_read_at_a_version_shows_that_version(api, apis, put):
    put(api, "k", b"old")
    put(api, "k", b"new")
    api.delete("k")
    deletion, new, old = apis[Python].versions("k")
    assert [api.get("k", at=old), api.get("k", at=new)] == [b"old", b"new"]
    with refused("record_not_found"):
        api.get("k", at=deletion)


@through_all_with("put_if_version")
@values_and_files
def test_a_version_is_not_used_again_even_for_the_same_content(api, put):
    put(api, "k", b"same")
    put(api, "k", b"same")
    newest, older = api.versions("k")
    with refused("condition_failed"):
        api.put_if_version("k", b"lost update", older)
    api.put_if_version("k", b"update", newest)
    assert api.get("k") == b"update"


@through_all_with("put_expiring")
def test_an_expired_record_is_absent_everywhere(api, apis):
    api.put_expiring("lasting", b"1", 3600)
    api.put_expiring("short", b"1", 1)
    wait_for(lambda: api.keys() == ["lasting"])
    for reader in apis.values():
        with refused("record_not_found"):
            reader.get("short")
    api.put_if_absent("short", b"2")


@through_all_with("patch", "increment")
def test_patches_and_increments_change_a_value_or_nothing(api):
    api.patch("user", {"age": 33, "city": "Lyon"})
    api.patch("user", {"age": None, "name": "Ada"})
    assert [api.increment("n", -2), api.increment("n", 2**63 - 1)] == [-2, 2**63 - 3]
    api.put_file("file", b"1")
    for key in ["n", "user", "file"]:
        with refused("not_integer"):
            api.increment(key, 3)
    with refused("not_json"):
        api.patch("file", {"a": 1})
    documents = {key: json.loads(value) for key, value in content_of(api).items()}
    assert documents == {"file": 1, "n": 2**63 - 3, "user": {"city": "Lyon", "name": "Ada"}}


@through_all_with("create_all")
def test_a_batch_writes_all_or_nothing(api):
    api.put("b", b"old")
    with refused("condition_failed"):
        api.create_all(["a", "b", "c"])
    assert content_of(api) == {"b": b"old"}
    api.create_all(["a", "c"])
    assert api.versions("a") == api.versions("c")


@through_all_with("merge")
@values_and_files
def test_a_clone_is_isolated_until_it_is_merged(api, put):
    put(api, "changed", b"1")
    put(api, "deleted", b"1")
    api.clone("branch")
    branch = api.of("branch")
    put(branch, "changed", b"2")
    branch.delete("deleted")
    put(api, "later", b"1")
    assert content_of(branch) == {"changed": b"2"}
    assert api.get("changed") == b"1"
    assert branch.diff() == ["changed", "deleted"]
    assert branch.merge() == 2
    assert content_of(api) == {"changed": b"2", "later": b"1"}


@through_all_with("merge")
@values_and_files
def test_a_conflict_merges_nothing(api, put):
    api.clone("branch")
    branch = api.of("branch")
    put(branch, "a", b"theirs")
    put(branch, "b", b"theirs")
    put(api, "b", b"ours")
    with refused("merge_conflict"):
        branch.merge()
    assert content_of(api) == {"b": b"ours"}


@through_all_with("restore")
@values_and_files
def test_a_restore_to_a_version_from_the_history_brings_it_back(api, put):
    put(api, "k", b"good")
    put(api, "k", b"bad")
    put(api, "other", b"bad")
    assert api.restore(api.versions("k")[1]) == 2
    assert content_of(api) == {"k": b"good"}


@through_all_with("revert")
@values_and_files
def test_a_revert_keeps_later_changes(api, put):
    put(api, "k", b"good")
    api.clone("branch")
    put(api.of("branch"), "k", b"bad")
    api.of("branch").merge()
    put(api, "later", b"1")
    assert api.revert(api.versions("k")[0]) == 1
    assert content_of(api) == {"k": b"good", "later": b"1"}


@through_all_with("cancel")
def test_a_large_write_can_be_cancelled_from_anywhere(api, apis):
    assert not api.cancel()
    load = apis[Grpc].begin_load()
    assert api.cancel()
    with refused("cancelled"):
        apis[Grpc].end_load(load)


@through_all_with("lock")
def test_a_lock_excludes_all_others_and_is_no_record(api, apis):
    for rival in [other for other in apis.values() if hasattr(other, "lock")]:
        lock = api.lock("cron")
        with refused("condition_failed"):
            rival.lock("cron")
        assert api.keys() == []
        api.unlock("cron", lock)
        rival.unlock("cron", rival.lock("cron"))


@through_all_with("clone")
def test_mistakes_have_the_same_codes(api):
    with refused("collection_not_found"):
        api.of("missing").get("k")
    with refused("collection_not_found"):
        api.of("missing").put_file("k", b"1")
    api.clone("branch")
    with refused("already_exists"):
        api.clone("branch")
    assert api.keys() == []


@through_all_with("put_if_version")
def test_keys_and_values_have_the_same_limits(api):
    api.put("k" * 4096, FILE[: 4 * MIB])
    with refused("key_too_large"):
        api.put("k" * 4097, b"1")
    # The command line stores a larger value as a file.
    if not isinstance(api, CommandLine):
        with refused("value_too_large"):
            api.put("k", FILE[: 4 * MIB + 1])
    assert api.keys() == ["k" * 4096]
