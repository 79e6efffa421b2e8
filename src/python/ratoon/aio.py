"""The API for asyncio. Exceptions, codecs and results are those of `ratoon`.

    users = ratoon.aio.connect()["users"]
    await users.put("alice", {"age": 33})
"""

from ._api_async import (
    AsyncBatch,
    AsyncClient,
    AsyncClone,
    AsyncCollection,
    AsyncLock,
    AsyncNamespaceClone,
    AsyncWatch,
    connect,
)
from ._io_async import AsyncFileReader, AsyncFileWriter
from ._rpc_async import AsyncApi

__all__ = [
    "AsyncApi",
    "AsyncBatch",
    "AsyncClient",
    "AsyncClone",
    "AsyncCollection",
    "AsyncFileReader",
    "AsyncFileWriter",
    "AsyncLock",
    "AsyncNamespaceClone",
    "AsyncWatch",
    "connect",
]
