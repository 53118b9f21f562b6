//! Initiators without multipath are redirected to the gateway that owns their LUNs.

use std::io::Write as _;

use lunkeep_tests::ceph::Pool;
use lunkeep_tests::foreign;
use lunkeep_tests::process::{Daemon, TIMEOUT, run};
use lunkeep_tests::report::long_tier;
use lunkeep_tests::wire::Peer;

use super::group::{Group, IMAGE, NAMES, wait_for};

const QEMU: &str = "iqn.2008-11.org.linux-kvm";

fn group_with(pool: Pool, flags: &[String], count: usize) -> Group {
    let mut group = Group::on(pool, 0);
    group.flags.extend_from_slice(flags);
    (0..count).for_each(|_| group.add());
    group
}

fn qemu_io(group: &Group) -> std::process::Command {
    let mut command = foreign::command("qemu-io");
    command.args(["-f", "raw", &group.url(0)]);
    command
}

#[test]
#[ignore = "system tier"]
fn qemu_follows_its_lun_to_another_gateway() {
    let Some(pool) = Pool::shared().filter(|_| foreign::available(&["qemu-io"])) else { return };
    let mut group = group_with(pool, &[format!("--single-path={QEMU}*")], if long_tier() { 3 } else { 2 });
    group.ctl(0, &["gateway", "drain", "a"]);
    group.ctl(0, &["gateway", "move", "0", "b"]);
    // Initiators that do not match `--single-path` still see gateway a as a standby path.
    assert!(!Peer::login(group.gateway(0).portal(), &group.iqn, 1).is_ready(0));

    let (qemu, mut input) = Daemon::with_input(&mut qemu_io(&group));
    let mut written = 0;
    let mut write = || {
        writeln!(input, "write -P {} {} 512", written + 1, written * 512).unwrap();
        written += 1;
        let done = |lines: &[String]| {
            (lines.iter().filter(|line| line.contains("wrote 512/512")).count() == written).then_some(())
        };
        assert!(qemu.find_output(TIMEOUT * 2, done).is_some(), "{qemu}");
        written
    };
    write();
    if long_tier() {
        group.take(1).kill();
        write();
    }
    group.ctl(0, &["gateway", "drain", "a", "--off"]);
    group.ctl(0, &["gateway", "drain", NAMES[group.pin()]]);
    let written = write();
    let content = group.pool.export(IMAGE);
    assert!((0..written).all(|block| usize::from(content[block * 512]) == block + 1));
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long tier"]
    fn qemu_sees_no_io_errors_while_lun_moves_between_gateways() {
        let Some(pool) = Pool::shared().filter(|_| foreign::available(&["qemu-io"])) else { return };
        let group = group_with(pool, &[format!("--single-path={QEMU}")], 2);
        let (mut qemu, mut input) = Daemon::with_input(&mut qemu_io(&group));
        for round in 1..=4 {
            let commands = (0..500).map(|block| format!("write -P {round} {} 4k\n", block * 4096));
            let last = format!("read -P {round} 0 2000k\n");
            input.write_all(commands.chain([last]).collect::<String>().as_bytes()).unwrap();
            group.ctl(0, &["gateway", "move", "0", NAMES[round % 2]]);
            // Keep sending newlines, because older qemu-io releases read only one line per pipe event.
            wait_for("the round ends", || {
                writeln!(input).unwrap();
                (qemu.output().matches("read 2048000/2048000").count() == round).then_some(())
            });
        }
        drop(input);
        assert!(qemu.wait(TIMEOUT).is_some_and(|status| status.success()), "{qemu}");
        assert!(!qemu.output().contains("failed"), "{qemu}");
    }

    #[test]
    #[ignore = "long tier"]
    fn qemu_fails_on_standby_without_single_path_option() {
        let Some(pool) = Pool::shared().filter(|_| foreign::available(&["qemu-io"])) else { return };
        let group = Group::on(pool, 2);
        group.ctl(0, &["gateway", "drain", "a"]);
        assert!(!run(qemu_io(&group).args(["-c", "read 0 512"]), TIMEOUT).success());
    }

    #[test]
    #[ignore = "long tier"]
    fn gateway_logs_that_an_initiators_luns_have_different_owners() {
        let Some(pool) = Pool::shared() else { return };
        let mut group = group_with(pool, &[], 1);
        // Split the LUNs between the gateways: a owns the RBD LUN, and b serves a local file as a second LUN.
        group.flags.push(format!("--single-path={QEMU}"));
        group.add();
        group.ctl(1, &["lun", "add", &format!("{},size=1M", group.folder.name("local.raw"))]);
        group.ctl(0, &["gateway", "drain", "b"]);
        let portal = group.gateway(1).portal();
        let mut peer = Peer::login_with(portal, &group.iqn, 1, &[("InitiatorName", QEMU)]).unwrap();
        group.gateway(1).wait_for_log("not all LUNs of this single-path initiator");
        wait_for("BUSY", || (peer.read16(0, 0, 1, 512).status == 8).then_some(()));
        wait_for("NOT READY", || {
            (peer.read16(0, 0, 1, 512).sense_code() == Some((2, 4, 0x0b))).then_some(())
        });
    }
}
