//! A copy of a LUN's image and state can replace the original while that is served. Both may have fences.

use lunkeep_tests::process::TIMEOUT;
use lunkeep_tests::programs;
use lunkeep_tests::target::Target;
use rustix::process::Signal;

use super::{
    NAAS, Rig, assert_needs_state_move, assert_refused, configure, insert_in_turn, is_fenced, lun, node,
    outdated_lab, refusal, reserve, serving,
};
use crate::tgt::switching::replace_lost;

const ADD: &str = "add lab/disk,format=raw --number 1 --force";
const FORGET: &str = "lunkeep-target image forget --name --force lab/disk";

/// Registers node c, and returns the status.
fn register(rig: &Rig) -> u8 {
    let mut keys = [0; 24];
    keys[15] = 0xc;
    let mut peer = node(rig, "c");
    let status = peer.command_out(1, &[0x5f, 6, 0, 0, 0, 0, 0, 0, 24, 0], &keys).status;
    peer.logout();
    status
}

/// Configures `lab/disk`. `other` is a copy of `lab` with `changes` registrations and no reservation.
fn copied_lab(changes: usize) -> Rig {
    let mut rig = outdated_lab();
    rig.run_suggested("cp -a lab older");
    serving(&mut rig, |rig| (0..changes).for_each(|_| assert_eq!(register(rig), 0)));
    rig.run_suggested("mv lab other && mv older lab");
    rig
}

#[test]
fn reservation_change_does_not_overwrite_a_newer_record() {
    for script in ["cp -r newer/disk.lunkeep lab", "rm -r lab/disk.lunkeep && cp -a newer/disk.lunkeep lab"] {
        let mut rig = outdated_lab();
        serving(&mut rig, |rig| {
            rig.run_suggested(script);
            assert_eq!(register(rig), 2, "{script}");
        });
        assert!(serving(&mut rig, is_fenced), "{script}");
    }
}

#[test]
fn reservation_change_repairs_an_older_or_damaged_record() {
    for script in ["cp -r other/disk.lunkeep lab", "echo bad >lab/disk.lunkeep/reservations.json"] {
        let mut rig = copied_lab(1);
        serving(&mut rig, |rig| {
            reserve(rig);
            rig.run_suggested(script);
            assert_eq!(register(rig), 0, "{script}");
        });
        assert!(serving(&mut rig, is_fenced), "{script}");
    }
}

#[test]
fn copy_without_the_fence_is_not_added() {
    for (changes, script, loaded) in [
        (0, "mv lab moved && cp -r other lab", "lab/disk"),
        (2, "rm -r lab && cp -a other lab", "lab/disk"),
        (5, "mv lab moved && mv other lab", "lab/disk"),
        (5, "rm -r lab && cp -r other lab", "drive"),
        (5, "cp -a other/. lab", "drive"),
    ] {
        serving(&mut copied_lab(changes), |rig| {
            reserve(rig);
            insert_in_turn(rig, ["drive", loaded]);
            rig.run_suggested(script);
            lun(rig, "remove 1").expect_success();
            assert_refused(rig, ADD);
            rig.run_suggested(FORGET);
            lun(rig, ADD).expect_success();
            assert!(!is_fenced(rig), "{script}");
        });
    }
}

#[test]
fn copy_without_the_fence_needs_the_state_after_a_restart() {
    let mut rig = copied_lab(0);
    let mut command = rig.command(programs!().target);
    command.args(["serve", "--json", "lab.toml"]);
    let mut target = Target::start(command);
    rig.portal = target.portal();
    reserve(&rig);
    rig.run_suggested("mv lab moved && cp -a other lab");
    target.daemon().signal(Signal::TERM);
    assert!(target.daemon().wait(TIMEOUT).is_some());
    target.kill();
    let error = refusal(&rig, &["serve", "--check", "lab.toml"]);
    assert!(error.contains("outdated copy") && error.contains("The file is a copy too"), "{error}");
    let advice = error.split('`').find(|part| part.contains("state move")).expect(&error);
    rig.run_suggested(&advice.replace("DIRECTORY", "moved/disk.lunkeep"));
    assert!(serving(&mut rig, is_fenced));
}

#[test]
fn image_of_another_lun_keeps_its_fence_in_a_replaced_directory() {
    let mut rig = copied_lab(0);
    rig.run_suggested("cp lab.toml saved.toml && mkdir away");
    configure(&rig, "", "drive", NAAS[0]);
    serving(&mut rig, reserve);
    rig.run_suggested("mv saved.toml lab.toml");
    serving(&mut rig, |rig| {
        assert_eq!(register(rig), 0);
        rig.run_suggested("mv lab moved && mv other lab && mv drive lab/disk");
        lun(rig, "remove 1").expect_success();
    });
    rig.run_suggested("mv lab/disk away");
    configure(&rig, "", "away/disk", NAAS[0]);
    assert_needs_state_move(&mut rig);
}

#[test]
fn overwritten_fence_can_be_recovered_without_admitting_a_write() {
    let mut rig = copied_lab(5);
    serving(&mut rig, |rig| {
        reserve(rig);
        rig.run_suggested("cp -a other/disk.lunkeep lab");
        assert_eq!(register(rig), 2);
    });
    let error = refusal(&rig, &["serve", "--check", "lab.toml"]);
    let (_, advice) = error.split_once("If they are lost, delete ").expect(&error);
    std::fs::remove_file(advice.split(',').next().unwrap()).unwrap();
    serving(&mut rig, |rig| {
        assert_ne!(node(rig, "b").write_blocks(1, 0, &[1; 512], 512).status, 0);
        replace_lost(rig, "a");
        assert!(is_fenced(rig));
    });
}

#[test]
fn added_copy_enforces_its_fence_after_equally_many_changes() {
    serving(&mut outdated_lab(), |rig| {
        // The copy has had a REGISTER and a RESERVE.
        assert_eq!([register(rig), register(rig)], [0; 2]);
        lun(rig, "remove 1").expect_success();
        rig.run_suggested("mv lab older && mv newer lab");
        lun(rig, ADD).expect_success();
        assert!(is_fenced(rig));
    });
}

#[test]
fn copy_with_the_fence_is_added() {
    serving(&mut copied_lab(0), |rig| {
        reserve(rig);
        rig.run_suggested("mv lab moved && cp -r moved lab");
        for line in ["remove 1", ADD] {
            lun(rig, line).expect_success();
        }
        assert!(is_fenced(rig));
    });
}
