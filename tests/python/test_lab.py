"""Tests of lunkeep-lab and its fixtures. Those that boot nodes are few and long, because a boot takes seconds."""

import json
import os
import pty
import select
import shutil
import signal
import socket
import subprocess
import sys
import threading
import time
from pathlib import Path

import pytest
from lunkeep import Error, Target
from lunkeep.lab import Guest, Node, Portal, Url, builder, cli, get_guest, start_nodes
from lunkeep.lab.apt import Apt

# The installed command if there is one to test.
LAB = [os.environ["LUNKEEP_LAB"]] if "LUNKEEP_LAB" in os.environ else [sys.executable, "-m", "lunkeep.lab"]
IQN = "iqn.2026-11.org.example:test"
long = pytest.mark.skipif(os.environ.get("LUNKEEP_TIER") != "long", reason="tests/run --long")


def lab(*arguments, cwd=None, **variables):
    environment = {**os.environ, **variables}
    return subprocess.run(
        [*LAB, *arguments], env=environment, cwd=cwd, capture_output=True, text=True, timeout=900, check=False
    )


def eventually(condition, seconds=120):
    deadline = time.monotonic() + seconds
    while not (value := condition()):
        assert time.monotonic() < deadline
        time.sleep(0.05)
    return value


def processes(variable):
    """The command line of each live process that has this NAME=VALUE in its environment."""
    found = {}
    for process in Path("/proc").glob("[0-9]*"):
        try:
            if variable.encode() in (process / "environ").read_bytes().split(b"\0"):
                found[int(process.name)] = (process / "cmdline").read_bytes()
        except OSError:
            continue
    return found


def test_urls():
    url = Url.parse(f"iscsi://al%p@ss/w@[::1]:3261,1/{IQN}/3?target_user=t&target_password=a+%41&header_digest=crc32c")
    assert url == Url(Portal("::1", 3261), IQN, 3, "al", "p@ss/w", "t", "a+%41", "crc32c")
    assert str(url) == f"iscsi://[::1]:3261/{IQN}/3" and "p@ss" not in repr(url)
    assert Url.parse(f"iscsi://san/{IQN}/0").portal == Portal("san", 3260)


@pytest.mark.parametrize(
    ("arguments", "variables", "code", "message"),
    [
        (["run", "true"], {}, 2, "the script follows --"),
        (["run", "--nodes", "0", "--", "true"], {}, 2, "not a positive number"),
        (["run", "iscsi://127.0.0.1", "--", "true"], {}, 125, "has the form iscsi://"),
        (["run", "--portal", "127.0.0.1:70000", "--", "true"], {}, 125, "is not a portal"),
        (["run", "--copy", "absent", "--", "true"], {}, 125, "cannot copy absent"),
        (["run", "--", "./absent.sh"], {}, 125, "cannot run ./absent.sh: no such file"),
        (["run", "--copy", "/dev/null", "--", "nullable/absent", "a"], {}, 125, "cannot run nullable/absent"),
        (["run", "--guest", "absent", "--", "true"], {}, 125, "no guest in absent"),
        (["run", "--nodes", "2", "--initiator-name", IQN, "--", "true"], {}, 125, "need 2 initiator names"),
        (["run", "--memory", "1", "--", "true"], {"LUNKEEP_LAB_ACCEL": "tcg"}, 125, "at least 128 MiB"),
        (["build", "--add", "a;b"], {}, 1, "not the name of a Debian package"),
        (["build", "--add", "strace"], {"LUNKEEP_LAB_CACHE": "/dev/null/cache"}, 1, "set LUNKEEP_LAB_CACHE"),
    ],
)
def test_bad_input_is_explained(arguments, variables, code, message, tmp_path):
    done = lab(*arguments, cwd=tmp_path, **variables)
    assert done.returncode == code and message in done.stderr and len(done.stderr.splitlines()) <= 3, done.stderr


@pytest.mark.parametrize("command", ["sg_inq", "/etc/init.d/iscsid", "../bin/true", "./tree/run", "cd /mnt", "A=b/c"])
def test_command_that_may_exist_only_in_the_guest_is_not_refused(command, tmp_path, capsys, monkeypatch):
    monkeypatch.setattr("signal.signal", lambda *_: None)
    (tmp_path / "tree").mkdir()
    assert cli.main(["run", "--copy", f"{tmp_path}/tree/", "--guest", "absent", "--", command]) == 125
    assert "no guest in absent" in capsys.readouterr().err


def test_missing_programs_are_named(tmp_path):
    (tmp_path / "python3").symlink_to(os.path.realpath(sys.executable))
    variables = {"PATH": str(tmp_path), "LUNKEEP_LAB_CACHE": str(tmp_path)}
    assert "install --no-install-recommends qemu-system-x86" in lab("run", "--", "true", **variables).stderr
    assert "name it in LUNKEEP_LAB_GUEST" in lab("build", **variables).stderr


