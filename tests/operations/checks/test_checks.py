"""The scripts of CI: which suites a change triggers, the linters, and the wait for apt."""

import os
import shutil
import subprocess
import tomllib

import pytest
from nodes import ROOT

SUITES = tomllib.loads((ROOT / ".ci/suites.toml").read_text())
# `make test` runs the first, and the release check the others.
WITHOUT_SUITE = ("tests/formats/", "tests/kit/", "tests/integration.rs", "tests/operations/deploy/")


def run(directory, *command, **environment):
    environment = {name: value for name, value in os.environ.items() if name != "CI_BASE"} | environment
    return subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True)


def plan(*arguments, root=ROOT, **environment):
    done = run(root, ".ci/plan", *arguments, **environment)
    assert done.returncode == 0, done.stderr
    return done.stdout.splitlines()


def write(path, text):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)


def commit(repository):
    author = ["-c", "user.name=Test", "-c", "user.email=test@example.com"]
    run(repository, "git", "add", "--all")
    assert run(repository, "git", *author, "commit", "--message", "Change").returncode == 0


@pytest.fixture
def repository(tmp_path):
    """Has only the scripts of CI, in one commit."""
    for directory in (".ci", ".config"):
        shutil.copytree(ROOT / directory, tmp_path / directory)
    shutil.copy(ROOT / "Cargo.toml", tmp_path)
    run(tmp_path, "git", "init", "--initial-branch", "main")
    commit(tmp_path)
    return tmp_path


def test_every_path_of_a_suite_exists_and_triggers_it():
    for suite in SUITES.values():
        for path in suite["paths"]:
            assert (ROOT / path).is_dir() if path.endswith("/") else (ROOT / path).is_file(), path
            planned = plan(path + "file" if path.endswith("/") else path)
            for step in suite.get("steps", plan("--all")):
                assert step in planned or step.rpartition("/")[0] in planned, (path, step)


def test_a_change_of_a_test_runs_that_test():
    for path in run(ROOT, "git", "ls-files", "tests/*/test_*.py", "tests/*/*.rs").stdout.splitlines():
        if path.startswith((*WITHOUT_SUITE, "tests/support/", "tests/fuzz/")):
            continue
        steps = plan(path)
        if path.endswith(".rs"):
            assert f"test ARGS={path.split('/')[1]}::" in steps, path
        else:
            assert any(f"pytest ARGS={path}".startswith(step.split(" LONG=")[0]) for step in steps), path


def test_every_exempt_script_exists():
    exempt = (ROOT / ".ci/unlinted").read_text().splitlines()[1:]
    assert [path for path in exempt if not (ROOT / path).is_file()] == []


def test_the_change_is_the_last_commit_or_all_since_the_base(repository):
    assert plan(root=repository) == plan("--all"), "the first commit has no base"
    run(repository, "git", "branch", "published")
    write(repository / "src/frontend/console/a page.js", "")
    commit(repository)
    console = plan("src/frontend/console/a page.js")
    assert plan(root=repository) == console != []

    write(repository / "README.md", "")
    commit(repository)
    assert plan(root=repository) == []
    assert plan(root=repository, CI_BASE="published") == console
    assert "is no commit" in run(repository, ".ci/plan", CI_BASE="publishd").stderr
    run(repository, "git", "branch", "--set-upstream-to", "published")
    assert plan(root=repository) == console

    write(repository / "src/snapshot/uncommitted.rs", "")
    assert "library" in plan(root=repository)


@pytest.mark.parametrize(
    ("path", "right", "wrong", "complaint"),
    [
        ("tests/test_new.py", "def test_it(x):\n    assert x\n", "import os\n", "F401"),
        ("src/new.py", "def f(x: int) -> int:\n    return x\n", "def f(x):\n    return x\n", "no-untyped-def"),
        ("src/script", "#!/usr/bin/env python3\n", "#!/usr/bin/env python3\nprint(x)\n", "F821"),
        ("tests/new.sh", '#!/bin/sh\nls "$1"\n', "#!/bin/sh\nls $1\n", "SC2086"),
        ("tests/a script", '#!/usr/bin/env bash\nls "$1"\n', "#!/usr/bin/env bash\nls $1\n", "SC2086"),
        ("src/new.js", "export const x = 1;\n", "const x = 1;\nexport {};\n", "noUnusedVariables"),
    ],
)
def test_a_new_script_is_linted(repository, path, right, wrong, complaint):
    write(repository / path, right)
    passed = run(repository, ".ci/lint-scripts")
    assert passed.returncode == 0, passed
    write(repository / path, wrong)
    failed = run(repository, ".ci/lint-scripts")
    assert failed.returncode == 1 and complaint in failed.stdout + failed.stderr, failed


@pytest.mark.parametrize(("error", "calls", "code"), [("Could not get lock", 4, 0), ("Unable to locate package", 1, 1)])
def test_the_setup_waits_for_the_lock_of_apt_and_for_nothing_else(repository, error, calls, code):
    # The first call of `apt-get update`, and of `apt-get install`, fails.
    apt = f'echo >>calls; [ $(($(wc -l <calls) % 2)) = 0 ] || {{ echo "E: {error}" >&2; exit 100; }}'
    for name, script in {"apt-get": apt, "dpkg-query": "", "id": "echo 0"}.items():
        write(repository / "bin" / name, f"#!/bin/sh\n{script}\n")
        (repository / "bin" / name).chmod(0o755)
    done = run(repository, ".ci/prepare", "tests", PATH=f"{repository}/bin:{os.environ['PATH']}")
    assert (done.returncode, (repository / "calls").read_text().count("\n")) == (code, calls), done
    assert error in done.stderr
