"""The API, written once for asyncio. `build.rs` derives the blocking API from this file."""

from __future__ import annotations

import os
import random
import secrets
import time
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from contextlib import suppress
from functools import partial
from itertools import islice
from types import EllipsisType
from typing import TYPE_CHECKING, Any, Generic, Literal, TypeVar, overload

from . import _types, v1
from ._errors import AlreadyExists, ConditionFailed, NotFound, PermissionDenied, invalid
from ._io_async import AsyncCollectionBase, run, sleep
from ._location import Connection, Location, precondition
from ._native import Input
from ._rpc_async import AsyncApi
from ._types import (
    JSON,
    NOW,
    Codec,
    Diff,
    Difference,
    Duration,
    Event,
    HeldLock,
    Key,
    Loaded,
    LogEntry,
    Merge,
    Revision,
    NativeRevision,
    Record,
    Side,
    Tag,
    V,
    Version,
    Write,
    encode_key,
    milliseconds,
    native_revision,
    optional_milliseconds,
    revision_message,
    settings_message,
    ttl_change,
    ttl_field,
)

if TYPE_CHECKING:
    from . import _native

D = TypeVar("D")

_UPDATE_PAUSE_SECONDS_MAX = 0.2
_LOAD_PAGE_RECORDS = 256


def connect(
    profile: str | os.PathLike[str] | None = None,
    *,
    config_dir: str | os.PathLike[str] | None = None,
    namespace: str | None = None,
    timeout: Duration = 30,
    stale: bool = False,
    min_index: int = 0,
) -> AsyncClient:
    """A client of a cluster. It connects on its first call. One is enough for all threads and forks.

    Args:
        profile: The name of a profile, or the path of its file. By default ``$RATOON_PROFILE``, or
            ``default``, or else the cluster of a running ``ratoon dev``.
        config_dir: Where the profiles are. By default ``$RATOON_CONFIG_DIR``, or ``~/.config/ratoon``.
        namespace: What a collection name without a slash belongs to. By default ``$RATOON_NAMESPACE``, or ``default``.
        timeout: The time for one call with all its retries and failovers. A write is executed once.
        stale: Read the state of any node that responds, even without a quorum. It may lack recent writes.
        min_index: With `stale`, read only a state that includes this index, such as the version of a write.

    Raises:
        InvalidArgument: The profile is missing or malformed.
    """
    chosen = os.fspath(profile or os.environ.get("RATOON_PROFILE") or "default")
    if "://" in chosen:
        raise invalid("connect takes a profile, not a URL", "`ratoon client create NAME` writes a profile")
    namespace = namespace or os.environ.get("RATOON_NAMESPACE") or "default"
    connection = Connection(chosen, config_dir, milliseconds(timeout), min_index if stale else None)
    connection.has_default_profile = not profile and not config_dir
    return AsyncClient(connection, namespace)


def _unique(name: str) -> str:
    return f"{name[:40]}-{secrets.token_hex(6)}"


class AsyncRows(Generic[D]):
    """The results of a read. It ends when a step raises. Unlike a generator, it then does not look complete."""

    def __init__(self, begin: Callable[[], _native.Call[_native.Items]] | None, convert: Callable[[Any], D]) -> None:
        self._begin, self._convert = begin, convert
        self._items: _native.Items | None = None
        self._page: deque[tuple[Any, ...]] = deque()
        self._is_interrupted = False

    def __aiter__(self) -> AsyncRows[D]:
        return self

    async def __anext__(self) -> D:
        if self._is_interrupted:
            raise invalid("an earlier step of this read was cancelled or has failed", "begin the read again")
        try:
            if self._begin:
                self._items, self._begin = await run(self._begin()), None
            while not self._page and self._items is not None and await run(self._items.fetch(None)):
                self._page.extend(self._items.take())
            if self._page:
                return self._convert(self._page.popleft())
        except BaseException:
            # A traceback would keep the read alive, and its temporary tag would be renewed.
            self._items, self._is_interrupted = None, True
            raise
        self._items = None
        raise StopAsyncIteration

    async def aclose(self) -> None:
        """Closes the read now, instead of when it is no longer referenced."""
        self._begin = self._items = None
        self._page.clear()


