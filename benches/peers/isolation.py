"""Runs the benchmark in namespaces whose processes, devices and mounts all go away when it exits."""

import os
import signal
import subprocess
import sys
import tempfile
from contextlib import suppress

from support import run

IS_ISOLATED = "PEERS_IS_ISOLATED"


def isolate() -> None:
    """Runs this program again in the namespaces. Returns only in there."""
    if IS_ISOLATED not in os.environ:
        with tempfile.TemporaryDirectory(prefix="ratoon-peers-") as directory:
            sys.exit(supervise(directory))
    # A shell makes its background jobs ignore SIGINT.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    # `ip netns` keeps its names in /run, and /sys shows the devices of the process that mounted it.
    run("mount", "-t", "tmpfs", "none", "/run")
    run("mount", "-t", "sysfs", "none", "/sys")
    run("ip", "link", "set", "lo", "up")


def supervise(directory: str) -> int:
    """Stays outside, to delete the directory when nothing can write to it any more."""
    command = ["setpriv", "--pdeathsig=KILL", "unshare"]
    if os.geteuid() != 0:
        command.append("--map-root-user")
    command += ["--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc", "--"]
    # Servers get none of the user's settings, such as RATOON_*, ETCD_* or proxies.
    environment = {
        IS_ISOLATED: "yes",
        "HOME": directory,
        "TMPDIR": directory,
        "PATH": os.environ["PATH"],
        "LINK_EMULATOR": os.environ["LINK_EMULATOR"],
    }
    child = subprocess.Popen(
        [*command, sys.executable, "-B", *sys.argv], env=environment, start_new_session=True
    )

    def interrupt(*_: object) -> None:
        with suppress(ProcessLookupError):
            os.killpg(child.pid, signal.SIGINT)

    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, interrupt)
    return child.wait()
