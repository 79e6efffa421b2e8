#!/usr/bin/env python3
"""Records what a release stores, and what it answers when all of that is read back.

usage: record.py BINARY ARCHIVE.tar.gz

Two single-node clusters, `main` and `other`, use every feature twice. A restart flushes the first
round to the state, and the first backup copies it. The second round is only in the Raft log, and in
the log of the backup, when both nodes are killed. The archive holds:

    main/, other/       a data directory and profiles; `main` also has a file store and a backup
    main/crashed.json   the questions, with the answers that the binary gave before the crash
    main/restored.json  the same for a cluster that the binary restored from the backup

The keys in the archive belong to these two clusters alone. mod.rs reads it back.
"""

import json
import os
import shutil
import socket
import subprocess
import sys
import tarfile
import tempfile
import time
from pathlib import Path

# The state holds the absolute paths of stores. These lead to the working directory of the node,
# wherever the archive is unpacked.
FILE_STORE = "/proc/self/cwd/store"
BACKUP = "/proc/self/cwd/backup --key-file backup.key"
# The address of the remotes in the archive, so that an unpacked node calls no stranger. Nodes ask a
# proxy for it, on a port of their own that nothing listens on.
NOWHERE = "nowhere.invalid:7402"
ROUNDS = ["flushed", "logged"]
TIMEOUT_SECONDS = 120
# Exit codes of `ratoon`.
DONE, NEGATIVE, REFUSED = 0, 1, 3

