//! A planned move that meets an obstacle does not cost the guest its memory.

use lunkeep_tests::process::TIMEOUT;
use rustix::process::Signal;

use super::rig::{Rig, Setup};
use super::{expect_failed_move, move_to};

#[test]
#[ignore = "system tier"]
fn shutdown_outlasts_a_restart_of_the_target() {
    let mut rig = Rig::start(Setup::default());
    rig.hold("sending");
    rig.trio.node("a").signal(Signal::TERM);
    rig.wait_for_hook("sending");
    rig.trio.target.daemon().signal(Signal::KILL);
    rig.trio.wait_for("b has no path", |trio| trio.group("b").nodes[1].fitness != "able");
    rig.restart_target();
    rig.release("sending");
    let status = rig.trio.node("a").wait(TIMEOUT);
    assert!(status.is_some_and(|status| status.success()), "{}", rig.diagnostics());
    rig.expect(&rig.trio.group("b").node.unwrap(), &["a"]);
}

#[test]
#[ignore = "system tier"]
fn drain_goes_on_to_a_node_that_can_take_the_guest() {
    let rig = Rig::start(Setup { guest: "migrate = true", ..Setup::default() });
    rig.trio.edit("b", "migrate = true", "migrate = false");
    rig.trio.cluster("b", &["reload"]).expect_success();
    rig.trio.cluster("c", &["drain", "a"]).expect_success();
    rig.expect("c", &["a"]);
}

#[test]
#[ignore = "system tier"]
fn reload_changes_the_migration_timeout_of_a_running_guest() {
    let rig = Rig::start(Setup { guest: "migrate_timeout = \"1h\"", ..Setup::default() });
    rig.trio.edit("a", "migrate_timeout = \"1h\"", "migrate_timeout = \"2s\"");
    rig.trio.cluster("a", &["reload"]).expect_success();
    rig.hold("sending");
    expect_failed_move(&rig, &["raise `migrate_timeout`"]);
    rig.expect("a", &["a"]);
}

#[test]
#[ignore = "system tier"]
fn reload_refuses_a_qemu_command_line_that_cannot_start() {
    let rig = Rig::start(Setup::default());
    let url = rig.trio.target.url(0);
    let lun = format!("{}7", url.trim_suffix('0'));
    let group = |line: &str| {
        format!(
            "[[group]]\nname = \"vm\"\nlun = [{{ url = \"{lun}\" }}]\nresource = [{{ name = \"g\", qemu = \"{line}\" }}]\n[[group]]"
        )
    };
    let mut before = "[[group]]".to_owned();
    for (line, reason) in [("qemu-missing -m 32M", "qemu-missing"), ("true -daemonize", "Remove that option")]
    {
        rig.trio.edit("a", &before, &group(line));
        before = group(line);
        let refusal = rig.trio.cluster("a", &["reload"]);
        assert!(refusal.code() == Some(1) && refusal.stderr.contains(reason), "{refusal}");
    }
    move_to(&rig, "b", &[]);
}
