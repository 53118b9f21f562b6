"""Tests of a disk as a binary file."""

from __future__ import annotations

import errno
import gc
import io
import os
import random
import shutil
import signal
import tarfile
import threading
import weakref
import zipfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import BinaryIO

import lunkeep
import pytest

MIB = 1 << 20
SIZE = 3 * MIB
FOREVER = 600_000  # Milliseconds. Such a delay ends when the test removes its fault.

pytestmark = pytest.mark.lunkeep(size=SIZE)


@pytest.fixture(autouse=True)
def own_state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LUNKEEP_INITIATOR_STATE", str(tmp_path / "state"))


@pytest.fixture
def disk(lunkeep_disk: lunkeep.Disk) -> Iterator[lunkeep.BlockDevice]:
    with lunkeep.open(lunkeep_disk.url) as opened:
        yield opened


def pick_offset(chance: random.Random) -> int:
    """Prefer the edges of blocks, of requests and of the disk."""
    edge = chance.choice([0, 512, 4096, MIB, SIZE, chance.randrange(SIZE)])
    distance = chance.choice([0, -1, 1, chance.randrange(-5000, 5000)])
    return edge + distance


def pick_length(chance: random.Random) -> int:
    if chance.random() < 0.03:
        return MIB + chance.randrange(5000)
    return chance.choice([0, 1, 511, 512, 513, 4096, chance.randrange(10_000)])


def try_seek(file: BinaryIO, offset: int, whence: int) -> int | str:
    try:
        return file.seek(offset, whence)
    except OSError as error:
        return errno.errorcode[error.errno]


def compare_one_call(chance: random.Random, disk: lunkeep.BlockDevice, file: BinaryIO) -> None:
    call = chance.choice(["seek", "seek", "read", "readinto", "write", "read at", "write at"])
    offset = pick_offset(chance)
    length = pick_length(chance)
    data = chance.randbytes(length)
    is_inside = 0 <= offset <= offset + length <= SIZE
    room = max(0, SIZE - file.tell())
    if call == "seek":
        origins = {os.SEEK_SET: 0, os.SEEK_CUR: file.tell(), os.SEEK_END: SIZE}
        whence = chance.choice(list(origins))
        distance = offset - origins[whence]
        assert try_seek(disk, distance, whence) == try_seek(file, distance, whence)
    elif call == "read":
        assert disk.read(length) == file.read(length)
    elif call == "readinto":
        found = bytearray(data)
        expected = bytearray(data)
        assert disk.readinto(found) == file.readinto(expected)
        assert found == expected
    elif call == "write" and data and room == 0:
        with pytest.raises(OSError) as failure:
            disk.write(data)
        assert failure.value.errno == errno.ENOSPC
    elif call == "write":
        # The one difference: a file would grow.
        assert disk.write(data) == file.write(data[:room])
    elif call == "read at" and is_inside:
        assert disk.read(offset, length) == os.pread(file.fileno(), length, offset)
    elif call == "write at" and is_inside:
        assert disk.write(offset, data) == os.pwrite(file.fileno(), data, offset)
    assert disk.tell() == file.tell()


@pytest.mark.parametrize("block_size", [512, 4096])
def test_random_calls_match_a_real_file(lunkeep_target: lunkeep.Target, tmp_path: Path, block_size: int) -> None:
    chance = random.Random(block_size)
    content = chance.randbytes(SIZE)
    path = tmp_path / "model"
    path.write_bytes(content)
    lun = lunkeep_target.add_disk(SIZE, block_size=block_size)
    with lunkeep.open(lun.url) as disk, path.open("r+b", buffering=0) as file:
        disk.write(0, content)
        for _ in range(600):
            compare_one_call(chance, disk, file)
        disk.seek(1)
        assert disk.read() == path.read_bytes()[1:]
    assert lun.read() == path.read_bytes()


def test_keywords_of_positional_calls(disk: lunkeep.BlockDevice) -> None:
    disk.write(offset=1, data=b"one", fua=True)
    disk.write(4, data=b"two")
    assert disk.read(offset=1, length=3) == b"one"
    assert disk.read(4, length=3) == b"two"
    assert disk.tell() == 0


def test_standard_library_uses_disk(disk: lunkeep.BlockDevice, tmp_path: Path) -> None:
    content = random.Random(1).randbytes(10_001)
    (tmp_path / "member").write_bytes(content)
    with tarfile.open(fileobj=disk, mode="w") as tar:
        tar.add(tmp_path / "member", "member")
    disk.seek(-20_000, os.SEEK_END)
    with zipfile.ZipFile(disk, "w") as archive:
        archive.writestr("member", content)

    with io.BufferedRandom(disk.reopen()) as file:
        with tarfile.open(fileobj=file) as tar:
            assert tar.extractfile("member").read() == content
        with zipfile.ZipFile(file) as archive:
            assert archive.read("member") == content

    copy = io.BytesIO()
    disk.seek(0)
    shutil.copyfileobj(disk, copy)
    assert copy.getvalue() == disk.read(0, SIZE)


def test_buffer_reports_data_that_does_not_fit(disk: lunkeep.BlockDevice) -> None:
    with pytest.raises(OSError) as failure, io.BufferedWriter(disk.reopen()) as file:
        file.seek(-3, os.SEEK_END)
        file.write(b"abcd")
    assert failure.value.errno == errno.ENOSPC
    assert disk.read(SIZE - 3, 3) == b"abc"


