#!/usr/bin/env python3
"""Records what ratoon 0.4.0 stores, as record.py does for later releases.

usage: record_level_3.py BINARY ARCHIVE.tar.xz

The cluster `main` uses its features in three rounds: at feature level 1, at level 3 before a restart
and the first backup, and once more only in the Raft log. The questions are those that today's command
line asks in the same way. The archive holds:

    main/, other/       as after a crash; `main` also has a file store and a backup
    stopped/            `main` after one more start and a clean shutdown
    main/crashed.json   the questions, with the answers that the binary gave before the crash
    main/other.json     the same for `other`
    main/restored.json  the same for a cluster that the binary restored from the backup
"""

import json
import shutil
import sys
import tarfile
import tempfile
import time
from pathlib import Path

from record import BACKUP, FILE_STORE, NEW_ADMIN_TOKEN, NOWHERE, PRELUDE, Node, for_archive

ROUNDS = ["early", "flushed", "logged"]

# Runs in `main`, once for each round. $R is the name of the round.
WRITES = r"""
index() { ratoon put $R/stock mark $1 | grep -oE '"version":[0-9]+' | cut -d: -f2; }
ratoon namespace create $R
ratoon collection create $R/stock --value-bytes-max 1KiB --history 30d
ratoon collection create $R/users --history 30d --undo 60d --schema-label v1 --content-type application/json
ratoon put $R/users alice '{"age": 7}'
ratoon put $R/users alice '{"age": 8}'
for name in bob carol dave erin tmp/1 tmp/2; do ratoon put $R/users $name "{\"name\": \"$name\"}"; done
ratoon put $R/users 00ff --key-hex binary --content-type application/octet-stream
ratoon tag create $R/users before -m 'Before the changes'
ratoon tag create $R/users tmp-mine
ratoon patch $R/users alice '{"city": "Oslo"}'
ratoon delete $R/users bob
index 1 >$R.index
ratoon delete $R/users --prefix tmp/
ratoon put $R/users code 4711 --ttl 3000d
ratoon put $R/users gone 1 --ttl 1s
hold() { ratoon hold open $R/users@before --ttl 1h | grep -oE '"(id|lease|hold)":[0-9]+' | cut -d: -f2; }
hold >$R.hold
ratoon hold renew "$(<$R.hold)" --ttl 24h
ratoon hold close "$(hold)"
ratoon increment $R/stock apples --by 10
ratoon increment $R/stock apples --by -3
http admin increment/$R/stock/once -f -X POST -H "Idempotency-Key: $R"

ratoon watch $R/users --slot search --no-follow
ratoon watch $R/users --slot obsolete --no-follow
ratoon slot drop $R/obsolete
ratoon clone $R/users $R/draft --ttl 3000d
ratoon expire $R/draft 2000d
ratoon put $R/draft frank '{"name": "frank"}'
ratoon delete $R/draft carol
ratoon merge $R/draft -m 'Add frank' --author someone
ratoon put $R/draft dave '{"name": "David"}'
ratoon put $R/users dave '{"name": "Dave"}'
ratoon clone $R/users@before $R/own
ratoon collection materialize $R/own --wait
ratoon collection rename $R/own $R/renamed
seq -f '{"id": %g}' 3000 >input.jsonl
ratoon import input.jsonl $R/imported --key id --create
ratoon collection set $R/imported --history 30d
ratoon tag create $R/imported first
seq -f '{"id": %g, "new": true}' 2 3001 >input.jsonl
ratoon import input.jsonl $R/imported --key id --replace --max-removed 1
ratoon tag create $R/imported second
ratoon collection reset $R/imported@first --prefix 1
ratoon tag create $R/imported third
ratoon collection truncate $R/imported
ratoon collection reset $R/imported@second
seq -f '{"id": %g}' 5 >input.jsonl
ratoon import input.jsonl $R/imported --key id --non-atomic -m 'In steps'
for name in dropped purged undropped emptied; do ratoon clone $R/stock $R/$name; ratoon put $R/$name pears 1; done
ratoon collection drop $R/dropped
ratoon collection drop $R/purged --purge
ratoon collection drop $R/undropped
ratoon collection undrop $R/undropped
ratoon put $R/undropped plums 2
ratoon delete $R/emptied --range '' z

ratoon collection create $R/files --history 30d
seq -f "$R line %g" 9000 >input
ratoon file put $R/files large input --content-type text/plain
echo 'old content' | ratoon file put $R/files small - --metadata owner=alice
echo 'new content' | ratoon file put $R/files small - --metadata owner=bob
ratoon file copy $R/files large $R/files copy
ratoon namespace create $R-media
ratoon file store $R-media $FILE_STORE
ratoon collection create $R-media/files
seq -f "$R stored line %g" 6000 >input
ratoon file put $R-media/files large input

ratoon client create $R-app --grant $R=write --grant $R-media=own
ratoon client create $R-guest
ratoon client create $R-disabled --grant $R=read
ratoon client disable $R-disabled
ratoon clone $R/ $R-lab/ --ttl 3000d --grant $R-guest=read
ratoon expire $R-lab/ 2000d
ratoon put $R-lab/users grace '{"name": "grace"}'
ratoon tag create $R-lab/ v1
ratoon clone $R/ $R-dropped/
ratoon namespace drop $R-dropped --recursive
ratoon namespace create $R-full
ratoon collection create $R-full/notes
ratoon put $R-full/notes first 1
ratoon namespace quota $R-full 1
ratoon namespace quota $R 1GiB
RATOON_JSON= ratoon client token create $R-app --ttl 365d >$R.token
RATOON_JSON= ratoon client token create $R-app >$R-revoked.token
ratoon client token revoke $R-app "$(<$R-revoked.token)"
RATOON_JSON= ratoon client s3-key $R-app | cut -d= -f2 | paste -sd: >$R.s3
s3 $R $R-media/files/object -f -X PUT -d 'from S3' -H 'x-amz-meta-colour: red'
s3 $R "$R-media/files/unfinished?uploads=" -f -X POST
ratoon token create --ttl 7d

# This file has so many chunks that it needs a list.
ratoon collection create $R/large
yes "$R" | head -c 17M >input || true
ratoon file put $R/large listed input

other namespace create $R-catalog
other collection create $R-catalog/items
other put $R-catalog/items tea 3
other namespace create $R-sales
other client create $R-site --grant $R-catalog=own --grant $R-sales=own --output "$PWD/$R-site.toml"
ratoon remote add $R $R-site.toml
ratoon mirror create $R:$R-catalog $R-catalog
ratoon fetch $R:$R-catalog/items $R/fetched
ratoon client create $R-reader --grant $R=read --output "$PWD/$R-reader.toml"
other remote add $R "$PWD/$R-reader.toml"
for name in stock imported files; do other mirror create $R:$R/$name $R-sales/$name; done
rm input input.jsonl
"""
# What level 1 lacks.
WRITES_OF_LEVEL_3 = r"""
ratoon namespace create $R-fixed
ratoon collection create $R-fixed/notes
ratoon namespace protect $R-fixed
ratoon namespace quota "$R-team-*" 1GiB
ratoon node priority 1 5
fence=$(http $R "locks/$R/users/job?ttl=1h" -f -X POST | grep -oE '"fence":[0-9]+' | cut -d: -f2)
http $R "locks/$R/users/job?fence=$fence" -f -X PUT
http $R "locks/$R/users/job?fence=$fence" -f -X DELETE
http admin "locks/$R/users/cron?ttl=24h" -f -X POST
ratoon collection create $R/sales
ratoon put $R/sales 1 tea
ratoon mirror create $R/sales $R:$R-sales/site
"""

