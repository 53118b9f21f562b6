"""Tests of `lunkeep-lab check`. Most share two booted nodes, and reach their target through a proxy."""

import contextlib
import functools
import hashlib
import itertools
import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import threading
import time
import traceback
from dataclasses import dataclass
from pathlib import Path
from unittest import mock
from xml.etree import ElementTree

import lunkeep
import pytest
from lunkeep.lab import (
    Result,
    Url,
    check,
    check_bench,
    check_evidence,
    cli,
    start_nodes,
)
from lunkeep.lab.report import Outcome, Report

LONG = os.environ.get("LUNKEEP_TIER") == "long"
long = pytest.mark.skipif(not LONG, reason="tests/run --long")

IQN = "iqn.2026-11.org.example:test"
SECRET, TARGET_SECRET = "initiator-secret", "secret-of-target"
WRITING = ["file-system", "sg_persist", "fence_scsi"]

# Opcodes of PDUs (RFC 7143 §11.2.1.2) and of commands.
COMMAND, LOGIN, DATA_OUT, RESPONSE, LOGIN_RESPONSE, TEXT_RESPONSE, DATA_IN = 1, 3, 5, 0x21, 0x23, 0x24, 0x25
READ, WRITE, RESERVE_IN, RESERVE_OUT = 0x28, 0x2A, 0x5E, 0x5F
# TEST UNIT READY, INQUIRY, MODE SENSE, READ CAPACITY, SYNCHRONIZE CACHE, REPORT LUNS and MAINTENANCE IN.
HARMLESS = {0x00, 0x12, 0x1A, 0x5A, 0x25, 0x9E, 0x35, 0xA0, 0xA3, READ, RESERVE_IN}
CONFLICT = 0x18
MEDIUM_ERROR = """\
sd 0:0:0:0: [sda] tag#5 FAILED Result: hostbyte=DID_OK driverbyte=DRIVER_OK cmd_age=0s
sd 0:0:0:0: [sda] tag#5 Sense Key : Medium Error [current]
"""


@dataclass
class Pdu:
    header: bytearray
    header_digest: bytes
    data: bytearray
    data_digest: bytearray
    cdb: bytes
    """Of the command that this PDU belongs to, or zeros."""
    keys: dict
    """The login keys of its connection so far."""

    @property
    def opcode(self):
        return self.header[0] & 0x3F

    @property
    def node(self):
        return self.keys.get("InitiatorName", "").rpartition(":")[2]


class Proxy:
    """Relays to `upstream`, and lets `twist` change each PDU, or close its connection with ConnectionError."""

    def __init__(self):
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.portal = f"127.0.0.1:{self.listener.getsockname()[1]}"
        threading.Thread(target=self.accept, daemon=True).start()

    def to(self, portal, twist=lambda pdu: None, account="", rest="0"):
        """Return the URL that leads to `portal` from now on."""
        self.upstream, self.twist, self.sent = ("127.0.0.1", int(portal.split(":")[1])), twist, []
        return f"iscsi://{account}{self.portal}/{IQN}/{rest}"

    def accept(self):
        with contextlib.suppress(OSError):
            while True:
                threading.Thread(target=self.serve, args=(self.listener.accept()[0],), daemon=True).start()

    def serve(self, initiator):
        with contextlib.suppress(OSError), initiator, socket.create_connection(self.upstream) as target:
            shared = ({}, {})
            answers = threading.Thread(target=self.pump, args=(target, initiator, *shared), daemon=True)
            answers.start()
            self.pump(initiator, target, *shared)
            answers.join()

    def pump(self, source, sink, keys, cdbs):
        def read(length):
            if len(data := source.recv(length, socket.MSG_WAITALL) if length else b"") < length:
                raise ConnectionError
            return bytearray(data)

        with contextlib.suppress(OSError):
            sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while True:
                header = read(48)
                opcode, length, tag = header[0] & 0x3F, int.from_bytes(header[5:8], "big"), bytes(header[16:20])
                in_login = opcode in (LOGIN, LOGIN_RESPONSE)
                header_digest = read(4 * (not in_login and keys.get("HeaderDigest") == "CRC32C"))
                data = read(length + -length % 4)
                data_digest = read(4 * (not in_login and length > 0 and keys.get("DataDigest") == "CRC32C"))
                if in_login:
                    keys.update(re.findall(r"([^\0=]+)=([^\0]*)", data.decode()))
                if opcode == COMMAND:
                    cdbs[tag] = bytes(header[32:48])
                    self.sent.append(cdbs[tag][0])
                of_command = opcode in (COMMAND, DATA_OUT, RESPONSE, DATA_IN)
                pdu = Pdu(header, header_digest, data, data_digest, cdbs[tag] if of_command else bytes(16), keys)
                self.twist(pdu)
                sink.sendall(pdu.header + pdu.header_digest + pdu.data + pdu.data_digest)
        for end in (source, sink):
            with contextlib.suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)


