"""Cancelled calls, stalled connections, greenlets, and the lock."""

import asyncio
import itertools
import os
import re
import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest
from nodes import Lab, Relay
from support import DEADLINE_SECONDS, command, new_client, wait_for

import ratoon
import ratoon.aio

HOUR = 3600


@pytest.fixture
def async_items(ratoon_cluster, items):
    return ratoon.aio.connect(config_dir=ratoon_cluster.config_dir)[items.name]


def run(coroutine):
    return asyncio.run(asyncio.wait_for(coroutine, DEADLINE_SECONDS))


@pytest.fixture
def relay_lab(tmp_path):
    with Lab(tmp_path) as lab:
        yield lab


def behind_relay(lab, cluster, *, can_fail_over):
    """Returns a relay, and a client whose first endpoint it is."""
    name, _ = new_client(cluster, "admin")
    profile = Path(cluster.config_dir, f"{name}.toml")
    listed = re.search(r'endpoints = \[\s*"([^"]+)"[^]]*]', profile.read_text())
    relays = [Relay(lab, listed[1]) for _ in range(2 if can_fail_over else 1)]
    endpoints = [relay.address for relay in relays]
    profile.write_text(profile.read_text().replace(listed[0], f"endpoints = {endpoints}"))
    return relays[0], ratoon.aio.connect(profile)


def test_a_cancelled_put_never_replaces_a_later_one(relay_lab, ratoon_cluster, items):
    keys = [f"k{number}" for number in range(8)]

    async def put_twice(far, key):
        await asyncio.sleep(keys.index(key) / 20)
        with pytest.raises(asyncio.TimeoutError):
            await asyncio.wait_for(far.put(key, "old"), 1)
        await far.put(key, "new")

    async def main():
        relay, client = behind_relay(relay_lab, ratoon_cluster, can_fail_over=True)
        far = client[items.name]
        await asyncio.gather(*(far.put(key, "first", if_exists=False) for key in keys))
        delivered = relay.client_bytes()
        relay.hang()
        await asyncio.gather(*(put_twice(far, key) for key in keys))
        # Each request arrives well before the reset of its stream.
        for client_bytes in range(delivered, relay.client_bytes(), 20):
            relay.deliver_up_to(client_bytes)
            await asyncio.sleep(0.02)
        relay.deliver_up_to(None)
        await asyncio.sleep(1)

    run(main())
    assert dict(items) == dict.fromkeys(keys, "new")


def test_concurrent_writes_of_a_key_keep_their_order(async_items):
    async def main():
        return await asyncio.gather(*(async_items.put("k", number) for number in range(200)))

    versions = run(main())
    assert versions == sorted(set(versions))


class CancelledAt:
    """Awaits a coroutine, and cancels its task at one of its waits: at once, or when the result has just arrived."""

    def __init__(self, coroutine, wait, is_late):
        self.coroutine = coroutine
        self.wait = wait
        self.is_late = is_late

    def __await__(self):
        task = asyncio.current_task()
        for wait, future in enumerate(self.coroutine.__await__()):
            if wait == self.wait and self.is_late:
                future.add_done_callback(lambda _: task.cancel())
            elif wait == self.wait:
                task.cancel()
            try:
                yield future
            except asyncio.CancelledError as cancellation:
                del future
                yield self.coroutine.throw(cancellation)
                yield from self.coroutine.__await__()


@pytest.mark.parametrize("is_late", [False, True])
def test_a_task_that_is_cancelled_at_any_step_holds_nothing(ratoon_cluster, items, async_items, is_late):
    """https://github.com/redis/redis-py/issues/3847"""
    for key in "abc":
        items[key] = "x" * 2_000_000

    async def job():
        async with await async_items.lock("cron", ttl=HOUR) as lock:
            assert not lock.is_lost
        assert len([record async for record in async_items.scan()]) == 3

    async def main():
        # A cancelled task keeps the variables of all its frames.
        tasks = []
        for wait in itertools.count():
            tasks.append(asyncio.ensure_future(CancelledAt(job(), wait, is_late)))
            await asyncio.wait(tasks)
            async with await async_items.lock("cron"):
                wait_for(lambda: not items.tags())
            if not tasks[-1].cancelled():
                return tasks[-1].result()

    run(main())


@pytest.mark.parametrize("name", ["scan", "keys", "items", "values", "log of a key", "diff", "log"])
def test_no_iterator_looks_complete_after_a_cancelled_step(items, async_items, name):
    empty = async_items.at(items.tag("empty").index)
    items["a"] = 1
    arguments = {"log of a key": ["a"], "diff": [empty]}.get(name, [])

    async def main():
        rows = getattr(async_items, name.split()[0])(*arguments)
        with pytest.raises(asyncio.CancelledError):
            await asyncio.ensure_future(CancelledAt(anext(rows), 0, is_late=False))
        with pytest.raises(ratoon.InvalidArgument, match="was cancelled"):
            await anext(rows)
        assert [row async for row in getattr(async_items, name.split()[0])(*arguments)]

    run(main())