QUESTIONS = r"""
ratoon export $R/users@$(<$R.index) - --format jsonl
ratoon export $R/stock@$(<$R.index) - --format jsonl
ratoon put $R-full/notes second 2
ratoon put $R-fixed/notes mallory 1
ratoon put $R-catalog/items coffee 4
http $R records/$R/users/alice -i | grep -E '^(etag|last-modified|content-type|\{)' | sort
http $R records/$R/large/listed | sha256sum
http $R records/$R-lab/users/alice -o /dev/null -w '%{http_code}'
http $R-revoked records/$R/users/alice -o /dev/null -w '%{http_code}'
http admin increment/$R/stock/once -X POST -H "Idempotency-Key: $R"
http admin "locks/$R/users/cron?ttl=1s" -X POST -o /dev/null -w '%{http_code}'
s3 $R $R-media/files/object -i | grep -E '^(etag|last-modified|x-amz-meta|from)' | sort
s3 $R "$R-media?uploads=" | grep -oE '<(Key|UploadId)>[^<]*'
"""
QUESTIONS_BEFORE_THE_CRASH = r"""
RATOON_JSON= ratoon --profile $R-guest get $R-lab/users grace
ratoon --profile $R-guest get $R/users alice
ratoon --profile $R-disabled get $R/users alice
"""


