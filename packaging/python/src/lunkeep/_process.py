"""Child processes that do not outlive the interpreter."""

from __future__ import annotations

import contextlib
import json
import math
import os
import shlex
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, TypeVar

from ._programs import Error

TIMEOUT = 120  # Seconds for a program to start, answer or stop.
GRACE = 10  # Seconds between SIGTERM and SIGKILL.
_POLL = 0.01  # Seconds.
_TMPDIR_MAX = 79  # Bytes. With more, the path of a claim's NBD socket exceeds `sun_path`.
_T = TypeVar("_T")

# `read` returns when the interpreter's end of the pipe closes. PR_SET_PDEATHSIG would fire when a thread ends.
_WATCHDOG = f"""
read -r _
kill "$1"
kill -CONT "$1"
for _ in $(seq {GRACE}); do kill -0 "$1" && sleep 1; done && kill -9 "$1"
shift
rm -rf -- "$@"
"""


@contextlib.contextmanager
def watchdog(pid: int, *directories: Path) -> Iterator[None]:
    """Stop the process and delete the directories if the interpreter dies inside this block."""
    command = ["/bin/sh", "-c", _WATCHDOG, "lunkeep-watchdog", str(pid), *map(str, directories)]
    null = subprocess.DEVNULL
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=null, stderr=null, start_new_session=True) as shell:
        try:
            yield
        finally:
            shell.kill()


def poll(find: Callable[[], _T | None], timeout: float) -> _T | None:
    """Call `find` until it returns something other than None, for at most `timeout` seconds."""
    deadline = time.monotonic() + timeout
    while (found := find()) is None and time.monotonic() < deadline:
        time.sleep(_POLL)
    return found


def read_text(file: int) -> str:
    """Read a file that may have been moved or deleted, and whose offset a child shares."""
    return os.pread(file, os.fstat(file).st_size, 0).decode(errors="replace")


def make_directory(parent: str | None, cleanup: contextlib.ExitStack) -> Path:
    directory = Path(tempfile.mkdtemp(prefix="lunkeep-", dir=parent))
    cleanup.callback(shutil.rmtree, directory, ignore_errors=True)
    return directory


def without_long_tmpdir(environment: Mapping[str, str]) -> dict[str, str]:
    is_long = len(os.fsencode(environment.get("TMPDIR", ""))) > _TMPDIR_MAX
    return {name: value for name, value in environment.items() if name != "TMPDIR" or not is_long}


