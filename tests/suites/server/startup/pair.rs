//! `pair init`, `serve --replicated` and `ocf:lunkeep:target`, without a cluster. A directory in /dev/shm stands in for
//! the replicated file system.

use std::fs::{self};
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::process::Command;

use lunkeep_tests::foreign;
use lunkeep_tests::process::{Outcome, TIMEOUT, run, send_signal, wait_for_end_of, wait_until};
use lunkeep_tests::target::Folder;
use lunkeep_tests::wire::Peer;
use rustix::process::Signal;
use serde_json::Value;
use tempfile::TempDir;

use super::PROGRAMS;

const IQN: &str = "iqn.2026-11.org.example:lab";
const INIT: &str = "pair init out --host a,192.0.2.1,/dev/sdb --host b,192.0.2.2,/dev/sdb --witness 192.0.2.3 \
                    --address 192.0.2.100 --iqn iqn.2026-11.org.example:lab --allow-from 192.0.2.0/24";

/// A host with the replicated file system mounted. It stops the server that a test leaves.
struct Host {
    local: Folder,
    replicated: TempDir,
}

impl Host {
    fn new(luns: &str) -> Self {
        let host = Self { local: Folder::new(), replicated: tempfile::tempdir_in("/dev/shm").unwrap() };
        host.configure(&format!(
            "[[portal]]\nlisten = '127.0.0.1:0'\n[[target]]\nname = '{IQN}'\nlun = [{luns}]\n"
        ));
        host
    }

    fn file(&self, name: &str) -> String {
        self.replicated.path().join(name).to_str().unwrap().into()
    }

    fn configure(&self, text: &str) {
        fs::write(self.file("target.toml"), text).unwrap();
    }

    fn agent(&self, action: &str, seconds: u32) -> Outcome {
        run(&mut self.agent_command(action, seconds), TIMEOUT)
    }

    fn agent_command(&self, action: &str, seconds: u32) -> Command {
        let mut command = Command::new(foreign::root().join("packaging/ocf/target"));
        command.env("OCF_RESKEY_directory", self.replicated.path()).env("OCF_RESKEY_binary", PROGRAMS.target);
        command
            .env("OCF_RESKEY_runtime", self.local.file("run"))
            .env("OCF_RESKEY_log", self.local.file("log"));
        command
            .env("HA_RSCTMP", self.local.path())
            .env("OCF_RESKEY_CRM_meta_timeout", format!("{seconds}000"));
        command.arg(action);
        command
    }

    #[track_caller]
    fn expect(&self, action: &str, code: i32) -> String {
        let outcome = self.agent(action, 60);
        assert_eq!(outcome.code(), Some(code), "{action}: {outcome}");
        outcome.stderr
    }

    fn ctl(&self, line: &str) -> Outcome {
        PROGRAMS.target_in(&self.local, &format!("ctl --socket run/control.sock {line}"))
    }

    fn report(&self) -> Value {
        serde_json::from_slice(&fs::read(self.local.file("lunkeep-storage.json")).unwrap()).unwrap()
    }

    fn server(&self) -> u32 {
        self.report()["pid"].as_u64().unwrap().try_into().unwrap()
    }

    fn has_write_cache(&self, lun: u8) -> bool {
        let portal = self.report()["portals"][0]["listen"].as_str().unwrap().parse().unwrap();
        let mut peer = Peer::login(portal, IQN, 1);
        peer.attach(lun);
        peer.command_in(lun, &[0x1a, 0x08, 0x08, 0, 255, 0], 255).data[6] & 0x04 != 0
    }

    fn wait_for_monitor(&self, code: i32) -> String {
        wait_until("the monitor's verdict", || self.agent("monitor", 60).code() == Some(code));
        self.expect("monitor", code)
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        self.agent("stop", 20);
    }
}

