"""`import`, `export`, `put` and `get` with the URLs of objects."""

import json
import signal

import pytest
from nodes import COLLECTION, DEADLINE_SECONDS, MIB, Cluster, wait_for
from servers import Bucket, assert_fails, assert_has_file, assert_same, on_each_server, put_file

pytestmark = on_each_server

PART_BYTES = 8 * MIB


def import_lines(cluster: Cluster, mebibytes: int) -> bytes:
    """Returns what an export of lines must contain."""
    lines = "".join(json.dumps({"id": f"{number:03}", "text": "x" * MIB}) + "\n" for number in range(mebibytes))
    (cluster.directory / "lines").write_text(lines)
    cluster.ok(f"import lines {COLLECTION} --key id")
    return lines.encode()


def test_an_import_reads_what_an_export_has_written(lab, server):
    bucket = Bucket(lab, server)
    cluster = lab.cluster()
    assert_fails(cluster, f"export {COLLECTION} {bucket.url}/out", "a tree cannot")
    export = f"export {COLLECTION} {bucket.url}/out --format lines"
    cluster.ok(export)
    assert bucket.read("out") == b""

    lines = import_lines(cluster, 9)
    assert_fails(cluster, export, "--force")
    assert bucket.read("out") == b""
    assert cluster.json(f"{export} --force")["records"] == 9
    assert_same(bucket.read("out"), lines)
    cluster.ok(f"import {bucket.url}/out prod/copy --create --key id")
    assert_same(cluster.ok("export prod/copy - --format lines").encode(), lines)

    content = put_file(cluster, "file", PART_BYTES + 1)
    cluster.ok(f"get {COLLECTION} file --output {bucket.url}/a+b/größe%20")
    assert_same(bucket.read("a+b/größe%20"), content)
    cluster.ok(f"put {COLLECTION} back --file {bucket.url}/a+b/größe%20")
    assert_has_file(cluster, "back", content)
    assert_fails(cluster, f"get {COLLECTION} file --output {bucket.url}-absent/out", bucket.url)
    assert not list(cluster.directory.glob("*:"))


def test_an_unfinished_export_leaves_the_old_object(lab, server):
    bucket = Bucket(lab, server)
    cluster = lab.cluster()
    export = f"export {COLLECTION} {bucket.url}/out --format lines --force"
    cluster.put(b"old")
    cluster.ok(export)
    import_lines(cluster, 14)

    cluster.try_put("last", b"two\nlines")
    assert_fails(cluster, export, "newline")
    assert bucket.relay.client_bytes() > PART_BYTES
    assert bucket.read("out") == b"old\n"
    assert not server.keeps_parts(bucket.name, "out")

    cluster.ok(f"delete {COLLECTION} last")
    for number in [signal.SIGINT, signal.SIGKILL]:
        in_second_part = bucket.relay.client_bytes() + PART_BYTES + MIB
        bucket.relay.deliver_up_to(in_second_part)
        process = cluster.begin(export)
        wait_for("the second part", lambda: bucket.relay.client_bytes() >= in_second_part)
        process.send_signal(number)
        assert process.wait(DEADLINE_SECONDS) == -number
        assert bucket.read("out") == b"old\n"


@pytest.mark.parametrize("outage", ["down", "hung"])
def test_a_command_fails_in_an_outage_and_changes_nothing(lab, server, outage):
    bucket = Bucket(lab, server)
    cluster = lab.cluster()
    cluster.put()
    cluster.ok(f"export {COLLECTION} {bucket.url}/in --format jsonl")
    with bucket.outage(outage):
        assert_fails(cluster, f"export {COLLECTION} {bucket.url}/out --format jsonl --timeout 10s", bucket.url)
        assert cluster.run(f"import {bucket.url}/in prod/copy --create --format jsonl --timeout 10s").returncode == 4
    assert bucket.keys() == ["in"]
    assert "copy" not in cluster.ok("collection list")
