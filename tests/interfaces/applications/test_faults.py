"""Faults from the installed program: the steps of `ratoon dev`, `ratoon dev chaos`, and the fixtures for pytest."""

import json
import os
import re
import signal
import socket
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest
from support import PROGRAM, ROOT, Http, command, wait_for

import ratoon
from ratoon.dev import DevCluster

TUTORIAL = (ROOT / "docs/tutorials/cluster.md").read_text()
GUIDE = (ROOT / "docs/guides/chaos_tests.md").read_text()
EXAMPLES = ROOT / "docs/examples"
RUN_SECONDS_MAX = 400
# Root keeps its files, but cannot do anything that a user could not.
WITHOUT_ROOT = ["setpriv", "--bounding-set=-all", "--securebits=+noroot"] if os.geteuid() == 0 else []


def code(page, language):
    """All code blocks of that language, joined."""
    return "".join(re.findall(f"```{language}\n(.*?)```", page, re.DOTALL))


def fill(directory, megabytes):
    directory.mkdir()
    for number in range(megabytes):
        (directory / f"{number}.jpg").write_bytes(os.urandom(1 << 20))
    (directory / "notes.txt").write_text("a small one")


def chaos(user, steps, *arguments, header="generate = '2MiB'"):
    (user.home / "mine.toml").write_text(f"{header}\nsteps = {json.dumps(steps)}")
    return user.run(PROGRAM, "dev", "chaos", "mine.toml", *arguments, timeout=RUN_SECONDS_MAX)


def processes_in(directory):
    """Those whose command line or environment names the directory."""
    found = []
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if os.fsencode(directory) in (process / "environ").read_bytes():
                found.append((process / "cmdline").read_bytes())
    return found


def test_the_commands_of_the_page_end_with_a_verdict_without_root(user):
    fill(user.home / "photos", 24)
    first, *others = [line[2:] for line in code(TUTORIAL, "console").splitlines() if line.startswith("$ ")]
    assert len(others) <= 6
    user.environment["PATH"] = f"{Path(PROGRAM).parent}:{os.environ['PATH']}"
    line = [*WITHOUT_ROOT, *first.split()]
    with subprocess.Popen(line, env=user.environment, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True) as dev:
        try:
            assert "ready" in dev.stdout.readline()
            done = user.run(*WITHOUT_ROOT, "bash", "-ec", "\n".join(others), timeout=RUN_SECONDS_MAX)
        finally:
            dev.terminate()
    assert done.returncode == 0, done
    assert re.search(r"cut off at [5-9]\d%", done.stdout) and "faults: 1;" in done.stdout, done


def test_the_scenario_file_of_the_page_passes_with_the_data_and_a_workload_of_the_user(user):
    fill(user.home / "photos", 24)
    (user.home / "far-site.toml").write_text(code(GUIDE, "toml"))
    workload = 'until [ -e "$RATOON_CHAOS_DONE" ]; do ratoon put data notes.txt changed; sleep 1; done'
    done = user.run(PROGRAM, "dev", "chaos", "far-site.toml", "--", "sh", "-ec", workload, timeout=RUN_SECONDS_MAX)
    assert done.returncode == 0 and "this takes about" in done.stderr, done
    report = (user.home / "chaos-far-site.html").read_text()
    assert "25 records are equal" in report and "<svg" in report and "Timeline" in report
    assert not re.search("src=|href=|url\\(", report)
    assert list(user.home.glob("ratoon-*")) == []


def test_a_workload_that_fails_is_reported_with_its_output(user):
    done = chaos(user, ["pause 2 --for 1s"], "--", "sh", "-c", "echo the balance is wrong; exit 1")
    assert done.returncode == 1 and "FAILED: your workload succeeds" in done.stdout, done
    assert "the balance is wrong" in done.stdout and "the balance is wrong" in (user.home / "chaos-mine.html").read_text()


