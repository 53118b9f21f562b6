"""The pytest fixtures, which installing the wheel registers."""

import sys
from collections.abc import Iterator

import pytest

from . import Disk, Target


@pytest.fixture
def lunkeep_target() -> Iterator[Target]:
    """A new iSCSI target on a free loopback port, with a thin disk of 64 MiB as LUN 0."""
    with Target() as target:
        yield target
        # pytest shows this if the test has failed.
        sys.stderr.write(target.log)


@pytest.fixture
def lunkeep_disk(lunkeep_target: Target) -> Disk:
    """LUN 0 of `lunkeep_target`."""
    return lunkeep_target.disks[0]
