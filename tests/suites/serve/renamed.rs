//! Tests that an image keeps its fence when it gets another name and its `.lunkeep` does not.

use super::control::{ctl, ctl_refused};
use super::dependents::{run, shell};
use super::*;

pub(super) const RESERVATION_CONFLICT: u8 = 0x18;

fn login(target: &Target, isid: u16) -> Peer {
    let mut peer = Peer::login(target.portal(), &target.iqn(), isid);
    peer.is_ready(0);
    peer
}

pub(super) fn serve(folder: &Folder, disk: &str, flags: &[&str]) -> Target {
    Target::serve(PROGRAMS, [&["--disk", &folder.name(disk)], flags].concat())
}

/// Creates `a.vhdx` with a Write Exclusive reservation.
pub(super) fn reserve(folder: &Folder, flags: &[&str]) {
    reserve_disk(folder, "a.vhdx,size=8M", flags);
}

fn reserve_disk(folder: &Folder, disk: &str, flags: &[&str]) {
    let target = serve(folder, disk, flags);
    reserve_on(&target);
    target.stop();
}

/// Sends PERSISTENT RESERVE OUT for a Write Exclusive reservation, from the initiator port `isid`.
pub(super) fn change(target: &Target, isid: u16, action: u8, key: u64, new_key: u64) {
    let (mut peer, keys) = (login(target, isid), [key, new_key, 0].map(u64::to_be_bytes).concat());
    assert_eq!(peer.command_out(0, &[0x5f, action, 1, 0, 0, 0, 0, 0, 24, 0], &keys).status, 0);
    peer.logout();
}

pub(super) fn register(target: &Target, key: u64) {
    change(target, 3, 6, 0, key);
}

pub(super) fn reserve_on(target: &Target) {
    // REGISTER AND IGNORE EXISTING KEY, then RESERVE.
    for action in [6, 1] {
        change(target, 1, action, 1, 1);
    }
}

pub(super) fn write_status(target: &Target) -> u8 {
    login(target, 2).write_blocks(0, 0, &[1; 512], 512).status
}

/// Checks that `image` is refused, and that the error's command restores the fence.
#[track_caller]
pub(super) fn assert_keeps_fence(folder: &Folder, image: &str, flags: &[&str]) {
    let error = refusal(folder, image, flags);
    assert!(error.contains("reservations under the name"), "{error}");
    let advice = error.split('`').find_map(|part| part.strip_prefix("lunkeep-target ")).unwrap();
    PROGRAMS.target(advice.split(' ')).expect_success();
    assert_eq!(write_status(&serve(folder, image, flags)), RESERVATION_CONFLICT);
}

/// The error with which a start and `--check` both refuse `image`.
#[track_caller]
pub(super) fn refusal(folder: &Folder, image: &str, flags: &[&str]) -> String {
    let disk = folder.name(image);
    let start = [&["serve", "--listen", "127.0.0.1:0", "--disk", &disk], flags].concat();
    let error = refused(&[&start[..], &["--check"]].concat(), 1);
    assert_eq!(refused(&start, 1), error);
    error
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
        assert!(!error.contains("only a copy"), "{error}");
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
    shell(&folder, "rm -r a.vhdx.lunkeep");
    assert_eq!(write_status(&serve(&folder, "a.vhdx", &[])), 0);
}

#[test]
fn image_is_refused_if_its_state_cannot_be_found() {
    for (has_state, command) in [
        (true, "mv state unmounted; mv a.vhdx b.vhdx"),
        (true, "mv state unmounted; ln a.vhdx b.vhdx"),
        (false, "echo junk > a.vhdx.lunkeep/identity.json; mv a.vhdx b.vhdx"),
        (false, "mkdir sub; mv a.vhdx.lunkeep sub; mv a.vhdx b.vhdx"),
        (false, "rm -r a.vhdx.lunkeep; mv a.vhdx b.vhdx"),
    ] {
        let folder = Folder::new();
        let state = ["--state", &folder.name("state")];
        let flags = if has_state { &state[..] } else { &[] };
        let target = serve(&folder, "a.vhdx,size=8M", flags);
        reserve_on(&target);
        target.kill();
        shell(&folder, command);
        let (error, image) = (refusal(&folder, "b.vhdx", flags), folder.name("b.vhdx"));
        let forget = format!("image forget --name --force {image}");
        assert!(error.contains("find the state directory") && error.contains(&forget), "{command}: {error}");
        run(&folder, &forget).expect_success();
        assert_eq!(write_status(&serve(&folder, "b.vhdx", flags)), 0, "{command}");
    }
}

