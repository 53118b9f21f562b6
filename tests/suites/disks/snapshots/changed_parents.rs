//! Tests that a child refuses a parent that was changed or replaced without getting a new identity.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::time::{Duration, UNIX_EPOCH};

use lunkeep_tests::foreign;
use lunkeep_tests::vhd_check::number;
use rustix::fs::{XattrFlags, fremovexattr, fsetxattr};

use super::unknown_children::{LBA, assert_refused, serve_and_write, write};
use super::*;

/// Offset, length and checksum offset of the structures in a VHD child.
type Structure = (u64, usize, usize);
const HEADER: Structure = (512, 1024, 36);
const WRITE_ID: &str = "user.lunkeep.write-id";

fn image(folder: &Folder, line: &str) -> String {
    PROGRAMS.target_in(folder, &format!("image {line}")).expect_success()
}

fn serve(folder: &Folder, image: &str) -> Target {
    Target::serve(PROGRAMS, ["--disk", &folder.name(image)])
}

fn login(target: &Target) -> Peer {
    let mut peer = Peer::login(target.portal(), &target.iqn(), 2);
    // TEST UNIT READY consumes the power-on unit attention.
    peer.command_in(0, &[0; 6], 0);
    peer
}

/// Overwrites an allocated sector, which changes neither the samples nor the file's length.
fn write_with_qemu(folder: &Folder, image: &str, byte: u8) {
    folder.shell(&format!("qemu-io -f vpc -c 'write -P {byte} {} 512' {image}", LBA * 512));
}

fn open(folder: &Folder, name: &str) -> File {
    File::options().read(true).write(true).open(folder.file(name)).unwrap()
}

fn patch(file: &File, (start, len, sum_at): Structure, at: usize, new: &[u8]) {
    let mut bytes = vec![0; len];
    file.read_exact_at(&mut bytes, start).unwrap();
    bytes[at..][..new.len()].copy_from_slice(new);
    bytes[sum_at..][..4].fill(0);
    let sum = !bytes.iter().map(|byte| u32::from(*byte)).sum::<u32>();
    bytes[sum_at..][..4].copy_from_slice(&sum.to_be_bytes());
    file.write_all_at(&bytes, start).unwrap();
}

fn patch_footers(file: &File, at: usize, new: &[u8]) {
    for start in [0, file.metadata().unwrap().len() - 512] {
        patch(file, (start, 512, 64), at, new);
    }
}

/// Overwrites a part of the fingerprint, which ends the first parent locator's space.
fn patch_fingerprint(file: &File, at: usize, new: &[u8]) {
    let mut locator = [0; 24];
    file.read_exact_at(&mut locator, 512 + 576).unwrap();
    let end = number(&locator, 16, 8) + number(&locator, 4, 4);
    if end > 0 {
        file.write_all_at(new, (end - 44 + at) as u64).unwrap();
    }
}

/// Creates `p.vhd` with data, and its child `c.vhd`.
fn pair() -> Folder {
    let folder = Folder::new();
    image(&folder, "create --size 8M p.vhd");
    write(&folder, "p.vhd", 1);
    image(&folder, "create --parent p.vhd c.vhd");
    folder
}

/// Checks that `child` refuses `parent` exactly while its content differs, also in a copy without times.
#[track_caller]
fn assert_detects_qemu(folder: &Folder, parent: &str, child: &str) {
    let digest = |directory| format!("image digest {directory}/{child}");
    let before = PROGRAMS.target_in(folder, &digest(".")).expect_success();
    folder.shell("mkdir same changed; cp *.vhd same");
    write_with_qemu(folder, parent, 2);
    folder.shell("cp *.vhd changed");
    assert_refused(folder, &digest("."));
    assert_refused(folder, &digest("changed"));
    assert_eq!(PROGRAMS.target_in(folder, &digest("same")).expect_success()[..64], before[..64]);
    write_with_qemu(folder, parent, 1);
    assert_eq!(PROGRAMS.target_in(folder, &digest(".")).expect_success(), before);
}

