"""What the checks share: two nodes and a LUN, the guard against writing, and the cleanup."""

from __future__ import annotations

import contextlib
import re
import secrets
import shlex
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from .. import Error
from .builder import resource
from .node import Job, Node, Result
from .url import Url

AREA = 1 << 20
"""Bytes at the start of the LUN that raw reads and writes use."""

# Exit codes of sg3_utils(8).
ILLEGAL_REQUEST, _UNIT_ATTENTION, INVALID_OPCODE, CONFLICT = 5, 6, 9, 24

_SLACK = 90  # Seconds that a step may take in an emulated guest on a busy host, apart from waiting for the target.
_LOAD = "/run/check-load"
_KEY_PREFIX = 0x1AB
_CLEAR = "On a spare LUN, `lunkeep-initiator pr register` and then `pr clear` remove all registrations."


class Failed(Exception):
    """The target failed a check. The message is a sentence."""


class Skipped(Exception):
    """A check does not apply. The message is a sentence."""


class Counts(NamedTuple):
    """The requests of the load so far."""

    good: int
    failed: int
    wrong: int


@dataclass(frozen=True)
class Disk:
    """What Linux has learnt about the LUN."""

    size: int
    block_size: int
    read_only: bool
    model: str


def gist(output: str) -> str:
    """Return the end of a program's output as part of a sentence."""
    lines = [" ".join(line.split()) for line in output.splitlines() if line.strip()]
    return "; ".join(lines[-2:]).rstrip(".") or "no message"


