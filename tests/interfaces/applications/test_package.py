"""What the Python package promises."""

import asyncio
import csv
import io
import multiprocessing
import os
import pickle
import re
import signal
import subprocess
import sys
import threading
import zipfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from support import ROOT, collection_name, command, new_client, wait_for

import ratoon
import ratoon.aio
import ratoon.dev


def test_a_collection_is_a_mapping(db, items):
    items["b"], items["a"], items[b"\xff"] = None, {"price": 1.5}, 2**70
    assert dict(items) == {"a": {"price": 1.5}, "b": None, "\udcff": 2**70}
    assert len(items) == 3 and "b" in items and "c" not in items
    del items["a"]
    with pytest.raises(KeyError):
        items["a"]
    assert db.collection("items", ratoon.BYTES)["b"] == b"null"


def test_a_url_is_not_taken_for_a_local_path(monkeypatch):
    url = "s3://bucket/profile.toml"
    for argument, variable in [("profile", "RATOON_PROFILE"), ("config_dir", "RATOON_CONFIG_DIR")]:
        for value in [url, Path(url)]:
            with pytest.raises(ratoon.InvalidArgument, match="not a URL"):
                ratoon.connect(**{argument: value})
        with monkeypatch.context() as patch, pytest.raises(ratoon.InvalidArgument, match="not a URL"):
            patch.setenv(variable, url)
            ratoon.connect()


def test_failures_are_typed_and_change_nothing(ratoon_cluster, db, items):
    version = items.put("k", "text")
    reader = ratoon.connect(f"{ratoon_cluster.config_dir}/{new_client(ratoon_cluster, f'{db.namespace}=read')[0]}.toml")
    for kind, call in [
        (ratoon.ConditionFailed, lambda: items.put("k", 1, if_version=version + 1)),
        (ratoon.ConditionFailed, lambda: items.put("k", 1, if_exists=False)),
        (ratoon.InvalidArgument, lambda: items.put("", 1)),
        (ratoon.InvalidArgument, lambda: items.put("k", "x" * (5 << 20))),
        (ratoon.InvalidArgument, lambda: items.put("k", 1, ttl=-1)),
        (ratoon.InvalidArgument, lambda: items.increment("k")),
        (ratoon.InvalidArgument, lambda: items.at(version).put("k", 1)),
        (ratoon.InvalidArgument, lambda: ratoon.connect("/no/such/profile.toml")),
        (ratoon.NotFound, lambda: db["absent"].get("k")),
        (ratoon.PermissionDenied, lambda: reader[items.name].put("k", 1)),
    ]:
        with pytest.raises(kind) as raised:
            call()
        assert raised.value.hint and pickle.loads(pickle.dumps(raised.value)).code == raised.value.code
    assert [record.version for record in items.scan()] == [version]


def test_concurrent_updates_and_increments_lose_nothing(items):
    def work(_):
        items.update("updated", lambda old: (old or 0) + 1)
        return items.increment("counted")

    with ThreadPoolExecutor(8) as pool:
        assert sorted(pool.map(work, range(100))) == list(range(1, 101))
    assert items["updated"] == 100


def test_a_batch_is_not_sent_after_an_exception(db, items):
    with pytest.raises(ZeroDivisionError), db.batch() as batch:
        batch.put(items, "a", 1)
        batch.put(items, "b", 1 / 0)
    assert not items


def test_scans_history_and_revisions(db, items):
    with db.batch() as batch:
        for number in range(3000):
            batch.put(items, f"{number:04}", "x" * 1000)
    del items["0001"]
    assert len(list(items.keys())) == 2999 and items.at(batch.version).count() == 3000
    assert [record.key for record in items.scan("000", reverse=True, limit=2)] == ["0009", "0008"]
    assert list(items.keys(end="0009", reverse=True, limit=2)) == ["0008", "0007"] and items.count(start="0002", end="0009") == 7
    assert [version.record is None for version in items.log("0001")] == [True, False]


def test_a_watch_begins_when_it_returns(items):
    items["in/a"] = 1
    watch = items.watch("in/", previous=True)
    assert watch.poll(0.05) is None
    items["out"], items["in/a"] = 0, 2
    event = next(watch)
    assert (event.kind, event.key, event.previous.value, event.record.value) == ("put", "in/a", 1, 2)