class Process:
    """A lunkeep-initiator in the background. It ends with its `Target`, or with the interpreter, at the latest."""

    def __init__(
        self,
        node: str,
        command: Sequence[str],
        environment: Mapping[str, str],
        journal: Path | None = None,
        *,
        stdin: int = subprocess.DEVNULL,
        files: Sequence[int] = (),
        directories: Sequence[Path] = (),
    ) -> None:
        self.node = node
        self._description = f"node {node}: lunkeep-initiator {shlex.join(command[1:])}"
        self._journal = journal
        self._earlier_events = len(self._read_journal()) if journal else 0
        self._returned_events: set[int] = set()
        self._last_output: str | None = None
        self._is_paused = False
        with contextlib.ExitStack() as cleanup:
            try:
                self._output = cleanup.enter_context(tempfile.TemporaryFile("a+b"))
                self._process = subprocess.Popen(
                    command,
                    env=environment,
                    stdin=stdin,
                    pass_fds=files,
                    stdout=self._output,
                    stderr=self._output,
                    start_new_session=True,
                )
                cleanup.enter_context(self._process)
                cleanup.callback(self._process.kill)
                self._watchdog = cleanup.enter_context(contextlib.ExitStack())
                self._watchdog.enter_context(watchdog(self._process.pid, *directories))
            except OSError as error:
                raise Error(f"{self._description}: {error}") from error
            self._cleanup = cleanup.pop_all()
        self.pid = self._process.pid

    def __repr__(self) -> str:
        return f"<{self._description}>"

    @property
    def returncode(self) -> int | None:
        """The exit code, or None while it runs. -N means that signal N ended it."""
        if self._process.poll() is not None:
            self._watchdog.close()  # The process ID is free again.
        return self._process.returncode

    @property
    def output(self) -> str:
        """What it and its command have written to standard output and standard error."""
        return read_text(self._output.fileno()) if self._last_output is None else self._last_output

    @property
    def events(self) -> list[dict[str, Any]]:
        """The events of a claim or a cluster node so far, as in docs/reference/output.md."""
        text = self._read_journal()[self._earlier_events :] if self._journal else self.output
        events = []
        for line in text.split("\n")[:-1]:
            # A claim shares the stream with its command, whose last line may be incomplete.
            with contextlib.suppress(ValueError):
                if "event" in (event := json.loads(line[line.index('{"') :])):
                    events.append(event)
        return events

    def _read_journal(self) -> str:
        return self._journal.read_text(errors="replace") if self._journal and self._journal.exists() else ""

    def wait_for(self, event: str, *, timeout: float = TIMEOUT, **fields: object) -> dict[str, Any]:
        """Wait for an event with these fields, past or future, and return it. Each is returned only once."""
        wanted = {"event": event, **fields}

        def find() -> dict[str, Any] | None:
            for index, found in enumerate(self.events):
                if index not in self._returned_events and wanted.items() <= found.items():
                    self._returned_events.add(index)
                    return found
            return None

        return self._wait_until(find, f"the event {wanted}", timeout)

    def wait_for_output(self, text: str, *, timeout: float = TIMEOUT) -> None:
        """Wait until `output` contains `text`."""
        self._wait_until(lambda: text in self.output or None, f"the output {text!r}", timeout)

    def wait(self, timeout: float = TIMEOUT) -> int:
        """Wait until it exits, and return the exit code."""
        return self._wait_until(lambda: self.returncode, "exiting", timeout)

    def _wait_until(self, find: Callable[[], _T | None], what: str, timeout: float) -> _T:
        def find_or_fail() -> _T | None:
            # Read the exit code first: its last output precedes its exit.
            code = self.returncode
            if (found := find()) is None and code is not None:
                raise Error(f"{self._description}: exited with {code} without {what}\n{self.output}".rstrip())
            return found

        if (found := poll(find_or_fail, timeout)) is None:
            raise Error(f"{self._description}: {timeout} seconds passed without {what}\n{self.output}".rstrip())
        return found

    def pause(self) -> None:
        """Suspend it with SIGSTOP, as if it hung. Its connections stay open."""
        self._is_paused = True
        self._process.send_signal(signal.SIGSTOP)
        # Signals are asynchronous. The call fails if the process has ended instead.
        with contextlib.suppress(ChildProcessError):
            if self.returncode is None:
                os.waitid(os.P_PID, self.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)

    def resume(self) -> None:
        """Continue after `pause`."""
        self._process.send_signal(signal.SIGCONT)
        self._is_paused = False

    def kill(self) -> None:
        """End it and its command with SIGKILL, as if the node had crashed."""
        self._process.kill()
        self.wait()

    def stop(self, timeout: float = TIMEOUT) -> int:
        """End it cleanly with SIGTERM, and return the exit code."""
        self._terminate()
        return self.wait(timeout)

    def _terminate(self) -> None:
        self._process.terminate()
        self._release()
        self.resume()

    def _release(self) -> None:
        """Tell a command that waits on its standard input to exit."""
        if self._process.stdin and self.returncode is None:
            with contextlib.suppress(BrokenPipeError):
                os.write(self._process.stdin.fileno(), b"\n")

    def _finish(self, *, is_serving: bool) -> None:
        """End it cleanly, and free its resources."""
        try:
            # Avoid a signal: after one from a service manager, it would abandon the final flush.
            if is_serving and self._process.stdin:
                self._release()
                poll(lambda: self.returncode, GRACE)
            self.stop(math.inf)
        finally:
            self._close()

    def _messages(self) -> str:
        return "\n".join(line for line in self.output.splitlines() if not line.startswith('{"'))

    def _check_exit(self, kind: type[Error] = Error) -> None:
        if self.returncode not in (0, 128 + signal.SIGTERM):
            raise kind(f"{self._description}: exited with {self.returncode}\n{self._messages()}".rstrip())

    def _close(self) -> None:
        self._last_output = self.output
        self._cleanup.close()


def end_all(processes: Sequence[Process], grace: float) -> None:
    """Give the processes `grace` seconds to stop, then kill them."""
    with contextlib.ExitStack() as cleanup:
        for process in processes:
            cleanup.callback(process._close)
            process._terminate()
        poll(lambda: all(process.returncode is not None for process in processes) or None, grace)
