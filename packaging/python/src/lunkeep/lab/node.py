"""Linux nodes: running guests, and the commands that they run."""

from __future__ import annotations

import contextlib
import io
import ipaddress
import itertools
import os
import shlex
import signal
import socket
import tarfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path, PurePosixPath

from .. import Error, initiator_name
from .agent import Agent
from .guest import Guest, get_guest
from .qemu import Machine
from .url import Portal, Url

TIMEOUT = 300  # Seconds. Generous, because the processor may be emulated on a busy host.
MEMORY = 512  # MiB


@dataclass(frozen=True)
class Result:
    """How a script ended."""

    code: int
    output: str
    """Standard output and standard error, interleaved."""


class Node:
    """A Linux guest with open-iscsi. Scripts run in bash as root, with $NODE, $INITIATOR, $PORTAL, $TARGET and,
    after a login, $DISK. Its files are in memory, and it has no network but the portals that it is allowed.
    """

    def __init__(self, guest: Guest, number: int = 1, *, initiator: str | None = None, memory: int = MEMORY) -> None:
        """Prepare a node. `boot` starts it, and `kill` ends it."""
        if memory < 128:
            raise Error("a node needs at least 128 MiB of memory")
        self.guest = guest
        self.number = number
        self.name = f"node{number}"
        """The host name."""
        self.initiator = initiator or initiator_name(self.name)
        """The iSCSI name."""
        self.disk: str | None = None
        """The block device of the last login."""
        self._machine = Machine(guest, self.name, memory)
        self._agent = Agent(self._machine)
        self._portals: set[Portal] = set()
        self._jobs = itertools.count(1)
        self._paused = False

    def __repr__(self) -> str:
        return f"<Node {self.name}>"

    def boot(self) -> None:
        """Start the guest, and wait until it runs scripts."""
        self._machine.start()
        self._agent.wait_until_ready(TIMEOUT)
        self._export(NODE=str(self.number), INITIATOR=self.initiator)
        self.run(f"lab-start {self.name} {shlex.quote(self.initiator)}", check=True)

    @property
    def accelerator(self) -> str:
        """Either "kvm" or "tcg", which is emulation."""
        return self._machine.accelerator

    @property
    def console(self) -> str:
        """What the kernel and QEMU have printed, also after `kill`."""
        return self._machine.console

    def allow(self, portal: str | Portal) -> None:
        """Let the node connect to HOST:PORT. It has the same address in the guest, even if that is 127.0.0.1."""
        portal = Portal.parse(str(portal))
        if portal in self._portals:
            return
        try:
            found = socket.getaddrinfo(portal.host, portal.port, type=socket.SOCK_STREAM)
        except (OSError, UnicodeError) as error:
            raise Error(f"cannot resolve {portal.host}: {error}") from error
        # Discovery answers with addresses, so the guest must know the portal by each of them.
        for address in dict.fromkeys(str(entry[4][0]) for entry in found):
            if Portal(address, portal.port) not in self._portals:
                relay = self._machine.forward(portal)
                self.run(f"lab-forward {shlex.quote(address)} {portal.port} {relay}", check=True)
                self._portals.add(Portal(address, portal.port))
            if not _is_address(portal.host):
                self.run(f"echo {shlex.quote(f'{address} {portal.host}')} >>/etc/hosts", check=True)
        self._portals.add(portal)

    def login(self, url: str | Url, settings: Mapping[str, str] | None = None) -> str:
        """Allow the portal of `url`, log in, and return the LUN's block device.

        `settings` are those of iscsid.conf, such as {"node.conn[0].iscsi.HeaderDigest": "CRC32C"}.
        """
        url = Url.parse(url) if isinstance(url, str) else url
        if url.user and not url.secret:
            raise Error(f"no CHAP secret for {url.user}; put it in the URL or in LUNKEEP_CHAP_SECRET")
        self.allow(url.portal)
        account = {
            "authmethod": url.user and "CHAP",
            "username": url.user,
            "password": url.secret,
            "username_in": url.target_user,
            "password_in": url.target_secret,
        }
        values = {f"node.session.auth.{key}": value for key, value in account.items() if value}
        for key, digest in (("HeaderDigest", url.header_digest), ("DataDigest", url.data_digest)):
            if digest:
                values[f"node.conn[0].iscsi.{key}"] = "None" if digest.lower() == "none" else "CRC32C"
        pairs = itertools.chain.from_iterable({**values, **(settings or {})}.items())
        result = self.run(shlex.join(["lab-login", str(url.portal), url.target, str(url.lun), *pairs]))
        if result.code:
            raise Error(f"{self.name} cannot log in to {url}: {self._machine.relay_error() or result.output.strip()}")
        self.disk = result.output.split()[-1]
        self._export(DISK=self.disk, PORTAL=str(url.portal), TARGET=url.target)
        return self.disk

    def logout(self) -> None:
        """Log out of all sessions, and forget their settings."""
        self.run("lab-logout", check=True)
        self.disk = None
        self._export(DISK="")

    def run(
        self,
        script: str,
        timeout: float | None = TIMEOUT,
        *,
        check: bool = False,
        stream: Callable[[bytes], object] | None = None,
    ) -> Result:
        """Run a script, which stops at the first command that fails (`bash -e`).

        Raises `Error` after `timeout` seconds, and with `check` if the exit code is not 0. If `stream` is given,
        it receives the output as it arrives, and the result has none.
        """
        output = bytearray()
        began = time.monotonic()
        code = self._execute(script, timeout, stream or output.extend)
        result = Result(code, output.decode(errors="replace"))
        if code == 128 + signal.SIGKILL and timeout is not None and time.monotonic() - began >= timeout:
            raise Error(f"{self.name}: no end after {timeout:g} seconds: {script}\n{result.output}".rstrip())
        if check and code:
            raise Error(f"{self.name}: exit code {code}: {script}\n{result.output}".rstrip())
        return result

    def start(self, script: str) -> Job:
        """Start a script in the background."""
        path = f"/run/lab/job{next(self._jobs)}"
        self.run(f"printf %s {shlex.quote(script)} >{path}; lab-job start {path}", check=True)
        return Job(self, path)

    def copy_to(self, local: str | os.PathLike[str], remote: str | None = None) -> None:
        """Copy a file or a directory into the node, as `cp -r` would. The default is /root, where scripts start."""
        archive = io.BytesIO()
        name = os.path.basename(os.path.abspath(local))
        try:
            with tarfile.open(fileobj=archive, mode="w") as tar:
                tar.add(os.path.realpath(local), name)
        except OSError as error:
            raise Error(f"cannot copy {local}: {error.strerror}") from error
        output = bytearray()
        script = shlex.join(["lab-unpack", name, remote or "/root"])
        if self._execute(script, TIMEOUT, output.extend, archive.getvalue()):
            raise Error(f"{self.name}: cannot copy {local}: {output.decode(errors='replace').strip()}")

    def copy_from(self, remote: str, local: str | os.PathLike[str]) -> None:
        """Copy a file or a directory out of the node, as `cp -rL` would."""
        archive = bytearray()
        if self._execute(shlex.join(["lab-pack", remote]), TIMEOUT, archive.extend):
            raise Error(f"{self.name}: cannot copy {remote}: {archive.decode(errors='replace').strip()}")
        destination = Path(local, PurePosixPath(remote).name) if os.path.isdir(local) else Path(local)
        with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
            for member in tar:
                parts = PurePosixPath(member.name).parts[1:]
                if ".." in parts:
                    raise Error(f"{self.name}: cannot copy {remote}: {member.name} is outside it")
                path = destination.joinpath(*parts)
                if member.isdir():
                    path.mkdir(exist_ok=True)
                elif file := tar.extractfile(member):
                    path.write_bytes(file.read())
                    path.chmod(member.mode & 0o777)

    def shell(self) -> int:
        """Give this process's terminal a shell in the node, and return its exit code."""
        return self._agent.interact()

    def pause(self) -> None:
        """Stop the node without notice, as if it hung. Its connections stay open."""
        self._machine.pause()
        self._paused = True

    def resume(self) -> None:
        """Let a paused node continue."""
        self._machine.resume()
        self._paused = False

    def kill(self) -> None:
        """Cut the node's power. Its connections close without a logout."""
        self._machine.kill()
        self._paused = False

    def _export(self, **variables: str) -> None:
        lines = "".join(f"export {name}={shlex.quote(value)}\n" for name, value in variables.items())
        self.run(f"printf %s {shlex.quote(lines)} >>/run/lab/env", check=True)

    def _execute(self, script: str, timeout: float | None, sink: Callable[[bytes], object], data: bytes = b"") -> int:
        if self._paused:
            raise Error(f"{self.name} is paused; call resume() first")
        return self._agent.execute(script, timeout, sink, data)


