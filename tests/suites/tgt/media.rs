//! A running LUN must not get write access to a fenced disk through `lun insert` or `lun reopen`.

use lunkeep_tests::process::{Outcome, TIMEOUT, run};
use lunkeep_tests::programs;

use super::device_state::configured;
use super::front_end::{Loop, is_fenced, reserve};
use super::rig::Rig;
use super::switching::{NAAS, STATES, configure, serving};

/// Serves `path` as a removable LUN while `work` runs.
fn serving_drive(rig: &mut Rig, state: &str, path: &str, work: impl FnOnce(&Rig)) {
    configure(rig, &format!("{state}\ncontrol = 'sock'"), path, NAAS[1]);
    rig.run_suggested("sed -i 's/number = 1/&, removable = true/' lab.toml");
    serving(rig, work);
}

fn lun(rig: &Rig, line: &str) -> Outcome {
    let mut command = rig.command(programs!().target);
    run(command.args(["ctl", "--socket", "sock", "lun"]).args(line.split(' ')), TIMEOUT)
}

/// Fences a node on `path`. `volume` is a link to a loop device on `disk`, and `drive` is another image.
fn fenced(path: &str) -> Option<(Rig, Loop)> {
    let (mut rig, device) = configured("")?;
    rig.disk("drive");
    rig.run_suggested(&format!("ln -s {} volume", device.0));
    configure(&rig, STATES[1], path, NAAS[0]);
    serving(&mut rig, |_| ());
    rig.run_suggested("cp -a lab.state saved");
    serving(&mut rig, reserve);
    Some((rig, device))
}

#[track_caller]
fn assert_refused(rig: &Rig, line: &str) {
    let error = lun(rig, line).expect_failure();
    assert!(error.contains("persistent reservations"), "{error}");
}

#[test]
fn fenced_disk_is_inserted_only_read_only() {
    for (served, script, state, inserted) in [
        ("volume", "", STATES[1], "disk"),
        ("disk", "", STATES[1], "volume"),
        ("volume", "", "state = 'other'", "volume"),
        ("volume", "rm -r lab.state; mv saved lab.state", STATES[1], "volume"),
    ] {
        let Some((mut rig, _device)) = fenced(served) else { return };
        rig.run_suggested(script);
        serving_drive(&mut rig, state, "drive", |rig| {
            let insert = format!("insert 1 {inserted} --format raw");
            for _ in 0..2 {
                lun(rig, "eject 1").expect_success();
                assert_refused(rig, &insert);
                lun(rig, &format!("{insert} --read-only")).expect_success();
            }
        });
    }
}

#[test]
fn fenced_file_cannot_replace_the_image_of_a_lun() {
    for served in ["volume", "disk"] {
        let Some((mut rig, _device)) = fenced(served) else { return };
        serving_drive(&mut rig, STATES[1], "drive", |rig| {
            rig.run_suggested("mv drive old && mv disk drive");
            assert_refused(rig, "reopen 1 --force");
            lun(rig, "eject 1").expect_success();
            assert_refused(rig, "insert 1 drive --format raw");
            rig.run_suggested("mv old drive");
        });
    }
}

#[test]
fn own_fenced_disk_can_be_reopened_and_inserted_again() {
    for own in ["volume", "disk"] {
        let Some((mut rig, _device)) = fenced(own) else { return };
        serving_drive(&mut rig, STATES[1], own, |rig| {
            lun(rig, "reopen 1 --force").expect_success();
            for path in ["drive", own] {
                lun(rig, "eject 1").expect_success();
                lun(rig, &format!("insert 1 {path} --format raw")).expect_success();
            }
            assert!(is_fenced(rig));
        });
    }
}
