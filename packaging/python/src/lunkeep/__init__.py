"""Runs a Lunkeep iSCSI target on a free loopback port, for tests. Needs no root."""

from __future__ import annotations

import contextlib
import http.client
import importlib.metadata
import itertools
import json
import os
import select
import shutil
import socket
import subprocess
import tempfile
import threading
import weakref
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Literal
from urllib.parse import urlencode

__all__ = ["Disk", "Error", "Registration", "Reservations", "Target", "program"]

_TIMEOUT = 120  # Seconds for the target to start, answer or stop.
_GRACE = 10  # Seconds between SIGTERM and SIGKILL.
_TMPDIR_MAX = 79  # Bytes. With more, the path of a claim's NBD socket exceeds `sun_path`.
_DEFAULT_SIZE = 64 << 20
_Format = Literal["raw", "vhd", "vhdx"]

# `read` returns when the interpreter's end of the pipe closes. PR_SET_PDEATHSIG would fire when a thread ends.
_WATCHDOG = f"""
read -r _
kill "$1"
for _ in $(seq {_GRACE}); do kill -0 "$1" && sleep 1; done && kill -9 "$1"
rm -rf -- "$2"
"""


class Error(Exception):
    """The target did not start, refused a request or failed."""


def _find_packaged_programs() -> Path | None:
    """Return the directory of the wheel's programs, or None if this module was not installed from a wheel."""
    try:
        files = importlib.metadata.files("lunkeep") or []
    except importlib.metadata.PackageNotFoundError:
        return None
    # `pip install --target` records a wrong path, which may lead to another installation.
    paths = [Path(__file__).parent.parent / "bin" / "lunkeep-target"]
    paths += [Path(str(file.locate())) for file in files if file.name == "lunkeep-target"]
    return next((path.parent.resolve() for path in paths if os.path.exists(path)), None)


# Found once, so that moving the environment does not select another version from PATH.
_PACKAGED_PROGRAMS = _find_packaged_programs()


def program(name: Literal["lunkeep-target", "lunkeep-initiator"]) -> Path:
    """Find a program: in the directory $LUNKEEP_PROGRAMS if set, else in the wheel if installed, else in PATH."""
    directory = os.environ.get("LUNKEEP_PROGRAMS") or _PACKAGED_PROGRAMS
    if found := shutil.which(os.path.join(directory or "", name)):
        return Path(found).absolute()
    raise Error(f"{name} is not in {directory or 'the lunkeep package or PATH'}")


@dataclass(frozen=True)
class Registration:
    """A persistent reservation key, and the initiator port that registered it."""

    initiator: str
    isid: str
    key: int
    holds: bool
    """Whether this port holds the reservation."""


@dataclass(frozen=True)
class Reservations:
    """The persistent reservation state of a LUN."""

    generation: int
    type: int | None
    """The SPC reservation type, or None if the LUN is not reserved."""
    registrations: tuple[Registration, ...]


@dataclass(frozen=True)
class Disk:
    """A LUN of a running target."""

    target: Target = field(repr=False)
    number: int
    path: Path

    @property
    def url(self) -> str:
        """The iscsi:// URL for libiscsi, QEMU and lunkeep-initiator."""
        # Clients write LUNs above 255 in SAM's flat space addressing.
        number = self.number if self.number < 256 else 0x4000 | self.number
        return f"iscsi://{self.target.portal}/{self.target.name}/{number}"

    @property
    def _lun(self) -> str:
        return f"{self.target.name}/{self.number}"

    def reservations(self) -> Reservations:
        """Read the registrations and the reservation."""
        lun = self.target.request("GET", "/v1/reservations", lun=self._lun)["luns"][0]
        ports = (Registration(r["initiator"], r["isid"], int(r["key"], 16), r["holds"]) for r in lun["registrations"])
        return Reservations(lun["generation"], lun["type"], tuple(ports))

    def inject(
        self,
        effect: Literal["delay", "error", "drop"],
        *,
        milliseconds: int | None = None,
        answer: str | None = None,
        operation: str | None = None,
        initiator: str | None = None,
        after: int | None = None,
        times: int | None = None,
    ) -> int:
        """Inject a fault, and return its number for `Target.remove_fault`.

        "delay" needs `milliseconds`. "error" needs `answer`: sense data such as "3/11/00", "busy",
        "task-set-full" or "reservation-conflict". `operation` ("read", "write", "flush", "reservation",
        "other" or an opcode such as "0x2a") and `initiator` (an IQN) select the commands. The first
        `after` of them pass, and the next `times` are affected.
        """
        # The target accepts any name, so a node's name would give a fault that never fires.
        if initiator is not None and not initiator.lower().startswith(("iqn.", "eui.", "naa.")):
            raise Error(
                f"{initiator!r} is not an iSCSI name; give the node one with --initiator-name, "
                'or use Target.request("POST", "/v1/faults", ...) for a client with a nonstandard name'
            )
        fault = self.target.request(
            "POST",
            "/v1/faults",
            lun=self._lun,
            effect=effect,
            milliseconds=milliseconds,
            answer=answer,
            operation=operation,
            initiator=initiator,
            after=after,
            times=times,
        )
        return int(fault["fault"])