# Runs in `main`, once for each round. $R is the name of the round.
WRITES = r"""
ratoon namespace create $R
ratoon collection create $R/users --history 30d --undo 60d --schema-label v1 --content-type application/json
ratoon put $R/users alice '{"age": 7}'
ratoon put $R/users alice '{"age": 8}'
for name in bob carol dave erin tmp/1 tmp/2; do ratoon put $R/users $name "{\"name\": \"$name\"}"; done
ratoon put $R/users 00ff --key-hex binary --content-type application/octet-stream
ratoon tag create $R/users before -m 'Before the changes'
ratoon patch $R/users alice '{"city": "Oslo"}'
ratoon delete $R/users bob
ratoon delete $R/users --prefix tmp/
ratoon put $R/users code 4711 --ttl 3000d
ratoon put $R/users gone 1 --ttl 1s
ratoon tag create $R/users tmp-report --ttl 1d
ratoon collection create $R/stock --value-bytes-max 1KiB
ratoon increment $R/stock apples --by 10
ratoon increment $R/stock apples --by -3
ratoon increment $R/stock requests --ttl 3000d
http admin increment/$R/stock/once -f -X POST -H "Idempotency-Key: $R"

ratoon watch $R/users --name search --no-follow
ratoon clone $R/users $R/draft --ttl 3000d
ratoon put $R/draft frank '{"name": "frank"}'
ratoon delete $R/draft carol
ratoon merge $R/draft -m 'Add frank' --author someone
ratoon put $R/draft dave '{"name": "David"}'
ratoon put $R/users dave '{"name": "Dave"}'
ratoon clone $R/users@before $R/own
ratoon collection materialize $R/own --wait
ratoon collection rename $R/own $R/renamed
printf '{"id": %s}\n' 1 2 3 >input.jsonl
ratoon import input.jsonl $R/imported --key id --create
ratoon tag create $R/imported first
printf '{"id": %s}\n' 2 3 4 >input.jsonl
ratoon import input.jsonl $R/imported --key id --replace --max-removed 1
ratoon restore $R/imported@first 1
ratoon delete $R/imported --all
ratoon revert "$R/imported@$(ratoon log $R/imported -n 1 | grep -o '"index":[0-9]*' | sed -n 1p | cut -d: -f2)"
for name in dropped purged; do ratoon clone $R/stock $R/$name; ratoon put $R/$name pears 1; done
ratoon collection drop $R/dropped
ratoon collection drop $R/purged --purge

ratoon collection create $R/files --history 30d
seq -f "$R line %g" 9000 >input
ratoon put $R/files large --file input --content-type text/plain
ratoon put $R/files small 'old content' --metadata owner=alice
ratoon put $R/files small 'new content' --metadata owner=bob
ratoon copy $R/files large $R/files copy
ratoon namespace create $R-media
ratoon namespace set $R-media --file-store $FILE_STORE
ratoon collection create $R-media/files
seq -f "$R stored line %g" 6000 >input
ratoon put $R-media/files large --file input

ratoon client create $R-app --grant $R=write --grant $R-media=own
ratoon client create $R-guest
ratoon client create $R-disabled --grant $R=read
ratoon client set $R-disabled --disabled true
ratoon clone $R/ $R-lab/ --ttl 3000d --grant $R-guest=read
ratoon put $R-lab/users grace '{"name": "grace"}'
ratoon tag create $R-lab/ v1
ratoon namespace set $R-lab --protected true
ratoon clone $R/ $R-dropped/
ratoon namespace drop $R-dropped --recursive
ratoon namespace create $R-full
ratoon collection create $R-full/notes
ratoon put $R-full/notes first 1
ratoon namespace set $R-full --quota 1
ratoon namespace set "$R-team-*" --quota 1GiB
RATOON_JSON= ratoon client token create $R-app --ttl 365d --grant $R=read >$R.token
RATOON_JSON= ratoon client token create $R-app >$R-revoked.token
ratoon client token revoke $R-app "$(<$R-revoked.token)"
RATOON_JSON= ratoon client s3-key $R-app | cut -d= -f2 | paste -sd: >$R.s3
s3 $R $R-media/files/object -f -X PUT -d 'from S3' -H 'x-amz-meta-colour: red' -H 'x-amz-checksum-crc32: 98XsSA=='
s3 $R "$R-media/files/unfinished?uploads=" -f -X POST
http admin "locks/$R/users/cron?ttl=24h" -f -X POST
ratoon node add --ttl 7d

other namespace create $R-catalog
other collection create $R-catalog/items
other put $R-catalog/items tea 3
other put $R-catalog/items manual 'a file' --metadata lang=en
other namespace create $R-sales
RATOON_JSON= other client create $R-site --grant $R-catalog=own --grant $R-sales=write --token 1h >input
ratoon remote add $R input
ratoon mirror create $R:$R-catalog $R-catalog
ratoon fetch $R:$R-catalog/items $R/fetched
ratoon collection create $R/sales
ratoon put $R/sales 1 tea
other mirror create $R/sales $R-sales/site --keep-deleted --pushed-by $R-site
ratoon mirror create $R/sales $R:$R-sales/site --keep-deleted
RATOON_JSON= ratoon client create $R-reader --grant $R=read --token 1h >input
other remote add $R "$PWD/input"
other mirror create $R:$R/stock $R-sales/stock
rm input input.jsonl
"""

