"""One watch: Python, HTTP and the command line return the same events, and share their cursors."""

import json
import subprocess
from itertools import islice

import pytest
from support import DEADLINE_SECONDS, PROGRAM, events, wait_for

import ratoon


def write_batch(db, items, keys):
    with db.batch() as batch:
        for key in keys:
            batch.put(items, key, 1)


def test_a_cursor_of_any_interface_resumes_a_watch_in_every_other(ratoon_cluster, admin, db, items):
    def take(watch, count):
        received = [watch.poll(DEADLINE_SECONDS) for _ in range(count)]
        return [(event.cursor, f"{event.kind} {event.key}") for event in received]

    def by_python(cursor, count):
        return take(items.watch("in/", cursor=cursor), count)

    def by_http(cursor, count):
        with admin.open(f"GET /v1/watch/{items.name}?prefix=in/&cursor={cursor}") as response:
            return [(id, f"{event['op']} {event['key']}") for id, event in islice(events(response), count)]

    def by_command(cursor, _count):
        line = [PROGRAM, "--json", f"--config-dir={ratoon_cluster.config_dir}", "watch", items.name]
        output = subprocess.check_output([*line, "--prefix=in/", "--no-follow", f"--cursor={cursor}"])
        received = map(json.loads, output.splitlines())
        return [(event["cursor"], f"{event['op']} {event['key']}") for event in received]

    live = items.watch("in/")
    start = live.cursor
    write_batch(db, items, ["in/a", "in/b", "out"])
    items.put("in/c", 1, ttl=0.1)
    expected = ["put in/a", "put in/b", "put in/c", "expire in/c"]

    readers = [by_python, by_http, by_command]
    for received in [take(live, len(expected)), *(read(start, len(expected)) for read in readers)]:
        assert [change for _, change in received] == expected
        for position, (cursor, _) in enumerate(received):
            rest = expected[position + 1 :]
            for read in readers:
                assert [change for _, change in read(cursor, len(rest))] == rest


def test_an_expiry_has_the_previous_record(items):
    """https://github.com/nats-io/nats-server/issues/4640"""
    watch = items.watch("session/", previous=True)
    items.put("session/7", "alice", ttl=0.1)
    assert next(watch).kind == "put"
    event = watch.poll(DEADLINE_SECONDS)
    assert (event.kind, event.key, event.record, event.previous.value) == ("expire", "session/7", None, "alice")


def test_resuming_by_an_index_skips_no_event_that_shares_it(db, items):
    """https://github.com/kragniz/python-etcd3/issues/729"""
    watch = items.watch()
    write_batch(db, items, "ab")
    alone = items.put("c", 1)
    items.put("d", 1)
    shared = next(watch).index
    assert next(items.watch(after=shared)).key == "a"
    assert next(items.at(shared).watch()).key == "c"
    assert next(items.watch(after=alone)).key == "d"


def test_the_cursor_of_an_idle_watch_advances(items):
    watch = items.watch("rare/")
    assert watch.poll(0.1) is None
    start = watch.cursor
    items["other"] = 1
    wait_for(lambda: watch.poll(0.1) is None and watch.cursor != start)


def test_an_empty_cursor_does_not_begin_at_the_present(items):
    with pytest.raises(ratoon.Error) as refusal:
        items.watch(cursor="")
    assert refusal.value.code == "cursor_invalid"
