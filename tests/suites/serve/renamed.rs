//! Tests that an image keeps its fence when it gets another name and its `.lunkeep` does not.

use super::control::{ctl, ctl_refused};
use super::dependents::{run, shell};
use super::*;

const RESERVATION_CONFLICT: u8 = 0x18;

fn login(target: &Target, isid: u16) -> Peer {
    let mut peer = Peer::login(target.portal(), &target.iqn(), isid);
    peer.is_ready(0);
    peer
}

fn serve(folder: &Folder, disk: &str, flags: &[&str]) -> Target {
    Target::serve(PROGRAMS, [&["--disk", &folder.name(disk)], flags].concat())
}

/// Creates `a.vhdx` with a Write Exclusive reservation.
fn reserve(folder: &Folder, flags: &[&str]) {
    reserve_disk(folder, "a.vhdx,size=8M", flags);
}

fn reserve_disk(folder: &Folder, disk: &str, flags: &[&str]) {
    let target = serve(folder, disk, flags);
    let mut holder = login(&target, 1);
    // REGISTER AND IGNORE EXISTING KEY, then RESERVE.
    for action in [6, 1] {
        let keys = [1u64, 1, 0].map(u64::to_be_bytes).concat();
        assert_eq!(holder.command_out(0, &[0x5f, action, 1, 0, 0, 0, 0, 0, 24, 0], &keys).status, 0);
    }
    holder.logout();
    target.stop();
}

fn write_status(target: &Target) -> u8 {
    login(target, 2).write_blocks(0, 0, &[1; 512], 512).status
}

/// Checks that `image` is refused, and that the error's command restores the fence.
#[track_caller]
fn assert_keeps_fence(folder: &Folder, image: &str, flags: &[&str]) {
    let disk = folder.name(image);
    let start = [&["serve", "--listen", "127.0.0.1:0", "--disk", &disk], flags].concat();
    let error = refused(&[&start[..], &["--check"]].concat(), 1);
    assert!(error.contains("reservations under the name"), "{error}");
    let error = refused(&start, 1);
    let advice = error.split('`').find_map(|part| part.strip_prefix("lunkeep-target ")).unwrap();
    PROGRAMS.target(advice.split(' ')).expect_success();
    assert_eq!(write_status(&serve(folder, image, flags)), RESERVATION_CONFLICT);
}

fn remove_attribute(folder: &Folder, image: &str) {
    rustix::fs::removexattr(folder.file(image), "user.lunkeep.lun").unwrap();
}

#[test]
fn moved_or_linked_image_is_refused() {
    // The third is what `mv` does between file systems.
    for command in ["mv a.vhdx sub/b.vhdx", "ln a.vhdx sub/b.vhdx", "cp -a a.vhdx sub/b.vhdx; rm a.vhdx"] {
        for has_state in [false, true] {
            let folder = Folder::new();
            let state = ["--state", &folder.name("state")];
            let flags = if has_state { &state[..] } else { &[] };
            reserve(&folder, flags);
            shell(&folder, &format!("mkdir sub; {command}"));
            assert_keeps_fence(&folder, "sub/b.vhdx", flags);
        }
    }
}

#[test]
fn renamed_image_without_attribute_is_refused() {
    for command in ["mv", "ln"] {
        let folder = Folder::new();
        reserve(&folder, &[]);
        remove_attribute(&folder, "a.vhdx");
        shell(&folder, &format!("{command} a.vhdx b.vhdx"));
        assert_keeps_fence(&folder, "b.vhdx", &[]);
    }
}

#[test]
fn image_renamed_after_offline_change_is_refused() {
    for commands in [&["snapshot a.vhdx"][..], &["snapshot a.vhdx", "reset a.vhdx"]] {
        let folder = Folder::new();
        reserve(&folder, &[]);
        for command in commands {
            run(&folder, &format!("image {command}")).expect_success();
        }
        shell(&folder, "mv a.vhdx b.vhdx");
        assert_keeps_fence(&folder, "b.vhdx", &[]);
    }
}

#[test]
fn serving_renamed_image_read_only_does_not_lift_the_refusal() {
    let folder = Folder::new();
    reserve(&folder, &[]);
    shell(&folder, "mv a.vhdx b.vhdx");
    serve(&folder, "b.vhdx,ro", &[]).stop();
    assert_keeps_fence(&folder, "b.vhdx", &[]);
}