class Bench:
    """Runs the steps of checks. Once `stop` is set, every step outside the cleanup raises `Error`."""

    def __init__(self, nodes: Sequence[Node], url: Url, destructive: bool, timeout: int, stop: threading.Event) -> None:
        self.first, self.second = self.nodes = nodes
        self.url = url
        self.destructive = destructive
        self.timeout = timeout
        self.mounted = False
        """Whether the cleanup has to unmount /mnt on the first node."""
        self._stop = stop
        self._cleaning = False
        self._disk: Disk | None = None
        self._readable = False
        self._used: set[Node] = set()
        self._load: Job | None = None
        self._registered = False
        self._gave_up = False
        # Random, so that no key of another initiator or another run is taken for ours. The third is for the cleanup.
        base = _KEY_PREFIX << 40 | secrets.randbits(32) << 8
        self._keys = [base + 1, base + 2, base + 3]

    def attempt(self, node: Node, what: str, script: str) -> Result:
        """Run a script that may fail. `what` is the subject of the sentence if it hangs."""
        limit = self.timeout + _SLACK
        with self._step(node, lambda _: f"{what} on {node.name} did not end within {limit} seconds."):
            return node.run(script, limit)

    def run(self, node: Node, what: str, script: str) -> str:
        """Run a script that must succeed, and return its output."""
        result = self.attempt(node, what, script)
        if result.code:
            raise Failed(f"{what} failed on {node.name}: {gist(result.output)}.")
        return result.output

    @contextlib.contextmanager
    def _step(self, node: Node, explain: Callable[[Error], str]) -> Iterator[None]:
        if self._stop.is_set() and not self._cleaning:
            raise Error("interrupted")
        try:
            yield
        except Error as error:
            # A node that has stopped is not the target's fault, and raises again.
            node.run("true")
            raise Failed(explain(error)) from None

    def login(self, node: Node, url: Url | None = None, *, digests: bool = False) -> None:
        """Replace the node's session with a new one. It prefers `digests`, or else accepts them."""
        self.logout(node)
        url = url or self.url
        settings = {
            "node.conn[0].timeo.noop_out_timeout": str(self.timeout),
            "node.session.timeo.replacement_timeout": str(self.timeout),
        }
        for key, given in (("HeaderDigest", url.header_digest), ("DataDigest", url.data_digest)):
            if not given:
                settings[f"node.conn[0].iscsi.{key}"] = "CRC32C,None" if digests else "None,CRC32C"

        def explain(error: Error) -> str:
            # The error of a login that hangs quotes its script, which has the secrets.
            reason = str(error).partition(f"cannot log in to {self.url}: ")[2] or "it did not end"
            if found := re.search(r"initiator reported error \((.*)\)", reason):
                reason = f"open-iscsi reports error {found[1]}"
                if found[1].startswith("24 "):
                    reason += ". Check the URL's CHAP account, and allow this name or give --initiator-name"
            return f"The login of {node.initiator} failed: {gist(reason)}."

        self.run(node, "dmesg", "dmesg --clear")
        with self._step(node, explain):
            # A login that fails may leave a record or a session too.
            self._used.add(node)
            # A manual scan leaves the other LUNs alone.
            node.login(url, {**settings, "node.session.scan": "manual"})

    def logout(self, node: Node) -> None:
        if node in self._used:
            with self._step(node, lambda error: f"The logout of {node.name} failed: {gist(str(error))}."):
                node.logout()
            self._used.remove(node)

    def connect(self, *nodes: Node) -> Disk:
        """Log in those of the nodes that have no session."""
        for node in nodes:
            if not node.disk:
                self.login(node)
        if not self._disk:
            files = "size queue/logical_block_size ro device/vendor device/model device/rev"
            text = self.run(nodes[0], "Reading sysfs", f"cd /sys/block/${{DISK##*/}}; cat {files}")
            sectors, block_size, read_only, *model = text.split()
            self._disk = Disk(int(sectors) * 512, int(block_size), read_only == "1", " ".join(model))
        return self._disk

    def scsi(self, node: Node, command: str) -> Result:
        """Run a program of sg3_utils, and repeat it after each unit attention."""
        script = f"""
            for _ in {{1..16}}; do
                out=$({command} 2>&1) && code=0 || code=$?
                ((code == {_UNIT_ATTENTION})) || break
            done
            echo "$out"
            exit $code"""
        return self.attempt(node, command.split()[0], script)

    def require_reading(self) -> None:
        """Skip the check if the first node is not meant to read."""
        disk = self.connect(self.first)
        if disk.size < AREA:
            raise Skipped("The LUN is smaller than 1 MiB.")
        if not self._readable:
            read = f"sg_raw --readonly -r {disk.block_size} -o /dev/null $DISK 28 0 0 0 0 0 0 0 1 0"
            self._readable = self.scsi(self.first, read).code != CONFLICT
        if not self._readable:
            raise Skipped("Another initiator's reservation forbids reading.")

    def may_write(self) -> bool:
        """Whether the check may write. Raises `Error` if it could, but the LUN is in use."""
        if not self.destructive or self.connect(self.first).read_only:
            return False
        try:
            keys = self.keys(self.first)
        except Skipped:
            return True
        except Failed as failure:
            raise Error(f"refusing to write, because the LUN may be in use. {failure}") from None
        if keys and all(key >> 40 == _KEY_PREFIX for key in keys):
            raise Error(f"refusing to write: another or a killed run has registered {names(keys)}\n{_CLEAR}")
        if keys:
            raise Error(
                f"refusing to write to a LUN on which other initiators have registered ({names(keys)})\n"
                "Use a spare LUN, or leave out --destructive."
            )
        return True

    def require_writing(self) -> None:
        """Skip the check unless it may write."""
        if not self.may_write():
            raise Skipped(
                "The LUN is read-only." if self.destructive else "This check writes, and needs --destructive."
            )
        self.require_reading()

    def reserve_in(self, node: Node, action: str) -> str:
        result = self.scsi(node, f"sg_persist --no-inquiry --readonly --in --{action} $DISK")
        if result.code in (INVALID_OPCODE, ILLEGAL_REQUEST) and action == "read-keys":
            raise Skipped("The target does not offer persistent reservations.")
        if result.code:
            raise Failed(f"sg_persist --{action} failed on {node.name}: {gist(result.output)}.")
        return result.output

    def keys(self, node: Node) -> list[int]:
        """The registered keys, sorted."""
        found = re.findall(r"^\s+0x([0-9a-f]+)$", self.reserve_in(node, "read-keys"), re.MULTILINE)
        return sorted(int(key, 16) for key in found)

    def holder(self, node: Node) -> int | None:
        """The key of the reservation, if there is one."""
        found = re.search(r"Key=0x([0-9a-f]+)", self.reserve_in(node, "read-reservation"))
        return int(found[1], 16) if found else None

    def key(self, node: Node) -> int:
        """The node's key. Whoever asks may register it, so the cleanup will look for it."""
        self._registered = True
        return self._keys[node is self.second]

    def reserve_out(self, node: Node, action: str, key: int = 0, action_key: int = 0) -> Result:
        """Send PERSISTENT RESERVE OUT, for the type that fence_scsi uses: Write Exclusive - Registrants Only."""
        kind = "" if action.startswith("register") else " --prout-type=5"
        options = f"--{action} --param-rk={key:x} --param-sark={action_key:x}{kind}"
        return self.scsi(node, f"sg_persist --no-inquiry --out {options} $DISK")

    def start_load(self, mode: str) -> None:
        """Start check_load.py on the first node."""
        program = shlex.quote(resource("check_load.py").decode())
        self.run(self.first, "Preparing the load", f"rm -f {_LOAD}.stop; echo 0 0 0 >{_LOAD}")
        self._load = self.first.start(f"exec python3 -IS -c {program} $DISK {mode} {AREA} {_LOAD}")

    def counts(self) -> Counts:
        return Counts(*map(int, self.run(self.first, "Reading the load's status", f'echo "$(<{_LOAD})"').split()))

    def wait_for_load(self, done: Callable[[Counts], object], otherwise: str) -> Counts:
        """Wait until the counts are `done`. `otherwise` begins the sentence for a timeout."""
        limit = self.timeout + _SLACK
        deadline = time.monotonic() + limit
        while not done(counts := self.counts()):
            if time.monotonic() > deadline:
                raise Failed(f"{otherwise} within {limit} seconds.")
            time.sleep(0.2)
        return counts

    def stop_load(self) -> Counts:
        """Wait until the load has no request in flight."""
        self.run(self.first, "Stopping the load", f": >{_LOAD}.stop")
        with self._step(self.first, lambda _: f"Requests of {self.first.name} never ended."):
            if self._load:
                self._load.wait(self.timeout + _SLACK)
        self._load = None
        return self.counts()

    def kernel_log(self) -> str:
        """The start of what each kernel has logged since its last login."""
        logs = ((node, node.run("dmesg --notime").output) for node in self.nodes if node in self._used)
        return "\n".join(f"{node.name}: {line}" for node, log in logs for line in log.splitlines()[:60])

    def clean_up(self, *, reconnect: bool) -> None:
        """Undo what a check has left, however it ended. With `reconnect`, the next check gets new sessions."""
        self._cleaning = True
        try:
            if self._load:
                with contextlib.suppress(Failed):
                    self.stop_load()
            if self._registered and not self._gave_up:
                self._unregister()
            if self.mounted:
                with contextlib.suppress(Failed):
                    self.attempt(self.first, "umount", "umount /mnt")
                self.mounted = False
            for node in self.nodes if reconnect else ():
                with contextlib.suppress(Failed):
                    self.logout(node)
        finally:
            self._cleaning = False

    @property
    def leftovers(self) -> str | None:
        """Says which keys may still be registered, if any."""
        if not self._registered:
            return None
        return f"the LUN may still have this run's keys, {self._keys[0]:#x} to {self._keys[-1]:#x}\n{_CLEAR}"

    def _unregister(self) -> None:
        # A session may have died with the check, so the second try makes a new one.
        for node, fresh in ((self.first, False), (self.second, True)):
            with contextlib.suppress(Failed, Skipped):
                if fresh:
                    self.login(node)
                if self._remove_keys(node):
                    self._registered = False
                    return
        self._gave_up = True
        raise Error(self.leftovers)

    def _remove_keys(self, node: Node) -> bool:
        def left() -> set[int]:
            return set(self.keys(node)) & set(self._keys)

        for each in self.nodes:
            if each.disk:
                self.reserve_out(each, "register-ignore")
        if not (keys := left()):
            return True
        # These belong to sessions that have ended. CLEAR would also remove whoever has registered meanwhile.
        own = self._keys[-1]
        self.reserve_out(node, "register-ignore", 0, own)
        for key in keys:
            self.reserve_out(node, "preempt", own, key)
        self.reserve_out(node, "register-ignore")
        return not left()


def names(keys: Sequence[int]) -> str:
    """Name keys in a sentence."""
    return f"key{'s' * (len(keys) > 1)} {', '.join(map(hex, keys))}" if keys else "no keys"
