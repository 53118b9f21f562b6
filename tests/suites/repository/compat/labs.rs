//! Labs with fences and their copies, for each place that the state can have; and other state that a
//! server keeps.

use std::fs;
use std::net::SocketAddr;

use lunkeep_tests::loopback::own_address;
use lunkeep_tests::target::{Folder, Programs, Target};
use serde_json::{Value, json};

use super::fences::{assert_fenced, fence};
use super::fixture;
use super::relocate::{hash, relocate, save_hashes, save_inodes};
use super::tools::{self, IQN, TODAY, run, serve};

const IMAGES: [&str; 2] = ["disk.img", "second.vhdx"];
/// The directories that a lab or a copy was served from, or is in.
const PLACES: [&str; 6] = ["lab", "served", "former", "renamed", "reset", "unserved"];

#[test]
fn labs_with_state_beside_their_images_keep_their_fences() {
    check("labs-beside", "");
}

#[test]
fn labs_that_contain_their_state_directory_keep_their_fences() {
    check("labs-state-inside", "state = \"state\"");
}

#[test]
fn labs_that_share_a_state_directory_keep_their_fences() {
    check("labs-state-outside", "state = \"../host/state\"");
}

fn check(name: &str, state: &str) {
    for archive in fixture::archives(name, |programs, folder| record(programs, folder, state)) {
        // In the second order, the copies are served before their original.
        for labs in [["lab", "served", "renamed", "unserved"], ["unserved", "renamed", "served", "lab"]] {
            let folder = archive.unpack();
            relocate(&folder, &hashes(&folder), None);
            // The second round reads whatever the first one has converted.
            for lab in labs.into_iter().chain(labs) {
                println!("serving {lab}");
                let target = start(TODAY, &folder, lab);
                let recorded = if lab == "unserved" { "lab" } else { lab };
                assert_eq!(view(&target), tools::read_json(&folder.file(&format!("{recorded}.json"))));
                (0..2).for_each(|lun| assert_fenced(target.portal(), lun));
                target.stop();
            }
            let _original = start(TODAY, &folder, "lab");
            assert_eq!(view(&start(TODAY, &folder, "reset")), tools::read_json(&folder.file("reset.json")));
        }
    }
}

/// Leaves `lab` and four copies. Each one that was served has a registration of its own.
///
/// * `served` was served after the copy.
/// * `renamed` was served as `former`, and not since it was renamed.
/// * `reset` got new identities, and was then served.
/// * `unserved` was copied last, and never served.
fn record(programs: Programs, folder: &Folder, state: &str) {
    folder.shell("mkdir lab host");
    let luns = IMAGES.map(|image| format!("{{ path = \"{image}\", size = \"2M\" }}")).join(", ");
    folder.write(
        "lab/lab.toml",
        format!(
            "{state}\n[[portal]]\nlisten = \"127.0.0.1:0\"\n[[target]]\nname = \"{IQN}\"\nlun = [{luns}]\n"
        ),
    );
    let target = start(programs, folder, "lab");
    (0..2).for_each(|lun| fence(target.portal(), lun));
    target.stop();
    folder.shell("cp -a lab served && cp -a lab former && cp -a lab reset");
    run(programs.target, folder, "image state reset reset/lab.toml").expect_success();
    for (isid, (lab, name)) in
        (10..).zip([("served", "served"), ("former", "renamed"), ("reset", "reset"), ("lab", "lab")])
    {
        let target = start(programs, folder, lab);
        let mut peer = target.login(isid);
        for lun in 0..2 {
            assert!(peer.is_ready(lun));
            assert_eq!(peer.reserve_out(lun, 0, 0, isid.into(), 1), 0);
        }
        peer.logout();
        folder.write(&format!("{name}.json"), view(&target).to_string());
        target.stop();
    }
    folder.shell("mv former renamed && cp -a lab unserved");
    save_hashes(folder, &hashes(folder));
    save_inodes(folder, &|name| IMAGES.contains(&name));
}

