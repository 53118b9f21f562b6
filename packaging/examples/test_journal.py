"""Finds a missing fsync with a power cut. Needs no root: run `pytest --runxfail test_journal.py` to see it fail."""

import sys
from pathlib import Path

import lunkeep
import pytest

JOURNAL = [sys.executable, str(Path(__file__).with_name("journal.py"))]
LOSES_DATA = pytest.mark.xfail(raises=AssertionError, strict=True, reason="it omits fsync")


@pytest.mark.lunkeep(volatile_cache=16 << 20)
@pytest.mark.parametrize("flags", ["", pytest.param("--no-fsync", marks=LOSES_DATA)])
def test_committed_entries_survive_power_cut(lunkeep_disk: lunkeep.Disk, flags: str) -> None:
    service = lunkeep_disk.claim("a", "--", *JOURNAL, *flags.split(), "one", "two")
    service.wait_for_output("committed two")
    # The node loses power too. If it survived, its claim would write the lost blocks again.
    service.kill()
    lunkeep_disk.target.power_cycle()
    assert [lunkeep_disk.read(offset, 3) for offset in (0, 4096)] == [b"one", b"two"]
