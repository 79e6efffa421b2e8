"""The client of ratoon, a Raft-replicated key-value and file store.

    import ratoon
    users = ratoon.connect()["users"].create()
    users["alice"] = {"age": 33}

It fails over between nodes, executes a retried write once, and renews its certificate. `ratoon.aio` has the same
API for asyncio.
"""

from . import v1
from ._api_blocking import Batch, Client, Clone, Collection, Lock, NamespaceClone, Watch, connect
from ._errors import (
    AlreadyExists,
    ConditionFailed,
    Error,
    HistoryGone,
    InvalidArgument,
    MergeConflict,
    NotFound,
    OutcomeUnknown,
    PermissionDenied,
    RecordNotFound,
    Unavailable,
)
from ._rpc_blocking import Api
from ._types import BYTES, JSON, Codec, Difference, Event, HeldLock, Loaded, LogEntry, Record, Tag, Version

__all__ = [
    "BYTES",
    "JSON",
    "AlreadyExists",
    "Api",
    "Batch",
    "Client",
    "Clone",
    "Codec",
    "Collection",
    "ConditionFailed",
    "Difference",
    "Error",
    "Event",
    "HeldLock",
    "HistoryGone",
    "InvalidArgument",
    "Loaded",
    "Lock",
    "LogEntry",
    "MergeConflict",
    "NamespaceClone",
    "NotFound",
    "OutcomeUnknown",
    "PermissionDenied",
    "Record",
    "RecordNotFound",
    "Tag",
    "Unavailable",
    "Version",
    "Watch",
    "connect",
    "v1",
]
