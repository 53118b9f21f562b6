//! Tests that an image is not served with a copy of its state that lacks a fence.

use super::control::{ctl, ctl_refused};
use super::dependents::{run, shell};
use super::renamed::{
    RESERVATION_CONFLICT, assert_keeps_fence, change, refusal, register, reserve, reserve_on, serve,
    write_status,
};
use super::*;

const REPLACE_LOST_RESERVATION: u8 = 8;
const RESTORE: &str = "rm -r a.vhdx.lunkeep; mv copy a.vhdx.lunkeep";

#[track_caller]
fn assert_outdated(folder: &Folder, flags: &[&str]) {
    let error = refusal(folder, "a.vhdx", flags);
    assert!(error.contains("outdated copy"), "{error}");
}

#[test]
fn state_copied_while_served_is_refused_after_a_fence() {
    for (has_state, then) in [
        (false, RESTORE),
        (false, "cp copy/reservations.json a.vhdx.lunkeep"),
        (true, "rm -r state; mv copy state"),
    ] {
        let folder = Folder::new();
        let state = ["--state", &folder.name("state")];
        let flags = if has_state { &state[..] } else { &[] };
        let target = serve(&folder, "a.vhdx,size=8M", flags);
        register(&target, 3);
        shell(&folder, if has_state { "cp -a state copy" } else { "cp -a a.vhdx.lunkeep copy" });
        reserve_on(&target);
        target.kill();
        shell(&folder, then);
        assert_outdated(&folder, flags);
        run(&folder, "image forget --name --force a.vhdx").expect_success();
        assert_eq!(write_status(&serve(&folder, "a.vhdx", flags)), 0, "the copy lacks the fence");
    }
}

#[test]
fn older_state_is_refused_after_a_fence_on_the_read_only_lun() {
    let folder = Folder::new();
    serve(&folder, "a.vhdx,size=8M", &[]).stop();
    shell(&folder, "cp -a a.vhdx.lunkeep copy; cp -a a.vhdx moved; mv moved a.vhdx");
    let target = serve(&folder, "a.vhdx,ro", &[]);
    reserve_on(&target);
    target.stop();
    shell(&folder, RESTORE);
    assert_outdated(&folder, &[]);

    // Changes to the copy must not make it current.
    let target = serve(&folder, "a.vhdx,ro", &[]);
    (3..8).for_each(|key| register(&target, key));
    target.stop();
    assert_outdated(&folder, &[]);
    for loss in ["truncate -s 16", "truncate -s 4096", "rm"] {
        shell(&folder, &format!("{loss} a.vhdx.lunkeep/revisions"));
        assert!(refusal(&folder, "a.vhdx", &[]).contains("is incomplete"), "{loss}");
    }
}

#[test]
fn private_state_of_a_reader_does_not_outdate_the_real_one() {
    let folder = Folder::new();
    reserve(&folder, &[]);
    let target = serve(&folder, "a.vhdx,ro", &["--state", &folder.name("reader")]);
    register(&target, 3);
    target.stop();
    assert_eq!(write_status(&serve(&folder, "a.vhdx", &[])), RESERVATION_CONFLICT);
}

#[test]
fn older_copy_with_the_same_reservations_is_accepted() {
    let folder = Folder::new();
    reserve(&folder, &[]);
    shell(&folder, "cp -a a.vhdx.lunkeep copy");
    serve(&folder, "a.vhdx", &[]).stop();
    shell(&folder, RESTORE);
    assert_eq!(write_status(&serve(&folder, "a.vhdx", &[])), RESERVATION_CONFLICT);
}

#[test]
fn state_is_accepted_if_a_power_cut_undoes_the_attribute() {
    let folder = Folder::new();
    reserve(&folder, &[]);
    let (image, mut value) = (folder.file("a.vhdx"), vec![0; 4096]);
    let len = rustix::fs::getxattr(&image, "user.lunkeep.lun", &mut value[..]).unwrap();
    let target = serve(&folder, "a.vhdx", &[]);
    register(&target, 3);
    target.kill();
    rustix::fs::setxattr(&image, "user.lunkeep.lun", &value[..len], rustix::fs::XattrFlags::empty()).unwrap();
    // The entry of the newest revision is the only one that has not been synced.
    shell(&folder, "truncate -s -16 a.vhdx.lunkeep/revisions");
    assert_eq!(write_status(&serve(&folder, "a.vhdx", &[])), RESERVATION_CONFLICT);
}

