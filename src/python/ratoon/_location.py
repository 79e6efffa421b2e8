"""What a collection is without its calls: a connection, a name, a codec and a revision."""

from __future__ import annotations

import os
from types import EllipsisType
from typing import Any, ClassVar, Generic, TypeVar

from . import _native
from ._errors import RecordNotFound, invalid
from ._types import NOW, Codec, Key, NativeRevision, V, Write, encode_key

T = TypeVar("T")


def precondition(name: str, value: T | EllipsisType) -> T | None:
    """The value of a precondition, or None if it was omitted. A variable that is None must not turn it off."""
    if value is None:
        raise invalid(f"`{name}` is None", "omit it if the write does not need it; `if_exists=False` only creates")
    return None if isinstance(value, EllipsisType) else value


class Connection:
    """A native connection that can be pickled, for `multiprocessing`. The copy reads the same profile."""

    current_test: ClassVar[str | None] = None
    """The clone to which the pytest plugin sends connections that name no profile."""

    def __init__(
        self, profile: str, config_dir: str | os.PathLike[str] | None, timeout_ms: int, stale_min_index: int | None
    ) -> None:
        self._handle = _native.Connection(profile, config_dir, timeout_ms, stale_min_index)
        self._timeout_ms = timeout_ms
        self._stale_min_index = stale_min_index
        self._test = Connection.current_test
        self.has_default_profile = False

    @property
    def native(self) -> _native.Connection:
        if self.has_default_profile and Connection.current_test not in (None, self._test):
            message = "this client is older than the test, and would use your own data instead of the test's clone"
            raise invalid(message, "connect in a function, use `ratoon_db`, or name a profile")
        return self._handle

    def __reduce__(self) -> tuple[Any, ...]:
        return Connection, (str(self.native.profile_path()), None, self._timeout_ms, self._stale_min_index)


class Location(Generic[V]):
    name: str
    """``NAMESPACE/NAME``."""

    def __init__(self, connection: Connection, name: str, codec: Codec[V], revision: NativeRevision = NOW) -> None:
        self._connection, self.name, self._codec, self._revision = connection, name, codec, revision

    def __repr__(self) -> str:
        kind, number, tag = self._revision
        revision = "" if kind == "now" else f" at {kind} {tag or number}"
        return f"<{type(self).__name__} {self.name}{revision}>"

    @property
    def _native(self) -> _native.Connection:
        return self._connection.native

    def _changeable_name(self) -> str:
        if self._revision != NOW:
            raise invalid(f"{self!r} shows the past, which cannot be changed", "clone it, and write to the clone")
        return self.name

    def _write(
        self,
        action: str,
        key: Key,
        if_version: int | EllipsisType = ...,
        if_exists: bool | EllipsisType = ...,
        **fields: Any,
    ) -> Write:
        version = precondition("if_version", if_version)
        exists = precondition("if_exists", if_exists)
        return Write(action, self._changeable_name(), encode_key(key), version, exists, **fields)

    def _not_found(self, key: Key) -> RecordNotFound:
        return RecordNotFound("record_not_found", f"{self.name} has no key {key!r}", "`get` takes a default")