@pytest.fixture(scope="module")
def proxy():
    proxy = Proxy()
    with proxy.listener:
        yield proxy
        proxy.listener.shutdown(socket.SHUT_RDWR)


@pytest.fixture(scope="module")
def nodes():
    with start_nodes(count=2) as nodes:
        yield nodes


@pytest.fixture
def run(nodes, monkeypatch, capsys):
    """Runs the command on the shared nodes, and returns its JSON with `code`, `verdicts` and `messages` added."""
    monkeypatch.setattr(check, "start_nodes", lambda *_, **__: contextlib.nullcontext(nodes))
    monkeypatch.setattr(check.guest, "from_arguments", lambda _: nodes[0].guest)

    def run(url, *options, only=()):
        code = cli.main(["check", url, "--json", *options, *(f"--only={name}" for name in only)])
        output = capsys.readouterr()
        assert SECRET not in output.out + output.err and TARGET_SECRET not in output.out + output.err
        report = json.loads(output.out)
        verdicts, messages = ({one["name"]: one[key] for one in report["checks"]} for key in ("verdict", "message"))
        assert all(f"{one['verdict']:<10} {one['name']}" in output.err for one in report["checks"])
        return {**report, "code": code, "verdicts": verdicts, "messages": messages}

    return run


@pytest.fixture
def target():
    with lunkeep.Target(name=IQN) as target:
        yield target


@pytest.fixture
def chap_target(tmp_path):
    for user, secret in (("me", SECRET), ("it", TARGET_SECRET)):
        (tmp_path / user).write_text(secret)
        (tmp_path / user).chmod(0o600)
    with lunkeep.Target(name=IQN, options=["--chap-user=me", f"--chap-secret-file={tmp_path}/me"]) as target:
        target.request("POST", "/v1/access", mutual_chap={"user": "it", "secret_file": tmp_path / "it"})
        yield target


MUTUAL = {"account": f"me%{SECRET}@", "rest": f"0?target_user=it&target_password={TARGET_SECRET}"}


@pytest.fixture
def tgt(tmp_path):
    """The portal of Debian's tgt, which has its disk at LUN 1."""
    if not (shutil.which("tgtd") and shutil.which("tgtadm")):
        pytest.skip("tgtd is missing")
    with socket.create_server(("127.0.0.1", 0)) as probe:
        portal = f"127.0.0.1:{probe.getsockname()[1]}"
    with (tmp_path / "disk").open("wb") as disk:
        disk.truncate(64 << 20)
    place = {"cwd": tmp_path, "env": {**os.environ, "TGT_IPC_SOCKET": "socket"}}

    def admin(words):
        return subprocess.run(["tgtadm", "-C", "1", "--lld", "iscsi", *words.split()], check=False, **place).returncode

    with subprocess.Popen(["tgtd", "-f", "-C", "1", "--iscsi", f"portal={portal}"], **place) as daemon:
        try:
            deadline = time.monotonic() + 60
            while admin(f"--op new --mode target --tid 1 -T {IQN}"):
                assert time.monotonic() < deadline and daemon.poll() is None
                time.sleep(0.1)
            assert not admin("--op new --mode logicalunit --tid 1 --lun 1 -b disk")
            assert not admin("--op bind --mode target --tid 1 -I ALL")
            yield portal
        finally:
            daemon.kill()


def pr(target, action, *options, url=None):
    result = target.run_initiator("other", "pr", action, url or target.disks[0].url, *options)
    assert result.returncode == 0, result.stderr
    return result.stdout


def keys(target):
    return [registration.key for registration in target.disks[0].reservations().registrations]


def assert_fails(report, name, words):
    assert (report["code"], report["verdicts"]) == (1, {name: "failed"}), report
    assert words in report["messages"][name]


