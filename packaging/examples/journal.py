"""A service that appends one entry to each block of its disk, and reports each as committed.

Usage: lunkeep-initiator claim URL -- python3 journal.py [--no-fsync] ENTRY...

With --no-fsync it has a bug that only a power cut reveals. test_journal.py finds it.
"""

import itertools
import signal
import sys

import lunkeep

BLOCK = 4096


def main() -> None:
    disk = lunkeep.Service().disks[0]
    entries = [argument for argument in sys.argv[1:] if argument != "--no-fsync"]
    # After a takeover, continue behind the former owner's entries.
    first = next(number for number in itertools.count() if not any(disk.read(number * BLOCK, BLOCK)))
    for number, entry in enumerate(entries, first):
        disk.write(number * BLOCK, entry.encode().ljust(BLOCK, b"\0"))
        if "--no-fsync" not in sys.argv:
            disk.flush()
        print("committed", entry, flush=True)
    # Keep running, as a service does. The claim would flush the disk after an exit.
    signal.pause()


if __name__ == "__main__":
    main()