def test_files_work_with_the_standard_library(items):
    content = os.urandom(6_000_000)
    with items.open("a.zip", "wb") as file, zipfile.ZipFile(file, "w") as archive:
        archive.writestr("random", content)
    with items.open("a.zip") as file:
        assert zipfile.ZipFile(file).read("random") == content
    with items.open("a.csv", "w", newline="") as file:
        csv.writer(file).writerow(["é", 1])
    assert list(csv.reader(items.open("a.csv", "r"))) == [["é", "1"]]
    with pytest.raises(io.UnsupportedOperation), items.open("broken", "w") as file:
        file.write("half")
        file.read()
    assert "broken" not in items


def test_a_clone_is_reviewed_merged_and_dropped(db, items):
    items["a"] = 1
    items.tag("v1")
    with items.clone() as trial:
        trial["a"], items["a"] = 2, 3
        assert [(change.key, change.new.value, change.conflict) for change in trial.diff()] == [("a", 2, True)]
        with pytest.raises(ratoon.MergeConflict):
            trial.merge()
        assert trial.merge("theirs") == 1
    assert (items["a"], items.at("v1")["a"], db.collections()) == (2, 1, ["items"])


def increment_in_child(items):
    items.increment("n")
    assert multiprocessing.current_process().name != "MainProcess"


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
@pytest.mark.parametrize("method", ["fork", "spawn"])
def test_children_use_the_client_of_a_busy_parent(items, method):
    stop = threading.Event()

    def write():
        count = 0
        while not stop.is_set():
            count = items.increment("parent")
        return count

    with ThreadPoolExecutor(1) as pool:
        writing = pool.submit(write)
        children = [multiprocessing.get_context(method).Process(target=increment_in_child, args=[items]) for _ in range(10)]
        try:
            for child in children:
                child.start()
            wait_for(lambda: all(child.exitcode is not None for child in children))
        finally:
            stop.set()
    assert [child.exitcode for child in children] == [0] * 10
    assert (items["n"], items["parent"]) == (10, writing.result())


def test_a_blocked_call_releases_the_gil_and_ends_with_ctrl_c(ratoon_cluster, items):
    program = f"""
import ratoon, signal, threading
signal.signal(signal.SIGINT, signal.default_int_handler)  # A shell starts background jobs with SIGINT ignored.
watch = ratoon.connect(config_dir={ratoon_cluster.config_dir!r})[{items.name!r}].watch()
threading.Timer(0.2, lambda: print("another thread runs", flush=True)).start()
next(watch)
"""
    with subprocess.Popen([sys.executable, "-c", program], stdout=subprocess.PIPE, stderr=subprocess.PIPE) as child:
        assert child.stdout.readline() == b"another thread runs\n"
        child.send_signal(signal.SIGINT)
        assert child.communicate(timeout=60)[1].endswith(b"KeyboardInterrupt\n")


def test_asyncio_survives_cancellation_and_a_second_loop(ratoon_cluster, db):
    items = ratoon.aio.connect(config_dir=ratoon_cluster.config_dir, namespace=db.namespace)["items"]

    async def use(first):
        watch = await items.watch("n")
        with pytest.raises(asyncio.TimeoutError):
            await asyncio.wait_for(anext(watch), 0.05)
        expected = list(range(first, first + 200))
        assert sorted(await asyncio.gather(*(items.increment("n") for _ in expected))) == expected
        assert [(await anext(watch)).record.value for _ in expected] == expected
        async with await items.open("file", "wb") as file:
            await file.write(b"1" * 300_000)
        assert len(await (await items.open("file")).read()) == 300_000

    asyncio.run(use(1))
    asyncio.run(use(201))


def test_a_guard_fails_once_the_lock_has_another_holder(db, items):
    first = items.lock("cron")
    with pytest.raises(ratoon.InvalidArgument):
        db.batch(guard=items.try_lock("cron"))
    items["other"] = 1
    first.release()
    with items.lock("cron") as second:
        assert second.fence > first.fence and list(items) == ["other"]
        with pytest.raises(ratoon.ConditionFailed), db.batch(guard=first) as batch:
            batch.put(items, "k", 1)


def test_a_cluster_that_is_gone_raises_after_the_timeout():
    with ratoon.dev.cluster() as cluster:
        demo = ratoon.connect(config_dir=cluster.config_dir, timeout=0.5)["demo"]
    with pytest.raises(ratoon.Unavailable):
        demo.get("k")


def test_set_changes_only_the_given_settings(db, items):
    def described(collection):
        return db.api.describe_collection(collection=collection.name)["collection"]

    with items.clone(ttl=3600, history=60) as clone:
        clone.set(schema_label="v2")
        settings = described(clone)["settings"]
        assert (settings["history_ms"], settings["schema_label"]) == (60_000, "v2") and described(clone)["expires_unix_ms"]
        clone.set(ttl=None)
        assert not described(clone)["expires_unix_ms"]
    db.set(protected=True)
    db.set(quota=1 << 30)
    with pytest.raises(ratoon.Error, match="read_only"):
        items["k"] = 1


