"""Downloads Debian packages with the host's apt, in private directories and so without root."""

from __future__ import annotations

import hashlib
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from .. import Error

_DEFAULT_MIRROR = "http://deb.debian.org/debian"
_KEYRING = "/usr/share/keyrings/debian-archive-keyring.gpg"


def run(*command: str | Path, environment: dict[str, str] | None = None, text: str = "") -> str:
    """Run a program with `text` as its input, and return its output. Raises `Error` with its complaints."""
    done = subprocess.run(command, env=environment, input=text, capture_output=True, errors="replace", check=False)
    if done.returncode:
        lines = done.stderr.strip().splitlines() or [f"exit code {done.returncode}"]
        raise Error(f"{Path(command[0]).name} failed: " + "\n".join(lines[-2:]))
    return done.stdout


def _mirror() -> str:
    """Return $LUNKEEP_LAB_MIRROR, or else the host's Debian mirror if it has one."""
    if given := os.environ.get("LUNKEEP_LAB_MIRROR"):
        return given
    listing = ["apt-get", "indextargets", "--format", "$(REPO_URI)"]
    # Only downloaded lists have a label. Without them, go by the conventional path and components.
    labelled = run(*listing, "Origin: Debian", "Label: Debian").split()
    named = run(*listing, "--no-release-info", "Component: main").split()
    return next(iter(labelled + [uri for uri in named if re.search(r"//[^/]+/debian/$", uri)]), _DEFAULT_MIRROR)


class Apt:
    """The packages of some suites, for an amd64 system on which only the names in `assumed` are installed.

    The directory `kept` saves downloads for later builds.
    """

    def __init__(self, directory: Path, kept: Path, suites: Sequence[str], assumed: Sequence[str]) -> None:
        if not (shutil.which("apt-get") and shutil.which("dpkg-deb")):
            raise Error(
                "building the guest needs apt-get and dpkg-deb\n"
                "Run `lunkeep-lab build` on Debian or Ubuntu, copy the directory, and name it in LUNKEEP_LAB_GUEST."
            )
        keyring = os.environ.get("LUNKEEP_LAB_KEYRING") or _KEYRING
        if not os.path.exists(keyring):
            raise Error(f"{keyring} is missing\nInstall it: sudo apt-get install debian-archive-keyring")
        mirror = _mirror()
        self._kept = kept
        kept.mkdir(exist_ok=True)
        self._archives = directory / "var/cache/apt/archives"
        for name in ("etc/apt/apt.conf.d", "etc/apt/preferences.d", "var/lib/apt/lists/partial"):
            (directory / name).mkdir(parents=True)
        (self._archives / "partial").mkdir(parents=True)
        sources = (f"deb [signed-by={os.path.abspath(keyring)}] {mirror} {suite} main\n" for suite in suites)
        (directory / "etc/apt/sources.list").write_text("".join(sources))
        provided = ", ".join(f"{name} (= 99:0)" for name in assumed)
        (directory / "status").write_text(
            f"Package: assumed\nStatus: install ok installed\nVersion: 1\nArchitecture: all\nProvides: {provided}\n"
        )
        settings = {
            "Dir": directory,
            "Dir::State::status": directory / "status",
            "Dir::Etc::netrc": "/etc/apt/auth.conf",
            "Dir::Etc::netrcparts": "/etc/apt/auth.conf.d",
            "APT::Architecture": "amd64",
            "APT::Architectures": "amd64",
            "APT::Install-Recommends": "false",
            "APT::Sandbox::User": "root",  # The user _apt may not enter root's cache.
            "Acquire::Languages": "none",
            "Acquire::Retries": "3",
        }
        # Of the host's configuration only the network settings apply; its hooks are for its own package database.
        network = run("apt-config", "dump", "Acquire").splitlines(keepends=True)
        lines = [line for line in network if not line.startswith("Acquire::IndexTargets")]
        lines += (f'{key} "{value}";\n' for key, value in settings.items())
        (directory / "apt.conf").write_text("".join(lines))
        self._environment = {**os.environ, "APT_CONFIG": str(directory / "apt.conf"), "LC_ALL": "C"}
        try:
            self._run("update", "--error-on=any")
        except Error as error:
            unsigned = "NO_PUBKEY" in str(error) or "not signed" in str(error)
            advice = "LUNKEEP_LAB_KEYRING to a newer debian-archive-keyring.gpg" if unsigned else "LUNKEEP_LAB_MIRROR"
            raise Error(f"{error}\nCheck the network, or set {advice}.") from None

    def _run(self, *arguments: str) -> str:
        return run("apt-get", "-y", *arguments, environment=self._environment)

    def download(self, packages: Sequence[str], suite: str | None = None) -> list[Path]:
        """Download packages with their dependencies, and return all files so far. `suite` is preferred."""
        install = ["install", "--download-only", *(["-t", suite] if suite else []), *packages]
        sizes = {}
        for line in self._run(*install, "--print-uris", "-qq", "-o", "Acquire::ForceHash=SHA256").splitlines():
            _, name, size, *digest = line.split()
            kept = self._kept / name
            # apt compares only the size of a file that it finds.
            if kept.exists() and digest == [f"SHA256:{hashlib.sha256(kept.read_bytes()).hexdigest()}"]:
                shutil.copyfile(kept, self._archives / name)
            else:
                sizes[name] = int(size)
        if sizes:
            print(f"  downloading {len(sizes)} packages, {sum(sizes.values()) / 1e6:.0f} MB", file=sys.stderr)
        self._run(*install)
        files = sorted(self._archives.glob("*.deb"))
        for file in files:
            if file.name in sizes:
                shutil.copyfile(file, self._kept / file.name)
        return files
