"""A hung node is fenced, and cannot write when it wakes. Run with: pytest test_fencing.py"""

from collections.abc import Callable

from lunkeep.lab import Node


def test_fenced_node_cannot_write(lunkeep_nodes: Callable[[int], list[Node]]) -> None:
    old, new = lunkeep_nodes(2)
    for node in (old, new):
        node.run("fence_scsi --devices $DISK --plug node$NODE --key $NODE --action on", check=True)
    old.run("mkfs.ext4 -q $DISK; mount $DISK /mnt; echo 10 >/sys/block/${DISK##*/}/device/timeout", check=True)
    load = old.start("while true; do dd if=/dev/urandom of=/mnt/data bs=1M count=1 conv=fsync; touch wrote; done")
    old.run("until [ -e wrote ]; do sleep 0.1; done")
    old.pause()

    new.run("fence_scsi --devices $DISK --plug node1 --key 1 --action off", check=True)
    checksum = "set -o pipefail; dd if=$DISK bs=1M iflag=direct status=none | cksum"
    before = new.run(checksum, check=True).output

    old.resume()
    assert load.wait(120).code != 0
    old.run("sync; dmesg | grep 'reservation conflict'", check=True)
    assert new.run(checksum).output == before
    new.run("mount $DISK /mnt; echo taken over >/mnt/data; umount /mnt; e2fsck -fn $DISK", check=True)