class AsyncScope(Generic[V]):
    """What a collection and a namespace have in common. For a namespace, each call is atomic across collections."""

    _connection: Connection
    _codec: Codec[V]
    _revision: NativeRevision

    @property
    def _scope(self) -> str:
        raise NotImplementedError

    @property
    def _target(self) -> dict[str, Any]:
        return {"collection" if "/" in self._scope else "namespace": self._scope}

    @property
    def api(self) -> AsyncApi:
        """Every unary method of the cluster's API, with all its options, like ``api.list_nodes()``."""
        return AsyncApi(self._connection)

    def diff(
        self,
        base: AsyncScope[Any] | None = None,
        *,
        prefix: Key = "",
        update: bool = False,
        revert: int = 0,
        restore: Revision | None = None,
        on_conflict: Side | None = None,
        resolve: Mapping[str, Side] | None = None,
        by_field: bool = False,
        keys_only: bool = False,
    ) -> AsyncIterator[Difference[V]]:
        """The records that differ from `base`, in key order. Without `base`: what `merge` would change.

        `on_conflict`, `resolve` and `by_field` are those of the merge or the revert.

        Args:
            update: The other direction: what a merge of its source would change in this clone.
            revert: What a revert of this index would change.
            restore: What a restore of this revision would change.
            keys_only: Do not transfer the values, so the `data` of the records is empty.
        """
        if sum([base is not None, update, revert != 0, restore is not None]) > 1:
            raise invalid("a diff shows only one thing", "pass one of `base`, `update`, `revert` and `restore`")
        if (base is not None or restore is not None) and (on_conflict or resolve or by_field):
            raise invalid("this diff has no conflicts", "omit `on_conflict`, `resolve` and `by_field`")

        other = None if base is None else (base._scope, base._revision)
        of = Diff(other, revert, None if restore is None else native_revision(restore), keys_only)
        options = self._merge(on_conflict, resolve, by_field)._replace(update=update)
        return AsyncRows(
            lambda: self._connection.native.diff(self._scope, of, options, encode_key(prefix)),
            lambda fields: _types.difference_of(fields, self._codec),
        )

    async def merge(
        self,
        on_conflict: Side | None = None,
        *,
        resolve: Mapping[str, Side] | None = None,
        by_field: bool = False,
        into: AsyncScope[Any] | str | None = None,
        if_unchanged_since: Revision | EllipsisType = ...,
        message: str = "",
        author: str = "",
    ) -> int:
        """Merges the changes of this clone into its source, atomically. Returns their number.

        To update a clone, merge in the other direction: ``source.merge(into=clone)``. In both directions,
        ``"ours"`` is the target.

        Args:
            on_conflict: For the records that both have changed. Without a choice, they raise `MergeConflict`.
            resolve: Choices for single keys; in a namespace, for ``COLLECTION/KEY``, and for ``COLLECTION/``
                if one side has dropped or renamed it.
            by_field: Merge JSON objects field by field. A choice then affects only fields that both have changed.
            into: The target, or its full name: the source, or a clone. Any other raises an error.
            if_unchanged_since: Raise `ConditionFailed` if the target has changed after this revision.
            message: A message for the commit history (`log`).
            author: The author to record, if the client's name does not identify them.
        """
        revision = precondition("if_unchanged_since", if_unchanged_since)
        since = None if revision is None else native_revision(revision)
        target = into._scope if isinstance(into, AsyncScope) else into
        options = self._merge(on_conflict, resolve, by_field)
        options = options._replace(into=target, if_unchanged_since=since, note=(message, author))
        return await run(self._connection.native.merge(self._scope, options))

    async def revert(
        self,
        index: int,
        on_conflict: Side | None = None,
        *,
        resolve: Mapping[str, Side] | None = None,
        by_field: bool = False,
        message: str = "",
        author: str = "",
    ) -> int:
        """Undoes the entry of `log` with this index, and keeps later changes. Returns the number of changed records.

        What was changed again later is a conflict, as in `merge`: ``"ours"`` keeps the later change.
        """
        if self._revision != NOW:
            raise invalid("an earlier revision cannot be changed", "call `revert` without `at`")
        options = self._merge(on_conflict, resolve, by_field)._replace(note=(message, author))
        return await run(self._connection.native.revert(self._scope, index, options))

    async def restore(
        self, revision: Revision | None = None, prefix: Key = "", *, message: str = "", author: str = ""
    ) -> int:
        """Makes this collection or namespace as it was at a revision, atomically. Returns the number of changed records.

        Without a revision, it undoes the drop of this name, or raises `ConditionFailed` with the revisions to
        choose from. In a collection, `prefix` limits it to some keys.
        """
        if self._revision != NOW:
            raise invalid("an earlier revision cannot be changed", "pass the revision to `restore` instead of `at`")
        at = NOW if revision is None else native_revision(revision)
        return await run(self._connection.native.restore(self._scope, at, encode_key(prefix), (message, author)))

    def _merge(self, side: Side | None, resolve: Mapping[str, Side] | None, by_field: bool) -> Merge:
        resolutions: list[tuple[str, bytes, str]] = []
        for name, take in (resolve or {}).items():
            collection, _, key = ("", "", name) if "/" in self._scope else name.partition("/")
            resolutions.append((collection, encode_key(key), take))
        return Merge(self._revision, False, side, resolutions, by_field)

    def log(self) -> AsyncIterator[LogEntry]:
        """The tags, and the changes that `revert` can undo, newest first."""
        return AsyncRows(lambda: self._connection.native.log(self._scope), _types.log_entry_of)

    async def tag(self, name: str, *, ttl: Duration | None = None, message: str = "", author: str = "") -> Tag:
        """Tags this revision. ``at(name)`` can read it until the tag is dropped or expires.

        The tag of a collection may have a `ttl`, which ``at(name).tag(name, ttl=...)`` renews. A name that begins
        with ``tmp-`` must have one, and needs only the grant ``read``.
        """
        at = revision_message(self._revision)
        note: v1.Note = {"message": message, "author": author}
        created = await self.api.create_tag(**self._target, tag=name, revision=at, note=note, ttl_ms=ttl_field(ttl))
        return _types.tag_of(created["tag"] or {})

    async def tags(self) -> list[Tag]:
        """The tags, by name."""
        return [_types.tag_of(tag) for tag in (await self.api.list_tags(**self._target))["tags"]]

    async def drop_tag(self, name: str) -> None:
        """Removes a tag; its revision then stays readable only as long as the history keeps it."""
        await self.api.drop_tag(**self._target, tag=name)


