"""Reads the content of an image that a target may be serving."""

from __future__ import annotations

import subprocess
import tempfile
from pathlib import Path

from ._programs import Error, program


def read_image(path: Path, format: str | None, offset: int, length: int | None, scratch: Path) -> bytes:
    try:
        if format == "raw":
            return _read_raw(path, offset, length)
        with tempfile.TemporaryDirectory(dir=scratch) as directory:
            return _read_raw(_convert(path, format, Path(directory, "content.raw")), offset, length)
    except subprocess.CalledProcessError as error:
        raise Error(f"cannot read {path}: {error.stderr}".rstrip()) from error
    except OSError as error:
        raise Error(f"cannot read {path}: {error}") from error


def _convert(path: Path, format: str | None, raw: Path) -> Path:
    def run(*command: str | Path) -> None:
        subprocess.run(command, check=True, capture_output=True, errors="replace")

    # The target has already admitted the image's parents, wherever they are.
    flags = ["--parent-dir", "/", *(["-f", format] if format else [])]
    try:
        run(program("lunkeep-target"), "image", "convert", *flags, path, raw)
    except subprocess.CalledProcessError:
        # The target locks a writable image. The copy lies beside it, because the names of parents are relative.
        with tempfile.NamedTemporaryFile(dir=path.resolve().parent, prefix=".lunkeep-", suffix=path.suffix) as copy:
            run("cp", "--reflink=auto", path, copy.name)
            run(program("lunkeep-target"), "image", "convert", *flags, copy.name, raw)
    return raw


def _read_raw(path: Path, offset: int, length: int | None) -> bytes:
    with path.open("rb") as file:
        size = file.seek(0, 2)
        end = size if length is None else offset + length
        if not 0 <= offset <= end <= size:
            raise Error(f"cannot read bytes {offset} to {end} of a disk of {size} bytes")
        file.seek(offset)
        return file.read(end - offset)
