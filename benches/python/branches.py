"""Usage: branches.py cycles [COUNT] | merge [RECORDS]

cycles: clones a namespace with five collections, writes to the clone, and purges it.
merge: merges many records while other processes write and read the target.
"""

import multiprocessing
import os
import statistics
import subprocess
import sys
import time

import ratoon.dev

BATCH, SAMPLE, WRITERS = 5000, 1000, 3


def fill(db, collection, count, value):
    for first in range(0, count, BATCH):
        with db.batch() as batch:
            for key in range(first, min(first + BATCH, count)):
                batch.put(collection, f"r/{key:09}", {"value": value, "padding": "x" * 50})


def show_space(cluster, title):
    print(title, flush=True)
    for verb in ("du", "digest"):
        subprocess.run([os.environ["RATOON_PROGRAM"], f"--config-dir={cluster.config_dir}", verb], check=True)


def cycles(cluster, count=100_000):
    db = cluster.connect().create_namespace("template")
    names = [f"c{number}" for number in range(5)]
    for name in names:
        fill(db, db[name].create(), 1000, "template")
    show_space(cluster, "before:")
    seconds = []
    for number in range(count):
        began = time.monotonic()
        with db.clone(f"test-{number}") as clone, clone.batch() as batch:
            for name in names:
                batch.put(clone[name], "r/000000001", number)
        seconds.append(time.monotonic() - began)
        if len(seconds) % (count // 10) == 0:
            print(f"{len(seconds)} cycles: {statistics.mean(seconds[-SAMPLE:]) * 1000:.2f} ms each", flush=True)
    first, last = statistics.mean(seconds[:SAMPLE]), statistics.mean(seconds[-SAMPLE:])
    print(f"first {SAMPLE}: {first * 1000:.2f} ms, last: {last * 1000:.2f} ms, ratio {last / first:.2f}")
    time.sleep(20)
    show_space(cluster, "after:")


def write(main, number, records, stop, results):
    """Counts in a key of its own, and overwrites merged keys from the end. Returns its longest wait."""
    waits, overwritten = [], []
    while not stop.is_set():
        key = f"r/{records - 2 - number - WRITERS * len(overwritten):09}"
        for call in (lambda: main.increment(f"counter/{number}"), lambda: main.put(key, {"value": "writer"})):
            began = time.monotonic()
            call()
            waits.append(time.monotonic() - began)
        overwritten.append(key)
    results.put((number, waits, overwritten))


def read(main, records, stop, results):
    """Reads the first and the last merged key at one revision."""
    seen = []
    while not stop.is_set():
        revision = main.at(main.put("reader", 0))
        seen.append(tuple(revision[f"r/{key:09}"]["value"] for key in (0, records - 1)))
    results.put(seen)


def merge(cluster, records=500_000):
    db = cluster.connect().create_namespace("bench")
    main = db["main"].create()
    fill(db, main, records, "old")
    clone = main.clone("work")
    fill(db, clone, records, "new")
    stop, written, seen = multiprocessing.Event(), multiprocessing.Queue(), multiprocessing.Queue()
    jobs = [(write, (main, number, records, stop, written)) for number in range(WRITERS)]
    for job, arguments in [*jobs, (read, (main, records, stop, seen))]:
        multiprocessing.Process(target=job, args=arguments, daemon=True).start()
    time.sleep(2)
    began = time.monotonic()
    changed = clone.merge("ours")
    print(f"merged {changed} records in {time.monotonic() - began:.1f} s")
    time.sleep(1)
    stop.set()
    waits, lost = [], 0
    for number, own_waits, keys in [written.get() for _ in range(WRITERS)]:
        waits += own_waits
        lost += len(keys) - main[f"counter/{number}"] + sum(main[key]["value"] != "writer" for key in keys)
    pairs = seen.get()
    parts = sum(first != last for first, last in pairs)
    print(f"{len(waits)} writes: median {statistics.median(waits) * 1000:.0f} ms, longest {max(waits) * 1000:.0f} ms, lost {lost}")
    old = sum(value["value"] == "old" for value in main.values("r/"))
    print(f"{len(pairs)} reads of both ends saw a part {parts} times; records that were not merged: {old}")
    sys.exit(bool(lost or parts or old))


if __name__ == "__main__":
    with ratoon.dev.cluster() as started:
        {"cycles": cycles, "merge": merge}[sys.argv[1]](started, *map(int, sys.argv[2:]))
