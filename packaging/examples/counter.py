"""Counts on a data disk, with a write-ahead log on another. On each node: python3 counter.py DATA_URL LOG_URL"""

import itertools
import sys
import time

import lunkeep


def count(service: lunkeep.Service) -> None:
    data, log = service.disks
    for number in itertools.count(int.from_bytes(log.read(0, 4096), "little") + 1):
        log.write(0, number.to_bytes(4096, "little"), fua=True)
        data.write(0, number.to_bytes(4096, "little"))
        print("epoch", service.epoch, "count", number)
        time.sleep(0.05)


if __name__ == "__main__":
    lunkeep.serve(count, *sys.argv[1:])
