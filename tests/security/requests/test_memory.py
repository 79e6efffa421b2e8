"""Every method of every protocol, with the largest request and response, from 16 callers at once.

METHODS is a regular expression for their names. Without METHODS or LONG, only a sample runs, and the
extremes of JSON.
"""

import os
import re
import time
from concurrent.futures import ThreadPoolExecutor, wait

import pytest
from corpus import WRITES_MAX, Corpus
from nodes import COLLECTION, LONG, MIB, wait_for
from target import MEMORY_BYTES, Target
from wire import S3, Answer, Call, Connect, Identity, Request, ask

pytestmark = pytest.mark.heavy

SAMPLE = 1 if LONG or "METHODS" in os.environ else 11
CALLERS = 16
# A client gets half of each budget. These callers of a second client take the rest, until the peak is reached.
ACCOMPLICES = 8
# Callers that wait for memory get no response until others give up theirs. They do after this time
# without progress.
STALL_SECONDS = 0.5


def test_no_method_takes_a_node_beyond_its_memory_or_excludes_another_client(lab):
    target = Target(lab)
    corpus = Corpus(target, value_bytes=4 * MIB)
    hostile = [target.client("mallory", "admin")] * CALLERS + [target.client("trudy", "admin")] * ACCOMPLICES
    requests = [*corpus.grpc(), *corpus.grpc_lists(), *corpus.connect(), *corpus.connect_lists(), *corpus.http(), *corpus.s3()]
    peaks = []
    with ThreadPoolExecutor(len(hostile)) as pool:
        for request in [*requests[::SAMPLE], *corpus.connect_extremes()]:
            if not re.search(os.environ.get("METHODS", ""), request.name):
                continue
            began = time.monotonic()
            statuses = attack(pool, target, request, hostile)
            peak_bytes = target.take_peak_bytes()
            peaks.append(peak_bytes)
            result = f"{time.monotonic() - began:.0f} s, {peak_bytes // MIB} MiB, statuses {statuses}"
            lab.measurements.append(f"{type(request).__name__} {request.name}: {result}")
            corpus.restore_scratch()
    assert max(peaks) < MEMORY_BYTES, "\n".join(lab.measurements)
    target.assert_no_panic()


def test_an_idle_node_does_not_ask_to_retry_a_batch_that_it_never_has_room_for(lab):
    target = Target(lab)
    collection = dict(zip(["namespace", "name"], COLLECTION.split("/")))
    for value in ["", "dnZ2" * 60, "dnZ2" * 260]:
        writes = [{"collection": collection, "key": f"{key:04}", "put": {"value": value}} for key in range(WRITES_MAX)]
        answer = ask(Connect("Batch", {"writes": writes}), target.honest)
        assert answer.status == 200 or (value and b"batch_too_large" in answer.body), (len(value), answer)


def attack(pool: ThreadPoolExecutor, target: Target, request: Request, hostile: list[Identity]) -> set:
    """Leaves all responses unread. Returns their statuses."""

    def begin(caller: Identity) -> tuple[Call, Answer]:
        call = request.send(caller)
        return call, call.read(head_only=True)

    def close(futures: list) -> None:
        for future in futures:
            future.add_done_callback(lambda done: done.result()[0].close())

    futures = [pool.submit(begin, caller) for caller in hostile]
    waiting = wait(futures, return_when="FIRST_COMPLETED").not_done
    while waiting and (still := wait(waiting, STALL_SECONDS).not_done) != waiting:
        waiting = still
    # The callers keep all that they have.
    close(futures[CALLERS:])
    wait(futures[CALLERS:])
    # An empty object needs no memory. A slow machine may still be applying the writes of the attack.
    wait_for("the earlier writes", lambda: target.ok(S3("", "PUT", "/prod/probe")))
    target.ok(S3("", "PUT", "/prod/probe", body=bytes(100_000)))
    assert len(target.ok(S3("", "GET", "/prod/probe")).body) == 100_000
    close(futures[:CALLERS])
    return {future.result()[1].status for future in futures}
