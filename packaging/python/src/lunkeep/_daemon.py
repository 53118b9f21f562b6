"""A user's own program, running as a node of a test."""

from __future__ import annotations

import shlex
import signal
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path

from . import _tree
from ._process import GRACE, TIMEOUT, Process, poll, read_text
from ._programs import Error


class Daemon(Process):
    """A program in the background. `pause`, `resume` and `kill` also act on its descendants, which end with it.

    Otherwise the lunkeep-initiator that it has started would send heartbeats for a node that is meant to hang.
    """

    def __init__(self, node: str, command: Sequence[str], environment: Mapping[str, str], directory: Path) -> None:
        self.directory = directory
        """The node's own directory, which the program finds in STATE_DIRECTORY. A restart keeps it."""
        self._suspended: list[int] = []
        with tempfile.TemporaryFile() as report:
            keeper = [sys.executable, "-I", "-S", _tree.__file__, str(report.fileno()), *command]
            super().__init__(node, keeper, environment, stdin=subprocess.PIPE, files=[report.fileno()])
            self._description = f"node {node}: {shlex.join(command)}"
            try:
                self.pid = int(self._wait_until(lambda: read_text(report.fileno()) or None, "starting", TIMEOUT))
            except BaseException:
                self._close()
                raise

    def pause(self) -> None:
        """Suspend it and its descendants with SIGSTOP, as if the machine hung. Their connections stay open."""
        self._is_paused = True
        if not self._suspend(TIMEOUT):
            raise Error(f"{self._description}: {TIMEOUT} seconds passed without all of its processes stopping")

    def resume(self) -> None:
        """Continue after `pause`. A process that was stopped before `pause` stays so."""
        if self._suspended and self.returncode is None:
            # Children first, so that no parent finds its child stopped.
            for pid in reversed(_tree.descendants(self._process.pid)):
                if pid in self._suspended:
                    _tree.send(pid, signal.SIGCONT)
        self._suspended.clear()
        self._is_paused = False

    def kill(self) -> None:
        """End it and its descendants with SIGKILL, as if the machine had crashed."""
        self._kill_descendants()
        self.wait()

    def _suspend(self, timeout: float) -> bool:
        if self.returncode is not None:
            return True
        return _tree.suspend_descendants(self._process.pid, timeout, self._suspended)

    def _kill_descendants(self) -> None:
        # A lunkeep-initiator that saw its parent die would flush and park the disks, which a crash does not.
        self._suspend(GRACE)
        if self.returncode is None:
            _tree.kill_descendants(self._process.pid)

    def _close(self) -> None:
        try:
            # The keeper must outlive the descendants, or nothing could find them.
            self._kill_descendants()
            poll(lambda: self.returncode, GRACE)
        finally:
            super()._close()
