"""The loop of a daemon. Its function runs as the COMMAND of `claim`, whose supervisor can suspend and kill it."""

from __future__ import annotations

import contextlib
import fcntl
import importlib
import io
import logging
import math
import multiprocessing.spawn
import os
import pickle
import select
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any, BinaryIO

from ._claim import Claim
from ._nbd import NotOwnerError
from ._open import URL_VARIABLE, start_claim, with_flags
from ._programs import Error
from ._service import Service
from ._status import Status

_PAUSE = 0.25  # Seconds between two claims, so that a repeated loss does not spin.
_UNREACHABLE = 3  # Exit codes of `claim`.
_LOST = 10
_RUN = (
    "import pickle, sys; job = open(int(sys.argv[1]), 'rb'); job.seek(0); sys.path[:], sys.argv[:] = pickle.load(job); "
    "from lunkeep._serve import {0}; {0}(job)"
)
_ADVICE = "Define it at the top level of a file, and bind its arguments with functools.partial."
_is_loading = False


class _Terminated(BaseException):
    """SIGTERM has arrived."""


def serve(
    function: Callable[[Service], object],
    *urls: str,
    options: Sequence[str] = (),
    on_status: Callable[[Status], object] | None = None,
) -> None:
    """Stand by for the LUNs, call `function` while this node owns them, and stand by again after a loss.

    `function` runs in a new interpreter, which is suspended or killed before a successor starts. As with the start
    method "spawn" of multiprocessing, it must be picklable, and the main module needs `if __name__ == "__main__":`.
    `on_status` is called in this process at each change. `options` are flags of `lunkeep-initiator claim`.

    Flushes and parks the disks when `function` returns or raises, or at SIGTERM. Its exception becomes `Error`,
    and so does returning while a process that it has started still runs.
    """
    if _is_loading:
        sys.exit('importing its module calls serve(); put that call under `if __name__ == "__main__":`')
    options = with_flags(options, "--standby", "--wait-for-target")
    with contextlib.ExitStack() as cleanup:
        # Standard output and standard error of `claim` are taken by its events, so the function gets copies of ours.
        streams = [cleanup.enter_context(os.fdopen(os.dup(stream), "wb")).fileno() for stream in (1, 2)]
        job = cleanup.enter_context(tempfile.TemporaryFile())
        job.write(_describe(function, streams))
        job.flush()
        files = [job.fileno(), *streams]
        cleanup.enter_context(_until_sigterm())
        _check(job.fileno())
        command = _python("run", job.fileno())
        retried = (_LOST, _UNREACHABLE) if "--wait-for-target" in options else (_LOST,)
        while reason := _follow(start_claim(urls, options, command, files), on_status, retried):
            logging.getLogger("lunkeep").warning("standing by again after: %s", reason)
            time.sleep(_PAUSE)


def _follow(claim: Claim, on_status: Callable[[Status], object] | None, retried: Sequence[int]) -> str | None:
    """Follow the claim to its end, and return the reason to stand by again, if there is one."""
    try:
        for status in claim.watch():
            if on_status:
                on_status(status)
        claim.wait(math.inf)
    except _Terminated:
        claim.close()
        raise
    finally:
        claim._leave()
    # Once the function has run, the exit code may be its own.
    if loss := claim._loss():
        return str(loss.get("reason", "the target may have lost unflushed writes"))
    if claim.returncode in retried and not claim._find("claimed"):
        return claim._messages() or "the claim was lost"
    claim._check_exit()
    return None


@contextlib.contextmanager
def _until_sigterm() -> Iterator[None]:
    """End the block by an exception at SIGTERM, unless the program handles that signal itself."""

    def interrupt(*_: object) -> None:
        # A second one must not interrupt the cleanup. Subprocesses would inherit SIG_IGN.
        signal.signal(signal.SIGTERM, lambda *_: None)
        raise _Terminated

    with contextlib.ExitStack() as cleanup, contextlib.suppress(_Terminated):
        if threading.current_thread() is threading.main_thread() and signal.getsignal(signal.SIGTERM) == signal.SIG_DFL:
            cleanup.callback(signal.signal, signal.SIGTERM, signal.SIG_DFL)
            signal.signal(signal.SIGTERM, interrupt)
        yield


