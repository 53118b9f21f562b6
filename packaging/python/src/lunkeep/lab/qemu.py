"""The QEMU process of a node. Its files are anonymous, so that a killed owner leaves nothing behind."""

from __future__ import annotations

import contextlib
import os
import platform
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import threading
import time

from .. import Error
from .builder import resource
from .guest import Guest
from .url import Portal

_NETWORK = "169.254.86"  # Link-local, so that no portal is in it. files/functions.sh has the guest's address.
_PORTALS = 32  # QEMU cannot add a forwarding rule later, so there is a fixed number, which `forward` assigns.
_KVM_PATIENCE = 10  # Seconds for a first sign of life. Nested KVM may accept a machine and never run it.
_BOOTING = "lunkeep-lab: booting"

# prctl(PR_SET_PDEATHSIG, SIGKILL), which also ends a stopped process. The parent may have died before the call.
_LAUNCHER = """
import ctypes, os, sys
ctypes.CDLL(None).prctl(1, ctypes.c_ulong(9))
if os.getppid() == int(sys.argv[1]):
    os.execv(sys.argv[2], sys.argv[2:])
"""

# The words from "tsc" on skip calibrations and defences that are slow and useless under emulation.
_KERNEL_OPTIONS = (
    "console=ttyS0 loglevel=4 panic=-1 net.ifnames=0 "
    "tsc=reliable no_timer_check mitigations=off nokaslr cryptomgr.notests init_on_alloc=0"
)


