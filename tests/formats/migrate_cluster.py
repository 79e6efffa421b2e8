#!/usr/bin/env python3
"""Kills three nodes of 0.4.0 under load, and starts them with this release.

usage: migrate_cluster.py OLD_BINARY NEW_BINARY

One node is killed early, and each has flushed its state at another index. Every acknowledged write
must be there afterwards, all replicas must be equal, and a mirror must continue without a full copy.
"""

import json
import os
import socket
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path

SEEDED_RECORDS = 20_000
DEADLINE_SECONDS = 120
WRITERS = 4


def free_address():
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return f"127.0.0.1:{probe.getsockname()[1]}"


def wait_for(what, probe):
    deadline = time.monotonic() + DEADLINE_SECONDS
    while not probe():
        assert time.monotonic() < deadline, f"timed out waiting for {what}"
        time.sleep(0.2)


class Machines:
    """The nodes 1 to 3 of the cluster `main`, and the only node of the cluster `mirror`."""

    def __init__(self, program, directory):
        self.program = program
        self.directory = directory
        self.environment = os.environ | {"RATOON_CONFIG_DIR": str(directory), "RATOON_PROFILE": "main"}
        self.processes = {}
        self.flags = {}
        for node in ["1", "2", "3", "mirror"]:
            listen = [f"--listen-{name}={free_address()}" for name in ["raft", "bulk", "api", "http"]]
            self.flags[node] = [f"--data={directory / node}", *listen]

    def attempt(self, *arguments, text=None):
        command = [self.program, *arguments]
        return subprocess.run(command, env=self.environment, input=text, capture_output=True, text=True, check=False)

    def run(self, *arguments, text=None):
        outcome = self.attempt(*arguments, text=text)
        assert outcome.returncode == 0, f"{arguments}: {outcome.stdout}{outcome.stderr}"
        return outcome.stdout

    def succeeds(self, *arguments):
        return self.attempt(*arguments).returncode == 0

    def start(self, node, *flags):
        with (self.directory / f"{node}.log").open("ab") as log:
            command = [self.program, "start", *self.flags[node], *flags]
            self.processes[node] = subprocess.Popen(command, env=self.environment, stderr=log)

    def restart(self, node):
        self.processes[node].terminate()
        self.processes[node].wait()
        self.start(node)

    def kill(self, *nodes):
        for node in nodes:
            self.processes[node].kill()
        for node in nodes:
            self.processes[node].wait()

    def received_records(self, verb):
        listed = json.loads(self.run("--profile=mirror", "mirror", verb, "--json"))
        [mirror] = listed["links" if verb == "status" else "replications"]
        return mirror["received"]["records"]


def set_up(machines):
    machines.run("init", *machines.flags["1"])
    machines.run("init", "--profile=mirror", *machines.flags["mirror"])
    machines.start("1")
    machines.start("mirror")
    for node in ["2", "3"]:
        machines.start(node, "--join", json.loads(machines.run("token", "create", "--json"))["token"])

    def has_three_voters():
        nodes = json.loads(machines.run("status", "--json"))["nodes"]
        return sum(node["role"] in ["leader", "follower"] for node in nodes) == 3

    wait_for("three voters", has_three_voters)
    lines = "".join(f'{{"id": "seed-{number}"}}\n' for number in range(SEEDED_RECORDS))
    (machines.directory / "seed.jsonl").write_text(lines)
    machines.run("import", machines.directory / "seed.jsonl", "default/load", "--key=id", "--create")
    profile = machines.directory / "reader.toml"
    machines.run("client", "create", "reader", "--grant=default=read", "--output", profile)
    machines.run("--profile=mirror", "remote", "add", "source", profile)
    machines.run("--profile=mirror", "mirror", "create", "source:default/load", "default/copy")


def write(machines, writer, is_over, acknowledged):
    """Puts records. Its range deletions write other rows in this release than they did in 0.4.0."""
    number = 0
    while not is_over.is_set():
        number += 1
        key = f"{writer}-{number}"
        if machines.succeeds("put", "default/load", key, key, "--timeout=3s"):
            acknowledged.append(key)
        if number % 10 == 0:
            machines.attempt("delete", "default/load", f"--prefix=none-{key}", "--timeout=3s")