#[test]
fn image_whose_registrations_were_cleared_may_lose_its_state() {
    let folder = Folder::new();
    reserve(&folder, &[]);
    let target = serve(&folder, "a.vhdx", &[]);
    let keys = [1u64, 0, 0].map(u64::to_be_bytes).concat();
    assert_eq!(
        login(&target, 1).command_out(0, &[0x5f, 3, 0, 0, 0, 0, 0, 0, 24, 0], &keys).status,
        0,
        "CLEAR"
    );
    target.kill();
    shell(&folder, "mv a.vhdx b.vhdx; rm -r a.vhdx.lunkeep");
    assert_eq!(write_status(&serve(&folder, "b.vhdx", &[])), 0);
}

#[test]
fn registration_after_a_snapshot_is_recorded_in_the_new_file() {
    let folder = Folder::new();
    let target = serve(&folder, "a.vhdx,size=8M", &[]);
    ctl(&target, &["snapshot", "create", "before"]);
    reserve_on(&target);
    target.kill();
    shell(&folder, "mkdir sub; mv a.vhdx.lunkeep sub; mv a.vhdx b.vhdx");
    assert!(refusal(&folder, "b.vhdx", &[]).contains("reservations under the name"));
    run(&folder, "image state move sub/a.vhdx.lunkeep b.vhdx").expect_success();
    assert_eq!(write_status(&serve(&folder, "b.vhdx", &[])), RESERVATION_CONFLICT);
}

#[test]
fn image_is_refused_with_a_copy_of_its_state_from_before_the_fence() {
    for (copy, fenced, then, outdated) in [
        ("cp -al d e", "d/a.vhdx", ":", "e/a.vhdx"),
        ("ln d/a.vhdx b.vhdx; cp -a d/a.vhdx.lunkeep b.vhdx.lunkeep", "b.vhdx", ":", "d/a.vhdx"),
        (
            "mv d/a.vhdx b.vhdx; cp -a d/a.vhdx.lunkeep b.vhdx.lunkeep",
            "b.vhdx",
            "mv b.vhdx d/a.vhdx",
            "d/a.vhdx",
        ),
    ] {
        let folder = Folder::new();
        shell(&folder, "mkdir d");
        serve(&folder, "d/a.vhdx,size=8M", &[]).stop();
        shell(&folder, copy);
        // Make an odd number of changes. The record alternates between two files, which `cp -al` shares.
        let target = serve(&folder, fenced, &[]);
        register(&target, 3);
        reserve_on(&target);
        target.stop();
        shell(&folder, then);
        assert!(refusal(&folder, outdated, &[]).contains("outdated copy"), "{copy}");
        assert_keeps_fence(&folder, outdated, &[]);
    }
}

#[test]
fn image_is_refused_after_another_file_has_continued_its_lun() {
    let copy = "cp -a a.vhdx c.vhdx; cp -a a.vhdx.lunkeep c.vhdx.lunkeep";
    for (command, successor) in [(":", "a.vhdx,size=8M"), (copy, "c.vhdx")] {
        let folder = Folder::new();
        let state = ["--state", &folder.name("state")];
        let flags = if command == copy { &state[..] } else { &[] };
        reserve(&folder, flags);
        shell(&folder, &format!("{command}; mv a.vhdx b.vhdx"));
        assert_eq!(write_status(&serve(&folder, successor, flags)), RESERVATION_CONFLICT);
        let error = refusal(&folder, "b.vhdx", flags);
        assert!(error.contains("reservations under the name"), "{error}");
        assert!(!error.contains("delete"), "the successor still needs the state: {error}");
    }
}

