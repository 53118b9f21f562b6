"""The lunkeep-target process and its control socket."""

from __future__ import annotations

import contextlib
import http.client
import json
import os
import select
import shutil
import signal
import socket
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

from ._process import GRACE, TIMEOUT, read_text, watchdog
from ._programs import Error, program


class Server:
    """Logs to the first of `directories`. All of them are deleted if the interpreter dies."""

    def __init__(self, directories: Sequence[Path]) -> None:
        self._directories = directories
        self._log = (directories[0] / "log").open("a+b")
        self._last_log: str | None = None
        self._cleanup = contextlib.ExitStack()
        self._is_killed = False

    @property
    def log(self) -> str:
        return read_text(self._log.fileno()) if self._last_log is None else self._last_log

    def start(self, arguments: Sequence[str], working_directory: str | None) -> Any:
        """Start the process, and return its description of what it serves."""
        self._cleanup.close()
        with contextlib.ExitStack() as cleanup:
            served = self._start(arguments, working_directory, cleanup)
            self._cleanup = cleanup.pop_all()
        self._socket = os.path.join(working_directory or "", served["control"])
        self._is_killed = False
        return served

    def _start(self, arguments: Sequence[str], working_directory: str | None, cleanup: contextlib.ExitStack) -> Any:
        earlier_log = len(self.log)
        self._process = subprocess.Popen(
            [str(program("lunkeep-target")), "serve", "--json", "--allow-faults", *arguments],
            # An empty LUNKEEP_RUNTIME_DIR hides this server from the user's own `ctl` commands.
            env={**os.environ, "LUNKEEP_RUNTIME_DIR": ""},
            cwd=working_directory,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=self._log,
            start_new_session=True,  # Ctrl-C at a Python prompt must not stop the target.
        )
        cleanup.enter_context(self._process)
        cleanup.callback(self._process.kill)
        cleanup.enter_context(watchdog(self._process.pid, *self._directories))
        output = self._process.stdout
        assert output is not None
        # select() cannot wait for descriptors above 1023.
        poll = select.poll()
        poll.register(output, select.POLLIN)
        if not poll.poll(TIMEOUT * 1000):
            raise Error(f"the target did not start within {TIMEOUT} seconds: {self.log}")
        line = output.readline().decode(errors="replace")
        with contextlib.suppress(ValueError):
            if (served := json.loads(line)).get("control"):
                return served
            if served.get("event") == "serving":
                raise Error(f"the target has no control socket, which this module needs: {self.log}")
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._process.wait(GRACE)
        directory = self._directories[0]
        free = shutil.disk_usage(directory).free
        reason = self.log[earlier_log:] + line or f"its log is empty, with {free} bytes free in {directory.parent}"
        raise Error(f"the target did not start (exit code {self._process.returncode}): {reason}")

    def _exit_status(self, flags: int = 0) -> os.waitid_result | None:
        # Reaping the target would free the process ID that the watchdog still holds.
        with contextlib.suppress(ChildProcessError):
            return os.waitid(os.P_PID, self._process.pid, os.WEXITED | os.WNOWAIT | flags)
        return None

    def kill(self) -> None:
        """Send SIGKILL, and wait. Raises `Error` if the process has ended in another way."""
        if self._is_killed:
            return
        with contextlib.suppress(ProcessLookupError):
            os.kill(self._process.pid, signal.SIGKILL)
        status = self._exit_status()
        self._is_killed = True
        if status and (status.si_code, status.si_status) != (os.CLD_KILLED, signal.SIGKILL):
            raise Error(f"the target had already exited: {self.log}")

    def request(self, method: str, route: str, parameters: Mapping[str, object]) -> Any:
        if self._is_killed:
            raise Error(f"{method} {route}: the target has been killed; call Target.restart() first")
        if not route.startswith("/"):
            raise Error(f"{method} {route}: a route starts with a slash, as in /v1/status")
        given = {key: value for key, value in parameters.items() if value is not None}
        connection = http.client.HTTPConnection("lunkeep")
        try:
            connection.sock = socket.socket(socket.AF_UNIX)
            connection.sock.settimeout(TIMEOUT)
            _connect(connection.sock, self._socket)
            if method == "GET":
                query = {key: json.dumps(value) if isinstance(value, bool) else value for key, value in given.items()}
                connection.request(method, f"{route}?{urlencode(query)}" if query else route)
            else:
                text = json.dumps(given, default=os.fspath)
                connection.request(method, route, text, {"Content-Type": "application/json"})
            response = connection.getresponse()
            is_json = response.status >= 400 or response.headers.get_content_type() == "application/json"
            body: Any = json.load(response) if is_json else response.read().decode()
        except (OSError, ValueError, http.client.HTTPException) as error:
            if self._exit_status(os.WNOHANG):
                raise Error(f"{method} {route}: the target has exited: {self.log}") from error
            raise Error(f"{method} {route}: no valid answer from the target: {error}") from error
        finally:
            connection.close()
        if response.status >= 400:
            raise Error(f"{method} {route}: {body['error']}")
        return body

    def stop(self) -> None:
        """Send SIGTERM. Raises `Error` unless the process exits cleanly, or `kill` has ended it."""
        if self._is_killed:
            return
        try:
            self._process.terminate()
            code = self._process.wait(TIMEOUT)
        except subprocess.TimeoutExpired:
            raise Error(f"the target did not stop: {self.log}") from None
        if code != 0:
            raise Error(f"the target exited with {code}: {self.log}")

    def close(self) -> None:
        with self._log:
            self._cleanup.close()
            self._last_log = self.log


def _connect(client: socket.socket, path: str) -> None:
    """Connect to a Unix socket, even if its path exceeds the 108 bytes of `sun_path` (unix(7))."""
    file = os.open(path, os.O_PATH)
    try:
        client.connect(f"/proc/self/fd/{file}")
    finally:
        os.close(file)