#[test]
fn every_lun_is_write_through_under_the_agent() {
    let host =
        Host::new("{ path = 'a.raw', size = '1M', write_through = true }, { path = 'b.raw', size = '1M' }");
    for (action, code) in [("monitor", 7), ("stop", 0), ("validate-all", 0), ("start", 0), ("start", 0)] {
        host.expect(action, code);
    }
    host.ctl(&format!("lun add {},size=8M", host.file("c.vhdx"))).expect_success();
    host.ctl("lun update 0 write_through=false").expect_success();
    for _ in 0..2 {
        assert_eq!([0, 1, 2].map(|lun| host.has_write_cache(lun)), [false; 3]);
        assert_eq!(host.ctl("status").expect_success().matches("write_through").count(), 3);
        for (action, code) in [("monitor", 0), ("validate-all", 0), ("stop", 0), ("monitor", 7), ("start", 0)]
        {
            host.expect(action, code);
        }
    }
}

/// Scripts stand in for the programs that need root. The files `mounted` and `busy` are their state.
#[test]
fn agent_mounts_its_device_and_unmounts_it_while_in_use() {
    let host = Host::new("{ path = 'a.raw', size = '1M' }");
    let tools = Folder::new();
    tools.write_program("mount", "#!/bin/sh\necho \"$4\" >>mounted\n");
    tools.write_program("mountpoint", "#!/bin/sh\n[ -e mounted ]\n");
    tools.write_program("umount", "#!/bin/sh\n[ ! -e busy ] && rm mounted\n");
    tools.write_program("fuser", "#!/bin/sh\nrm busy\n");
    let path = format!("{}:{}", tools.path().display(), std::env::var("PATH").unwrap());
    let exit_code = |action| {
        let mut command = host.agent_command(action, 60);
        command.env("OCF_RESKEY_device", "/dev/drbd0").env("PATH", &path).current_dir(tools.path());
        run(&mut command, TIMEOUT).code().unwrap()
    };
    assert_eq!(["monitor", "start", "start", "monitor"].map(exit_code), [7, 0, 0, 0]);
    assert_eq!(fs::read_to_string(tools.file("mounted")).unwrap(), "/dev/drbd0\n");
    tools.write("busy", "");
    assert_eq!(["stop", "monitor"].map(exit_code), [0, 7]);
    assert!(!tools.file("mounted").exists());

    // A start that fails leaves the mount. Pacemaker must see a failure, or it would not stop the resource.
    host.configure("not TOML");
    assert_eq!(["start", "monitor", "stop", "monitor"].map(exit_code), [2, 1, 0, 7]);
}

#[test]
fn replica_agent_skips_only_the_notifications_of_a_move() {
    let ocf_root = Folder::new();
    fs::create_dir_all(ocf_root.file("resource.d/linbit")).unwrap();
    ocf_root.write_program("resource.d/linbit/drbd", "#!/bin/sh\necho \"$1\"\n");
    for (action, operation, passed_on) in [
        ("notify", "demote", ""),
        ("notify", "promote", ""),
        ("notify", "start", "notify"),
        ("notify", "stop", "notify"),
        ("promote", "promote", "promote"),
    ] {
        let mut command = Command::new(foreign::root().join("packaging/ocf/replica"));
        command.env("OCF_ROOT", ocf_root.path()).env("OCF_RESKEY_CRM_meta_notify_operation", operation);
        assert_eq!(run(command.arg(action), TIMEOUT).expect_success().trim(), passed_on);
    }
}