#[test]
fn current_state_is_accepted_without_its_list_of_revisions() {
    let folder = Folder::new();
    reserve(&folder, &[]);
    shell(&folder, "rm a.vhdx.lunkeep/revisions");
    assert_eq!(write_status(&serve(&folder, "a.vhdx", &[])), RESERVATION_CONFLICT);
}

#[test]
fn record_from_before_a_loss_or_deletion_is_refused() {
    for is_lost in [true, false] {
        let folder = Folder::new();
        let target = serve(&folder, "a.vhdx,size=8M", &[]);
        (3..8).for_each(|key| register(&target, key));
        target.stop();
        shell(&folder, "mv a.vhdx.lunkeep/reservations.json record");
        if !is_lost {
            shell(&folder, "rm a.vhdx.lunkeep/has-reservations");
        }
        let target = serve(&folder, "a.vhdx", &[]);
        if is_lost {
            change(&target, 1, REPLACE_LOST_RESERVATION, 0, 1)
        } else {
            reserve_on(&target)
        }
        target.stop();
        shell(&folder, "mv record a.vhdx.lunkeep/reservations.json");
        assert_outdated(&folder, &[]);
    }
}

#[test]
fn damaged_record_can_be_restored_only_from_its_newest_copy() {
    let folder = Folder::new();
    serve(&folder, "a.vhdx,size=8M", &[]).stop();
    shell(&folder, "cp a.vhdx.lunkeep/reservations.json old");
    reserve(&folder, &[]);
    shell(&folder, "mv a.vhdx.lunkeep/reservations.json new");
    serve(&folder, "a.vhdx", &[]).stop();
    shell(&folder, "cp old a.vhdx.lunkeep/reservations.json");
    assert_outdated(&folder, &[]);
    shell(&folder, "cp new a.vhdx.lunkeep/reservations.json");
    assert_eq!(write_status(&serve(&folder, "a.vhdx", &[])), RESERVATION_CONFLICT);
}

#[test]
fn removed_lun_is_not_added_with_outdated_state() {
    let folder = Folder::new();
    let target = serve(&folder, "a.vhdx,size=8M", &["--control", &folder.name("control")]);
    shell(&folder, "cp -a a.vhdx.lunkeep copy");
    reserve_on(&target);
    ctl(&target, &["lun", "remove", "0"]);
    shell(&folder, RESTORE);
    assert!(ctl_refused(&target, &["lun", "add", &folder.name("a.vhdx")]).contains("outdated copy"));
}

#[test]
fn forced_reopen_refuses_an_unmarked_image_whose_state_is_unreadable() {
    let folder = Folder::new();
    reserve(&folder, &[]);
    let target = serve(&folder, "b.vhdx,size=8M", &["--control", &folder.name("control")]);
    shell(&folder, "rm b.vhdx; cp a.vhdx b.vhdx; rm a.vhdx; mv b.vhdx.lunkeep old");
    shell(&folder, "mv a.vhdx.lunkeep b.vhdx.lunkeep; echo junk > b.vhdx.lunkeep/identity.json");
    assert!(ctl_refused(&target, &["lun", "reopen", "0", "--force"]).contains("identity.json"));
}

#[test]
fn image_on_another_file_system_is_refused_with_outdated_state() {
    let folder = Folder::new();
    let target = serve(&folder, "a.vhdx,size=8M", &[]);
    shell(&folder, "mkdir new; cp -a a.vhdx.lunkeep new");
    reserve_on(&target);
    target.stop();
    shell(&folder, "cp -a a.vhdx new; rm a.vhdx");
    assert_keeps_fence(&folder, "new/a.vhdx", &[]);
}

#[test]
fn state_of_an_earlier_identity_is_refused() {
    let folder = Folder::new();
    serve(&folder, "a.vhdx,size=8M", &[]).stop();
    shell(&folder, "mv a.vhdx.lunkeep copy");
    reserve(&folder, &[]);
    shell(&folder, RESTORE);
    for command in [":", "cp -a a.vhdx moved; mv moved a.vhdx"] {
        shell(&folder, command);
        assert!(refusal(&folder, "a.vhdx", &[]).contains("has another identity"), "{command}");
    }
    shell(&folder, "rm -r a.vhdx.lunkeep");
    assert!(run(&folder, "serve --check --disk a.vhdx").stderr.contains("discards its reservations"));
}

