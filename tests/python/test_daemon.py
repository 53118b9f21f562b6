"""Tests of disks that are opened from URLs, and of daemons that fail over."""

import contextlib
import errno
import importlib
import os
import select
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import lunkeep
import pytest
from pidfd import pidfd_open

A, B = b"a" * 4096, b"b" * 4096
COUNTER = Path(__file__).parents[2] / "packaging/examples/counter.py"
SECRET = "hunter2/@?hunter2"

# Prints its node's name and the time, and never touches a disk, so only a suspension can silence it.
TICKER = """
import functools, os, sys, time, lunkeep

def tick(node, service):
    assert service.status.is_owner and service.status.lease > 0
    try:
        while True:
            os.write(1, f"{node} {time.monotonic()} {os.getpid()}\\n".encode())
            time.sleep(0.01)
    finally:
        service.disks[0].write(0, node.encode() * 4096)

if __name__ == "__main__":
    node, url, *options = sys.argv[1:]
    show = lambda status: os.write(1, f"status {node} {status.is_owner} {status.owner}\\n".encode())
    lunkeep.serve(functools.partial(tick, node), url, options=options, on_status=show)
"""


@pytest.fixture(autouse=True)
def own_state(tmp_path, monkeypatch):
    monkeypatch.setenv("LUNKEEP_INITIATOR_STATE", str(tmp_path / "state"))


@pytest.fixture
def urls(lunkeep_target, lunkeep_target_factory):
    """Two disks of different targets."""
    return [lunkeep_target.disks[0].url, lunkeep_target_factory(8 << 20).disks[0].url]


def flags(tmp_path, node):
    state = ["--state", str(tmp_path / node), "--initiator-name", lunkeep.initiator_name(node)]
    return [*state, "--node", str(ord(node)), "--standby-timeout", "1"]


def wait_until(condition):
    deadline = time.monotonic() + 60
    while not (found := condition()):
        assert time.monotonic() < deadline
        time.sleep(0.01)
    return found


def descendants(pid):
    children = [int(it) for file in Path(f"/proc/{pid}/task").glob("*/children") for it in file.read_text().split()]
    return [it for child in children for it in [child, *descendants(child)]]


def command_line(pid):
    with contextlib.suppress(OSError):
        return Path(f"/proc/{pid}/cmdline").read_text()
    return ""


class Daemons:
    """Python programs that append to one file."""

    def __init__(self, directory, cleanup):
        self.directory = directory
        self.cleanup = cleanup
        self.output = cleanup.enter_context((directory / "output").open("ab"))

    def start(self, node, *arguments):
        environment = {**os.environ, "LUNKEEP_INITIATOR_STATE": str(self.directory / node)}
        process = subprocess.Popen([sys.executable, *arguments], stdout=self.output, env=environment)
        self.cleanup.enter_context(process)
        self.cleanup.callback(process.terminate)
        return process

    def ticker(self, node, url, *options):
        (self.directory / f"{node}.py").write_text(TICKER)
        return self.start(node, self.directory / f"{node}.py", node, url, *flags(self.directory, node), *options)

    def lines(self, *first):
        lines = map(str.split, (self.directory / "output").read_text().split("\n")[:-1])
        return [words for words in lines if words[: len(first)] == list(first)]


@pytest.fixture
def daemons(tmp_path, urls):
    with contextlib.ExitStack() as cleanup:
        yield Daemons(tmp_path, cleanup)


@pytest.mark.lunkeep(volatile_cache=16 << 20, block_size=4096)
def test_open_transfers_and_flushes_without_claim(lunkeep_target, lunkeep_disk):
    with lunkeep.open(lunkeep_disk.url) as disk:
        assert (disk.size, disk.block_size) == (64 << 20, 4096)
        disk.write(4096, bytearray(A))
        assert disk.read(0, 8192) == bytes(4096) + A
        assert lunkeep_disk.reservations().type is None
    with pytest.raises(lunkeep.DiskError, match="the disk is closed"):
        disk.read(0, 4096)
    lunkeep_target.power_cycle()
    assert lunkeep_disk.read(4096, 4096) == A


