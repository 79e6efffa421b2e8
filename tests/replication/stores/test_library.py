"""The crate ratoon-snapshot with real buckets."""

import os
import subprocess
from pathlib import Path

from servers import SERVERS, on_each_server

MINIO = SERVERS[0]
MIB = 2**20


@on_each_server
def test_a_bucket_passes_the_conformance_test_of_stores(server) -> None:
    server.create("conformance")
    names = {"AWS_BUCKET": "conformance", "AZURE_CONTAINER_NAME": "conformance"}
    environment = os.environ | server.environment(server.address) | names
    make = ["make", "library-servers", f"ARGS={server.scheme}"]
    root = Path(__file__).parents[3]
    output = subprocess.run(make, cwd=root, env=environment, stdout=subprocess.PIPE, text=True).stdout
    assert "1 passed; 0 failed" in output, output


def test_a_pull_from_a_bucket_resumes_after_a_kill(tmp_path: Path) -> None:
    program = Path(os.environ["RATOON_PROGRAM"]).with_name("examples") / "bucket"
    MINIO.create("library")
    environment = MINIO.environment(MINIO.address) | {"AWS_BUCKET": "library"}
    files = {"large": os.urandom(40 * MIB), "deep/small": b"small", "empty": b""}
    for name, content in files.items():
        (tmp_path / "state" / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "state" / name).write_bytes(content)
    subprocess.run([program, "upload", tmp_path / "source", tmp_path / "state"], env=environment, check=True)

    pull = [program, "pull", tmp_path / "receiver", tmp_path / "restored", str(8 * MIB)]
    with subprocess.Popen(pull, env=environment, stdout=subprocess.PIPE, text=True) as first:
        staged = next(done for done in (int(line.split()[0]) for line in first.stdout) if done >= 20 * MIB)
        first.kill()
    assert not (tmp_path / "restored").exists(), "the kill has missed the pull"

    second = subprocess.run(pull, env=environment, stdout=subprocess.PIPE, text=True, check=True, timeout=120)
    resumed_from = int(second.stdout.rpartition("resumed from ")[2].split()[0])
    assert resumed_from >= staged - 4 * MIB
    assert {name: (tmp_path / "restored" / name).read_bytes() for name in files} == files
