"""Tests of the nodes' network, disks, reboots and installed packages."""

import os
import socket
import struct
import subprocess
from pathlib import Path
from types import SimpleNamespace

import pytest
from lunkeep import Error, program
from lunkeep.lab import Network, Node, apt, builder, get_guest
from lunkeep.lab.agent import NoAnswer
from lunkeep.lab.network import hardware_address

long = pytest.mark.skipif(os.environ.get("LUNKEEP_TIER") != "long", reason="tests/run --long")


def reaches(sender: Node, receiver: Node) -> bool:
    """Whether a packet gets there. It needs no answer."""
    count = "awk '/^Udp: [0-9]/ { print $3 }' /proc/net/snmp"
    before = receiver.run(count, check=True).output
    sender.run(f"for _ in 1 2 3; do echo >/dev/udp/{receiver.name}/9; sleep 0.3; done", check=True)
    return receiver.run(count, check=True).output != before


@pytest.mark.lunkeep(portals=2)
def test_nodes_talk_reboot_and_lose_power(lunkeep_nodes, lunkeep_target) -> None:
    one, two = lunkeep_nodes(2, local_disks=[8 << 20])
    assert len(lunkeep_target.sessions(one)) == 2
    assert [one.login(url) for url in lunkeep_target.disks[0].urls[::-1]] == ["/dev/sdb", "/dev/sda"]

    one.network.partition(one, two, one_way=True)
    assert (reaches(one, two), reaches(two, one)) == (False, True)
    one.network.partition([two])
    assert not reaches(two, one)
    one.network.heal()
    two.run("ping -c 1 -w 60 node1", check=True)

    serve = "exec socat TCP-LISTEN:80,fork,reuseaddr 'SYSTEM:echo $HOSTNAME $NODE'"
    exposed = one.expose(80)
    with pytest.raises(Error, match="IPv4 address"):
        one.expose(80, "10.86.0.999")

    def assert_serves() -> None:
        one.start(serve)
        assert two.run("socat -u TCP:node1:80,retry=60 -").output.endswith("1\n")
        with socket.create_connection((exposed.host, exposed.port), 60) as connection:
            assert connection.recv(100).endswith(b"1\n")

    assert_serves()
    fault = lunkeep_target.disks[0].inject("error", answer="2/04/03", operation="0x00")
    assert one.run("sg_turs $DISK").code == 2
    lunkeep_target.remove_fault(fault)
    version = subprocess.check_output([program("lunkeep-initiator"), "--version"], text=True)
    assert two.run("lunkeep-initiator --version").output == version

    (local,) = one.local_disks
    one.run("sg_persist --out --register --param-sark=1 $DISK", check=True)
    write = f"dd of={local} bs=512 oflag=direct status=none"
    one.run(f"echo kept >flushed; sync flushed; printf A | {write} conv=sync,fsync", check=True)
    one.run(f"echo lost >unflushed; printf B | {write} conv=sync; head -c 1 {local} | grep B", check=True)
    job = two.start("echo kept >flushed; sync flushed; exec busybox watchdog -F -T 1 -t 60 /dev/watchdog")
    one.kill()
    one.boot()
    assert one.run(f"cat flushed; head -c 1 {local}; test ! -s unflushed", check=True).output == "kept\nA"
    # The registration belongs to one session's ISID.
    one.run("sg_turs $DISK || true; sg_persist --out --reserve --param-rk=1 --prout-type=1 $DISK", check=True)
    two.wait_for_reboot()
    assert two.run("cat flushed; sg_turs $DISK || sg_turs $DISK", check=True).output.startswith("kept\n")
    with pytest.raises(Error, match="lost when node2 rebooted"):
        job.wait()
    with pytest.raises(NoAnswer, match="has not rebooted"):
        two.wait_for_reboot(0.1)
    assert_serves()


