//! A running server must not bypass a fence through `lun insert`, `lun reopen`, `lun update` or a reload.

mod copies;
mod races;

use lunkeep_tests::mount::Mount;
use lunkeep_tests::process::{Outcome, TIMEOUT, run};
use lunkeep_tests::programs;

use super::device_state::configured;
use super::front_end::{Loop, is_fenced, node, reserve};
use super::rig::Rig;
use super::switching::{NAAS, STATES, assert_needs_state_move, configure, refusal, serving, start_tgtd};

const READ_CAPACITY: [u8; 10] = [0x25, 0, 0, 0, 0, 0, 0, 0, 0, 0];

/// Serves `path` as a removable LUN while `work` runs.
fn serving_drive(rig: &mut Rig, state: &str, path: &str, work: impl FnOnce(&Rig)) {
    configure(rig, &format!("{state}\ncontrol = 'sock'"), path, NAAS[1]);
    rig.run_suggested("sed -i 's/number = 1/&, removable = true/' lab.toml");
    serving(rig, work);
}

fn ctl(rig: &Rig, line: &str) -> Outcome {
    let mut command = rig.command(programs!().target);
    run(command.args(["ctl", "--socket", "sock"]).args(line.split(' ')), TIMEOUT)
}

fn lun(rig: &Rig, line: &str) -> Outcome {
    ctl(rig, &format!("lun {line}"))
}

