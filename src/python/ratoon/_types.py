"""Values that the blocking and the asyncio API share. Nothing here calls a cluster."""

from __future__ import annotations

import json
import math
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import datetime, timedelta, timezone
from types import EllipsisType
from typing import Any, Generic, Literal, NamedTuple, TypeVar

from . import v1
from ._errors import InvalidArgument, invalid

V = TypeVar("V")

Key = str | bytes
"""1 byte to 4 KiB. Text is stored as UTF-8; other bytes come back as text with surrogate escapes."""

Side = Literal["ours", "theirs"]
"""In a conflict: keep the record of the target, or take that of the other side."""

Revision = int | str | datetime | timedelta
"""A revision: a Raft log index or version, the name of a tag, a time, or how long ago."""

Duration = float | timedelta
"""A number is seconds."""

NativeRevision = tuple[str, int, str]
NOW: NativeRevision = ("now", 0, "")


@dataclass(frozen=True)
class Codec(Generic[V]):
    """How a collection converts its values to bytes and back."""

    encode: Callable[[V], bytes]
    decode: Callable[[bytes], V]
    content_type: str = ""


_ENCODER = json.JSONEncoder(ensure_ascii=False, allow_nan=False, separators=(",", ":"))


def _encode_json(value: Any) -> bytes:
    return _ENCODER.encode(value).encode()


def _decode_json(data: bytes) -> Any:
    try:
        return json.loads(data)
    except ValueError as error:
        hint = "open the collection with codec=ratoon.BYTES"
        raise InvalidArgument("not_json", f"the value is not JSON: {error}", hint) from None


def _as_bytes(value: bytes) -> bytes:
    # `bytes(7)` would be seven zeros.
    return value if isinstance(value, bytes) else bytes(memoryview(value))


JSON: Codec[Any] = Codec(_encode_json, _decode_json, "application/json")
"""Values are what `json.dumps` accepts, except NaN and infinity."""

BYTES: Codec[bytes] = Codec(_as_bytes, _as_bytes)
"""Values are bytes."""


@dataclass(frozen=True)
class Record(Generic[V]):
    """A key with its value.

    Attributes:
        version: The log index of the write; pass it as ``if_version``.
        data: The stored bytes; empty for a file.
        file_size: The size of a file in bytes; None for a value.
    """

    key: str
    version: int
    data: bytes
    content_type: str
    expires: datetime | None
    file_size: int | None
    _codec: Codec[V] = field(repr=False, compare=False)

    @property
    def value(self) -> V:
        """The decoded value. Raises `InvalidArgument` for a file."""
        if self.file_size is not None:
            raise invalid(f"{self.key!r} is a file", "read it with `get` or `open`")
        return self._codec.decode(self.data)


@dataclass(frozen=True)
class Version(Generic[V]):
    """A version of a key. `record` is None for a deletion, and `time` if it is no longer known."""

    version: int
    time: datetime | None
    record: Record[V] | None


@dataclass(frozen=True)
class Event(Generic[V]):
    """A change.

    Attributes:
        kind: ``"put"``, ``"delete"``, ``"expire"`` or ``"delete_range"``. For the whole collection:
            ``"truncate"``, ``"drop"``, ``"rename"``, ``"configure"``, ``"enter"`` before its content, and
            ``"ready"`` after the initial content.
        index: The log index. The changes of one batch or merge have the same, and concurrent puts may.
        key: For a range, its first key; None for the whole collection.
        record: The new record of a put.
        previous: The replaced record, if there was one and the watch has asked for it.
        end: For a range, the key after the last; empty if it has no end.
        cursor: ``watch(cursor=...)`` resumes after this event, also in another process.
    """

    kind: str
    index: int
    key: str | None
    record: Record[V] | None
    previous: Record[V] | None
    end: str | None
    cursor: str = field(repr=False, compare=False)


@dataclass(frozen=True)
class Difference(Generic[V]):
    """A key whose record differs. None: it is absent there.

    Attributes:
        conflict: For a merge: both sides have changed the record.
        collection: Its name, without the namespace.
        index: The revision of the new content. ``at(index).merge()`` merges only the changes up to it.
        collection_change: It concerns the collection as a whole, and has an empty key and no records. The records
            of a deleted collection follow. A new collection shows only as its records.
        new_name: For a rename.
    """

    key: str
    old: Record[V] | None
    new: Record[V] | None
    conflict: bool
    collection: str
    index: int
    collection_change: Literal["delete", "rename", "conflict"] | None = None
    new_name: str | None = None


@dataclass(frozen=True)
class LogEntry:
    """A tag, or a change that can be reverted, in one collection.

    Attributes:
        index: The revision at which the change became visible; for a tag, the revision that it names.
        origin: The collection whose records were merged, and `origin_index` its revision.
        changed: The number of records that were written or deleted.
        undo_index: ``at(undo_index)`` is the content before it. None: that is no longer kept.
        added: It has added the collection. `dropped` and `renamed_from` tell the other such changes.
        reverted_index: For a revert, the entry that it has undone.
    """

    kind: Literal["tag", "merge", "update", "import", "delete", "drop", "restore", "revert"]
    index: int
    time: datetime
    collection: str
    client: str
    author: str
    message: str
    tag: str
    origin: str | None
    origin_index: int | None
    changed: int
    undo_index: int | None
    added: bool
    dropped: bool
    renamed_from: str | None
    reverted_index: int | None


@dataclass(frozen=True)
class Tag:
    """A name for a revision of a collection."""

    name: str
    index: int
    time: datetime
    expires: datetime | None = None


