"""Runs a Lunkeep iSCSI target on a free loopback port, for tests. Needs no root."""

from ._claim import Claim
from ._disk import Disk, Registration, Reservations
from ._nodes import initiator_name
from ._process import Process
from ._programs import Error, program
from ._target import Target

__all__ = ["Claim", "Disk", "Error", "Process", "Registration", "Reservations", "Target", "initiator_name", "program"]
