import shutil
import subprocess
from pathlib import Path

import pytest
from nodes import Lab

pytest.register_assert_rewrite("servers")

from servers import SERVERS  # noqa: E402


@pytest.fixture(scope="session", autouse=True)
def running_servers(tmp_path_factory: pytest.TempPathFactory):
    programs = subprocess.check_output(Path(__file__).with_name("install"), text=True).splitlines()
    with Lab(tmp_path_factory.mktemp("servers")) as lab:
        for server, program in zip(SERVERS, programs):
            server.launch(lab, program)
        for server in SERVERS:
            server.wait_until_ready()
        yield
    for server in SERVERS:
        shutil.rmtree(lab.directory / server.name)
