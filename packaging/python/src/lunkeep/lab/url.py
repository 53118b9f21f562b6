"""Portals and iscsi:// URLs."""

from __future__ import annotations

import os
import re
from dataclasses import dataclass, field
from urllib.parse import parse_qsl

from .. import Error

_PORTAL = re.compile(r"(?:\[([0-9A-Fa-f:.]+)\]|([\w.-]+))(?::(\d{1,5}))?", re.ASCII)
_ARGUMENTS = ("target_user", "target_password", "header_digest", "data_digest")
_URL = re.compile(r"iscsi://(?:([^%:@]+)(?:[%:](.+))?@)?([^/@,]+)(?:,\d+)?/([^/@\s]+)/(\d{1,5})(?:\?(.*))?", re.ASCII)


@dataclass(frozen=True)
class Portal:
    """A host and a TCP port. `str` gives HOST:PORT."""

    host: str
    port: int = 3260

    @staticmethod
    def parse(text: str) -> Portal:
        """Parse HOST[:PORT], with an IPv6 address in brackets."""
        match = _PORTAL.fullmatch(text)
        if not match or not 0 < int(match[3] or 3260) < 65536:
            raise Error(f"{text!r} is not a portal; write HOST:PORT, as in 127.0.0.1:3260 or [::1]:3260")
        return Portal(match[1] or match[2], int(match[3] or 3260))

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


@dataclass(frozen=True)
class Url:
    """A LUN, and the CHAP accounts for it. `str` leaves out the accounts."""

    portal: Portal
    target: str
    lun: int
    user: str | None = None
    secret: str | None = field(default=None, repr=False)
    target_user: str | None = None
    target_secret: str | None = field(default=None, repr=False)
    header_digest: str | None = None
    data_digest: str | None = None

    @staticmethod
    def parse(text: str) -> Url:
        """Parse libiscsi's iscsi://[USER%SECRET@]HOST[:PORT]/IQN/LUN[?ARGUMENT&...].

        A user without a secret has $LUNKEEP_CHAP_SECRET.
        """
        match = _URL.fullmatch(text)
        if not match:
            raise Error("a LUN's URL has the form iscsi://[USER%SECRET@]HOST[:PORT]/IQN/LUN")
        user, secret, portal, target, lun, query = match.groups()
        options = dict(parse_qsl((query or "").replace("%", "%25").replace("+", "%2B"), keep_blank_values=True))
        if options.keys() - _ARGUMENTS:
            raise Error(f"the arguments of a URL are {', '.join(_ARGUMENTS)}")
        if any(options.get(name, "none").lower() not in ("none", "crc32c") for name in _ARGUMENTS[2:]):
            raise Error("a digest is crc32c or none")
        secret = user and (secret or os.environ.get("LUNKEEP_CHAP_SECRET"))
        return Url(Portal.parse(portal), target, int(lun), user, secret, *map(options.get, _ARGUMENTS))

    def __str__(self) -> str:
        return f"iscsi://{self.portal}/{self.target}/{self.lun}"