#[test]
fn state_stays_discarded_after_a_read_only_or_failed_start() {
    for is_read_only in [true, false] {
        let folder = Folder::new();
        reserve(&folder, &[]);
        shell(&folder, "rm -r a.vhdx.lunkeep");
        if is_read_only {
            serve(&folder, "a.vhdx,ro", &[]).stop();
        } else {
            run(&folder, "serve --listen 127.0.0.1:0 --disk a.vhdx --disk missing.vhdx").expect_failure();
        }
        assert!(folder.file("a.vhdx.lunkeep/identity.json").exists());
        let target = serve(&folder, "a.vhdx", &[]);
        target.wait_for_log("discards its reservations");
        assert_eq!(write_status(&target), 0);
    }
}

#[test]
fn outdated_state_is_not_moved_after_a_rename() {
    let folder = Folder::new();
    serve(&folder, "a.vhdx,size=8M", &[]).stop();
    shell(&folder, "cp -a a.vhdx.lunkeep copy");
    reserve(&folder, &[]);
    shell(&folder, &format!("{RESTORE}; mkdir new; mv a.vhdx a.vhdx.lunkeep new"));
    run(&folder, "image convert new/a.vhdx b.raw").expect_success();
    assert!(
        run(&folder, "image state move new/a.vhdx.lunkeep/ b.raw").expect_failure().contains("out of date")
    );
}

#[test]
fn restored_backup_may_be_copied_over_its_original() {
    let folder = Folder::new();
    let target = serve(&folder, "a.vhdx,size=8M", &["--control", &folder.name("control")]);
    reserve_on(&target);
    run(&folder, "backup create --socket control backups").expect_success();
    target.stop();
    run(&folder, "backup restore backups --to restored").expect_success();
    shell(&folder, "cp -a restored/. .; rm -r restored");
    let target = serve(&folder, "a.vhdx", &[]);
    assert_ne!(write_status(&target), 0);
    change(&target, 1, REPLACE_LOST_RESERVATION, 0, 1);
    target.stop();
    assert_eq!(write_status(&serve(&folder, "a.vhdx", &[])), RESERVATION_CONFLICT);
}

/// Creates `a.vhdx` with a reservation, and `copy`, its state from before the reservation.
fn reserve_after_copy() -> Folder {
    let folder = Folder::new();
    let target = serve(&folder, "a.vhdx,size=8M", &[]);
    (3..8).for_each(|key| register(&target, key));
    shell(&folder, "cp -a a.vhdx.lunkeep copy");
    reserve_on(&target);
    target.stop();
    folder
}

#[test]
fn older_record_is_refused_after_state_without_a_record_was_used() {
    let uses: [fn(&Folder); 4] = [
        |folder| serve(folder, "a.vhdx", &[]).stop(),
        |folder| serve(folder, "a.vhdx,ro", &[]).stop(),
        |folder| drop(run(folder, "image state move a.vhdx.lunkeep a.vhdx").expect_success()),
        |folder| {
            let target = serve(folder, "a.vhdx", &[]);
            change(&target, 1, REPLACE_LOST_RESERVATION, 0, 1);
            target.stop();
        },
    ];
    for use_state in uses {
        for list in ["rm", "cp copy/revisions"] {
            let folder = reserve_after_copy();
            shell(&folder, &format!("rm a.vhdx.lunkeep/reservations.json; {list} a.vhdx.lunkeep/revisions"));
            use_state(&folder);
            shell(&folder, "cp copy/reservations.json a.vhdx.lunkeep");
            assert_outdated(&folder, &[]);
        }
    }
}

#[test]
fn read_only_start_with_outdated_state_keeps_the_current_one() {
    let folder = reserve_after_copy();
    let flags = ["--state", &folder.name("state")];
    serve(&folder, "a.vhdx", &flags).stop();
    shell(&folder, RESTORE);
    serve(&folder, "a.vhdx,ro", &flags).stop();
    assert_keeps_fence(&folder, "a.vhdx", &flags);
}

#[test]
fn advice_for_a_copy_of_foreign_state_keeps_the_fence() {
    let folder = Folder::new();
    reserve(&folder, &[]);
    serve(&folder, "b.vhdx,size=8M", &[]).stop();
    shell(&folder, "mv a.vhdx.lunkeep old-a.vhdx.lunkeep; cp -a b.vhdx.lunkeep a.vhdx.lunkeep");
    assert_keeps_fence(&folder, "a.vhdx", &[]);
}

