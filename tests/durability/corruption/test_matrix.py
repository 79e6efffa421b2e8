"""Corrupts the files of a real node in every way that docs/concepts/fault_model.md lists.

CELLS is a regular expression for the names of the cells, such as `wal=older.*stopped`. Without CELLS or LONG,
only a sample runs.
"""

import collections
import contextlib
import itertools
import os
import re
import shutil
import time
from collections.abc import Callable
from dataclasses import dataclass

import pytest
from files import CORRUPTIONS, KINDS, matching
from nodes import LONG, call, wait_for
from scene import NO_ANSWER, Scene, has_ended, hint_of

SAMPLE = 1 if LONG or "CELLS" in os.environ else 79
SHARDS = 3
"""Number of clusters that run concurrently."""
ELECTION_SECONDS = 4
"""Two nodes that can elect a leader usually do so in this time."""


@dataclass
class Cell:
    corruptions: dict[str, str]
    is_running: bool

    @property
    def hits_rows(self) -> bool:
        return "state_table" in self.corruptions or "state_values" in self.corruptions

    def __str__(self) -> str:
        corruptions = " ".join(f"{kind}={how}" for kind, how in self.corruptions.items())
        return f"{corruptions} {'running' if self.is_running else 'stopped'}"


def cells(kinds_at_once: int) -> list[Cell]:
    choices = itertools.product(itertools.combinations(KINDS, kinds_at_once), CORRUPTIONS, [False, True])
    return [Cell(dict.fromkeys(kinds, how), is_running) for kinds, how, is_running in choices]


def cells_with_two_corruptions() -> list[Cell]:
    """The files that guard the end of the log, each corrupted differently from the log."""
    choices = itertools.product(["witness", "outer_witness"], itertools.permutations(CORRUPTIONS, 2))
    return [Cell({"wal": first, guard: second}, is_running=False) for guard, (first, second) in choices]


def run_cells(lab, nodes: int, all_cells: list[Cell], shard: int, run: Callable[[Scene, Cell], str]) -> None:
    chosen = [cell for cell in all_cells if re.search(os.environ.get("CELLS", ""), str(cell))]
    scene = Scene(lab, nodes)
    outcomes = collections.Counter()
    failures = []
    for cell in chosen[::SAMPLE][shard::SHARDS]:
        scene.reset()
        try:
            outcome = run(scene, cell)
        except NO_ANSWER as error:
            outcome = "FAILED"
            failures.append(f"{cell}: {error}; {error.__cause__}")
            shutil.copy(scene.victim.log, lab.directory / f"{cell}.log")
        outcomes[outcome] += 1
        print(f"{nodes} nodes, {cell}: {outcome}\n", end="", flush=True)
    assert not failures, "\n".join(failures)
    lab.measurements += [f"{count} cells: {outcome}" for outcome, count in outcomes.items()]


def wait_until_started(node) -> None:
    wait_for("the start", lambda: has_ended(node) or call(node.http, "GET /healthz"))


def follow_hint_about_settings(scene: Scene, cell: Cell) -> None:
    """The settings belong to the operator, who writes them again."""
    if "settings" in cell.corruptions:
        wait_until_started(scene.victim)
        if has_ended(scene.victim) and re.search("^error: .*(ratoon.toml|setting)", scene.victim.log.read_text(), re.MULTILINE):
            shutil.copy(scene.saved_copies[0] / "ratoon.toml", scene.victim.data)
            scene.victim.launch()


@pytest.mark.parametrize("shard", range(SHARDS))
def test_a_cluster_keeps_all_acknowledged_writes(lab, shard):
    run_cells(lab, 3, cells(1) + cells_with_two_corruptions() + cells(2), shard, in_cluster)


def in_cluster(scene: Scene, cell: Cell) -> str:
    victim, intact, behind = scene.cluster.nodes
    if cell.is_running:
        scene.corrupt_while_running(cell.corruptions)
        scene.kill()
    else:
        scene.corrupt(cell.corruptions)

    # These two are a quorum. If they elect a leader that lacks writes, it overwrites the last copy.
    victim.launch()
    behind.launch()
    follow_hint_about_settings(scene, cell)
    wait_until_started(victim)
    wait_until_started(behind)
    deadline = time.monotonic() + ELECTION_SECONDS
    while time.monotonic() < deadline:
        time.sleep(0.3)
        with contextlib.suppress(*NO_ANSWER):
            if scene.is_ready_or_ended():
                break
    intact.launch()

    assert_complete(scene, behind)
    wait_for("the victim", scene.is_ready_or_ended)
    if assert_complete(scene, victim):
        return "refilled" if "has refilled the Raft log" in victim.log.read_text() else "all writes"
    assert "ratoon node replace" in hint_of(victim), hint_of(victim)
    if len(cell.corruptions) == 1:
        wait_for("the replacement", lambda: scene.cluster.ok("node replace 1 --endpoint", intact.api, *victim.flags))
        victim.launch()
        assert assert_complete(scene, victim)
    return "refusal: node replace"


