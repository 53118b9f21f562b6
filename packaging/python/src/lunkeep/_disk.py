"""A LUN of a running target."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Literal

from ._claim import Claim
from ._image import read_image
from ._nodes import LinuxNode, initiator_name
from ._programs import Error

if TYPE_CHECKING:
    from ._target import Target


@dataclass(frozen=True)
class Registration:
    """A persistent reservation key, and the initiator port that registered it."""

    initiator: str
    isid: str
    key: int
    holds: bool
    """Whether this port holds the reservation."""


@dataclass(frozen=True)
class Reservations:
    """The persistent reservation state of a LUN."""

    generation: int
    type: int | None
    """The SPC reservation type, or None if the LUN is not reserved."""
    registrations: tuple[Registration, ...]


@dataclass(frozen=True)
class Disk:
    """A LUN of a running target."""

    target: Target = field(repr=False)
    number: int
    path: Path
    format: str | None = field(default=None, compare=False)
    _target_name: str | None = field(default=None, compare=False, repr=False)
    """A configuration file may have several iSCSI targets."""

    @property
    def url(self) -> str:
        """The iscsi:// URL for libiscsi, QEMU and lunkeep-initiator."""
        return self.urls[0]

    @property
    def urls(self) -> list[str]:
        """The URL through each of `Target.portals`."""
        # Clients write LUNs above 255 in SAM's flat space addressing.
        number = self.number if self.number < 256 else 0x4000 | self.number
        portals = [self.target.portal, *self.target.portals[1:]]
        return [f"iscsi://{portal}/{self._target_name or self.target.name}/{number}" for portal in portals]

    @property
    def _lun(self) -> str:
        return f"{self._target_name or self.target.name}/{self.number}"

    def read(self, offset: int = 0, length: int | None = None) -> bytes:
        """Read the disk's content from its image, whatever reservations and faults there are.

        An image that is not raw is copied for each call, and may lack the writes that are not flushed yet.
        """
        return read_image(self.path, self.format, offset, length, self.target.directory)

    def claim(self, node: str, *arguments: str) -> Claim:
        """Start `lunkeep-initiator claim URL ARGUMENTS`, and return when it owns the LUN or waits for it."""
        return self.target._running_nodes().claim(node, self.url, arguments)

    def reservations(self) -> Reservations:
        """Read the registrations and the reservation."""
        lun = self.target.request("GET", "/v1/reservations", lun=self._lun)["luns"][0]
        ports = (Registration(r["initiator"], r["isid"], int(r["key"], 16), r["holds"]) for r in lun["registrations"])
        return Reservations(lun["generation"], lun["type"], tuple(ports))

    def inject(
        self,
        effect: Literal["delay", "error", "drop", "lose-answer", "corrupt"],
        *,
        milliseconds: int | None = None,
        answer: str | None = None,
        operation: str | None = None,
        initiator: str | LinuxNode | None = None,
        blocks: int | range | None = None,
        portal: str | None = None,
        session: int | None = None,
        after: int | None = None,
        times: int | None = None,
        probability: float | None = None,
        seed: int | None = None,
    ) -> int:
        """Inject a fault, and return its number for `Target.wait_for_fault` and `Target.remove_fault`.

        "delay" needs `milliseconds`. "error" needs `answer`: sense data such as "3/11/00", "busy",
        "task-set-full" or "reservation-conflict". "drop" neither runs nor answers a command, and
        "lose-answer" runs it. "corrupt" flips a bit in each selected block that is read or written.

        These select the commands: `operation` ("read", "write", "flush", "reservation", "other" or an opcode
        such as "0x2a"), `initiator` (a node or an IQN), `blocks` (logical blocks), `portal` (of
        `Target.portals`) and `session` (of `Target.sessions`). The first `after` of them pass, and `times`
        of the others are affected, each with `probability`. The same `seed` gives the same choices.
        """
        if isinstance(blocks, int):
            blocks = range(blocks, blocks + 1)
        if blocks is not None and (not blocks or blocks.step != 1):
            raise Error(f"blocks={blocks} is not a run of blocks; give one such as range(100, 200)")
        fault = self.target.request(
            "POST",
            "/v1/faults",
            lun=self._lun,
            effect=effect,
            milliseconds=milliseconds,
            answer=answer,
            operation=operation,
            initiator=None if initiator is None else initiator_name(initiator),
            blocks=None if blocks is None else f"{blocks[0]}-{blocks[-1]}",
            portal=portal,
            session=session,
            after=after,
            times=times,
            probability=probability,
            seed=seed,
        )
        return int(fault["fault"])
