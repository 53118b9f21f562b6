"""Runs a Lunkeep iSCSI target on a free loopback port, for tests. Needs no root."""

from __future__ import annotations

import http.client
import importlib.metadata
import json
import os
import select
import shutil
import socket
import subprocess
import tempfile
import weakref
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Literal
from urllib.parse import urlencode

__all__ = ["Disk", "Error", "Registration", "Reservations", "Target", "program"]

_TIMEOUT = 120  # Seconds for the target to start, answer or stop.
_DEFAULT_SIZE = 64 << 20


class Error(Exception):
    """The target did not start, refused a request or failed."""


def program(name: Literal["lunkeep-target", "lunkeep-initiator"]) -> Path:
    """Find a program: in the directory $LUNKEEP_PROGRAMS if set, else in this package, else in PATH."""
    directory = os.environ.get("LUNKEEP_PROGRAMS") or None
    if directory is None:
        try:
            files = importlib.metadata.files("lunkeep") or []
        except importlib.metadata.PackageNotFoundError:
            files = []
        for file in files:
            if file.name == name and (path := Path(str(file.locate()))).exists():
                return path.resolve()
    if found := shutil.which(name, path=directory):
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
        "other" or an opcode such as "0x2a") and `initiator` select the commands. The first `after` of
        them pass, and the next `times` are affected.
        """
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
    """A lunkeep-target process with one thin raw disk of `size` bytes as LUN 0.

    `options` are further flags of `lunkeep-target serve`. Images and state are in a temporary
    directory, which `stop` deletes. Use it as a context manager.
    """

    def __init__(
        self, size: int = _DEFAULT_SIZE, *, name: str = "iqn.2026-11.org.example:test", options: Sequence[str] = ()
    ) -> None:
        command = [str(program("lunkeep-target")), "serve", "--json", "--allow-faults", "--iqn", name]
        command += ["--listen", "127.0.0.1:0", "--state", "state", "--disk", f"0.raw,size={size}", *options]
        self.directory = Path(tempfile.mkdtemp(prefix="lunkeep-"))
        self._last_log: str | None = None
        # An empty LUNKEEP_RUNTIME_DIR hides this server from the user's own `ctl` commands.
        environment = {**os.environ, "LUNKEEP_RUNTIME_DIR": ""}
        with open(self.directory / "log", "wb") as log:
            self._process = subprocess.Popen(
                command, cwd=self.directory, env=environment, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=log
            )
        self._discard = weakref.finalize(self, _discard, self._process, self.directory)
        output = self._process.stdout
        line = output.readline() if output and select.select([output], [], [], _TIMEOUT)[0] else b""
        if not line:
            reason = self.log
            self._discard()
            raise Error(f"the target did not start: {reason}")
        served = json.loads(line)
        self._socket: str = served["control"]
        self.name: str = served["targets"][0]["name"]
        self.portal: str = served["portals"][0]["listen"]
        """ADDRESS:PORT"""
        self.disks = [Disk(self, lun["number"], Path(lun["path"])) for lun in served["targets"][0]["luns"]]

    def __enter__(self) -> Target:  # noqa: PYI034 (typing.Self needs Python 3.11)
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    @property
    def log(self) -> str:
        """What the target has written to standard error, also after `stop`."""
        if self._last_log is not None:
            return self._last_log
        return (self.directory / "log").read_text(errors="replace")

    def add_disk(
        self,
        size: int = _DEFAULT_SIZE,
        *,
        format: Literal["raw", "vhd", "vhdx"] = "raw",
        block_size: int | None = None,
    ) -> Disk:
        """Create a thin disk of `size` bytes, and serve it as the next LUN."""
        path = self.directory / f"{len(self.disks)}.{format}"
        return self._add(path, size=size, format=format, block_size=block_size)

    def add_image(self, path: str | os.PathLike[str], *, read_only: bool = False) -> Disk:
        """Serve an existing image as the next LUN. `stop` does not delete it."""
        return self._add(Path(path).absolute(), read_only=read_only)

    def _add(self, path: Path, **options: object) -> Disk:
        added = self.request("POST", "/v1/luns", target=self.name, path=str(path), **options)
        self.disks.append(Disk(self, int(added["lun"].rpartition("/")[2]), path))
        return self.disks[-1]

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
        """Run lunkeep-initiator and capture its output. Each `node` is an initiator with its own name."""
        environment = {**os.environ, "LUNKEEP_INITIATOR_STATE": str(self.directory / f"initiator-{node}")}
        command = [str(program("lunkeep-initiator")), *arguments]
        return subprocess.run(command, env=environment, timeout=timeout, text=True, capture_output=True, check=False)

    def request(self, method: Literal["GET", "POST"], route: str, /, **parameters: object) -> Any:
        """Call any route of the control API, and return its JSON. Parameters that are None are left out."""
        given = {key: value for key, value in parameters.items() if value is not None}
        connection = http.client.HTTPConnection("lunkeep")
        try:
            connection.sock = socket.socket(socket.AF_UNIX)
            connection.sock.settimeout(_TIMEOUT)
            connection.sock.connect(self._socket)
            if method == "GET":
                query = {key: json.dumps(value) if isinstance(value, bool) else value for key, value in given.items()}
                connection.request(method, f"{route}?{urlencode(query)}" if query else route)
            else:
                connection.request(method, route, json.dumps(given), {"Content-Type": "application/json"})
            response = connection.getresponse()
            body = json.load(response)
        except (OSError, ValueError, http.client.HTTPException) as error:
            raise Error(f"{method} {route}: no JSON answer from the target: {error}") from error
        finally:
            connection.close()
        if response.status >= 400:
            raise Error(f"{method} {route}: {body['error']}")
        return body

    def stop(self) -> None:
        """Stop the target and delete its directory. Raises `Error` unless it exits cleanly."""
        if not self._discard.alive:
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


def _discard(process: subprocess.Popen[bytes], directory: Path) -> None:
    with process:
        process.kill()
    shutil.rmtree(directory, ignore_errors=True)
