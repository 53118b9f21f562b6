"""Three guests follow docs/operating/pair.md, and the pair then survives each fault. `pytest -s` prints the outages.

node1 and node2 are the storage hosts. node3 is the witness and the initiator: it writes to LUN 0 through open-iscsi and
to LUN 1 through `claim`, while a second, fenced initiator tries to write to both. The tests share the pair, and the
last two end its writers.
"""

from __future__ import annotations

import contextlib
import os
import re
import statistics
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from lunkeep.lab import Job, Node, get_guest, start_nodes

ROOT = Path(__file__).parents[2]
PACKAGES = ["pacemaker", "crmsh", "sbd", "drbd-utils", "corosync-qdevice", "corosync-qnetd", "resource-agents"]
PACKAGES += ["openssh-server", "targetcli-fb", "iptables"]
# Until the page configures them, these would only slow the boot down.
SETUP = """systemctl disable corosync pacemaker sbd corosync-qdevice rtslib-fb-targetctl
ssh-keygen -q -t ed25519 -N '' -f ~/.ssh/id_ed25519
cp ~/.ssh/id_ed25519.pub ~/.ssh/authorized_keys
printf '%s\\n' 'StrictHostKeyChecking accept-new' 'ControlMaster auto' 'ControlPath /run/ssh-%h' 'ControlPersist 20' >~/.ssh/config"""
# An emulated host that cannot get its share of the processor needs more than the default.
WATCHDOG = int(os.environ.get("LUNKEEP_PAIR_WATCHDOG", "20"))
ROUNDS = int(os.environ.get("LUNKEEP_PAIR_ROUNDS", "5"))
TIMEOUT = 600
ADDRESS = "10.86.0.100"
TARGET = "iqn.2026-11.org.example:lab"
AGENT = "/usr/lib/ocf/resource.d/lunkeep/target"
SOCKET = "/run/lunkeep-storage/control.sock"
CTL = f"lunkeep-target ctl --socket {SOCKET}"
CONSTRAINT = "cibadmin --query --scope constraints | grep -q drbd-fence"
MKFS = "mkfs.ext4 -q -E nodiscard,lazy_itable_init=0 -N 20000 -J size=4"
LIO_TARGET = f"{TARGET}-lio"
LIO = f"""truncate -s 64M /srv/lunkeep/lio.raw
crm configure <<END
primitive lio iSCSITarget implementation=lio-t iqn={LIO_TARGET} portals=0.0.0.0:3262 op start timeout=180
primitive lun iSCSILogicalUnit implementation=lio-t target_iqn={LIO_TARGET} lun=0 path=/srv/lunkeep/lio.raw \
    liot_bstype=fileio op start timeout=180
modgroup pair add lio before address
modgroup pair add lun before address
commit
END"""
LIO_WRITE = "dd if=/dev/zero of=/dev/lio-fenced0 count=1 oflag=direct"
CLAIM = f"""lunkeep-initiator claim iscsi://{ADDRESS}/{TARGET}/1 --patience {TIMEOUT} --device /dev/claimed -- sh -ec '
    {MKFS} /dev/claimed 512M
    mount --mkdir /dev/claimed /mnt/claim
    exec python3 pair_writer.py write claim'"""


def blocks(heading: str) -> list[tuple[str, str]]:
    """Return where to run each block of commands below a heading of the page, and the block with the lab's names."""
    page = (ROOT / "docs/operating/pair.md").read_text().replace("192.0.2.", "10.86.0.").replace("/dev/sdb", "/dev/vdc")
    page = page.replace("pair init pair", f"pair init pair --watchdog-timeout {WATCHDOG}")
    (section,) = (text for text in re.split(r"\n(?=## )", page) if text.lstrip("# ").startswith(heading))
    return re.findall(r"```bash\n# On (.*?)\n(.*?)```", section, re.DOTALL)