def test_a_workload_that_meets_no_fault_is_no_pass(user):
    done = chaos(user, ["wait 2s", "link leader --loss 100%"], "--", "true")
    assert done.returncode == 6 and "your workload during 1 of 1 faults" in done.stdout, done


def test_lost_writes_and_lost_data_are_reported_with_their_keys(user):
    fill(user.home / "photos", 1)
    losing = 'until [ -e "$RATOON_CHAOS_DONE" ]; do sleep 1; done; ratoon delete ratoon-chaos/load --prefix 0'
    losing += "; ratoon delete ratoon-chaos/data 0.jpg"
    # The clients change to new keys every ten seconds, and never write the old ones again.
    done = chaos(user, ["wait 11s"], "--import=photos", "--", "sh", "-ec", losing)
    assert done.returncode == 1 and re.search(r"\d+/\d+: acknowledged at \d+, found None", done.stdout), done
    assert "1 records are equal, 1 missing" in done.stdout


def test_a_wrong_file_is_refused_with_its_line(user):
    for header, step, line in [("\nsettings = ['raft.tik_ms=1']", "wait", 2), ("\n\n", "kill 4", 4), ("settings = ['s3.listen=0.0.0.0:7']", "wait", 1), ("data = '..'", "wait", 1)]:
        done = chaos(user, [step], header=header)
        assert done.returncode == 2 and f"mine.toml, line {line}:" in done.stderr, done


@pytest.mark.parametrize("end", [signal.SIGINT, signal.SIGKILL])
def test_no_process_and_no_data_outlast_an_interrupted_run(user, end):
    (user.home / "mine.toml").write_text("generate = '1MiB'\nsteps = ['pause 2', 'wait 1h']")
    line = [PROGRAM, "dev", "chaos", "mine.toml", "--", "sh", "-c", "sleep 1000 & sleep 1000"]
    with subprocess.Popen(line, env=user.environment, cwd=user.home, stderr=subprocess.PIPE, text=True) as run:
        assert any("PAUSE begins" in printed for printed in run.stderr)
        assert any(b"sleep" in process for process in processes_in(user.home))
        run.send_signal(end)
    wait_for(lambda: processes_in(user.home) == [])
    if end == signal.SIGKILL:
        with user.dev():
            pass
    assert list(user.home.glob("ratoon-*")) == []


def test_every_step_works_and_the_events_outlast_a_restart_of_all_nodes(ratoon_chaos: DevCluster):
    def events(kind):
        return [event["subject"] for event in command(ratoon_chaos, "status", "--events")["events"] if event["kind"] == kind]

    def nodes():
        return {node["id"]: node for node in command(ratoon_chaos, "status")["nodes"]}

    ratoon.connect()["demo"]["alice"] = 1
    assert ratoon_chaos.add() == 4
    ratoon_chaos.wait()
    wait_for(lambda: "node 4" in events("voter_added"))
    ratoon_chaos.link(4, delay=0.1)
    wait_for(lambda: any(channel["round_trip_us"] > 150_000 for channel in nodes()[4]["channels"]))
    leader = ratoon_chaos.kill("leader")
    wait_for(lambda: len(events("elected")) >= 2)
    assert not nodes()[leader]["reachable"]
    ratoon_chaos.heal()
    ratoon_chaos.pause(2, seconds=1)
    ratoon_chaos.cut(2, 3, seconds=1)
    for node in range(1, 5):
        ratoon_chaos.restart(node)
    wait_for(lambda: len(set(events("stopped"))) == 4)
    ratoon_chaos.kill("all", seconds=1)
    report = ratoon_chaos.check()
    assert len(report["faults"]) == 12 and report["totals"]["acknowledged"] > 0 and report["unchecked"]
    assert "node 4" in events("voter_added") and events("started").count("node 4") >= 2
    assert ratoon.connect()["demo"]["alice"] == 1
    assert [namespace["name"] for namespace in command(ratoon_chaos, "namespace", "list")["namespaces"]] == ["default"]