def assert_incomplete(report, name, words):
    assert (report["code"], report["verdicts"], report["error"]) == (2, {name: "incomplete"}, None), report
    assert words in report["messages"][name]


class Tape:
    """Records the calls to real nodes, and plays them back with one call replaced by a fault."""

    def __init__(self, nodes, monkeypatch):
        self.nodes, self.calls = nodes, []
        self.nested = False
        for node in nodes:
            for method in ("run", "login", "logout", "start"):
                monkeypatch.setattr(node, method, functools.partial(self.record, node, method, getattr(node, method)))

    def record(self, node, method, real, *arguments, **keywords):
        if self.nested:
            return real(*arguments, **keywords)
        self.nested = True
        try:
            result = real(*arguments, **keywords)
            if method == "start":
                result.wait = functools.partial(self.record, node, "wait", result.wait)
            return result
        except lunkeep.Error as error:
            result = error
            raise
        finally:
            self.nested = False
            self.calls.append(((node.name, method, arguments[:1]), result))

    def play(self, url, position, fault, *, fatal=False, log=""):
        """Run up to the end of the check that meets the fault, and return the report."""
        count, cursor, dead, stop = itertools.count(), 0, set(), threading.Event()
        self.struck = None

        def answer(node, method, *arguments):
            nonlocal cursor
            call, number = (node.name, method, arguments[:1]), next(count)
            if number == position or node in dead:
                self.struck = self.struck or {frame.name for frame in traceback.extract_stack()}
                dead.update([node] if fatal else [])
                is_result = isinstance(fault, Result)
                result = fault if method == "run" or not is_result else lunkeep.Error(fault.output)
            elif self.struck and arguments[:1] == ("dmesg --notime",):
                result = Result(0, log)
            else:
                found = next((at for at in range(cursor, len(self.calls)) if self.calls[at][0] == call), None)
                result = Result(0, "") if found is None else self.calls[found][1]
                cursor = cursor if found is None else found + 1
            if isinstance(result, Exception):
                raise lunkeep.Error(str(result).replace("SCRIPT", SECRET if method == "login" else str(arguments)))
            node.disk = {"login": result, "logout": None}.get(method, node.disk)
            return node if method == "start" else result

        fakes = [mock.Mock(disk=None, initiator=node.initiator, guest=node.guest) for node in self.nodes]
        for fake, node in zip(fakes, self.nodes):
            fake.name = node.name
            for method in ("run", "login", "logout", "start", "wait"):
                setattr(fake, method, functools.partial(answer, fake, method))
        return check.run(fakes, url, destructive=True, stop=stop, progress=lambda _: self.struck and stop.set())


def assert_no_fault_of_a_node_is_blamed_on_the_target(tape, url):
    faults = [
        (lunkeep.Error("no end after 120 seconds: SCRIPT"), False),
        (lunkeep.Error("it has stopped"), True),
        *((Result(code, "broken"), False) for code in (1, 99, 127)),
    ]
    assert tape.play(url, None, None).totals["passed"] == len(check.CHECKS)
    unfinished = set()
    for position, (fault, fatal) in itertools.product(range(len(tape.calls)), faults):
        report = tape.play(url, position, fault, fatal=fatal)
        context = (tape.calls[position][0], fault, report)
        assert not report.totals["failed"] and SECRET not in report.json(), context
        # Any answer to `true` shows that the node is alive.
        if "_run_one" in tape.struck and tape.calls[position][0][2] != ("true",):
            assert report.totals["incomplete"] and report.exit_code == 2, context
            assert not fatal or "it has stopped" in report.error or "this run's keys" in report.error, context
        unfinished.update(outcome.name for outcome in report.checks if outcome.verdict == "incomplete")
    assert unfinished == set(check.CHECKS)

    # The controls: the same steps fail if the target has answered.
    def first(word):
        return next(at for at, (call, _) in enumerate(tape.calls) if word in str(call))

    assert tape.play(url, first("sg_raw -s"), Result(3, "Medium Error")).totals["failed"] == 1
    assert tape.play(url, first("mkfs"), Result(1, "I/O error"), log=MEDIUM_ERROR).totals["failed"] == 1


