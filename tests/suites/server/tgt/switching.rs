//! A fenced node must stay fenced when the disk is renamed, and when the operator switches between `tgtd` and
//! `serve` with an imported configuration.

use std::os::unix::fs::symlink;

use lunkeep_tests::process::{TIMEOUT, run};
use lunkeep_tests::programs;
use lunkeep_tests::report::skip;
use lunkeep_tests::target::Target;

use super::front_end::{Loop, is_fenced, reserve};
use super::rig::{Rig, TARGET};

/// tgt's designator for LUN 1 of target 1, and for LUN 1 of target 2.
pub(super) const NAAS: [&str; 2] = ["60000000000000000e00000000010001", "60000000000000000e00000000020001"];
pub(super) const STATES: [&str; 2] = ["", "state = 'lab.state'"];

/// Writes `lab.toml` with one LUN.
pub(super) fn configure(rig: &Rig, state: &str, path: &str, naa: &str) {
    let format = if path.ends_with(".vhdx") { "" } else { ", format = 'raw'" };
    let lun = format!("lun = [{{ number = 1, path = '{path}', naa = '{naa}'{format} }}]");
    let portal = "[[portal]]\nlisten = '127.0.0.1:0'";
    rig.folder.write("lab.toml", format!("{state}\n{portal}\n[[target]]\nname = '{TARGET}'\n{lun}"));
}

/// Serves `lab.toml` while `work` runs.
pub(super) fn serving<T>(rig: &mut Rig, work: impl FnOnce(&Rig) -> T) -> T {
    let mut command = rig.command(programs!().target);
    command.args(["serve", "--json", "lab.toml"]);
    let target = Target::start(command);
    rig.portal = target.portal();
    let result = work(rig);
    target.stop();
    result
}

pub(super) fn refusal(rig: &Rig, arguments: &[&str]) -> String {
    run(rig.command(programs!().target).args(arguments), TIMEOUT).expect_failure()
}

/// Checks that `serve` refuses `lab.toml`, and runs the `image state move` command that the error suggests.
/// The LUN must then be served with the node still fenced.
#[track_caller]
fn assert_needs_state_move(rig: &mut Rig) {
    let error = refusal(rig, &["serve", "--check", "lab.toml"]);
    rig.run_suggested(error.split('`').find(|part| part.contains("state move")).expect(&error));
    assert!(serving(rig, is_fenced));
}

/// A block device is reserved under `tgtd`, and the tgt configuration is then imported for `serve`.
#[test]
#[ignore = "system tier"]
fn imported_device_is_refused_until_reservations_are_migrated() {
    for is_deleted in [false, true] {
        let mut rig = Rig::ours();
        let Some(device) = Loop::attach(&rig.disk("disk")) else {
            return skip("", "cannot attach loop devices");
        };
        let link = rig.folder.name("volume");
        symlink(&device.0, &link).unwrap();
        rig.serve(&link);
        reserve(&rig);
        if is_deleted {
            rig.ok("-m lu -o delete -t 1 -l 1");
        }
        rig.kill();
        rig.folder.write("targets.conf", format!("<target {TARGET}>\nbacking-store {link}\n</target>\n"));
        rig.run_suggested("lunkeep-target import targets.conf -o lab.toml --listen 127.0.0.1:0");
        assert_needs_state_move(&mut rig);
    }
}

/// `image state move` must refuse each of these source paths, because taking the reservations from it could
/// unfence a node.
#[test]
fn state_move_command_rejects_invalid_source() {
    let mut rig = Rig::new();
    let refuses = |rig: &Rig, from, to, reason| {
        let error = refusal(rig, &["image", "state", "move", from, to, "--state", "lab.state"]);
        assert!(error.contains(reason), "{error}");
    };
    for (name, naa) in ["b", "a"].into_iter().zip(NAAS) {
        rig.disk(name);
        configure(&rig, STATES[1], name, naa);
        serving(&mut rig, |_| ());
    }
    serving(&mut rig, reserve);
    refuses(&rig, "b.lunkeep", "a", "it has no registrations");
    refuses(&rig, "a", "b", "not the state directory");
}