def test_a_fault_that_hits_nothing_is_no_pass(ratoon_chaos: DevCluster):
    with pytest.raises(ratoon.Error, match="step_refused"):
        ratoon_chaos.kill(7)
    with pytest.raises(ratoon.Error, match="fault_missed"):
        ratoon_chaos.cut(3, at=50)
    with pytest.raises(AssertionError, match="every fault had an effect(?s:.*)cut 3 --at-progress 50%"):
        ratoon_chaos.check()
    assert ratoon_chaos.check()["faults"] == []


def test_a_check_that_nobody_has_heard_is_not_lost_and_no_old_timer_ends_a_new_fault(user):
    with user.dev("--nodes=3") as (_, printed):
        assert user.run(PROGRAM, "dev", "restart", "3").returncode == 0
        assert user.run(PROGRAM, "dev", "cut", "2", "--for=10s", "--timeout=1s").returncode != 0
        os.kill(printed["nodes"][0]["pid"], signal.SIGABRT)
        assert user.run(PROGRAM, "dev", "check", "--timeout=1s").returncode not in (0, 1)
        killed = user.run(PROGRAM, "dev", "kill", "leader", "--for=10s", timeout=RUN_SECONDS_MAX)
        assert "healed after 10s" in killed.stdout, killed
        done = user.run(PROGRAM, "dev", "check", timeout=RUN_SECONDS_MAX)
        assert done.returncode == 1 and "node 1" in done.stdout, done


def test_the_test_clients_work_in_a_clone_for_the_audit_log(user):
    def objects(*flags):
        return [entry["object"] for entry in json.loads(user.run(PROGRAM, "--json", "log", "--since=1d", *flags).stdout)["entries"]]

    with user.dev():
        assert user.run(PROGRAM, "dev", "link", "1", "--delay=1ms").returncode == 0
        wait_for(lambda: "ratoon-chaos/sibling-2" in objects())
        assert [name for name in objects("--no-clones") if "ratoon-chaos/" in name] == []


def test_a_check_reports_its_steps(user):
    with user.dev():
        done = user.run(PROGRAM, "dev", "check", timeout=RUN_SECONDS_MAX)
    # The other steps can be too short to be seen.
    assert done.returncode == 0 and done.stderr.count("waiting until the cluster is healthy") == 1, done


def test_the_test_clients_leave_a_namespace_of_the_user_alone(user):
    with user.dev():
        for line in "namespace create ratoon-chaos", "collection create ratoon-chaos/mine", "put ratoon-chaos/mine k 1":
            assert user.run(PROGRAM, *line.split()).returncode == 0
        refused = user.run(PROGRAM, "dev", "restart", "1")
        assert refused.returncode == 3 and "collections of yours" in refused.stderr, refused
        assert user.run(PROGRAM, "get", "ratoon-chaos/mine", "k").returncode == 0


def test_only_the_gateway_takes_steps_and_only_with_a_token(user):
    with user.dev() as (_, printed):
        gateway = printed["console"].split("/console")[0]
        assert Http(printed["url"], printed["token"])("POST /dev/step", "kill 1").status == 404
        for token in None, "wrong":
            assert Http(gateway, token)("POST /dev/step", "kill 1").status == 403
        assert user.run(PROGRAM, "put", "demo", "k", "1").returncode == 0
        other = user.run(PROGRAM, "init", "--data=other", "--profile=other")
        refused = user.run(PROGRAM, "dev", "kill", "1", "--profile=other")
        assert (other.returncode, refused.returncode) == (0, 2), refused