def test_lunkeep_passes_every_check_and_no_fault_of_a_node_fails_one(
    run, proxy, chap_target, tmp_path, nodes, monkeypatch
):
    monkeypatch.setattr(check_bench, "secrets", mock.Mock(randbits=lambda _: 7))
    url, tape = proxy.to(chap_target.portal, **MUTUAL), Tape(nodes, monkeypatch)
    for node in nodes:
        node.allow(proxy.portal)
    tape.calls.clear()
    report = run(url, "--destructive", f"--junit={tmp_path}/junit.xml")
    assert (report["code"], report["verdicts"]) == (0, dict.fromkeys(check.CHECKS, "passed")), json.dumps(report)
    assert "proved its own" in report["messages"]["chap"] and "header and data" in report["messages"]["digests"]
    assert [case.get("name") for case in ElementTree.parse(tmp_path / "junit.xml").iter("testcase")] == [*check.CHECKS]
    assert keys(chap_target) == []
    # The control of the next test: the proxy sees such commands.
    assert {WRITE, RESERVE_OUT} <= set(proxy.sent)
    monkeypatch.setattr(check_bench, "time", mock.Mock(monotonic=itertools.count().__next__, sleep=lambda _: None))
    assert_no_fault_of_a_node_is_blamed_on_the_target(tape, Url.parse(url))


def test_nothing_is_written_reserved_or_mounted_without_destructive(run, proxy, target, nodes, monkeypatch):
    scripts = []
    for node in nodes:
        monkeypatch.setattr(node, "run", lambda text, *a, run=node.run, **k: scripts.append(text) or run(text, *a, **k))
    report = run(proxy.to(target.portal))
    skipped = dict.fromkeys(["chap", *WRITING], "skipped")
    assert (report["code"], report["verdicts"]) == (0, {**dict.fromkeys(check.CHECKS, "passed"), **skipped}), report
    assert {READ, RESERVE_IN} <= set(proxy.sent) <= HARMLESS
    assert scripts and not [script for script in scripts if re.search(r"\bmount\b", script)]


@long
def test_tgt_passes_io_checks_but_lacks_preempt_and_abort(run, tgt, target):
    report = run(f"iscsi://{tgt}/{IQN}/1", "--destructive")
    others = {"chap": "skipped", "digests": "skipped", "fence_scsi": "failed"}
    assert (report["code"], report["verdicts"]) == (1, {**dict.fromkeys(check.CHECKS, "passed"), **others}), report
    assert "does not support PREEMPT AND ABORT" in report["messages"]["fence_scsi"]
    assert json.loads(pr(target, "keys", "--json", url=f"iscsi://{tgt}/{IQN}/1"))["keys"] == []


@long
def test_controller_and_absent_lun_of_tgt_name_its_disks(tgt, nodes):
    for lun in (0, 7):
        with pytest.raises(lunkeep.Error, match=f"no disk at LUN {lun}; its disks are at LUN 1$"):
            nodes[0].login(f"iscsi://{tgt}/{IQN}/{lun}")
        nodes[0].logout()


def test_lun_with_registrations_of_others_is_refused(run, proxy, target):
    pr(target, "register", "--key", "77")
    url = proxy.to(target.portal)
    for only in [[], *([name] for name in ["digests", "recovery", *WRITING] if LONG)]:
        report = run(url, "--destructive", only=only)
        assert (report["code"], report["verdicts"]) == (2, dict.fromkeys(only or check.CHECKS, "skipped"))
        assert "refusing to write" in report["error"] and "0x77" in report["error"]
    assert set(proxy.sent) <= HARMLESS and keys(target) == [0x77]


def test_ctrl_c_removes_the_registrations(run, proxy, target):
    held = []

    def interrupt(pdu):
        if pdu.opcode == RESPONSE and pdu.cdb[:2] == bytes([RESERVE_OUT, 1]):
            held.extend(keys(target))
            os.kill(os.getpid(), signal.SIGINT)

    report = run(proxy.to(target.portal, interrupt), "--destructive", only=["sg_persist", "fence_scsi"])
    assert (report["code"], report["error"], report["totals"]["skipped"]) == (130, "interrupted", 2)
    assert len(held) == 1 and keys(target) == []


def test_discovery_fails_if_the_target_is_not_listed(run, proxy, target):
    def rename(pdu):
        if pdu.opcode == TEXT_RESPONSE:
            pdu.data = pdu.data.replace(b":test", b":else")

    assert_fails(
        run(proxy.to(target.portal, rename), only=["discovery"]), "discovery", "it lists iqn.2026-11.org.example:else"
    )