# No question changes what another one reads.
QUESTIONS = r"""
ratoon collection describe $R/users
ratoon collection describe $R/draft
ratoon collection describe $R/stock
ratoon scan $R/users@before
ratoon log $R/users alice
ratoon log $R/users bob
ratoon log $R/stock apples
ratoon log $R/files small
ratoon log $R/
ratoon tag list $R/users
ratoon tag list $R-lab/
ratoon watch $R/users --after before --no-follow
ratoon diff $R/draft
ratoon diff $R-lab/
ratoon restore $R/dropped --dry-run
ratoon restore $R/purged --dry-run
ratoon restore $R-dropped/ --dry-run
ratoon lock list $R/
ratoon lock $R/users cron --no-wait -- true
ratoon put $R-full/notes second 2
ratoon put $R-lab/users mallory 1
ratoon put $R-catalog/items coffee 4
ratoon client token list $R-app
http $R records/$R/users/alice
http $R records/$R-media/files
http $R-revoked records/$R/users/alice
http admin increment/$R/stock/once -X POST -H "Idempotency-Key: $R"
s3 $R $R-media/files/object -H 'x-amz-checksum-mode: ENABLED' -i | grep -E '^(etag|x-amz-(meta|checksum)|from)' | sort
s3 $R "$R-media?uploads=" | grep -oE '<(Key|UploadId)>[^<]*'
"""
# A restored cluster has another certificate authority, and no peer.
QUESTIONS_BEFORE_THE_CRASH = r"""
ratoon --profile $R-app namespace list
ratoon --profile $R-guest get $R-lab/users grace
ratoon --profile $R-guest get $R/users alice
ratoon --profile $R-disabled get $R/users alice
other scan $R-sales/site
other scan $R-sales/stock
"""
QUESTIONS_ONCE = """
ratoon namespace list
ratoon collection list
ratoon client list
ratoon remote list
ratoon mirror list
ratoon backup list
ratoon log --limit 1000
"""
NEW_ADMIN_TOKEN = "RATOON_JSON= ratoon client token create admin >admin.token"
# mod.rs runs questions after the same lines.
PRELUDE = r"""
set -o pipefail
export RATOON_JSON=1 RATOON_YES=1 RATOON_PROFILE=test RATOON_CONFIG_DIR=$PWD/profiles
ratoon() { "$PROGRAM" --endpoint "$API" "$@"; }
other() { "$PROGRAM" --config-dir "$OTHER/profiles" --endpoint "$OTHER_API" "$@"; }
http() { curl -sS -H "Authorization: Bearer $(<"$1.token")" "$HTTP/v1/$2" "${@:3}"; }
s3() {
  curl -sS --aws-sigv4 aws:amz:us-east-1:s3 --user "$(<"$1.s3")" \
    -H 'x-amz-content-sha256: UNSIGNED-PAYLOAD' "$S3/$2" "${@:3}"
}
"""


class Node:
    """A cluster of one node, laid out as the harness of the tests lays it out."""

    def __init__(self, program: Path, directory: Path) -> None:
        directory.mkdir(exist_ok=True)
        self.program = program
        self.directory = directory
        self.addresses = {name: free_address() for name in ["raft", "bulk", "api", "http", "s3", "proxy"]}
        self.variables: dict[str, str] = {}
        self.process: subprocess.Popen[bytes] | None = None

    def flags(self) -> list[str]:
        listen = [f"--listen-{name}={self.addresses[name]}" for name in ["raft", "bulk", "api", "http"]]
        return ["--data=node-1", *listen, f"--set=s3.listen={self.addresses['s3']}"]

    def shell(self, script: str) -> subprocess.CompletedProcess[str]:
        environment = {
            "PATH": os.environ["PATH"],
            "PROGRAM": str(self.program),
            "API": self.addresses["api"],
            "HTTP": self.addresses["http"],
            "S3": self.addresses["s3"],
            **self.variables,
        }
        return subprocess.run(
            ["bash", "-c", PRELUDE + script],
            cwd=self.directory,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=TIMEOUT_SECONDS,
            check=False,
        )

    def run(self, script: str) -> str:
        """Runs commands that must all succeed."""
        outcome = self.shell("set -eE; trap 'echo \"failed: $BASH_COMMAND\"' ERR\n" + script)
        if outcome.returncode != 0:
            sys.exit(outcome.stdout[-2000:])
        return outcome.stdout

    def init(self, flags: str = "") -> None:
        self.run(f'"$PROGRAM" init {" ".join(self.flags())} {flags}')

    def start(self) -> None:
        with (self.directory.parent / f"{self.directory.name}.log").open("ab") as log:
            command = [str(self.program), "start", *self.flags()]
            environment = {"HTTPS_PROXY": f"http://{self.addresses['proxy']}"}
            self.process = subprocess.Popen(command, cwd=self.directory, env=environment, stderr=log)
        self.run("ratoon namespace list")

    def stop(self) -> None:
        if self.process:
            self.process.terminate()
            self.process.wait()

    def kill(self) -> None:
        if self.process:
            self.process.kill()
            self.process.wait()


def free_address() -> str:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return f"127.0.0.1:{probe.getsockname()[1]}"


