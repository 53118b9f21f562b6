"""Tests of the ways to describe a target and its disks."""

import os
import subprocess
import sys
from pathlib import Path

import lunkeep
import pytest

pytestmark = pytest.mark.lunkeep(size=8 << 20, format="vhd")
A, B = b"a" * 4096, b"b" * 4096
EXAMPLES = Path(__file__).parents[2] / "packaging/examples"

CONFIG = """
portal = [{ listen = "127.0.0.1:3260" }, { listen = '127.0.0.2:3260', group = 2 }]

[[target]]
name = "iqn.2026-11.org.example:first"
lun = [{ number = 3, path = "disks/new.vhdx", size = "8M" }, { number = 5, path = "clone.raw", from = "../golden.raw" }]
initiator = [{ name = "iqn.2026-11.org.example.node:a" }]

[[target]]
name = "iqn.2026-11.org.example:second"
lun = [{ path = '../golden.raw', read_only = true }]
chap = [{ user = "alice", secret_file = "secret" }]
"""


def run_pytest(*arguments):
    command = [sys.executable, "-m", "pytest", "-p", "lunkeep.pytest_plugin", "-p", "no:cacheprovider", "-W", "error"]
    environment = {**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTHONDONTWRITEBYTECODE": "1"}
    run = subprocess.run(
        [*command, *arguments], env=environment, capture_output=True, text=True, timeout=300, check=False
    )
    return run.stdout + run.stderr


def make_image(directory, format):
    (directory / "content.raw").write_bytes(A * 256)
    image = directory / f"golden.{format}"
    subprocess.run(
        [lunkeep.program("lunkeep-target"), "image", "convert", directory / "content.raw", image], check=True
    )
    return image


@pytest.mark.lunkeep(format="vhdx", block_size=4096)
def test_closest_marker_wins_and_added_disks_follow(lunkeep_target):
    lunkeep_target.add_disk(1 << 20)
    lunkeep_target.add_disk(1 << 20, format="raw", block_size=512, serial="mine")
    luns = lunkeep_target.request("GET", "/v1/status")["targets"][0]["luns"]
    expected = [("vhdx", 4096, 8 << 20), ("vhdx", 4096, 1 << 20), ("raw", 512, 1 << 20)]
    assert [(lun["format"], lun["block_size"], lun["size"]) for lun in luns] == expected
    assert luns[2]["serial"] == "mine"


def test_factory_starts_independent_targets(lunkeep_target_factory):
    source, destination = lunkeep_target_factory(1 << 20), lunkeep_target_factory(1 << 20, format="vhdx")
    a = source.disks[0].claim("a", "--mode", "open-reads")
    a.write(0, A)
    source.run_initiator("b", "copy", source.disks[0].url, destination.disks[0].url).check_returncode()
    assert destination.disks[0].read() == A.ljust(1 << 20, b"\0")


def test_failed_test_shows_logs(tmp_path):
    (tmp_path / "test_it.py").write_text("""
def test_it(lunkeep_disk):
    assert lunkeep_disk.claim("a", "--", "sh", "-c", "echo $((6 * 7)) words").wait() == 1
""")
    output = run_pytest(tmp_path)
    assert "1 failed" in output and "42 words" in output and " INFO " in output


def test_configuration_file(lunkeep_target_factory, tmp_path):
    make_image(tmp_path, "raw")
    config = tmp_path / "etc/lab.toml"
    config.parent.mkdir()
    config.write_text(CONFIG)
    (config.parent / "secret").write_text("correct horse battery")
    target = lunkeep_target_factory(config=config)
    new, clone, golden = target.disks
    assert (new.number, clone.read(0, 4096), golden.path) == (3, A, tmp_path / "golden.raw")
    added = target.add_disk(1 << 20)

    def info(node, url, *flags):
        return target.run_initiator(node, "info", url, *flags).returncode

    for _ in range(2):
        assert [info(node, url) for node in "ab" for url in [*new.urls, added.url]] == [0, 0, 0, 4, 4, 4]
        chap = ["--chap-user", "alice", "--chap-secret-file", str(config.parent / "secret")]
        assert (info("b", golden.url), info("b", golden.url, *chap)) == (4, 0)
        target.restart()
    assert sorted(os.listdir(config.parent)) == ["lab.toml", "secret"] and config.read_text() == CONFIG


def test_marker_finds_configuration_beside_test(tmp_path):
    text = '[[target]]\nname = "iqn.2026-11.org.example:lab"\nlun = [{ path = "a.raw", size = "1M" }]'
    (tmp_path / "lab.toml").write_text(text, encoding="utf-16")
    (tmp_path / "test_it.py").write_text("""
import pytest

@pytest.mark.lunkeep(config="lab.toml")
@pytest.mark.parametrize("round", range(2))
def test_disk_is_new(lunkeep_disk, round):
    assert lunkeep_disk.url.startswith("iscsi://127.0.0.1:") and lunkeep_disk.read() == bytes(1 << 20)
    lunkeep_disk.claim("a").write(0, b"a" * 512)
""")
    assert "2 passed" in run_pytest(tmp_path)


def test_bad_configuration_gives_reason(tmp_path):
    with pytest.raises(lunkeep.Error, match="lab.toml"):
        lunkeep.Target(config=tmp_path / "lab.toml")
    (tmp_path / "lab.toml").write_text("no_such_key = 1")
    with pytest.raises(lunkeep.Error, match="no_such_key"):
        lunkeep.Target(config=tmp_path / "lab.toml")
    with pytest.raises(TypeError, match="in that file"):
        lunkeep.Target(config=tmp_path / "lab.toml", volatile_cache=1 << 20)


@pytest.mark.parametrize("format", ["raw", "vhd", "vhdx"])
def test_read_bypasses_reservation_and_faults(lunkeep_target_factory, format):
    target = lunkeep_target_factory(8 << 20, format=format)
    disk = target.disks[0]
    a = disk.claim("a")
    a.write(4 << 20, A + B, fua=True)
    disk.inject("error", answer="3/11/00", operation="read")
    assert disk.read((4 << 20) + 4095, 2) == b"ab"
    target.kill()
    assert disk.read(4 << 20) == (A + B).ljust(4 << 20, b"\0")
    with pytest.raises(lunkeep.Error, match="a disk of 8388608 bytes"):
        disk.read(8 << 20, 1)


def test_read_follows_snapshots(lunkeep_target, lunkeep_disk):
    a = lunkeep_disk.claim("a")
    a.write(0, A, fua=True)
    lunkeep_target.request("POST", "/v1/snapshots")
    a.write(4096, B, fua=True)
    assert lunkeep_disk.read(0, 8192) == A + B


@pytest.mark.parametrize("format", ["raw", "vhd", "vhdx"])
def test_clone_leaves_image_unchanged(lunkeep_target, tmp_path, format):
    image = make_image(tmp_path, format)
    before = image.read_bytes()
    disk = lunkeep_target.add_clone(image)
    disk.claim("a").write(0, B, fua=True)
    lunkeep_target.restart()
    assert (disk.read(0, 8192), image.read_bytes()) == (B + A, before)


@pytest.mark.parametrize("format", ["raw", "vhdx"])
def test_workers_share_read_only_image(tmp_path, format):
    pytest.importorskip("xdist")
    image = make_image(tmp_path, format)
    (tmp_path / "test_it.py").write_text(f"""
import pathlib, time

def test_reader(lunkeep_target, worker_id):
    disk = lunkeep_target.add_image({str(image)!r}, read_only=True)
    # Go on only when all workers serve the image.
    here = pathlib.Path(__file__).parent
    (here / worker_id).touch()
    for _ in range(1200):
        if len(list(here.glob("gw?"))) < 3:
            time.sleep(0.1)
    assert len(list(here.glob("gw?"))) == 3
    assert lunkeep_target.run_initiator("a", "read", disk.url, "-o", "-").stdout == "a" * (1 << 20)
    assert lunkeep_target.run_initiator("a", "write", disk.url, "-i", str(here / "content.raw")).returncode == 5
    assert disk.read(0, 1) == b"a"
""")
    output = run_pytest("-p", "xdist.plugin", "-n", "3", "--dist", "each", tmp_path)
    assert "3 passed" in output, output
    with lunkeep.Target() as target:
        target.add_image(image).claim("a").write(0, B)


def test_example_fails_only_without_fsync_and_only_with_volatile_cache(tmp_path):
    output = run_pytest("--runxfail", EXAMPLES / "test_journal.py")
    assert "1 failed, 1 passed" in output and "power_cut[--no-fsync]" in output, output
    assert r"b'\x00\x00\x00' != b'one'" in output, output

    for name in ["journal.py", "test_journal.py"]:
        (tmp_path / name).write_text((EXAMPLES / name).read_text().replace("volatile_cache=16 << 20", ""))
    assert "2 passed" in run_pytest("--runxfail", tmp_path)


def test_example_service_continues_after_takeover(lunkeep_disk):
    for node in "ab":
        service = lunkeep_disk.claim(node, "--standby", "--", sys.executable, str(EXAMPLES / "journal.py"), node)
        service.wait_for_output(f"committed {node}")
        service.kill()
    assert [lunkeep_disk.read(offset, 1) for offset in (0, 4096)] == [b"a", b"b"]
