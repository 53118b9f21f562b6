//! A command that replaces the content of a stopped disk has the same checks and effects as on a served one.

use lunkeep_common::claim_format::{ClaimKey, KeyKind, NodeId};
use lunkeep_tests::loopback::own_address;
use lunkeep_tests::probe::{self, WRITES_LOST};
use lunkeep_tests::target::{Folder, Target};
use lunkeep_tests::wire::Peer;

use super::PROGRAMS;

const IQN: &str = "iqn.2026-11.org.example:t";
const REGISTER: u8 = 0;
const RESERVE: u8 = 1;

/// A directory with the clone `a.vhdx` of `golden.vhdx`, and the address on which it is served.
struct Lab {
    folder: Folder,
    portal: String,
}

impl Lab {
    fn new() -> Self {
        let lab = Self { folder: Folder::new(), portal: own_address().to_string() };
        for line in ["golden.vhdx --size 4M", "other.vhdx --size 4M", "a.vhdx --parent golden.vhdx"] {
            lab.run(&format!("image create {line}"));
        }
        lab
    }

    fn run(&self, line: &str) {
        PROGRAMS.target_in(&self.folder, line).expect_success();
    }

    fn serve(&self, image: &str) -> Target {
        let mut command = std::process::Command::new(PROGRAMS.target);
        command.args(["serve", "--json", "--iqn", IQN, "--listen", &self.portal]);
        command
            .args(["--disk", &self.folder.name(image)])
            .env("LUNKEEP_RUNTIME_DIR", self.folder.file("run"));
        Target::start(command)
    }

    /// Serves `a.vhdx`, and backs it up.
    fn serve_with_backup(&self) -> Target {
        let target = self.serve("a.vhdx");
        self.run(&format!("backup create backups --socket {}", target.socket()));
        target
    }
}

fn login(target: &Target, name: &str) -> Peer {
    let name = format!("iqn.2026-11.org.example:{name}");
    let mut peer = Peer::login_with(target.portal(), IQN, 1, &[("InitiatorName", &name)]).unwrap();
    assert!(peer.is_ready(0));
    peer
}

fn write(peer: &mut Peer) {
    assert_eq!(peer.write_blocks(0, 0, &[1; 512], 512).status, 0);
    assert_eq!(probe::flush(peer, 0), None);
}

fn claim_key(kind: KeyKind) -> u64 {
    ClaimKey { cluster: 7.try_into().unwrap(), node: NodeId::new(1).unwrap(), kind, epoch: 1 }.key().0
}

#[test]
fn writer_must_attach_again_after_any_command_that_replaces_the_content() {
    let replacing = [
        "image reset a.vhdx",
        "backup restore backups --in-place a.vhdx",
        "image convert --force other.vhdx a.vhdx",
        "image rebase --unsafe --parent other.vhdx a.vhdx",
        "image create a.vhdx --size 4M",
    ];
    let keeping =
        ["image compact a.vhdx", "image snapshot a.vhdx", "image rebase --parent other.vhdx a.vhdx"];
    for line in replacing.into_iter().chain(keeping) {
        let lab = Lab::new();
        let target = lab.serve_with_backup();
        let [mut writer, mut gone, reader] = ["writer", "gone", "reader"].map(|name| login(&target, name));
        write(&mut writer);
        write(&mut gone);
        gone.logout();
        drop((writer, reader));
        target.stop();
        if line.starts_with("image create") {
            lab.folder.shell("rm a.vhdx");
        }
        lab.run(line);

        let target = lab.serve("a.vhdx");
        let flushes = ["writer", "gone", "reader"].map(|name| probe::flush(&mut login(&target, name), 0));
        assert_eq!(flushes, [WRITES_LOST.filter(|_| replacing.contains(&line)), None, None], "{line}");
        let mut writer = login(&target, "writer");
        writer.attach(0);
        write(&mut writer);
    }
}

#[test]
fn replacement_counts_although_the_command_cannot_reach_the_state() {
    for line in ["image reset a.vhdx", "image convert --force other.vhdx a.vhdx"] {
        let lab = Lab::new();
        let target = lab.serve("a.vhdx");
        write(&mut login(&target, "writer"));
        target.stop();
        // As if the state were inside a container.
        lab.folder.shell("mv a.vhdx.lunkeep hidden");
        lab.run(line);
        lab.run("image compact a.vhdx");
        lab.folder.shell("rm -rf a.vhdx.lunkeep; mv hidden a.vhdx.lunkeep");

        let target = lab.serve("a.vhdx,ro");
        assert_eq!(probe::flush(&mut login(&target, "writer"), 0), WRITES_LOST, "{line}");
        target.stop();
        let target = lab.serve("a.vhdx");
        let mut writer = login(&target, "writer");
        assert_eq!(probe::flush(&mut writer, 0), WRITES_LOST, "{line}");
        writer = login(&target, "writer");
        writer.attach(0);
        write(&mut writer);
        drop(writer);
        target.stop();
        write(&mut login(&lab.serve("a.vhdx"), "writer"));
    }
}

