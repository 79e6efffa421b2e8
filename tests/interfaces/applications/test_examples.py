"""Runs the programs of docs/examples."""

import contextlib
import functools
import itertools
import os
import re
import signal
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from nodes import LONG
from support import DEADLINE_SECONDS, PROGRAM, ROOT, Http, command, wait_for

import ratoon.dev

EXAMPLES = ROOT / "docs/examples"
TUTORIAL = (ROOT / "docs/tutorials/python.md").read_text()
TUTORIAL_CODE = re.findall("```python\n(.*?)```", TUTORIAL, re.DOTALL)


def output_of(*line, **variables):
    path = f"{Path(PROGRAM).parent}:{os.environ['PATH']}"
    environment = os.environ | {"PATH": path} | variables
    done = subprocess.run(line, env=environment, capture_output=True, text=True, timeout=3 * DEADLINE_SECONDS)
    assert done.returncode == 0, done
    return done.stdout


def test_the_dataset_example_prints_what_its_page_shows(ratoon_cluster):
    printed = output_of(sys.executable, EXAMPLES / "dataset.py", RATOON_CONFIG_DIR=ratoon_cluster.config_dir)
    assert printed.count("\n") == 3 and printed in (ROOT / "docs/guides/branches.md").read_text()


@pytest.mark.parametrize("profile", ["default", "app"])
def test_the_python_tutorial_prints_what_it_shows_to_an_administrator_and_with_the_grant_write(profile):
    program = "".join(TUTORIAL_CODE)
    shown = "".join(re.findall("```\n\n```\n(.*?)```", TUTORIAL, re.DOTALL))
    with ratoon.dev.cluster() as cluster:
        if profile == "app":
            command(cluster, "client", "create", "app", "--grant=default=write")
            [listed] = re.findall(r"With the grant `write`, an owner must first create the collections:(.*?)\.", TUTORIAL, re.DOTALL)
            for name in re.findall("`(.*?)`", listed):
                cluster.connect()[name].create()
        printed = output_of(sys.executable, "-c", program, RATOON_CONFIG_DIR=cluster.config_dir, RATOON_PROFILE=profile)
        assert printed == shown != ""


def test_the_cache_of_the_tutorial_follows_every_kind_of_deletion(db, items):
    recipe, cache = {}, {}
    exec(next(code for code in TUTORIAL_CODE if "def apply(" in code).partition("\n\n")[0], recipe)
    first = items.put("a", 0)
    watch = items.watch(content=True)

    def follow_until(is_last):
        while True:
            recipe["apply"](cache, event := watch.poll(DEADLINE_SECONDS))
            if is_last(event):
                return

    deletions = [
        lambda: items.delete("a"),
        *(functools.partial(db.api.delete_range, collection=items.name, start=start, end=end)
          for start, end in [(b"b", b"d"), (b"", b"b"), (b"c", b"")]),
        lambda: db.api.delete_range(collection=items.name, all=True),
        lambda: items.restore(first),
    ]  # fmt: skip
    for delete in deletions:
        items.load((key, 1) for key in "abcd")
        delete()
        version = items.put("marker", 1)
        follow_until(lambda event: event.index == version)
        assert cache == dict(items) and len(cache) < 5

    items.drop()
    with pytest.raises(ratoon.NotFound):
        follow_until(lambda event: False)
    assert cache == {}


def test_the_plugin_gives_each_test_a_clone_and_leaves_none(ratoon_cluster, admin):
    def namespaces():
        return [namespace["name"] for namespace in admin.rpc("Collections/ListNamespaces")["namespaces"]]

    line = [sys.executable, "-m", "pytest", "-p", "no:cacheprovider", EXAMPLES / "test_users.py"]
    assert "2 passed" in output_of(*line)
    before = namespaces()
    assert "2 passed" in output_of(*line, "--ratoon-profile=default", RATOON_CONFIG_DIR=ratoon_cluster.config_dir)
    assert namespaces() == sorted([*before, "template"])


def test_a_client_from_before_a_test_cannot_reach_the_real_data(ratoon_cluster, monkeypatch, request):
    monkeypatch.setenv("RATOON_CONFIG_DIR", ratoon_cluster.config_dir)
    from_import = ratoon.connect()["demo"]
    request.getfixturevalue("ratoon_db")
    with pytest.raises(ratoon.InvalidArgument, match="older than the test"):
        from_import.put("k", 1)
    ratoon.connect()["demo"].put("k", 1)


def test_a_site_follows_its_centre():
    printed = output_of(EXAMPLES / "sites.sh")
    assert "3.50" in printed and printed.rstrip().endswith('{"item": "tea"}')