@long
def test_login_fails_for_a_wrong_name_and_later_checks_are_skipped(run, proxy, target):
    report = run(proxy.to(target.portal).replace(":test", ":else"), only=["login", "recovery"])
    assert (report["code"], report["verdicts"]) == (1, {"login": "failed", "recovery": "skipped"})


@long
def test_chap_fails_if_any_secret_is_accepted(run, proxy, chap_target):
    def correct(pdu):
        if pdu.opcode == LOGIN and b"CHAP_R=" in pdu.data:
            challenge = bytes.fromhex(pdu.keys["CHAP_C"][2:])
            algorithm = {"5": "md5", "6": "sha1", "7": "sha256", "8": "sha3_256"}[pdu.keys["CHAP_A"]]
            right = hashlib.new(algorithm, bytes([int(pdu.keys["CHAP_I"])]) + SECRET.encode() + challenge)
            pdu.data = pdu.data.replace(pdu.keys["CHAP_R"].encode(), f"0x{right.hexdigest()}".encode())

    url = proxy.to(chap_target.portal, correct, account=MUTUAL["account"])
    assert_fails(run(url, only=["chap"]), "chap", "accepted a wrong CHAP secret")


@long
def test_digests_fail_if_one_is_wrong(run, proxy, target):
    spoiled = []

    def spoil(pdu):
        if pdu.opcode == DATA_IN and len(pdu.data) >= 128 << 10 and pdu.data_digest and not spoiled:
            pdu.data_digest[0] ^= 1
            spoiled.append(pdu)

    assert_fails(run(proxy.to(target.portal, spoil), only=["digests"]), "digests", "a wrong data digest")


@long
def test_file_system_fails_if_data_is_corrupted(run, proxy, target):
    def corrupt(pdu):
        # Only the content of the large file is this random.
        if pdu.cdb[0] == WRITE and len(set(pdu.data[:4096])) == 256:
            pdu.data[0] ^= 1

    report = run(proxy.to(target.portal, corrupt), "--destructive", only=["file-system"])
    assert_fails(report, "file-system", "did not read back as written")


@long
def test_recovery_is_incomplete_if_no_second_login_is_answered(run, proxy, target):
    def refuse(pdu):
        if pdu.opcode == LOGIN and proxy.sent:
            raise ConnectionError

    report = run(proxy.to(target.portal, refuse), "--timeout=2", only=["recovery"])
    assert_incomplete(report, "recovery", "I/O failed after the connection was dropped")
    assert "session recovery timed out" in report["checks"][0]["log"]


@long
def test_read_keys_fails_if_the_nodes_see_different_keys(run, proxy, target):
    def change(pdu):
        if pdu.opcode == DATA_IN and pdu.cdb[:2] == bytes([RESERVE_IN, 0]) and pdu.node == "node2":
            pdu.data[15] ^= 1

    pr(target, "register", "--key", "77")
    assert_fails(run(proxy.to(target.portal, change), only=["read-keys"]), "read-keys", "the other sees key 0x76")


def hide_conflicts(pdu):
    if pdu.opcode == RESPONSE and pdu.header[3] == CONFLICT:
        # With a residual, Linux would send the command again.
        pdu.header[1], pdu.header[3], pdu.header[44:48] = 0x80, 0, bytes(4)


def test_sg_persist_fails_if_a_stranger_can_write_and_cleans_up(run, proxy, target):
    report = run(proxy.to(target.portal, hide_conflicts), "--destructive", only=["sg_persist"])
    assert_fails(report, "sg_persist", "node2, which is not registered, succeeded")
    assert keys(target) == []


@long
def test_fence_scsi_fails_if_a_write_lands_after_the_fence(run, proxy, target):
    def land(pdu):
        if pdu.opcode == RESPONSE and pdu.header[3] == CONFLICT and pdu.cdb[0] == WRITE:
            with target.disks[0].path.open("r+b") as image:
                image.write(b"late write")

    report = run(proxy.to(target.portal, land), "--destructive", only=["fence_scsi"])
    assert_fails(report, "fence_scsi", "changed the LUN after")
    assert keys(target) == []


@long
def test_fence_scsi_fails_if_the_victim_is_told_that_it_wrote(run, proxy, target):
    report = run(proxy.to(target.portal, hide_conflicts), "--destructive", only=["fence_scsi"])
    assert_fails(report, "fence_scsi", "A write by the fenced node1 succeeded")


