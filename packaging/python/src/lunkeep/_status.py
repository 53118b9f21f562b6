"""The state of a claim, from the socket of `lunkeep-initiator claim --status-socket`."""

from __future__ import annotations

import contextlib
import dataclasses
import json
import math
import os
import socket
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any


@dataclasses.dataclass(frozen=True)
class Status:
    """What a node knows about its disks."""

    is_owner: bool = False
    """Whether this node owns all of them, and its lease is valid."""
    owner: str | None = None
    """The iSCSI name of the node that owns them, if it is known."""
    is_paused: bool = False
    """Whether I/O waits until the target confirms the claim."""
    is_reachable: bool = False
    """Whether the target answers."""
    _lease_end: float = dataclasses.field(default=0, compare=False, repr=False)

    @property
    def lease(self) -> float:
        """The seconds from now in which no successor starts: 0 unless this node is the owner.

        It is infinite with `--allow-overlap`.
        """
        return max(0.0, self._lease_end - time.clock_gettime(time.CLOCK_BOOTTIME))


def _parse(line: dict[str, Any]) -> Status:
    lease_end = math.inf if line["lease_end"] is None else line["lease_end"]
    return Status(line["owned"], line["owner"], line["paused"], line["reachable"], lease_end)


class Watcher:
    """Keeps the latest status, so that reading it does not wait for a claim that hangs."""

    def __init__(self, path: str) -> None:
        self.pid = os.getpid()
        self._reported = Status()
        self.has_ended = False
        self._has_heard = False
        self._changed = threading.Condition()
        threading.Thread(target=self._read, args=[path], name="lunkeep-status", daemon=True).start()

    @property
    def status(self) -> Status:
        """The latest status. A claim that hangs cannot report that its lease has run out, so check that here."""
        status = self._reported
        if status.is_owner and status.lease == 0:
            return dataclasses.replace(status, is_owner=False)
        return status

    def _read(self, path: str) -> None:
        try:
            with contextlib.suppress(OSError, ValueError), socket.socket(socket.AF_UNIX) as client:
                client.settimeout(None)  # Overrides socket.setdefaulttimeout.
                client.connect(path)
                with client.makefile("rb") as lines:
                    for line in lines:
                        self._publish(_parse(json.loads(line)), has_ended=False)
        finally:
            self.end()

    def end(self) -> None:
        self._publish(Status(), has_ended=True)

    def _publish(self, status: Status, *, has_ended: bool) -> None:
        with self._changed:
            if self.has_ended:
                return
            self._reported = status
            self.has_ended = has_ended
            self._has_heard = True
            self._changed.notify_all()

    def wait_for(self, condition: Callable[[Status], bool], timeout: float | None = None) -> Status:
        """Return the status once it meets the condition, the claim has ended or the time is over."""
        with self._changed:
            self._changed.wait_for(lambda: self.has_ended or (self._has_heard and condition(self.status)), timeout)
            return self.status

    def watch(self) -> Iterator[Status]:
        last = self.status
        yield last
        while (status := self.wait_for(last.__ne__)) != last:
            last = status
            yield last