fn start(programs: Programs, folder: &Folder, lab: &str) -> Target {
    let line = format!("serve --json {lab}/lab.toml --no-control");
    let mut command = tools::command(programs.target, folder, &line);
    command.env("LUNKEEP_RUNTIME_DIR", folder.file("runtime"));
    Target::start(command)
}

/// The hashes in the names of state directories outside a lab.
fn hashes(folder: &Folder) -> Vec<String> {
    let here = folder.path().canonicalize().unwrap();
    let of_lab = |lab| IMAGES.map(|image| hash(&format!("{}/{lab}/{image}", here.display()), 8));
    PLACES.into_iter().flat_map(of_lab).collect()
}

/// The identity and the registered keys of each LUN.
fn view(target: &Target) -> Value {
    let mut peer = target.login(50);
    let of_lun = |lun: u8| {
        assert!(peer.is_ready(lun));
        let keys = peer.command_in(lun, &[0x5e, 0, 0, 0, 0, 0, 0, 0, 255, 0], 255).data;
        let mut keys: Vec<_> = keys[8..].chunks(8).map(|key| key[7]).collect();
        keys.sort_unstable();
        json!({ "naa": target.document()["targets"][0]["luns"][usize::from(lun)]["naa"], "keys": keys })
    };
    (0..2).map(of_lun).collect()
}

#[test]
fn read_only_image_of_two_servers_keeps_both_identities() {
    let naas = |programs, folder: &Folder| {
        let targets = ["one", "two"]
            .map(|state| serve(programs, folder, &format!("--disk disk.img,ro --state {state}")));
        let naas = targets.each_ref().map(|target| target.document()["targets"][0]["luns"][0]["naa"].clone());
        targets.into_iter().for_each(Target::stop);
        json!(naas)
    };
    let archives = fixture::archives("state-readers", |programs, folder| {
        folder.write("disk.img", tools::pattern(1));
        folder.write("naas.json", naas(programs, folder).to_string());
        save_inodes(folder, &|name| name == "disk.img");
    });
    for archive in archives {
        let folder = archive.unpack();
        relocate(&folder, &[], None);
        assert_eq!(naas(TODAY, &folder), tools::read_json(&folder.file("naas.json")));
    }
}

#[test]
fn raw_image_keeps_its_sector_size() {
    let archives = fixture::archives("sector-size", |programs, folder| {
        serve(programs, folder, "--disk disk.img,size=1M,block=4096").stop();
        save_inodes(folder, &|name| name == "disk.img");
    });
    for archive in archives {
        let folder = archive.unpack();
        relocate(&folder, &[], None);
        let target = serve(TODAY, &folder, "--disk disk.img");
        let capacity = target.login(1).command_in(0, &[0x25, 0, 0, 0, 0, 0, 0, 0, 0, 0], 8).data;
        assert_eq!(capacity[4..], 4096_u32.to_be_bytes());
    }
}

#[test]
fn initiator_that_knew_another_disk_is_refused() {
    let start = |programs: Programs, folder: &Folder, portal: SocketAddr, disk: &str| {
        let line = format!("serve --json --listen {portal} --iqn {IQN} --state state --disk {disk},size=1M");
        let mut command = tools::command(programs.target, folder, &line);
        command.env("LUNKEEP_RUNTIME_DIR", "");
        Target::start(command)
    };
    let archives = fixture::archives("known-disks", |programs, folder| {
        let target = start(programs, folder, own_address(), "old.img");
        let _session = target.login(1);
        target.kill();
    });
    for archive in archives {
        let (folder, portal) = (archive.unpack(), own_address());
        let record = tools::find(folder.path(), &|name| name.starts_with("initiators-")).swap_remove(0);
        let name = format!("state/initiators-{}-{}.json", portal.ip(), portal.port());
        fs::rename(record, folder.file(&name)).unwrap();
        let target = start(TODAY, &folder, portal, "new.img");
        let answer = target.login(1).write_blocks(0, 0, &[0; 512], 512);
        assert_eq!(answer.sense_code(), Some((5, 0x25, 0)));
    }
}