#[test]
fn state_without_its_identity_is_refused() {
    let folder = Folder::new();
    reserve(&folder, &[]);
    shell(&folder, "mv a.vhdx.lunkeep/identity.json .");
    assert!(refusal(&folder, "a.vhdx", &[]).contains("identity.json is missing"));
    serve(&folder, "a.vhdx,ro", &[]).stop();
    assert!(refusal(&folder, "a.vhdx", &[]).contains("identity.json from a backup"));
    shell(&folder, "mv identity.json a.vhdx.lunkeep");
    assert_eq!(write_status(&serve(&folder, "a.vhdx", &[])), RESERVATION_CONFLICT);
}

/// Runs the commands of the choice that starts with `program`, in the error that refuses `a.vhdx`.
fn follow_advice(folder: &Folder, flags: &[&str], program: &str) {
    let error = refusal(folder, "a.vhdx", flags);
    let choice = error.split(';').find(|part| part.contains(&format!("`{program}"))).expect(&error);
    for command in choice.split('`').skip(1).step_by(2) {
        shell(folder, &command.replace("lunkeep-target", PROGRAMS.target));
    }
}

#[test]
fn fence_in_the_copy_of_a_read_only_lun_is_not_erased() {
    for (program, status) in [("cp ", RESERVATION_CONFLICT), ("rm ", 0)] {
        let folder = Folder::new();
        let state = ["--state", &folder.name("state")];
        for (before, after) in [(&[][..], &state[..]), (&state, &[])] {
            shell(&folder, "rm -rf a.vhdx* state");
            let target = serve(&folder, "a.vhdx,size=8M", before);
            register(&target, 3);
            target.stop();
            let target = serve(&folder, "a.vhdx,ro", after);
            reserve_on(&target);
            target.stop();
            follow_advice(&folder, after, program);
            assert_eq!(write_status(&serve(&folder, "a.vhdx", after)), status);
        }
    }
}

#[test]
fn unchanged_copy_of_a_read_only_lun_is_replaced() {
    let folder = Folder::new();
    let flags = ["--state", &folder.name("state")];
    let target = serve(&folder, "a.vhdx,size=8M", &[]);
    register(&target, 3);
    target.stop();
    serve(&folder, "a.vhdx,ro", &flags).stop();
    reserve(&folder, &[]);
    assert_eq!(write_status(&serve(&folder, "a.vhdx", &flags)), RESERVATION_CONFLICT);
}

#[test]
fn state_without_a_record_does_not_replace_the_intact_one() {
    let folder = reserve_after_copy();
    let flags = ["--state", &folder.name("state")];
    serve(&folder, "a.vhdx", &flags).stop();
    shell(&folder, &format!("rm copy/reservations.json; {RESTORE}"));
    follow_advice(&folder, &flags, "cp ");
    assert_eq!(write_status(&serve(&folder, "a.vhdx", &flags)), RESERVATION_CONFLICT);
}

/// Creates `a.vhdx` with a registration, and a read-only LUN's copy in `state` that also has a reservation.
fn reserve_in_readers_copy() -> Folder {
    let folder = Folder::new();
    let target = serve(&folder, "a.vhdx,size=8M", &[]);
    register(&target, 3);
    target.stop();
    let target = serve(&folder, "a.vhdx,ro", &["--state", &folder.name("state")]);
    reserve_on(&target);
    target.stop();
    folder
}

#[test]
fn readers_fence_is_kept_if_the_original_has_more_changes() {
    for loss in [":", "rm a.vhdx.lunkeep/revisions", "rm a.vhdx.lunkeep/revisions state/luns/*/revisions"] {
        let folder = reserve_in_readers_copy();
        let flags = ["--state", &folder.name("state")];
        let target = serve(&folder, "a.vhdx", &[]);
        (4..9).for_each(|key| register(&target, key));
        target.stop();
        shell(&folder, loss);
        follow_advice(&folder, &flags, "cp ");
        assert_eq!(write_status(&serve(&folder, "a.vhdx", &flags)), RESERVATION_CONFLICT, "{loss}");
    }
}

#[test]
fn state_move_does_not_erase_a_readers_fence() {
    let folder = reserve_in_readers_copy();
    let flags = ["--state", &folder.name("state")];
    let moved = run(&folder, "image state move a.vhdx.lunkeep a.vhdx --state state");
    assert!(moved.expect_failure().contains("other persistent reservations"));
    follow_advice(&folder, &flags, "cp ");
    assert_eq!(write_status(&serve(&folder, "a.vhdx", &flags)), RESERVATION_CONFLICT);
}