def assert_complete(scene: Scene, node) -> bool:
    """Returns False if the victim has exited instead of responding. The first response counts."""

    def read() -> dict | None:
        if node is scene.victim and has_ended(node):
            return {"has_ended": True}
        return {"missing": scene.missing_records(node), "has_files": scene.has_files(node)}

    answer = wait_for(f"an answer of node {node.id}", read)
    if "has_ended" in answer:
        return False
    assert answer == {"missing": set(), "has_files": True}, answer
    return True


@pytest.mark.parametrize("shard", range(SHARDS))
def test_a_single_node_keeps_every_entry_before_the_corruption(lab, shard):
    run_cells(lab, 1, cells(1) + cells_with_two_corruptions(), shard, alone)


def alone(scene: Scene, cell: Cell) -> str:
    node = scene.victim
    if cell.is_running:
        scene.corrupt_while_running(cell.corruptions)
        if is_saved_by_the_node(cell):
            wait_for("the node to save its files", lambda: has_saved_its_files(scene))
        scene.kill()
    else:
        scene.corrupt(cell.corruptions)
    needed = records_before_the_corruption(scene, cell)
    node.launch()
    follow_hint_about_settings(scene, cell)
    wait_for("the start", scene.is_ready_or_ended)

    if has_ended(node):
        assert not is_saved_by_the_node(cell), hint_of(node)
        assert "ratoon cluster recover" in hint_of(node), hint_of(node)
        return recover(scene, cell, needed)
    if "pack" in cell.corruptions:
        assert not scene.missing_records(node)
        wait_for("the alarm", lambda: node.conditions()["packs_corrupt"])
        return "alarm: the only copy of a file is lost"
    if cell.hits_rows and not is_saved_by_the_node(cell):
        wait_for("the self-check", lambda: re.search("has read all data|is corrupt", node.log.read_text().rpartition("INFO starting")[2]))
        if scene.cluster.run("cluster scrub --now").returncode != 0:
            wait_for("the alarm", lambda: node.conditions()["repair_failing"])
            return "alarm: the only copy of some rows is lost"
    assert assert_complete(scene, node)
    return "all writes"


def is_saved_by_the_node(cell: Cell) -> bool:
    """A running node still has the content of a deleted file, unless it never keeps that open."""
    [(kind, how), *_] = cell.corruptions.items()
    return cell.is_running and how == "deleted" and kind not in ("pack", "snapshot", "settings", "notes")


def has_saved_its_files(scene: Scene) -> bool:
    log = scene.victim.log.read_text()
    is_rewritten = "was lost, and is written again" in log or "the state is repaired" in log
    return is_rewritten or log.count("INFO serving") > 1


def records_before_the_corruption(scene: Scene, cell: Cell) -> set[str]:
    if cell.hits_rows:
        return set()
    if "log_segment" in cell.corruptions:
        return scene.flushed
    if "wal" not in cell.corruptions:
        return set(scene.records)
    # The end of the last entry that is found may lie after the corruption.
    wal = b"".join(path.read_bytes() for path in matching(scene.victim.data, KINDS["wal"][0]))
    elsewhere = set(scene.saved_records) if cell.is_running else scene.flushed
    if cell.corruptions["wal"] == "flipped":
        # A restart continues the segment, so the bit may be in an entry from before it.
        wal, elsewhere = wal[: len(wal) // 2 - 1000], scene.flushed
    logged = [key for key in scene.records if key not in elsewhere]
    return elsewhere | set(itertools.takewhile(lambda key: scene.records[key] in wal[:-100], logged))


def recover(scene: Scene, cell: Cell, needed: set[str]) -> str:
    cluster = scene.cluster
    # Only the key of the node decrypts the secret of its cluster.
    takes_over = "identity" not in cell.corruptions
    if not takes_over:
        shutil.rmtree(cluster.directory / "config")
    command = "cluster recover --force --take-over" if takes_over else "cluster recover"
    if cell.hits_rows:
        rehearsal = cluster.run("cluster recover --take-over", *scene.victim.flags)
        assert rehearsal.returncode != 0 and "backup" in rehearsal.stderr, rehearsal
        return "refusal: restore a backup"
    report = cluster.json(command, *scene.victim.flags)["survivor"]
    scene.victim.start()
    cluster.token = cluster.new_token("admin")
    missing = scene.missing_records(scene.victim)
    assert not missing & needed, report
    if missing:
        assert report["log_corruption"], report
        return "recovered up to the corruption"
    assert scene.has_files(scene.victim)
    return "recovered all writes"
