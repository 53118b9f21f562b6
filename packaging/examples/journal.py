"""A service that appends one entry to each block of its disk, and reports each as committed.

Usage: lunkeep-initiator claim URL -- python3 journal.py [--no-fsync] ENTRY...

With --no-fsync it has a bug that only a power cut reveals. test_journal.py finds it.
"""

import itertools
import os
import signal
import socket
import struct
import sys

BLOCK = 4096


class Disk:
    """The claimed LUN, over NBD. With `claim --device`, which needs root, use the functions of `os` instead."""

    def __init__(self) -> None:
        self.socket = socket.socket(socket.AF_UNIX)
        self.socket.connect(os.environ["NBD_SOCKET"])
        self.replies = self.socket.makefile("rb")
        self.replies.read(18)  # The greeting.
        self.socket.sendall(struct.pack(">I8sII", 3, b"IHAVEOPT", 1, 0))  # NBD_OPT_EXPORT_NAME
        self.replies.read(10)  # The size and flags.

    def pread(self, length: int, offset: int) -> bytes:
        self.request(0, offset, length)  # NBD_CMD_READ
        return self.replies.read(length)

    def pwrite(self, data: bytes, offset: int) -> None:
        self.request(1, offset, len(data), data)  # NBD_CMD_WRITE

    def fsync(self) -> None:
        self.request(3, 0, 0)  # NBD_CMD_FLUSH

    def request(self, command: int, offset: int, length: int, data: bytes = b"") -> None:
        self.socket.sendall(struct.pack(">IHHQQI", 0x25609513, 0, command, 0, offset, length) + data)
        _, errno, _ = struct.unpack(">IIQ", self.replies.read(16))
        if errno:
            raise OSError(errno, os.strerror(errno))


def main() -> None:
    disk = Disk()
    entries = [argument for argument in sys.argv[1:] if argument != "--no-fsync"]
    # After a takeover, continue behind the former owner's entries.
    first = next(number for number in itertools.count() if not any(disk.pread(BLOCK, number * BLOCK)))
    for number, entry in enumerate(entries, first):
        disk.pwrite(entry.encode().ljust(BLOCK, b"\0"), number * BLOCK)
        if "--no-fsync" not in sys.argv:
            disk.fsync()
        print("committed", entry, flush=True)
    # Keep running, as a service does. The claim would flush the disk after an exit.
    signal.pause()


if __name__ == "__main__":
    main()