def test_guest_of_another_version_is_refused(tmp_path):
    guest = get_guest()
    for name in ("vmlinuz", "initrd", "root.ext4"):
        (tmp_path / name).symlink_to(guest.path / name)
    manifest = json.loads((guest.path / "guest.json").read_text())
    (tmp_path / "guest.json").write_text(json.dumps(manifest))
    assert Guest(tmp_path).versions["open-iscsi"] == guest.versions["open-iscsi"]
    (tmp_path / "guest.json").write_text(json.dumps({**manifest, "format": 0}))
    with pytest.raises(Error, match="another version"):
        Guest(tmp_path)


def test_node(lunkeep_node, lunkeep_target, tmp_path, monkeypatch):
    node = lunkeep_node
    node.run("printf written | dd of=$DISK conv=fsync", check=True)
    assert lunkeep_target.disks[0].path.read_bytes()[:7] == b"written"
    result = node.run("echo $NODE $HOSTNAME $INITIATOR; printf '@@lab x 0' >/dev/stderr; (exit 3); echo more")
    assert (result.code, result.output) == (3, f"1 node1 {node.initiator}\n@@lab x 0")
    with pytest.raises(Error, match=r"(?s)no end after 2 seconds.*\nbegun"):
        node.run("echo begun; sleep 600", 2)
    assert node.run("pgrep -x sleep").code == 1

    read = "dd if=$DISK of=/dev/null count=1 iflag=direct"
    for name in (node, node.name, node.initiator):
        assert lunkeep_target.sessions(name) == lunkeep_target.sessions() != []
        fault = lunkeep_target.disks[0].inject("error", answer="3/11/00", operation="read", initiator=name)
        assert "error reading" in node.run(read).output
        lunkeep_target.remove_fault(fault)
    node.run(read, check=True)

    job = node.start("echo one; until [ -e go ]; do sleep 0.1; done; exit 7")
    assert job.poll() is None
    node.run("touch go")
    assert (job.wait().code, job.output) == (7, "one\n")
    assert node.start("sleep 600 & sleep 600").stop().code == 137
    assert node.run("pgrep -x sleep").code == 1

    data = os.urandom(300_000)
    (tmp_path / "a tree/below").mkdir(parents=True)
    (tmp_path / "a tree/below/data").write_bytes(data)
    node.copy_to(tmp_path / "a tree")
    node.copy_from("a tree", tmp_path / "back")
    node.copy_from("a tree/below/data", tmp_path)
    assert (tmp_path / "back/below/data").read_bytes() == (tmp_path / "data").read_bytes() == data
    with pytest.raises(Error, match="No such file"):
        node.copy_from("absent", tmp_path)

    # The host's loopback is at .2 in a user network that is not restricted.
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        for address in ("127.0.0.1", "169.254.86.2", "169.254.86.100"):
            assert node.run(f"timeout 5 bash -c 'echo early >/dev/tcp/{address}/{port}'").code != 0
        assert not select.select([server], [], [], 0)[0]
        node.allow(f"localhost:{port}")
        node.run(f"echo allowed >/dev/tcp/127.0.0.1/{port}", check=True)
        server.settimeout(60)
        with server.accept()[0] as connection:
            assert connection.recv(100) == b"allowed\n"
    with pytest.raises(Error, match="Connection refused"):
        node.login(f"iscsi://127.0.0.1:{port}/{IQN}/0")
    with pytest.raises(Error, match="no disk at LUN 5; its disks are at LUN 0$"):
        node.login(f"iscsi://{lunkeep_target.portal}/{IQN}/5")
    assert node.login(lunkeep_target.add_disk().url) == "/dev/sdb"
    # A controller, and a disk that is not connected, get no block device to wait for.
    for first_byte, code in (("00", 0), ("05", 0), ("0c", 1), ("20", 1)):
        assert node.run(rf"printf '\x{first_byte}\0' >inquiry; lab-is-disk .").code == code

    (tmp_path / "secret").write_text("it's a $ecret@12")
    monkeypatch.setenv("LUNKEEP_CHAP_SECRET", "it's a $ecret@12")
    with Target(name=f"{IQN}2", options=["--chap-user", "al", "--chap-secret-file", str(tmp_path / "secret")]) as other:
        with pytest.raises(Error, match="authorization failure"):
            node.login(other.disks[0].url)
        node.login(other.disks[0].url.replace("//", "//al@") + "?header_digest=crc32c")
        node.run("iscsiadm -m session -P 2 | grep 'HeaderDigest: CRC32C'", check=True)

    node.pause()
    with pytest.raises(Error, match="is paused"):
        node.run("true")
    node.kill()
    eventually(lambda: node.initiator not in json.dumps(lunkeep_target.request("GET", "/v1/sessions")))
    with pytest.raises(Error, match="is not running"):
        node.run("true")
    assert "booting" in node.console


