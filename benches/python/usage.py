"""Compares `ratoon du` with the data directory, and times it. Usage: usage.py [GIGABYTES]"""

import json
import os
import subprocess
import sys
import time
from pathlib import Path

import ratoon.dev

MIB = 1 << 20
FILE_BYTES, RECORD_BYTES, BATCH = 64 * MIB, 2000, 1000


def fill(db, total_bytes):
    """Four fifths are files, and the rest records. Both have clones and history."""
    files, records = db["files"].create(), db.collection("records", ratoon.BYTES).create()
    for number in range(total_bytes * 4 // 5 // FILE_BYTES):
        content = os.urandom(FILE_BYTES)
        with files.open(f"model/{number}", "wb") as file:
            file.write(content)
        if number % 4 == 0:
            with files.open(f"model/{number}", "wb") as file:
                file.write(content[: FILE_BYTES // 2] + os.urandom(MIB))
    write_records(db, records, total_bytes // 5 // RECORD_BYTES)
    write_records(db, records.clone("trial"), 20 * BATCH)
    write_records(db, records, 20 * BATCH)
    files.clone("copy")
    del files["model/1"]


def write_records(db, collection, count):
    for first in range(0, count, BATCH):
        # Half of each value can be compressed.
        half = RECORD_BYTES // 2
        with db.batch() as batch:
            for key in range(first, first + BATCH):
                batch.put(collection, f"{key:09}", os.urandom(half) + bytes(half))


def disk_bytes(*paths):
    return int(subprocess.check_output(["du", "-scB1", *paths], text=True).splitlines()[-1].split()[0])


def main(gigabytes):
    with ratoon.dev.cluster(settings={"storage.memtable_bytes": "0"}) as cluster:
        fill(cluster.connect().create_namespace("bench"), int(gigabytes * 1e9))
        line = [os.environ["RATOON_PROGRAM"], "du"]
        environment = os.environ | {"RATOON_CONFIG_DIR": str(cluster.config_dir)}
        for pause in (0, 10):
            time.sleep(pause)
            began = time.monotonic()
            usage = json.loads(subprocess.check_output([*line, "--json"], env=environment))
            print(f"`ratoon du` took {time.monotonic() - began:.2f} s")
        subprocess.run(line, env=environment, check=True)
        data = next(Path(cluster.config_dir).parent.glob("*/packs")).parent
        explained = sum(namespace["own_bytes"] for namespace in usage["namespaces"])
        stored = disk_bytes(data / "state", data / "packs")
        print(f"the collections add up to {explained / stored:.3f} of the state and the packs, {stored / 1e9:.2f} GB")


if __name__ == "__main__":
    main(float(sys.argv[1]) if len(sys.argv) > 1 else 5)
