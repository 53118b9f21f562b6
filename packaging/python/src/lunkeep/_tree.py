"""Signals a process together with its descendants, and keeps them from escaping.

Run as a script, this is the keeper: the parent of a user's daemon. It is a subreaper (prctl(2)), so it adopts even
the descendants that have left their session and lost their parent. It therefore imports nothing from its package.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import resource
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Sequence

_PR_SET_CHILD_SUBREAPER = 36
_POLL = 0.001  # Seconds.
_STOPPED = ("T", "t")  # States in proc_pid_stat(5).
_ENDED = ("Z", "X")


def _read_stat(directory: str) -> tuple[str, int]:
    """Return the state and the parent of the process or thread with this directory in /proc."""
    try:
        with open(f"{directory}/stat", "rb") as file:
            # The name in parentheses may contain anything.
            fields = file.read().rpartition(b")")[2].split()
        return fields[0].decode(), int(fields[1])
    except (OSError, IndexError):
        return "X", 0


def _children(parents: Sequence[int]) -> list[int]:
    # /proc/PID/task/TID/children would be faster, but not every kernel has it.
    found = []
    for name in os.listdir("/proc"):
        if name.isdigit():
            _, parent = _read_stat(f"/proc/{name}")
            if parent in parents:
                found.append(int(name))
    return found


def descendants(root: int) -> list[int]:
    """List the descendants of `root`, parents before their children."""
    found = []
    generation = _children([root])
    while generation:
        found += generation
        generation = _children(generation)
    return found


def send(pid: int, number: int) -> None:
    """Send a signal, unless the process has ended or has become another user's."""
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.kill(pid, number)


def _is_running(pid: int) -> bool:
    try:
        threads = os.listdir(f"/proc/{pid}/task")
    except OSError:
        return False
    for thread in threads:
        state, _ = _read_stat(f"/proc/{pid}/task/{thread}")
        if state not in _STOPPED + _ENDED:
            return True
    return False


def suspend_descendants(root: int, timeout: float, suspended: list[int]) -> bool:
    """Stop the running descendants of `root`, and append them to `suspended`. Return False if time runs out."""
    deadline = time.monotonic() + timeout
    # Search again after each round, because a process may have forked just before it stopped.
    while running := [pid for pid in descendants(root) if _is_running(pid)]:
        # One at a time, parents first: a parent in vfork(2) cannot stop while its child is stopped.
        for pid in running:
            suspended.append(pid)
            send(pid, signal.SIGSTOP)
            while _is_running(pid) and time.monotonic() < deadline:
                time.sleep(_POLL)
        if time.monotonic() >= deadline:
            return False
    return True


def kill_descendants(root: int) -> None:
    # Children first: a parent's death can continue its stopped children (_exit(2), on orphaned process groups).
    for pid in reversed(descendants(root)):
        send(pid, signal.SIGKILL)


def _kill_all_when_input_ends() -> None:
    """Standard input ends when the interpreter that runs the test dies."""
    while os.read(0, 512):
        pass
    kill_descendants(os.getpid())


def _wait_for(command: int) -> int:
    """Reap adopted processes until the command ends, and return its exit code."""
    while True:
        pid, status = os.wait()
        if pid == command:
            return os.waitstatus_to_exitcode(status)


def _end_remaining() -> None:
    with contextlib.suppress(ChildProcessError):
        while True:
            kill_descendants(os.getpid())
            os.wait()


def _exit_like(code: int) -> None:
    if code < 0:
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))  # This process's core must not replace the command's.
        if -code != signal.SIGKILL:
            signal.signal(-code, signal.SIG_DFL)
        os.kill(os.getpid(), -code)
    os._exit(code)


def _keep(report: int, command: Sequence[str]) -> None:
    """Run the command and write its process ID to `report`. When it ends, kill what it has left behind."""
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.prctl(_PR_SET_CHILD_SUBREAPER, *map(ctypes.c_ulong, (1, 0, 0, 0))) != 0:
        sys.exit(f"cannot become a subreaper: {os.strerror(ctypes.get_errno())}")
    try:
        # With its own group, a script's `kill 0` does not reach this process.
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL, start_new_session=True)
    except OSError as error:
        sys.exit(str(error))

    def pass_on(number: int, _: object) -> None:
        if process.pid in _children([os.getpid()]):
            send(process.pid, number)

    signal.signal(signal.SIGTERM, pass_on)
    # The new thread inherits this mask, so that the signal always interrupts the main thread's wait.
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
    threading.Thread(target=_kill_all_when_input_ends, daemon=True).start()
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])
    os.write(report, str(process.pid).encode())
    code = _wait_for(process.pid)
    _end_remaining()
    _exit_like(code)


if __name__ == "__main__":
    _keep(int(sys.argv[1]), sys.argv[2:])