def test_run_streams_a_local_script_on_a_guest_from_elsewhere(tmp_path):
    guest = tmp_path / "a, guest"
    shutil.copytree(get_guest().path, guest, copy_function=os.symlink)
    (tmp_path / "script").write_text(
        '#!/bin/sh\necho "$1"; sg_inq "$2" | grep -o "Virtual Disk"; exit $((NODE * 9 - 9))'
    )
    arguments = ["run", "--guest", guest, "--nodes", "2", "--", "script", "a  b", "$DISK"]
    done = lab(*arguments, cwd=tmp_path, LUNKEEP_LAB_CACHE="/dev/null/cache")
    lines = [f"node{number}: {text}" for number in (1, 2) for text in ("Virtual Disk", "a  b")]
    assert (done.returncode, sorted(done.stdout.splitlines()), done.stderr) == (9, lines, "")


@long
def test_script_can_log_in_by_itself():
    done = lab("run", "--no-login", "--", 'iscsiadm -m discovery -t st -p $PORTAL; iscsiadm -m node -T $TARGET -l')
    assert done.returncode == 0 and "successful" in done.stdout, done


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGKILL])
@pytest.mark.parametrize("moment", ["booting", pytest.param("running", marks=long)])
def test_signal_leaves_nothing_behind(number, moment, tmp_path):
    command = [*LAB, "run", "--nodes", "2", "--", "echo running; sleep 600"]
    environment = {**os.environ, "TMPDIR": str(tmp_path), "LUNKEEP_LAB_ACCEL": "tcg"}
    mark = f"TMPDIR={tmp_path}"
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        try:
            if moment == "running":
                assert process.stdout.readline().endswith(b"running\n")

            def machines():
                found = [pid for pid, words in processes(mark).items() if b"vmlinuz" in words and b"prctl" not in words]
                return len(found) == 2 and found

            # A paused node cannot notice that its channel has closed.
            os.kill(eventually(machines)[0], signal.SIGSTOP)
            process.send_signal(number)
            assert process.communicate(timeout=60)[1] == b""
        finally:
            process.kill()
    assert process.returncode == (-number if number == signal.SIGKILL else 128 + number)
    eventually(lambda: not processes(mark) and not os.listdir(tmp_path), 30)


@pytest.mark.parametrize("failure", ["exit 1", pytest.param("exec sleep 600", marks=long)])
def test_broken_kvm_falls_back_and_node_outlives_its_thread(failure, tmp_path, monkeypatch):
    qemu = tmp_path / "qemu-system-x86_64"
    real = shutil.which(qemu.name)
    qemu.write_text(
        f'#!/bin/sh\ncase "$*" in *"-accel kvm"*) touch {tmp_path}/tried; {failure};; esac\nexec {real} "$@"'
    )
    qemu.chmod(0o755)
    access = os.access
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.delenv("LUNKEEP_LAB_ACCEL", raising=False)
    monkeypatch.setattr("os.access", lambda path, *more: path == "/dev/kvm" or access(path, *more))
    monkeypatch.setattr("lunkeep.lab.qemu.Process._kvm_failed", False)
    node = Node(get_guest())
    try:
        thread = threading.Thread(target=node.boot)
        thread.start()
        thread.join()
        assert (tmp_path / "tried").exists() and node.accelerator == "tcg"
        assert node.run("echo alive").output == "alive\n"
    finally:
        node.kill()


@long
def test_shell_has_a_terminal():
    ours, theirs = pty.openpty()
    seen = b""

    def expect(text):
        nonlocal seen
        while text not in seen:
            assert select.select([ours], [], [], 300)[0], seen
            seen += os.read(ours, 4096)

    with subprocess.Popen([*LAB, "shell"], stdin=theirs, stdout=theirs, stderr=theirs) as process:
        try:
            expect(b"node1:~# ")
            os.write(ours, b"sh -c 'sg_inq $DISK; exec sleep 600'\r")
            expect(b"Product revision")
            seen = b""
            os.write(ours, b"\x03")
            expect(b"node1:~# ")
            os.write(ours, b"exit 5\r")
            assert process.wait(120) == 5
        finally:
            process.kill()
            os.close(ours)
            os.close(theirs)


@long
def test_backports_kernel_with_an_added_package(lunkeep_disk):
    guest = get_guest("backports", ["xfsprogs"])
    assert guest.kernel_version != get_guest().kernel_version
    with start_nodes(lunkeep_disk.target.add_disk(400 << 20).url, guest=guest) as (node,):
        result = node.run("mkfs.xfs -q $DISK; mount $DISK /mnt; uname -r", check=True)
        assert result.output == f"{guest.kernel_version}\n"
    done = lab("build", "--add", "lunkeep-absent")
    assert done.returncode == 1 and "Unable to locate package lunkeep-absent" in done.stderr


@long
def test_intact_downloads_are_used_again(tmp_path, capsys):
    def download(name):
        files = Apt(tmp_path / name, tmp_path / "kept", [builder.SUITE], ["dpkg"]).download(["base-passwd"])
        return [file.read_bytes() for file in files], capsys.readouterr().err

    files, said = download("first")
    assert len(files) > 1 and f"downloading {len(files)} packages" in said
    damaged = next((tmp_path / "kept").iterdir())
    damaged.write_bytes(bytes(damaged.stat().st_size))
    again, said = download("second")
    assert again == files and "downloading 1 packages" in said