@long
def test_login_fails_if_the_lun_cannot_be_read(run, target):
    target.disks[0].inject("error", answer="3/11/00", operation="read")
    assert_fails(run(target.disks[0].url, only=["login"]), "login", "Unrecovered read error")


@long
@pytest.mark.parametrize("name", ["digests", "file-system", "recovery"])
def test_writes_that_get_sense_data_fail_their_check(run, target, name):
    target.disks[0].inject("error", answer="3/0c/00", operation="write")
    assert_fails(run(target.disks[0].url, "--destructive", only=[name]), name, "Sense Key : Medium Error")


@long
def test_recovery_fails_if_writes_are_lost_after_the_drop(run, proxy, target):
    def corrupt(pdu):
        if pdu.opcode == LOGIN and proxy.sent:
            pdu.keys["second"] = True
        if pdu.cdb[0] == WRITE and pdu.data and "second" in pdu.keys:
            pdu.data[0] ^= 1

    assert_fails(run(proxy.to(target.portal, corrupt), "--destructive", only=["recovery"]), "recovery", "other data")


@long
def test_cleanup_preempts_a_key_that_its_node_cannot_remove_and_spares_others(run, proxy, target):
    def twist(pdu):
        if pdu.opcode == RESPONSE and pdu.cdb[:2] == bytes([RESERVE_OUT, 1]):
            pr(target, "register", "--key", "77")
            target.disks[0].inject("error", answer="4/44/00", initiator=pdu.keys["InitiatorName"])

    report = run(proxy.to(target.portal, twist), "--destructive", only=["sg_persist"])
    assert_fails(report, "sg_persist", "A write by node1, which holds the reservation, failed")
    assert keys(target) == [0x77] and target.disks[0].reservations().type is None


@long
def test_keys_that_cannot_be_removed_are_reported(run, proxy, target):
    def twist(pdu):
        if pdu.opcode == RESPONSE and pdu.cdb[:2] == bytes([RESERVE_OUT, 0]) and pdu.header[3] == 0:
            target.disks[0].inject("error", answer="4/44/00", operation="0x5f")

    report = run(proxy.to(target.portal, twist), "--destructive", only=["sg_persist"])
    assert report["code"] == 2 and hex(*keys(target)) in report["error"]
    assert "a killed run" in run(target.disks[0].url, "--destructive", only=["sg_persist"])["error"]


@long
def test_what_the_target_does_not_offer_is_skipped(run, proxy, target):
    for opcode in (RESERVE_IN, RESERVE_OUT):
        target.disks[0].inject("error", answer="5/20/00", operation=hex(opcode))
    only = ["chap", "read-keys", *WRITING]
    report = run(proxy.to(target.portal, account=MUTUAL["account"]), "--destructive", only=only)
    assert (report["code"], report["verdicts"]) == (0, {**dict.fromkeys(only, "skipped"), "file-system": "passed"})


@long
def test_lun_in_exclusive_use_fails_no_check(run, target):
    pr(target, "register", "--key", "77")
    pr(target, "reserve", "--key", "77", "--type", "3")
    report = run(target.disks[0].url)
    assert report["code"] == 0 and "forbids reading" in report["messages"]["recovery"], report
    assert "a reservation with key 0x77" in report["messages"]["read-keys"]


@long
def test_large_blocks_required_digests_and_a_read_only_lun(run, tmp_path):
    (tmp_path / "image.raw").write_bytes(bytes(2 << 20))
    with lunkeep.Target(options=["--login", "header_digest=require,data_digest=require"]) as target:
        report = run(target.add_disk(block_size=4096).url, "--destructive", only=["file-system", "sg_persist"])
        assert report["totals"]["passed"] == 2, report
        report = run(target.add_image(tmp_path / "image.raw", read_only=True).url, "--destructive")
        assert report["code"] == 0 and report["messages"]["fence_scsi"] == "The LUN is read-only.", report


@long
def test_lun_is_found_by_a_manual_scan_or_else_by_a_full_one(run, proxy, target, nodes):
    def reject(pdu):
        # Linux puts the LUN into the first INQUIRY of a manual scan, as SCSI-2 requires.
        if pdu.opcode == COMMAND and pdu.cdb[:2] == b"\x12\x20":
            pdu.header[32] = 0xFF

    assert nodes[0].login(target.add_disk().url, {"node.session.scan": "manual"})
    nodes[0].logout()
    assert run(proxy.to(target.portal, reject, rest="1"), only=["login"])["verdicts"] == {"login": "passed"}


