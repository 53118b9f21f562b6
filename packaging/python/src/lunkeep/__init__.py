"""Opens and claims iSCSI disks, and runs a Lunkeep target on a free loopback port for tests. Needs no root."""

from ._claim import Claim
from ._cluster import Cluster
from ._daemon import Daemon
from ._device import BlockDevice
from ._disk import Disk, Registration, Reservations
from ._nbd import DiskError, NotOwnerError
from ._nodes import initiator_name
from ._open import claim, open, standby
from ._process import Process
from ._programs import Error, program
from ._serve import serve
from ._service import Service
from ._status import Status
from ._target import Target

__all__ = [
    "BlockDevice",
    "Claim",
    "Cluster",
    "Daemon",
    "Disk",
    "DiskError",
    "Error",
    "NotOwnerError",
    "Process",
    "Registration",
    "Reservations",
    "Service",
    "Status",
    "Target",
    "claim",
    "initiator_name",
    "open",
    "program",
    "serve",
    "standby",
]