def _python(entry: str, job: int) -> list[str]:
    flags = subprocess._args_from_interpreter_flags()  # type: ignore[attr-defined]
    return [sys.executable, *flags, "-c", _RUN.format(entry), str(job)]


def _describe(function: Callable[[Service], object], streams: Sequence[int]) -> bytes:
    main = sys.modules["__main__"]
    name = getattr(main.__spec__, "name", None)
    try:
        pickled = pickle.dumps(function)
    except (pickle.PicklingError, AttributeError, TypeError) as error:
        raise Error(f"serve() cannot pass on the function: {error}\n{_ADVICE}") from error
    job = (streams, None if name == "__main__" else name, getattr(main, "__file__", None))
    return pickle.dumps((sys.path, sys.argv)) + pickle.dumps(job) + pickled


def _check(job: int) -> None:
    """Load the function now: a standby would find out only at the failover that it cannot."""
    null = subprocess.DEVNULL
    pipe = subprocess.PIPE
    check = subprocess.run(_python("check", job), stdin=null, stdout=null, stderr=pipe, pass_fds=[job], check=False)
    if check.returncode:
        reason = check.stderr.decode(errors="replace").strip().rpartition("\n")[2]
        raise Error(f"a new interpreter cannot load the function of serve(): {reason}")


class _Loader(pickle.Unpickler):
    """Imports the main module under another name, if the function needs it."""

    def __init__(self, job: BinaryIO, name: str | None, path: str | None) -> None:
        super().__init__(job)
        self._name = name
        self._path = path

    def find_class(self, module: str, name: str) -> Any:
        if module == "__main__" and self._name:
            sys.modules["__main__"] = importlib.import_module(self._name)
        elif module == "__main__" and self._path:
            multiprocessing.spawn.import_main_path(self._path)  # Does nothing the second time.
        return super().find_class(module, name)


def _load(job: BinaryIO, name: str | None, path: str | None) -> Any:
    global _is_loading
    _is_loading = True
    with job:
        function = _Loader(job, name, path).load()
    _is_loading = False
    return function


def check(job: BinaryIO) -> None:
    """The main function of the interpreter that `_check` starts."""
    _, name, path = pickle.load(job)
    _load(job, name, path)


def run(job: BinaryIO) -> None:
    """The main function of the interpreter under the claim."""
    streams, name, path = pickle.load(job)
    for number, stream in enumerate(streams, 1):
        os.dup2(stream, number)
        os.close(stream)
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(line_buffering=True)  # SIGKILL would discard the buffer.
    for variable in [variable for variable in os.environ if variable.startswith(URL_VARIABLE)]:
        del os.environ[variable]
    # The parent writes to standard input to stop this process. If it signalled `claim` instead, that could be the
    # second signal after a service manager's, which abandons the final flush.
    stop = os.dup(0)
    with open(os.devnull, "rb") as null:
        os.dup2(null.fileno(), 0)
    with _until_sigterm():
        fcntl.fcntl(stop, fcntl.F_SETOWN, os.getpid())
        fcntl.fcntl(stop, fcntl.F_SETSIG, signal.SIGTERM)
        fcntl.fcntl(stop, fcntl.F_SETFL, os.O_ASYNC)
        if select.select([stop], [], [], 0)[0]:
            return
        try:
            _load(job, name, path)(Service())
        except NotOwnerError:
            sys.exit(1)  # The parent logs the reason.
        return
    # After an exit with 0, `claim` would take the function's remaining children for a service in the background.
    sys.exit(128 + signal.SIGTERM)