class AsyncClient(AsyncScope[Any]):
    """A cluster, seen from one namespace. ``client["users"]`` is a collection of JSON values."""

    def __init__(self, connection: Connection, namespace: str, revision: NativeRevision = NOW) -> None:
        self._connection, self._codec, self._revision = connection, JSON, revision
        self.namespace = namespace

    @property
    def _scope(self) -> str:
        return self.namespace

    def at(self, revision: Revision) -> AsyncClient:
        """The namespace as it was: for its collections, and for clones, tags, diffs and merges."""
        return AsyncClient(self._connection, self.namespace, native_revision(revision))

    def __repr__(self) -> str:
        return f"<{type(self).__name__} in {self.namespace}>"

    def __getitem__(self, name: str) -> AsyncCollection[Any]:
        return self.collection(name)

    @overload
    def collection(self, name: str) -> AsyncCollection[Any]: ...

    @overload
    def collection(self, name: str, codec: Codec[V]) -> AsyncCollection[V]: ...

    def collection(self, name: str, codec: Codec[Any] = JSON) -> AsyncCollection[Any]:
        """The collection ``NAME`` or ``NAMESPACE/NAME``. This does not check that it exists."""
        name = name if "/" in name else f"{self.namespace}/{name}"
        return AsyncCollection(self._connection, name, codec, self._revision)

    async def collections(self) -> list[str]:
        """The names of the collections in the namespace, without the namespace."""
        names = await run(self._connection.native.collections(self.namespace))
        return [name.partition("/")[2] for name in names]

    def using(self, namespace: str) -> AsyncClient:
        """The same connection, seen from another namespace."""
        return AsyncClient(self._connection, namespace)

    async def create_namespace(self, name: str) -> AsyncClient:
        """Creates a namespace unless it exists, and returns `using` it."""
        with suppress(AlreadyExists):
            await self.api.create_namespace(name=name)
        return self.using(name)

    async def drop_namespace(self, name: str, *, purge: bool = False) -> None:
        """Drops a namespace with all its collections. Their clones in other namespaces remain.

        With `purge`, they cannot be restored, and their space is freed at once.
        """
        await self.api.drop_namespace(name=name, recursive=True, purge=purge)

    async def clone(
        self,
        name: str | None = None,
        *,
        at: Revision | None = None,
        ttl: Duration | None = None,
        grants: Mapping[str, Literal["read", "write", "own"]] | None = None,
    ) -> AsyncNamespaceClone:
        """Clones all collections of the namespace at one revision, without copying records.

        As a context manager, the clone is purged at the end.

        Args:
            name: Random by default.
            ttl: The cluster purges the clone after this time.
            grants: Permissions of other clients in the clone, by their names. They are dropped with it.
        """
        name = name or _unique(self.namespace)
        revision = revision_message(self._revision if at is None else native_revision(at))
        texts = [f"{client}={right}" for client, right in (grants or {}).items()]
        await self.api.create_clone(
            source=self.namespace, target=name, revision=revision, ttl_ms=ttl_field(ttl), grants=texts
        )
        return AsyncNamespaceClone(self._connection, name)

    async def set(
        self,
        *,
        ttl: Duration | None | EllipsisType = ...,
        quota: int | None = None,
        protected: bool | None = None,
        file_store: str | None = None,
    ) -> None:
        """Changes the given settings of the namespace, like ``ratoon namespace set``.

        Args:
            ttl: Only for a clone: it is purged this long from now; None: never.
            quota: The bytes that it may store; 0: no limit.
            protected: Whether it changes only by merges and reverts.
            file_store: Where the content of new files is stored, like ``s3://bucket/prefix``; empty: on the nodes.
        """
        await self.api.configure_namespace(
            namespace=self.namespace,
            ttl_ms=ttl_change(ttl),
            quota_bytes=quota,
            is_protected=protected,
            file_store=file_store,
        )

    def batch(self, guard: AsyncLock | EllipsisType = ...) -> AsyncBatch:
        """Collects writes, and executes them atomically when its context ends without an exception.

        With `guard`, the batch raises `ConditionFailed` unless that lock is still held.
        """
        if guard is None:
            raise invalid("the guard is None", "`try_lock` returns None if another process holds the lock")
        return AsyncBatch(self._connection, [] if guard is ... else [guard._guard])