#[test]
fn validation_names_every_file_that_would_stay_behind() {
    let host = Host::new("");
    let local = host.local.path().to_str().unwrap();
    for name in ["secret", "token"] {
        host.local.write(name, "0123456789abcdef");
    }
    host.local.write("linked.raw", [0; 512]);
    symlink(host.local.file("linked.raw"), host.file("link.raw")).unwrap();
    symlink(local, host.file("a.raw.lunkeep")).unwrap();
    host.configure(&format!(
        "state = '{local}/state'\nparent_dirs = ['{local}']\nweb = {{ listen = '127.0.0.1:0', token_file = '{local}/token' }}
        [[target]]\nname = '{IQN}'\nchap = [{{ user = 'u', secret_file = '{local}/secret' }}]
        lun = [{{ path = 'a.raw' }}, {{ path = 'link.raw' }}, {{ path = '{local}/b.raw', size = '1M' }},
            {{ path = 'c.vhdx', from = '{local}/golden.vhdx' }}, {{ path = 'nbd://127.0.0.1/d' }}]"
    ));
    for action in ["validate-all", "start"] {
        let reason = host.expect(action, 2);
        for file in [
            format!("state directory {local}/state,"),
            format!("LUN state {},", host.file("a.raw.lunkeep")),
            format!("image {},", host.file("link.raw")),
            format!("image {local}/b.raw,"),
            format!("golden image {local}/golden.vhdx,"),
            "image nbd://127.0.0.1".into(),
            format!("parent directory {local},"),
            format!("secret {local}/secret,"),
            format!("token {local}/token;"),
        ] {
            assert!(reason.contains(&file), "{file}: {reason}");
        }
        assert!(!reason.contains("c.vhdx"), "{reason}");
    }
    host.expect("monitor", 7);
    fs::remove_file(host.file("target.toml")).unwrap();
    assert!(host.expect("start", 2).contains("mounted?"));
    symlink(host.local.write("target.toml", "target = []"), host.file("target.toml")).unwrap();
    assert!(host.expect("start", 2).contains("the configuration "));
    let unmounted = ["serve", &host.file("target.toml"), "--check", "--replicated", "/etc"];
    assert!(PROGRAMS.refused(&unmounted, 2).contains("mount that first"));
}

#[test]
fn changes_that_the_other_host_would_lack_are_refused() {
    let host = Host::new("{ path = 'a.raw', size = '1M' }");
    host.expect("start", 0);
    host.local.write("secret", "0123456789abcdef");
    let before = fs::read(host.file("target.toml")).unwrap();
    for line in [
        "lun add b.raw,size=1M".into(),
        "lun convert 0 b.vhdx".into(),
        format!("lun rename 0 {} --temporary", host.file("b.raw")),
        format!("target add {IQN}2 --chap-user u --chap-secret-file secret"),
    ] {
        let outcome = host.ctl(&line);
        assert!(
            !outcome.success() && outcome.stderr.contains("the other host would not"),
            "{line}: {outcome}"
        );
    }
    assert_eq!(fs::read(host.file("target.toml")).unwrap(), before);
    assert!(!host.local.file("b.raw").exists() && !host.local.file("b.vhdx").exists());
    host.ctl(&format!("lun convert 0 {}", host.file("b.vhdx"))).expect_success();
    host.ctl("snapshot create first").expect_success();
    host.expect("stop", 0);
    host.expect("start", 0);
}

#[test]
fn monitor_notices_a_hung_or_dead_server() {
    let host = Host::new("{ path = 'a.raw', size = '1M' }");
    host.expect("start", 0);
    send_signal(host.server(), Signal::STOP).unwrap();
    let hung = host.agent("monitor", 1);
    assert!(hung.code() == Some(1) && hung.stderr.contains("does not respond"), "{hung}");
    host.agent("stop", 7).expect_success();
    host.expect("start", 0);
    send_signal(host.server(), Signal::KILL).unwrap();
    wait_for_end_of(host.server().cast_signed());
    assert!(host.expect("monitor", 1).contains("has ended"));
    host.expect("stop", 0);
    host.expect("monitor", 7);
}

#[test]
fn monitor_asks_for_a_restart_only_if_that_can_help_a_failed_lun() {
    let host = Host::new("{ path = 'a.raw', size = '1M' }, { path = 'missing.raw', optional = true }");
    host.expect("start", 0);
    assert!(host.expect("monitor", 190).contains("lab/1: "));
    // The LUN cannot store its reservations while a file is in the place of their directory.
    let state = host.file("a.raw.lunkeep");
    fs::rename(&state, host.file("aside")).unwrap();
    fs::write(&state, "").unwrap();
    let portal = host.report()["portals"][0]["listen"].as_str().unwrap().parse().unwrap();
    let mut peer = Peer::login(portal, IQN, 1);
    peer.attach(0);
    assert_ne!(peer.reserve_out(0, 0, 0, 1, 1), 0);
    assert!(host.wait_for_monitor(1).contains("lab/0: "));
    fs::remove_file(&state).unwrap();
    assert!(host.expect("monitor", 190).contains("lab/0: "));
    fs::rename(host.file("aside"), &state).unwrap();
    fs::remove_file(host.file("a.raw")).unwrap();
    assert!(host.wait_for_monitor(190).contains("was deleted"));
}

