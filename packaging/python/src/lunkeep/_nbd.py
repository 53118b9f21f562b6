"""A disk that lunkeep-initiator exports over NBD (the NBD project's doc/proto.md)."""

from __future__ import annotations

import contextlib
import errno
import io
import os
import socket
import struct
import threading
import weakref
from collections.abc import Callable, Iterator

from ._programs import Error

_READ = 0
_WRITE = 1
_FLUSH = 3
_FUA = 1
_FIXED_NEWSTYLE_NO_ZEROES = 3
_OPTION_GO = 7
_REPLY_ACK = 1
_REPLY_INFO = 3
_INFO_EXPORT = b"\0\0"
_INFO_BLOCK_SIZE = b"\0\3"
_REQUEST_MAGIC = 0x25609513
_CHUNK = 1 << 20  # Bytes in one request.
_CONNECTIONS_MAX = 8  # For each process. An export admits 32.


class DiskError(Error):
    """A read, write or flush failed. `errno` is the reason, such as `errno.ENOSPC`."""

    __module__ = "lunkeep"
    errno: int = errno.EIO


class NotOwnerError(DiskError):
    """This node does not own the disks: it stands by, or its claim has ended."""

    __module__ = "lunkeep"
    errno = errno.ESHUTDOWN


class _Pool:
    """One process's connections. Each carries one request at a time."""

    def __init__(self) -> None:
        self.pid = os.getpid()
        self.places = threading.Semaphore(_CONNECTIONS_MAX)
        self.idle: list[socket.socket] = []
        weakref.finalize(self, _close_all, self.idle)


class BlockDevice:
    """The content of a LUN. Offsets and lengths are in bytes, and multiples of `block_size`. Threads may share it."""

    def __init__(
        self, path: str, name: str, *, is_claimed: bool, log: Callable[[], str] = str, timeout: float | None = None
    ) -> None:
        self._path = path
        self._name = name
        self._is_claimed = is_claimed
        self._log = log
        self._timeout = timeout
        self._pool = _Pool()
        self._size = 0
        self._block_size = 0

    def __repr__(self) -> str:
        return f"<lunkeep.BlockDevice {self._name}>"

    @property
    def size(self) -> int:
        """The usable size in bytes."""
        with self._connection("request for the size"):
            return self._size

    @property
    def block_size(self) -> int:
        """The size of a logical block in bytes."""
        with self._connection("request for the block size"):
            return self._block_size

    def read(self, offset: int, length: int) -> bytes:
        """Return `length` bytes."""
        with self._connection(f"read of {length} bytes at {offset}") as client:
            content = io.BytesIO()  # Unlike `join`, this holds the data only once.
            content.writelines(_request(client, _READ, 0, offset + at, n) for at, n in self._split(offset, length))
            return content.getvalue()

    def write(self, offset: int, data: bytes, *, fua: bool = False) -> None:
        """Write `data`. It is durable only with `fua`, or after `flush`."""
        view = memoryview(data).cast("B")
        with self._connection(f"write of {len(view)} bytes at {offset}") as client:
            for at, count in self._split(offset, len(view)):
                _request(client, _WRITE, _FUA if fua else 0, offset + at, count, view[at : at + count])

    def flush(self) -> None:
        """Make the completed writes of all threads durable, as fsync does."""
        with self._connection("flush") as client:
            _request(client, _FLUSH, 0, 0, 0)

    def _split(self, offset: int, length: int) -> list[tuple[int, int]]:
        """Check the whole range first, so that a mistake does not leave a part written."""
        if offset % self._block_size or length % self._block_size:
            raise OSError(errno.EINVAL, f"Invalid argument; use multiples of the block size, {self._block_size}")
        if not 0 <= offset <= offset + length <= self._size:
            raise OSError(errno.EINVAL, f"Invalid argument; the disk has {self._size} bytes")
        return [(at, min(_CHUNK, length - at)) for at in range(0, length, _CHUNK)]

    @contextlib.contextmanager
    def _connection(self, action: str) -> Iterator[socket.socket]:
        if self._pool.pid != os.getpid():
            self._pool = _Pool()  # After a fork, the parent would get this process's replies.
        pool = self._pool
        try:
            # A connection is reused only after a success: otherwise a reply may be outstanding.
            with pool.places, contextlib.ExitStack() as cleanup:
                try:
                    client = cleanup.enter_context(pool.idle.pop())
                except IndexError:
                    client = cleanup.enter_context(socket.socket(socket.AF_UNIX))
                    self._connect(client)
                yield client
                cleanup.pop_all()
                pool.idle.append(client)
        except OSError as error:
            has_ended = isinstance(error, (ConnectionError, FileNotFoundError))
            number = errno.ESHUTDOWN if has_ended else error.errno or errno.EIO
            is_lost = self._is_claimed and number == errno.ESHUTDOWN
            reason = "the claim has ended" if is_lost else "the disk is closed" if has_ended else error
            message = f"{self._name}: the {action} failed: {reason}\n{self._log()}".rstrip()
            failure = NotOwnerError(message) if is_lost else DiskError(message)
            failure.errno = number
            raise failure from error

    def _connect(self, client: socket.socket) -> None:
        client.settimeout(self._timeout)
        client.connect(self._path)
        if not client.recv(1, socket.MSG_PEEK) and os.path.exists(self._path):
            raise OSError(errno.EMFILE, "the export refused a connection; it admits 32 from all processes")
        _receive(client, 18)  # The greeting.
        # The option's data are an empty name and an empty list of requests.
        client.sendall(struct.pack(">I8sII6x", _FIXED_NEWSTYLE_NO_ZEROES, b"IHAVEOPT", _OPTION_GO, 6))
        while True:
            kind, length = struct.unpack(">12xII", _receive(client, 20))
            body = _receive(client, length)
            if kind == _REPLY_ACK:
                return
            if kind != _REPLY_INFO:
                raise OSError(errno.EIO, body.decode(errors="replace"))
            if body.startswith(_INFO_EXPORT):
                (self._size,) = struct.unpack_from(">Q", body, 2)
            elif body.startswith(_INFO_BLOCK_SIZE):
                (self._block_size,) = struct.unpack_from(">I", body, 2)


def _request(
    client: socket.socket, command: int, flags: int, offset: int, length: int, data: bytes | memoryview = b""
) -> bytes:
    # MSG_NOSIGNAL, for programs that restore the default action of SIGPIPE.
    header = struct.pack(">IHHQQI", _REQUEST_MAGIC, flags, command, 0, offset, length)
    client.sendall(header + data, socket.MSG_NOSIGNAL)
    (number,) = struct.unpack(">4xI8x", _receive(client, 16))
    if number:
        raise OSError(number, os.strerror(number))
    return _receive(client, length if command == _READ else 0)


def _receive(client: socket.socket, length: int) -> bytes:
    parts = []
    while length:
        if not (part := client.recv(length, socket.MSG_WAITALL)):
            raise ConnectionError("the export has ended")
        parts.append(part)
        length -= len(part)
    return b"".join(parts)


def _close_all(clients: list[socket.socket]) -> None:
    for client in clients:
        client.close()
