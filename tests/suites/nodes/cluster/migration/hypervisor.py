"""Runs the stand-in guest of one node. Like libvirtd, it is no child of the node daemon.

Usage: hypervisor.py FOLDER NODE

The guest's memory is a counter. It writes its process ID to the counter's block of the first LUN and the
counter to block 0 of the last, flushes both, and appends `EVENT NODE PID COUNTER` to FOLDER/journal.

An order is a file, which is removed once it has been taken:

NODE.launch   `boot` or the counter with which to resume, and the cluster's state directory.
NODE.pause    The ID of a process. The guest saves its counter in NODE.memory, and waits until that ends.
NODE.destroy  Kills the guest.

NODE.runs exists while there is a guest.
"""

import hashlib
import os
import signal
import socket
import struct
import sys
import tempfile
import time
from pathlib import Path

BLOCK = 512
# The LUNs have room for this many blocks.
COUNTER_MAX = 100_000
READ, WRITE, FLUSH = 0, 1, 3
NODE = sys.argv[2]


class Disk:
    """An NBD client."""

    def __init__(self, path: Path) -> None:
        connection = socket.socket(socket.AF_UNIX)
        connection.connect(str(path))
        self.stream = connection.makefile("rwb")
        self.exchange(b"", 18)
        # Fixed newstyle without padding, then NBD_OPT_EXPORT_NAME.
        self.exchange(struct.pack(">I8sII", 3, b"IHAVEOPT", 1, 0), 10)

    def exchange(self, request: bytes, length: int) -> bytes:
        self.stream.write(request)
        self.stream.flush()
        reply = self.stream.read(length)
        if len(reply) < length:
            raise OSError("the export is closed")
        return reply

    def request(self, command: int, block: int = 0, data: bytes = b"") -> None:
        length = 0 if command == FLUSH else BLOCK
        header = struct.pack(">IHHQQI", 0x25609513, 0, command, 0, block * BLOCK, length)
        if any(self.exchange(header + data, 16)[4:8]):
            raise OSError("the request has failed")

    def read(self, block: int) -> int:
        self.request(READ, block)
        return int.from_bytes(self.exchange(b"", BLOCK)[:8], "big")

    def write(self, block: int, number: int) -> None:
        self.request(WRITE, block, number.to_bytes(8, "big").ljust(BLOCK, b"\0"))


def log(event: str, counter: int) -> None:
    with open("journal", "a") as journal:
        journal.write(f"{event} {NODE} {os.getpid()} {counter}\n")


def connect(state: str) -> list[Disk]:
    """Opens the LUNs in the node's socket directory, which is in one of two places."""
    own = Path(state, NODE)
    digest = hashlib.sha256(bytes(own)).hexdigest()[:16]
    places = [own / "nbd", Path(tempfile.gettempdir(), f"lunkeep-node-{digest}")]
    return [Disk(path) for place in places for path in sorted(place.glob("0-[0-9].sock"))]


def pause_if_ordered(counter: int) -> None:
    order = Path(f"{NODE}.pause")
    if order.exists():
        sender = Path("/proc", order.read_text().strip())
        order.unlink()
        Path(f"{NODE}.memory").write_text(str(counter))
        while sender.exists():
            time.sleep(0.05)


def run_guest(memory: str, state: str) -> None:
    disks = connect(state)
    counter = disks[-1].read(0) if memory == "boot" else int(memory)
    log("boot" if memory == "boot" else "resume", counter)
    while counter < COUNTER_MAX:
        pause_if_ordered(counter)
        # An outdated copy may read. It goes on to write, which must fail.
        is_current = disks[-1].read(0) == counter
        counter += 1
        disks[0].write(counter, os.getpid())
        if not is_current:
            log("outdated", counter)
        disks[-1].write(0, counter)
        for disk in disks:
            disk.request(FLUSH)
        log("flushed", counter)
        time.sleep(0.05)


def launch(memory: str, state: str) -> int:
    guest = os.fork()
    if guest == 0:
        try:
            run_guest(memory, state)
        finally:
            log("crash", 0)
            os._exit(1)
    return guest


def main() -> None:
    os.chdir(sys.argv[1])
    parent = os.getppid()
    runs = Path(f"{NODE}.runs")
    launch_order = Path(f"{NODE}.launch")
    destroy_order = Path(f"{NODE}.destroy")
    guest = None
    print("ready", flush=True)
    while os.getppid() == parent:
        if guest and os.waitpid(guest, os.WNOHANG)[0]:
            guest = None
            runs.unlink()
        if launch_order.exists():
            guest = guest or launch(*launch_order.read_text().strip().split(" ", 1))
            runs.touch()
            launch_order.unlink()
        if destroy_order.exists():
            if guest:
                os.kill(guest, signal.SIGKILL)
                os.waitpid(guest, 0)
                guest = None
                runs.unlink()
            destroy_order.unlink()
        time.sleep(0.05)


main()
