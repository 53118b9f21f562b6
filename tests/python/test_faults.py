"""Tests of power cuts, command faults and isolation."""

import os
from concurrent.futures import ThreadPoolExecutor

import lunkeep
import pytest

A, B, ZEROS = b"a" * 4096, b"b" * 4096, bytes(4096)
NO_LEASE = "--allow-overlap"  # Otherwise each claim waits for the lease of the killed one.
CACHE = 16 << 20


def read(disk, node, block, url=None, timeout="30"):
    """Returns the exit code of reading one block."""
    flags = [
        "--offset",
        str(block * 512),
        "--length",
        "512",
        "-o",
        "-",
        "--timeout",
        timeout,
        "--path-timeout",
        timeout,
    ]
    return disk.target.run_initiator(node, "read", url or disk.url, *flags).returncode


@pytest.mark.parametrize("format", ["raw", "vhdx"])
def test_power_cut_loses_only_unflushed_writes(lunkeep_target_factory, format):
    target = lunkeep_target_factory(8 << 20, format=format, volatile_cache=CACHE)
    disks = [target.disks[0], target.add_disk(8 << 20), target.add_disk(8 << 20, volatile_cache=None)]
    target.restart()
    for disk in disks:
        a = disk.claim("a", NO_LEASE)
        a.write(0, A)
        a.flush()
        a.write(4096, A, fua=True)
        a.write(8192, A)
        a.write(0, B)
        a.kill()
    target.power_cycle()
    contents = [disk.claim("a", NO_LEASE).read(0, 12288) for disk in disks]
    assert contents == [A + A + ZEROS, A + A + ZEROS, B + A + A]


@pytest.mark.lunkeep(volatile_cache=CACHE, block_size=4096)
def test_seed_repeats_partial_loss(lunkeep_target, lunkeep_disk):
    def survivors(seed):
        a = lunkeep_disk.claim("a", NO_LEASE)
        a.write(0, ZEROS * 64, fua=True)
        a.write(0, A * 64)
        a.kill()
        lunkeep_target.power_cycle(probability=0.5, seed=seed)
        return [block for block in range(64) if lunkeep_disk.read(block * 4096, 4096) == A]

    first = survivors(1)
    assert 16 < len(first) < 48
    assert survivors(1) == first != survivors(2)


@pytest.mark.lunkeep(volatile_cache=CACHE)
def test_surviving_claim_replays_lost_writes(lunkeep_target, lunkeep_disk):
    a, data = lunkeep_disk.claim("a"), os.urandom(1 << 20)
    a.write(0, data)
    a.pause()
    lunkeep_target.power_cycle()
    assert lunkeep_disk.read(0, len(data)) == bytes(len(data))
    a.resume()
    a.flush()
    assert lunkeep_disk.read(0, len(data)) == data


@pytest.mark.parametrize(("effect", "keys"), [("lose-answer", [0xA1]), ("drop", [])])
def test_unanswered_registration(lunkeep_target, lunkeep_disk, effect, keys):
    # The first PERSISTENT RESERVE OUT only gets the new session's unit attention.
    fault = lunkeep_disk.inject(effect, operation="0x5f", after=1)
    a = lunkeep_target.start_initiator("a", "pr", "register", lunkeep_disk.url, "--key", "a1", "--timeout", "4")
    lunkeep_target.wait_for_fault(fault)
    assert a.wait() == 5 and "timed out" in a.output
    assert [r.key for r in lunkeep_disk.reservations().registrations] == keys


@pytest.mark.parametrize("operation", ["read", "write"])
def test_corruption_hits_selected_blocks(lunkeep_disk, operation):
    def damaged(data):
        return [block for block in range(8) if data[block * 512 :][:512] != A[:512]]

    a = lunkeep_disk.claim("a")
    lunkeep_disk.inject("corrupt", operation=operation, blocks=range(2, 4))
    a.write(0, A)
    assert damaged(a.read(0, 4096)) == [2, 3]
    assert damaged(lunkeep_disk.read(0, 4096)) == ([2, 3] if operation == "write" else [])