#[test]
fn snapshot_that_is_merged_back_replaces_nothing() {
    let lab = Lab::new();
    let target = lab.serve("a.vhdx");
    write(&mut login(&target, "writer"));
    target.stop();
    lab.run("image snapshot a.vhdx");
    lab.run("image merge --replace a.vhdx");
    write(&mut login(&lab.serve("a.vhdx"), "writer"));
}

#[test]
fn medium_that_was_replaced_while_ejected_is_not_replaced_again_at_the_next_start() {
    let lab = Lab::new();
    let target = lab.serve("a.vhdx,removable");
    let insert = |image| {
        PROGRAMS.ctl(&target, &["lun", "eject", "0"]);
        PROGRAMS.ctl(&target, &["lun", "insert", "0", &lab.folder.name(image)]);
    };
    insert("other.vhdx");
    lab.run("image reset a.vhdx");
    insert("a.vhdx");
    write(&mut login(&target, "writer"));
    target.stop();
    write(&mut login(&lab.serve("a.vhdx,removable"), "writer"));
}

#[test]
fn copy_by_the_initiator_replaces_the_content() {
    let lab = Lab::new();
    let target = lab.serve("a.raw,size=4M");
    write(&mut login(&target, "writer"));
    target.stop();
    let source = lab.serve("other.vhdx");
    PROGRAMS.initiator_in(&lab.folder, &["copy", &source.url(0), &lab.folder.name("a.raw")]).expect_success();
    source.stop();
    assert_eq!(probe::flush(&mut login(&lab.serve("a.raw"), "writer"), 0), WRITES_LOST);
}

#[test]
fn lock_that_has_ended_does_not_prevent_a_reset() {
    let lab = Lab::new();
    let target = lab.serve("a.vhdx");
    let state = lab.folder.name("initiator");
    PROGRAMS.initiator(["lock", &target.url(0), "name", "--state", &state, "--", "true"]).expect_success();
    PROGRAMS.ctl(&target, &["lun", "reset", "0"]);
}

#[test]
fn host_must_attach_a_restored_lab_that_takes_the_place_of_its_own() {
    let lab = Lab::new();
    let target = lab.serve_with_backup();
    write(&mut login(&target, "writer"));
    target.stop();
    lab.run("backup restore backups --to restored --clear-reservations");

    let target = lab.serve("restored/a.vhdx");
    let mut writer = login(&target, "writer");
    assert_eq!(probe::flush(&mut writer, 0), Some((5, 0x25, 0)));
    writer.attach(0);
    write(&mut writer);
    drop(writer);
    target.stop();
    write(&mut login(&lab.serve("restored/a.vhdx"), "writer"));
}

#[test]
fn claim_prevents_a_reset_until_it_has_ended_whether_or_not_the_disk_is_served() {
    let [held, parked] = [KeyKind::Exclusive, KeyKind::Parked].map(claim_key);
    for has_ended in [false, true] {
        let lab = Lab::new();
        let target = lab.serve("a.vhdx");
        let mut owner = login(&target, "owner");
        assert_eq!(
            [owner.reserve_out(0, REGISTER, 0, held, 1), owner.reserve_out(0, RESERVE, held, 0, 0)],
            [0; 2]
        );
        write(&mut owner);
        if has_ended {
            assert_eq!(owner.reserve_out(0, REGISTER, held, parked, 1), 0);
        }
        assert_eq!(PROGRAMS.try_ctl(&target, &["lun", "reset", "0"]).success(), has_ended);
        drop(owner);
        target.stop();
        let offline = PROGRAMS.target_in(&lab.folder, "image reset a.vhdx");
        assert_eq!(offline.success(), has_ended, "{offline:?}");
        lab.run("image reset a.vhdx --force");
    }
}

#[test]
fn forced_reset_lets_only_the_writers_go_on_that_are_logged_in() {
    let lab = Lab::new();
    let target = lab.serve("a.vhdx");
    write(&mut login(&target, "away"));
    target.stop();
    let target = lab.serve("a.vhdx");
    let mut present = login(&target, "present");
    write(&mut present);
    PROGRAMS.ctl(&target, &["lun", "reset", "0", "--force"]);
    assert!(present.is_ready(0));
    write(&mut present);
    assert_eq!(probe::flush(&mut login(&target, "away"), 0), WRITES_LOST);
}
