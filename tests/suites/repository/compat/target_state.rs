//! The state directory of a LUN: identity, target name, port numbers, reservations, saved parameters and
//! audit trail.

use std::fs;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::time::UNIX_EPOCH;

use lunkeep_tests::target::{Folder, Programs, Target};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use super::fixture::{self, Archive};
use super::tools::{self, TODAY, assert_content, assert_includes, serve_unnamed};

const HOLDER: u16 = 1;
const KEY: u64 = 0x1122_3344_5566_7788;
const RESERVATION_CONFLICT: u8 = 0x18;

#[test]
fn lun_state_beside_image_survives_upgrade() {
    check("state-beside-image", "--disk disk.vhdx,size=8M");
}

#[test]
fn identity_file_with_naa_5_designator_is_readable() {
    use lunkeep_target::store::{HostFiles, LunIdentity, record};
    let path = lunkeep_tests::foreign::root().join("fixtures/identity-naa5.json");
    let identity: LunIdentity = record::load(&HostFiles, &path).unwrap().unwrap();
    assert_eq!(identity.naa.to_bytes(), [0x5c, 0x2e, 0x41, 0xd0, 0x7a, 0x93, 0xb5, 0x68]);
}

#[test]
fn lun_state_in_separate_directory_survives_upgrade() {
    const FLAGS: &str = "--disk disk.img,size=8M --state state";
    for archive in check("state-directory", FLAGS) {
        // Omit `--state`, so that the target must find the state directory through `moved.json`.
        let folder = archive.unpack();
        rebind(&folder);
        let target = serve_unnamed(TODAY, &folder, "--disk disk.img");
        assert_includes(&view(TODAY, &target), &tools::read_json(&folder.file("view.json")));

        // Write a VHDX signature to the raw disk, as an initiator could. The target must then take the format
        // from `image.json`.
        let folder = archive.unpack();
        rebind(&folder);
        let image = fs::OpenOptions::new().write(true).open(folder.file("disk.img")).unwrap();
        image.write_all_at(b"vhdxfile", 0).unwrap();
        let target = serve_unnamed(TODAY, &folder, FLAGS);
        assert!(target.login(HOLDER).read_blocks(0, 0, 1, 512).data.starts_with(b"vhdxfile"));
    }
}

fn check(name: &str, flags: &str) -> Vec<Archive> {
    let archives = fixture::archives(name, |programs, folder| record(programs, folder, flags));
    for archive in &archives {
        // Test both an in-place upgrade and a restored backup, whose files have different paths and inodes.
        for in_place in [true, false] {
            let folder = archive.unpack();
            if in_place {
                rebind(&folder);
            }
            // Start twice, to check that any state files converted by the first start are readable.
            for _ in 0..2 {
                let target = serve_unnamed(TODAY, &folder, flags);
                assert_includes(&view(TODAY, &target), &tools::read_json(&folder.file("view.json")));
                assert_content(&target, &[1]);
                let write = |isid| target.login(isid).write_blocks(0, 0, &[0; 512], 512).status;
                assert_eq!((write(HOLDER), write(HOLDER + 1)), (0, RESERVATION_CONFLICT));
                target.stop();
            }
        }
    }
    archives
}

fn record(programs: Programs, folder: &Folder, flags: &str) {
    // First serve the image under another target name, which takes relative port 1. The final target's port
    // number can then come only from `ports.json`.
    let old_flags = flags.replace("disk.", "old.");
    let target = tools::serve(programs, folder, &old_flags);
    reservation_out(&target, 0x00, (0, KEY + 1));
    target.stop();

    // The default target name is derived from the image's name. Rename the image, so that the original target
    // name is known only from `target.json`.
    serve_unnamed(programs, folder, &old_flags).stop();
    for entry in fs::read_dir(folder.path()).unwrap().collect::<Result<Vec<_>, _>>().unwrap() {
        let name = entry.file_name().into_string().unwrap();
        fs::rename(entry.path(), folder.file(&name.replace("old.", "disk."))).unwrap();
    }

    let target = serve_unnamed(programs, folder, flags);
    reservation_out(&target, 0x00, (0, KEY));
    reservation_out(&target, 0x01, (KEY, 0));
    let mut peer = target.login(HOLDER);
    tools::write_pattern(&mut peer, 1);
    // MODE SELECT(6) with SP: the caching page without WCE.
    let mut page = peer.command_in(0, &[0x1a, 0x08, 0x08, 0, 255, 0], 255).data;
    page[..4].fill(0);
    page[4] &= 0x3f;
    assert_eq!(page[6] & 0x04, 0x04, "the write cache is on by default");
    page[6] &= !0x04;
    let length = u8::try_from(page.len()).unwrap();
    assert_eq!(peer.command_out(0, &[0x15, 0x11, 0, 0, length, 0], &page).status, 0);
    // SET IDENTIFYING INFORMATION
    assert_eq!(peer.command_out(0, &[0xa4, 0x06, 0, 0, 0, 0, 0, 0, 0, 6, 0, 0], b"compat").status, 0);
    folder.write("view.json", view(programs, &target).to_string());
    target.stop();
}