class AsyncNamespaceClone(AsyncClient):
    """A cloned namespace."""

    async def drop(self, *, purge: bool = False) -> None:
        """See `drop_namespace`."""
        await self.drop_namespace(self.namespace, purge=purge)

    async def __aenter__(self) -> AsyncNamespaceClone:
        return self

    async def __aexit__(self, *exception: object) -> None:
        with suppress(NotFound):
            await self.drop(purge=True)


class AsyncCollection(AsyncCollectionBase[V], AsyncScope[V]):
    """Keys with their values, in key order. A read sees every write that was acknowledged before it.

    A write returns when a quorum of the voters has it on disk. With ``if_version``, the record must have
    that version; with ``if_exists``, it must exist or not. Otherwise the write raises `ConditionFailed`.
    A precondition that is None raises `InvalidArgument`.
    """

    @property
    def _scope(self) -> str:
        return self.name

    async def create(
        self,
        *,
        history: Duration | None = None,
        undo: Duration | None = None,
        value_bytes_max: int | None = None,
        content_type: str | None = None,
        schema_label: str | None = None,
    ) -> AsyncCollection[V]:
        """Creates the collection unless it exists. Only a collection that is missing needs the grant ``own``.

        Args:
            history: How long earlier versions are kept; by default an hour.
            undo: How long the content before a merge, a restore or a replacing load is kept; by default 30 days.
            value_bytes_max: The largest value; by default and at most 4 MiB.
            content_type: The type of records that are written without one.
            schema_label: The name of the schema that values follow, for readers.
        """
        settings = settings_message(history, undo, value_bytes_max, content_type, schema_label)
        try:
            await self.api.create_collection(collection=self._changeable_name(), settings=settings)
        except AlreadyExists:
            pass
        except PermissionDenied as refusal:
            try:
                # Any read tells whether the collection exists.
                await self.record(b"\0")
            except NotFound:
                raise refusal from None
        return self

    async def set(
        self,
        *,
        ttl: Duration | None | EllipsisType = ...,
        history: Duration | None = None,
        undo: Duration | None = None,
        value_bytes_max: int | None = None,
        content_type: str | None = None,
        schema_label: str | None = None,
    ) -> None:
        """Changes the given settings, like ``ratoon collection set``. `create` explains them.

        Only a clone has a `ttl`: it is purged this long from now; None: never.
        """
        settings = settings_message(history, undo, value_bytes_max, content_type, schema_label)
        await self.api.configure_collection(collection=self._changeable_name(), settings=settings, ttl_ms=ttl_change(ttl))

    async def drop(self, *, detach_clones: bool = False, purge: bool = False) -> None:
        """Drops the collection. If it has clones, that needs `detach_clones`; they keep their records.

        With `purge`, it cannot be restored, and its space is freed at once.
        """
        dependants: v1.Dependants = "DEPENDANTS_DETACH" if detach_clones else "DEPENDANTS_REFUSE"
        await self.api.drop_collection(collection=self._changeable_name(), dependants=dependants, purge=purge)

    def at(self, revision: Revision) -> AsyncCollection[V]:
        """The collection as it was: for reads, clones, tags, diffs and merges. Those may raise `HistoryGone`."""
        return AsyncCollection(self._connection, self.name, self._codec, native_revision(revision))

    async def record(self, key: Key) -> Record[V] | None:
        """The value with its version and attributes; None if the key is absent."""
        fields = await run(self._native.get(self.name, encode_key(key), self._revision))
        return None if fields is None else _types.record_of(fields, self._codec)

    @overload
    async def get(self, key: Key) -> V | None: ...

    @overload
    async def get(self, key: Key, default: D) -> V | D: ...

    async def get(self, key: Key, default: Any = None) -> Any:
        """The value, or the whole content of a file; `default` if the key is absent."""
        fields = await run(self._native.get(self.name, encode_key(key), self._revision))
        if fields is None:
            return default
        _, data, *_, file_size = fields
        if file_size is not None:
            async with await self.open(key) as file:
                data = await file.read()
        return self._codec.decode(data)

    async def put(
        self,
        key: Key,
        value: V,
        *,
        ttl: Duration | None = None,
        if_version: int | EllipsisType = ...,
        if_exists: bool | EllipsisType = ...,
    ) -> int:
        """Stores a value of up to 4 MiB, which expires after `ttl`. Returns its version."""
        version, _, _ = await run(self._native.write([_put(self, key, value, ttl, if_version, if_exists)]))
        return version

    async def patch(
        self, key: Key, patch: Any, *, if_version: int | EllipsisType = ..., if_exists: bool | EllipsisType = ...
    ) -> int:
        """Merges a JSON document into the value atomically (RFC 7396): None removes a field. Returns the version."""
        write = self._write("patch", key, if_version, if_exists, value=JSON.encode(patch))
        version, _, _ = await run(self._native.write([write]))
        return version

    async def increment(
        self,
        key: Key,
        by: int = 1,
        *,
        ttl: Duration | None = None,
        if_version: int | EllipsisType = ...,
        if_exists: bool | EllipsisType = ...,
    ) -> int:
        """Adds to a 64-bit integer atomically, and returns the sum. An absent value counts as 0.

        If this creates the record, that expires after `ttl`. An existing record keeps its expiry.
        """
        write = self._write("increment", key, if_version, if_exists, by=by, ttl_ms=optional_milliseconds(ttl))
        _, _, sums = await run(self._native.write([write]))
        return sums[0]

    async def delete(self, key: Key, *, if_version: int | EllipsisType = ..., if_exists: bool | EllipsisType = ...) -> bool:
        """Deletes a value or a file. Returns whether it existed."""
        _, existed, _ = await run(self._native.write([self._write("delete", key, if_version, if_exists)]))
        return existed[0]

    async def update(self, key: Key, function: Callable[[Any], V]) -> V:
        """Read-modify-write: stores ``function(value)`` and returns it; `value` is None for an absent key.

        If another writer changes the record meanwhile, `function` is called again, so no update is lost. The
        record keeps its expiry.
        """
        pause = 0.002
        while True:
            old = await self.record(key)
            new = function(None if old is None else old.value)
            if old is None:
                write = _put(self, key, new, None, ..., False)
            else:
                expires = None if old.expires is None else round(old.expires.timestamp() * 1000)
                write = _put(self, key, new, None, old.version, ...)
                write = write._replace(content_type=old.content_type, expires_unix_ms=expires)
            with suppress(ConditionFailed):
                await run(self._native.write([write]))
                return new
            await sleep(random.uniform(0, pause))
            pause = min(2 * pause, _UPDATE_PAUSE_SECONDS_MAX)

    async def load(
        self,
        records: Iterable[tuple[Key, V]],
        *,
        prefix: Key = "",
        replace: bool = False,
        max_removed: int | str | None = None,
        allow_empty: bool = False,
        message: str = "",
        author: str = "",
    ) -> Loaded:
        """Stores any number of records atomically, like ``ratoon import``. Equal ones keep their versions.

        Args:
            records: Pairs of key and value, such as ``prices.items()``, with each key once. Nothing is written
                if they raise an exception.
            prefix: It is added to each key.
            replace: Remove all other records with the prefix.
            max_removed: Fail with the code ``too_many_removed`` rather than remove more records: a number, or
                a share of the records with the prefix. By default ``"10%"``, or with `allow_empty` ``"100%"``.
            allow_empty: Replace even if there are no `records`. Otherwise that fails with ``empty_input``.

        Raises:
            MergeConflict: Another client has meanwhile written one of the keys, or a key that is replaced.
        """
        if isinstance(records, Mapping):
            raise invalid("load takes pairs of key and value", "pass `records.items()`")
        if not replace and (max_removed is not None or allow_empty):
            raise invalid("only a replacement removes records", "add `replace=True`")
        name = self._changeable_name()
        start = encode_key(prefix)
        encoded = ((start + encode_key(key), self._codec.encode(value)) for key, value in records)
        collected = Input()
        while page := list(islice(encoded, _LOAD_PAGE_RECORDS)):
            await run(collected.add(page, self._codec.content_type))
        limit = None if max_removed is None else str(max_removed)
        replacement = (start, limit, allow_empty) if replace else None
        counts = await run(self._native.load(name, collected, replacement, (message, author)))
        return Loaded(*counts)

    async def cancel(self) -> bool:
        """Cancels the merge, restore or load that is writing to this collection. Returns False if there is none."""
        namespace, _, name = self._changeable_name().partition("/")
        return (await self.api.cancel_merge(namespace=namespace, target=name))["cancelled"]

    def scan(
        self, prefix: Key = "", *, start: Key = "", end: Key = "", limit: int | None = None, reverse: bool = False
    ) -> AsyncIterator[Record[V]]:
        """The records with a prefix, from `start` up to but without `end`. All show the same revision."""
        return self._scan((prefix, start, end), lambda record: record, limit, reverse)

    def _scan(
        self, keys: tuple[Key, Key, Key], take: Callable[[Record[V]], D], limit: int | None = None, reverse: bool = False
    ) -> AsyncIterator[D]:
        prefix, start, end = map(encode_key, keys)
        begin = partial(self._native.scan, self.name, self._revision, (prefix, start, end), limit or 0, reverse, False)
        return AsyncRows(None if limit == 0 else begin, lambda fields: take(_types.record_of(fields, self._codec)))

    def keys(
        self, prefix: Key = "", *, start: Key = "", end: Key = "", limit: int | None = None, reverse: bool = False
    ) -> AsyncIterator[str]:
        """Like `scan`, without transferring the values."""
        bounds = (encode_key(prefix), encode_key(start), encode_key(end))
        begin = partial(self._native.scan, self.name, self._revision, bounds, limit or 0, reverse, True)
        return AsyncRows(None if limit == 0 else begin, lambda fields: _types.decode_key(fields[0]))

    def items(self, prefix: Key = "") -> AsyncIterator[tuple[str, V]]:
        """Like `scan`, as pairs of key and value."""
        return self._scan((prefix, "", ""), lambda record: (record.key, record.value))

    def values(self, prefix: Key = "") -> AsyncIterator[V]:
        """Like `scan`, only the values."""
        return self._scan((prefix, "", ""), lambda record: record.value)

    async def count(self, prefix: Key = "", *, start: Key = "", end: Key = "") -> int:
        """The number of records that `scan` would return. A node reads all of them."""
        bounds = (encode_key(prefix), encode_key(start), encode_key(end))
        return await run(self._native.count(self.name, self._revision, bounds))

    @overload
    def log(self) -> AsyncIterator[LogEntry]: ...

    @overload
    def log(self, key: Key, *, keys_only: bool = False) -> AsyncIterator[Version[V]]: ...

    def log(self, key: Key | None = None, *, keys_only: bool = False) -> AsyncIterator[Any]:
        """The tags, and the changes that `revert` can undo, newest first.

        With a key: its versions that the collection still keeps. With `keys_only`, their `data` is empty.
        """
        if key is None:
            return super().log()
        begin = partial(self._native.versions, self.name, encode_key(key), self._revision, keys_only)
        return AsyncRows(begin, lambda fields: _types.version_of(fields, self._codec))

    async def watch(
        self,
        prefix: Key = "",
        *,
        cursor: str | None = None,
        after: Revision | None = None,
        content: bool = False,
        previous: bool = False,
        latest: bool = False,
    ) -> AsyncWatch[V]:
        """Every change from now on, once and in order, across node failures (change data capture).

        A record that is removed with others has no event of its own. So whoever keeps a copy must handle
        ``"delete_range"``, ``"truncate"`` and ``"drop"``, too; see `Event`. After the event ``"drop"``, the watch
        raises `NotFound`.

        Args:
            prefix: Only keys that begin with this.
            cursor: Resume an earlier watch of this prefix, from `Event.cursor` or from its own `cursor`.
                Then `after` and `content` are ignored.
            after: Begin after this revision instead. An index may be that of the last handled event: if
                several events have it, they are all returned again. ``at(index).watch()`` repeats none.
            content: Begin with all records, as puts. An event of the kind ``"ready"`` follows them.
            previous: Add the replaced record to each put, deletion and expiry.
            latest: Return each changed key at least once, with its newest value, instead of every version.
        """
        revision = self._revision if after is None else native_revision(after)
        last_index = after if isinstance(after, int) and not content else None
        start = (revision, last_index, cursor)
        watching = self._native.watch(self.name, start, encode_key(prefix), content, previous, latest)
        items, first_cursor = await run(watching)
        return AsyncWatch(items, first_cursor, self._codec)

    async def lock(self, key: Key, *, ttl: Duration = 10) -> AsyncLock:
        """Waits for a lock, which is renewed in the background.

        A holder that cannot renew it for `ttl` plus 5 seconds has lost it; the next one gets it 5 seconds later.
        The lock is released when it is no longer referenced, so keep it, or use ``with``.
        """
        lock = await self._lock(key, ttl, waits=True)
        assert lock is not None
        return lock

    async def try_lock(self, key: Key, *, ttl: Duration = 10) -> AsyncLock | None:
        """Like `lock`, but returns None if another process holds it."""
        return await self._lock(key, ttl, waits=False)

    async def locks(self) -> list[HeldLock]:
        """The locks that are held, by key."""
        return [_types.held_lock_of(fields) for fields in await run(self._native.locks(self._changeable_name()))]

    async def break_lock(self, key: Key) -> None:
        """Frees a lock at once, whoever holds it. This needs the grant ``own``.

        The holder learns it only at its next renewal. Raises `ConditionFailed` if the lock is not held.
        """
        await self.api.release_lock(collection=self._changeable_name(), key=encode_key(key), force=True)

    async def _lock(self, key: Key, ttl: Duration, waits: bool) -> AsyncLock | None:
        found = await run(self._native.lock(self._changeable_name(), encode_key(key), milliseconds(ttl), waits))
        if found is None:
            return None
        lock, fence = found
        return AsyncLock(lock, fence, self._write("check", key, fence))

    async def clone(
        self,
        name: str | None = None,
        *,
        ttl: Duration | None = None,
        history: Duration | None = None,
        undo: Duration | None = None,
        value_bytes_max: int | None = None,
        content_type: str | None = None,
        schema_label: str | None = None,
    ) -> AsyncClone[V]:
        """A new collection with the same records, in constant time. `name` is random by default.

        The clone is purged after `ttl`, and as a context manager at the end. It has the settings of its source,
        except those that are given; `create` explains them.
        """
        namespace, _, own_name = self.name.partition("/")
        name = name or _unique(own_name)
        target = name if "/" in name else f"{namespace}/{name}"
        revision = revision_message(self._revision)
        settings = settings_message(history, undo, value_bytes_max, content_type, schema_label)
        await self.api.create_clone(
            source=self.name, target=target, revision=revision, ttl_ms=ttl_field(ttl), settings=settings
        )
        return AsyncClone(self._connection, target, self._codec)


