"""What only the asyncio API has. `_io_blocking.py` has the same names."""

from __future__ import annotations

import asyncio
import itertools
import os
import weakref
from asyncio import sleep as sleep
from types import EllipsisType
from typing import TYPE_CHECKING, Any, Literal, TypeVar, cast, overload

from . import _native
from ._location import Location
from ._types import Duration, Key, V, Write, encode_key, optional_milliseconds

if TYPE_CHECKING:
    from ._native import Call

T = TypeVar("T")


class _Waiters:
    """The running calls of one event loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.completions = _native.Completions()
        self.futures: dict[int, asyncio.Future[Any]] = {}
        self.numbers = itertools.count()
        loop.add_reader(self.completions.fileno(), self._deliver)

    def _deliver(self) -> None:
        for number, has_succeeded, result in self.completions.take():
            future = self.futures.get(number)
            if future is None or future.done():
                continue
            if has_succeeded:
                future.set_result(result)
            else:
                future.set_exception(result)


_waiters: weakref.WeakKeyDictionary[asyncio.AbstractEventLoop, _Waiters] = weakref.WeakKeyDictionary()
os.register_at_fork(after_in_child=_waiters.clear)


async def run(call: Call[T]) -> T:
    loop = asyncio.get_running_loop()
    waiters = _waiters.get(loop) or _waiters.setdefault(loop, _Waiters(loop))
    number = next(waiters.numbers)
    task = waiters.completions.start(call, number)
    # No variable refers to the future: the traceback of a cancelled task would keep its result, such as a lock.
    waiters.futures[number] = loop.create_future()
    try:
        return cast(T, await waiters.futures[number])
    except BaseException:
        task.cancel()
        raise
    finally:
        del waiters.futures[number]


class AsyncFileReader:
    """One version of a file, which has `size` bytes."""

    def __init__(self, reader: _native.Reader, size: int) -> None:
        self._reader, self.size = reader, size
        self._offset = 0
        self._buffer = bytearray()

    async def read(self, count: int = -1) -> bytes:
        """The next `count` bytes, or all. Fewer only at the end."""
        count = self.size if count < 0 else count
        while len(self._buffer) < count and self._offset + len(self._buffer) < self.size:
            self._buffer += await run(self._reader.read_at(self._offset + len(self._buffer)))
        data = bytes(self._buffer[:count])
        del self._buffer[:count]
        self._offset += len(data)
        return data

    def seek(self, offset: int) -> None:
        """Seeks to this byte offset from the beginning."""
        self._offset = offset
        self._buffer.clear()

    async def __aenter__(self) -> AsyncFileReader:
        return self

    async def __aexit__(self, *exception: object) -> None:
        self._buffer.clear()


class AsyncFileWriter:
    """A new version of a file. It appears with `close`, or when ``async with`` ends without an exception."""

    def __init__(self, connection: _native.Connection, writer: _native.Writer, put: Write) -> None:
        self._connection, self._writer, self._put = connection, writer, put
        self._is_closed = False
        self._closing = asyncio.Lock()

    async def write(self, data: bytes) -> None:
        """If this is cancelled, the upload is aborted, and `close` raises."""
        try:
            await run(self._writer.write(bytes(memoryview(data))))
        except asyncio.CancelledError:
            self._writer.abort()
            raise

    async def close(self) -> None:
        """Returns only if the file is stored. After a failure or a cancellation, open and write it again."""
        async with self._closing:
            if self._is_closed:
                return
            value, content_type = await run(self._writer.finish())
            await run(self._connection.write([self._put._replace(value=value, content_type=content_type)]))
            self._is_closed = True

    async def __aenter__(self) -> AsyncFileWriter:
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *rest: object) -> None:
        if kind is not None:
            self._is_closed = True
            self._writer.abort()
        await self.close()


class AsyncCollectionBase(Location[V]):
    @overload
    async def open(
        self,
        key: Key,
        mode: Literal["rb"] = "rb") -> AsyncFileReader: ...

    @overload
    async def open(
        self, key: Key, mode: Literal["wb", "xb"],
        *,
        content_type: str = "",
        metadata: dict[str, str] | None = None,
        ttl: Duration | None = None,
        if_version: int | EllipsisType = ...,
        if_exists: bool | EllipsisType = ...,
    ) -> AsyncFileWriter: ...

    async def open(
        self,
        key: Key,
        mode: str = "rb",
        *,
        content_type: str = "",
        metadata: dict[str, str] | None = None,
        ttl: Duration | None = None,
        if_version: int | EllipsisType = ...,
        if_exists: bool | EllipsisType = ...,
    ) -> AsyncFileReader | AsyncFileWriter:
        """Opens a file of any size. Closing a new one raises `ConditionFailed` unless the conditions hold, as in `put`.

        ``"xb"`` is ``"wb"`` with ``if_exists=False``.
        """
        if mode != "wb" and (if_version, if_exists) != (..., ...):
            raise ValueError("only the mode 'wb' takes conditions")
        if mode == "rb":
            found = await run(self._native.open_reader(self.name, encode_key(key), self._revision))
            if found is None:
                raise self._not_found(key)
            return AsyncFileReader(*found)
        if mode not in ("wb", "xb"):
            raise ValueError(f"the mode is 'rb', 'wb' or 'xb', not {mode!r}")
        put = self._write("put", key, if_version, False if mode == "xb" else if_exists, ttl_ms=optional_milliseconds(ttl))
        return AsyncFileWriter(self._native, await run(self._native.open_writer(self.name, content_type, metadata or {})), put)