/// PERSISTENT RESERVE OUT of type Write Exclusive, with APTPL.
fn reservation_out(target: &Target, action: u8, (key, action_key): (u64, u64)) {
    let list = [&key.to_be_bytes()[..], &action_key.to_be_bytes(), &[0, 0, 0, 0, 1, 0, 0, 0]].concat();
    let answer = target.login(HOLDER).command_out(0, &[0x5f, action, 1, 0, 0, 0, 0, 0, 24, 0], &list);
    assert_eq!(answer.status, 0, "{answer:?}");
}

/// The stored state as initiators and operators see it.
fn view(programs: Programs, target: &Target) -> Value {
    let mut peer = target.login(50);
    let mut ask = |cdb: &[u8]| {
        let answer = peer.command_in(0, cdb, 1024);
        assert_eq!(answer.status, 0, "{cdb:x?}: {answer:?}");
        answer.data
    };
    let designators = ask(&[0x12, 1, 0x83, 4, 0, 0]);
    let naa =
        designators.windows(12).find(|d| d[1..4] == [0x03, 0, 8]).expect("an NAA designator of the LUN");
    json!({
        "target": target.iqn(),
        "naa": naa[4..],
        "serial": ask(&[0x12, 1, 0x80, 4, 0, 0]),
        "capacity": ask(&[0x25, 0, 0, 0, 0, 0, 0, 0, 0, 0]),
        // READ FULL STATUS, without the generation: keys, ports, initiators and the reservation.
        "reservations": ask(&[0x5e, 3, 0, 0, 0, 0, 0, 4, 0, 0])[4..],
        "write_cache": ask(&[0x1a, 0x08, 0x08, 0, 255, 0])[6] & 0x04 != 0,
        "identifying_information": ask(&[0xa3, 0x05, 0, 0, 0, 0, 0, 0, 4, 0, 0, 0]),
        "history": programs.ctl(target, &["reservations", "0", "--history"])["entries"],
    })
}

/// Rewrites the JSON state files with the unpacked image's path, inode number and birth time, as if the image
/// had never moved.
pub(super) fn rebind(folder: &Folder) {
    let here = folder.path().canonicalize().unwrap();
    let image = tools::find(&here, &|name| name.starts_with("disk.")).swap_remove(0);
    // Against the cache record, unpacking looks like a change by another program.
    _ = rustix::fs::removexattr(&image, "user.lunkeep.cache");
    let image = image.metadata().unwrap();
    let born = image.created().ok().map(|time| time.duration_since(UNIX_EPOCH).unwrap().as_nanos());
    let records = tools::find(&here, &|name| {
        ["content.json", "identity.json", "image.json", "moved.json"].contains(&name)
    });
    for path in records.into_iter().filter(|path| !path.starts_with(here.join("initiator"))) {
        let text = fs::read_to_string(&path).unwrap();
        let text = text.replace(&fixture::origin(folder), here.to_str().unwrap());
        let [mut header, mut body] = <[Value; 2]>::try_from(tools::parse(&text)).unwrap();
        for (key, value) in [("inode", json!(image.ino())), ("born", json!(born))] {
            for pointer in [format!("/{key}"), format!("/image/{key}")] {
                if let Some(field) = body.pointer_mut(&pointer) {
                    field.clone_from(&value);
                }
            }
        }
        let body = format!("{body:#}\n");
        header["sha256"] =
            Sha256::digest(&body).iter().map(|b| format!("{b:02x}")).collect::<String>().into();
        fs::write(path, format!("{header}\n{body}")).unwrap();
    }
}
