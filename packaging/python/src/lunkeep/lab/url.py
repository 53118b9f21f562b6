"""Portals and iscsi:// URLs."""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from urllib.parse import parse_qsl

from .. import Error

_PORTAL = re.compile(r"(?:\[([0-9A-Fa-f:.]+)\]|([\w.-]+))(?::(\d{1,5}))?", re.ASCII)
_URL = re.compile(r"iscsi://(?:([^%:]+)[%:](.+)@)?([^/@]+)/([^/@\s]+)/(\d{1,5})(?:\?(.*))?", re.ASCII)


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

    @staticmethod
    def parse(text: str) -> Url:
        """Parse libiscsi's iscsi://[USER%SECRET@]HOST[:PORT]/IQN/LUN[?target_user=USER&target_password=SECRET]."""
        match = _URL.fullmatch(text)
        if not match:
            raise Error("a LUN's URL has the form iscsi://[USER%SECRET@]HOST[:PORT]/IQN/LUN")
        user, secret, portal, target, lun, query = match.groups()
        options = dict(parse_qsl((query or "").replace("%", "%25").replace("+", "%2B"), keep_blank_values=True))
        mutual = options.pop("target_user", None), options.pop("target_password", None)
        if options:
            raise Error("the only options of a URL are target_user and target_password")
        return Url(Portal.parse(portal), target, int(lun), user, secret, *mutual)

    def __str__(self) -> str:
        return f"iscsi://{self.portal}/{self.target}/{self.lun}"