def fence(target: str, port: int, prefix: str) -> str:
    """Return a script in which two initiators log in, and one fences the other. LUN 0 is /dev/PREFIX{default,fenced}0."""
    return f"""iscsiadm -m iface -I fenced -o new || true
    iscsiadm -m iface -I fenced -o update -n iface.initiatorname -v $INITIATOR-fenced
    for iface in default fenced; do
        iscsiadm -m node -p {ADDRESS}:{port} -T {target} -I $iface -o new
        # Some tests keep the pair down for longer than the default.
        iscsiadm -m node -T {target} -o update -n node.session.timeo.replacement_timeout -v {TIMEOUT}
        iscsiadm -m node -p {ADDRESS}:{port} -T {target} -I $iface --login
    done
    for session in $(grep -lx {target} /sys/class/iscsi_session/*/targetname | xargs dirname); do
        echo '- - -' >$(echo $session/device/../scsi_host/*)/scan
        for device in $session/device/target*/*:*; do
            until [ -d $device/block ]; do sleep 1; done
            # Linux fails a command after six times this, however long the session may take to return.
            echo {TIMEOUT // 6} >$device/timeout
            ln -sf /dev/$(ls $device/block) /dev/{prefix}$(<$session/ifacename)${{device##*:}}
        done
    done
    udevadm settle
    sg_persist -no --register --param-sark 1 --param-aptpl /dev/{prefix}default0
    sg_persist -no --register --param-sark 2 --param-aptpl /dev/{prefix}fenced0
    sg_persist -no --reserve --param-rk 2 --prout-type 5 /dev/{prefix}fenced0
    sg_persist -no --preempt-abort --param-rk 1 --param-sark 2 --prout-type 5 /dev/{prefix}default0"""


def until(node: Node, condition: str) -> None:
    node.run(f"until {condition}; do sleep 3; done", TIMEOUT, check=True)