@long
def test_node_logs_in_to_a_target_on_another_node(lunkeep_nodes) -> None:
    server, client = lunkeep_nodes(2, login=False)
    iqn = "iqn.2026-11.org.example:inner"
    server.start(f"lunkeep-target serve --disk disk.raw,size=8M --iqn {iqn} --allow-initiator {client.initiator}")
    client.run("socat -u /dev/null TCP:node1:3260,retry=120", check=True)
    client.login(f"iscsi://node1/{iqn}/0")
    client.run("mkfs.ext4 -q $DISK; mount $DISK /mnt; echo written >/mnt/file; echo unflushed >file", check=True)
    client.start("exec sleep 600 >/mnt/open")
    client.reboot()
    assert "needs_recovery" not in client.run("dumpe2fs -h $DISK; mount $DISK /mnt", check=True).output
    assert client.run("cat /mnt/file file", check=True).output == "written\nunflushed\n"
    server.run("grep -q written disk.raw", check=True)


@long
def test_added_package_is_installed_and_setup_is_cached(lunkeep_nodes, tmp_path: Path) -> None:
    setup = tmp_path / "setup"
    setup.write_bytes(b"\xef\xbb\xbfid -u hacluster >/etc/seen\r\nsystemctl disable corosync pacemaker\r\n")
    guest = get_guest(packages=["pacemaker", "crmsh"], setup=setup)
    (node,) = lunkeep_nodes(guest=guest)
    node.run("[[ $(</etc/seen) == $(id -u hacluster) && ! $(dpkg --audit) ]]; systemctl is-system-running", check=True)
    assert node.run("systemctl is-active corosync").output == "inactive\n"
    node.run("systemctl enable --now corosync; setpriv --reuid hacluster lunkeep-target --version", check=True)
    node.reboot()
    node.run("systemctl is-active corosync; sg_inq $DISK", check=True)

    setup.write_text("echo the reason; false; echo not reached")
    with pytest.raises(Error, match="setup script failed with exit code 1: the reason\n"):
        get_guest(packages=["pacemaker", "crmsh"], setup=setup)


def test_switch_drops_frames_for_a_node_that_does_not_read() -> None:
    network = Network()
    with network._connect(1) as one, network._connect(2), network._connect(3) as three:
        one.settimeout(60)
        for receiver in [2] * 10_000 + [3]:
            one.sendall(struct.pack(">I", 1000) + hardware_address(receiver).ljust(1000))
        three.settimeout(60)
        assert three.recv(1004, socket.MSG_WAITALL)[4:10] == hardware_address(3)
        assert network._ports[2].qsize() <= 2048
    with pytest.raises(Error, match="node1 is on both sides"):
        network.partition(*[SimpleNamespace(number=1)] * 2)


@pytest.mark.parametrize(
    ("sources", "mirror"),
    [
        ("deb http://vendor.example/debian/ stable main", "http://deb.debian.org/debian"),
        ("deb http://near.example/debian/ bookworm-updates main", "http://near.example/debian/"),
    ],
)
def test_only_a_mirror_of_debian_is_used(sources: str, mirror: str, tmp_path: Path, monkeypatch) -> None:
    (tmp_path / "etc/apt").mkdir(parents=True)
    (tmp_path / "etc/apt/sources.list").write_text(f"deb http://other.example/ubuntu/ noble-updates main\n{sources}\n")
    (tmp_path / "apt.conf").write_text(f'Dir "{tmp_path}";\nDir::State::status "/dev/null";\n')
    monkeypatch.setenv("APT_CONFIG", str(tmp_path / "apt.conf"))
    monkeypatch.delenv("LUNKEEP_LAB_MIRROR", raising=False)
    assert apt._mirror() == mirror


@long
@pytest.mark.parametrize("keyring", ["debian-archive-removed-keys.gpg", "absent.gpg"])
def test_host_without_the_key_takes_it_from_the_mirror(keyring: str, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(apt, "_KEYRING", f"/usr/share/keyrings/{keyring}")
    assert apt.Apt(tmp_path / "a", tmp_path / "kept", [builder.SUITE], ["dpkg"]).download(["base-passwd"])
    assert "signed-by" in (tmp_path / "a/etc/apt/sources.list").read_text()
    monkeypatch.setattr(apt, "_KEY_SHA256", "0")
    with pytest.raises(Error, match="not signed with a known key"):
        apt.Apt(tmp_path / "b", tmp_path / "kept", [builder.SUITE], ["dpkg"])