fn insert_in_turn(rig: &Rig, paths: [&str; 2]) {
    for path in paths {
        lun(rig, "eject 1").expect_success();
        lun(rig, &format!("insert 1 {path} --format raw")).expect_success();
    }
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

/// Configures `lab/disk`. `newer` is a copy of `lab` in which a node was fenced, and `drive` is another image.
fn outdated_lab() -> Rig {
    let mut rig = Rig::new();
    rig.run_suggested("mkdir lab && truncate -s 8M lab/disk drive");
    serving_drive(&mut rig, "", "lab/disk", |_| ());
    rig.run_suggested("cp -a lab older");
    serving(&mut rig, reserve);
    rig.run_suggested("mv lab newer && mv older lab");
    rig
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

/// Sets the `read_only` option in the configuration, and runs `ctl` with `line`.
fn reload_access(rig: &Rig, read_only: bool, line: &str) -> Outcome {
    rig.run_suggested(&format!(
        "sed -i 's/, read_only = [a-z]*//; s/number = 1/&, read_only = {read_only}/' lab.toml"
    ));
    ctl(rig, line)
}

#[track_caller]
fn assert_write_protected(rig: &Rig) {
    let response = node(rig, "b").write_blocks(1, 0, &[1; 512], 512);
    assert_eq!(response.sense_code(), Some((7, 0x27, 0)));
}

#[track_caller]
fn assert_stays_read_only(rig: &Rig) {
    for line in ["reload --check", "reload"] {
        let error = reload_access(rig, false, line).expect_failure();
        assert!(error.contains("reservations"), "{error}");
        assert_write_protected(rig);
    }
}

#[test]
fn reload_does_not_make_a_fenced_file_writable() {
    for served in ["volume", "disk"] {
        for lines in [&["reopen 1 --force"][..], &["eject 1", "insert 1 drive --format raw"]] {
            let Some((mut rig, _device)) = fenced(served) else { return };
            serving_drive(&mut rig, STATES[1], "drive", |rig| {
                reload_access(rig, true, "reload").expect_success();
                rig.run_suggested("mv disk drive");
                for line in lines {
                    lun(rig, line).expect_success();
                }
                assert_stays_read_only(rig);
            });
        }
    }
}

#[test]
fn reload_does_not_make_a_disk_with_newer_state_writable() {
    let mut rig = outdated_lab();
    serving(&mut rig, |rig| {
        reload_access(rig, true, "reload").expect_success();
        lun(rig, "eject 1").expect_success();
        rig.run_suggested("cp -a newer/. lab");
        lun(rig, "insert 1").expect_success();
        assert_stays_read_only(rig);
    });
    assert!(serving(&mut rig, is_fenced));
}

#[test]
fn update_does_not_make_a_fenced_file_writable() {
    let Some((mut rig, _device)) = fenced("disk") else { return };
    serving_drive(&mut rig, STATES[1], "drive", |rig| {
        for line in ["remove 1", "add drive,format=raw,removable --number 1 --force", "eject 1"] {
            lun(rig, line).expect_success();
        }
        rig.run_suggested("mv disk drive");
        lun(rig, "insert 1 drive --format raw --read-only").expect_success();
        lun(rig, "update 1 product=other").expect_success();
        assert_write_protected(rig);
        assert!(lun(rig, "update 1 ro=false").expect_failure().contains("inserted with `--read-only`"));
        lun(rig, "update 1 ro").expect_success();
        assert_refused(rig, "update 1 ro=false");
        assert_write_protected(rig);
    });
}

#[test]
fn reload_of_another_option_keeps_a_medium_read_only() {
    let mut rig = Rig::new();
    rig.disk("drive");
    serving_drive(&mut rig, "", "drive", |rig| {
        for line in ["eject 1", "insert 1 drive --read-only"] {
            lun(rig, line).expect_success();
        }
        rig.run_suggested("sed -i 's/number = 1/&, write_through = true/' lab.toml");
        assert!(ctl(rig, "reload").expect_success().contains("changed"));
        assert_write_protected(rig);
    });
}

#[test]
fn own_fenced_disk_can_become_writable_again() {
    for own in ["volume", "disk"] {
        let Some((mut rig, _device)) = fenced(own) else { return };
        serving_drive(&mut rig, STATES[1], own, |rig| {
            for script in ["", "mv lab.state moved && cp -a moved lab.state"] {
                rig.run_suggested(script);
                for read_only in [true, false] {
                    reload_access(rig, read_only, "reload").expect_success();
                }
                assert!(is_fenced(rig));
                assert_eq!(node(rig, "a").write_blocks(1, 0, &[1; 512], 512).status, 0);
            }
        });
    }
}

#[test]
fn link_to_a_fenced_disk_cannot_replace_a_closed_image() {
    let Some((mut rig, _device)) = fenced("disk") else { return };
    serving_drive(&mut rig, STATES[1], "drive", |rig| {
        rig.run_suggested("truncate -s 0 drive");
        lun(rig, "reopen 1 --force").expect_failure();
        rig.run_suggested("ln -sf disk drive");
        let error = lun(rig, "reopen 1 --force").expect_failure();
        assert!(error.contains("other state"), "{error}");
        rig.run_suggested("rm drive && truncate -s 16M drive");
        lun(rig, "reopen 1 --force").expect_success();
    });
}

#[test]
fn copy_that_is_loaded_read_only_records_a_fence() {
    let mut rig = Rig::new();
    rig.run_suggested("mkdir lab && truncate -s 8M lab/disk");
    serving_drive(&mut rig, "", "lab/disk", |rig| {
        reload_access(rig, true, "reload").expect_success();
        rig.run_suggested("mv lab moved && cp -r moved lab");
        lun(rig, "reopen 1 --force").expect_success();
        reserve(rig);
    });
    configure(&rig, "", "lab/disk", NAAS[1]);
    let error = refusal(&rig, &["serve", "--check", "lab.toml"]);
    assert!(error.contains("outdated copy"), "{error}");
}

#[test]
fn copy_with_newer_state_is_not_reopened() {
    let mut rig = outdated_lab();
    serving(&mut rig, |rig| {
        rig.run_suggested("mv lab older && cp -r newer lab");
        assert!(lun(rig, "reopen 1 --force").expect_failure().contains("other state"));
        for line in ["remove 1", "add lab/disk,format=raw --number 1 --force"] {
            lun(rig, line).expect_success();
        }
        assert!(is_fenced(rig));
    });
}

#[test]
fn device_that_replaces_the_own_one_records_a_fence() {
    let Some((mut rig, first)) = configured("") else { return };
    let second = Loop::attach(&rig.disk("other")).unwrap();
    rig.run_suggested(&format!("ln -s {} volume", first.0));
    serving_drive(&mut rig, STATES[1], "volume", |rig| {
        rig.run_suggested(&format!("ln -sf {} volume", second.0));
        insert_in_turn(rig, ["volume", "volume"]);
        reserve(rig);
    });
    configure(&rig, "", "other", NAAS[0]);
    assert!(refusal(&rig, &["serve", "--check", "lab.toml"]).contains("its blocks were served"));
    // The state directory has an index too.
    rig.run_suggested("rm -r state");
    configure(&rig, STATES[1], "other", NAAS[0]);
    assert_needs_state_move(&mut rig);
}

#[test]
fn original_device_records_a_fence_after_its_link_has_changed() {
    let Some((mut rig, first)) = configured("") else { return };
    let second = Loop::attach(&rig.disk("other")).unwrap();
    rig.run_suggested(&format!("ln -s {} volume", first.0));
    serving_drive(&mut rig, STATES[1], "volume", |rig| {
        rig.run_suggested(&format!("ln -sf {} volume", second.0));
        insert_in_turn(rig, ["volume", &first.0]);
        reserve(rig);
    });
    configure(&rig, "", "disk", NAAS[0]);
    assert!(refusal(&rig, &["serve", "--check", "lab.toml"]).contains("its blocks were served"));
}

#[test]
fn damaged_record_does_not_admit_a_copy_with_newer_state() {
    serving(&mut outdated_lab(), |rig| {
        insert_in_turn(rig, ["lab/disk", "drive"]);
        rig.run_suggested(
            "mv lab older && cp -r newer lab && echo bad >older/disk.lunkeep/reservations.json",
        );
        lun(rig, "eject 1").expect_success();
        let error = lun(rig, "insert 1 lab/disk --format raw").expect_failure();
        assert!(error.contains("other state") && error.contains("fences do not apply"), "{error}");
    });
}

#[test]
fn hard_link_that_is_loaded_read_only_is_not_marked() {
    let mut rig = Rig::new();
    rig.run_suggested("truncate -s 8M drive other");
    serving_drive(&mut rig, "", "drive", |rig| {
        reload_access(rig, true, "reload").expect_success();
        rig.run_suggested("ln -f other drive");
        lun(rig, "reopen 1 --force").expect_success();
        reserve(rig);
    });
    configure(&rig, "", "other", NAAS[0]);
    assert!(!serving(&mut rig, is_fenced));
}

#[test]
fn no_index_is_created_outside_a_state_directory() {
    let Some((mut rig, device)) = configured("") else { return };
    serving_drive(&mut rig, STATES[1], &device.0, |rig| {
        rig.run_suggested("mv lab.state/luns moved");
        lun(rig, "reopen 1 --force").expect_success();
        assert!(!rig.folder.file("index").exists());
    });
}

#[test]
fn loop_device_of_a_moved_file_needs_its_state() {
    let Some((mut rig, _device)) = fenced("disk") else { return };
    rig.run_suggested("mkdir moved && mv disk moved");
    start_tgtd(&mut rig);
    rig.refused("-m lu -o new -t 1 -l 2 -b volume", "state move");
    rig.kill();
    configure(&rig, STATES[1], "volume", NAAS[1]);
    assert_needs_state_move(&mut rig);
    serving_drive(&mut rig, STATES[1], "volume", |rig| {
        insert_in_turn(rig, ["drive", "volume"]);
        assert!(is_fenced(rig));
    });
}

#[test]
fn loop_device_of_a_deleted_name_needs_its_state() {
    for state in STATES {
        let Some((mut rig, device)) = configured(state) else { return };
        configure(&rig, state, "disk", NAAS[0]);
        serving(&mut rig, reserve);
        rig.run_suggested("ln disk link && rm disk");
        configure(&rig, STATES[1], &device.0, NAAS[1]);
        assert_needs_state_move(&mut rig);
    }
}

#[test]
fn loop_device_of_a_replaced_file_is_another_disk() {
    let Some((mut rig, _device)) = fenced("disk") else { return };
    rig.disk("disk");
    assert!(serving(&mut rig, is_fenced));
    configure(&rig, STATES[1], "volume", NAAS[1]);
    assert!(!serving(&mut rig, is_fenced));
}

#[test]
fn loop_device_keeps_state_that_is_newer_than_the_attribute() {
    for (before, after) in [("cp -a disk copy", "rm disk"), ("rm -r disk.lunkeep lab.state", "mv disk moved")]
    {
        let Some((mut rig, original)) = fenced("disk") else { return };
        rig.run_suggested(before);
        let copy = rig.folder.file("copy");
        let device = if copy.exists() { Loop::attach(&copy).unwrap() } else { original };
        configure(&rig, STATES[1], &device.0, NAAS[1]);
        serving(&mut rig, reserve);
        rig.run_suggested(after);
        assert!(serving(&mut rig, is_fenced));
    }
}

#[test]
fn device_that_is_inserted_read_only_keeps_its_own_state() {
    let Some((mut rig, _device)) = fenced("disk") else { return };
    let drive = Loop::attach(&rig.folder.file("drive")).unwrap();
    rig.run_suggested(&format!("ln -s {} link", drive.0));
    serving_drive(&mut rig, STATES[1], "link", |rig| {
        lun(rig, "eject 1").expect_success();
        rig.run_suggested("ln -sf volume link");
        lun(rig, "insert 1 link --format raw --read-only").expect_success();
        reserve(rig);
    });
    configure(&rig, STATES[1], "disk", NAAS[0]);
    assert!(serving(&mut rig, is_fenced));
}

#[test]
fn copy_on_a_frozen_file_system_is_reopened_read_only() {
    let mut rig = Rig::new();
    let Some(mount) = Mount::ext4(&rig.folder, &rig.folder.name("fs")) else { return };
    rig.run_suggested("truncate -s 8M ext4/disk");
    serving_drive(&mut rig, STATES[1], "ext4/disk", |rig| {
        reload_access(rig, true, "reload").expect_success();
        rig.run_suggested("mv ext4/disk ext4/old && cp ext4/old ext4/disk");
        let _frozen = mount.freeze();
        lun(rig, "reopen 1 --force").expect_success();
    });
}

#[test]
fn own_fenced_disk_can_be_reopened_and_inserted_again() {
    for own in ["volume", "disk"] {
        let Some((mut rig, _device)) = fenced(own) else { return };
        serving_drive(&mut rig, STATES[1], own, |rig| {
            lun(rig, "reopen 1 --force").expect_success();
            insert_in_turn(rig, ["drive", own]);
            assert!(is_fenced(rig));
        });
    }
}

#[test]
fn renumbered_device_is_inserted_but_its_old_node_is_not_reopened() {
    let Some((mut rig, _device)) = fenced("volume") else { return };
    let second = Loop::attach(&rig.folder.file("disk")).unwrap();
    serving_drive(&mut rig, STATES[1], "volume", |rig| {
        rig.run_suggested(&format!("ln -sf {} volume", second.0));
        assert!(lun(rig, "reopen 1 --force").expect_failure().contains("no longer leads to"));
        insert_in_turn(rig, ["drive", "volume"]);
        assert!(is_fenced(rig));
    });
}

#[test]
fn inserted_disk_keeps_its_block_size() {
    let mut rig = Rig::new();
    rig.disk("disk");
    rig.disk("drive");
    configure(&rig, "", "disk", NAAS[0]);
    rig.run_suggested("sed -i 's/number = 1/&, block_size = 4096/' lab.toml");
    serving(&mut rig, |_| ());
    for own in ["disk", "drive"] {
        serving_drive(&mut rig, "", own, |rig| {
            insert_in_turn(rig, ["drive", "disk"]);
            let capacity = node(rig, "a").command_in(1, &READ_CAPACITY, 8).data;
            assert_eq!(capacity[4..], 4096_u32.to_be_bytes());
        });
    }
}

#[test]
fn link_to_a_copy_of_a_fenced_disk_is_not_served() {
    let Some((mut rig, _device)) = fenced("disk") else { return };
    serving_drive(&mut rig, STATES[1], "disk", |rig| {
        rig.run_suggested("cp disk copy && mv disk old && ln -s copy disk");
        assert_refused(rig, "reopen 1 --force");
        rig.run_suggested("mv old disk");
    });
    rig.run_suggested("ln -sf copy disk");
    // The designator alone would cause a refusal.
    rig.run_suggested(&format!(r#"sed -i "s/naa = '{}',//" lab.toml"#, NAAS[1]));
    assert_needs_state_move(&mut rig);
}

#[test]
fn reload_keeps_a_lun_whose_state_was_moved_or_replaced() {
    for (own, script) in [("volume", ""), ("disk", ""), ("disk", "mv saved lab.state")] {
        let Some((mut rig, _device)) = fenced(own) else { return };
        serving_drive(&mut rig, STATES[1], own, |rig| {
            rig.run_suggested("sed -i 's/number = 1/&, physical_block = 512/' lab.toml");
            rig.run_suggested(&format!("mv lab.state moved; {script}"));
            rig.run_suggested("lunkeep-target ctl --socket sock reload 2>&1 | grep 'Put it back'");
            assert!(is_fenced(rig));
            rig.run_suggested(
                "rm -rf lab.state; mv moved lab.state; lunkeep-target ctl --socket sock reload",
            );
            assert!(is_fenced(rig));
        });
    }
}

#[test]
fn reload_keeps_a_lun_whose_index_was_moved() {
    let Some((mut rig, _device)) = fenced("volume") else { return };
    serving_drive(&mut rig, STATES[1], "volume", |rig| {
        rig.run_suggested("sed -i 's/number = 1/&, physical_block = 512/' lab.toml && mv state moved");
        rig.run_suggested("lunkeep-target ctl --socket sock reload 2>&1 | grep 'Put it back'");
        assert!(is_fenced(rig));
    });
}

#[test]
fn fence_follows_a_device_whose_link_and_state_were_moved() {
    let Some((mut rig, _device)) = fenced("volume") else { return };
    serving_drive(&mut rig, STATES[1], "volume", |rig| {
        rig.run_suggested("mv volume renamed && mv lab.state moved");
        lun(rig, "reopen 1 --force").expect_success();
        assert!(is_fenced(rig));
        lun(rig, "remove 1").expect_success();
        assert_refused(rig, "add renamed,format=raw");
    });
    configure(&rig, "state = 'other'", "renamed", NAAS[1]);
    assert_needs_state_move(&mut rig);
}

#[test]
fn own_blocks_can_be_inserted_under_another_name() {
    let Some((mut rig, _device)) = fenced("volume") else { return };
    serving_drive(&mut rig, STATES[1], "volume", |rig| {
        rig.run_suggested("mv volume renamed");
        for name in ["renamed", "disk"] {
            insert_in_turn(rig, ["drive", name]);
            assert!(is_fenced(rig));
        }
    });
}

#[test]
fn link_to_a_copy_of_a_fenced_disk_is_not_inserted_or_added() {
    let Some((mut rig, _device)) = fenced("disk") else { return };
    rig.run_suggested("cp disk copy && ln -sf copy disk && ln -s disk alias");
    serving_drive(&mut rig, STATES[1], "drive", |rig| {
        lun(rig, "eject 1").expect_success();
        for link in ["disk", "alias"] {
            assert_refused(rig, &format!("insert 1 {link} --format raw"));
            assert_refused(rig, &format!("add {link},format=raw"));
        }
    });
}

#[test]
fn reload_keeps_a_read_only_lun_that_would_be_refused_as_writable() {
    let Some((mut rig, _device)) = fenced("disk") else { return };
    configure(&rig, "control = 'sock'", "renamed", NAAS[1]);
    rig.run_suggested("mv disk renamed && sed -i 's/number = 1/&, read_only = true/' lab.toml");
    serving(&mut rig, |rig| {
        rig.run_suggested("sed -i 's/read_only = true/physical_block = 512/' lab.toml");
        for command in ["reload --check", "reload"] {
            rig.run_suggested(&format!(
                "lunkeep-target ctl --socket sock {command} 2>&1 | grep 'state move'"
            ));
        }
        assert_eq!(node(rig, "a").command_in(1, &READ_CAPACITY, 8).status, 0);
    });
}

#[test]
fn new_file_or_link_at_the_own_path_is_inserted_with_the_fence() {
    for script in ["rm -r disk disk.lunkeep; cp drive disk", "cp drive new; ln -sf new disk"] {
        let Some((mut rig, _device)) = fenced("disk") else { return };
        serving_drive(&mut rig, STATES[1], "disk", |rig| {
            insert_in_turn(rig, ["disk", "drive"]);
            rig.run_suggested(script);
            insert_in_turn(rig, ["disk", "disk"]);
            assert!(is_fenced(rig));
        });
    }
}

#[test]
fn disk_that_another_server_has_fenced_is_not_inserted() {
    for (script, ejected) in [
        ("cp -a newer/. lab", "drive"),
        ("cp -a newer/. lab", "lab/disk"),
        ("cp -r newer/. lab", "drive"),
        ("rm -r lab; cp -r newer lab", "drive"),
    ] {
        let mut rig = outdated_lab();
        serving(&mut rig, |rig| {
            insert_in_turn(rig, ["lab/disk", ejected]);
            rig.run_suggested(script);
            lun(rig, "eject 1").expect_success();
            assert_refused(rig, "insert 1 lab/disk --format raw");
        });
        assert!(serving(&mut rig, is_fenced));
    }
}

#[test]
fn frozen_file_system_of_the_ejected_file_does_not_block_its_lun() {
    let mut rig = Rig::new();
    let Some(mount) = Mount::ext4(&rig.folder, &rig.folder.name("fs")) else { return };
    rig.run_suggested("truncate -s 8M ext4/disk drive");
    serving_drive(&mut rig, STATES[1], "ext4/disk", |rig| {
        insert_in_turn(rig, ["ext4/disk", "drive"]);
        let _frozen = mount.freeze();
        reserve(rig);
        assert!(is_fenced(rig));
        for line in ["remove 1", "add drive,format=raw"] {
            lun(rig, line).expect_success();
        }
    });
}

#[test]
fn file_system_of_the_ejected_file_can_be_unmounted() {
    let mut rig = Rig::new();
    let Some(_mount) = Mount::ext4(&rig.folder, &rig.folder.name("fs")) else { return };
    rig.run_suggested("truncate -s 8M ext4/disk drive");
    serving_drive(&mut rig, STATES[1], "ext4/disk", |rig| {
        insert_in_turn(rig, ["ext4/disk", "drive"]);
        rig.run_suggested("umount ext4");
        reserve(rig);
        assert!(is_fenced(rig));
    });
}

/// Serves `lab/disk`, which has the loop device `volume`, and runs `script` before fencing a node. The script
/// can call `insert`. The file, by then in the directory `folder`, must refuse the state from before the fence.
#[track_caller]
fn assert_fence_is_recorded(script: &str, folder: &str) {
    let Some((mut rig, device)) = configured("") else { return };
    rig.disk("drive");
    rig.run_suggested(&format!("mkdir lab && mv disk lab && ln -s {} volume", device.0));
    serving_drive(&mut rig, "state = 'lab/state'", "lab/disk", |rig| {
        rig.run_suggested(&format!(
            r#"set -e
            lun() {{ lunkeep-target ctl --socket sock lun "$@"; }}
            insert() {{ lun eject 1; lun insert 1 "$@" --format raw; }}
            cp -a lab/state older
            {script}"#
        ));
        reserve(rig);
        // The server would exit with 1 if the script has damaged the image.
        drop(lun(rig, "remove 1"));
    });
    configure(&rig, &format!("state = '{folder}/state'"), &format!("{folder}/disk"), NAAS[1]);
    rig.run_suggested(&format!("mv {folder}/state current && mv older {folder}/state"));
    let error = refusal(&rig, &["serve", "--check", "lab.toml"]);
    assert!(error.contains("outdated copy"), "{error}");
    rig.run_suggested(&format!("rm -r {folder}/state && mv current {folder}/state"));
    assert!(serving(&mut rig, is_fenced));
}

#[test]
fn ejected_file_records_a_fence() {
    assert_fence_is_recorded("insert drive", "lab");
    assert_fence_is_recorded("insert drive; insert volume", "lab");
}

#[test]
fn ejected_file_records_a_fence_after_it_is_moved_or_restored() {
    assert_fence_is_recorded("insert drive; mv lab moved", "moved");
    assert_fence_is_recorded("mv lab moved; insert drive", "moved");
    assert_fence_is_recorded("insert drive; cp -a lab/disk copy; mv copy lab/disk", "lab");
    assert_fence_is_recorded("mv lab/disk renamed; insert drive; mv renamed lab/disk", "lab");
}

#[test]
fn own_file_records_a_fence_under_a_new_path() {
    for last in ["", "insert drive", "insert lab/disk --read-only"] {
        let script = format!("insert drive; mv lab moved; ln -s moved lab; insert lab/disk; {last}");
        assert_fence_is_recorded(&script, "moved");
    }
}

#[test]
fn file_records_a_fence_after_a_failed_reopen() {
    let script = "truncate -s 0 lab/disk; lun reopen 1 --force && exit 1; truncate -s 16M lab/disk";
    assert_fence_is_recorded(script, "lab");
}

#[test]
fn own_fenced_file_is_inserted_under_a_new_path() {
    let mut rig = Rig::new();
    rig.run_suggested("mkdir lab && truncate -s 8M lab/disk drive");
    serving_drive(&mut rig, "", "lab/disk", |rig| {
        reserve(rig);
        rig.run_suggested("mv lab moved");
        for first in ["moved/disk", "drive"] {
            insert_in_turn(rig, [first, "moved/disk"]);
            assert!(is_fenced(rig));
        }
    });
}
