"""Tests of killing and restarting the target."""

import errno
import socket

import lunkeep
import pytest

A, B = b"a" * 4096, b"b" * 4096


def luns(target):
    keys = ["number", "naa", "serial", "size", "block_size", "format", "read_only", "path"]
    return [[lun[key] for key in keys] for lun in target.request("GET", "/v1/status")["targets"][0]["luns"]]


@pytest.mark.lunkeep(portals=2, options=["--listen", "127.0.0.2:0"])
def test_restart_keeps_ports_disks_and_fences(lunkeep_target, tmp_path):
    (tmp_path / "own,1.raw").write_bytes(A)
    disk = lunkeep_target.add_disk(1 << 20, format="vhdx", block_size=4096, serial="mine")
    lunkeep_target.add_image(tmp_path / "own,1.raw", read_only=True)
    assert lunkeep_target.run_initiator("a", "claim", disk.url, "--", "true").returncode == 0
    before = luns(lunkeep_target), disk.reservations().registrations
    for _ in range(5):
        lunkeep_target.restart()
        assert (luns(lunkeep_target), disk.reservations().registrations) == before
    write = ["write", "-i", str(tmp_path / "own,1.raw")]
    assert [lunkeep_target.run_initiator("b", *write, url).returncode for url in disk.urls] == [7, 7, 7]


def test_claim_on_added_disk_survives_crash(lunkeep_target):
    disk = lunkeep_target.add_disk(format="vhdx")
    a = disk.claim("a")
    a.write(0, A)
    lunkeep_target.kill()
    a.wait_for("in_doubt")
    lunkeep_target.restart()
    a.wait_for("confirmed")
    a.write(4096, B)
    assert a.stop() == 0
    assert disk.read(0, 8192) == A + B


def test_killed_target_refuses_connections_and_keeps_its_port(lunkeep_target, lunkeep_disk):
    host, port = lunkeep_target.portal.split(":")
    lunkeep_target.kill()
    with socket.socket() as other:
        assert other.connect_ex((host, int(port))) == errno.ECONNREFUSED
    with socket.socket() as other, pytest.raises(OSError, match="in use"):
        other.bind((host, int(port)))
    with pytest.raises(lunkeep.Error, match="restart"):
        lunkeep_disk.reservations()


def test_restart_after_change_of_directory(lunkeep_target_factory, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    target = lunkeep_target_factory(options=["--disk", "own.raw,size=1M"])
    before = luns(target)
    monkeypatch.chdir(target.directory)
    target.restart()
    assert luns(target) == before


def test_failed_restart_can_be_repeated(lunkeep_target, tmp_path):
    image = tmp_path / "own.raw"
    image.write_bytes(A)
    disk = lunkeep_target.add_image(image)
    lunkeep_target.kill()
    image.rename(tmp_path / "away")
    with pytest.raises(lunkeep.Error, match="own.raw"):
        lunkeep_target.restart()
    (tmp_path / "away").rename(image)
    lunkeep_target.restart()
    assert disk.reservations().type is None


def test_restart_does_not_renumber_luns(lunkeep_target):
    lunkeep_target.add_disk(number=7)
    with pytest.raises(lunkeep.Error, match="config="):
        lunkeep_target.restart()