#[test]
#[ignore = "system tier"]
fn child_detects_any_write_by_qemu() {
    if !foreign::available(&["qemu-io"]) {
        return;
    }
    let long = format!("{}.vhd", "p".repeat(210));
    for (parent, options) in [("p.vhd", ""), ("p.vhd", " --fixed"), (&long, "")] {
        let folder = Folder::new();
        image(&folder, &format!("create --size 8M {parent}{options}"));
        write_with_qemu(&folder, parent, 1);
        image(&folder, &format!("create --parent {parent} c.vhd"));
        assert_detects_qemu(&folder, parent, "c.vhd");
    }
}

#[test]
#[ignore = "system tier"]
fn image_commands_keep_the_checksum() {
    if !foreign::available(&["qemu-io"]) {
        return;
    }
    for line in
        ["reset c.vhd", "snapshot c.vhd", "merge c.vhd", "compact p.vhd", "rebase --parent p.vhd c.vhd"]
    {
        let folder = pair();
        image(&folder, line);
        assert_detects_qemu(&folder, "p.vhd", "c.vhd");
    }
}

#[test]
#[ignore = "system tier"]
fn online_snapshot_records_the_checksum() {
    if !foreign::available(&["qemu-io"]) {
        return;
    }
    let folder = Folder::new();
    image(&folder, "create --size 8M d.vhd");
    let target = serve_and_write(&folder, "d.vhd", 1);
    PROGRAMS.ctl(&target, &["snapshot", "create", "s"]);
    target.kill();
    assert_detects_qemu(&folder, "d.s.vhd", "d.vhd");
}

#[test]
#[ignore = "system tier"]
fn serving_an_earlier_releases_child_records_the_checksum() {
    if !foreign::available(&["qemu-io"]) {
        return;
    }
    let folder = pair();
    image(&folder, "create --parent c.vhd top.vhd");
    as_from_earlier_release(&folder, &["p.vhd", "c.vhd", "top.vhd"]);
    serve(&folder, "top.vhd").stop();
    assert_detects_qemu(&folder, "p.vhd", "top.vhd");
}

#[test]
fn pending_checksum_needs_the_parents_time() {
    let folder = pair();
    patch_fingerprint(&open(&folder, "c.vhd"), 16, b"\0\0\0\0\0\0\0\0lks0");
    folder.shell("mkdir a b; cp *.vhd a; cp -p *.vhd b");
    assert_refused(&folder, "image digest a/c.vhd");
    serve(&folder, "b/c.vhd").stop();
    folder.shell("cp b/*.vhd a");
    image(&folder, "digest a/c.vhd");
}

/// After a power cut, a pending checksum relies on the modification time, which `fdatasync` leaves out.
#[test]
#[ignore = "system tier"]
fn online_snapshot_syncs_the_parents_time() {
    if !foreign::available(&["strace"]) {
        return;
    }
    let folder = Folder::new();
    image(&folder, "create --size 8M d.vhd");
    let (disk, trace) = (folder.name("d.vhd"), folder.name("trace"));
    let mut command = foreign::command("strace");
    command.args(["-D", "-f", "-q", "-o", &trace, "-P", &disk, "-e", "trace=fsync", PROGRAMS.target]);
    command.args(["serve", "--json", "--listen", "127.0.0.1:0", "--disk", &disk]);
    let target = Target::start(command);
    PROGRAMS.ctl(&target, &["snapshot", "create", "s"]);
    target.stop();
    assert!(std::fs::read_to_string(trace).unwrap().contains("fsync("));
}

#[test]
#[ignore = "system tier"]
fn merge_into_another_directory_keeps_the_checksum() {
    if !foreign::available(&["qemu-io"]) {
        return;
    }
    let folder = pair();
    folder.shell("mkdir far");
    image(&folder, "create --parent-dir . --parent p.vhd far/middle.vhd");
    image(&folder, "create --parent-dir . --parent far/middle.vhd top.vhd");
    image(&folder, "merge --parent-dir . --replace top.vhd");
    assert_detects_qemu(&folder, "p.vhd", "top.vhd");
}