@pytest.fixture
def replace_tool(nodes, monkeypatch):
    """Replaces a program in the nodes' scripts with a function of bash."""

    def replace(name, body):
        for node in nodes:
            prefixed = lambda text, *a, run=node.run, **k: run(f"{name}() {{ {body}; }}\n{text}", *a, **k)
            monkeypatch.setattr(node, "run", prefixed)

    return replace


@pytest.mark.parametrize(
    ("tool", "body", "name", "words"),
    [
        ("sg_raw", "return 2", "login", "it sent no command"),
        *(
            pytest.param(*case, marks=long)
            for case in [
                ("dd", ":", "digests", "it sent no command"),
                ("dd", "return 1", "login", "Linux logged no error from the target"),
                ("cmp", "return 1", "digests", "cmp failed"),
                ("mkfs.ext4", ":", "file-system", "it sent no command"),
                ("diff", "return 1", "file-system", "Reading files failed"),
                ("sg_persist", "sg_inq $DISK", "read-keys", "printed no result"),
                ("iscsiadm", '[[ $* == *discoverydb* ]] || command iscsiadm "$@"', "discovery", "Discovery failed"),
                ("fence_scsi", "return 1", "fence_scsi", "although sg_persist works"),
                ("fence_scsi", '[[ $* == *=off ]] || command fence_scsi "$@"', "fence_scsi", "did not fence node1"),
            ]
        ),
    ],
)
def test_broken_tool_makes_its_check_incomplete(run, target, replace_tool, tool, body, name, words):
    replace_tool(tool, body)
    options = [] if name == "read-keys" else ["--destructive"]
    assert_incomplete(run(target.disks[0].url, *options, only=[name]), name, words)
    assert keys(target) == []


@long
def test_read_that_times_out_is_incomplete(run, proxy, target, nodes, monkeypatch):
    real, released = nodes[0].run, threading.Event()

    def impatient(text, *arguments, **keywords):
        if "of=/run/read" not in text:
            return real(text, *arguments, **keywords)
        proxy.twist = lambda pdu: pdu.opcode == DATA_IN and released.wait(10)
        return real(text, 2)

    monkeypatch.setattr(nodes[0], "run", impatient)
    assert_incomplete(run(proxy.to(target.portal), only=["login"]), "login", "did not end within")
    released.set()


@long
def test_unanswered_login_is_incomplete_and_no_proof_that_a_secret_is_refused(run, proxy, chap_target):
    def drop_refusals(pdu):
        if pdu.opcode == LOGIN_RESPONSE and pdu.header[36]:
            raise ConnectionError

    url = proxy.to(chap_target.portal, drop_refusals, account=MUTUAL["account"])
    assert_incomplete(run(url, only=["chap"]), "chap", "The login of")
    report = run(url.replace(SECRET, "another-long-secret"), only=["login", "recovery"])
    assert (report["code"], report["verdicts"]) == (2, {"login": "incomplete", "recovery": "incomplete"}), report


@long
def test_login_fails_for_an_absent_lun(run, target):
    assert_fails(run(f"iscsi://{target.portal}/{IQN}/5", only=["login"]), "login", "no disk at LUN 5")


@long
def test_discovery_fails_if_no_target_is_listed(run, proxy, target):
    def empty(pdu):
        if pdu.opcode == TEXT_RESPONSE:
            pdu.header[5:8], pdu.data = bytes(3), b""

    assert_fails(run(proxy.to(target.portal, empty), only=["discovery"]), "discovery", "it lists no targets")


@long
def test_paused_node_ends_the_run_and_the_other_removes_its_key(run, proxy, target, nodes, monkeypatch):
    real = nodes[0].run

    def pause_at_write(text, *arguments, **keywords):
        if "sg_raw -s" in text:
            assert keys(target)
            nodes[0].pause()
        return real(text, *arguments, **keywords)

    with monkeypatch.context() as patch:
        patch.setattr(nodes[0], "run", pause_at_write)
        report = run(target.disks[0].url, "--destructive", only=["sg_persist", "fence_scsi"])
    nodes[0].resume()
    nodes[0].logout()
    assert (report["code"], report["verdicts"]) == (2, {"sg_persist": "incomplete", "fence_scsi": "skipped"}), report
    assert "node1 is paused" in report["error"] and keys(target) == []