#[test]
fn init_writes_a_valid_target_and_private_keys() {
    let (host, folder) = (Host::new(""), Folder::new());
    let more = "--allow-initiator iqn.2026-11.org.example:one";
    PROGRAMS.target_in(&folder, &format!("{INIT} {more}")).expect_success();
    fs::copy(folder.file("out/target.toml"), host.file("target.toml")).unwrap();
    host.expect("validate-all", 0);
    for name in ["out/etc/corosync/authkey", "out/etc/drbd.d/lunkeep.res"] {
        assert_eq!(folder.file(name).metadata().unwrap().permissions().mode() & 0o077, 0, "{name}");
    }
    let key = |folder: &Folder| fs::read(folder.file("out/etc/corosync/authkey")).unwrap();
    let first = key(&folder);
    assert!(PROGRAMS.target_in(&folder, INIT).expect_failure().contains("name a new directory"));
    assert_eq!(key(&folder), first);
    PROGRAMS.target_in(&host.local, INIT).expect_success();
    assert_ne!(key(&host.local), first);
}

#[test]
fn init_refuses_a_wrong_description() {
    let folder = Folder::new();
    for (right, wrong, reason) in [
        (" --host b,192.0.2.2,/dev/sdb", "", "exactly twice"),
        ("b,192", "A,192", "different names"),
        ("b,192", "b;,192", "uname -n"),
        ("192.0.2.3", "192.0.2.2", "four different"),
        ("192.0.2.3", "127.0.0.1", "reach each other"),
        ("192.0.2.2", "2001:db8::2", "both IPv6"),
        (",/dev/sdb", ",sdb", "in /dev"),
        (",/dev/sdb", "", "NAME,ADDR,DEVICE"),
        (" --allow-from 192.0.2.0/24", "", "--allow-initiator"),
        ("2.2,/dev/sdb", "2.2,/dev/sdb,198.51.100.2", "both hosts an address"),
        ("/dev/sdb", "/dev/sdb,198.51.100.2", "of its own"),
        ("192.0.2.100", "192.0.2.100/33", "prefix length"),
        ("init out", "init out --name a;b", "letters"),
        ("init out", "init out --watchdog-timeout 5", "10..=60"),
    ] {
        let outcome = PROGRAMS.target_in(&folder, &INIT.replace(right, wrong));
        assert!(outcome.code() == Some(2) && outcome.stderr.contains(reason), "{wrong}: {outcome}");
        assert!(!folder.file("out").exists());
    }
}

/// The value after `key` in a file that `pair init` has written.
fn setting(folder: &Folder, file: &str, key: &str) -> String {
    let text = fs::read_to_string(folder.file(&format!("out/{file}"))).unwrap();
    let rest = text.split(key).nth(1).unwrap_or_else(|| panic!("{file} lacks {key}"));
    rest.split_whitespace().next().unwrap().into()
}

const COROSYNC: &str = "etc/corosync/corosync.conf";

#[test]
fn timers_keep_the_relations_that_their_programs_need() {
    for flag in ["", " --watchdog-timeout 10", " --watchdog-timeout 60"] {
        let folder = Folder::new();
        PROGRAMS.target_in(&folder, &format!("{INIT}{flag}")).expect_success();
        let number = |file, key| setting(&folder, file, key).parse::<u32>().unwrap();
        // With less than corosync's defaults, a short stall of the network takes the quorum from both hosts.
        let corosync = fs::read_to_string(folder.file("out").join(COROSYNC)).unwrap();
        assert!(!corosync.contains("token") && !corosync.contains("consensus"), "{corosync}");

        let watchdog = number("etc/default/sbd", "SBD_WATCHDOG_TIMEOUT=");
        let fencing = number("pacemaker.crm", "stonith-watchdog-timeout=");
        let delay = number("etc/default/sbd", "SBD_DELAY_START=");
        assert!(3 * number(COROSYNC, " timeout: ") <= number(COROSYNC, "sync_timeout: "));
        assert!(number(COROSYNC, "sync_timeout: ") <= (watchdog - 5) * 1000);
        assert!(fencing >= 2 * watchdog && number("pacemaker.crm", "stonith-timeout=") > fencing);
        assert!(delay > fencing + 6);
        assert!(number("etc/systemd/system/sbd.service.d/lunkeep.conf", "TimeoutStartSec=") > delay);
    }
}