#[test]
fn unchanged_parent_is_read_once() {
    const DATA: u64 = 64 << 20;
    let folder = Folder::new();
    folder.shell(&format!("head -c {DATA} /dev/urandom >d.raw"));
    image(&folder, "convert d.raw d.vhd");
    let bytes_read = |commands: &[&str]| {
        let mut target = serve(&folder, "d.vhd");
        for line in commands {
            PROGRAMS.ctl(&target, &format!("snapshot {line}").split(' ').collect::<Vec<_>>());
        }
        let io = std::fs::read_to_string(format!("/proc/{}/io", target.daemon().id())).unwrap();
        target.stop();
        io.split_whitespace().nth(1).unwrap().parse::<u64>().unwrap()
    };
    assert!(bytes_read(&["create a"]) > DATA);
    write(&folder, "d.vhd", 1);
    for commands in [&["create b", "create c"][..], &["delete a"], &["revert b"]] {
        assert!(bytes_read(commands) < DATA, "{commands:?}");
    }
    // The checksum that the merge has kept must equal that of the merged file.
    folder.shell("touch d.b.vhd");
    assert!(bytes_read(&[]) > DATA);
    assert!(bytes_read(&[]) < DATA);
}

#[test]
fn child_without_fingerprint_is_checked_by_times() {
    /// Unix time of the start of the test cases, and of VHD's epoch.
    const START: u64 = 1_700_000_000;
    const EPOCH: u64 = 946_684_800;
    let folder = pair();
    let (parent, child) = (open(&folder, "p.vhd"), open(&folder, "c.vhd"));
    patch_fingerprint(&child, 0, &[0; 44]);
    // Hyper-V does not record the parent's time.
    patch(&child, HEADER, 56, &[0; 4]);
    // Milliseconds: the parent was opened and last written, the child was created and last written.
    for (opened, written, created, child_written, is_accepted) in [
        (0, 500, Some(1000), 9000, true),
        (0, 500, Some(600), 600, true),
        (0, 1500, Some(1600), 9000, true),
        (0, 500, Some(400), 400, false),
        (0, 500, Some(400), 9000, false),
        (0, 5000, Some(2000), 9000, false),
        (0, 500, None, 9000, false),
    ] {
        let millis = |after: u64| START * 1000 + after;
        let id = uuid::Builder::from_unix_timestamp_millis(millis(opened), &[0; 10]).into_uuid();
        fsetxattr(&parent, WRITE_ID, id.as_bytes(), XattrFlags::REPLACE).unwrap();
        let stored = created.map_or(0, |created| millis(created) / 1000 - EPOCH);
        patch_footers(&child, 24, &stored.to_be_bytes()[4..]);
        for (file, time) in [(&parent, written), (&child, child_written)] {
            file.set_modified(UNIX_EPOCH + Duration::from_millis(millis(time))).unwrap();
        }
        println!("written {written}, created {created:?}, child written {child_written}");
        if is_accepted {
            image(&folder, "digest c.vhd");
        } else {
            assert_refused(&folder, "image digest c.vhd");
        }
    }
    image(&folder, "rebase --unsafe --parent p.vhd c.vhd");
    image(&folder, "digest c.vhd");
}

#[test]
fn copies_of_a_served_image_are_not_interchangeable() {
    for parent in ["p.vhdx", "p.vhd"] {
        let folder = Folder::new();
        image(&folder, &format!("create --size 8M {parent}"));
        write(&folder, parent, 1);
        let target = serve(&folder, parent);
        let mut peer = login(&target);
        for byte in [2, 3, 4] {
            assert_eq!(peer.write_blocks(0, LBA, &[byte; 512], 512).status, 0);
            folder.shell(&format!("mkdir {byte}; cp -a {parent} {byte}"));
        }
        drop(peer);
        target.stop();
        for directory in [".", "3"] {
            image(&folder, &format!("create --parent {directory}/{parent} {directory}/c-{parent}"));
            image(&folder, &format!("digest {directory}/c-{parent}"));
            folder.shell(&format!("cp -a 2/{parent} {directory}"));
            assert_refused(&folder, &format!("image digest {directory}/c-{parent}"));
        }
    }
}