def test_invalid_write_changes_nothing(lunkeep_disk):
    with lunkeep.open(lunkeep_disk.url) as disk:
        for offset, data in [(disk.size - 1, b"ab"), (disk.size - (1 << 20), A * 257), (-4096, A)]:
            with pytest.raises(lunkeep.DiskError, match="Invalid argument; ") as failure:
                disk.write(offset, data)
            assert failure.value.errno == errno.EINVAL
    assert not lunkeep_disk.read().strip(b"\0")


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_threads_and_forks_share_disk(lunkeep_disk):
    def transfer(number):
        data = bytes([number]) * 4096
        for _ in range(20):
            disk.write(number * 4096, data)
            assert disk.read(number * 4096, 4096) == data

    with lunkeep.claim(lunkeep_disk.url) as claim:
        (disk,) = claim.disks
        transfer(0)
        if (child := os.fork()) == 0:
            code = 1
            try:
                for number in range(100, 110):
                    transfer(number)
                code = int(not claim.status.is_owner)
            finally:
                os._exit(code)
        # More threads than the export admits connections.
        with ThreadPoolExecutor(40) as pool:
            list(pool.map(transfer, range(40)))
        assert os.waitpid(child, 0)[1] == 0


def test_standby_refuses_io_until_it_owns_both_disks(urls, tmp_path):
    a = lunkeep.standby(*urls, options=flags(tmp_path, "a"))
    with a, lunkeep.standby(*urls, options=flags(tmp_path, "b")) as b:
        assert a.wait_until_owner() and a.status.lease < 1
        a.disks[0].write(0, A)
        a.disks[1].write(0, B)
        status = next(status for status in b.watch() if status.owner)
        assert status == lunkeep.Status(is_owner=False, owner=lunkeep.initiator_name("a"), is_reachable=True)
        assert status.lease == 0 and not b.wait_until_owner(0.01)
        for request in [lambda: b.read(0, 512), lambda: b.write(0, B), b.flush, lambda: b.disks]:
            with pytest.raises(lunkeep.NotOwnerError, match="does not own the disks yet"):
                request()
        a.close()
        assert b.wait_until_owner() and b.epoch > a.epoch
        assert [disk.read(0, 4096) for disk in b.disks] == [A, B]
        assert a.status.lease == 0
        with pytest.raises(lunkeep.NotOwnerError, match="the claim has ended"):
            a.write(0, B)


def test_lease_of_hung_claim_ends_before_successor_starts(lunkeep_disk, tmp_path):
    a, b = (lunkeep.standby(lunkeep_disk.url, options=flags(tmp_path, node)) for node in "ab")
    with b:
        assert a.wait_until_owner() and a.status.lease > 0
        a.pause()
        assert b.wait_until_owner() and a.status.lease == 0
        a.resume()
        with pytest.raises(lunkeep.NotOwnerError):
            a.write(0, A)
        with pytest.raises(lunkeep.NotOwnerError, match="the claim was lost"):
            a.close()


def test_status_shows_restart_of_target_as_pause(lunkeep_target, lunkeep_disk):
    with lunkeep.claim(lunkeep_disk.url) as claim:
        lunkeep_target.kill()
        unsure = next(status for status in claim.watch() if status.is_paused and not status.is_owner)
        assert unsure.lease == 0
        lunkeep_target.restart()
        assert next(status for status in claim.watch() if status.is_owner and not status.is_paused).is_reachable
        claim.write(0, A)


def test_failures_give_reason(lunkeep_disk, tmp_path):
    with pytest.raises(lunkeep.Error, match="exited with 2 .*\n.*not of the form"):
        lunkeep.standby("disk.img")
    with pytest.raises(TypeError, match="each as a string"):
        lunkeep.claim([lunkeep_disk.url])
    with pytest.raises(lunkeep.Error, match="given no disks"):
        lunkeep.Service()
    lunkeep_disk.claim("a")
    with pytest.raises(lunkeep.Error, match="exited with 7 .*\n.*held by"):
        lunkeep.claim(lunkeep_disk.url)


