"""The nodes of a test: their identities, and their processes."""

from __future__ import annotations

import contextlib
import hashlib
import itertools
import json
import os
import re
import shutil
import subprocess
import threading
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Protocol, TypeVar

from ._claim import Claim
from ._daemon import Daemon
from ._process import GRACE, TIMEOUT, Process, watchdog, without_long_tmpdir
from ._programs import Error, program

_P = TypeVar("_P", bound=Process)


class LinuxNode(Protocol):
    """What is needed of `lab.Node`, which this module cannot import."""

    initiator: str


def initiator_name(node: str | LinuxNode) -> str:
    """Return the iSCSI name of a node. An iSCSI name is its own, so it can be given wherever a node is."""
    if not isinstance(node, str):
        if not hasattr(node, "initiator"):
            raise TypeError(f"a node is a name or a lunkeep.lab.Node, not {type(node).__name__}")
        return node.initiator
    if node.lower().startswith(("iqn.", "eui.", "naa.")):
        return node
    # iSCSI names have few punctuation marks, and ignore case (RFC 3722).
    return "iqn.2026-11.org.example.node:" + (node if re.fullmatch("[a-z0-9.-]+", node) else _digest(node))


def _digest(node: str) -> str:
    return hashlib.sha256(os.fsencode(node)).hexdigest()[:12]


class Nodes:
    """Keeps the nodes' state in `directory`, and their sockets in `sockets`, whose path must be short."""

    def __init__(self, directory: Path, sockets: Path) -> None:
        self._directory = directory
        self._sockets = sockets
        self._socket_numbers = itertools.count()
        self._lock = threading.Lock()
        self.processes: list[Process] = []

    def _state(self, node: str) -> Path:
        state = self._directory / f"initiator-{node}"
        identity = {"version": 1, "initiator_name": initiator_name(node), "isid_seed": list(os.urandom(3))}
        with self._lock:
            if not (state / "identity.json").exists():
                state.mkdir(parents=True, exist_ok=True)
                (state / "identity.json").write_text(json.dumps(identity))
        return state

    def _daemon_state(self, node: str) -> Path:
        return self._sockets / f"node-{_digest(node)}"

    def _environment(self, node: str) -> dict[str, str]:
        environment = {**without_long_tmpdir(os.environ), "LUNKEEP_INITIATOR_STATE": str(self._state(node))}
        if self._daemon_state(node).exists():
            environment["LUNKEEP_NODE_SOCKET"] = str(self._daemon_state(node) / "control.sock")
        return environment

    def run(self, node: str, arguments: Sequence[str], timeout: float) -> subprocess.CompletedProcess[str]:
        command = [str(program("lunkeep-initiator")), *arguments]
        pipe = subprocess.PIPE
        try:
            environment = self._environment(node)
            with subprocess.Popen(command, env=environment, stdout=pipe, stderr=pipe, errors="backslashreplace") as run:
                try:
                    with watchdog(run.pid):
                        stdout, stderr = run.communicate(timeout=timeout)
                finally:
                    _terminate(run)
        except subprocess.TimeoutExpired as error:
            output = ((error.stdout or b"") + (error.stderr or b"")).decode(errors="backslashreplace")
            raise Error(f"lunkeep-initiator: {error}\n{output}".rstrip()) from error
        except OSError as error:
            raise Error(f"lunkeep-initiator: {error}") from error
        return subprocess.CompletedProcess(command, run.returncode, stdout, stderr)

    def start(self, kind: type[_P], node: str, arguments: Sequence[str], journal: Path | None = None) -> _P:
        process = kind(node, [str(program("lunkeep-initiator")), *arguments], self._environment(node), journal)
        self.processes.append(process)
        return process

    def claim(self, node: str, url: str, arguments: Sequence[str]) -> Claim:
        flags = list(itertools.takewhile(lambda argument: argument != "--", arguments))
        has_socket = any(flag.partition("=")[0] == "--socket" for flag in flags)
        urls = [url, *(flag for flag in flags if "iscsi://" in flag)]
        sockets = [] if has_socket else [f"--socket={self._new_socket()}" for _ in urls]
        status = self._new_socket()
        claim = self.start(Claim, node, ["claim", "--json", "--status-socket", status, *sockets, url, *arguments])
        claim._status_socket = status
        claim._io_timeout = TIMEOUT
        claim._wait_until(lambda: claim._find("waiting", "claimed"), "claiming the LUN", TIMEOUT)
        return claim

    def _new_socket(self) -> str:
        return str(self._sockets / f"{next(self._socket_numbers)}.sock")

    def start_daemon(self, node: str, command: Sequence[str], variables: Mapping[str, str]) -> Daemon:
        directory = self._directory / f"daemon-{_digest(node)}"
        directory.mkdir(exist_ok=True)
        # A killed program cannot delete its sockets, so they go where the target's end deletes them.
        temporary = self._sockets / f"tmp-{_digest(node)}"
        temporary.mkdir(exist_ok=True)
        environment = {
            **self._environment(node),
            "LUNKEEP_NODE": node,
            "PATH": _path_with_initiator(),
            "PYTHONUNBUFFERED": "1",  # Otherwise `wait_for_output` would not see what `print` has buffered.
            "STATE_DIRECTORY": str(directory),
            "TMPDIR": str(temporary),
            **variables,
        }
        daemon = Daemon(node, command, environment, directory)
        self.processes.append(daemon)
        return daemon

    def start_node(self, node: str, config: str) -> Process:
        state = self._daemon_state(node)
        if not state.exists():
            state.mkdir()
            (state / "initiator").symlink_to(self._state(node))
        daemon = self.start(
            Process, node, ["node", config, "--name", node, "--state", str(state)], state / "events.jsonl"
        )
        daemon._wait_until(lambda: daemon.events or None, "starting", TIMEOUT)
        return daemon


def _path_with_initiator() -> str:
    """Return a PATH in which a script finds the lunkeep-initiator that this module uses."""
    path = os.environ.get("PATH", os.defpath)
    initiator = program("lunkeep-initiator")
    if shutil.which(initiator.name, path=path) == str(initiator):
        return path
    return f"{initiator.parent}{os.pathsep}{path}"


def _terminate(process: subprocess.Popen[str]) -> None:
    """Give the initiator time to stop its command and remove its socket, then kill it."""
    if process.poll() is None:
        process.terminate()
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.communicate(timeout=GRACE)
        process.kill()
