"""Finds Lunkeep's programs."""

from __future__ import annotations

import importlib.metadata
import os
import shutil
from pathlib import Path
from typing import Literal


class Error(Exception):
    """A program did not start, refused a request or failed."""

    __module__ = "lunkeep"  # For tracebacks.


def _find_packaged_programs() -> Path | None:
    """Return the directory of the wheel's programs, or None if this module was not installed from a wheel."""
    try:
        files = importlib.metadata.files("lunkeep") or []
    except importlib.metadata.PackageNotFoundError:
        return None
    # `pip install --target` records a wrong path, which may lead to another installation.
    paths = [Path(__file__).parent.parent / "bin" / "lunkeep-target"]
    paths += [Path(str(file.locate())) for file in files if file.name == "lunkeep-target"]
    return next((path.parent.resolve() for path in paths if os.path.exists(path)), None)


# Found once, so that moving the environment does not select another version from PATH.
_PACKAGED_PROGRAMS = _find_packaged_programs()


def program(name: Literal["lunkeep-target", "lunkeep-initiator"]) -> Path:
    """Find a program: in the directory $LUNKEEP_PROGRAMS if set, else in the wheel if installed, else in PATH."""
    directory = os.environ.get("LUNKEEP_PROGRAMS") or _PACKAGED_PROGRAMS
    if found := shutil.which(os.path.join(directory or "", name)):
        return Path(found).absolute()
    raise Error(f"{name} is not in {directory or 'the lunkeep package or PATH'}")
