"""A claim in the background, and I/O through its NBD export (the NBD project's doc/proto.md)."""

from __future__ import annotations

import os
import socket
import struct
from typing import BinaryIO

from ._process import TIMEOUT, Process
from ._programs import Error

_READ, _WRITE, _FLUSH = 0, 1, 3
_FUA = 1
_FIXED_NEWSTYLE_NO_ZEROES = 3
_OPTION_EXPORT_NAME = 1
_REQUEST_MAGIC = 0x25609513
_CHUNK = 1 << 20  # Bytes in one request.


class Claim(Process):
    """A `lunkeep-initiator claim` in the background. I/O waits for the claim, and takes whole blocks."""

    def read(self, offset: int, length: int) -> bytes:
        """Read from the LUN as this node."""
        starts = range(0, length, _CHUNK)
        return b"".join(self._request(_READ, 0, offset + at, min(_CHUNK, length - at)) for at in starts)

    def write(self, offset: int, data: bytes, *, fua: bool = False) -> None:
        """Write to the LUN as this node. The data is durable only with `fua`, or after `flush`."""
        for at in range(0, len(data), _CHUNK):
            chunk = data[at : at + _CHUNK]
            self._request(_WRITE, _FUA if fua else 0, offset + at, len(chunk), chunk)

    def flush(self) -> None:
        """Make the completed writes durable, as fsync does."""
        self._request(_FLUSH, 0, 0, 0)

    def _request(self, command: int, flags: int, offset: int, length: int, data: bytes = b"") -> bytes:
        def find_socket() -> str | None:
            return next((event["socket"] for event in self.events if event["event"] == "claimed"), None)

        path = self._wait_until(find_socket, "claiming the LUN", TIMEOUT)
        try:
            # One connection for each request, so that threads need no lock.
            with socket.socket(socket.AF_UNIX) as client, client.makefile("rb") as replies:
                client.settimeout(TIMEOUT)
                client.connect(path)
                _receive(replies, 18)  # The greeting.
                client.sendall(struct.pack(">I8sII", _FIXED_NEWSTYLE_NO_ZEROES, b"IHAVEOPT", _OPTION_EXPORT_NAME, 0))
                _receive(replies, 10)  # The export's size and flags.
                client.sendall(struct.pack(">IHHQQI", _REQUEST_MAGIC, flags, command, 0, offset, length) + data)
                _, errno, _ = struct.unpack(">IIQ", _receive(replies, 16))
                if errno:
                    raise OSError(errno, os.strerror(errno))
                return _receive(replies, length if command == _READ else 0)
        except OSError as error:
            name = "flush" if command == _FLUSH else f"{'write' if command else 'read'} of {length} bytes at {offset}"
            raise Error(f"node {self.node}: the {name} failed: {error}\n{self.output}".rstrip()) from error


def _receive(replies: BinaryIO, length: int) -> bytes:
    if len(data := replies.read(length)) < length:
        raise ConnectionError("the claim has ended")
    return data