@dataclass(frozen=True)
class HeldLock:
    """A lock with its holder.

    Attributes:
        key: Empty for all locks of a promoted mirror, while some are still held at its former source.
        holder: The process, like ``"host:pid"``.
        fence: The fencing token; 0 if the holder cannot renew the lock.
        expires: When the lock is free, unless it is renewed.
    """

    key: str
    client: str
    holder: str
    fence: int
    acquired: datetime
    expires: datetime


@dataclass(frozen=True)
class Loaded:
    """The numbers of records in a load."""

    new: int
    changed: int
    unchanged: int
    removed: int


class Write(NamedTuple):
    """One write, as the native module reads it."""

    action: str
    collection: str
    key: bytes
    if_version: int | None = None
    if_exists: bool | None = None
    value: bytes = b""
    content_type: str = ""
    by: int = 0
    ttl_ms: int | None = None
    expires_unix_ms: int | None = None


class Merge(NamedTuple):
    """The options of a merge, as the native module reads them."""

    at: NativeRevision
    update: bool
    on_conflict: str | None
    resolutions: list[tuple[str, bytes, str]]
    by_field: bool
    into: str | None = None
    if_unchanged_since: NativeRevision | None = None
    note: tuple[str, str] = ("", "")


class Diff(NamedTuple):
    """What a diff shows, as the native module reads it. Without one of the first three, that is a merge."""

    base: tuple[str, NativeRevision] | None
    revert: int
    restore: NativeRevision | None
    keys_only: bool


def encode_key(key: Key) -> bytes:
    if isinstance(key, str):
        return key.encode("utf-8", "surrogateescape")
    if isinstance(key, bytes):
        return key
    raise TypeError(f"a key is str or bytes, not {type(key).__name__}")


def decode_key(key: bytes) -> str:
    return key.decode("utf-8", "surrogateescape")


def milliseconds(duration: Duration) -> int:
    seconds = duration.total_seconds() if isinstance(duration, timedelta) else duration
    if not 0 <= seconds < 2**40:
        raise invalid(f"{duration!r} is not a duration", "pass seconds or a timedelta, not negative")
    return math.ceil(seconds * 1000)


def optional_milliseconds(duration: Duration | None) -> int | None:
    return None if duration is None else milliseconds(duration)


def native_revision(revision: Revision) -> NativeRevision:
    if isinstance(revision, str):
        return ("tag", 0, revision)
    if isinstance(revision, timedelta):
        return ("ago", milliseconds(abs(revision)), "")
    if isinstance(revision, datetime):
        return ("time", int(revision.timestamp() * 1000), "")
    if isinstance(revision, int) and revision > 0:
        return ("index", revision, "")
    raise invalid(f"{revision!r} is not a revision", "pass a version, a tag, a datetime or a timedelta")


def revision_message(revision: NativeRevision) -> v1.Revision | None:
    kind, number, tag = revision
    messages: dict[str, v1.Revision] = {
        "index": {"index": number},
        "time": {"unix_ms": number},
        "ago": {"ago_ms": number},
        "tag": {"tag": tag},
    }
    return messages.get(kind)


def ttl_field(ttl: Duration | None) -> int:
    """In a request, 0 means that it never expires."""
    return 0 if ttl is None else max(1, milliseconds(ttl))


def ttl_change(ttl: Duration | None | EllipsisType) -> int | None:
    return None if ttl is ... else ttl_field(ttl)


def settings_message(
    history: Duration | None,
    undo: Duration | None,
    value_bytes_max: int | None,
    content_type: str | None,
    schema_label: str | None,
) -> v1.CollectionSettings:
    return {
        "history_ms": optional_milliseconds(history),
        "undo_ms": optional_milliseconds(undo),
        "value_bytes_max": value_bytes_max,
        "content_type": content_type,
        "schema_label": schema_label,
    }


def time_of(unix_ms: int) -> datetime:
    # A mirror's source may state any time, and a `datetime` ends with the year 9999.
    return datetime.fromtimestamp(min(unix_ms, 253_402_300_799_000) / 1000, timezone.utc)


def record_of(fields: tuple[Any, ...], codec: Codec[V]) -> Record[V]:
    key, data, version, content_type, expires, file_size = fields
    return Record(decode_key(key), version, data, content_type, expires and time_of(expires), file_size, codec)


def version_of(fields: tuple[Any, ...], codec: Codec[V]) -> Version[V]:
    version, unix_ms, record = fields
    return Version(version, unix_ms and time_of(unix_ms), record and record_of(record, codec))


def event_of(fields: tuple[Any, ...], cursor: str, codec: Codec[V]) -> Event[V]:
    kind, index, record, previous, end = fields
    return Event(
        kind,
        index,
        key=record and decode_key(record[0]),
        record=record_of(record, codec) if kind == "put" else None,
        previous=previous and record_of(previous, codec),
        end=decode_key(end) if kind == "delete_range" else None,
        cursor=cursor,
    )


def difference_of(fields: tuple[Any, ...], codec: Codec[V]) -> Difference[V]:
    key, old, new, *rest = fields
    return Difference(decode_key(key), old and record_of(old, codec), new and record_of(new, codec), *rest)


def log_entry_of(fields: tuple[Any, ...]) -> LogEntry:
    kind, index, unix_ms, *rest = fields
    return LogEntry(kind, index, time_of(unix_ms), *rest)


def held_lock_of(fields: tuple[Any, ...]) -> HeldLock:
    key, client, holder, fence, acquired_unix_ms, expires_unix_ms = fields
    return HeldLock(decode_key(key), client, holder, fence, time_of(acquired_unix_ms), time_of(expires_unix_ms))


def tag_of(tag: v1.Tag) -> Tag:
    expires = tag["expires_unix_ms"]
    return Tag(tag["name"], tag["index"], time_of(tag["unix_ms"]), None if expires is None else time_of(expires))
