"""A target for a test, with its disks, faults and nodes."""

from __future__ import annotations

import contextlib
import itertools
import os
import re
import subprocess
import tempfile
import threading
import weakref
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Literal

from . import _settings
from ._cluster import Cluster
from ._daemon import Daemon
from ._disk import Disk
from ._nodes import LinuxNode, Nodes, initiator_name
from ._process import GRACE, TIMEOUT, Process, end_all, make_directory, poll
from ._programs import Error
from ._server import Server

_DEFAULT_SIZE = 64 << 20
_DEFAULT_NAME = "iqn.2026-11.org.example:test"
_SOCKET_DIRECTORY_MAX = 50  # Bytes. The rest of `sun_path` is for the nodes' sockets.
_SAVED_ROUTES = re.compile(r"/v1/(access|targets(/\w+)?|luns(/(remove|limit|update))?)")
_Format = Literal["raw", "vhd", "vhdx"]


class Target:
    """A lunkeep-target process with one thin disk of `size` bytes as LUN 0, on `portals` free loopback ports.

    `format`, `block_size` and `volatile_cache` also apply to the disks that are added later. With
    `volatile_cache`, `power_cycle` loses up to that many bytes of unflushed writes. `options` are further
    flags of `lunkeep-target serve`.

    A `config` file describes the disks and portals instead. Its `listen` addresses become free loopback ports.

    The disks that it creates are in a temporary directory, which `stop` deletes. Use it as a context manager.
    """

    def __init__(
        self,
        size: int = _DEFAULT_SIZE,
        *,
        format: _Format = "raw",
        name: str = _DEFAULT_NAME,
        options: Sequence[str] = (),
        block_size: int | None = None,
        volatile_cache: int | None = None,
        portals: int = 1,
        config: str | os.PathLike[str] | None = None,
    ) -> None:
        if isinstance(options, str):
            raise TypeError("options must be a list of arguments, not a string")
        if config and (size, name, portals, block_size, volatile_cache) != (
            _DEFAULT_SIZE,
            _DEFAULT_NAME,
            1,
            None,
            None,
        ):
            raise TypeError("with config, set size, name, portals, block_size and volatile_cache in that file")
        if portals < 1:
            raise ValueError("portals must be at least 1")
        self._owner = os.getpid()
        self._lock = threading.Lock()
        self._file_numbers = itertools.count(1)
        self._format, self._block_size, self._volatile_cache = format, block_size, volatile_cache
        self._has_config = bool(config)
        self._added: dict[int, str] = {}
        """The flag that serves each added LUN again after a restart."""
        with contextlib.ExitStack() as cleanup:
            try:
                # --disk would take a comma in the path for the start of its options.
                self.directory = make_directory("/tmp" if "," in tempfile.gettempdir() else None, cleanup)
                is_short = len(os.fsencode(self.directory)) <= _SOCKET_DIRECTORY_MAX
                sockets = self.directory if is_short else make_directory("/tmp", cleanup)
                if config:
                    self._arguments = _settings.copy_config(Path(config).absolute(), self.directory, cleanup)
                else:
                    # No --state: the state of a user's disk must outlive this directory.
                    disk = {"size": size, "format": format, "block_size": block_size, "volatile_cache": volatile_cache}
                    self._arguments = ["--iqn", name, _settings.disk_flag(self.directory / f"0.{format}", disk)]
                    self._arguments += _settings.listen_flags(portals, cleanup)
                self._arguments += _settings.with_fixed_ports(options, cleanup)
                self._working_directory = os.getcwd() if options else None
                self._server = cleanup.enter_context(contextlib.closing(Server([self.directory, sockets])))
                served = self._server.start(self._arguments, self._working_directory)
            except (OSError, ValueError) as error:
                raise Error(f"the target did not start: {error}") from error
            if not served["targets"]:
                raise Error(f"{config} has no [[target]], which this module needs")
            self._hosts = cleanup.enter_context(contextlib.ExitStack())
            self._nodes = Nodes(self.directory, sockets)
            cleanup.callback(end_all, self._nodes.processes, 0)
            self._discard = weakref.finalize(self, _discard, cleanup.pop_all(), self._owner)
        self._names: list[str] = [target["name"] for target in served["targets"]]
        self.name: str = self._names[0]
        self.portals: list[str] = [portal["listen"] for portal in served["portals"]]
        self.portal: str = self.portals[0]
        """ADDRESS:PORT"""
        self.disks = [
            Disk(self, lun["number"], Path(lun["path"]), lun["format"], target["name"])
            for target in served["targets"]
            for lun in target["luns"]
        ]
        self._first_added = len(self.disks)

    def __enter__(self) -> Target:  # noqa: PYI034 (typing.Self needs Python 3.11)
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    @property
    def log(self) -> str:
        """What the target has written to standard error, also after `stop`."""
        return self._server.log

    @property
    def processes(self) -> list[Process]:
        """All that were started in the background, including those that have ended."""
        return list(self._nodes.processes)

    def add_disk(
        self,
        size: int = _DEFAULT_SIZE,
        *,
        format: _Format | None = None,
        block_size: int | None = None,
        **options: object,
    ) -> Disk:
        """Create a thin disk of `size` bytes, and serve it as the next LUN. `options` are those of `POST /v1/luns`."""
        format = format or self._format
        created = {"size": size, "format": format, "block_size": block_size or self._block_size}
        return self._add(self._new_path(f".{format}"), {**created, **options})

    def add_clone(self, path: str | os.PathLike[str], **options: object) -> Disk:
        """Serve a temporary clone of an image as the next LUN. The image does not change."""
        golden = Path(path).absolute()
        # Clones in the same format are the cheapest.
        suffix = golden.suffix if golden.suffix in (".vhd", ".vhdx") else ".raw"
        return self._add(self._new_path(suffix), {"from": golden, **options})

    def add_image(self, path: str | os.PathLike[str], *, read_only: bool = False, **options: object) -> Disk:
        """Serve an existing image as the next LUN. `stop` keeps it, with its reservations."""
        try:
            return self._add(Path(path).absolute(), {"read_only": read_only, **options})
        except Error as error:
            if "cannot create the state directory" in str(error):
                raise Error(f'{error}; keep the state elsewhere with Target(options=["--state", DIR])') from None
            raise

    def _new_path(self, suffix: str) -> Path:
        return self.directory / f"{next(self._file_numbers)}{suffix}"

    def _add(self, path: Path, options: dict[str, object]) -> Disk:
        if not options.get("read_only"):
            options.setdefault("volatile_cache", self._volatile_cache)
        with self._lock:
            lun = self.request("POST", "/v1/luns", target=self.name, path=path, **options)["lun"]
            number = int(lun.rpartition("/")[2])
            self._added[number] = _settings.disk_flag(path, {**options, "number": None, "force": None})
            if self._has_config:
                self.request("POST", "/v1/save", lun=lun)
            targets = self.request("GET", "/v1/status")["targets"]
            luns = next(target["luns"] for target in targets if target["name"] == self.name)
            disk = Disk(self, number, path, next(it["format"] for it in luns if it["number"] == number), self.name)
            # The number may have belonged to a LUN that was removed through `request`.
            self.disks[:] = [*(other for other in self.disks if other._lun != disk._lun), disk]
        return disk

    def sessions(self, node: str | LinuxNode | None = None) -> list[int]:
        """List the numbers of all sessions, or of a node's."""
        name = None if node is None else initiator_name(node).lower()
        sessions = self.request("GET", "/v1/sessions")["sessions"]
        return [session["session"] for session in sessions if name in (None, session["initiator"].lower())]

    def wait_for_fault(self, number: int, *, times: int = 1, timeout: float = TIMEOUT) -> None:
        """Wait until a fault has affected `times` commands."""

        def count() -> int:
            for fault in self.request("GET", "/v1/faults")["faults"]:
                if fault["fault"] == number:
                    return int(fault["met"])
            raise Error(f"there is no fault {number}")

        if not poll(lambda: count() >= times or None, timeout):
            raise Error(f"fault {number} has affected {count()} of {times} commands after {timeout} seconds")

    def remove_fault(self, number: int) -> None:
        """Remove a fault, and release the commands that it delays."""
        self.request("POST", "/v1/faults/remove", fault=number)

    def disconnect(self, node: str | LinuxNode | None = None) -> None:
        """Close the connections of all sessions, or of a node's, without notice."""
        if node is None:
            for name in self._names:
                self.request("POST", "/v1/faults/disconnect", target=name)
        else:
            for session in self.sessions(node):
                self.request("POST", "/v1/faults/disconnect", session=session)

    def isolate(self, node: str | LinuxNode, *, portal: str | None = None) -> None:
        """Cut a node off from the target, or from one portal, until `heal`. Its connections and logins go silent."""
        self.request("POST", "/v1/faults", effect="isolate", initiator=initiator_name(node), portal=portal)

    def heal(self, node: str | LinuxNode | None = None) -> None:
        """End the isolation of a node, or of all nodes."""
        self.request("POST", "/v1/faults/heal", initiator=None if node is None else initiator_name(node))

    def power_cycle(
        self,
        *,
        only_aptpl: bool = False,
        probability: float | None = None,
        seed: int | None = None,
    ) -> None:
        """Drop all sessions and reset all LUNs.

        With `only_aptpl`, other registrations are lost. A disk with a `volatile_cache` loses its unflushed
        blocks: all of them, or each with `probability`. The same `seed` gives the same choices.
        """
        self.request("POST", "/v1/faults/power-cycle", only_aptpl=only_aptpl, probability=probability, seed=seed)

    def kill(self) -> None:
        """End the target with SIGKILL. Its ports refuse connections until `restart`."""
        self._check_running("kill")
        self._server.kill()

    def restart(self) -> None:
        """Kill the target if it runs, and start it with the same ports, disks and reservations.

        Faults, and changes that were made with `request`, end.
        """
        with self._lock:
            added = {} if self._has_config else dict(sorted(self._added.items()))
            if list(added) != list(range(self._first_added, self._first_added + len(added))):
                raise Error("a restart would renumber the added LUNs; describe them in a file for Target(config=...)")
            self.kill()
            try:
                self._server.start([*self._arguments, *added.values()], self._working_directory)
            except OSError as error:
                raise Error(f"the target did not start: {error}") from error

    def run_initiator(self, node: str, *arguments: str, timeout: float = TIMEOUT) -> subprocess.CompletedProcess[str]:
        """Run lunkeep-initiator and capture its text output. Each `node` is an initiator with its own name."""
        return self._running_nodes().run(node, arguments, timeout)

    def start_initiator(self, node: str, *arguments: str) -> Process:
        """Start lunkeep-initiator in the background."""
        return self._running_nodes().start(Process, node, list(map(os.fspath, arguments)))

    def start_node(self, node: str, config: str | os.PathLike[str]) -> Process:
        """Start the daemon of a cluster node. `run_initiator(node, "cluster", ...)` then talks to it."""
        return self._running_nodes().start_node(node, os.fspath(config))

    def start_daemon(self, node: str, *command: str | os.PathLike[str], env: Mapping[str, str] | None = None) -> Daemon:
        """Start your own program as `node`, with the further environment variables `env`. It must not daemonize.

        Lunkeep's programs and libraries log in as that node when it uses them, so `isolate(node)` cuts it off.
        """
        if not command:
            raise TypeError("give the node's name, and then the program and its arguments")
        arguments = [os.fspath(argument) for argument in command]
        return self._running_nodes().start_daemon(node, arguments, env or {})

    def start_cluster(
        self,
        *resources: Mapping[str, object],
        nodes: Sequence[str] = ("a", "b"),
        disks: Mapping[str, Disk] | None = None,
        group: Mapping[str, object] | None = None,
        settings: Mapping[str, object] | None = None,
    ) -> Cluster:
        """Start a cluster with one group, and return when its nodes have joined. This adds a LUN as the coordinator.

        Each resource has the keys of `[[group.resource]]`. `disks` names the group's LUNs, by default the first one.
        `group` has further keys of `[[group]]`, and `settings` further keys of the file's top level.
        """
        if isinstance(nodes, str):
            raise TypeError("nodes must be a list of names, not a string")
        if disks is None:
            disks = {"0": self.disks[0]}
        return Cluster(self, resources, nodes, disks, group or {}, settings or {})

    def reserve_host(self) -> str:
        """Return a loopback IP address that no parallel test gets, so that a daemon can listen on a fixed port."""
        self._check_running("reserve_host")
        return _settings.reserve_host(self._hosts)

    def _running_nodes(self) -> Nodes:
        self._check_running("lunkeep-initiator")
        return self._nodes

    def _check_running(self, action: str) -> None:
        if not self._discard.alive:
            raise Error(f"{action}: the target has been stopped")

    def request(self, method: Literal["GET", "POST"], route: str, /, **parameters: object) -> Any:
        """Call any route of the control API, and return its JSON or text. Parameters that are None are left out."""
        self._check_running(f"{method} {route}")
        if self._has_config and method == "POST" and _SAVED_ROUTES.fullmatch(route):
            parameters.setdefault("temporary", True)
        return self._server.request(method, route, parameters)

    def stop(self) -> None:
        """Stop the nodes and the target, and delete its directory. Raises `Error` if the target fails or has crashed."""
        if not self._discard.alive or os.getpid() != self._owner:
            return
        try:
            if self._nodes.processes:
                # The nodes need the target to flush and to leave their claims.
                with contextlib.suppress(Error):
                    self.request("POST", "/v1/faults/remove")
                    end_all(self._nodes.processes, GRACE)
            self._server.stop()
        finally:
            self._discard()


def _discard(cleanup: contextlib.ExitStack, owner: int) -> None:
    # A forked child inherits the finalizer, but the target belongs to its parent.
    if os.getpid() == owner:
        cleanup.close()
