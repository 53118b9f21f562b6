"""Tests of claims and cluster nodes in the background, as an author of cluster software would write them."""

import json
import os
import select
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import lunkeep
import pytest
from pidfd import pidfd_open

A, B = b"a" * 4096, b"b" * 4096
STANDBY = ["--standby", "--standby-timeout", "2"]
SERVICE = """
import lunkeep, signal
service = lunkeep.Service()
print(*(disk.size >> 20 for disk in service.disks), service.disk("log").size >> 20, flush=True)
signal.pause()
"""


def has_ended(pidfd):
    try:
        return bool(select.select([pidfd], [], [], 60)[0])
    finally:
        os.close(pidfd)


@pytest.mark.parametrize("fail", [lunkeep.Process.kill, lunkeep.Process.pause, lunkeep.Process.stop])
def test_standby_takes_over(lunkeep_disk, fail):
    a, b = (lunkeep_disk.claim(node, *STANDBY) for node in "ab")
    epoch = a.wait_for("claimed")["epoch"]
    assert [event["event"] for event in b.events] == ["waiting"]
    a.write(0, A, fua=True)
    fail(a)
    assert b.wait_for("claimed")["epoch"] > epoch
    assert b.read(0, 4096) == A
    assert [r.initiator for r in lunkeep_disk.reservations().registrations] == [lunkeep.initiator_name("b")]


def test_paused_owner_cannot_write_when_it_resumes(lunkeep_disk):
    a, b = (lunkeep_disk.claim(node, *STANDBY) for node in "ab")
    a.pause()
    with ThreadPoolExecutor() as pool:
        late = pool.submit(a.write, 0, A)
        b.wait_for("claimed")
        b.write(0, B)
        a.resume()
        with pytest.raises(lunkeep.Error, match="node a: "):
            late.result()
    assert a.wait() == 10
    assert lunkeep_disk.read(0, 4096) == B


def test_fence_rejects_write_in_flight(lunkeep_target, lunkeep_disk):
    a = lunkeep_disk.claim("a")
    fault = lunkeep_disk.inject("delay", milliseconds=3000, operation="write", initiator="a")
    with ThreadPoolExecutor() as pool:
        late = pool.submit(a.write, 0, A)
        lunkeep_target.wait_for_fault(fault)
        lunkeep_disk.claim("b", "--force").write(0, B)
        late.exception()
    assert lunkeep_disk.read(0, 4096) == B


def test_claim_of_lun_in_use_gives_reason(lunkeep_disk):
    lunkeep_disk.claim("a")
    with pytest.raises(lunkeep.Error, match="(?s)node b: .*exited with 7 without claiming the LUN\n.+"):
        lunkeep_disk.claim("b")


def test_claim_runs_command(lunkeep_disk, tmp_path):
    script = 'printf "socket $NBD_SOCKET, "; echo "{\\"no\\": 1}"; printf unfinished; exit 3'
    a = lunkeep_disk.claim("a", "--socket", str(tmp_path / "s"), "--", "sh", "-c", script)
    a.wait_for_output(f"socket {tmp_path}/s")
    assert a.wait_for("command_ended")["exit_code"] == a.wait() == a.returncode == 3


def test_each_event_is_returned_once(lunkeep_disk):
    a = lunkeep_disk.claim("a")
    with pytest.raises(lunkeep.Error, match="0.1 seconds passed without"):
        a.wait_for("claimed", epoch=99, timeout=0.1)
    a.wait_for("claimed")
    assert a.stop() == 0
    with pytest.raises(lunkeep.Error, match="exited with 0 without the event"):
        a.wait_for("claimed")


def test_claim_transfers_any_number_of_blocks(lunkeep_disk):
    a, data = lunkeep_disk.claim("a"), os.urandom((2 << 20) + 512)
    a.write(512, data)
    assert a.read(512, len(data)) == lunkeep_disk.read(512, len(data)) == data
    a.write(511, b"odd")
    assert a.read(510, 5) == b"\0odd" + data[2:3]


