//! VHD and VHDX images of each kind that a release has served and written, and then closed or left open.

use lunkeep_tests::target::{Folder, Programs, Target};

use super::fixture;
use super::tools::{TODAY, assert_content, attach, flush, run, serve, write_pattern};

/// The images of a fixture, with the patterns that each holds.
const IMAGES: [(&str, &[u8]); 6] = [
    ("fixed", &[1, 6]),
    ("dynamic", &[1, 6]),
    ("clone", &[1, 2, 6]),
    ("chain", &[1, 3, 6]),
    ("reverted", &[1, 6]),
    ("merged", &[1, 3, 6]),
];

#[test]
#[ignore = "system tier"] // Too slow for the default tier; CI runs it.
fn closed_vhds_open() {
    check("vhd-written", "vhd", Target::stop);
}

#[test]
#[ignore = "system tier"] // Too slow for the default tier; CI runs it.
fn vhds_of_a_killed_server_open() {
    check("vhd-written-killed", "vhd", Target::kill);
}

#[test]
#[ignore = "system tier"] // Too slow for the default tier; CI runs it.
fn closed_vhdxs_open() {
    check("vhdx-written", "vhdx", Target::stop);
}

#[test]
#[ignore = "system tier"] // Too slow for the default tier; CI runs it.
fn vhdxs_of_a_killed_server_open() {
    check("vhdx-written-killed", "vhdx", Target::kill);
}

fn check(name: &str, format: &str, end: fn(Target)) {
    for archive in fixture::archives(name, |programs, folder| record(programs, folder, format, end)) {
        let folder = archive.unpack();
        for (image, seeds) in IMAGES {
            println!("serving {image}");
            let flags = format!("--disk {image}.{format}");
            let target = serve(TODAY, &folder, &flags);
            assert_content(&target, seeds);
            write_pattern(&mut attach(&target, 1), 7);
            target.stop();
            run(TODAY.target, &folder, &format!("image check {image}.{format}")).expect_success();
            assert_content(&serve(TODAY, &folder, &flags), &[seeds, &[7]].concat());
        }
        let target = serve(TODAY, &folder, &format!("--disk reverted.{format}"));
        TODAY.ctl(&target, &["snapshot", "revert", "two", "--force"]);
        assert_content(&target, &[1, 3]);
    }
}

fn record(programs: Programs, folder: &Folder, format: &str, end: fn(Target)) {
    let golden = serve(programs, folder, &format!("--disk golden.{format},size=8M"));
    write_pattern(&mut golden.login(1), 2);
    golden.stop();
    for (image, _) in IMAGES {
        let options = match image {
            "fixed" => "size=8M,fixed".into(),
            "clone" => format!("from=golden.{format}"),
            _ => "size=8M".to_owned(),
        };
        let target = serve(programs, folder, &format!("--disk {image}.{format},{options}"));
        write_pattern(&mut target.login(1), 1);
        if ["chain", "reverted", "merged"].contains(&image) {
            programs.ctl(&target, &["snapshot", "create", "one"]);
            write_pattern(&mut target.login(1), 3);
            programs.ctl(&target, &["snapshot", "create", "two"]);
        }
        match image {
            "reverted" => drop(programs.ctl(&target, &["snapshot", "revert", "one", "--force"])),
            "merged" => drop(programs.ctl(&target, &["snapshot", "delete", "one"])),
            _ => {}
        }
        let mut peer = target.login(1);
        write_pattern(&mut peer, 6);
        flush(&mut peer);
        peer.logout();
        end(target);
    }
}