#[test]
fn outdated_state_is_refused_after_it_has_served_another_file() {
    let folder = Folder::new();
    shell(&folder, "mkdir d");
    serve(&folder, "d/a.vhdx,size=8M", &[]).stop();
    shell(&folder, "cp -a d backup");
    reserve_disk(&folder, "d/a.vhdx", &[]);
    shell(&folder, "mv d real; mv backup d");
    // Give the copy the higher sequence number.
    let target = serve(&folder, "d/a.vhdx", &[]);
    (3..8).for_each(|key| register(&target, key));
    target.stop();
    shell(&folder, "mv real/a.vhdx d");
    assert!(refusal(&folder, "d/a.vhdx", &[]).contains("outdated copy"));
    run(&folder, "image convert d/a.vhdx new.raw").expect_success();
    assert!(
        run(&folder, "image state move d/a.vhdx.lunkeep new.raw").expect_failure().contains("out of date")
    );
    shell(&folder, "mv d/a.vhdx d/b.vhdx");
    assert!(refusal(&folder, "d/b.vhdx", &[]).contains("find the state directory"));
    assert!(
        run(&folder, "image state move d/a.vhdx.lunkeep d/b.vhdx").expect_failure().contains("out of date")
    );
    run(&folder, "image state move real/a.vhdx.lunkeep d/b.vhdx").expect_success();
    assert_eq!(write_status(&serve(&folder, "d/b.vhdx", &[])), RESERVATION_CONFLICT);
}

#[test]
fn files_may_take_turns_under_one_name() {
    let folder = Folder::new();
    reserve(&folder, &[]);
    for command in [
        "mv a.vhdx first; cp first a.vhdx",
        ":",
        ":",
        "mv a.vhdx second; mv first a.vhdx",
        "mv second a.vhdx",
    ] {
        shell(&folder, command);
        let target = serve(&folder, "a.vhdx", &[]);
        assert_eq!(write_status(&target), RESERVATION_CONFLICT, "{command}");
        target.stop();
    }
}

#[test]
fn image_is_refused_if_renamed_after_its_directory_has_changed_file_systems() {
    let folder = Folder::new();
    shell(&folder, "mkdir d");
    reserve_disk(&folder, "d/a.vhdx,size=8M", &[]);
    shell(&folder, "cp -a d e; rm -r d; mv e/a.vhdx e/b.vhdx");
    assert_keeps_fence(&folder, "e/b.vhdx", &[]);
}

#[test]
fn old_image_becomes_another_lun_without_touching_the_transferred_state() {
    let folder = Folder::new();
    reserve(&folder, &[]);
    run(&folder, "image convert a.vhdx b.raw").expect_success();
    run(&folder, "image state move a.vhdx.lunkeep b.raw").expect_success();
    shell(&folder, "mv a.vhdx c.vhdx");
    let error = refusal(&folder, "c.vhdx", &[]);
    assert!(error.contains("takes them from") && !error.contains("delete"), "{error}");
    shell(&folder, "mv c.vhdx a.vhdx; mv a.vhdx.lunkeep old-a.vhdx.lunkeep");
    let checked = run(&folder, "serve --check --disk a.vhdx");
    assert!(checked.stderr.contains("discards its reservations"), "{checked}");
    assert_eq!(write_status(&serve(&folder, "a.vhdx", &[])), 0);
    assert_eq!(write_status(&serve(&folder, "b.raw", &[])), RESERVATION_CONFLICT);
}

#[test]
fn snapshot_through_a_hard_link_does_not_lift_the_refusal() {
    let folder = Folder::new();
    reserve(&folder, &[]);
    shell(&folder, "ln a.vhdx b.vhdx");
    run(&folder, "image snapshot b.vhdx").expect_success();
    assert_keeps_fence(&folder, "b.vhdx", &[]);
}