def _put(
    collection: Location[V],
    key: Key,
    value: V,
    ttl: Duration | None,
    if_version: int | EllipsisType,
    if_exists: bool | EllipsisType,
) -> Write:
    codec, ttl_ms = collection._codec, optional_milliseconds(ttl)
    data, content_type = codec.encode(value), codec.content_type
    return collection._write("put", key, if_version, if_exists, value=data, content_type=content_type, ttl_ms=ttl_ms)


class AsyncClone(AsyncCollection[V]):
    """A collection that is purged when its context ends."""

    async def __aenter__(self) -> AsyncClone[V]:
        return self

    async def __aexit__(self, *exception: object) -> None:
        with suppress(NotFound):
            await self.drop(detach_clones=True, purge=True)


class AsyncBatch:
    """Up to 10,000 writes with 8 MiB, in any collections. Each key may appear once.

    Attributes:
        version: After the batch: the version of all its records.
        sums: After the batch: the result of each increment.
    """

    def __init__(self, connection: Connection, writes: list[Write]) -> None:
        self._connection = connection
        self._writes: list[Write] | None = writes
        self.version: int | None = None
        self.sums: tuple[int, ...] = ()

    def _add(self, write: Write) -> None:
        if self._writes is None:
            raise invalid("the batch has ended", "add all writes within its `with`")
        self._writes.append(write)

    def put(
        self,
        collection: Location[V],
        key: Key,
        value: V,
        *,
        ttl: Duration | None = None,
        if_version: int | EllipsisType = ...,
        if_exists: bool | EllipsisType = ...,
    ) -> None:
        """See the collection's `put`."""
        self._add(_put(collection, key, value, ttl, if_version, if_exists))

    def patch(
        self,
        collection: Location[Any],
        key: Key,
        patch: Any,
        *,
        if_version: int | EllipsisType = ...,
        if_exists: bool | EllipsisType = ...,
    ) -> None:
        """See the collection's `patch`."""
        self._add(collection._write("patch", key, if_version, if_exists, value=JSON.encode(patch)))

    def increment(
        self,
        collection: Location[Any],
        key: Key,
        by: int = 1,
        *,
        ttl: Duration | None = None,
        if_version: int | EllipsisType = ...,
        if_exists: bool | EllipsisType = ...,
    ) -> None:
        """See the collection's `increment`."""
        self._add(collection._write("increment", key, if_version, if_exists, by=by, ttl_ms=optional_milliseconds(ttl)))

    def delete(
        self, collection: Location[Any], key: Key, *, if_version: int | EllipsisType = ..., if_exists: bool | EllipsisType = ...
    ) -> None:
        """See the collection's `delete`."""
        self._add(collection._write("delete", key, if_version, if_exists))

    def check(
        self, collection: Location[Any], key: Key, *, if_version: int | EllipsisType = ..., if_exists: bool | EllipsisType = ...
    ) -> None:
        """Writes nothing, but fails the batch unless the precondition holds."""
        if (if_version, if_exists) == (..., ...):
            raise invalid("the check has no precondition", "pass `if_version` or `if_exists`")
        self._add(collection._write("check", key, if_version, if_exists))

    async def __aenter__(self) -> AsyncBatch:
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *rest: object) -> None:
        writes, self._writes = self._writes, None
        if kind is None and writes:
            self.version, _, self.sums = await run(self._connection.native.write(writes))


