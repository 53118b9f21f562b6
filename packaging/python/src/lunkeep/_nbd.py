"""A disk that lunkeep-initiator exports over NBD (the NBD project's doc/proto.md)."""

from __future__ import annotations

import contextlib
import dataclasses
import errno
import io
import os
import socket
import struct
import threading
import weakref
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING

from ._locks import RangeLock
from ._programs import Error

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer

_READ = 0
_WRITE = 1
_FLUSH = 3
_FUA = 1
_READ_ONLY = 2
_FIXED_NEWSTYLE_NO_ZEROES = 3
_OPTION_GO = 7
_REPLY_ACK = 1
_REPLY_INFO = 3
_INFO_EXPORT = b"\0\0"
_INFO_BLOCK_SIZE = b"\0\3"
_REQUEST_MAGIC = 0x25609513
_CHUNK = 1 << 20  # Bytes in one request.
_CONNECTIONS_MAX = 8  # For each process. An export admits 32.


class DiskError(Error, OSError):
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


@dataclasses.dataclass(frozen=True)
class Description:
    """What an export says about its disk."""

    size: int = 0
    block_size: int = 0
    is_read_only: bool = False


class Export:
    """Reads and writes any bytes of a disk, although the export transfers only whole blocks. Threads may share it.

    `identity` is the same for all exports of one disk, if it is known.
    """

    def __init__(
        self,
        path: str,
        name: str,
        *,
        is_claimed: bool,
        identity: str | None = None,
        log: Callable[[], str] = str,
        timeout: float | None = None,
    ) -> None:
        self.name = name
        self._path = path
        self._is_claimed = is_claimed
        self._identity = identity or path
        self._log = log
        self._timeout = timeout
        self._pool = _Pool()
        self._disk = Description()

    def describe(self) -> Description:
        with self._connection("request for the size"):
            return self._disk

    def read(self, offset: int, length: int) -> bytes:
        """Return `length` bytes."""
        with self._connection(f"read of {length} bytes at {offset}") as client:
            content = io.BytesIO()  # Unlike `join`, this holds the data only once.
            for blocks, wanted in self._split(offset, length):
                data = _request(client, _READ, 0, blocks.start, len(blocks))
                content.write(data[wanted.start - blocks.start : wanted.stop - blocks.start])
            return content.getvalue()

    def write(self, offset: int, data: ReadableBuffer, *, fua: bool = False) -> int:
        """Write all of `data`, and return its length. It is durable only with `fua`, or after `flush`."""
        view = memoryview(data).cast("B")
        flags = _FUA if fua else 0
        with self._connection(f"write of {len(view)} bytes at {offset}") as client:
            for blocks, wanted in self._split(offset, len(view)):
                part = view[wanted.start - offset : wanted.stop - offset]
                if wanted == blocks:
                    # Between another thread's read and rewrite of one of these blocks, this write would be undone.
                    with RangeLock(self._identity, blocks, is_exclusive=False):
                        _request(client, _WRITE, flags, blocks.start, len(blocks), part)
                else:
                    self._rewrite(client, flags, blocks, wanted, part)
        return len(view)

    def _rewrite(self, client: socket.socket, flags: int, blocks: range, wanted: range, part: memoryview) -> None:
        """Write `part` to `wanted`, together with the present content of the rest of `blocks`."""
        block_size = self._disk.block_size
        lock = RangeLock(self._identity, blocks, is_exclusive=True)
        try:
            lock.acquire()
            content = bytearray(len(blocks))
            # Only the first and the last block can be partly covered, and they may be the same.
            for start in {blocks.start, blocks.stop - block_size}:
                if start < wanted.start or wanted.stop < start + block_size:
                    at = start - blocks.start
                    content[at : at + block_size] = _request(client, _READ, 0, start, block_size)
            content[wanted.start - blocks.start : wanted.stop - blocks.start] = part
        except BaseException:
            lock.release()
            raise
        try:
            _request(client, _WRITE, flags, blocks.start, len(blocks), memoryview(content))
        except BaseException:
            # After a timeout or Ctrl-C, the write may still arrive, and would undo later ones to these blocks.
            _release_when_idle(lock, client)
            raise
        lock.release()

    def flush(self) -> None:
        """Make the completed writes of all threads durable, as fsync does."""
        with self._connection("flush") as client:
            _request(client, _FLUSH, 0, 0, 0)

    def error(self, action: str, number: int, reason: object) -> DiskError:
        """Make the exception for a failure with this errno."""
        is_lost = self._is_claimed and number == errno.ESHUTDOWN
        if is_lost:
            reason = "the claim has ended"
        message = f"{self.name}: the {action} failed: {reason}\n{self._log()}".rstrip()
        failure = NotOwnerError(message) if is_lost else DiskError(message)
        failure.errno = number
        return failure

    def _split(self, offset: int, length: int) -> list[tuple[range, range]]:
        """Return the bytes of each request, which are whole blocks, and those of them that are wanted."""
        end = offset + length
        # Check the whole range first, so that a mistake does not leave a part written.
        if not 0 <= offset <= end <= self._disk.size:
            raise OSError(errno.EINVAL, f"Invalid argument; the disk has {self._disk.size} bytes")
        if length == 0:
            return []
        aligned_start = offset - offset % self._disk.block_size
        aligned_end = end + -end % self._disk.block_size
        requests = []
        for start in range(aligned_start, aligned_end, _CHUNK):
            blocks = range(start, min(start + _CHUNK, aligned_end))
            wanted = range(max(offset, blocks.start), min(end, blocks.stop))
            requests.append((blocks, wanted))
        return requests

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
            if isinstance(error, (ConnectionError, FileNotFoundError)):
                raise self.error(action, errno.ESHUTDOWN, "the disk is closed") from error
            raise self.error(action, error.errno or errno.EIO, error) from error

    def _connect(self, client: socket.socket) -> None:
        client.settimeout(self._timeout)
        client.connect(self._path)
        if not client.recv(1, socket.MSG_PEEK) and os.path.exists(self._path):
            raise OSError(errno.EMFILE, "the export refused a connection; it admits 32 from all processes")
        _receive(client, 18)  # The greeting.
        # The option's data are an empty name and an empty list of requests.
        client.sendall(struct.pack(">I8sII6x", _FIXED_NEWSTYLE_NO_ZEROES, b"IHAVEOPT", _OPTION_GO, 6))
        size = 0
        block_size = 0
        flags = 0
        while True:
            kind, length = struct.unpack(">12xII", _receive(client, 20))
            body = _receive(client, length)
            if kind == _REPLY_ACK:
                self._disk = Description(size, block_size, bool(flags & _READ_ONLY))
                return
            if kind != _REPLY_INFO:
                raise OSError(errno.EIO, body.decode(errors="replace"))
            if body.startswith(_INFO_EXPORT):
                size, flags = struct.unpack_from(">QH", body, 2)
            elif body.startswith(_INFO_BLOCK_SIZE):
                (block_size,) = struct.unpack_from(">I", body, 2)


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


def _release_when_idle(lock: RangeLock, client: socket.socket) -> None:
    """Release the lock in the background, once the export has finished this connection's requests and closed it."""

    def wait_and_release(connection: socket.socket) -> None:
        with contextlib.suppress(OSError), connection:
            connection.settimeout(None)
            connection.shutdown(socket.SHUT_WR)
            while connection.recv(_CHUNK):
                pass
        lock.release()

    lock.thread = None
    try:
        threading.Thread(target=wait_and_release, args=[client.dup()], name="lunkeep-write", daemon=True).start()
    except (OSError, RuntimeError):
        lock.release()  # There is no descriptor or thread left. Later writes must not wait forever.


def _close_all(clients: list[socket.socket]) -> None:
    # Empty the list, because a buffer's finalizer may still write after this.
    while clients:
        clients.pop().close()