@contextlib.contextmanager
def shop_process(cluster):
    """Yields the URL of a shop."""
    environment = os.environ | {"RATOON_CONFIG_DIR": cluster.config_dir}
    line = [sys.executable, EXAMPLES / "shop.py", "0"]
    with subprocess.Popen(line, env=environment, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process.stdout.readline().strip()
        finally:
            process.kill()


@contextlib.contextmanager
def viewer(url):
    """Opens the shop's page. Yields a function that returns the orders that it shows."""
    if LONG:
        from playwright.sync_api import sync_playwright

        with sync_playwright() as playwright:
            page = playwright.chromium.launch(executable_path="/usr/bin/chromium").new_page()
            with page.expect_response("**/events"):
                page.goto(url)
            yield page.locator("li").all_text_contents
        return
    shown, response = [], Http(url, None).open("GET /events")

    def read():
        # The stream breaks when the test stops the shop.
        with contextlib.suppress(Exception):
            for line in response:
                if line.startswith(b"data: "):
                    shown.append(line[6:-1].decode())

    threading.Thread(target=read, daemon=True).start()
    yield lambda: shown


def leader_pid(cluster):
    """`ratoon dev` restarts a killed node, so the first process ids are not enough."""
    status = command(cluster, "status")
    if not status["leader"] or not all(node["reachable"] for node in status["nodes"]):
        return None
    data = f"{os.path.dirname(cluster.config_dir)}/node-{status['leader']}".encode()
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        with contextlib.suppress(OSError):
            if data in path.read_bytes().split(b"\0"):
                return int(path.parent.name)


def pause(pid, seconds):
    os.kill(pid, signal.SIGSTOP)
    time.sleep(seconds)
    os.kill(pid, signal.SIGCONT)


def test_the_shop_keeps_every_order_while_leaders_die_and_the_authority_rotates():
    faults, stop, numbers = 20 if LONG else 2, threading.Event(), itertools.count()

    def buy(url):
        acknowledged = {}
        while not stop.wait(0.05):
            key = f"order-{next(numbers)}"
            acknowledged[key] = Http(url, None).ok(f"PUT /orders/{key}", "tea")
        return acknowledged

    with contextlib.ExitStack() as stack:
        cluster = stack.enter_context(ratoon.dev.cluster(3))
        db = cluster.connect()
        urls = [stack.enter_context(shop_process(cluster)) for _ in range(2)]
        shown = stack.enter_context(viewer(urls[0]))
        pool = stack.enter_context(ThreadPoolExecutor(4))
        stack.callback(stop.set)
        customers = [pool.submit(buy, url) for url in urls * 2]
        for fault in range(faults):
            leader = wait_for(lambda: leader_pid(cluster))
            if fault % 2:
                os.kill(leader, signal.SIGKILL)
            else:
                pause(leader, 4)
            if fault == faults // 2 - 1:
                command(cluster, "cluster", "ca", "rotate", "--grace=0s")
            time.sleep(1)
        # The holder of the lock stalls until the other shop has taken over, and then tries to write again.
        holder = wait_for(lambda: db["shop"].get("report"))["pid"]
        os.kill(holder, signal.SIGSTOP)
        stack.callback(os.kill, holder, signal.SIGCONT)
        wait_for(lambda: db["shop"]["report"]["pid"] != holder)
        os.kill(holder, signal.SIGCONT)
        time.sleep(2)
        stop.set()
        acknowledged = {key: order for customer in customers for key, order in customer.result().items()}

        stored = sorted(db["orders"].scan(), key=lambda record: record.version)
        assert {record.key: record.value for record in stored} == acknowledged
        assert sorted(order["number"] for order in acknowledged.values()) == list(range(1, len(stored) + 1))
        assert db["shop"]["stock/tea"] == -len(stored)
        wait_for(lambda: len(shown()) >= len(stored))
        assert shown() == [record.key for record in stored]
        fences = [version.record.value["fence"] for version in db["shop"].log("report")]
        assert fences == sorted(fences, reverse=True) and len(set(fences)) >= 2
        print(f"{len(stored)} orders, {faults} faults, {len(fences)} reports by {len(set(fences))} holders")


@pytest.mark.long
def test_schemathesis_finds_no_server_error_and_no_violation_of_the_document(tmp_path):
    # The document cannot say which names exist or which durations are valid, so a valid request may be refused.
    checks = ["--checks=all", "--exclude-checks=positive_data_acceptance"]
    # A watch does not end.
    options = [*checks, "--exclude-path-regex=^/v1/watch", "--max-examples=200", "--generation-database=none"]
    (tmp_path / "hooks.py").write_text(SCHEMATHESIS_HOOKS)
    deadline, environment = time.monotonic() + int(os.environ.get("FUZZ_SECONDS", 600)), {"SCHEMATHESIS_HOOKS": "hooks"}
    with ratoon.dev.cluster() as cluster:
        line = ["schemathesis", "run", f"{cluster.url}/openapi.json", f"--header=Authorization: Bearer {cluster.token}"]
        while time.monotonic() < deadline:
            cluster.connect().create_namespace("default")["demo"].create()["k"] = {"n": 1}
            subprocess.run([*line, *options], cwd=tmp_path, env=os.environ | environment, check=True)
        assert '"internal"' not in Path(cluster.nodes[0]["log"]).read_text()


# Random names exist almost never. This sends most valid requests to a collection that does. A read waits for its
# `min_index` and then fails with 503, as it should, so a valid one is replaced with an index that exists.
SCHEMATHESIS_HOOKS = """
import re, schemathesis

@schemathesis.hook
def map_case(context, case):
    parameters = case.path_parameters or {}
    names = [str(parameters.get(name, "")) for name in ("namespace", "collection")]
    if all(re.fullmatch("[a-z0-9]{2,63}", name) for name in names):
        parameters.update(namespace="default", collection="demo")
    index = str((case.query or {}).get("min_index"))
    if re.fullmatch("[+]?[0-9]+", index) and 1 < int(index) < 2**64:
        case.query["min_index"] = 1
    return case
"""
