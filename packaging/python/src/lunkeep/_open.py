"""Opens the disks of any target from their URLs."""

from __future__ import annotations

import atexit
import contextlib
import json
import math
import os
import re
import socket
import subprocess
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, TypeVar

from ._claim import Claim
from ._device import BlockDevice
from ._nbd import Export
from ._process import Process, make_directory, without_long_tmpdir
from ._programs import Error, program

URL_VARIABLE = "LUNKEEP_URL_"
_PLAIN_URL = re.compile(r"iscsi://([\w.-]+|\[[0-9a-fA-F:.]+\])(:\d{1,5})?/[\w.:-]+/\d+", re.ASCII)
_SOCKET_DIRECTORY_MAX = 70  # Bytes. The rest of `sun_path` is for this module's directory and socket.
# This command stands in for the interpreter. A service manager sends SIGTERM to all processes at once, and without
# it the disks would be parked, and a successor started, while the interpreter is still shutting down. It
# also survives the signals that `claim` passes on.
_STAND_IN = ["/bin/sh", "-c", "trap '' TERM HUP QUIT USR1 USR2 ALRM; read -r _; exit 0"]
_P = TypeVar("_P", bound=Process)


@contextlib.contextmanager
def open(url: str, *, options: Sequence[str] = ()) -> Iterator[BlockDevice]:
    """Open a LUN without claiming it, for a `with` block whose end flushes it. `options` are flags of `attach`."""
    process = _start(Process, ["attach"], [url], options, _STAND_IN)
    disk = None
    try:
        ready = process._wait_until(lambda: _find_export(process), "opening the LUN", math.inf)
        name = url if _PLAIN_URL.fullmatch(url) else "disk"
        export = Export(ready["socket"], name, is_claimed=False, identity=ready["identity"], log=process._messages)
        disk = BlockDevice(export)
        yield disk
    finally:
        if disk is not None:
            disk._close_without_flush()  # `attach` flushes as it ends, and its exit code gives the result.
        process._finish(is_serving=disk is not None)
    process._check_exit()


def claim(*urls: str, options: Sequence[str] = ()) -> Claim:
    """Claim the LUNs as one, or raise `Error` if one is in use. `options` are flags of `lunkeep-initiator claim`."""
    return _start_and_wait(urls, options, timeout=None)


def standby(*urls: str, options: Sequence[str] = ()) -> Claim:
    """Stand by for the LUNs, and take them when their owner leaves or fails. Returns as an owner or as a standby.

    Nothing stops this process when it is replaced: check `status.lease` before each answer, or use `serve`.
    """
    return _start_and_wait(urls, with_flags(options, "--standby"), timeout=0)


def _start_and_wait(urls: Sequence[str], options: Sequence[str], timeout: float | None) -> Claim:
    with contextlib.ExitStack() as cleanup:
        started = cleanup.enter_context(start_claim(urls, options, _STAND_IN))
        started._wait_until(lambda: started._find("waiting", "claimed"), "claiming the LUN", math.inf)
        started.wait_until_owner(timeout)
        cleanup.pop_all()
    return started


def with_flags(options: Sequence[str], *flags: str) -> list[str]:
    """Add the flags that `options` lacks."""
    if isinstance(options, str):
        raise TypeError("options must be a list of arguments, not a string")
    given = {option.partition("=")[0] for option in options}
    return [*(flag for flag in flags if flag not in given), *options]


def start_claim(
    urls: Sequence[str], options: Sequence[str], command: Sequence[str], files: Sequence[int] = ()
) -> Claim:
    """Start `claim`. `command` inherits `files`, and must exit when its standard input becomes readable."""
    with contextlib.ExitStack() as cleanup:
        is_short = len(os.fsencode(tempfile.gettempdir())) <= _SOCKET_DIRECTORY_MAX
        directory = make_directory(None if is_short else "/tmp", cleanup)
        status = str(directory / "status.sock")
        started = _start(Claim, ["claim", "--status-socket", status], urls, options, command, files, [directory])
        started._cleanup.enter_context(cleanup.pop_all())
    started._status_socket = status
    owner = os.getpid()

    def close_at_exit() -> None:
        if os.getpid() == owner:
            started.close()

    atexit.register(close_at_exit)
    started._cleanup.callback(atexit.unregister, close_at_exit)
    return started


def _start(
    kind: type[_P],
    subcommand: Sequence[str],
    urls: Sequence[str],
    options: Sequence[str],
    command: Sequence[str],
    files: Sequence[int] = (),
    directories: Sequence[Path] = (),
) -> _P:
    if not urls or not all(isinstance(url, str) for url in urls):
        raise TypeError("give one or more URLs, each as a string argument")
    environment = without_long_tmpdir(os.environ)
    shown = []
    for number, url in enumerate(urls):
        # Every user can read a command line, and exceptions quote it. Even a malformed URL may hold a password.
        if _PLAIN_URL.fullmatch(url):
            shown.append(url)
        elif "\0" in url:
            raise Error("a URL cannot contain NUL")
        else:
            environment[f"{URL_VARIABLE}{number}"] = url
            shown.append(f"env:{URL_VARIABLE}{number}")
    arguments = [str(program("lunkeep-initiator")), *subcommand, *shown, *with_flags(options, "--json"), "--", *command]
    node = socket.gethostname()
    process = kind(node, arguments, environment, stdin=subprocess.PIPE, files=files, directories=directories)
    process._description = " ".join(["lunkeep-initiator", subcommand[0], *shown])
    return process


def _find_export(process: Process) -> dict[str, Any] | None:
    lines = process.output.split("\n")[:-1]
    return next((json.loads(line) for line in lines if line.startswith("{")), None)