#[test]
fn fence_in_a_separate_reader_directory_is_kept() {
    let folder = Folder::new();
    let flags = ["--state", &folder.name("state")];
    serve(&folder, "a.vhdx,size=8M", &[]).stop();
    shell(&folder, "cp -a a.vhdx.lunkeep copy");
    serve(&folder, "a.vhdx", &flags).stop();
    shell(&folder, RESTORE);
    let target = serve(&folder, "a.vhdx,ro", &flags);
    reserve_on(&target);
    target.stop();
    shell(&folder, "test -d state/luns/reader-*");
    follow_advice(&folder, &flags, "cp ");
    assert_eq!(write_status(&serve(&folder, "a.vhdx", &flags)), RESERVATION_CONFLICT);
}

#[test]
fn restored_backup_refuses_records_of_its_original() {
    let folder = reserve_after_copy();
    let target = serve(&folder, "a.vhdx", &["--control", &folder.name("control")]);
    run(&folder, "backup create --socket control backups").expect_success();
    target.stop();
    shell(&folder, "rm -r a.vhdx*");
    for (is_served, is_replaced) in [(false, false), (true, false), (true, true)] {
        for files in ["reservations.json", "*"] {
            shell(&folder, "rm -rf restored");
            run(&folder, "backup restore backups --to restored").expect_success();
            if is_served {
                let target = serve(&folder, "restored/a.vhdx", &[]);
                if is_replaced {
                    change(&target, 1, REPLACE_LOST_RESERVATION, 0, 1);
                }
                target.stop();
            }
            shell(&folder, &format!("cp -a copy/{files} restored/a.vhdx.lunkeep"));
            assert!(refusal(&folder, "restored/a.vhdx", &[]).contains("outdated copy"));
        }
    }
}

/// Serves `disk` with `flags` for a backup, and restores that to `restored`.
fn restore_backup(folder: &Folder, disk: &str, flags: &[&str]) {
    let target = serve(folder, disk, &[flags, &["--control", &folder.name("control")]].concat());
    run(folder, "backup create --socket control backups").expect_success();
    target.stop();
    run(folder, "backup restore backups --to restored").expect_success();
}

#[test]
fn backup_through_a_reader_with_older_state_keeps_nodes_fenced() {
    for loss in ["cp a.vhdx plain; mv plain a.vhdx", "rm -r a.vhdx.lunkeep"] {
        let folder = Folder::new();
        let flags = ["--state", &folder.name("state")];
        serve(&folder, "a.vhdx,size=8M", &[]).stop();
        serve(&folder, "a.vhdx,ro", &flags).stop();
        reserve(&folder, &[]);
        shell(&folder, loss);
        restore_backup(&folder, "a.vhdx,ro", &flags);
        let target = serve(&folder, "restored/a.vhdx", &["--control", &folder.name("control")]);
        assert_ne!(write_status(&target), 0, "{loss}");
        target.wait_for_log("are lost");
        assert!(run(&folder, "ctl --socket control status").stdout.contains("reservations are lost"));
    }
}

#[test]
fn first_advice_for_a_copied_restore_keeps_nodes_fenced() {
    let folder = Folder::new();
    restore_backup(&folder, "a.vhdx,size=8M", &[]);
    shell(&folder, "cp -a restored/. .");
    follow_advice(&folder, &[], "lunkeep-target ");
    assert_ne!(write_status(&serve(&folder, "a.vhdx", &[])), 0);
}

#[test]
fn reservations_that_a_reader_has_replaced_are_not_erased() {
    let folder = Folder::new();
    let flags = ["--state", &folder.name("state")];
    restore_backup(&folder, "a.vhdx,size=8M", &[]);
    shell(&folder, "rm -r a.vhdx*; mv restored/a.vhdx* .");
    let target = serve(&folder, "a.vhdx,ro", &flags);
    change(&target, 1, REPLACE_LOST_RESERVATION, 0, 1);
    target.stop();
    follow_advice(&folder, &flags, "cp ");
    assert_eq!(write_status(&serve(&folder, "a.vhdx", &flags)), RESERVATION_CONFLICT);
}

#[test]
fn state_move_leaves_the_control_socket_in_place() {
    let folder = Folder::new();
    restore_backup(&folder, "a.vhdx,size=8M", &[]);
    let target = serve(&folder, "a.vhdx", &["--control", &folder.name("a.vhdx.lunkeep/control.sock")]);
    ctl(&target, &["lun", "remove", "0"]);
    shell(&folder, "mv restored/a.vhdx .");
    run(&folder, "image state move restored/a.vhdx.lunkeep a.vhdx").expect_success();
    ctl(&target, &["lun", "add", &folder.name("a.vhdx")]);
    assert_ne!(write_status(&target), 0);
}