#[test]
fn unclosed_vhdx_is_verified_by_checksum() {
    let folder = Folder::new();
    image(&folder, "create --size 8M p.vhdx");
    write(&folder, "p.vhdx", 1);
    let target = serve_and_write(&folder, "p.vhdx", 2);
    folder.shell("mkdir far earlier; cp -a p.vhdx earlier");
    assert_eq!(login(&target).write_blocks(0, LBA, &[3; 512], 512).status, 0);
    target.kill();
    // An unrecorded child that was made without write access.
    let reader = serve(&folder, "p.vhdx,ro");
    image(&folder, "create --parent p.vhdx first.vhdx");
    folder.shell("cp first.vhdx earlier; rm -r first.vhdx lunkeep-children");
    reader.stop();
    serve(&folder, &format!("c.vhdx,from={}", folder.name("p.vhdx"))).stop();
    for lines in [
        &[][..],
        &["reset c.vhdx"],
        &["rebase --parent p.vhdx c.vhdx"],
        &[
            "create --parent-dir . --parent p.vhdx far/middle.vhdx",
            "rebase --parent-dir . --parent far/middle.vhdx c.vhdx",
            "merge --parent-dir . --replace c.vhdx",
        ],
    ] {
        lines.iter().for_each(|line| drop(image(&folder, line)));
        image(&folder, "compare p.vhdx c.vhdx");
        folder.shell("cp c.vhdx earlier");
        assert_refused(&folder, "image digest earlier/c.vhdx");
        assert_refused(&folder, "image reset earlier/c.vhdx");
    }
    folder.shell("cp p.vhdx earlier");
    image(&folder, "compare p.vhdx earlier/c.vhdx");
    image(&folder, "compare p.vhdx earlier/first.vhdx");
}

#[test]
fn snapshot_of_an_unclosed_vhdx_opens() {
    let folder = Folder::new();
    image(&folder, "create --size 8M p.vhdx");
    serve_and_write(&folder, "p.vhdx", 2).kill();
    let target = serve(&folder, "p.vhdx");
    PROGRAMS.ctl(&target, &["snapshot", "create", "s"]);
    target.stop();
    image(&folder, "compare p.vhdx p.s.vhdx");
}

#[test]
#[ignore = "system tier"]
fn partly_merged_vhd_cannot_be_written_or_swapped() {
    if !foreign::available(&["qemu-io"]) {
        return;
    }
    let folder = Folder::new();
    image(&folder, "create --size 8M p.vhd");
    folder.shell("mkdir older; cp p.vhd older; qemu-io -f vpc -c 'write 0 512' p.vhd");
    image(&folder, "create --parent p.vhd c.vhd");
    write(&folder, "c.vhd", 1);
    let before = image(&folder, "digest c.vhd");
    // The parent cannot grow by the child's block.
    folder.shell(&format!("! prlimit --fsize=3000000 {} image merge c.vhd", PROGRAMS.target));
    folder.shell("cp c.vhd older; ! qemu-io -f vpc -c 'write -P 9 0 512' p.vhd");
    assert_refused(&folder, "image digest older/c.vhd");
    assert!(PROGRAMS.target_in(&folder, "image reset c.vhd").stderr.contains("Finish the merge"));
    assert_eq!(image(&folder, "digest c.vhd"), before);
    image(&folder, "merge c.vhd");
    assert_detects_qemu(&folder, "p.vhd", "c.vhd");
}

#[test]
fn partly_merged_parent_is_not_read_alone() {
    for (format, limit) in [("vhd", 1_000_000), ("vhdx", 5_000_000)] {
        let folder = Folder::new();
        image(&folder, &format!("create --size 8M p.{format}"));
        write(&folder, &format!("c.{format},from={}", folder.name(&format!("p.{format}"))), 1);
        folder.shell(&format!("! prlimit --fsize={limit} {} image merge c.{format}", PROGRAMS.target));
        for line in [
            "image convert p.X a.raw",
            "serve --listen 127.0.0.1:0 --disk p.X,ro",
            "serve --listen 127.0.0.1:0 --disk a.raw,from=p.X",
        ] {
            let outcome = PROGRAMS.target_in(&folder, &line.replace('X', format));
            assert!(outcome.stderr.contains("Finish the merge"), "{outcome}");
        }
        assert!(
            PROGRAMS
                .target_in(&folder, &format!("image check p.{format}"))
                .stdout
                .contains("Finish the merge")
        );
        // Follow the error's advice for a child that is lost.
        folder.shell(&format!("mkdir alone; cp p.{format} alone"));
        serve(&folder, &format!("alone/p.{format}")).stop();
        image(&folder, &format!("convert alone/p.{format} b.raw"));
        image(&folder, &format!("merge c.{format}"));
        image(&folder, &format!("convert p.{format} a.raw"));
    }
}

