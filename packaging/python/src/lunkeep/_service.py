"""The disks of a program that runs under `claim`, `lock`, `attach` or the node daemon."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator

from ._device import BlockDevice
from ._nbd import Export
from ._process import TIMEOUT
from ._programs import Error
from ._status import Status, Watcher


class Service:
    """What this process has been given by the lunkeep-initiator that runs it."""

    def __init__(self) -> None:
        if "NBD_SOCKET" not in os.environ:
            raise Error("this program was given no disks; run it with `lunkeep-initiator claim URL -- PROGRAM`")
        paths = {name: os.environ.get(f"NBD_SOCKET_{name}") for name in os.environ.get("LUNKEEP_LUNS", "").split()}
        epoch = os.environ.get("LUNKEEP_EPOCH")
        self._status_socket = os.environ.get("LUNKEEP_STATUS_SOCKET")
        # `lock` and `attach` set only NBD_SOCKET. LUNKEEP_LUNS may be that of a claim around them.
        if next(iter(paths.values()), None) != os.environ["NBD_SOCKET"]:
            paths = {"0": os.environ["NBD_SOCKET"]}
            epoch = None
        self._named = {
            name: BlockDevice(Export(path or "", f"disk {name.lower()}", is_claimed=epoch is not None))
            for name, path in paths.items()
        }
        self._watcher: Watcher | None = None
        self.disks = tuple(self._named.values())
        """In the order of the URLs, or of the group's LUNs."""
        self.epoch = None if epoch is None else int(epoch)
        """Higher for each later claim. None under `attach`, `lock` and `claim --early`."""

    def disk(self, name: str) -> BlockDevice:
        """Return the disk with this name in the group, or in `claim NAME=URL`."""
        if found := self._named.get(re.sub("[^A-Z0-9]", "_", name.upper())):
            return found
        raise Error(f"there is no disk {name!r}; the disks are {', '.join(self._named).lower()}")

    @property
    def status(self) -> Status:
        """The state of the claim. Needs `lunkeep.serve` or `claim --status-socket`."""
        return self._watch().status

    def watch(self) -> Iterator[Status]:
        """Yield the status now and after each change, until the claim ends."""
        return self._watch().watch()

    def _watch(self) -> Watcher:
        if self._status_socket is None:
            raise Error("this program was given no status; run it with `lunkeep.serve` or `claim --status-socket PATH`")
        if self._watcher is None or self._watcher.pid != os.getpid():
            watcher = Watcher(self._status_socket)
            watcher.wait_for(lambda _: True, TIMEOUT)
            self._watcher = watcher
        return self._watcher
