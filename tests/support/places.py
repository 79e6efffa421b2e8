"""Looks for a health condition in the five places that show it: the status, its check, the metrics,
the server log and the console."""

from __future__ import annotations

import json
import re

import pytest
from nodes import Cluster, Node, wait_for

proves = pytest.mark.proves
"""Names the codes for which a test calls `begins` and `ends`."""


def begins(cluster: Cluster, *codes: str) -> None:
    """Waits until all places show these conditions."""
    for code in codes:
        wait_for(f"{code} in the metrics", lambda: reporters(cluster, code))
        wait_for(f"{code} in the log", lambda: any(is_open_in_log(node, code) for node in reporters(cluster, code)))
        wait_for(f"{code} in the status", lambda: assert_shown(cluster, code))
        cluster.lab.begun_codes.add(code)


def ends(cluster: Cluster, *codes: str) -> None:
    """Waits until no place shows these conditions."""
    for code in codes:
        assert code in cluster.lab.begun_codes
        wait_for(f"the end of {code} in the metrics", lambda: not reporters(cluster, code))
        wait_for(f"the end of {code} in the log", lambda: not any(is_open_in_log(node, code) for node in cluster.running()))
        wait_for(f"the end of {code} in the status", lambda: assert_not_shown(cluster, code))
        cluster.lab.proved_codes.add(code)


def reporters(cluster: Cluster, code: str) -> list[Node]:
    return [node for node in cluster.running() if node.conditions()[code] > 0]


def is_open_in_log(node: Node, code: str) -> bool:
    """Whether more of these conditions have been raised than cleared since the last start of the node."""
    since_start = node.log.read_text().rpartition(" INFO starting, ")[2]
    lines = re.findall(rf"^.*\bcondition: {code}\b.*$", since_start, re.MULTILINE)
    ended = sum("a condition has ended" in line for line in lines)
    return len(lines) - ended > ended


def with_code(status: dict, code: str) -> list[dict]:
    return [condition for condition in status["conditions"] if condition["code"] == code]


def console_data(cluster: Cluster) -> dict:
    return json.loads(cluster.running()[0].call("POST /ratoon.v1.Cluster/Status"))


def assert_shown(cluster: Cluster, code: str) -> bool:
    found = with_code(cluster.json("status"), code)
    assert found, "not in status --json"
    severity, advice = found[0]["severity"].removeprefix("SEVERITY_"), found[0]["advice"]
    text = cluster.ok("status")
    assert f"{severity} {code}\n" in text and advice in text, text
    check = cluster.run("status --check")
    if severity == "NOTICE":
        assert code not in check.stderr, check
    else:
        assert check.returncode == 1 and code in check.stderr, check
    assert with_code(console_data(cluster), code), "not in the data of the console"
    return True


def assert_not_shown(cluster: Cluster, code: str) -> bool:
    assert not with_code(cluster.json("status"), code)
    assert f" {code}\n" not in cluster.ok("status")
    check = cluster.run("status --check")
    assert check.returncode in (0, 1) and code not in check.stderr, check
    assert not with_code(console_data(cluster), code)
    return True