class Pair:
    def __init__(self, hosts: Sequence[Node], client: Node) -> None:
        self.hosts = list(hosts)
        self.client = client
        self.network = client.network
        self.active, self.passive = hosts
        self.writers: dict[str, Job] = {}

    def follow(self, heading: str) -> None:
        for place, script in blocks(heading):
            named = {"the active host": [self.active], "the new host": [self.passive]}
            nodes = named.get(place) or [host for host in self.hosts if host.name in place]
            assert nodes, place
            for job in [node.start(script) for node in nodes]:
                result = job.wait(TIMEOUT)
                assert result.code == 0, f"{script}\n{result.output}"

    def install(self) -> None:
        """Put the files where the Debian package has them."""
        for host in self.hosts:
            host.run(f"mkdir -p {Path(AGENT).parent} /usr/lib/lunkeep", check=True)
            host.copy_to(ROOT / "packaging/ocf/target", AGENT)
            host.copy_to(ROOT / "packaging/ocf/replica", str(Path(AGENT).parent))
            host.copy_to(ROOT / "packaging/ocf/fence-peer", "/usr/lib/lunkeep")
            host.copy_to(ROOT / "packaging/lunkeep-target.service", "/lib/systemd/system")
            host.run("lunkeep-target --version; sync", check=True)
        self.client.copy_to(Path(__file__).with_name("pair_writer.py"))

    def set_up(self) -> None:
        self.follow("Serve from two hosts")
        self.follow("Set up")
        self.settle()
        self.follow("Add a LUN")
        self.active.run(f"{CTL} lun add /srv/lunkeep/claim.raw,size=1G", check=True)
        for host in self.hosts:
            host.run("sync", check=True)

    def start_writers(self) -> None:
        self.client.run(f"dmesg --console-off; {fence(TARGET, 3260, '')}", check=True)
        self.client.run(f"{MKFS} /dev/default0 512M; mount --mkdir /dev/default0 /mnt/iscsi", check=True)
        self.writers["iscsi"] = self.client.start("python3 pair_writer.py write iscsi")
        self.writers["claim"] = self.client.start(CLAIM)
        until(self.client, "[ -s /run/claim.log ]")
        self.client.start("python3 pair_writer.py intrude /dev/fenced0 /dev/fenced1")

    def settle(self) -> None:
        """Wait until either host could serve, and find out which does."""
        for host in self.hosts:
            until(host, "grep -q 'Connected.*UpToDate/UpToDate' /proc/drbd")
            until(host, "corosync-quorumtool | grep -q 'Total votes: *3'")
        until(self.hosts[0], f"! {CONSTRAINT} && crm_mon -1 | grep -F 'Online: [ node1 node2 ]' && crm_resource --wait")
        serving = [host for host in self.hosts if ADDRESS in host.run("ip address").output]
        (self.active,) = serving
        (self.passive,) = (host for host in self.hosts if host not in serving)

    def progress(self) -> dict[str, int]:
        """Return the numbers of acknowledged writes, and of those that the fence has rejected."""
        for name, job in self.writers.items():
            assert (ended := job.poll()) is None, f"the writer {name} has failed: {ended}"
        lines = self.client.run("cd /run; wc -l iscsi.log claim.log fenced.log").output.splitlines()
        return {name: int(count) for count, name in map(str.split, lines)}

    def wait_for_writes(self) -> None:
        before, end = self.progress(), time.monotonic() + TIMEOUT
        while any(count < before[name] + 3 for name, count in self.progress().items()):
            assert time.monotonic() < end, "the writes do not continue"
            time.sleep(4)

    def wait_for_takeover(self) -> None:
        until(self.passive, f"ip address | grep -qF {ADDRESS}")
        self.wait_for_writes()

    def verify(self) -> dict[str, float]:
        """Check all that has been acknowledged, and return each writer's longest pause since the last call."""
        self.wait_for_writes()
        pauses = self.client.run("python3 pair_writer.py verify iscsi claim", TIMEOUT, check=True).output.split()
        return dict(zip(self.writers, map(float, pauses)))

    def kill(self) -> None:
        self.active.kill()
        self.wait_for_takeover()
        self.active.boot()

    def pause(self) -> None:
        """The watchdog is paused too, so the host wakes up as a second primary."""
        self.active.pause()
        self.wait_for_takeover()
        self.active.resume()
        self.active.wait_for_reboot()

    def partition(self) -> None:
        """Cut only the cluster's traffic, so that the initiators still reach the old host."""
        self.active.run("iptables -A INPUT -s node3 -p tcp --sport 5403 -j DROP", check=True)
        self.network.partition(self.active, self.passive)
        self.wait_for_takeover()
        self.network.heal()
        self.active.wait_for_reboot()

    def move(self) -> None:
        self.follow("Move the target")
        self.wait_for_takeover()

    def survive(self, fault: Callable[[Pair], None]) -> dict[str, float]:
        successor = self.passive
        fault(self)
        self.settle()
        assert self.active is successor
        return self.verify()

    def assert_waits(self, host: Node) -> None:
        """Check that `host` has quorum and has fenced the other, and yet does not serve."""
        until(host, "crm_mon -1 >status && grep -q 'with quorum' status && grep -q OFFLINE: status")
        until(host, "crm_mon -1 | grep -q Unpromoted && crm_resource --wait")
        time.sleep(15)
        state = host.run("cat /proc/drbd; ip address").output
        assert "ro:Secondary/" in state and ADDRESS not in state, state


@contextlib.contextmanager
def booted(folder: Path) -> Iterator[Pair]:
    (folder / "setup").write_text(SETUP)
    guest = get_guest(packages=PACKAGES, setup=folder / "setup")
    with start_nodes(count=3, guest=guest, memory=768, local_disks=[512 << 20]) as (*hosts, client):
        pair = Pair(hosts, client)
        pair.install()
        yield pair


@pytest.fixture(scope="module")
def pair(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Pair]:
    with booted(tmp_path_factory.mktemp("pair")) as pair:
        pair.set_up()
        pair.start_writers()
        pair.verify()
        yield pair


