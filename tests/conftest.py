"""Runs the tests that take a `lab` in threads, because they mostly wait. pytest then collects their
results in order."""

import functools
import os
import shutil
import time
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

import pytest

pytest.register_assert_rewrite("nodes", "places", "proxies")

from nodes import LONG, SHORT_TIMEOUTS, Lab, build_faults, unfired_faults  # noqa: E402

TESTS_AT_ONCE = 12
HEAVY_TESTS_AT_ONCE = 3
LOG_LINES_SHOWN = 30

# These need the namespaces that their script `run` creates.
collect_ignore = [] if "DEPLOY_TOOLS" in os.environ else ["operations/deploy"]


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    long = [item for item in items if item.get_closest_marker("long") and not LONG]
    config.hook.pytest_deselected(items=long)
    items[:] = [item for item in items if item not in long]


@pytest.fixture(scope="session")
def start_directory(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory):
    """A function that starts the tests of a directory, the first time that it is called for it."""
    library = build_faults(tmp_path_factory.mktemp("library"))

    @functools.cache
    def start(directory: Path) -> dict[pytest.Item, Future]:
        tests = [test for test in request.session.items if "lab" in test.fixturenames and test.path.parent == directory]
        tests.sort(key=lambda test: not test.get_closest_marker("slow"))
        is_heavy = any(test.get_closest_marker("heavy") for test in tests)
        pool = ThreadPoolExecutor(HEAVY_TESTS_AT_ONCE if is_heavy else TESTS_AT_ONCE)
        request.addfinalizer(lambda: pool.shutdown(cancel_futures=True))
        return {test: pool.submit(run, test, tmp_path_factory.mktemp("lab"), library) for test in tests}

    return start


@pytest.fixture
def lab(request: pytest.FixtureRequest, start_directory) -> Future:
    """The test itself gets a Lab, and can have parameters, but no other fixture."""
    return start_directory(request.path.parent)[request.node]


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> bool | None:
    if "lab" not in pyfuncitem.funcargs:
        return None
    print(*pyfuncitem.funcargs["lab"].result(), sep="\n")
    return True


def run(test: pytest.Function, directory: Path, library: Path) -> list[str]:
    """Returns what the test has measured. The directory of a test that fails stays."""
    began = time.monotonic()
    with Lab(directory, library) as lab:
        if test.get_closest_marker("short_timeouts"):
            lab.settings |= SHORT_TIMEOUTS
        try:
            test.function(lab, **(test.callspec.params if hasattr(test, "callspec") else {}))
        except Exception as error:
            error.add_note(ends_of_logs(lab))
            raise
    assert lab.proved_codes == {code for marker in test.iter_markers("proves") for code in marker.args}
    assert unfired_faults(lab.directory) == []
    shutil.rmtree(lab.directory)
    return [*lab.measurements, f"took {time.monotonic() - began:.0f} s"]


def ends_of_logs(lab: Lab) -> str:
    logs = sorted(lab.directory.glob("*/*.log"))
    return "\n".join(line for log in logs for line in [f"--- {log}", *log.read_text().splitlines()[-LOG_LINES_SHOWN:]])
