"""The checks that need two nodes. Each returns a sentence, or raises `Failed`, `Incomplete` or `Skipped`."""

from __future__ import annotations

from .check_bench import AREA, Bench, Failed, Incomplete, gist, names
from .check_evidence import CONFLICT, ILLEGAL_REQUEST, INVALID_OPCODE
from .node import Node, Result

# Seconds. A command that PREEMPT AND ABORT aborts may get no status (SAM-5 §5.6). When it times out, Linux resets
# the LUN, and fence_scsi fails if it meets the unit attention. So the victim waits until the check resets the LUN.
_COMMAND_TIMEOUT = 300


def read_keys(bench: Bench) -> str:
    bench.connect(*bench.nodes)
    # A cluster may be changing its registrations meanwhile.
    views = []
    for _ in range(3):
        first, second = ((bench.keys(node), bench.holder(node)) for node in bench.nodes)
        if first == second:
            return f"Both nodes see {_describe(*first)}."
        views.append((first, second))
    if any(view != views[0] for view in views):
        raise Incomplete("The registrations kept changing while the nodes read them.")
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
        bench.transfer(survivor, "Writing", "dd if=/run/marker of=$DISK bs=256K oflag=direct status=none")

    def marked() -> bool:
        bench.transfer(
            survivor, "Reading", f"dd if=$DISK of=/run/read bs=256K count={AREA >> 18} iflag=direct status=none"
        )
        return bench.same(survivor, "/run/marker", "/run/read")

    for node in bench.nodes:
        joined = bench.attempt(node, "fence_scsi --action=on", fence("on", node))
        if joined.code or bench.key(node) not in bench.keys(node) or bench.holder(node) is None:
            _join_directly(bench, node)
            raise Incomplete(f"fence_scsi failed on {node.name}, although sg_persist works: {gist(joined.output)}.")
    bench.run(victim, "Setting a timeout", f"echo {_COMMAND_TIMEOUT} >/sys/block/${{DISK##*/}}/device/timeout")
    bench.start_load("write")
    bench.run(survivor, "Making test data", f"head -c {AREA} /dev/urandom >/run/marker")

    # The control: until it is fenced, the victim overwrites the survivor's data.
    mark()
    bench.advance_load("before the fence")
    if marked():
        raise Failed(f"{survivor.name} does not see what {victim.name} writes.")

    fenced = bench.attempt(survivor, "fence_scsi --action=off", fence("off", victim))
    if bench.key(victim) in bench.keys(survivor):
        _fence_directly(bench, survivor, victim)
        raise Incomplete(f"fence_scsi did not fence {victim.name}, although sg_persist does: {gist(fenced.output)}.")
    if fenced.code:
        raise Incomplete(f"fence_scsi removed the key of {victim.name}, and then failed: {gist(fenced.output)}.")
    mark()
    # This makes Linux repeat the writes that got no status.
    bench.run(victim, "Resetting the LUN", "sg_reset --device --no-escalate $DISK")
    # Answers from before the fence may still be on their way, so only the data and a new write are proof.
    bench.advance_load("after the fence", may_fail=True)
    bench.stop_load()
    if not marked():
        raise Failed(f"A write of {victim.name} changed the LUN after fence_scsi had fenced it.")
    _expect(_write(bench, victim), True, f"A write by the fenced {victim.name}")
    return f"fence_scsi fenced {victim.name} while it was writing. Its later writes failed, and none reached the LUN."


def _join_directly(bench: Bench, node: Node) -> None:
    """Fail if the target refuses what `fence_scsi --action=on` sends. That program does not report the answers."""
    key = bench.key(node)
    _expect(bench.reserve_out(node, "register-ignore", 0, key), False, f"sg_persist --register-ignore on {node.name}")
    if bench.holder(node) is None:
        _expect(bench.reserve_out(node, "reserve", key), False, f"sg_persist --reserve on {node.name}")
    keys, holder = bench.keys(node), bench.holder(node)
    if key not in keys or holder is None:
        raise Failed(f"After it registered {names([key])} and reserved, {node.name} sees {_describe(keys, holder)}.")


def _fence_directly(bench: Bench, survivor: Node, victim: Node) -> None:
    """Fail if the target refuses what `fence_scsi --action=off` sends."""
    result = bench.reserve_out(survivor, "preempt-abort", bench.key(survivor), bench.key(victim))
    if result.code in (ILLEGAL_REQUEST, INVALID_OPCODE):
        raise Failed("The target does not support PREEMPT AND ABORT, so fence_scsi cannot fence a node.")
    # If the key is gone, a conflict only means that the command of fence_scsi took effect late.
    if bench.key(victim) in bench.keys(survivor):
        _expect(result, False, f"sg_persist --preempt-abort on {survivor.name}")
        raise Failed(f"The key of {victim.name} is still registered after PREEMPT AND ABORT.")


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