@pytest.mark.parametrize(
    ("log", "answer"),
    [
        (MEDIUM_ERROR, "Sense Key : Medium Error [current]"),
        ("reservation conflict error, dev sda, sector 0", "reservation conflict"),
        ("pdu (op 0x1 itt 0x5) rejected. Reason code 0x4", "pdu (op 0x1 itt 0x5) rejected. Reason code 0x4"),
        ("detected conn error (1020)\ndetected conn error (1014)", "the target sent a wrong header digest"),
        ("ping timeout of 5 secs expired\ndetected conn error (1022)\nI/O error, dev sda, sector 0", None),
        (MEDIUM_ERROR + "FAILED Result: hostbyte=DID_TIME_OUT driverbyte=DRIVER_OK", None),
    ],
)
def test_only_answers_in_the_kernel_log_are_evidence(log, answer):
    assert check_evidence.answer(log) == answer


def command(*words):
    """The installed command if there is one to test."""
    lab = [os.environ["LUNKEEP_LAB"]] if "LUNKEEP_LAB" in os.environ else [sys.executable, "-m", "lunkeep.lab"]
    return [*lab, "check", *words]


@long
@pytest.mark.parametrize("kernel", ["stable", "backports"])
def test_command_passes_with_both_kernels(kernel, chap_target):
    url = f"iscsi://{MUTUAL['account']}{chap_target.portal}/{IQN}/{MUTUAL['rest']}"
    done = subprocess.run(
        command(url, "--destructive", "--kernel", kernel), capture_output=True, text=True, check=False
    )
    assert done.returncode == 0 and done.stdout.endswith("9 passed, 0 failed, 0 skipped\n"), done.stdout + done.stderr


@long
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_signal_to_the_process_group_under_load_leaves_nothing(number, proxy, target, tmp_path):
    loaded = threading.Event()
    url = proxy.to(target.portal, lambda pdu: pdu.cdb[0] == WRITE and pdu.node == "node1" and loaded.set())
    words = command(url, "--destructive", "--only=fence_scsi", f"--junit={tmp_path}/junit.xml")
    with subprocess.Popen(words, start_new_session=True) as process:
        try:
            assert loaded.wait(600) and len(keys(target)) == 2
            tasks = Path(f"/proc/{process.pid}/task").glob("*/children")
            machines = [pid for task in tasks for pid in task.read_text().split()]
            os.killpg(process.pid, number)
            assert process.wait(600) == 128 + number
        finally:
            process.kill()
    assert keys(target) == [] and len(machines) == 2 and not any(Path("/proc", pid).exists() for pid in machines)
    assert ElementTree.parse(tmp_path / "junit.xml").find(".//error").get("message") == "interrupted"


def test_reports_carry_every_verdict():
    outcomes = [
        Outcome("a", "passed", "Fine."),
        Outcome("b", "failed", "<Bad>.", 1.5, "log"),
        Outcome("c", "skipped", "No."),
        Outcome("d", "incomplete", "Slow.", 120, "timeout"),
    ]
    report = Report("iscsi://host/iqn/0", False, checks=outcomes, error="interrupted")
    suite = ElementTree.fromstring(report.junit()).find("testsuite")
    assert [suite.get(name) for name in ("tests", "failures", "skipped", "errors")] == ["5", "1", "1", "2"]
    found = [(case[0].tag, case[0].get("message"), case[0].text) for case in suite]
    assert found == [
        ("system-out", None, "Fine."),
        ("failure", "<Bad>.", "log"),
        ("skipped", "No.", None),
        ("error", "Slow.", "timeout"),
        ("error", "interrupted", None),
    ]
    assert json.loads(report.json())["totals"] == {"passed": 1, "failed": 1, "skipped": 1, "incomplete": 1}
    assert suite.find("*[@name='d']/error").get("type") == "incomplete"
    assert report.summary() == "1 passed, 1 failed, 1 skipped, 1 incomplete"
    codes = [Report("", False, checks=outcomes[start:end]).exit_code for start, end in ((0, 1), (0, 4), (2, 4))]
    assert codes == [0, 1, 2]