def test_passwords_are_in_no_command_line_or_exception(lunkeep_target_factory, tmp_path):
    urls = []
    for user in "uv":
        (tmp_path / user).write_text(SECRET + user)
        target = lunkeep_target_factory(options=["--chap-user", user, "--chap-secret-file", str(tmp_path / user)])
        urls.append(target.disks[0].url.replace("//", f"//{user}%{SECRET}{user}@"))
    with lunkeep.open(urls[0]) as disk, lunkeep.claim(*urls) as claim:
        lines = "".join(map(command_line, descendants(os.getpid())))
        assert "attach" in lines and "claim" in lines
        assert "hunter2" not in lines + repr(disk) + repr(claim) + claim.output
    for url in [urls[0].replace("2u@", "2x@"), urls[0] + "x", "iscsi://u:hunter2/iqn.2026-11.org:a/0", urls[0] + "\0"]:
        with pytest.raises(lunkeep.Error) as failure:
            lunkeep.claim(url)
        assert "hunter2" not in str(failure.value)


def test_service_gets_disks_by_position_and_name(lunkeep_target, urls):
    script = """
import lunkeep
service = lunkeep.Service()
print(*(disk.size >> 20 for disk in service.disks), service.disk("a-log").size >> 20, service.epoch)
service.disk("other")
"""
    run = lunkeep_target.run_initiator(
        "a", "claim", f"z={urls[0]}", f"a-log={urls[1]}", "--", sys.executable, "-c", script
    )
    assert run.stdout == "64 8 8 1\n" and "no disk 'other'; the disks are z, a_log" in run.stderr, run


def test_example_fails_over_and_back(daemons, lunkeep_target, urls):
    def wait_for_epoch(count):
        wait_until(lambda: len({words[1] for words in daemons.lines()}) == count)

    assert len(COUNTER.read_text().splitlines()) <= 20
    a = daemons.start("a", COUNTER, *urls)
    wait_for_epoch(1)
    claim = next(pid for pid in descendants(a.pid) if "\0claim\0" in command_line(pid))
    b = daemons.start("b", COUNTER, *urls)
    os.kill(claim, signal.SIGSTOP)
    wait_for_epoch(2)
    os.kill(claim, signal.SIGCONT)
    b.kill()
    wait_for_epoch(3)
    a.terminate()
    assert a.wait(60) == 0
    epochs = [int(words[1]) for words in daemons.lines()]
    counts = [int(words[3]) for words in daemons.lines()]
    assert epochs == sorted(epochs) and counts == sorted(set(counts))
    assert int.from_bytes(lunkeep_target.disks[0].read(0, 4096), "little") >= counts[-1]


@pytest.mark.parametrize("options", [[], ["--allow-overlap"]], ids=["default", "negative_control"])
def test_function_has_stopped_before_successor_starts(daemons, lunkeep_target, lunkeep_disk, options):
    daemons.ticker("a", lunkeep_disk.url, *options)
    wait_until(lambda: daemons.lines("a"))
    daemons.ticker("b", lunkeep_disk.url, *options)
    wait_until(lambda: daemons.lines("status", "b", "False", lunkeep.initiator_name("a")))
    lunkeep_target.isolate("a")
    wait_until(lambda: len(daemons.lines("b")) > 20)
    lunkeep_target.heal("a")
    wait_until(lambda: daemons.lines("status", "a", "False", lunkeep.initiator_name("b")))
    overlaps = float(daemons.lines("a")[-1][1]) > float(daemons.lines("b")[0][1])
    assert overlaps == bool(options)


@pytest.mark.parametrize("how", ["terminate", "terminate all", "kill"])
def test_stopped_daemon_closes_and_parks(daemons, lunkeep_target, lunkeep_disk, how):
    a = daemons.ticker("a", lunkeep_disk.url)
    wait_until(lambda: daemons.lines("a"))
    pids = list(descendants(a.pid))
    processes = list(map(pidfd_open, pids))
    for pid in pids if how == "terminate all" else []:
        os.kill(pid, signal.SIGTERM)
    a.kill() if how == "kill" else a.terminate()
    assert a.wait(60) == (-9 if how == "kill" else 0)
    for process in processes:
        assert select.select([process], [], [], 60)[0]
        os.close(process)
    assert lunkeep_disk.read(0, 4096) == A
    assert '"parked"' in lunkeep_target.run_initiator("b", "claim", lunkeep_disk.url, "--status", "--json").stdout


