"""Tests of the fixtures that run the user's daemon and the user's cluster."""

from __future__ import annotations

import os
import select
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import lunkeep
import pytest
from pidfd import pidfd_open

StartDaemon = Callable[..., lunkeep.Daemon]
StartCluster = Callable[..., lunkeep.Cluster]

# Appends its node's name to those on the disk.
SERVICE = """
import os, signal, lunkeep
disk = lunkeep.Service().disks[0]
owners = disk.read(100).rstrip(b"\\0") + os.environ["LUNKEEP_NODE"].encode()
disk.write(0, owners, fua=True)
print("owners", owners.decode(), flush=True)
signal.pause()
"""

# Leaves a process that has no parent, a session of its own and an empty environment, and that ignores SIGTERM.
WITH_ORPHAN = """
(env -i setsid sh -c 'trap "" TERM; echo "orphan $$ ."; exec sleep 600' &)
exec sleep 600
"""


def find_orphan(daemon: lunkeep.Daemon) -> int:
    daemon.wait_for_output(" .\n")
    return int(daemon.output.split()[1])


def has_ended(pidfd: int) -> bool:
    try:
        readable, _, _ = select.select([pidfd], [], [], 60)
        return bool(readable)
    finally:
        os.close(pidfd)


def is_stopped(pid: int) -> bool:
    return "State:\tT" in Path(f"/proc/{pid}/status").read_text()


def test_daemon_fails_over(lunkeep_daemon: StartDaemon, lunkeep_disk: lunkeep.Disk) -> None:
    claim = ["lunkeep-initiator", "claim", lunkeep_disk.url, "--json", "--standby", "--", sys.executable, "-c", SERVICE]
    # The shell stays the parent, so the heartbeats come from a descendant.
    command = ["sh", "-c", '"$@"; exit $?', "sh", *claim]
    a = lunkeep_daemon("a", *command)
    a.wait_for_output("owners a\n")
    b = lunkeep_daemon("b", *command)
    b.wait_for("waiting")
    a.pause()
    b.wait_for_output("owners ab\n")
    (registration,) = lunkeep_disk.reservations().registrations
    assert registration.initiator == lunkeep.initiator_name("b")
    a.resume()
    assert a.wait() == 10

    b.kill()
    assert b.returncode == -signal.SIGKILL
    # A crash does not park the disk.
    assert lunkeep_disk.reservations().registrations == (registration,)


def test_each_node_keeps_its_directory(lunkeep_daemon: StartDaemon) -> None:
    script = 'cd "$STATE_DIRECTORY"; echo "$LUNKEEP_NODE$WORD" >>log; cat log >&2; exit 3'
    for node, word, expected in [("a", "1", "a1\n"), ("b", "2", "b2\n"), ("a", "3", "a1\na3\n")]:
        daemon = lunkeep_daemon(node, "sh", "-c", script, env={"WORD": word})
        assert daemon.wait() == 3
        assert daemon.output == expected
        assert (daemon.directory / "log").read_text() == expected


def test_missing_program_gives_reason(lunkeep_daemon: StartDaemon, tmp_path: Path) -> None:
    with pytest.raises(lunkeep.Error, match="node a: .*missing.*\n.*No such file"):
        lunkeep_daemon("a", tmp_path / "missing")


@pytest.mark.parametrize("end", ["stop", "kill", "end of test"])
def test_descendants_pause_and_end_with_daemon(end: str) -> None:
    with lunkeep.Target() as target:
        daemon = target.start_daemon("a", "sh", "-c", WITH_ORPHAN)
        orphan = find_orphan(daemon)
        pidfd = pidfd_open(orphan)
        daemon.pause()
        assert is_stopped(daemon.pid) and is_stopped(orphan)
        daemon.resume()
        assert not is_stopped(daemon.pid) and not is_stopped(orphan)
        daemon.pause()
        if end == "stop":
            assert daemon.stop() == -signal.SIGTERM
        elif end == "kill":
            daemon.kill()
    assert has_ended(pidfd)
    assert not daemon.directory.exists()


def test_killed_interpreter_ends_paused_descendants() -> None:
    script = f"""
import lunkeep
target = lunkeep.Target()
daemon = target.start_daemon("a", "sh", "-c", {WITH_ORPHAN!r})
daemon.wait_for_output(" .")
daemon.pause()
print(daemon.pid, daemon.output.split()[1])
input()
"""
    pipe = subprocess.PIPE
    with subprocess.Popen([sys.executable, "-uc", script], stdin=pipe, stdout=pipe, text=True) as python:
        pidfds = [pidfd_open(int(pid)) for pid in python.stdout.readline().split()]
        python.kill()
    assert [has_ended(pidfd) for pidfd in pidfds] == [True, True]


def test_cluster_fails_over_and_back(lunkeep_cluster: StartCluster, lunkeep_disk: lunkeep.Disk) -> None:
    module_path = Path(lunkeep.__file__).parents[1]
    service = {"name": "service", "run": [sys.executable, "-c", SERVICE], "env": {"PYTHONPATH": module_path}}
    # With the long wait, the preferred node is the first owner however slowly it starts.
    cluster = lunkeep_cluster(service, nodes=["x", "y"], settings={"join_wait": "60s"})
    assert cluster.wait_for_owner() == "x"
    cluster.nodes["x"].wait_for("output", detail="owners x")
    with pytest.raises(lunkeep.Error, match="still running"):
        cluster.start("x")
    with pytest.raises(lunkeep.Error, match="seconds passed without the group coming online\n<node x"):
        cluster.wait_for_owner(other_than="x", timeout=0)

    cluster.nodes["x"].pause()
    assert cluster.wait_for_owner() == "y"
    cluster.nodes["y"].wait_for("output", detail="owners xy")

    cluster.nodes["x"].kill()
    cluster.start("x").wait_for("view")
    assert cluster.nodes["y"].stop() == 0
    assert cluster.wait_for_owner() == "x"
    cluster.nodes["x"].wait_for("output", detail="owners xyx")
    assert lunkeep_disk.read(0, 4) == b"xyx\0"


def test_bad_resource_gives_reason(lunkeep_cluster: StartCluster) -> None:
    with pytest.raises(lunkeep.Error, match="(?s)exited with 2 .*no_such_key"):
        lunkeep_cluster({"name": "service", "run": "true", "no_such_key": True})
