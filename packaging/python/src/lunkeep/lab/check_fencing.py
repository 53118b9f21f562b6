"""The checks that need two nodes. Each returns a sentence, or raises `Failed` or `Skipped`."""

from __future__ import annotations

from .check_bench import (
    AREA,
    CONFLICT,
    ILLEGAL_REQUEST,
    INVALID_OPCODE,
    Bench,
    Failed,
    gist,
    names,
)
from .node import Node, Result

# Seconds. A command that PREEMPT AND ABORT aborts may get no status (SAM-5 §5.6), and Linux would wait 30 for it.
_COMMAND_TIMEOUT = 10


def read_keys(bench: Bench) -> str:
    bench.connect(*bench.nodes)
    # A cluster may be changing its registrations meanwhile.
    for _ in range(3):
        first, second = ((bench.keys(node), bench.holder(node)) for node in bench.nodes)
        if first == second:
            return f"Both nodes see {_describe(*first)}."
    raise Failed(f"One node sees {_describe(*first)}, but the other sees {_describe(*second)}.")


def sg_persist(bench: Bench) -> str:
    one, two = _prepare(bench)
    key = bench.key

    def send(node: Node, action: str, own: int, other: int = 0, *, conflicts: bool = False) -> None:
        _expect(bench.reserve_out(node, action, own, other), conflicts, f"sg_persist --{action} on {node.name}")

    def write(node: Node, state: str, *, conflicts: bool = False) -> None:
        _expect(_write(bench, node), conflicts, f"A write by {node.name}, {state},")

    def sees(node: Node, moment: str, keys: list[int], holder: int | None) -> None:
        if (found := (bench.keys(node), bench.holder(node))) != (keys, holder):
            raise Failed(f"{moment}, {node.name} sees {_describe(*found)} instead of {_describe(keys, holder)}.")

    send(one, "register", 0, key(one))
    send(one, "reserve", key(one))
    write(one, "which holds the reservation")
    write(two, "which is not registered", conflicts=True)
    send(two, "register", 0, key(two))
    sees(two, "After REGISTER and RESERVE", [key(one), key(two)], key(one))
    write(two, "which is registered")
    send(two, "reserve", key(two), conflicts=True)
    send(two, "preempt", key(two), key(one))
    sees(one, "After PREEMPT", [key(two)], key(two))
    write(one, "which was preempted", conflicts=True)
    send(two, "release", key(two))
    write(one, "after the release")
    return "Two nodes registered, reserved, preempted and released, and only registered nodes could write meanwhile."


def fence_scsi(bench: Bench) -> str:
    victim, survivor = _prepare(bench)

    def fence(action: str, node: Node) -> str:
        return f"fence_scsi --devices=$DISK --plug={node.name} --key={bench.key(node):x} --action={action}"

    def mark() -> None:
        bench.run(survivor, "Writing", "dd if=/run/marker of=$DISK bs=256K oflag=direct status=none")

    def marked() -> bool:
        bench.run(survivor, "Reading", f"dd if=$DISK of=/run/read bs=256K count={AREA >> 18} iflag=direct status=none")
        return not bench.attempt(survivor, "cmp", "cmp -s /run/marker /run/read").code

    for node in bench.nodes:
        bench.run(node, "fence_scsi --action=on", fence("on", node))
    bench.run(victim, "Setting a timeout", f"echo {_COMMAND_TIMEOUT} >/sys/block/${{DISK##*/}}/device/timeout")
    bench.start_load("write")
    bench.run(survivor, "Making test data", f"head -c {AREA} /dev/urandom >/run/marker")

    # The control: until it is fenced, the victim overwrites the survivor's data.
    mark()
    goal = bench.counts().good + 50
    if bench.wait_for_load(lambda now: now.good > goal or now.failed, f"No write of {victim.name} ended").failed:
        raise Failed(f"Writes of {victim.name} failed before it was fenced.")
    if marked():
        raise Failed(f"{survivor.name} does not see what {victim.name} writes.")

    fenced = bench.attempt(survivor, "fence_scsi --action=off", fence("off", victim))
    if fenced.code:
        # fence_scsi does not say what the target answered.
        direct = bench.reserve_out(survivor, "preempt-abort", bench.key(survivor), bench.key(victim))
        if direct.code in (ILLEGAL_REQUEST, INVALID_OPCODE):
            raise Failed("The target does not support PREEMPT AND ABORT, so fence_scsi cannot fence a node.")
        raise Failed(f"fence_scsi could not fence {victim.name}: {gist(fenced.output)}.")
    mark()
    # Answers from before the fence may still be on their way, so only the data and a new write are proof.
    before = bench.counts()
    bench.wait_for_load(lambda now: sum(now) > sum(before) + 50, f"No write of the fenced {victim.name} ended")
    bench.stop_load()
    if not marked():
        raise Failed(f"A write of {victim.name} changed the LUN after fence_scsi had fenced it.")
    _expect(_write(bench, victim), True, f"A write by the fenced {victim.name}")
    return f"fence_scsi fenced {victim.name} while it was writing. Its later writes failed, and none reached the LUN."


def _prepare(bench: Bench) -> tuple[Node, Node]:
    bench.require_writing()
    bench.connect(*bench.nodes)
    bench.keys(bench.second)  # Skips the check on a target without reservations.
    return bench.first, bench.second


def _write(bench: Bench, node: Node) -> Result:
    """WRITE(10) of block 0. Unlike dd, sg_raw tells a conflict from other errors."""
    return bench.scsi(node, f"sg_raw -s {bench.connect(node).block_size} -i /dev/zero $DISK 2a 0 0 0 0 0 0 0 1 0")


def _expect(result: Result, conflicts: bool, what: str) -> None:
    if result.code != (CONFLICT if conflicts else 0):
        found = f"failed ({gist(result.output)})" if result.code else "succeeded"
        raise Failed(f"{what} {found}, but should {'get RESERVATION CONFLICT' if conflicts else 'succeed'}.")


def _describe(keys: list[int], holder: int | None) -> str:
    return f"{names(keys)} and {'no reservation' if holder is None else f'a reservation with key {holder:#x}'}"