#[test]
#[ignore = "system tier"]
fn qemu_opens_the_result_of_an_online_merge() {
    if !foreign::available(&["qemu-io"]) {
        return;
    }
    let folder = Folder::new();
    image(&folder, "create --size 8M d.vhd");
    let target = serve_and_write(&folder, "d.vhd", 1);
    PROGRAMS.ctl(&target, &["snapshot", "create", "a"]);
    PROGRAMS.ctl(&target, &["snapshot", "create", "b"]);
    for (name, result) in [("a", "d.b.vhd"), ("b", "d.vhd")] {
        PROGRAMS.ctl(&target, &["snapshot", "delete", name]);
        folder.shell(&format!("cp {result} copy; qemu-io -f vpc -c 'read -P 1 {} 512' copy", LBA * 512));
    }
}

#[test]
#[ignore = "system tier"]
fn lun_commands_refuse_a_replaced_parent() {
    if !foreign::available(&["qemu-io"]) {
        return;
    }
    let folder = pair();
    folder.shell("cp p.vhd other");
    write_with_qemu(&folder, "other", 2);
    let target = serve(&folder, "c.vhd");
    folder.shell("mv other p.vhd");
    for command in [&["lun", "reset", "0"][..], &["lun", "grow", "0", "16M"]] {
        let error = PROGRAMS.ctl_refused(&target, command);
        assert!(error.contains("has been modified") && error.contains("nothing was changed"), "{error}");
    }
    assert!(PROGRAMS.ctl_refused(&target, &["lun", "reopen", "0", "--force"]).contains("has been modified"));
    assert_eq!(login(&target).read_blocks(0, LBA, 1, 512).data, [1; 512]);
    target.kill();
    assert_refused(&folder, "image reset c.vhd");
}

#[test]
fn parent_with_same_checksum_and_other_write_id_is_accepted() {
    let folder = pair();
    // A merge by release 0.1.1 keeps the content, but not the write ID.
    fremovexattr(open(&folder, "p.vhd"), WRITE_ID).unwrap();
    image(&folder, "digest c.vhd");
}

#[test]
fn child_without_fingerprint_refuses_a_parent_that_lunkeep_has_written() {
    for options in ["", " --fixed"] {
        let folder = Folder::new();
        image(&folder, &format!("create --size 8M p.vhd{options}"));
        image(&folder, "create --parent p.vhd c.vhd");
        as_from_earlier_release(&folder, &["c.vhd"]);
        // Make the link older than the write.
        patch(&open(&folder, "c.vhd"), HEADER, 56, &[0; 4]);
        patch_footers(&open(&folder, "c.vhd"), 24, &[0x20, 0, 0, 0]);
        folder.shell(
            "mkdir far; mv c.vhd far; rm -r lunkeep-children; touch -d 2010-01-01 p.vhd; cp -a p.vhd saved",
        );
        image(&folder, "forget p.vhd");
        write(&folder, "p.vhd", 1);
        assert_refused(&folder, "image digest --parent-dir . far/c.vhd");
        // This leaves the attribute in place.
        folder.shell("cp -a saved p.vhd");
        image(&folder, "digest --parent-dir . far/c.vhd");
    }
}

#[test]
fn compact_is_refused_until_the_child_has_a_checksum() {
    let folder = pair();
    patch_fingerprint(&open(&folder, "c.vhd"), 0, &[0; 44]);
    assert!(
        PROGRAMS.target_in(&folder, "image compact p.vhd").stderr.contains("image rebase --parent p.vhd")
    );
    for line in ["rebase --parent p.vhd c.vhd", "compact p.vhd", "digest c.vhd"] {
        image(&folder, line);
    }
}