def test_a_file_is_stored_only_if_its_condition_holds(items):
    version = items.put("f", 1)
    for condition in [{"if_version": version - 1}, {"if_exists": False}]:
        with pytest.raises(ratoon.ConditionFailed), items.open("f", "w", **condition) as file:
            file.write("2")
    with items.open("f", "w", if_version=version) as file:
        file.write("3")
    assert items["f"] == 3


def test_a_stale_read_waits_for_its_min_index(ratoon_cluster, items):
    def read(min_index):
        return ratoon.connect(config_dir=ratoon_cluster.config_dir, stale=True, min_index=min_index, timeout=2)[items.name]["k"]

    assert read(items.put("k", 1)) == 1
    with pytest.raises(ratoon.Error):
        read(1 << 40)


def test_the_package_and_the_typed_examples_pass_mypy(tmp_path):
    mypy = [sys.executable, "-m", "mypy", "--strict", f"--cache-dir={tmp_path}"]
    for target in (["-p", "ratoon"], [ROOT / "docs/examples/shop.py", ROOT / "docs/examples/dataset.py"]):
        done = subprocess.run([*mypy, *target], capture_output=True, text=True)
        assert done.returncode == 0, done.stdout


def test_mypy_knows_the_requests_and_responses_of_the_api(tmp_path):
    (tmp_path / "program.py").write_text("""import ratoon, ratoon.aio
api = ratoon.connect().api
page: ratoon.v1.ScanResponse = api.scan(collection="a/b", revision={"tag": "v1"})
key: bytes = page["records"][0]["key"]
async def leader() -> int: return (await ratoon.aio.connect().api.status())["leader"]
api.scan(limit="1")  # wrong
api.scan(revision={"name": "v1"})  # wrong
api.drop_collection(dependants="DETACH")  # wrong
page["absent"]  # wrong
ratoon.connect()["c"].log("k", keys_only="yes")  # wrong
""")
    done = subprocess.run([sys.executable, "-m", "mypy", "--strict", "program.py"], cwd=tmp_path, capture_output=True, text=True)
    assert re.findall(r":(\d+): error", done.stdout) == ["6", "7", "8", "9", "10"], done.stdout


def test_the_api_takes_and_returns_plain_values(ratoon_cluster, db, items):
    version = db.api.put(collection=items.name, key=b"\xff", value=b"1", condition={"absent": True})["version"]
    record = {"key": b"\xff", "value": b"1", "version": version, "content_type": "", "expires_unix_ms": None}
    assert db.api.multi_get(collection=collection_name(items.name), keys=[b"\xff"])["records"] == [record]
    db.api.rename_collection(from_=items.name, to=f"{db.namespace}/renamed")
    assert db.collections() == ["renamed"]
    assert "NODE_ROLE_LEADER" in [node["role"] for node in db.api.list_nodes()["nodes"]]

    api = ratoon.aio.connect(config_dir=ratoon_cluster.config_dir).api
    assert asyncio.run(api.get(collection=db["renamed"].name, key=b"\xff"))["record"] == record
    with pytest.raises(ratoon.NotFound):
        asyncio.run(api.get(collection=items.name, key=b"\xff"))


@pytest.mark.parametrize(
    "fields, kind, words",
    [
        ({"key": "text"}, TypeError, "PutRequest.key"),
        ({"vaule": b""}, TypeError, "vaule"),
        ({"expiry": 5}, TypeError, "PutRequest.expiry"),
        ({"expiry": {"after": 5}}, TypeError, "Expiry.after: there is no such field"),
        ({"expiry": {"after_ms": -1}}, OverflowError, None),
        ({"condition": {"absent": True, "version": 1}}, TypeError, "excludes another field"),
        ({"condition": {"version": 0, "absent": True}}, TypeError, "excludes another field"),
        ({"collection": "No Such/x"}, ratoon.InvalidArgument, None),
        ({"condition": {"present": True}}, ratoon.ConditionFailed, None),
    ],
    ids=str,
)
def test_the_api_refuses_a_wrong_request_and_writes_nothing(db, items, fields, kind, words):
    with pytest.raises(kind, match=words):
        db.api.put(**{"collection": items.name, "key": b"k", "value": b"1"} | fields)
    assert not items


