"""Tests of the Python module and its fixtures. The suite `packaging` runs them."""

import os
import signal

import lunkeep
import pytest


def test_preempt_fences_holder(lunkeep_target, lunkeep_disk, tmp_path):
    def run(node, line):
        return lunkeep_target.run_initiator(node, *line.split(), lunkeep_disk.url).returncode

    (tmp_path / "data").write_bytes(b"x" * 512)
    write = f"write -i {tmp_path}/data"
    assert lunkeep_disk.reservations() == lunkeep.Reservations(0, None, ())
    assert run("a", "pr register --key a1") == run("a", "pr reserve --key a1 --type 1") == 0
    assert run("b", "pr register --key b2") == 0
    assert (run("a", write), run("b", write)) == (0, 7)
    state = lunkeep_disk.reservations()
    assert (state.type, {r.key: r.holds for r in state.registrations}) == (1, {0xA1: True, 0xB2: False})
    assert run("b", "pr preempt --key b2 --victim a1 --type 1") == 0
    assert (run("a", write), run("b", write)) == (7, 0)
    assert lunkeep_disk.path.read_bytes()[:512] == b"x" * 512

    for only_aptpl, kept in [(False, 1), (True, 0)]:
        lunkeep_target.power_cycle(only_aptpl=only_aptpl)
        assert len(lunkeep_disk.reservations().registrations) == kept


def test_fault_hits_one_disk(lunkeep_target, tmp_path):
    def read(disk):
        return lunkeep_target.run_initiator("a", "read", disk.url, "-o", str(tmp_path / "out")).returncode

    (tmp_path / "own.raw").write_bytes(b"y" * 4096)
    new = lunkeep_target.add_disk(1 << 20, format="vhdx", block_size=4096)
    own = lunkeep_target.add_image(tmp_path / "own.raw", read_only=True)
    fault = new.inject("error", answer="3/11/00", operation="read")
    assert (read(new), read(own)) == (5, 0)
    assert (tmp_path / "out").read_bytes() == b"y" * 4096
    lunkeep_target.remove_fault(fault)
    lunkeep_target.disconnect()
    assert read(new) == 0
    assert (tmp_path / "out").read_bytes() == bytes(1 << 20)


def test_errors_give_reason(lunkeep_target):
    with pytest.raises(lunkeep.Error, match="--no-such-flag"):
        lunkeep.Target(options=["--no-such-flag"])
    with pytest.raises(lunkeep.Error, match="missing.raw"):
        lunkeep_target.add_image("missing.raw")
    assert lunkeep_target.request("GET", "/health", strict=True)["status"] == "ok"


def test_stop_cleans_up_and_reports_crash():
    with lunkeep.Target() as target:
        assert target.directory.exists()
    assert not target.directory.exists()
    with pytest.raises(lunkeep.Error, match="no JSON answer"):
        target.disks[0].reservations()

    with pytest.raises(lunkeep.Error, match="exited with -9"), lunkeep.Target() as target:
        os.kill(target.request("GET", "/v1/status")["pid"], signal.SIGKILL)
    assert not target.directory.exists()