#[test]
fn snapshot_fails_if_the_new_file_cannot_record_the_registrations() {
    if !lunkeep_tests::foreign::available(&["strace"]) {
        return;
    }
    let folder = Folder::new();
    reserve(&folder, &[]);
    let mut command = Command::new("strace");
    command.args(["-f", "-o", "/dev/null", "-e", "trace=fsetxattr", "-e", "inject=fsetxattr:error=ENOSPC"]);
    command.args([PROGRAMS.target, "image", "snapshot", &folder.name("a.vhdx")]);
    assert!(lunkeep_tests::process::run(&mut command, TIMEOUT).expect_failure().contains("No space left"));
    shell(&folder, "mkdir sub; mv a.vhdx sub/b.vhdx");
    assert_keeps_fence(&folder, "sub/b.vhdx", &[]);
}

#[test]
fn snapshot_file_is_not_offered_the_state() {
    let folder = Folder::new();
    reserve(&folder, &[]);
    run(&folder, "image snapshot --name s a.vhdx").expect_success();
    shell(&folder, "mv a.vhdx b.vhdx");
    let error = refusal(&folder, "a.s.vhdx", &[]);
    assert!(error.contains("b.vhdx is based on it") && !error.contains(".lunkeep"), "{error}");
}

#[test]
fn old_image_does_not_take_its_state_back_while_the_new_one_is_absent() {
    for has_state in [false, true] {
        let folder = Folder::new();
        let state = ["--state", &folder.name("state")];
        let flags = if has_state { &state[..] } else { &[] };
        let move_state = |from: &str, to: &str| {
            let (from, to) = (folder.name(from), folder.name(to));
            PROGRAMS.target([&["image", "state", "move", &from, &to], flags].concat()).expect_success();
        };
        reserve(&folder, flags);
        run(&folder, "image convert a.vhdx b.raw").expect_success();
        move_state("a.vhdx.lunkeep", "b.raw");
        for command in [":", "mv b.raw absent"] {
            shell(&folder, command);
            let error = refusal(&folder, "a.vhdx", flags);
            assert!(error.contains("were moved to") && !error.contains("delete"), "{error}");
        }
        let error = refusal(&folder, "a.vhdx", flags);
        let back = error.split('`').find_map(|part| part.strip_prefix("lunkeep-target ")).unwrap();
        PROGRAMS.target(back.split(' ')).expect_success();
        // Another file system gives the image a new inode, which must not count as the transfer.
        shell(&folder, "cp -a a.vhdx c.vhdx; rm a.vhdx; mv a.vhdx.lunkeep c.vhdx.lunkeep");
        assert_eq!(write_status(&serve(&folder, "c.vhdx", flags)), RESERVATION_CONFLICT);
    }
}

#[test]
fn other_file_under_a_former_name_does_not_take_the_state() {
    for (command, served) in [("mv", "b.vhdx"), ("ln", "b.vhdx"), ("ln", "a.vhdx")] {
        let folder = Folder::new();
        reserve(&folder, &[]);
        shell(&folder, &format!("cp a.vhdx stale; {command} a.vhdx b.vhdx"));
        run(&folder, "image state move a.vhdx.lunkeep b.vhdx").expect_success();
        serve(&folder, served, &[]).stop();
        let former = if served == "a.vhdx" { "b.vhdx" } else { "a.vhdx" };
        shell(&folder, &format!("mv stale {former}; mv {served} absent"));
        assert!(refusal(&folder, former, &[]).contains("were moved to"), "{command} {served}");
    }
}

#[test]
fn hard_link_does_not_take_the_state_from_a_clone_that_was_detached() {
    let folder = Folder::new();
    run(&folder, "image create --size 8M golden.vhdx").expect_success();
    reserve_disk(&folder, &format!("a.vhdx,from={}", folder.name("golden.vhdx")), &[]);
    shell(&folder, "ln a.vhdx b.vhdx");
    run(&folder, "image state move a.vhdx.lunkeep b.vhdx").expect_success();
    let target = serve(&folder, "b.vhdx", &[]);
    ctl(&target, &["lun", "detach", "0"]);
    target.stop();
    shell(&folder, "mv b.vhdx absent");
    assert!(refusal(&folder, "a.vhdx", &[]).contains("were moved to"));
    shell(&folder, "mv a.vhdx link");
    let error = refusal(&folder, "a.vhdx,size=8M", &[]);
    assert!(error.contains("old-a.vhdx.lunkeep") && !error.contains("b.vhdx"), "{error}");
    shell(&folder, "mv absent b.vhdx; mv link a.vhdx");
    assert_eq!(write_status(&serve(&folder, "b.vhdx", &[])), RESERVATION_CONFLICT);
}

