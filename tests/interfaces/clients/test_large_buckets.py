"""Syncs, clones, tags, merges, mirrors and drops two buckets with the AWS command line.

One has 20,000 top-level prefixes. The other is a real `node_modules/.pnpm`, for which this needs npm.
In both, two branches add prefixes while a second cluster mirrors the bucket.
"""

import contextlib
import hashlib
import json
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

PROGRAM = os.environ["RATOON_PROGRAM"]
PNPM = "pnpm@9.15.0"


class Cluster:
    def __init__(self, announced: dict) -> None:
        s3 = announced["s3"]
        self.profile = next(Path(announced["config_dir"], "profiles").glob("*.toml"))
        self.environment = os.environ | {
            "RATOON_PROFILE": str(self.profile),
            "AWS_ENDPOINT_URL": s3["url"],
            "AWS_ACCESS_KEY_ID": s3["access_key_id"],
            "AWS_SECRET_ACCESS_KEY": s3["secret_access_key"],
            "AWS_DEFAULT_REGION": "us-east-1",
        }

    def ratoon(self, line: str) -> str:
        return self._run([PROGRAM], line)

    def aws(self, line: str) -> str:
        return self._run([sys.executable, "-m", "awscli"], line)

    def sync(self, source: str | Path, target: str | Path) -> None:
        self.aws(f"s3 sync {source} {target} --only-show-errors --no-follow-symlinks --size-only")

    def checksums(self, bucket: str) -> dict[str, str]:
        listed = json.loads(self.aws(f"s3api list-objects-v2 --bucket {bucket} --output json"))
        return {entry["Key"]: entry["ETag"].strip('"') for entry in listed["Contents"]}

    def _run(self, program: list[str], line: str) -> str:
        began = time.monotonic()
        printed = subprocess.check_output(program + line.split(), env=self.environment, text=True)
        print(f"{time.monotonic() - began:6.1f} s  {line}", flush=True)
        return printed


@contextlib.contextmanager
def cluster() -> Iterator[Cluster]:
    command = [PROGRAM, "dev", "--json", "--until-eof"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        yield Cluster(json.loads(process.stdout.readline()))


def checksums(tree: Path) -> dict[str, str]:
    found = {}
    for directory, _, names in os.walk(tree):
        for name in names:
            path = Path(directory, name)
            if not path.is_symlink():
                found[str(path.relative_to(tree))] = hashlib.md5(path.read_bytes()).hexdigest()
    return found


def users(name: str, numbers: range) -> Path:
    for number in numbers:
        directory = Path(name, f"user{number}")
        directory.mkdir(parents=True)
        (directory / name).write_text(str(number))
    return Path(name)


def installed(name: str, version: str) -> Path:
    project = Path(name)
    project.mkdir()
    (project / "package.json").write_text("{}")
    command = ["npx", "--yes", PNPM, "add", "--silent", "--ignore-scripts", "--store-dir=../store", f"{name}@{version}"]
    subprocess.run(command, cwd=project, check=True)
    tree = project / "node_modules/.pnpm"
    # Each project has another one, which would rightly be a conflict.
    (tree / "lock.yaml").rename(tree / f"lock-{name}.yaml")
    return tree


def exercise(centre: Cluster, site: Cluster, bucket: str, base: Path, additions: list[Path]) -> None:
    centre.ratoon(f"namespace create {bucket}")
    site.ratoon(f"mirror create centre:{bucket} {bucket}")
    centre.sync(base, f"s3://{bucket}/")
    expected = checksums(base)

    branches = [f"{bucket}-{number}" for number in range(len(additions))]
    for branch, tree in zip(branches, additions):
        centre.ratoon(f"clone {bucket}/ {branch}/")
        centre.sync(tree, f"s3://{branch}/")
        expected |= checksums(tree)
    for branch in branches:
        centre.ratoon(f"merge {branch}/")
    centre.ratoon(f"tag create {bucket}/ merged")
    centre.ratoon(f"clone {bucket}/@merged {bucket}-tagged/")
    site.ratoon(f"mirror verify {bucket}")
    site.ratoon(f"mirror create centre:{bucket} {bucket}-late")

    assert centre.checksums(f"{bucket}-tagged") == expected
    assert site.checksums(bucket) == expected
    assert site.checksums(f"{bucket}-late") == expected
    for mirror in [bucket, f"{bucket}-late"]:
        site.ratoon(f"mirror drop {mirror} --force")
    centre.ratoon(f"namespace drop {bucket} --recursive")
    prefixes = {key.split("/")[0] for key in expected if "/" in key}
    print(f"{bucket}: {len(expected)} objects below {len(prefixes)} prefixes are equal everywhere", flush=True)


@pytest.mark.long
def test_large_buckets_are_equal_everywhere(tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("RATOON_CONFIG_DIR", str(tmp_path))
    with cluster() as centre, cluster() as site:
        site.ratoon(f"remote add centre {centre.profile}")

        additions = [installed("koa", "2.15.3"), installed("chalk", "4.1.2")]
        exercise(centre, site, "pnpm", installed("express", "4.21.2"), additions)
        site.sync("s3://pnpm/", "downloaded")
        assert checksums(Path("downloaded")) == site.checksums("pnpm")

        additions = [users("one", range(19_900, 20_300)), users("two", range(20_200, 20_600))]
        exercise(centre, site, "users", users("base", range(20_000)), additions)
