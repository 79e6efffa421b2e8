"""What only the blocking API has: the operators of a mapping, and standard file objects."""

from __future__ import annotations

import io
import os
import time
from collections.abc import Iterator
from types import EllipsisType
from typing import IO, TYPE_CHECKING, Any, TypeVar, cast

from . import _gevent, _native
from ._location import Location
from ._types import Duration, Key, V, Write, encode_key, optional_milliseconds

if TYPE_CHECKING:
    from ._api_blocking import Collection
    from ._native import Call

T = TypeVar("T")

_BUFFER_BYTES = 256 * 1024
_ABSENT = object()


def run(call: Call[T]) -> T:
    return _gevent.run(call) if _gevent.is_running() else call.wait()


def sleep(seconds: float) -> None:
    if _gevent.is_running():
        _gevent.sleep(seconds)
    else:
        time.sleep(seconds)


class _RawReader(io.RawIOBase):
    def __init__(self, reader: _native.Reader, size: int) -> None:
        self._reader, self._size = reader, size
        self._offset = 0
        # The bytes from the offset on that have already arrived.
        self._rest = memoryview(b"")
        self._is_interrupted = False

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        offset += {os.SEEK_SET: 0, os.SEEK_CUR: self._offset, os.SEEK_END: self._size}[whence]
        if offset < 0:
            raise ValueError("the position is before the beginning of the file")
        self._rest = self._rest[offset - self._offset :] if offset >= self._offset else memoryview(b"")
        self._offset = offset
        self._is_interrupted &= whence == os.SEEK_CUR
        return offset

    def readinto(self, buffer: Any) -> int:
        if self._is_interrupted:
            raise OSError("an earlier read has failed, so the position is unknown; call `seek` first")
        if not self._rest and self._offset < self._size:
            # After an exception, the buffer above drops what its call has already collected.
            self._is_interrupted = True
            self._rest = memoryview(run(self._reader.read_at(self._offset)))
            self._is_interrupted = False
        count = min(len(buffer), len(self._rest))
        buffer[:count] = self._rest[:count]
        self.seek(count, os.SEEK_CUR)
        return count


class _RawWriter(io.RawIOBase):
    def __init__(self, connection: _native.Connection, writer: _native.Writer, put: Write) -> None:
        self._connection, self._writer, self._put = connection, writer, put
        self._written = 0
        self.is_abandoned = False

    def writable(self) -> bool:
        return True

    def tell(self) -> int:
        return self._written

    def write(self, data: Any) -> int:
        data = bytes(data)
        if not self.is_abandoned:
            try:
                run(self._writer.write(data))
            except BaseException:
                # The bytes may have been taken, and the buffer above would send them again.
                self._writer.abort()
                raise
        self._written += len(data)
        return len(data)

    def __del__(self) -> None:
        # In a cycle of references, this may be finalized before the file that wraps it.
        self.is_abandoned = True
        super().__del__()

    def close(self) -> None:
        is_due = not self.closed and not self.is_abandoned
        super().close()
        if is_due:
            value, content_type = run(self._writer.finish())
            run(self._connection.write([self._put._replace(value=value, content_type=content_type)]))
        else:
            self._writer.abort()


class _AllOrNothing(io.IOBase):
    """Only `close`, or the end of ``with`` without an exception, stores a file. Half of one never appears."""

    _raw_writer: _RawWriter

    def __exit__(self, kind: type[BaseException] | None, *rest: Any) -> None:
        self._raw_writer.is_abandoned |= kind is not None
        self.close()

    def __del__(self) -> None:
        self._raw_writer.is_abandoned = True
        super().__del__()


class _BinaryWriter(_AllOrNothing, io.BufferedWriter):
    pass


class _TextWriter(_AllOrNothing, io.TextIOWrapper):
    pass


class CollectionBase(Location[V]):
    def open(
        self,
        key: Key,
        mode: str = "rb",
        *,
        content_type: str = "",
        metadata: dict[str, str] | None = None,
        ttl: Duration | None = None,
        if_version: int | EllipsisType = ...,
        if_exists: bool | EllipsisType = ...,
        newline: str | None = None,
    ) -> IO[Any]:
        """Opens a file of any size, like the built-in `open`. Text is UTF-8.

        With ``"r"`` or ``"rb"``, the file is seekable and shows one version. With ``"w"`` or ``"wb"``, it appears
        when it is closed, and not at all if ``with`` ends by an exception. Closing raises `ConditionFailed`
        unless the conditions hold, as in `put`. ``"x"`` is ``"w"`` with ``if_exists=False``.
        """
        if mode not in ("r", "rb", "w", "wb", "x", "xb"):
            raise ValueError(f"the mode is 'r', 'w' or 'x', with or without 'b', not {mode!r}")
        if mode[0] != "w" and (if_version, if_exists) != (..., ...):
            raise ValueError("only the modes 'w' and 'wb' take conditions")
        if mode[0] == "r":
            found = run(self._native.open_reader(self.name, encode_key(key), self._revision))
            if found is None:
                raise self._not_found(key)
            reader = io.BufferedReader(_RawReader(*found), _BUFFER_BYTES)
            return reader if mode == "rb" else io.TextIOWrapper(reader, "utf-8", newline=newline)
        put = self._write("put", key, if_version, False if mode[0] == "x" else if_exists, ttl_ms=optional_milliseconds(ttl))
        writer = run(self._native.open_writer(self.name, content_type, metadata or {}))
        raw = _RawWriter(self._native, writer, put)
        binary = _BinaryWriter(raw, _BUFFER_BYTES)
        binary._raw_writer = raw
        if mode.endswith("b"):
            return binary
        text = _TextWriter(binary, "utf-8", newline=newline)
        text._raw_writer = raw
        return text

    @property
    def _collection(self) -> Collection[V]:
        return cast("Collection[V]", self)

    def __getitem__(self, key: Key) -> V:
        value = self._collection.get(key, _ABSENT)
        if value is _ABSENT:
            raise self._not_found(key)
        return cast(V, value)

    def __setitem__(self, key: Key, value: V) -> None:
        self._collection.put(key, value)

    def __delitem__(self, key: Key) -> None:
        if not self._collection.delete(key):
            raise self._not_found(key)

    def __contains__(self, key: Key) -> bool:
        return self._collection.record(key) is not None

    def __iter__(self) -> Iterator[str]:
        return self._collection.keys()

    def __len__(self) -> int:
        """Counts the records, which reads all of them on a node."""
        return self._collection.count()

    def __bool__(self) -> bool:
        return any(True for _ in self._collection.scan(limit=1))