#[test]
fn image_is_refused_under_a_name_that_has_other_state() {
    for is_linked in [false, true] {
        let folder = Folder::new();
        serve(&folder, "b.vhdx,size=8M", &[]).stop();
        shell(&folder, if is_linked { "ln b.vhdx a.vhdx" } else { "rm b.vhdx" });
        reserve(&folder, &[]);
        shell(&folder, "test -e b.vhdx || mv a.vhdx b.vhdx");
        assert_keeps_fence(&folder, "b.vhdx", &[]);
    }
}

#[test]
fn registrations_are_found_in_the_state_directory_without_a_pointer() {
    let folder = Folder::new();
    let flags = ["--state", &folder.name("state")];
    reserve(&folder, &flags);
    shell(&folder, "mv a.vhdx b.vhdx; rm -r a.vhdx.lunkeep");
    assert_keeps_fence(&folder, "b.vhdx", &flags);
}

#[test]
fn image_is_refused_if_it_moves_again_before_its_next_start() {
    let folder = Folder::new();
    reserve(&folder, &[]);
    shell(&folder, "mkdir sub; mv a.vhdx b.vhdx");
    run(&folder, "image state move a.vhdx.lunkeep b.vhdx").expect_success();
    shell(&folder, "mv b.vhdx sub/c.vhdx");
    assert_keeps_fence(&folder, "sub/c.vhdx", &[]);
}

#[test]
fn image_is_refused_if_it_leaves_the_state_with_which_it_was_renamed() {
    let folder = Folder::new();
    reserve(&folder, &[]);
    shell(&folder, "mv a.vhdx b.vhdx; mv a.vhdx.lunkeep b.vhdx.lunkeep; mkdir sub; mv b.vhdx sub");
    assert_keeps_fence(&folder, "sub/b.vhdx", &[]);
}

#[test]
fn forced_reopen_refuses_an_image_that_was_renamed_into_place() {
    let folder = Folder::new();
    reserve(&folder, &[]);
    let target = serve(&folder, "b.vhdx,size=8M", &[]);
    shell(&folder, "mv a.vhdx b.vhdx");
    assert!(ctl_refused(&target, &["lun", "reopen", "0", "--force"]).contains("reservations under the name"));
}

#[test]
fn new_disk_under_the_old_name_is_not_told_to_rename_the_moved_state() {
    let folder = Folder::new();
    let flags = ["--state", &folder.name("state")];
    reserve(&folder, &flags);
    shell(&folder, "mv a.vhdx b.vhdx");
    assert_keeps_fence(&folder, "b.vhdx", &flags);
    shell(&folder, "rm -r a.vhdx.lunkeep");
    let start = ["serve", "--listen", "127.0.0.1:0", "--disk", &folder.name("a.vhdx,size=8M")];
    let error = refused(&[&start[..], &flags].concat(), 1);
    assert!(error.contains("luns/a.vhdx-") && !error.contains("luns/b.vhdx-"), "{error}");
}

#[test]
fn renamed_restore_of_a_fenced_lun_is_refused() {
    let folder = Folder::new();
    reserve(&folder, &[]);
    let target = serve(&folder, "a.vhdx", &[]);
    let socket = target.document()["control"].as_str().unwrap().to_owned();
    run(&folder, &format!("backup create --socket {socket} backups")).expect_success();
    target.stop();
    run(&folder, "backup restore backups --to restored").expect_success();
    shell(&folder, "mv restored/a.vhdx restored/b.vhdx");
    let error = refused(&["serve", "--check", "--disk", &folder.name("restored/b.vhdx")], 1);
    assert!(error.contains("reservations under the name"), "{error}");
}

#[test]
fn image_that_was_reserved_while_read_only_keeps_its_state() {
    let folder = Folder::new();
    run(&folder, "image create --size 8M a.vhdx").expect_success();
    reserve_disk(&folder, "a.vhdx,ro", &[]);
    assert_eq!(write_status(&serve(&folder, "a.vhdx", &[])), RESERVATION_CONFLICT);
}