#[test]
fn old_and_new_image_are_refused_if_they_swap_names() {
    let folder = Folder::new();
    reserve(&folder, &[]);
    run(&folder, "image convert a.vhdx b.vhdx").expect_success();
    run(&folder, "image state move a.vhdx.lunkeep b.vhdx").expect_success();
    shell(&folder, "mv a.vhdx swap; mv b.vhdx a.vhdx; mv swap b.vhdx");
    assert!(refusal(&folder, "b.vhdx", &[]).contains("has swapped names"));
}

#[test]
fn outdated_copy_of_the_state_is_not_moved_if_the_newer_one_is_present() {
    for image in ["a.vhdx", "b.vhdx"] {
        let folder = Folder::new();
        serve(&folder, "a.vhdx,size=8M", &[]).stop();
        shell(&folder, "cp -a a.vhdx.lunkeep copy");
        reserve(&folder, &[]);
        shell(&folder, &format!("cp a.vhdx plain; rm a.vhdx; mv plain {image}"));
        let error = run(&folder, &format!("image state move copy {image}")).expect_failure();
        assert!(error.contains("outdated copy of"), "{error}");
    }
}

#[test]
fn forced_reopen_refuses_an_image_that_brings_its_own_state() {
    let moved = "mv b.vhdx.lunkeep old; mv a.vhdx b.vhdx; mv a.vhdx.lunkeep b.vhdx.lunkeep";
    let damaged = format!("{moved}; echo junk > b.vhdx.lunkeep/reservations.json");
    for command in ["ln -sf a.vhdx b.vhdx", moved, &damaged] {
        let folder = Folder::new();
        reserve(&folder, &[]);
        let target = serve(&folder, "b.vhdx,size=8M", &["--control", &folder.name("control")]);
        shell(&folder, command);
        assert!(
            ctl_refused(&target, &["lun", "reopen", "0", "--force"]).contains("other state"),
            "{command}"
        );
    }
}

#[test]
fn snapshot_is_refused_if_the_served_name_has_become_a_symbolic_link() {
    let folder = Folder::new();
    let target = serve(&folder, "a.vhdx,size=8M", &[]);
    shell(&folder, "mv a.vhdx b.vhdx; ln -s b.vhdx a.vhdx");
    assert!(ctl_refused(&target, &["snapshot", "create", "s"]).contains("Move it back"));
    shell(&folder, "mv b.vhdx a.vhdx");
    ctl(&target, &["snapshot", "create", "s"]);
}

#[test]
fn snapshot_deletion_does_not_advise_removing_a_parent_made_under_another_name() {
    let folder = Folder::new();
    let snapshot_and_rename = |action: &str, from: &str, to: &str| {
        let target = serve(&folder, &format!("{from}.vhdx,size=8M"), &[]);
        ctl(&target, &["snapshot", action, from]);
        target.stop();
        shell(&folder, &format!("mv {from}.vhdx {to}.vhdx; mv {from}.vhdx.lunkeep {to}.vhdx.lunkeep"));
    };
    snapshot_and_rename("create", "a", "b");
    snapshot_and_rename("create", "b", "a");
    let target = serve(&folder, "a.vhdx", &[]);
    let error = ctl_refused(&target, &["snapshot", "delete", "a"]);
    assert!(error.contains("b.b.vhdx, which is not one of its snapshots and must not be removed"), "{error}");
    target.stop();
    shell(&folder, "mv a.vhdx b.vhdx; mv a.vhdx.lunkeep b.vhdx.lunkeep");
    snapshot_and_rename("delete", "b", "a");
    snapshot_and_rename("delete", "a", "b");
}