#[test]
fn repair_keeps_an_earlier_releases_write_id_until_the_child_has_a_checksum() {
    let folder = pair();
    let parent = open(&folder, "p.vhd");
    let mut id = [0; 16];
    rustix::fs::fgetxattr(&parent, WRITE_ID, &mut id[..]).unwrap();
    let modified = parent.metadata().unwrap().modified().unwrap();
    as_from_earlier_release(&folder, &["p.vhd", "c.vhd"]);
    patch_footers(&parent, 456, &id);
    parent.set_modified(modified - Duration::from_secs(1)).unwrap();
    assert!(image(&folder, "check --repair p.vhd").contains("image rebase --parent p.vhd"));
    image(&folder, "rebase --parent p.vhd c.vhd");
    assert!(image(&folder, "check --repair p.vhd").contains("(repaired)"));
    image(&folder, "digest c.vhd");
}

#[test]
#[ignore = "system tier"]
fn parent_is_verified_on_a_frozen_file_system() {
    let folder = Folder::new();
    let Some(host) = lunkeep_tests::mount::Mount::ext4(&folder, &folder.name("device")) else { return };
    let golden = host.name("p.vhd");
    image(&folder, &format!("create --size 8M {golden}"));
    let clone = format!("c.vhd,from={golden}");
    serve(&folder, &clone).stop();
    folder.shell(&format!("touch {golden}"));
    let frozen = host.freeze();
    std::thread::scope(|scope| {
        // A server that blocks on the file system cannot be killed, so thaw that before waiting for it.
        let (sender, started) = std::sync::mpsc::channel();
        let (folder, clone) = (&folder, &clone);
        scope.spawn(move || drop(sender.send(serve_and_write(folder, clone, 1))));
        let target = started.recv_timeout(TIMEOUT);
        drop(frozen);
        target.expect("the clone is not served").stop();
    });
}

/// Overwrites the sector that is filled with `old`, as a program would that knows nothing of the format.
fn overwrite_sector(folder: &Folder, name: &str, old: u8, new: u8) {
    let bytes = std::fs::read(folder.file(name)).unwrap();
    let sector = bytes.chunks(512).position(|sector| sector == [old; 512]).unwrap();
    open(folder, name).write_all_at(&[new; 512], sector as u64 * 512).unwrap();
}

/// Removes the write IDs and fingerprints, which release 0.1.1 does not store.
fn as_from_earlier_release(folder: &Folder, images: &[&str]) {
    for file in images.iter().map(|name| open(folder, name)) {
        assert!(matches!(fremovexattr(&file, WRITE_ID), Ok(()) | Err(rustix::io::Errno::NODATA)));
        patch_fingerprint(&file, 0, &[0; 44]);
    }
}

#[test]
fn any_writable_open_records_the_checksum() {
    use lunkeep_target::backend::file::{HostEnvironment, HostFile, ParentFolders};
    use lunkeep_target::image::{Access, Environment, Format};
    use std::sync::Arc;

    let folder = pair();
    as_from_earlier_release(&folder, &["p.vhd", "c.vhd"]);
    let file = HostFile::open(&folder.file("c.vhd"), Access::ReadWrite).unwrap();
    let lineage = ParentFolders::new(&[]).unwrap().lineage(&file).unwrap();
    let environment: Arc<dyn Environment> = Arc::new(HostEnvironment);
    Format::Vhd.open_in(Arc::new(file), Access::ReadWrite, &environment, &lineage).unwrap().close().unwrap();
    overwrite_sector(&folder, "p.vhd", 1, 2);
    assert_refused(&folder, "image digest c.vhd");
}