class AsyncWatch(Generic[V]):
    """An endless iterator of events. It raises `HistoryGone` rather than skip a change.

    A wait that is cancelled or interrupted loses no event. The watch closes when it is no longer referenced.

    Attributes:
        cursor: Resumes after all events that were returned. It also advances while `poll` finds none,
            so store it then, too: a cursor is only valid within the history of the collection.
    """

    def __init__(self, items: _native.Items, cursor: str, codec: Codec[V]) -> None:
        self.cursor = cursor
        self._items = items
        self._codec = codec
        self._fetched: deque[tuple[Any, ...]] = deque()

    async def poll(self, timeout: Duration | None) -> Event[V] | None:
        """The next event; None if there is none within `timeout`."""
        deadline = None if timeout is None else time.monotonic() + milliseconds(timeout) / 1000
        while True:
            while self._fetched:
                self.cursor, fields = self._fetched.popleft()
                if fields is not None:
                    return _types.event_of(fields, self.cursor, self._codec)
            seconds_left = None if deadline is None else max(0, deadline - time.monotonic())
            if not await run(self._items.fetch(optional_milliseconds(seconds_left))):
                return None
            self._fetched.extend(self._items.take())

    def __aiter__(self) -> AsyncWatch[V]:
        return self

    async def __anext__(self) -> Event[V]:
        while (event := await self.poll(None)) is None:
            pass
        return event


class AsyncLock:
    """A lock that this process has acquired. As a context manager, it is released at the end.

    A process can be paused for any time, so pass the lock as `guard` to each batch that needs it.

    Attributes:
        fence: The fencing token, for other systems. Every later holder has a higher one.
    """

    def __init__(self, lock: _native.Lock, fence: int, guard: Write) -> None:
        self._lock, self.fence, self._guard = lock, fence, guard

    @property
    def is_lost(self) -> bool:
        """Whether it was released, or a renewal was refused or came too late.

        If the lock expires, this is true before another process can acquire it. But the lock is free at once if
        an owner breaks it, its collection is dropped, or its client is disabled. This then stays false until the
        next renewal, usually for up to a quarter of the TTL. Meanwhile only `guard` and `fence` exclude this holder.
        """
        return self._lock.is_lost()

    async def release(self) -> bool:
        """Lets the next process acquire the lock at once. Returns False if it was already lost or released."""
        return await run(self._lock.release())

    async def __aenter__(self) -> AsyncLock:
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self.release()