def test_bad_block(lunkeep_disk):
    lunkeep_disk.inject("error", answer="3/11/00", blocks=7)
    assert [read(lunkeep_disk, "a", block) for block in (6, 7, 8)] == [0, 5, 0]
    for blocks in [range(0), range(0, 8, 2)]:
        with pytest.raises(lunkeep.Error, match="not a run of blocks"):
            lunkeep_disk.inject("drop", blocks=blocks)


@pytest.mark.lunkeep(portals=2)
def test_fault_on_one_portal(lunkeep_target, lunkeep_disk):
    lunkeep_disk.inject("error", answer="3/11/00", operation="read", portal=lunkeep_target.portals[1])
    assert [read(lunkeep_disk, "a", 0, url) for url in lunkeep_disk.urls] == [0, 5]


def test_fault_on_one_session(lunkeep_target, lunkeep_disk):
    a, b = (lunkeep_disk.claim(node, "--mode", "shared") for node in "ab")
    (session,) = lunkeep_target.sessions("a")
    others = set(lunkeep_target.sessions()) - {session}
    lunkeep_disk.inject("error", answer="3/11/00", operation="read", session=session)
    with pytest.raises(lunkeep.Error, match="Input/output error"):
        a.read(0, 4096)
    assert b.read(0, 4096) == ZEROS
    lunkeep_target.disconnect("a")
    a.wait_for("confirmed")
    assert a.read(0, 4096) == ZEROS
    assert set(lunkeep_target.sessions("b")) == others


def test_seed_repeats_random_faults(lunkeep_target, lunkeep_disk):
    a = lunkeep_disk.claim("a")

    def hits(seed):
        fault = lunkeep_disk.inject("corrupt", operation="read", probability=0.5, seed=seed)
        found = [attempt for attempt in range(64) if a.read(0, 4096) != ZEROS]
        lunkeep_target.wait_for_fault(fault, times=len(found), timeout=0)
        with pytest.raises(lunkeep.Error, match=f"has affected {len(found)} of 65"):
            lunkeep_target.wait_for_fault(fault, times=65, timeout=0)
        lunkeep_target.remove_fault(fault)
        return found

    first = hits(1)
    assert 16 < len(first) < 48
    assert hits(1) == first != hits(2)


def test_isolated_owner_is_fenced(lunkeep_target, lunkeep_disk):
    a, b = (lunkeep_disk.claim(node, "--standby", "--patience", "100") for node in "ab")
    lunkeep_target.isolate("a")
    with ThreadPoolExecutor() as pool:
        late = pool.submit(a.write, 0, A)
        b.wait_for("claimed")
        b.write(0, B)
        lunkeep_target.heal("a")
        with pytest.raises(lunkeep.Error):
            late.result()
    assert a.wait() == 10
    assert lunkeep_disk.read(0, 4096) == B


@pytest.mark.lunkeep(portals=2)
def test_isolation_lasts_until_healed(lunkeep_target, lunkeep_disk):
    first, second = lunkeep_disk.urls
    lunkeep_target.isolate("a")
    lunkeep_target.isolate("b", portal=lunkeep_target.portals[1])
    assert [read(lunkeep_disk, "a", 0, first, timeout="1"), read(lunkeep_disk, "b", 0, first)] == [3, 0]
    lunkeep_target.heal("a")
    assert [read(lunkeep_disk, "a", 0, second), read(lunkeep_disk, "b", 0, second, timeout="1")] == [0, 3]
    lunkeep_target.heal()
    assert read(lunkeep_disk, "b", 0, second) == 0


def test_stop_lets_isolated_node_leave():
    with lunkeep.Target() as target:
        a = target.disks[0].claim("a")
        target.isolate("a")
    assert a.returncode == 0
