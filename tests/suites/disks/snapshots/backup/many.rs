//! The work of the commands for many LUNs and many backups.

use super::*;

/// More than `create` syncs together, and few enough for one batch of `prune`.
const LUNS: u8 = 18;

/// The system calls of `backup LINE` that match `calls`, with the paths of their files.
fn trace(folder: &Folder, calls: &str, line: &str) -> String {
    folder.shell(&format!("strace -f -y -o strace.log -e trace={calls} {} backup {line}", PROGRAMS.target));
    fs::read_to_string(folder.file("strace.log")).unwrap()
}

#[test]
#[ignore = "system tier"]
fn luns_share_the_syncs_of_the_directory_and_the_manifest() {
    if !foreign::available(&["strace"]) {
        return;
    }
    let folder = Folder::new();
    let disks = Vec::from_iter((0..LUNS).map(|lun| format!("{lun}.raw,size=1M")));
    let target = serve(&folder, &Vec::from_iter(disks.iter().map(String::as_str)));
    let mut models = Vec::from_iter((0..LUNS).map(|lun| Model::new(lun, 1)));
    models.iter_mut().for_each(|model| model.write(&target, 0, 8, model.lun + 1));
    create(&folder, &target, "dir");
    models.iter_mut().for_each(|model| model.write(&target, 4, 8, model.lun + 101));
    let created = trace(&folder, "fsync,fdatasync", &format!("create dir --socket {}", target.socket()));
    target.stop();
    assert_eq!(created.matches(".vhdx.partial>").count(), usize::from(LUNS), "{created}");
    assert_eq!(created.matches("/dir>").count(), 3, "{created}");

    let pruned = trace(&folder, "fsync,fdatasync", "prune dir --keep 1");
    assert_eq!(pruned.matches("backup-2.json.partial>").count(), 2, "{pruned}");
    assert_eq!(numbers(&folder, "dir"), [2]);
    let copy = serve_copy(&folder, "dir");
    models.iter().for_each(|model| model.assert_served(&copy));
    copy.stop();
}

#[test]
#[ignore = "system tier"]
fn verify_opens_the_first_image_no_more_often_in_a_longer_chain() {
    if !foreign::available(&["strace"]) {
        return;
    }
    let folder = Folder::new();
    let target = serve(&folder, &["a.raw,size=1M"]);
    let opens = [2, 4].map(|more| {
        (0..more).for_each(|_| drop(create(&folder, &target, "dir")));
        trace(&folder, "/^open", "verify dir").matches("/1-a.vhdx>").count()
    });
    assert!(opens[0] > 0 && opens[0] == opens[1], "{opens:?}");
    target.stop();
}