def test_lock_excludes_other_node(lunkeep_target, lunkeep_disk):
    lock = ["lock", lunkeep_disk.url, "jobs"]
    a = lunkeep_target.start_initiator("a", *lock, "--", "sh", "-c", "echo inside; exec sleep 600")
    a.wait_for_output("inside")
    assert lunkeep_target.run_initiator("b", *lock, "--no-wait", "--", "true").returncode == 11
    a.stop()
    assert lunkeep_target.run_initiator("b", *lock, "--no-wait", "--", "true").returncode == 0


def test_nodes_have_distinct_valid_names(lunkeep_target, lunkeep_disk):
    nodes = ["a", "A", "my node_1", "iqn.2026-11.org.example:own"]
    for key, node in enumerate(nodes, 1):
        lunkeep_target.run_initiator(node, "pr", "register", lunkeep_disk.url, "--key", str(key)).check_returncode()
    names = {r.key: r.initiator for r in lunkeep_disk.reservations().registrations}
    assert names == dict(enumerate(map(lunkeep.initiator_name, nodes), 1))
    assert len(set(names.values())) == 4 and names[4] == nodes[3]


@pytest.mark.parametrize("subdirectory", ["", "x" * 120])
def test_group_fails_over(lunkeep_target_factory, tmp_path, monkeypatch, subdirectory):
    if subdirectory:
        (tmp_path / subdirectory).mkdir()
        monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / subdirectory))
    target = lunkeep_target_factory()
    config = tmp_path / "cluster.toml"
    service = tmp_path / "service.py"
    service.write_text(SERVICE)
    run = f"PYTHONPATH={Path(lunkeep.__file__).parents[1]} exec {sys.executable} {service}"
    (tmp_path / "cluster.secret").write_text("the secret of a test cluster")
    config.write_text(f"""
cluster = "lab"
secret_file = "cluster.secret"
join_wait = "60s"
node = [
  {{ name = "a", addresses = ["{target.reserve_host()}:7411"] }},
  {{ name = "b", addresses = ["{target.reserve_host()}:7411"] }},
]
coordinator = [{{ url = "{target.add_disk(4 << 20).url}" }}]

[[group]]
name = "data"
nodes = ["a", "b"]
lun = [{{ name = "z", url = "{target.disks[0].url}" }}, {{ name = "log", url = "{target.add_disk(8 << 20).url}" }}]
resource = [{{ name = "program", run = "{run}" }}]
""")
    a, b = (target.start_node(node, config) for node in "ab")
    a.wait_for("online", group="data")
    b.wait_for("view")
    assert target.sessions("a")
    a.kill()
    b.wait_for("online", group="data")
    b.wait_for("output", detail="64 8 8")
    assert json.loads(target.run_initiator("b", "cluster", "status", "--json").stdout)["groups"][0]["name"] == "data"

    again = target.start_node("a", config)
    assert "online" not in [event["event"] for event in again.events]
    again.wait_for("view")
    assert b.stop() == 0
    again.wait_for("online", group="data")


def test_node_with_bad_configuration_gives_reason(lunkeep_target):
    with pytest.raises(lunkeep.Error, match="exited with 2 without starting\n.*missing.toml"):
        lunkeep_target.start_node("a", "missing.toml")


@pytest.mark.parametrize("is_killed", [False, True])
def test_stop_ends_paused_claim_and_its_command(is_killed):
    with lunkeep.Target() as target:
        a = target.disks[0].claim("a", "--", "sh", "-c", "echo pid $$ .; exec sleep 600")
        a.wait_for_output(" .\n")
        command = pidfd_open(int(a.output.split("pid ")[1].split()[0]))
        a.pause()
        if is_killed:
            target.kill()
    assert a.returncode == (-9 if is_killed else 143) and "pid " in a.output
    assert has_ended(command)
    with pytest.raises(lunkeep.Error, match="has been stopped"):
        target.disks[0].claim("a")


def test_killed_interpreter_ends_paused_claim_and_restarted_target():
    script = """
import lunkeep
target = lunkeep.Target()
target.restart()
a = target.disks[0].claim("a")
a.pause()
print(a.pid, target.request("GET", "/v1/status")["pid"])
input()
"""
    pipe = subprocess.PIPE
    with subprocess.Popen([sys.executable, "-uc", script], stdin=pipe, stdout=pipe, text=True) as python:
        processes = [pidfd_open(int(pid)) for pid in python.stdout.readline().split()]
        python.kill()
    assert list(map(has_ended, processes)) == [True, True]