#[test]
fn reopen_refuses_an_image_that_got_a_child_while_it_was_closed() {
    let folder = pair();
    let target = serve(&folder, "c.vhd");
    let reopen = ["lun", "reopen", "0", "--force"];
    // The saved state flag prevents only a writable open.
    patch_footers(&open(&folder, "c.vhd"), 84, &[1]);
    assert!(PROGRAMS.ctl_refused(&target, &reopen).contains("saved state"));
    patch_footers(&open(&folder, "c.vhd"), 84, &[0]);
    image(&folder, "create --parent c.vhd top.vhd");
    assert!(PROGRAMS.ctl_refused(&target, &reopen).contains("top.vhd"));
}

#[test]
fn refused_reopen_keeps_a_replaced_grandparent_open() {
    let folder = Folder::new();
    write(&folder, "p.vhdx,size=8M", 1);
    serve_and_write(&folder, "p.vhdx", 2).kill();
    image(&folder, "create --parent p.vhdx c.vhdx");
    image(&folder, "snapshot c.vhdx");
    let target = serve(&folder, "c.vhdx");
    folder.shell("cp p.vhdx other; mv other p.vhdx");
    overwrite_sector(&folder, "p.vhdx", 2, 3);
    assert!(PROGRAMS.ctl_refused(&target, &["lun", "reopen", "0", "--force"]).contains("has been modified"));
    assert_eq!(login(&target).read_blocks(0, LBA, 1, 512).data, [2; 512]);
}

/// The parent, and the LUN that reads it.
const READERS: [(&str, &str); 6] = [
    ("p.vhd", "c.vhd"),
    ("p.vhdx", "c.vhdx"),
    ("p.vhd", "p.vhd,ro"),
    ("p.vhdx", "p.vhdx,ro"),
    ("p.raw", "c.qcow2"),
    ("p.raw", "c.qcow2,ro"),
];

/// Short reads use the page cache at once; long ones go to io_uring or a thread.
const READS: [(u32, u16); 2] = [(LBA, 1), (8192, 4096)];

fn serve_reader(parent: &str, lun: &str) -> (Folder, Target) {
    let folder = Folder::new();
    write(&folder, &format!("{parent},size=8M"), 1);
    if lun.contains("qcow2") {
        folder.shell("qemu-img create -f qcow2 -F raw -b p.raw c.qcow2");
    } else if !lun.starts_with(parent) {
        image(&folder, &format!("create --parent {parent} {lun}"));
    }
    let target = serve(&folder, lun);
    (folder, target)
}

#[test]
#[ignore = "system tier"]
fn touching_or_syncing_a_served_parent_only_warns() {
    if !foreign::available(&["qemu-img", "qemu-nbd"]) {
        return;
    }
    for (parent, lun) in READERS {
        let is_writable = !lun.ends_with(",ro");
        let changes = [("touch X", "was touched"), ("cp X new; mv new X", "replaced by a copy")];
        for (change, warning) in changes.into_iter().take(if lun.starts_with(parent) { 1 } else { 2 }) {
            let (folder, target) = serve_reader(parent, lun);
            wait_until("the monitor warns", || {
                folder.shell(&change.replace('X', parent));
                target.log().contains(warning)
            });
            let mut peer = login(&target);
            for (first, blocks) in READS {
                let read = peer.read_blocks(0, first, blocks, 512);
                assert_eq!(read.data[(LBA - first) as usize * 512], 1, "{lun}: {change}");
            }
            assert_eq!(peer.write_blocks(0, 0, &[2; 512], 512).status == 0, is_writable, "{lun}: {change}");
            drop(peer);
            if is_writable && lun.contains("vhd") {
                PROGRAMS.ctl(&target, &["snapshot", "create", "s"]);
            }
            target.stop();
        }
    }
}

#[test]
#[ignore = "system tier"]
fn read_of_a_truncated_parent_fails() {
    if !foreign::available(&["qemu-img", "qemu-nbd"]) {
        return;
    }
    for (parent, lun) in READERS {
        for (first, blocks) in READS {
            let (folder, target) = serve_reader(parent, lun);
            let mut peer = login(&target);
            assert_eq!(peer.read_blocks(0, first, blocks, 512).status, 0);
            open(&folder, parent).set_len(1 << 20).unwrap();
            assert_ne!(peer.read_blocks(0, first, blocks, 512).status, 0, "{lun}: {blocks}");
            target.kill();
        }
    }
}