def test_daemon_with_a_helper_stops_cleanly(daemons, lunkeep_disk):
    helper = "    os.system('sleep 100 &')\n    try:"
    script = daemons.directory / "helped.py"
    script.write_text(TICKER.replace("    try:", helper))
    a = daemons.start("a", script, "a", lunkeep_disk.url)
    wait_until(lambda: daemons.lines("a"))
    a.terminate()
    assert a.wait(60) == 0


def test_claim_outlasts_sigterm_of_service_manager(lunkeep_disk):
    def ignores_sigterm(pid):
        ignored = Path(f"/proc/{pid}/status").read_text().split("SigIgn:")[1].split()[0]
        return int(ignored, 16) >> (signal.SIGTERM - 1) & 1

    with lunkeep.claim(lunkeep_disk.url) as claim:
        processes = [claim.pid, *descendants(claim.pid)]
        wait_until(lambda: all(ignores_sigterm(pid) for pid in processes if command_line(pid).startswith("/bin/sh")))
        for pid in processes:
            os.kill(pid, signal.SIGTERM)
        with pytest.raises(lunkeep.Error, match="seconds passed"):
            claim.wait(0.3)
        claim.write(0, A)
    assert lunkeep_disk.read(0, 4096) == A


def test_serve_ends_with_its_function(lunkeep_disk, capfd, tmp_path, monkeypatch):
    (tmp_path / "functions.py").write_text(f"""
def fail(service): raise ValueError("out of luck")
def write(service): service.disks[0].write(0, {A!r})
""")
    monkeypatch.setattr(sys, "path", [str(tmp_path), *sys.path])
    functions = importlib.import_module("functions")
    with pytest.raises(lunkeep.Error, match="exited with 1"):
        lunkeep.serve(functions.fail, lunkeep_disk.url)
    assert "ValueError: out of luck" in capfd.readouterr().err
    lunkeep.serve(functions.write, lunkeep_disk.url)
    assert lunkeep_disk.claim("b").read(0, 4096) == A


def test_standby_finds_unusable_function_at_once(lunkeep_disk, tmp_path):
    lunkeep_disk.claim("owner")
    with pytest.raises(lunkeep.Error, match="top level of a file"):
        lunkeep.serve(lambda service: None, lunkeep_disk.url)
    script = tmp_path / "unguarded.py"
    script.write_text(f"import lunkeep\ndef f(service): pass\nlunkeep.serve(f, {lunkeep_disk.url!r})")
    run = subprocess.run([sys.executable, script], capture_output=True, text=True, timeout=60, check=False)
    assert run.returncode == 1 and "put that call under `if __name__" in run.stderr, run


def test_serve_finds_function_of_package(lunkeep_disk, tmp_path):
    (tmp_path / "package").mkdir()
    (tmp_path / "package/content.py").write_text(f"BLOCK = {A!r}")
    (tmp_path / "package/__main__.py").write_text(f"""
import lunkeep
from .content import BLOCK
def f(service): service.disks[0].write(0, BLOCK)
if __name__ == "__main__": lunkeep.serve(f, {lunkeep_disk.url!r})
""")
    subprocess.run([sys.executable, "-m", "package"], cwd=tmp_path, timeout=60, check=True)
    assert lunkeep_disk.read(0, 4096) == A


def test_claim_that_is_left_open_is_parked_at_exit(lunkeep_disk):
    script = f"import lunkeep; lunkeep.claim({lunkeep_disk.url!r}).write(0, {A!r})"
    subprocess.run([sys.executable, "-W", "error", "-c", script], timeout=60, check=True)
    assert lunkeep_disk.claim("b").read(0, 4096) == A
