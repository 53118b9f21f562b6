"""Runs in a guest, and keeps several commands in flight on the start of a disk, whatever the target answers.

Usage: check_load.py DISK read|write|verify AREA-BYTES STATUS-FILE. The status file counts the requests that
succeeded, failed, and read back wrong data. The load ends when the file STATUS-FILE.stop exists.
"""

import itertools
import mmap
import os
import sys
import threading
import time

_THREADS = 8
_SIZE = 16384


def _main(disk: str, mode: str, area: str, status: str) -> None:
    good, failed, wrong = ([0] * _THREADS for _ in range(3))
    stop = threading.Event()
    file = os.open(disk, os.O_DIRECT | (os.O_RDONLY if mode == "read" else os.O_RDWR))

    def work(number: int) -> None:
        # O_DIRECT needs aligned memory. Each thread has its own blocks, so that it knows what they hold.
        buffer = mmap.mmap(-1, _SIZE)
        for offset in itertools.cycle(range(number * _SIZE, int(area), _THREADS * _SIZE)):
            if stop.is_set():
                return
            data = os.urandom(16) * (_SIZE // 16)
            try:
                if mode != "read":
                    buffer[:] = data
                    os.pwrite(file, buffer, offset)
                if mode != "write":
                    buffer[:] = bytes(_SIZE)
                    os.preadv(file, [buffer], offset)
            except OSError:
                failed[number] += 1
                time.sleep(0.02)
            else:
                (wrong if mode == "verify" and buffer[:] != data else good)[number] += 1

    threads = [threading.Thread(target=work, args=(number,)) for number in range(_THREADS)]
    for thread in threads:
        thread.start()
    running = True
    while running:
        time.sleep(0.1)
        if os.path.exists(f"{status}.stop"):
            stop.set()
        running = any(thread.is_alive() for thread in threads)
        with open(f"{status}.new", "w") as new:
            print(sum(good), sum(failed), sum(wrong), file=new)
        os.rename(f"{status}.new", status)


if __name__ == "__main__":
    _main(*sys.argv[1:])
