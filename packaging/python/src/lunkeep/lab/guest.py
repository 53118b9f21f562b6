"""Guest images, and their cache."""

from __future__ import annotations

import argparse
import fcntl
import hashlib
import json
import os
import re
import shutil
import sys
from collections.abc import Sequence
from pathlib import Path

from .. import Error
from . import builder


class Guest:
    """A directory that `lunkeep-lab build` has made, here or on another host."""

    def __init__(self, path: str | os.PathLike[str]) -> None:
        self.path = Path(path).absolute()
        try:
            manifest = json.loads((self.path / "guest.json").read_text())
            self.kernel_version: str = manifest["kernel"]
            self.versions: dict[str, str] = manifest["packages"]
            """The version of each Debian package."""
            compatible = manifest["format"] == builder.FORMAT
            for name in ("vmlinuz", "initrd", "root.ext4"):
                (self.path / name).open("rb").close()
        except (OSError, ValueError, KeyError, TypeError) as error:
            raise Error(f"no guest in {path}: {error}\nMake one with `lunkeep-lab build`.") from error
        if not compatible:
            raise Error(f"the guest in {path} is for another version of lunkeep-lab; build it with this one")


def cache_path(kernel: str, packages: Sequence[str]) -> Path:
    """Return where this guest is cached. The name covers all that goes into it but the packages' versions."""
    if kernel not in builder.KERNELS:
        raise Error(f"the kernel is {' or '.join(builder.KERNELS)}, not {kernel!r}")
    if isinstance(packages, str):
        raise TypeError("packages must be a list of names, not a string")
    for package in packages:
        if not re.fullmatch(r"[a-z0-9][a-z0-9+.-]+", package):
            raise Error(f"{package!r} is not the name of a Debian package")
    digest = hashlib.sha256(" ".join(sorted(set(packages))).encode() + builder.recipe()).hexdigest()
    base = os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")
    return Path(os.environ.get("LUNKEEP_LAB_CACHE") or Path(base, "lunkeep-lab"), f"{kernel}-{digest[:12]}").absolute()


def get_guest(kernel: str | None = None, packages: Sequence[str] = (), *, refresh: bool = False) -> Guest:
    """Return the guest with the "stable" or "backports" kernel and these further packages, building it if needed.

    Without arguments, the directory $LUNKEEP_LAB_GUEST takes precedence.
    """
    if not (kernel or packages or refresh) and (given := os.environ.get("LUNKEEP_LAB_GUEST")):
        return Guest(given)
    kernel = kernel or "stable"
    path = cache_path(kernel, packages)
    if path.exists() and not refresh:
        return Guest(path)
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        lock = (path.parent / "build.lock").open("w")
    except OSError as error:
        raise Error(f"cannot write to {path.parent}: {error.strerror}; set LUNKEEP_LAB_CACHE to a directory") from error
    with lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            print("Waiting for another build of a guest", file=sys.stderr)
            fcntl.flock(lock, fcntl.LOCK_EX)
        if refresh or not path.exists():
            # One name for all builds, so that each removes what a killed one has left.
            work = path.parent / "build.tmp"
            shutil.rmtree(work, ignore_errors=True)
            downloads = path.parent / "downloads"
            if refresh:
                shutil.rmtree(downloads, ignore_errors=True)  # Otherwise old versions would pile up.
            try:
                built = builder.build(work, downloads, kernel, packages)
                if path.exists():
                    path.rename(work / "replaced")
                built.rename(path)
            finally:
                shutil.rmtree(work, ignore_errors=True)
    return Guest(path)


def add_arguments(parser: argparse.ArgumentParser, *, building: bool) -> None:
    """Add the options that select a guest."""
    add = parser.add_argument_group("guest").add_argument
    add("--kernel", choices=builder.KERNELS, help=f"which kernel of Debian {builder.SUITE} (default: stable)")
    add("--add", action="extend", type=_names, default=[], metavar="PACKAGE,...", help="further Debian packages")
    if not building:
        add("--guest", metavar="DIR", help="a guest that was built elsewhere (default: $LUNKEEP_LAB_GUEST)")


def from_arguments(args: argparse.Namespace) -> Guest:
    """Return the guest that the options of `add_arguments` select."""
    if args.guest and (args.kernel or args.add):
        raise Error("--guest is used as it is; give --kernel and --add when you build it")
    return Guest(args.guest) if args.guest else get_guest(args.kernel, args.add)


def _names(text: str) -> list[str]:
    return text.split(",")