def test_a_revoked_token_takes_no_steps_even_while_no_node_runs(user):
    data = f"--data={user.home / 'data'}"
    with user.dev(data) as (_, printed):
        gateway = printed["console"].split("/console")[0]
        console = Http(gateway, printed["console"].split("token=")[1])
        console.ok("POST /dev/step", "wait 1ms")
        listed = user.run(PROGRAM, "client", "token", "list", "admin").stdout
        [line] = [line for line in listed.splitlines() if "operate" in line]
        assert user.run(PROGRAM, "client", "token", "revoke", "admin", line.split()[0], RATOON_YES="1").returncode == 0
        wait_for(lambda: console("POST /dev/step", "wait 1ms").status == 403)

        assert user.run(PROGRAM, "dev", "kill", "all").returncode == 0
        for request in "POST /dev/step", "POST /dev/check", "GET /dev/check", "GET /dev/nodes":
            assert console(request, "heal").status == 403
        assert user.run(PROGRAM, "dev", "heal").returncode == 0
    with user.dev(data) as (_, printed):
        gateway = printed["console"].split("/console")[0]
        Http(gateway, printed["console"].split("token=")[1]).ok("GET /dev/nodes")


def test_the_gateway_forwards_only_the_api_and_keeps_no_large_body(user):
    with user.dev() as (_, printed):
        gateway = printed["console"].split("/console")[0]
        assert user.run(PROGRAM, "put", "demo", "k", "1").returncode == 0
        # It forwards the requests of all clients, with their tokens.
        other = json.loads(user.run(PROGRAM, "--json", "client", "token", "create", "admin").stdout)["token"]
        for token in printed["token"], other, None:
            for request, body in ("GET /v1/records/default/demo/k", None), ("POST /ratoon.v1.Cluster/ListNodes", {}):
                direct, forwarded = (Http(url, token)(request, body) for url in [printed["url"], gateway])
                assert (forwarded.status, forwarded.body, forwarded.headers["Ratoon-Dev"]) == (direct.status, direct.body, "1")

        for path in "/v1/../metrics", "/v1/%2e%2E/metrics", "/v1/..\\metrics", "/v1/x/../../healthz":
            assert Http(gateway, None)(f"GET {path}").status == 400, path
        host, port = gateway.removeprefix("http://").split(":")
        for path in "/dev/step", "/ratoon.v1.Records/Get":
            with socket.create_connection((host, int(port)), 10) as opened:
                opened.sendall(f"POST {path} HTTP/1.1\r\nhost: localhost\r\ncontent-length: 2000000\r\n\r\n".encode() + bytes(40_000))
                assert opened.recv(12) == b"HTTP/1.1 413"


def test_the_example_with_the_fixture_passes(user):
    done = user.run(sys.executable, "-m", "pytest", "-p", "no:cacheprovider", EXAMPLES / "test_failover.py", timeout=RUN_SECONDS_MAX, RATOON_PROGRAM=PROGRAM, PYTHONDONTWRITEBYTECODE="1")
    assert done.returncode == 0, done
    assert code(GUIDE, "python") == (EXAMPLES / "test_failover.py").read_text()


SHARED = """
import os, time, pytest

@pytest.fixture(scope="session")
def ratoon_template(ratoon_client):
    with open("filled", "a") as log:
        log.write("once")
    template = ratoon_client.create_namespace("template")
    template["users"].create()["alice"] = 1
    yield template
    ratoon_client.drop_namespace("template", purge=True)

@pytest.mark.parametrize("number", range(12))
def test_it(ratoon_db, ratoon_cluster, worker_id, number):
    assert ratoon_db["users"]["alice"] == 1
    del ratoon_db["users"]["alice"]
    with open("used", "a") as log:
        print(worker_id, ratoon_cluster.url, file=log)
    # The worker that has filled the template ends first.
    time.sleep(0 if open("used").read().startswith(worker_id) else 0.5)
"""


def test_the_workers_of_xdist_share_one_cluster_and_one_template(user):
    (user.home / "test_shared.py").write_text(SHARED)
    done = user.run(sys.executable, "-m", "pytest", "-n3", "test_shared.py", timeout=RUN_SECONDS_MAX, RATOON_PROGRAM=PROGRAM)
    assert done.returncode == 0, done
    workers, urls = zip(*map(str.split, (user.home / "used").read_text().splitlines()))
    assert (len(set(workers)), len(set(urls)), (user.home / "filled").read_text()) == (3, 1, "once")
    assert list(user.home.glob("ratoon-*")) == []