@pytest.mark.parametrize("fault", [Pair.move, Pair.kill, Pair.pause, Pair.partition])
def test_failover_is_a_pause(pair: Pair, fault: Callable[[Pair], None]) -> None:
    outages = [pair.survive(fault) for _ in range(ROUNDS)]
    for name in pair.writers:
        seconds = [round(outage[name], 1) for outage in outages]
        print(f"{fault.__name__}, {name}: median {statistics.median(seconds)} s of {seconds}")


def test_short_stalls_reset_no_host(pair: Pair) -> None:
    boots = [host.run("cat /proc/sys/kernel/random/boot_id").output for host in pair.hosts]
    active = pair.active
    for seconds in (1, 2, 3):
        for host in pair.hosts:
            pair.network.partition(host)
        time.sleep(seconds)
        pair.network.heal()
        # A host that has lost its quorum resets itself only after this long.
        time.sleep(WATCHDOG + 10)
        pair.settle()
        print(f"stall of {seconds} s:", pair.verify())
    assert pair.active is active
    assert [host.run("cat /proc/sys/kernel/random/boot_id").output for host in pair.hosts] == boots


def test_active_host_outlasts_reboots_of_the_standby(pair: Pair) -> None:
    active = pair.active
    boot = active.run("cat /proc/sys/kernel/random/boot_id").output
    for _ in range(ROUNDS):
        pair.passive.reboot()
        pair.settle()
        assert pair.active is active and active.run("cat /proc/sys/kernel/random/boot_id").output == boot
        print("reboot of the standby:", pair.verify())


def test_last_host_shuts_down_in_order(pair: Pair) -> None:
    pair.passive.run("systemctl stop pacemaker corosync", TIMEOUT, check=True)
    known = len(pair.active.console)
    pair.active.reboot()
    assert "sysrq: Resetting" not in pair.active.console[known:]
    pair.passive.run("systemctl start corosync-qdevice pacemaker", TIMEOUT, check=True)
    pair.settle()
    pair.verify()


def test_stale_copy_is_never_served(pair: Pair) -> None:
    pair.active.run("iptables -A INPUT -p tcp -m multiport --ports 7788 -j DROP", check=True)
    until(pair.active, "grep -q UpToDate/Outdated /proc/drbd")
    pair.wait_for_writes()
    pair.active.kill()
    pair.assert_waits(pair.passive)
    pair.active.boot()
    pair.settle()
    pair.verify()


def test_host_that_was_down_does_not_serve_alone(pair: Pair) -> None:
    """It has the witness's vote, and neither its disk nor its cluster configuration shows that it is behind."""
    pair.passive.kill()
    until(pair.active, "grep -q UpToDate/Outdated /proc/drbd")
    pair.wait_for_writes()
    pair.active.kill()
    pair.passive.boot()
    pair.assert_waits(pair.passive)
    pair.active.boot()
    pair.settle()
    pair.verify()


def test_both_hosts_lose_power(pair: Pair) -> None:
    with ThreadPoolExecutor() as threads:
        list(threads.map(Node.kill, pair.hosts))
        list(threads.map(Node.boot, pair.hosts))
    pair.settle()
    print("power cut:", pair.verify())


def test_hung_server_is_restarted(pair: Pair) -> None:
    pair.active.run("kill -STOP $(pidof lunkeep-target)", check=True)
    until(pair.active, "crm_mon -1 | grep -q 'does not respond'")
    pair.settle()
    print("hung server:", pair.verify())
    pair.active.run("crm_resource --cleanup", check=True)


def test_host_is_replaced(pair: Pair) -> None:
    if pair.active.name != "node1":
        pair.survive(Pair.move)
    new = pair.passive
    new.run(
        """systemctl disable sbd corosync corosync-qdevice pacemaker
        rm -r pair /etc/drbd.d/lunkeep.res /etc/corosync/{authkey,qdevice/net/nssdb}; sync""",
        check=True,
    )
    new.kill()
    new.boot()
    new.run("rm /var/lib/pacemaker/cib/*; blkdiscard --force --zeroout --offset 510M /dev/vdc", check=True)
    pair.follow("Replace a host")
    pair.settle()
    pair.survive(Pair.move)


