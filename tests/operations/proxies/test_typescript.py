"""Runs docs/examples/typescript, whose client is generated from proto/, behind nginx."""

import itertools
import json
import os
import shutil
import signal
import subprocess
import time
from collections.abc import Callable
from pathlib import Path

import pytest
from nodes import ROOT, Cluster, Lab, wait_for
from proxies import chromium_page, nginx_certificate, start_nginx

EXAMPLE = "docs/examples/typescript"
DEMO = "default/demo"
# It runs before the example. Before each of its calls, another holder tries to get the lock, and returns it at once.
CONTENDER = """{
    const send = fetch;
    const lock = `${process.env.URL}/v1/locks/default/demo/alice`;
    const headers = { Authorization: `Bearer ${process.env.TOKEN}` };
    globalThis.fetch = async (url, request) => {
        const method = url.split("/").at(-1);
        if (method === "Watch") return send(url, request);

        const answer = await send(lock, { method: "POST", headers });
        if (answer.ok) await send(`${lock}?fence=${(await answer.json()).fence}`, { method: "DELETE", headers });
        console.log({ 200: "free", 412: "held" }[answer.status] ?? answer.status, "before", method);
        return send(url, request);
    };
}"""
LOCKED = ["free before AcquireLock", "held before Put", "held before AcquireLock", "held before ReleaseLock", "free before Scan"]


def run(directory: Path, *line: str) -> None:
    environment = os.environ | {"PATH": f"{directory}/node_modules/.bin:{os.environ['PATH']}"}
    done = subprocess.run(line, cwd=directory, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


def build(lab: Lab) -> Path:
    """Generates the client, and checks the types. It works in a copy, because tests do not write to the tree."""
    directory = lab.directory / EXAMPLE
    shutil.copytree(ROOT / EXAMPLE, directory, ignore=shutil.ignore_patterns("dist", "gen", "node_modules"))
    shutil.copytree(ROOT / "proto", lab.directory / "proto")
    packages = subprocess.check_output([Path(__file__).with_name("install")], text=True).strip()
    (directory / "node_modules").symlink_to(packages)
    run(directory, "npm", "run", "build")
    return directory


class Writer:
    """Writes records, and compares them with the lines that the example has printed."""

    def __init__(self, cluster: Cluster, printed: Callable[[], list[str]]):
        self.cluster = cluster
        self.printed = printed
        self.numbers = itertools.count()
        self.expected = [*LOCKED, "scanned alice"]
        self.assert_caught_up()

    def write(self) -> None:
        key = f"key-{next(self.numbers)}"
        # The CLI retries in a session, so each key is written exactly once.
        self.cluster.ok(f"put {DEMO} {key} 1 --timeout 60s")
        self.expected.append(f"changed {key}")

    def assert_caught_up(self) -> None:
        def is_complete_or_wrong() -> bool:
            lines = self.printed()
            return len(lines) >= len(self.expected) or lines != self.expected[: len(lines)]

        wait_for(f"the line `{self.expected[-1]}`", is_complete_or_wrong)
        assert self.printed() == self.expected


@pytest.mark.slow
def test_the_example_gets_every_event_once_and_in_order_through_a_rolling_restart(lab):
    directory = build(lab)
    cluster = lab.cluster(3)
    cluster.ok(f"collection create {DEMO}")
    url = start_nginx(lab, cluster.nodes)
    environment = {"URL": f"{url}/ratoon", "TOKEN": cluster.token, "NODE_EXTRA_CA_CERTS": str(nginx_certificate(lab))}
    output = cluster.directory / "example.log"
    (directory / "contender.cjs").write_text(CONTENDER)
    lab.spawn(["node", "--no-warnings", "--require", directory / "contender.cjs", directory / "dist/example.js"], output, environment)
    writer = Writer(cluster, lambda: output.read_text().split("\n")[:-1])
    assert json.loads(cluster.ok(f"get {DEMO} alice")) == {"age": 33}

    for node in cluster.nodes:
        node.signal(signal.SIGTERM)
        while node.pid:
            writer.write()
            time.sleep(0.1)
        writer.write()
        node.start()
        writer.write()
        writer.assert_caught_up()


@pytest.mark.slow
def test_the_example_follows_the_watch_in_chromium_through_a_restart_of_all_nodes(lab):
    directory = build(lab)
    run(directory, "esbuild", "example.ts", "--bundle", "--format=esm", "--outfile=bundle.js")
    cluster = lab.cluster(3)
    cluster.ok(f"collection create {DEMO}")
    url = start_nginx(lab, cluster.nodes)
    with chromium_page() as page:
        page.route(f"{url}/example", lambda route: route.fulfill(content_type="text/html", body=""))
        page.goto(f"{url}/example")
        prepare = """env => {
            window.process = { env };
            window.printed = [];
            console.log = (...words) => printed.push(words.join(" "));
            addEventListener("error", (event) => printed.push(event.message));
        }"""
        page.evaluate(prepare, {"URL": url, "TOKEN": cluster.token})
        page.add_script_tag(content=CONTENDER)
        page.add_script_tag(path=directory / "bundle.js", type="module")
        writer = Writer(cluster, lambda: page.evaluate("printed"))
        writer.write()
        writer.assert_caught_up()

        with page.expect_response(lambda response: response.status == 503):
            for node in cluster.nodes:
                node.stop()

        # The browser is cut off during these writes, so only its cursor can bring them.
        page.route("**/Watch", lambda route: route.abort())
        for node in cluster.nodes:
            node.launch()
        for _ in range(3):
            writer.write()
        assert writer.printed() == writer.expected[:-3]
        page.unroute("**/Watch")
        writer.assert_caught_up()

        # The stream is open again, and nginx must pass each event on at once.
        requests = []
        page.on("request", lambda request: requests.append(request.url))
        for _ in range(3):
            writer.write()
            writer.assert_caught_up()
        assert requests == []
