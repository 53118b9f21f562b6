"""A claim in the background: its disks and its state."""

from __future__ import annotations

import os
from collections.abc import Iterator
from typing import Any

from ._device import BlockDevice
from ._nbd import Export, NotOwnerError
from ._process import TIMEOUT, Process, poll
from ._programs import Error
from ._status import Status, Watcher


class Claim(Process):
    """A `lunkeep-initiator claim` in the background. Unless it owns the disks, I/O raises `NotOwnerError`."""

    _status_socket = ""
    _io_timeout: float | None = None
    _disks: tuple[BlockDevice, ...] = ()
    _watcher: Watcher | None = None

    def __enter__(self) -> Claim:  # noqa: PYI034 (typing.Self needs Python 3.11)
        return self

    def __exit__(self, _: object, error: object, __: object) -> None:
        if error is None:
            self.close()
        else:
            self._leave()

    @property
    def disks(self) -> tuple[BlockDevice, ...]:
        """In the order of the URLs."""
        if not self._disks:
            self._disks = tuple(self._device(disk["name"], disk["socket"]) for disk in self._grant()["disks"])
        return self._disks

    @property
    def epoch(self) -> int:
        """Higher for each later claim."""
        return int(self._grant()["epoch"])

    @property
    def status(self) -> Status:
        """The state now."""
        return self._watch().status

    def watch(self) -> Iterator[Status]:
        """Yield the status now and after each change, until the claim ends."""
        return self._watch().watch()

    def wait_until_owner(self, timeout: float | None = None) -> bool:
        """Wait until this node owns the disks, and return False if `timeout` seconds pass first."""
        watcher = self._watch()
        is_owner = watcher.wait_for(lambda status: status.is_owner, timeout).is_owner
        if not is_owner and not watcher.has_ended:
            return False
        self._wait_until(lambda: self._find("claimed"), "claiming the LUN", TIMEOUT)
        if not is_owner:
            raise NotOwnerError(f"{self._description}: the claim has ended\n{self._messages()}".rstrip())
        return True

    def read(self, offset: int, length: int) -> bytes:
        """Read from the first disk as this node."""
        return self.disks[0]._export.read(offset, length)

    def write(self, offset: int, data: bytes, *, fua: bool = False) -> None:
        """Write to the first disk as this node. The data is durable only with `fua`, or after `flush`."""
        self.disks[0]._export.write(offset, data, fua=fua)

    def flush(self) -> None:
        """Make the completed writes to all disks durable, as fsync does."""
        for disk in self.disks:
            # Closing a disk's file ends neither the claim nor its I/O.
            file = disk.reopen() if disk.closed else disk
            file.flush()

    def close(self) -> None:
        """Flush and park the disks, or stop standing by. Raises `NotOwnerError` if the claim had been lost."""
        if self._leave():
            self._check_exit(NotOwnerError if self._loss() else Error)

    def _leave(self) -> bool:
        """Return whether this call has ended a claim that was granted."""
        if self._last_output is not None:
            return False
        if self._watcher:
            self._watcher.end()  # Other threads must see the lease end before a successor can start.
        is_serving = self._find("claimed") is not None
        self._finish(is_serving=is_serving)
        return is_serving

    def _loss(self) -> dict[str, Any] | None:
        return self._find("lost", "writes_lost")

    def _find(self, *names: str) -> dict[str, Any] | None:
        return next((event for event in self.events if event["event"] in names), None)

    def _grant(self) -> dict[str, Any]:
        if claimed := self._find("claimed"):
            return claimed
        if self.returncode is None:
            raise NotOwnerError(f"node {self.node}: it does not own the disks yet; call wait_until_owner() first")
        raise NotOwnerError(f"node {self.node}: it has ended without owning the disks\n{self.output}".rstrip())

    def _device(self, name: str, path: str) -> BlockDevice:
        name = f"node {self.node}: disk {name}"
        return BlockDevice(Export(path, name, is_claimed=True, log=self._messages, timeout=self._io_timeout))

    def _watch(self) -> Watcher:
        if self._watcher is None or self._watcher.pid != os.getpid():
            poll(lambda: os.path.exists(self._status_socket) or self.returncode, TIMEOUT)
            watcher = Watcher(self._status_socket)
            # Without an event it has not logged in, and sends no status yet.
            watcher.wait_for(lambda _: True, TIMEOUT if self.events else 0)
            self._watcher = watcher
        return self._watcher