def in_each_round(questions: str) -> list[str]:
    return [line.replace("$R", name) for name in ROUNDS for line in questions.strip().splitlines()]


def questions_about_content(node: Node) -> list[str]:
    """Reads every record of every collection, and every byte of every file."""
    questions = []
    for collection in json.loads(node.run("ratoon collection list"))["collections"]:
        name = "{namespace}/{name}".format(**collection["name"])
        questions.append(f"http admin records/{name} -f")
        if name.endswith("/files"):
            questions.append(f"ratoon export {name} - --format jsonl | sha256sum")
    return questions


def write_answers(node: Node, more_questions: list[str], last_index: int, path: Path) -> None:
    answers: list[dict[str, object]] = []
    for question in QUESTIONS_ONCE.strip().splitlines() + in_each_round(QUESTIONS) + more_questions:
        outcome = node.shell(question)
        if outcome.returncode not in [DONE, NEGATIVE, REFUSED]:
            sys.exit(f"{question}: {outcome.stdout}")
        answers.append({"question": question, "code": outcome.returncode, "output": outcome.stdout})
    for question in questions_about_content(node):
        answers.append({"question": question, "code": DONE, "output": node.run(question)})
    recording = {"unix_seconds": int(time.time()), "last_index": last_index, "prelude": PRELUDE, "answers": answers}
    path.write_text(json.dumps(recording, indent=1))


def record(main: Node, other: Node, restored: Node) -> None:
    main.variables = {"OTHER": str(other.directory), "OTHER_API": other.addresses["api"]}
    for node in [main, other]:
        node.init()
        node.start()
    main.run("mkdir store backup; ratoon backup key backup.key")
    main.run(NEW_ADMIN_TOKEN)

    # The first round goes into the state and into the snapshot of the backup.
    main.run(f"R=flushed FILE_STORE={FILE_STORE}" + WRITES)
    for node in [main, other]:
        node.stop()
        node.start()
    main.run(f"ratoon backup schedule {BACKUP} --every 1h")

    main.run(f"R=logged FILE_STORE={FILE_STORE}" + WRITES)
    main.run("until ! ratoon get logged/users gone; do sleep 1; done")
    for name in ROUNDS:
        main.run(f"ratoon remote set {name} --via {NOWHERE}; other remote set {name} --via {NOWHERE}")
    main.run(f"ratoon backup create {BACKUP}")
    last_index = json.loads(main.run("ratoon namespace list"))["index"]
    write_answers(main, in_each_round(QUESTIONS_BEFORE_THE_CRASH), last_index, main.directory / "crashed.json")
    main.kill()
    other.kill()

    leave_out = shutil.ignore_patterns("node-1", "profiles", "store")
    shutil.copytree(main.directory, restored.directory, ignore=leave_out, dirs_exist_ok=True)
    restored.init(f"--from {BACKUP}")
    restored.start()
    restored.run(NEW_ADMIN_TOKEN)
    write_answers(restored, [], last_index, main.directory / "restored.json")


def for_archive(entry: tarfile.TarInfo) -> tarfile.TarInfo | None:
    # RocksDB's diagnostic logs describe the recording machine, and RESERVE is 128 MiB of zeros.
    # Without the cache, files must come from the store.
    path = Path(entry.name)
    if path.name.startswith("LOG") or path.name == "RESERVE" or path.parent.name == "cache":
        return None
    return entry.replace(uid=0, gid=0, uname="", gname="", deep=False)


def main() -> None:
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    program = Path(sys.argv[1]).resolve()
    with tempfile.TemporaryDirectory() as directory:
        nodes = [Node(program, Path(directory, name)) for name in ["main", "other", "restored"]]
        try:
            record(*nodes)
        finally:
            for node in nodes:
                node.kill()
        with tarfile.open(sys.argv[2], "w:gz") as archive:
            for name in ["main", "other"]:
                archive.add(Path(directory, name), name, filter=for_archive)


if __name__ == "__main__":
    main()