def test_a_blocking_file_skips_nothing_after_a_cancelled_read(items, monkeypatch):
    content = os.urandom(6 << 20)
    with items.open("file", "wb") as file:
        file.write(content)
    with items.open("file", "rb") as file:
        head = file.read(10)
        with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
            patch.setattr("ratoon._io_blocking.run", Mock(side_effect=KeyboardInterrupt))
            file.read()
        with pytest.raises(OSError, match="seek"):
            file.read()
        file.seek(len(head))
        assert head + file.read() == content


@pytest.mark.parametrize("step", ["write", "close"])
def test_a_file_cannot_be_closed_after_a_cancelled_call(items, async_items, step):
    async def main():
        file = await async_items.open("file", "wb")
        with pytest.raises(asyncio.CancelledError):
            call = file.write(b"data") if step == "write" else file.close()
            await asyncio.ensure_future(CancelledAt(call, 0, is_late=False))
        with pytest.raises(ratoon.InvalidArgument):
            await file.close()

    run(main())
    assert "file" not in items


@pytest.mark.parametrize("patch", ["from gevent import monkey; monkey.patch_all()", ""])
def test_greenlets_take_turns_at_a_lock(ratoon_cluster, items, patch):
    """https://github.com/kragniz/python-etcd3/issues/436"""
    program = f"""
{patch}
import gevent, ratoon
items = ratoon.connect(config_dir={ratoon_cluster.config_dir!r})[{items.name!r}]

def job():
    with items.lock("cron", ttl={HOUR}):
        count = items.get("count", 0)
        gevent.sleep(0.1)
        items["count"] = count + 1

with items.lock("cron"), gevent.Timeout(0.3, False):
    job()
watch = items.watch()
jobs = [gevent.spawn(job) for _ in range(3)]
assert next(watch).key == "count"
gevent.joinall(jobs, raise_error=True)
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=DEADLINE_SECONDS)
    assert items["count"] == 3


def test_a_holder_that_is_cut_off_knows_it_before_the_next_one_begins(relay_lab, ratoon_cluster, async_items):
    """https://github.com/hashicorp/consul/issues/9788"""

    async def main():
        relay, client = behind_relay(relay_lab, ratoon_cluster, can_fail_over=False)
        first = await client[async_items.name].lock("cron", ttl=1)
        relay.hang()
        async with await async_items.lock("cron") as second:
            assert first.is_lost and not second.is_lost
            assert not await first.release()

    run(main())


def test_http_and_python_share_one_lock(admin, items):
    path = f"/v1/locks/{items.name}/cron"
    refused = (412, "condition_failed")
    assert admin(f"POST {path}?ttl=2d").problem == (400, "invalid_argument")
    fence = admin.ok(f"POST {path}?ttl=1h", Idempotency_Key=items.name)["fence"]
    assert admin.ok(f"POST {path}?ttl=1h", Idempotency_Key=items.name)["fence"] == fence
    assert items.try_lock("cron") is None
    guarded = {"writes": [{"op": "check", "collection": items.name, "key": "cron", "if_version": fence}]}
    requests = [(f"PUT {path}?fence={fence}", None), ("POST /v1/batch", guarded), (f"DELETE {path}?fence={fence}", None)]
    for request in requests:
        admin.ok(*request)
    with items.lock("cron") as lock:
        assert lock.fence > fence
        assert admin(f"POST {path}").problem == refused
        for request in requests:
            assert admin(*request).problem == refused


def test_http_and_python_list_and_break_locks(admin, items):
    path = f"/v1/locks/{items.name}"
    for break_lock in [lambda: admin.ok(f"DELETE {path}/cron?force=true"), lambda: items.break_lock("cron")]:
        with items.lock("cron") as lock:
            [listed], [held] = admin.ok(f"GET {path}")["locks"], items.locks()
            assert (listed["key"], listed["fence"], listed["client"]) == ("cron", lock.fence, held.client)
            assert (held.key, held.fence) == ("cron", lock.fence)
            assert admin(f"DELETE {path}/cron").problem == (400, "invalid_argument")

            break_lock()
            assert items.locks() == [] and not lock.release()


def test_a_branch_has_locks_of_its_own(db, items):
    with items.lock("cron") as lock, db.clone() as branch:
        assert branch["items"].try_lock("cron").release()
        assert list(branch.diff()) == []
        branch.merge()
        with db.batch(guard=lock) as batch:
            batch.put(items, "k", 1)