class Machine:
    """A virtual machine whose only links to the host are a channel to its agent and the forwarded portals."""

    _kvm_failed = False

    def __init__(self, guest: Guest, name: str, memory: int) -> None:
        self.name = name
        self.accelerator = "tcg"
        self.channel: socket.socket | None = None
        self._guest = guest
        self._memory = memory
        self._lock = threading.Lock()
        self._process: subprocess.Popen[bytes] | None = None
        self._forwarded = 0
        self._final_console: str | None = None
        self._console, self._relay, self._portals, self._errors = (os.memfd_create(name) for _ in range(4))
        os.write(self._relay, resource("relay.py"))

    @staticmethod
    def find_program() -> str:
        """Return the path of QEMU."""
        if found := shutil.which("qemu-system-x86_64"):
            return found
        raise Error(
            "qemu-system-x86_64 is not in PATH\n"
            "Install it: sudo apt-get install --no-install-recommends qemu-system-x86 (Fedora: qemu-system-x86-core)"
        )

    def start(self) -> None:
        """Start QEMU, with KVM if that runs the guest."""
        wanted = os.environ.get("LUNKEEP_LAB_ACCEL")
        if wanted:
            if wanted not in ("kvm", "tcg"):
                raise Error(f"LUNKEEP_LAB_ACCEL is kvm or tcg, not {wanted!r}")
            self._spawn(wanted)
            return
        if not Machine._kvm_failed and platform.machine() == "x86_64" and os.access("/dev/kvm", os.R_OK | os.W_OK):
            process = self._spawn("kvm")
            deadline = time.monotonic() + _KVM_PATIENCE
            while process.returncode is None and time.monotonic() < deadline:
                if _BOOTING in self.console:
                    return
                time.sleep(0.05)
            with self._lock:
                self._end_process()
                Machine._kvm_failed |= self._final_console is None
        self._spawn("tcg")

    def _spawn(self, accelerator: str) -> subprocess.Popen[bytes]:
        with self._lock:
            if self._final_console is not None or self._process:
                raise Error(f"{self.name} has been booted or killed before; start a new node")
            os.ftruncate(self._console, 0)
            os.lseek(self._console, 0, os.SEEK_SET)
            self.accelerator = accelerator
            self.channel, theirs = socket.socketpair()
            with theirs:
                command = [sys.executable, "-IS", "-c", _LAUNCHER, str(os.getpid()), *self._command(theirs.fileno())]
                self._process = _spawn_from_own_thread(command, self._console, theirs.fileno())
            return self._process

    def _command(self, channel: int) -> list[str]:
        files = [f"/proc/{os.getpid()}/fd/{file}" for file in (self._relay, self._portals, self._errors)]
        relay = _escape(shlex.join([sys.executable, "-IS", *files]))
        network = [f"user,id=net,restrict=on,ipv6=off,net={_NETWORK}.0/24"]
        network += (f"guestfwd=tcp:{_NETWORK}.100:{1000 + number}-cmd:{relay} {number}" for number in range(_PORTALS))
        root = _escape(str(self._guest.path / "root.ext4"))
        options = [
            ("-name", self.name),
            ("-machine", "q35,sata=off,smbus=off"),
            ("-accel", self.accelerator),
            ("-cpu", "host" if self.accelerator == "kvm" else "qemu64,+rdrand,+ssse3,+sse4.1,+sse4.2,+popcnt"),
            ("-m", str(self._memory)),
            ("-display", "none"),
            ("-serial", "stdio"),
            ("-kernel", str(self._guest.path / "vmlinuz")),
            ("-initrd", str(self._guest.path / "initrd")),
            ("-append", _KERNEL_OPTIONS),
            ("-drive", f"file={root},format=raw,if=virtio,readonly=on,file.locking=off"),
            ("-chardev", f"socket,id=agent,fd={channel}"),
            ("-device", "virtio-serial-pci,max_ports=2"),
            ("-device", "virtserialport,chardev=agent,nr=1"),
            ("-netdev", ",".join(network)),
            ("-device", "virtio-net-pci,netdev=net,romfile="),
        ]
        words = [word for option in options for word in option]
        return [self.find_program(), "-nodefaults", "-no-user-config", "-no-reboot", *words]

    def forward(self, portal: Portal) -> str:
        """Return an address in the guest's network that leads to `portal`."""
        with self._lock:
            self._running()
            if self._forwarded == _PORTALS:
                raise Error(f"a node can reach at most {_PORTALS} portals")
            os.write(self._portals, f"{portal.host} {portal.port}\n".encode())
            self._forwarded += 1
            return f"{_NETWORK}.100:{999 + self._forwarded}"

    def relay_error(self) -> str:
        """Return and forget why a portal could not be reached. The guest only sees its connection close."""
        with self._lock:
            self._running()
            text = _read(self._errors)
            os.ftruncate(self._errors, 0)
            return text

    @property
    def console(self) -> str:
        with self._lock:
            return _read(self._console) if self._final_console is None else self._final_console

    def pause(self) -> None:
        with self._lock:
            process = self._running()
            process.send_signal(signal.SIGSTOP)
            with contextlib.suppress(ChildProcessError):
                os.waitid(os.P_PID, process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)

    def resume(self) -> None:
        with self._lock:
            self._running().send_signal(signal.SIGCONT)

    def kill(self) -> None:
        with self._lock:
            if self._final_console is None:
                self._end_process()
                self._final_console = _read(self._console)
                for file in (self._console, self._relay, self._portals, self._errors):
                    os.close(file)

    def _running(self) -> subprocess.Popen[bytes]:
        if not self._process:
            raise Error(f"{self.name} is not running")
        return self._process

    def _end_process(self) -> None:
        if self._process and self.channel:
            self._process.kill()
            self._process.wait()
            # This wakes a thread that reads from it.
            self.channel.shutdown(socket.SHUT_RDWR)
            self.channel.close()
        self._process = self.channel = None


def _spawn_from_own_thread(command: list[str], output: int, channel: int) -> subprocess.Popen[bytes]:
    """The parent-death signal is sent when the parent thread ends, so that thread must last as long as the child."""
    outcome: list[subprocess.Popen[bytes] | OSError] = []
    spawned = threading.Event()

    def parent() -> None:
        try:
            process = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                pass_fds=[channel],
                start_new_session=True,  # Ctrl-C is for the owner, which may want to clean up in the guest.
            )
        except OSError as error:
            outcome.append(error)
            return
        else:
            outcome.append(process)
        finally:
            spawned.set()
        process.wait()

    threading.Thread(target=parent, daemon=True).start()
    spawned.wait()
    if isinstance(outcome[0], OSError):
        raise Error(f"cannot start QEMU: {outcome[0]}")
    return outcome[0]


def _escape(value: str) -> str:
    return value.replace(",", ",,")


def _read(file: int) -> str:
    return os.pread(file, os.fstat(file).st_size, 0).decode(errors="replace").replace("\r", "")