#[test]
fn copy_of_a_renamed_image_is_served_without_its_attribute() {
    let folder = Folder::new();
    reserve(&folder, &[]);
    shell(&folder, "cp -a a.vhdx copy.vhdx; mv a.vhdx b.vhdx");
    let error = refused(&["serve", "--check", "--disk", &folder.name("copy.vhdx")], 1);
    let forget = format!("image forget --name {}", folder.name("copy.vhdx"));
    assert!(error.contains(&format!("`lunkeep-target {forget}`")), "{error}");
    assert!(run(&folder, &forget).expect_success().contains("is forgotten"));
    assert!(run(&folder, &forget).expect_success().contains("has no recorded name"));
    let target = serve(&folder, "copy.vhdx", &[]);
    assert_eq!(write_status(&target), 0);
    assert!(run(&folder, &forget).stderr.contains("in use"));
    assert_keeps_fence(&folder, "b.vhdx", &[]);
}

#[test]
fn original_is_not_mistaken_for_a_copy() {
    for (snapshots, command) in [(false, "ln"), (true, "ln"), (true, "mv")] {
        let folder = Folder::new();
        reserve(&folder, &[]);
        if snapshots {
            let target = serve(&folder, "a.vhdx", &[]);
            ctl(&target, &["snapshot", "create", "online"]);
            target.stop();
            run(&folder, "image snapshot a.vhdx").expect_success();
        }
        shell(&folder, &format!("{command} a.vhdx b.vhdx"));
        let error = refused(&["serve", "--check", "--disk", &folder.name("b.vhdx")], 1);
        assert!(!error.contains("image forget"), "{error}");
        let error = refused(&["image", "forget", "--name", &folder.name("b.vhdx")], 1);
        assert!(error.contains("it is not a copy"), "{error}");
        assert_keeps_fence(&folder, "b.vhdx", &[]);
    }
}

#[test]
fn image_is_refused_after_a_snapshot_and_a_rename_of_its_directory() {
    let folder = Folder::new();
    let flags = ["--state", &folder.name("state")];
    shell(&folder, "mkdir old");
    reserve_disk(&folder, "old/a.vhdx,size=8M", &flags);
    run(&folder, "image snapshot old/a.vhdx").expect_success();
    shell(&folder, "mv old new; mv new/a.vhdx new/b.vhdx");
    assert_keeps_fence(&folder, "new/b.vhdx", &flags);
}

#[test]
fn hard_link_misses_the_state_that_another_link_has_taken() {
    let folder = Folder::new();
    reserve(&folder, &[]);
    shell(&folder, "ln a.vhdx b.vhdx");
    assert_keeps_fence(&folder, "b.vhdx", &[]);
    for image in ["a.vhdx", "b.vhdx"] {
        assert_eq!(write_status(&serve(&folder, image, &[])), RESERVATION_CONFLICT, "{image}");
    }
    // Make the next move fail halfway, and then repeat it.
    shell(&folder, "mkdir a.vhdx.lunkeep/restored");
    refused(&["serve", "--listen", "127.0.0.1:0", "--disk", &folder.name("a.vhdx")], 1);
    shell(&folder, "rmdir a.vhdx.lunkeep/restored");
    assert_eq!(write_status(&serve(&folder, "a.vhdx", &[])), RESERVATION_CONFLICT);
    shell(&folder, "rm -r a.vhdx.lunkeep");
    let error = refused(&["serve", "--check", "--disk", &folder.name("b.vhdx")], 1);
    assert!(error.contains("a.vhdx.lunkeep"), "{error}");
}

#[test]
fn renamed_image_is_not_added_or_inserted() {
    let folder = Folder::new();
    reserve(&folder, &[]);
    shell(&folder, "mv a.vhdx b.vhdx");
    let (target, image) = (serve(&folder, "drive.vhdx,size=8M,removable", &[]), folder.name("b.vhdx"));
    ctl(&target, &["lun", "eject", "0"]);
    for command in [&["lun", "add", &image][..], &["lun", "insert", "0", &image]] {
        assert!(ctl_refused(&target, command).contains("reservations under the name"), "{command:?}");
    }
}

#[test]
fn copy_and_image_without_registrations_become_new_luns() {
    let folder = Folder::new();
    reserve(&folder, &[]);
    shell(&folder, "cp -a a.vhdx copy.vhdx");
    let target = serve(&folder, "copy.vhdx", &[]);
    assert_eq!(write_status(&target), 0);
    target.stop();
    shell(&folder, "mv copy.vhdx other.vhdx");
    assert_eq!(write_status(&serve(&folder, "other.vhdx", &[])), 0);
    shell(&folder, "mv a.vhdx b.vhdx; rm -r a.vhdx.lunkeep");
    assert_eq!(write_status(&serve(&folder, "b.vhdx", &[])), 0);
}