#[test]
fn each_pair_has_its_own_name_and_networks() {
    let folders = [Folder::new(), Folder::new(), Folder::new()];
    PROGRAMS.target_in(&folders[0], INIT).expect_success();
    PROGRAMS.target_in(&folders[1], INIT).expect_success();
    assert_ne!(
        setting(&folders[0], COROSYNC, "cluster_name:"),
        setting(&folders[1], COROSYNC, "cluster_name:")
    );

    let line = INIT
        .replace("2.1,/dev/sdb", "2.1,/dev/sdb,198.51.100.1")
        .replace("2.2,/dev/sdb", "2.2,/dev/sdb,198.51.100.2")
        .replace("192.0.2.100", "192.0.2.100/24 --interface eth1 --name lab");
    PROGRAMS.target_in(&folders[2], &line).expect_success();
    assert_eq!(setting(&folders[2], COROSYNC, "cluster_name:"), "lab");
    assert_eq!(setting(&folders[2], COROSYNC, "ring1_addr:"), "198.51.100.1");
    assert_eq!(setting(&folders[2], "pacemaker.crm", "cidr_netmask="), "24");
    assert_eq!(setting(&folders[2], "pacemaker.crm", "nic="), "eth1");
}

#[test]
fn init_refuses_drbd_9() {
    for (version, is_accepted) in [("9.2.12", false), ("8.4.11", true)] {
        let folder = Folder::new();
        folder.write_program("modinfo", format!("#!/bin/sh\necho {version}\n"));
        let mut command = Command::new(PROGRAMS.target);
        command.args(INIT.split_whitespace()).current_dir(folder.path()).env("PATH", folder.path());
        let outcome = run(&mut command, TIMEOUT);
        assert_eq!(outcome.stderr.contains("DRBD 9"), !is_accepted, "{outcome}");
        assert_eq!(folder.file("out").exists(), is_accepted);
    }
}

/// Runs DRBD's handler for at most two seconds, with scripts in place of the cluster's programs. Returns its exit code,
/// and whether it has added the constraint.
fn fence_peer(disks: &str, is_peer_down: bool, is_peer_joined: bool, is_banned: bool) -> (Option<i32>, bool) {
    let folder = Folder::new();
    let cibadmin = format!(
        "case $* in --create*) ! {is_banned} && touch added;; *have-quorum*) {is_peer_down};; \
         *\"value='peer'\"*) {is_banned};; *) false;; esac"
    );
    for (name, script) in [
        ("cibadmin", cibadmin),
        ("crmadmin", format!("{is_peer_joined} && echo S_NOT_DC")),
        ("drbdadm", format!("echo {disks}")),
        ("logger", String::new()),
    ] {
        folder.write_program(name, format!("#!/bin/sh\n{script}\n"));
    }
    let limit = if is_peer_down || is_peer_joined { "60" } else { "2" };
    let mut command = Command::new("timeout");
    command.arg(limit).arg(foreign::root().join("packaging/ocf/fence-peer")).current_dir(folder.path());
    command.env("PATH", format!("{}:/usr/bin:/bin", folder.path().display()));
    command.env("DRBD_RESOURCE", "lunkeep").env("DRBD_PEER", "peer").env("LUNKEEP_DRBD_LOCKS", folder.path());
    (run(&mut command, TIMEOUT).code(), folder.file("added").exists())
}

#[test]
fn drbd_continues_only_when_its_peer_cannot_be_promoted() {
    let alone = "UpToDate/DUnknown";
    assert_eq!(fence_peer(alone, true, false, false), (Some(5), true));
    assert_eq!(fence_peer(alone, false, true, false), (Some(5), true));
    assert_eq!(fence_peer(alone, false, false, false), (Some(124), false));
    assert_eq!(fence_peer(alone, true, false, true), (Some(1), false));
    assert_eq!(fence_peer("Consistent/DUnknown", true, false, false), (Some(1), false));
}