class Job:
    """A script that `Node.start` runs in the background."""

    def __init__(self, node: Node, path: str) -> None:
        self._node = node
        self._path = path

    @property
    def output(self) -> str:
        """What the script has printed so far."""
        return self._node.run(f"cat {self._path}.out", check=True).output

    def poll(self) -> Result | None:
        """Return the result, or None if the script still runs."""
        return self._result(0)

    def wait(self, timeout: float = TIMEOUT) -> Result:
        """Wait for the script's end. Raises `Error` after `timeout` seconds, and leaves it running."""
        if result := self._result(timeout):
            return result
        raise Error(f"{self._node.name}: no end after {timeout:g} seconds\n{self.output}".rstrip())

    def stop(self) -> Result:
        """Kill the script and the processes that it started."""
        self._node.run(f"lab-job stop {self._path}", check=True)
        return self.wait()

    def _result(self, timeout: float) -> Result | None:
        code = self._node.run(f"lab-job wait {self._path} {timeout:f}", timeout + TIMEOUT, check=True).output
        return Result(int(code), self.output) if code else None


@contextlib.contextmanager
def start_nodes(
    url: str | Url | None = None,
    count: int = 1,
    *,
    login: bool = True,
    portals: Sequence[str | Portal] = (),
    guest: Guest | None = None,
    initiators: Sequence[str] = (),
    memory: int = MEMORY,
    first: int = 1,
) -> Iterator[list[Node]]:
    """Boot `count` nodes in parallel, and kill them at the end of the `with` block.

    They reach the portal of `url` and `portals`, and are logged in to `url` unless `login` is false. They are
    numbered from `first`. `initiators` replaces their iSCSI names. `memory` is in MiB.
    """
    lun = Url.parse(url) if isinstance(url, str) else url
    allowed = [Portal.parse(str(portal)) for portal in portals] + ([lun.portal] if lun else [])
    if count < 1:
        raise Error("the number of nodes must be at least 1")
    if initiators and len(initiators) != count:
        raise Error(f"{count} nodes need {count} initiator names, not {len(initiators)}")
    Machine.find_program()  # Before the guest is built, which takes a while.
    guest = guest or get_guest()

    def prepare(node: Node) -> None:
        node.boot()
        for portal in allowed:
            node.allow(portal)
        if lun and login:
            node.login(lun)
        elif lun:
            node._export(PORTAL=str(lun.portal), TARGET=lun.target)

    # The nodes are killed first, which ends the threads that wait for them.
    with ThreadPoolExecutor(count) as threads, contextlib.ExitStack() as cleanup:
        nodes = []
        for index in range(count):
            nodes.append(Node(guest, first + index, initiator=initiators[index] if initiators else None, memory=memory))
            cleanup.callback(nodes[-1].kill)
        list(threads.map(prepare, nodes))
        yield nodes


def _is_address(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True