def crash_under_load(machines):
    acknowledged = []
    is_over = threading.Event()
    writers = [
        threading.Thread(target=write, args=(machines, writer, is_over, acknowledged)) for writer in range(WRITERS)
    ]
    for writer in writers:
        writer.start()

    def let_writes_pass():
        count = len(acknowledged) + 100
        wait_for("writes", lambda: len(acknowledged) >= count)

    try:
        # A restart flushes the state. Node 1 has to replay everything, also the joins.
        for node in ["2", "3"]:
            let_writes_pass()
            machines.restart(node)
        let_writes_pass()
        received = machines.received_records("status")
        machines.kill("3")
        let_writes_pass()
        machines.kill("1", "2", "mirror")
    finally:
        is_over.set()
    for writer in writers:
        writer.join()
    return acknowledged, received


def check(machines, acknowledged, received):
    def has_all(*arguments):
        exported = machines.attempt("export", *arguments, "-", "--format=jsonl").stdout
        keys = {json.loads(line)["key"] for line in exported.splitlines()}
        return keys >= set(acknowledged) and len(keys) >= SEEDED_RECORDS + len(acknowledged)

    wait_for("a healthy cluster", lambda: machines.succeeds("status", "--check"))
    machines.run("put", "default/load", "after", "1")
    assert has_all("default/load"), "an acknowledged write is lost"
    wait_for("equal digests", lambda: machines.succeeds("cluster", "digest"))
    machines.run("cluster", "scrub", "--now")

    wait_for("the mirror", lambda: machines.succeeds("--profile=mirror", "get", "default/copy", "after"))
    assert has_all("--profile=mirror", "default/copy"), "the mirror lacks a write"
    more = machines.received_records("list") - received
    assert 0 < more < SEEDED_RECORDS / 10, f"the mirror has received {more} more records"
    print(f"all {len(acknowledged)} acknowledged writes are there; the mirror has received {more} more records")


def follow_the_hint_of_a_refusal(old, new, directory):
    """A command without a successor is refused, and the step in the hint gets past it."""
    machines = Machines(old, directory)
    machines.run("init", *machines.flags["1"])
    machines.start("1")
    try:
        machines.run("collection", "create", "default/notes")
        machines.run("collection", "create", "default/draft")
        index = json.loads(machines.run("put", "default/draft", "key", "value", "--json"))["version"]
        machines.run("put", "default/draft", "key", "mistake")
        machines.run("collection", "rename", "default/notes", "default/archive")
        machines.run("collection", "rename", "default/draft", "default/notes")
        machines.run("collection", "reset", f"default/notes@{index}")
        machines.kill("1")

        machines.program = new
        refusal = machines.attempt("start", *machines.flags["1"]).stderr
        assert "resets default/notes" in refusal and "start the cluster with ratoon 0.4.0" in refusal, refusal

        machines.program = old
        machines.start("1")
        machines.run("get", "default/notes", "key")
        machines.program = new
        machines.restart("1")
        assert machines.run("get", "default/notes", "key") == "value"
    finally:
        machines.kill("1")


def main():
    _, old, new = sys.argv
    with tempfile.TemporaryDirectory() as directory:
        follow_the_hint_of_a_refusal(old, new, Path(directory))
    with tempfile.TemporaryDirectory() as directory:
        machines = Machines(old, Path(directory))
        try:
            set_up(machines)
            acknowledged, received = crash_under_load(machines)
            machines.program = new
            for node in machines.flags:
                machines.start(node)
            check(machines, acknowledged, received)
        finally:
            machines.kill(*machines.processes)
            for log in sorted(machines.directory.glob("*.log")):
                after = log.read_text().partition("migrating the data")[2]
                print(f"--- {log.name}\n{after[:6000]}", file=sys.stderr)


if __name__ == "__main__":
    main()