def test_a_collection_is_created_with_its_settings(db):
    created = db["small"].create(history=60, undo=120, value_bytes_max=10, content_type="a/b", schema_label="v1")
    settings = {"history_ms": 60_000, "undo_ms": 120_000, "value_bytes_max": 10, "content_type": "a/b", "schema_label": "v1"}
    assert db.api.describe_collection(collection=created.name)["collection"]["settings"] == settings


@pytest.mark.parametrize("action, arguments", [("patch", [{}]), ("increment", []), ("delete", [])])
def test_every_write_takes_both_conditions(db, items, action, arguments):
    version = items.put("k", 1)
    for condition in [{"if_exists": False}, {"if_version": version + 1}]:
        with pytest.raises(ratoon.ConditionFailed):
            getattr(items, action)("k", *arguments, **condition)
        with pytest.raises(ratoon.ConditionFailed), db.batch() as batch:
            getattr(batch, action)(items, "k", *arguments, **condition)


def test_an_increment_creates_its_record_with_a_ttl_in_every_interface(ratoon_cluster, admin, db, items):
    items.increment("python", ttl=60)
    with db.batch() as batch:
        batch.increment(items, "python batch", ttl=60)
    admin.ok(f"POST /v1/increment/{items.name}/http?ttl=1m")
    admin.ok("POST /v1/batch", {"writes": [{"op": "increment", "collection": items.name, "key": "batch", "ttl": "1m"}]})
    command(ratoon_cluster, "increment", items.name, "cli", "--ttl=1m")
    assert [record.expires is not None for record in items.scan()] == [True] * 5


def test_an_asyncio_close_returns_only_if_the_file_is_stored(ratoon_cluster, items):
    async def main():
        files = ratoon.aio.connect(config_dir=ratoon_cluster.config_dir)[items.name]
        first, second = await files.open("f", "xb"), await files.open("f", "xb")

        closing = asyncio.ensure_future(first.close())
        await asyncio.sleep(0)
        await first.close()
        assert "f" in items
        await closing

        for failure in [ratoon.ConditionFailed, ratoon.InvalidArgument]:
            with pytest.raises(failure):
                await second.close()

    asyncio.run(main())


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_child_that_leaves_the_lock_block_of_its_parent_leaves_the_lock_alone(items):
    with items.lock("job") as lock:
        child = multiprocessing.get_context("fork").Process(target=lock.__exit__, args=(None, None, None))
        child.start()
        child.join()
        assert child.exitcode == 0 and items.try_lock("job") is None


def test_a_writer_may_call_create_on_a_collection_that_exists(ratoon_cluster, db, items):
    name, _ = new_client(ratoon_cluster, f"{db.namespace}=write")
    writer = ratoon.connect(f"{ratoon_cluster.config_dir}/{name}.toml", namespace=db.namespace)
    writer["items"].create()["k"] = 1
    with pytest.raises(ratoon.PermissionDenied):
        writer["missing"].create()


def test_stale_reads_need_no_quorum():
    with ratoon.dev.cluster(nodes=2) as cluster:
        cluster.connect()["demo"]["k"] = 1
        stale = ratoon.connect(config_dir=cluster.config_dir, stale=True)["demo"]
        wait_for(lambda: "k" in stale)
        cluster.kill(2)
        assert stale["k"] == pickle.loads(pickle.dumps(stale))["k"] == 1


def test_none_is_no_precondition_and_no_range(db, items):
    items["k"] = {"a": 1}

    def in_batch(action, **options):
        with db.batch() as batch:
            getattr(batch, action)(items, "k", **options)

    with items.clone() as clone:
        del clone["k"]
        for accident in [
            lambda: items.put("k", 2, if_version=None),
            lambda: items.patch("k", {"a": 2}, if_exists=None),
            lambda: items.increment("n", if_version=None),
            lambda: items.delete("k", if_version=None),
            lambda: items.open("k", "wb", if_version=None),
            lambda: in_batch("delete", if_version=None),
            lambda: in_batch("check"),
            lambda: clone.merge(if_unchanged_since=None),
            lambda: db.api.merge(clone=clone.name, if_unchanged_since=None),
            lambda: db.api.delete(collection=items.name, key=b"k", condition=None),
            lambda: db.api.batch(writes=[{"collection": items.name, "key": b"k", "delete": {}, "condition": None}]),
            lambda: db.api.delete_range(collection=items.name, start=None, end=None),
        ]:
            with pytest.raises(ratoon.InvalidArgument):
                accident()
    assert dict(items) == {"k": {"a": 1}}