def test_read_only_disk_is_not_writable(lunkeep_target: lunkeep.Target, tmp_path: Path) -> None:
    image = tmp_path / "golden.raw"
    image.write_bytes(b"line\n".ljust(MIB))
    lun = lunkeep_target.add_image(image, read_only=True)
    with lunkeep.open(lun.url) as disk, io.BufferedReader(disk) as file:
        assert not disk.writable()
        assert file.readline() == b"line\n"


def test_threads_keep_each_others_bytes(lunkeep_disk: lunkeep.Disk, disk: lunkeep.BlockDevice) -> None:
    def count_up(file: lunkeep.BlockDevice, offset: int) -> None:
        for number in range(1, 31):
            assert file.read(offset, 3) == bytes([number - 1]) * 3
            file.write(offset, bytes([number]) * 3)

    # One of the counters spans two blocks.
    offsets = range(501, 525, 3)
    with lunkeep.open(lunkeep_disk.url) as second, ThreadPoolExecutor(len(offsets)) as pool:
        list(pool.map(count_up, [disk, second] * 4, offsets))
    assert disk.read(501, 24) == bytes([30]) * 24


def test_threads_write_at_different_positions(disk: lunkeep.BlockDevice) -> None:
    records = [b"%03d" % number for number in range(60)]
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(disk.write, records))
    written = [disk.read(offset, 3) for offset in range(0, disk.tell(), 3)]
    assert sorted(written) == records


def test_partial_write_does_not_undo_whole_block(disk: lunkeep.BlockDevice) -> None:
    def write_first_byte() -> None:
        for _ in range(100):
            disk.write(0, b"x")

    with ThreadPoolExecutor() as pool:
        partial_writes = pool.submit(write_first_byte)
        for number in range(100):
            block = bytes([number]) * 512
            disk.write(0, block)
            assert disk.read(1, 511) == block[1:]
        partial_writes.result()


def test_interrupted_write_does_not_undo_later_one(lunkeep_disk: lunkeep.Disk, disk: lunkeep.BlockDevice) -> None:
    target = lunkeep_disk.target
    fault = lunkeep_disk.inject("delay", milliseconds=FOREVER, operation="write", times=1)
    main_thread = threading.get_ident()

    def interrupt_write() -> None:
        target.wait_for_fault(fault)
        signal.pthread_kill(main_thread, signal.SIGUSR1)

    earlier_handler = signal.signal(signal.SIGUSR1, signal.default_int_handler)
    with ThreadPoolExecutor() as pool:
        try:
            with pytest.raises(KeyboardInterrupt):
                pool.submit(interrupt_write)
                disk.write(0, b"a")
        finally:
            signal.signal(signal.SIGUSR1, earlier_handler)
        later = pool.submit(disk.write, 1, b"b")
        # Give the later write the chance to overtake. It must not, however long this takes.
        disk.write(MIB, bytes(MIB))
        target.remove_fault(fault)
        later.result()
    assert disk.read(0, 2) == b"ab"


@pytest.mark.lunkeep(volatile_cache=MIB)
def test_flush_and_close_make_writes_durable(lunkeep_target: lunkeep.Target, lunkeep_disk: lunkeep.Disk) -> None:
    claim = lunkeep_disk.claim("a")
    with claim.disks[0] as disk:
        disk.write(b"closed")
    assert lunkeep_disk.read(0, 6) == b"closed"
    with pytest.raises(ValueError, match="the disk is closed"):
        disk.read(1)
    claim.flush()

    other = disk.reopen()
    other.write(4096, b"flushed")
    other.flush()
    other.write(8192, b"lost")
    claim.kill()
    lunkeep_target.power_cycle()
    assert lunkeep_disk.read(4096, 7) == b"flushed"
    assert lunkeep_disk.read(8192, 4) == bytes(4)


@pytest.mark.parametrize("end", ["fenced", "killed"])
def test_close_raises_only_for_unflushed_writes(lunkeep_disk: lunkeep.Disk, end: str) -> None:
    claim = lunkeep_disk.claim("a")
    flushed = claim.disks[0]
    flushed.write(b"1")
    flushed.flush()
    unflushed = flushed.reopen()
    unflushed.write(b"2")
    if end == "fenced":
        lunkeep_disk.claim("b", "--force")
    else:
        claim.kill()
    flushed.close()
    with pytest.raises(lunkeep.NotOwnerError):
        unflushed.close()
    assert unflushed.closed
    unflushed.close()


@pytest.mark.lunkeep(volatile_cache=MIB)
def test_garbage_collection_leaves_flush_to_claim(lunkeep_disk: lunkeep.Disk) -> None:
    claim = lunkeep_disk.claim("a")
    disk = claim.disks[0].reopen()
    disk.write(b"kept")
    fault = lunkeep_disk.inject("delay", milliseconds=FOREVER, operation="flush")
    reference = weakref.ref(disk)
    del disk
    gc.collect()
    assert reference() is None
    assert lunkeep_disk.target.request("GET", "/v1/faults")["faults"][0]["met"] == 0
    lunkeep_disk.target.remove_fault(fault)
    claim.close()
    assert lunkeep_disk.read(0, 4) == b"kept"