class Target:
    """A lunkeep-target process with one thin disk of `size` bytes as LUN 0.

    `options` are further flags of `lunkeep-target serve`. The disks that it creates are in a temporary
    directory, which `stop` deletes. Use it as a context manager.
    """

    def __init__(
        self,
        size: int = _DEFAULT_SIZE,
        *,
        format: _Format = "raw",
        name: str = "iqn.2026-11.org.example:test",
        options: Sequence[str] = (),
    ) -> None:
        if isinstance(options, str):
            raise TypeError("options must be a list of arguments, not a string")
        self._last_log: str | None = None
        self._owner = os.getpid()
        self._lock = threading.Lock()
        self._file_numbers = itertools.count(1)
        with contextlib.ExitStack() as cleanup:
            try:
                # --disk would take a comma in the path for the start of its options.
                parent = "/tmp" if "," in tempfile.gettempdir() else None
                self.directory = Path(tempfile.mkdtemp(prefix="lunkeep-", dir=parent))
                cleanup.callback(shutil.rmtree, self.directory, ignore_errors=True)
                # No --state: the state of a user's image must stay beside it, and outlive this directory.
                disk = f"{self.directory}/0.{format},size={size},format={format}"
                served = self._start(["--iqn", name, "--disk", disk, *options], cleanup)
            except OSError as error:
                raise Error(f"the target did not start: {error}") from error
            self._discard = weakref.finalize(self, _discard, cleanup.pop_all(), self._owner)
        self._socket: str = served["control"]
        self.name: str = served["targets"][0]["name"]
        self.portal: str = served["portals"][0]["listen"]
        """ADDRESS:PORT"""
        self.disks = [Disk(self, lun["number"], Path(lun["path"])) for lun in served["targets"][0]["luns"]]

    def _start(self, options: Sequence[str], cleanup: contextlib.ExitStack) -> Any:
        """Start the process, and return its description of what it serves."""
        command = [str(program("lunkeep-target")), "serve", "--json", "--allow-faults", "--listen", "127.0.0.1:0"]
        # An empty LUNKEEP_RUNTIME_DIR hides this server from the user's own `ctl` commands.
        environment = {**os.environ, "LUNKEEP_RUNTIME_DIR": ""}
        self._log = cleanup.enter_context((self.directory / "log").open("w+b"))
        self._process = subprocess.Popen(
            [*command, *options],
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=self._log,
            start_new_session=True,  # Ctrl-C at a Python prompt must not stop the target.
        )
        cleanup.enter_context(self._process)
        cleanup.callback(self._process.kill)
        cleanup.enter_context(_watchdog(self._process.pid, self.directory))
        output = self._process.stdout
        assert output is not None
        # select() cannot wait for descriptors above 1023.
        poll = select.poll()
        poll.register(output, select.POLLIN)
        if not poll.poll(_TIMEOUT * 1000):
            raise Error(f"the target did not start within {_TIMEOUT} seconds: {self.log}")
        line = output.readline().decode(errors="replace")
        with contextlib.suppress(ValueError):
            if (served := json.loads(line)).get("control"):
                return served
            if served.get("event") == "serving":
                raise Error(f"the target has no control socket, which this module needs: {self.log}")
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._process.wait(_GRACE)
        free = shutil.disk_usage(self.directory).free
        reason = self.log + line or f"its log is empty, with {free} bytes free in {self.directory.parent}"
        raise Error(f"the target did not start (exit code {self._process.returncode}): {reason}")

    def __enter__(self) -> Target:  # noqa: PYI034 (typing.Self needs Python 3.11)
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    @property
    def log(self) -> str:
        """What the target has written to standard error, also after `stop`."""
        if self._last_log is not None:
            return self._last_log
        # The file may have been moved or deleted, and the target shares its offset.
        log = self._log.fileno()
        return os.pread(log, os.fstat(log).st_size, 0).decode(errors="replace")

    def add_disk(
        self,
        size: int = _DEFAULT_SIZE,
        *,
        format: _Format = "raw",
        block_size: int | None = None,
    ) -> Disk:
        """Create a thin disk of `size` bytes, and serve it as the next LUN."""
        path = self.directory / f"{next(self._file_numbers)}.{format}"
        return self._add(path, size=size, format=format, block_size=block_size)

    def add_image(self, path: str | os.PathLike[str], *, read_only: bool = False) -> Disk:
        """Serve an existing image as the next LUN. `stop` keeps it, with its reservations."""
        try:
            return self._add(Path(path).absolute(), read_only=read_only)
        except Error as error:
            if "cannot create the state directory" in str(error) or (read_only and ".lunkeep/lock" in str(error)):
                raise Error(f'{error}; keep the state elsewhere with Target(options=["--state", DIR])') from None
            raise

    def _add(self, path: Path, **options: object) -> Disk:
        with self._lock:
            added = self.request("POST", "/v1/luns", target=self.name, path=path, **options)
            disk = Disk(self, int(added["lun"].rpartition("/")[2]), path)
            # The number may have belonged to a LUN that was removed through `request`.
            self.disks[:] = [*(other for other in self.disks if other.number != disk.number), disk]
        return disk

    def remove_fault(self, number: int) -> None:
        """Remove a fault, and release the commands that it delays."""
        self.request("POST", "/v1/faults/remove", fault=number)

    def disconnect(self) -> None:
        """Close the connections of all sessions without notice."""
        self.request("POST", "/v1/faults/disconnect", target=self.name)

    def power_cycle(self, *, only_aptpl: bool = False) -> None:
        """Drop all sessions and reset all LUNs. With `only_aptpl`, other registrations are lost."""
        self.request("POST", "/v1/faults/power-cycle", only_aptpl=only_aptpl)

    def run_initiator(self, node: str, *arguments: str, timeout: float = _TIMEOUT) -> subprocess.CompletedProcess[str]:
        """Run lunkeep-initiator and capture its text output. Each `node` is an initiator with its own name."""
        if not self._discard.alive:
            raise Error("lunkeep-initiator: the target has been stopped")
        environment = {**os.environ, "LUNKEEP_INITIATOR_STATE": str(self.directory / f"initiator-{node}")}
        if len(os.fsencode(environment.get("TMPDIR", ""))) > _TMPDIR_MAX:
            del environment["TMPDIR"]
        command = [str(program("lunkeep-initiator")), *arguments]
        pipe = subprocess.PIPE
        try:
            with subprocess.Popen(command, env=environment, stdout=pipe, stderr=pipe, errors="backslashreplace") as run:
                try:
                    with _watchdog(run.pid):
                        stdout, stderr = run.communicate(timeout=timeout)
                finally:
                    _terminate(run)
        except subprocess.TimeoutExpired as error:
            output = ((error.stdout or b"") + (error.stderr or b"")).decode(errors="backslashreplace")
            raise Error(f"lunkeep-initiator: {error}\n{output}".rstrip()) from error
        except OSError as error:
            raise Error(f"lunkeep-initiator: {error}") from error
        return subprocess.CompletedProcess(command, run.returncode, stdout, stderr)

    def request(self, method: Literal["GET", "POST"], route: str, /, **parameters: object) -> Any:
        """Call any route of the control API, and return its JSON or text. Parameters that are None are left out."""
        if not self._discard.alive:
            raise Error(f"{method} {route}: the target has been stopped")
        if not route.startswith("/"):
            raise Error(f"{method} {route}: a route starts with a slash, as in /v1/status")
        given = {key: value for key, value in parameters.items() if value is not None}
        connection = http.client.HTTPConnection("lunkeep")
        try:
            connection.sock = socket.socket(socket.AF_UNIX)
            connection.sock.settimeout(_TIMEOUT)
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
            with contextlib.suppress(ChildProcessError):
                # Reaping the target would free the process ID that the watchdog still holds.
                if os.waitid(os.P_PID, self._process.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT):
                    raise Error(f"{method} {route}: the target has exited: {self.log}") from error
            raise Error(f"{method} {route}: no valid answer from the target: {error}") from error
        finally:
            connection.close()
        if response.status >= 400:
            raise Error(f"{method} {route}: {body['error']}")
        return body

    def stop(self) -> None:
        """Stop the target and delete its directory. Raises `Error` unless it exits cleanly."""
        if not self._discard.alive or os.getpid() != self._owner:
            return
        try:
            self._process.terminate()
            code: int | None = self._process.wait(_TIMEOUT)
        except subprocess.TimeoutExpired:
            code = None
        finally:
            self._last_log = self.log
            self._discard()
        if code != 0:
            raise Error(f"the target {'did not stop' if code is None else f'exited with {code}'}: {self.log}")


def _connect(client: socket.socket, path: str) -> None:
    """Connect to a Unix socket, even if its path exceeds the 108 bytes of `sun_path` (unix(7))."""
    file = os.open(path, os.O_PATH)
    try:
        client.connect(f"/proc/self/fd/{file}")
    finally:
        os.close(file)


def _discard(cleanup: contextlib.ExitStack, owner: int) -> None:
    # A forked child inherits the finalizer, but the target belongs to its parent.
    if os.getpid() == owner:
        cleanup.close()


@contextlib.contextmanager
def _watchdog(pid: int, directory: Path | str = "") -> Iterator[None]:
    """Stop the process and delete `directory` if the interpreter dies inside this block."""
    command = ["/bin/sh", "-c", _WATCHDOG, "lunkeep-watchdog", str(pid), str(directory)]
    null = subprocess.DEVNULL
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=null, stderr=null, start_new_session=True) as shell:
        try:
            yield
        finally:
            shell.kill()


def _terminate(process: subprocess.Popen[str]) -> None:
    """Give the initiator time to stop its command and remove its socket, then kill it."""
    if process.poll() is None:
        process.terminate()
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.communicate(timeout=_GRACE)
        process.kill()
