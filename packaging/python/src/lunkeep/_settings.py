"""Makes the arguments of `lunkeep-target serve`, so that tests can run side by side and restart their targets."""

from __future__ import annotations

import contextlib
import errno
import ipaddress
import json
import os
import re
import secrets
import socket
from collections.abc import Mapping, Sequence
from pathlib import Path

# Python 3.9 has no TOML parser, so a configuration is edited as text.
_STRING = r""""(?:[^"\\\n]|\\.)*"|'[^'\n]*'"""
_LISTEN = re.compile(rf"\blisten\s*=\s*(?:{_STRING})")
_PATHS = re.compile(
    rf"\b(?:(path|from|\w+_file|ceph_conf|ceph_keyring)\s*=\s*(?:{_STRING})|parent_dirs\s*=\s*\[.*?\])", re.DOTALL
)
_PORTAL = re.compile(r"^\s*(\[\[\s*portal\s*\]\]|portal\s*=)", re.MULTILINE)
_FLAG_NAMES = {"block_size": "block", "read_only": "ro"}
_PRIVATE_HOSTS = ipaddress.IPv4Network("127.64.0.0/10")
_HOST_ATTEMPTS = 100


def reserve_port(cleanup: contextlib.ExitStack, host: str = "127.0.0.1") -> str:
    """Return HOST:PORT with a free port, which the kernel gives to nobody else while the target is down."""
    holder = cleanup.enter_context(socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET))
    # The target can bind the port too, because this socket does not listen (socket(7)).
    holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    holder.bind((host.strip("[]"), 0))
    return f"{host}:{holder.getsockname()[1]}"


def reserve_host(cleanup: contextlib.ExitStack) -> str:
    """Return a loopback address that no other test gets. Unlike `reserve_port`, this works for UDP and any program."""
    # An abstract socket's name is unique among all that share the loopback interface, and ends with its holder.
    holder = cleanup.enter_context(socket.socket(socket.AF_UNIX))
    for _ in range(_HOST_ATTEMPTS):
        # Not `random`, which a test may have seeded.
        host = str(_PRIVATE_HOSTS[secrets.randbelow(_PRIVATE_HOSTS.num_addresses)])
        try:
            holder.bind(f"\0lunkeep-host-{host}")
            return host
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                raise
    raise OSError(errno.EADDRINUSE, f"no free address was found in {_PRIVATE_HOSTS}")


def listen_flags(portals: int, cleanup: contextlib.ExitStack) -> list[str]:
    return [f"--listen={reserve_port(cleanup)}" for _ in range(portals)]


def with_fixed_ports(options: Sequence[str], cleanup: contextlib.ExitStack) -> list[str]:
    """Replace port 0 in the user's flags."""
    fixed: list[str] = []
    for option in map(os.fspath, options):
        flag, equals, address = option.rpartition("=")
        if (flag or "".join(fixed[-1:])) in ("--listen", "--web") and address.endswith(":0"):
            option = flag + equals + reserve_port(cleanup, address.removesuffix(":0"))
        fixed.append(option)
    return fixed


def disk_flag(path: Path, options: Mapping[str, object]) -> str:
    """Write the parameters of `POST /v1/luns` as a flag."""
    given = {_FLAG_NAMES.get(key, key): value for key, value in options.items() if value not in (None, False)}
    parts = [str(path), *(key if value is True else f"{key}={value}" for key, value in given.items())]
    return "--disk=" + ",".join(part.replace(",", ",,") for part in parts)


def copy_config(original: Path, directory: Path, cleanup: contextlib.ExitStack) -> list[str]:
    """Copy a configuration file to `directory`, with free ports, and with its missing images there too."""

    def relocate(string: str, is_image: bool) -> str:
        name = json.loads(string) if string.startswith('"') else string[1:-1]
        if os.path.isabs(name) or re.match(r"rbd:|[\w+]+://", name):
            return string
        path = original.parent / name
        if is_image and not path.exists():
            path = directory / f"config-{os.path.normpath(name).replace('/', '-')}"
        return json.dumps(str(path), ensure_ascii=False)

    def relocate_all(setting: re.Match[str]) -> str:
        return re.sub(_STRING, lambda string: relocate(string[0], setting[1] == "path"), setting[0])

    data = original.read_bytes()
    text = data.decode("utf-16" if data.startswith((b"\xff\xfe", b"\xfe\xff")) else "utf-8-sig")
    text = _LISTEN.sub(lambda _: f'listen = "{reserve_port(cleanup)}"', _PATHS.sub(relocate_all, text))
    if not _PORTAL.search(text):
        text += f'\n[[portal]]\nlisten = "{reserve_port(cleanup)}"\n'
    copy = directory / "config.toml"
    copy.write_text(text, encoding="utf-8")
    return [str(copy)]
