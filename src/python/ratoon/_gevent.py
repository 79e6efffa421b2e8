"""Lets other greenlets run while a blocking call waits. It never imports gevent unless the program has."""

from __future__ import annotations

import sys
from importlib import import_module
from typing import TypeVar, cast

from . import _native

T = TypeVar("T")


def is_running() -> bool:
    """Whether this thread has a hub, with or without monkey patching. Otherwise no greenlet waits to run."""
    # The public `get_hub` would create one.
    existing_hub = getattr(sys.modules.get("gevent.hub"), "_get_hub", None)
    return existing_hub is not None and existing_hub() is not None


def run(call: _native.Call[T]) -> T:
    """A `gevent.Timeout` or a `kill` cancels the call."""
    wait_read = import_module("gevent.socket").wait_read
    completions = _native.Completions()
    task = completions.start(call, 0)
    try:
        while not (finished := completions.take()):
            wait_read(completions.fileno())
    finally:
        task.cancel()
        # A traceback would keep their sockets open.
        del completions, task
    [(_, has_succeeded, result)] = finished
    if not has_succeeded:
        raise result
    return cast(T, result)


def sleep(seconds: float) -> None:
    import_module("gevent").sleep(seconds)
