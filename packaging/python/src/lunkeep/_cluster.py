"""A small cluster for a test: writes its configuration, starts its node daemons, and finds the owner."""

from __future__ import annotations

import json
import os
import secrets
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ._disk import Disk
from ._process import TIMEOUT, Process, poll
from ._programs import Error

if TYPE_CHECKING:
    from ._target import Target

_GROUP = "data"
_PORT = 7411  # Each node has an address of its own, so all can use one port.
_COORDINATOR_SIZE = 4 << 20


class Cluster:
    """Node daemons that run one resource group, named "data". They end with their `Target`."""

    def __init__(
        self,
        target: Target,
        resources: Sequence[Mapping[str, object]],
        nodes: Sequence[str],
        disks: Mapping[str, Disk],
        group: Mapping[str, object],
        settings: Mapping[str, object],
    ) -> None:
        self._target = target
        self.nodes: dict[str, Process] = {}
        """The latest daemon of each node, to `kill`, `pause`, `resume` or `stop`."""
        directory = Path(tempfile.mkdtemp(prefix="cluster-", dir=target.directory))
        secret = directory / "cluster.secret"
        secret.touch(mode=0o600)
        secret.write_text(secrets.token_hex(16))
        luns = [{"name": name, "url": disk.url} for name, disk in disks.items()]
        content = {
            "cluster": "test",
            "secret_file": secret,
            "node": [{"name": node, "addresses": [f"{target.reserve_host()}:{_PORT}"]} for node in nodes],
            # The coordinator lets one of two nodes continue alone.
            "coordinator": [{"url": target.add_disk(_COORDINATOR_SIZE).url}],
            "group": [{"name": _GROUP, "nodes": nodes, "lun": luns, "resource": resources, **group}],
            **settings,
        }
        self.config = directory / "cluster.toml"
        """The configuration file of all nodes."""
        self.config.write_text("\n".join(_toml_pairs(content)) + "\n", encoding="utf-8")
        for node in nodes:
            self.start(node)
        # A node that has never had quorum could not take over from one that the test kills at once.
        for node in nodes:
            self._wait_for_quorum(node)

    def start(self, node: str) -> Process:
        """Start a node again after it has been killed or stopped."""
        if node in self.nodes and self.nodes[node].returncode is None:
            raise Error(f"node {node} is still running; kill or stop it first")
        self.nodes[node] = self._target.start_node(node, self.config)
        return self.nodes[node]

    def status(self, node: str) -> dict[str, Any]:
        """Return what `lunkeep-initiator cluster status --json` says on this node."""
        run = self._target.run_initiator(node, "cluster", "status", "--json")
        if run.returncode != 0:
            raise Error(f"node {node}: cluster status exited with {run.returncode}\n{run.stderr}".rstrip())
        status: dict[str, Any] = json.loads(run.stdout)
        return status

    def wait_for_owner(self, *, other_than: str | None = None, timeout: float = TIMEOUT) -> str:
        """Wait until the group is online on a node that is neither paused nor `other_than`, and return its name."""

        def find_owner() -> str | None:
            for node in self.nodes:
                if node != other_than and self._is_owner(node):
                    return node
            return None

        owner = poll(find_owner, timeout)
        if owner is None:
            raise Error(f"{timeout} seconds passed without the group coming online\n{self._logs()}")
        return owner

    def _is_owner(self, node: str) -> bool:
        # Only the node's own word counts: the others name a failed owner until they miss its heartbeats.
        status = self._try_status(node)
        if status is None:
            return False
        group = status["groups"][0]
        for member in group["nodes"]:
            if member["name"] == node:
                return bool(member["state"] == "online")
        return False

    def _wait_for_quorum(self, node: str) -> None:
        def has_joined() -> bool | None:
            status = self._try_status(node)
            if status is None or not status["quorate"]:
                return None
            return all(member["state"] == "member" for member in status["nodes"]) or None

        self.nodes[node]._wait_until(has_joined, "joining the other nodes", TIMEOUT)

    def _try_status(self, node: str) -> dict[str, Any] | None:
        daemon = self.nodes[node]
        if daemon._is_paused or daemon.returncode is not None:
            return None
        try:
            return self.status(node)
        except Error:
            return None  # The daemon is starting or ending.

    def _logs(self) -> str:
        return "".join(f"{daemon!r}\n{daemon.output}" for daemon in self.nodes.values()).rstrip()


def _toml_pairs(table: Mapping[str, object]) -> list[str]:
    return [f"{_toml_value(key)} = {_toml_value(value)}" for key, value in table.items()]


def _toml_value(value: object) -> str:
    """The standard library cannot write TOML. Its strings, numbers and booleans are those of JSON."""
    if isinstance(value, os.PathLike):
        value = os.fspath(value)
    if isinstance(value, (str, int, float)):
        return json.dumps(value, ensure_ascii=False)
    if isinstance(value, Mapping):
        return "{ " + ", ".join(_toml_pairs(value)) + " }"
    if isinstance(value, Sequence):
        return "[" + ", ".join(_toml_value(item) for item in value) + "]"
    raise TypeError(f"a cluster's configuration cannot contain {value!r}")
