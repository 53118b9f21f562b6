"""Joins one connection of a guest, which QEMU passes as standard input, to a portal.

Usage: relay.py PORTALS ERRORS NUMBER. Line NUMBER of the file PORTALS is "HOST PORT". QEMU runs this file as a
script, so it imports nothing of the package.
"""

import contextlib
import os
import socket
import sys
import threading


def _copy(source: socket.socket, sink: socket.socket) -> None:
    with contextlib.suppress(OSError):
        while data := source.recv(1 << 18):
            sink.sendall(data)
    # iSCSI has no use for a half-closed connection.
    os._exit(0)


def _main(portals: str, errors: str, number: str) -> None:
    # Standard error is the connection too, and must not carry a traceback.
    os.dup2(os.open(os.devnull, os.O_WRONLY), 2)
    with open(portals) as file:
        host, port = file.readlines()[int(number)].split()
    try:
        portal = socket.create_connection((host, int(port)), timeout=10)
    except OSError as error:
        with open(errors, "w") as file:
            file.write(f"cannot connect to port {port} of {host}: {error.strerror or error}")
        return
    guest = socket.socket(fileno=0)
    for end in (guest, portal):
        end.settimeout(None)
        with contextlib.suppress(OSError):
            end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    threading.Thread(target=_copy, args=(portal, guest)).start()
    _copy(guest, portal)


if __name__ == "__main__":
    _main(*sys.argv[1:])