def test_snapshots_and_backups_continue_after_a_move(pair: Pair) -> None:
    other = f"{TARGET}-other"
    pair.active.run(f"{CTL} target add {other} --allow-from 10.86.0.0/24 --disk /srv/lunkeep/other.vhdx,size=8M", check=True)
    url = f"iscsi://{ADDRESS}/{other}/0"
    pair.client.run(f"head -c 4096 /dev/urandom >first; lunkeep-initiator write {url} -i first", check=True)
    backup = f"lunkeep-target backup create backups --socket {SOCKET}; lunkeep-target backup verify backups"
    pair.active.run(f"{CTL} snapshot create first --target {other}; {backup}", TIMEOUT, check=True)
    pair.client.run(f"head -c 4096 /dev/urandom >second; lunkeep-initiator write {url} -i second", check=True)
    # A forgotten shell must not keep the file system mounted.
    pair.active.start(f"cd /srv/lunkeep; sleep {TIMEOUT}")
    pair.survive(Pair.move)
    pair.active.run(f"scp -r {pair.passive.name}:backups .; {backup}", TIMEOUT, check=True)
    pair.active.run(f"{CTL} snapshot revert first --target {other} --force", check=True)
    pair.client.run(f"lunkeep-initiator read {url} --length 4096 -o now; cmp first now", check=True)
    pair.verify()


def test_write_rate(pair: Pair) -> None:
    pair.active.run(f"{CTL} lun add /srv/lunkeep/bench.raw,size=16M,fixed", check=True)
    disks = "--disk cached.raw,size=16M,fixed --disk through.raw,size=16M,fixed,write_through"
    single = f"lunkeep-target serve {disks} --listen 0.0.0.0:3261 --allow-anyone --iqn {TARGET} --background"
    pair.active.run(single, check=True)
    local = f"{pair.active.address}:3261/{TARGET}"
    for name, lun in {"pair": f"{ADDRESS}/{TARGET}/2", "single": f"{local}/0", "write_through": f"{local}/1"}.items():
        for depth in (1, 32):
            bench = f"lunkeep-initiator bench iscsi://{lun} --pattern randwrite --destructive --time 5"
            print(name, depth, pair.client.run(f"{bench} --queue-depth {depth}", check=True).output)
    pair.active.run("lunkeep-target ctl stop", check=True)
    pair.verify()


def test_negative_control_without_write_through(pair: Pair) -> None:
    for host in pair.hosts:
        host.run(f"""sed -i 's/--replicated "$directory"//' {AGENT}; sync""", check=True)
    pair.survive(Pair.move)
    pair.active.kill()
    result = pair.writers["iscsi"].wait(TIMEOUT)
    assert result.code != 0 and re.search("Remote I/O error|Input/output error|Read-only file system", result.output), result
    # The claim began on a write-through LUN, so it has kept no writes to replay. It must end instead.
    result = pair.writers["claim"].wait(TIMEOUT)
    assert result.code == 10 and "may have lost unflushed writes" in result.output, result
    assert "may be lost" in pair.passive.run("cat /var/log/lunkeep-storage.log").output
    pair.active.boot()


def test_lio_loses_its_fence(pair: Pair) -> None:
    """The same pair with LIO's agents, for the manual's comparison."""
    pair.settle()
    # LIO needs one of these directories for reservations with APTPL.
    for host in pair.hosts:
        host.run("mkdir -p /etc/rtslib-fb-target/pr /var/target/pr", check=True)
    pair.active.run(LIO, TIMEOUT, check=True)
    pair.settle()
    pair.client.run(fence(LIO_TARGET, 3262, "lio-"), check=True)
    assert pair.client.run(f"sg_turs /dev/lio-fenced0 || true; {LIO_WRITE}").code != 0
    pair.active.kill()
    until(pair.passive, f"ip address | grep -qF {ADDRESS}")
    until(pair.client, "sg_persist -nk /dev/lio-default0 | grep 'NO registered'")
    until(pair.client, LIO_WRITE)
