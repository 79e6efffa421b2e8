"""Clients without our library: gRPC by reflection, boto3, and the program of a guide."""

import os
import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from nodes import PROGRAM, ROOT

from ratoon import dev

HERE = Path(__file__).parent


@pytest.fixture
def cluster(monkeypatch):
    with dev.cluster(nodes=2) as cluster:
        monkeypatch.setenv("RATOON_CONFIG_DIR", str(cluster.config_dir))
        yield cluster


def run(*line: object, **variables: str) -> str:
    return subprocess.check_output(list(map(str, line)), env=os.environ | variables, text=True)


def test_a_grpc_client_gets_the_api_by_reflection(cluster, tmp_path):
    profile = tomllib.loads(Path(cluster.config_dir, "profiles/default.toml").read_text())
    leader, follower = profile["endpoints"]
    flags = [f"--server-name={profile['server_name']}", f"--leader={leader}", f"--follower={follower}"]
    for name, field in (("ca", "ca_pem"), ("cert", "certificate_pem"), ("key", "key_pem")):
        (tmp_path / name).write_text(profile[field])
        flags.append(f"--{name}={tmp_path / name}")
    run(sys.executable, HERE / "grpc_client.py", *flags)


def test_boto3_uses_the_s3_endpoint_of_a_follower(cluster):
    key = dict(re.findall(r"(AWS_\w+)=(\S+)", run(PROGRAM, "client", "s3-key", "admin")))
    place = {"AWS_ENDPOINT_URL": cluster.nodes[1]["s3_url"], "AWS_DEFAULT_REGION": "us-east-1"}
    run(sys.executable, HERE / "s3_client.py", PROGRAM, **key, **place)


def test_the_program_of_the_grpc_guide_renews_its_certificate(cluster, tmp_path):
    page = (ROOT / "docs/guides/rust_and_grpc.md").read_text()
    (tmp_path / "program.py").write_text("".join(re.findall(r"```python\n(.*?)```", page, re.DOTALL)))
    (tmp_path / ".config").mkdir()
    (tmp_path / ".config/ratoon").symlink_to(cluster.config_dir)
    run(PROGRAM, "collection", "create", "default/users")

    # The profile of the program misses two rotations.
    run(PROGRAM, "client", "create", "rotator", "--grant", "admin")
    for _ in range(2):
        run(PROGRAM, "cluster", "ca", "rotate", "--profile", "rotator")
    assert run(sys.executable, tmp_path / "program.py", HOME=str(tmp_path)) == 'True {"age": 33}\n'