def in_each_round(questions):
    return [line.replace("$R", name) for name in ROUNDS for line in questions.strip().splitlines()]


def exports(node, command):
    """Exports every collection, now and at each of its tags. An expiry time may vary, so it is not hashed."""
    for collection in json.loads(node.run(f"{command} collection list"))["collections"]:
        name = collection["collection"]
        if name.endswith("/large"):
            continue
        tags = json.loads(node.run(f"{command} tag list {name}"))["tags"]
        digest = " | sha256sum" if name.endswith(("/files", "/imported")) else ""
        for revision in ["", *(f"@{tag['tag']}" for tag in tags)]:
            yield f"{command} export {name}{revision} - --format jsonl{digest}"


def write_answers(node, questions, path, command="ratoon"):
    answers = []
    for question in [*exports(node, command), *in_each_round(questions)]:
        outcome = node.shell(question)
        if outcome.returncode != 0 and "export" in question:
            sys.exit(f"{question}: {outcome.stdout}")
        answers.append({"question": question, "code": outcome.returncode, "output": outcome.stdout})
    recording = {"unix_seconds": int(time.time()), "last_index": 0, "prelude": PRELUDE, "answers": answers}
    path.write_text(json.dumps(recording, indent=1))


def record(main, other, stopped, restored):
    main.variables = {"OTHER": str(other.directory), "OTHER_API": other.addresses["api"]}
    main.init("--set bootstrap.feature_level=1")
    other.init()
    for node in [main, other]:
        node.start()
    main.run("mkdir store backup; ratoon backup key backup.key")
    main.run(NEW_ADMIN_TOKEN)

    # The first two rounds go into the state and into the snapshot of the backup.
    main.run(f"R=early FILE_STORE={FILE_STORE}" + WRITES + "ratoon upgrade finalize" + WRITES_OF_LEVEL_3)
    main.run(f"R=flushed FILE_STORE={FILE_STORE}" + WRITES + WRITES_OF_LEVEL_3)
    for node in [main, other]:
        node.stop()
        node.start()
    main.run(f"ratoon backup schedule {BACKUP} --every 1h")

    main.run(f"R=logged FILE_STORE={FILE_STORE}" + WRITES + WRITES_OF_LEVEL_3)
    main.run("until ! ratoon get logged/users gone; do sleep 1; done")
    for name in ROUNDS:
        main.run(f"ratoon remote add {name} {name}-site.toml --at {NOWHERE} --replace")
        main.run(f'other remote add {name} "$PWD/{name}-reader.toml" --at {NOWHERE} --replace')
    main.run(f"ratoon backup create {BACKUP}")
    write_answers(main, QUESTIONS + QUESTIONS_BEFORE_THE_CRASH.lstrip(), main.directory / "crashed.json")
    write_answers(main, "", main.directory / "other.json", "other")
    main.kill()
    other.kill()

    leave_out = shutil.ignore_patterns("node-1", "profiles", "store")
    shutil.copytree(main.directory, restored.directory, ignore=leave_out, dirs_exist_ok=True)
    restored.init(f"--from {BACKUP}")
    restored.start()
    restored.run(NEW_ADMIN_TOKEN)
    write_answers(restored, QUESTIONS, main.directory / "restored.json")

    shutil.copytree(main.directory, stopped.directory, dirs_exist_ok=True)
    stopped.start()
    stopped.stop()


def main():
    _, program, path = sys.argv
    with tempfile.TemporaryDirectory() as directory:
        names = ["main", "other", "stopped", "restored"]
        nodes = [Node(Path(program).resolve(), Path(directory, name)) for name in names]
        try:
            record(*nodes)
        finally:
            for node in nodes:
                node.kill()
        with tarfile.open(path, "w:xz", preset=9) as archive:
            for name in names[:-1]:
                archive.add(Path(directory, name), name, filter=for_archive)


if __name__ == "__main__":
    main()
