//! What users do with disks and their state, and the outcome of each. Every command that a refusal prints is run.

mod model;
mod workflow;

/// A stopped disk with a fence, whose state is beside it.
const LAB: &str = "mkdir lab; serve --disk lab/a.vhdx,size=8M; fence; stop;";
/// The same with a state directory.
const STATE: &str = "mkdir lab; serve --state state --disk lab/a.vhdx,size=8M; fence; stop;";
/// Three such disks, with their configuration and state directory in `lab`.
const FILE: &str =
    "mkdir lab; toml lab/lab.toml a.vhdx b.vhdx c.img; serve lab/lab.toml; fence 0; fence 1; fence 2; stop;";
const DEVICE: &str =
    "truncate -s 8M disk; attach disk; serve --state state --disk $LOOP,format=raw; fence; stop;";
const TGT: &str = "mkdir lab; truncate -s 8M lab/a; tgtd; lun 1 lab/a; fence; stop;";
const NONE: &str = "";

macro_rules! workflows {
    ($($(#[$tier:meta])* $name:ident: $setup:ident, $steps:expr;)*) => {$(
        #[test]
        $(#[$tier])*
        fn $name() {
            workflow::Workflow::run(&[$setup, $steps].concat());
        }
    )*};
}

/// Rule 1: one writer.
mod locks {
    use super::*;

    workflows! {
        second_server_is_refused: LAB,
            "serve --disk lab/a.vhdx; refused: serve --state other --disk lab/a.vhdx; said is in use; fenced";
        served_disk_is_not_reset: FILE,
            "serve --state lab/state --disk lab/c.img; refused: state reset lab/lab.toml; stop;
             serve lab/lab.toml; fenced 0; fenced 2";
        readers_need_no_state_directory: LAB,
            "serve --disk lab/a.vhdx,ro; identified; serve --disk lab/a.vhdx,ro; identified; serve --disk lab/a.vhdx,ro;
             identified; stop; serve --disk lab/a.vhdx; fenced";
        #[ignore = "system tier"]
        image_on_read_only_storage_keeps_its_identity: NONE,
            "tmpfs mnt; truncate -s 8M mnt/a.iso; mount -o remount,ro mnt; serve --disk mnt/a.iso,ro; identify;
             serve --disk mnt/a.iso,ro; identified; stop; rm -r run; serve --disk mnt/a.iso,ro; identified";
        readers_share_an_image: LAB,
            "serve --state one --disk lab/a.vhdx,ro; serve --state two --disk lab/a.vhdx,ro; stop;
             serve --disk lab/a.vhdx; fenced";
    }
}

/// Rule 2: believe the state at the disk's name.
mod believed {
    use super::*;

    workflows! {
        renamed_lab: FILE, "mv lab other; serve other/lab.toml; fenced 0; fenced 2";
        #[ignore = "system tier"]
        lab_on_another_file_system: FILE, "tmpfs mnt; mv lab mnt; serve mnt/lab/lab.toml; fenced 0; fenced 2";
        copy_for_each_job: LAB,
            "cp -a lab job; serve --disk job/a.vhdx; fenced; kill; rm -r job;
             cp -r lab job; serve --disk job/a.vhdx; fenced; stop; serve --disk lab/a.vhdx; fenced";
        copied_lab_leaves_its_original_untouched: FILE,
            "cp -a lab job; sums lab > before; serve job/lab.toml; fenced 0; fenced 2; stop;
             state reset job/lab.toml; serve job/lab.toml; new 0; new 2; stop;
             sums lab | cmp before; serve lab/lab.toml; fenced 1";
        copied_lab_leaves_the_state_of_absent_images: FILE,
            "cp -a lab job; mkdir away; mv lab/a.vhdx* away; sums lab > before; serve job/lab.toml; fenced; stop;
             sums lab | cmp before";
        copy_has_the_fences_of_its_time: NONE,
            "mkdir lab; toml lab/lab.toml a.vhdx; serve lab/lab.toml; fence; stop; cp -a lab job;
             state reset lab/lab.toml; serve lab/lab.toml; new; serve job/lab.toml; fenced";
        copy_that_shares_the_state_directory: STATE,
            "cp -a lab job; serve --state state --disk job/a.vhdx; fenced; stop; state reset job/a.vhdx --state state;
             serve --state state --disk lab/a.vhdx --disk job/a.vhdx; fenced 0; new 1";
        copy_does_not_inherit_from_an_earlier_job: STATE,
            "cp -a lab job; state reset job/a.vhdx; serve --state state --disk job/a.vhdx; new; stop; rm -r job;
             cp -a lab job; serve --state state --disk job/a.vhdx; fenced";
        kept_jobs_keep_their_own_fences: NONE,
            "mkdir lab; serve --state state --disk lab/a.vhdx,size=8M; stop;
             cp -a lab job; serve --state state --disk job/a.vhdx; fence; stop; mv job one;
             cp -a lab job; serve --state state --disk job/a.vhdx; fence; stop; mv job two;
             cp -a lab job; serve --state state --disk job/a.vhdx; stop; serve --state state --disk job/a.vhdx;
             serve --state state --disk one/a.vhdx; fenced; stop;
             rm -r job; mv two job; serve --state state --disk job/a.vhdx; fenced";
        copy_leaves_the_state_of_a_renamed_original: STATE,
            "cp -a lab one; cp -a lab two; mv lab template; serve --state own --disk one/a.vhdx; fenced; stop;
             serve --state state --disk two/a.vhdx; fenced; stop; rm -r one own;
             serve --state state --disk template/a.vhdx; fenced";
        #[ignore = "system tier"]
        name_is_free_after_a_move_to_another_file_system: STATE,
            "tmpfs mnt; mv lab/* mnt; serve --state state --disk mnt/a.vhdx; fenced; stop;
             serve --state state --disk mnt/a.vhdx --disk lab/a.vhdx,size=8M; fenced 0; new 1";
        copy_without_the_state_directory: STATE,
            "cp -a lab job; sums state > before; serve --disk job/a.vhdx; fenced; stop; sums state | cmp before";
        two_copies_run_with_a_warning: LAB,
            "cp -a lab one; cp -a lab two; serve --disk one/a.vhdx; serve --disk two/a.vhdx; fenced;
             logged same identity; back; serve --disk two/a.vhdx; fenced";
        two_unpacked_labs_run: LAB,
            "tar --xattrs -cf lab.tar lab; rm -r lab; mkdir one two; tar -xf lab.tar -C one; tar -xf lab.tar -C two;
             serve --disk one/lab/a.vhdx; serve --disk two/lab/a.vhdx; back; serve --disk two/lab/a.vhdx; fenced";
        rollback_of_the_whole_lab: FILE,
            "cp -a lab saved; serve lab/lab.toml; fence; stop; rm -r lab; cp -a saved lab; serve lab/lab.toml; fenced";
        replaced_image: STATE,
            "cp lab/a.vhdx saved; rm lab/a.vhdx; mv saved lab/a.vhdx; serve --state state --disk lab/a.vhdx; fenced";
        changed_state_directory: STATE,
            "serve --state other --disk lab/a.vhdx; fenced; stop; mv other third;
             serve --state third --disk lab/a.vhdx; fenced; stop; serve --disk lab/a.vhdx; fenced";
        swapped_names_cause_a_warning: FILE,
            "mv lab/a.vhdx x; mv lab/b.vhdx lab/a.vhdx; mv x lab/b.vhdx; serve lab/lab.toml; logged was last served as";
        deleted_state_directory: FILE, "rm -r lab/state; serve lab/lab.toml; fenced 0; fenced 2";
        image_keeps_its_fence_after_giving_its_state_away: LAB,
            "cp lab/a.vhdx b.vhdx; state move lab/a.vhdx.lunkeep b.vhdx; serve --disk lab/a.vhdx; fenced; stop;
             serve --disk b.vhdx; fenced";
        #[ignore = "system tier"]
        exchanged_devices_cause_a_warning: DEVICE,
            "ln -s $LOOP first; truncate -s 8M other; attach other; ln -s $LOOP volume;
             serve --state state --disk volume,format=raw; stop; ln -sf $(readlink first) volume;
             serve --state state --disk volume,format=raw; logged was last served with the state in";
        #[ignore = "system tier"]
        device_under_another_name: DEVICE, "ln -s $LOOP volume; serve --state state --disk volume,format=raw; fenced";
    }
}

/// Rule 2: two served disks do not share an identity.
mod twins {
    use super::*;

    workflows! {
        copied_lab_needs_one_command: FILE,
            "cp -r lab job; serve lab/lab.toml; reset: serve job/lab.toml; new 0; new 1; new 2; back; fenced 0; fenced 2";
        copy_that_has_been_served: LAB,
            "cp -a lab job; serve --disk job/a.vhdx; stop; serve --disk lab/a.vhdx; reset: serve --disk job/a.vhdx; new";
        copy_of_a_copy: LAB,
            "cp -a lab one; serve --disk one/a.vhdx; stop; cp -a one two; serve --disk one/a.vhdx;
             reset: serve --disk two/a.vhdx; new";
        original_waits_for_its_copy: LAB,
            "cp -a lab job; serve --disk job/a.vhdx; refused: serve --disk lab/a.vhdx; said has a copy; stop;
             serve --disk lab/a.vhdx; fenced";
        copy_after_its_original: LAB,
            "cp -a lab job; reset: serve --disk lab/a.vhdx --disk job/a.vhdx; fenced 0; new 1";
        copy_before_its_original: LAB,
            "cp -a lab job; reset: serve --disk job/a.vhdx --disk lab/a.vhdx; new 0; fenced 1";
        added_copy: LAB, "cp -a lab job; serve --disk lab/a.vhdx; reset: ctl lun add job/a.vhdx; fenced 0; new 1";
        reloaded_copy: FILE,
            "cp -a lab job; serve lab/lab.toml; toml lab/lab.toml a.vhdx b.vhdx c.img ../job/a.vhdx ../job/b.vhdx;
             reset: ctl reload; new 3; new 4; fenced 0";
        reset_keeps_the_sector_size: NONE,
            "mkdir lab; serve --disk lab/a.img,size=8M,block=4096; stop; cp -a lab job; state reset job/a.img;
             grep 4096 job/a.img.lunkeep/sector-size.json";
    }
}

/// Rule 2: new disks.
mod created {
    use super::*;

    workflows! {
        deleted_image_leaves_one_old_state: LAB,
            "rm lab/a.vhdx; serve --disk lab/a.vhdx,size=8M; new; fence; stop;
             rm lab/a.vhdx; serve --disk lab/a.vhdx,size=8M; new; test $(ls lab | wc -l) = 3";
        deleted_image_with_state_directory: STATE,
            "rm lab/a.vhdx; serve --state state --disk lab/a.vhdx,size=8M; new; stop;
             serve --state state --disk lab/a.vhdx; new";
        deleted_image_with_snapshots: LAB,
            "serve --disk lab/a.vhdx; ctl snapshot create one; stop; rm lab/a.vhdx; serve --disk lab/a.vhdx,size=8M; new;
             refused: ctl snapshot revert one --force; test -e lab/a.one.vhdx";
        deleted_clone: LAB,
            "serve --disk b.vhdx,from=lab/a.vhdx; new; fence; stop; rm b.vhdx; serve --disk b.vhdx,from=lab/a.vhdx; new";
        deleted_image_is_added_again: LAB,
            "serve --disk lab/a.vhdx; ctl lun remove 0; rm lab/a.vhdx; ctl lun add lab/a.vhdx,size=8M --number 0; new";
        deleted_state: LAB, "rm -r lab/a.vhdx.lunkeep; serve --disk lab/a.vhdx; logged its state is gone; new";
        image_copied_alone: LAB, "cp -a lab/a.vhdx b.vhdx; serve --disk lab/a.vhdx --disk b.vhdx; fenced 0; new 1";
        image_outlives_its_lab: LAB, "mv lab/a.vhdx .; rm -r lab; serve --disk a.vhdx; new";
        renamed_image_without_registrations: NONE,
            "serve --disk a.vhdx,size=8M; stop; mv a.vhdx b.vhdx; serve --disk b.vhdx; new";
        forgotten_name: LAB,
            "mv lab/a.vhdx b.vhdx; lunkeep-target image forget --name b.vhdx; serve --disk b.vhdx; new";
        #[ignore = "system tier"]
        device_whose_state_was_deleted: DEVICE, "rm -r state; serve --state other --disk $LOOP,format=raw; new";
    }
}

/// Rule 3: do not start afresh over a trace.
mod traces {
    use super::*;

    workflows! {
        renamed_image: LAB, "mv lab/a.vhdx b.vhdx; move: serve --disk b.vhdx; fenced";
        renamed_image_as_a_new_disk: LAB, "mv lab/a.vhdx b.vhdx; reset: serve --disk b.vhdx; new";
        renamed_images_need_one_command: FILE,
            "cd lab && mv a.vhdx x.vhdx && mv b.vhdx y.vhdx; toml lab/lab.toml x.vhdx y.vhdx c.img;
             move: serve lab/lab.toml; fenced 0; fenced 1; fenced 2";
        hard_link: STATE, "ln lab/a.vhdx b.vhdx; move: serve --state state --disk b.vhdx; fenced";
        #[ignore = "system tier"]
        image_moved_to_another_file_system: LAB, "tmpfs mnt; mv lab/a.vhdx mnt; move: serve --disk mnt/a.vhdx; fenced";
        image_renamed_with_its_directory: LAB,
            "mv lab job; mv job/a.vhdx job/b.vhdx; move: serve --disk job/b.vhdx; fenced";
        image_renamed_after_a_snapshot: LAB,
            "lunkeep-target image snapshot lab/a.vhdx; mv lab/a.vhdx lab/b.vhdx; move: serve --disk lab/b.vhdx; fenced";
        renamed_image_that_was_read: LAB,
            "mv lab/a.vhdx b.vhdx; serve --disk b.vhdx,ro; stop; move: serve --disk b.vhdx; fenced";
        renamed_image_after_a_new_disk_took_its_name: LAB,
            "mv lab/a.vhdx b.vhdx; serve --disk lab/a.vhdx,size=8M; new; stop;
             move: serve --disk lab/a.vhdx --disk b.vhdx; new 0; fenced 1";
        renamed_image_is_added: LAB,
            "mv lab/a.vhdx b.vhdx; serve --disk c.vhdx,size=8M; move: ctl lun add b.vhdx; fenced 1";
        #[ignore = "system tier"]
        unmounted_file_system: NONE,
            "ext4 mnt; mkdir mnt/lab; serve --disk mnt/a.vhdx,size=8M; fence; stop; umount mnt; rm -r run;
             refused: serve --disk mnt/a.vhdx,size=8M; said is not mounted; test ! -e mnt/a.vhdx;
             mount -o loop mnt.fs mnt; serve --disk mnt/a.vhdx,size=8M --disk mnt/lab/b.vhdx,size=8M; fenced 0; new 1";
                #[ignore = "system tier"] // It mounts.
        missing_bind_mount_from_the_same_file_system: NONE,
            "mkdir real mnt; mount --bind real mnt; serve --disk mnt/a.vhdx,size=8M; fence; stop; umount mnt;
             refused: serve --disk mnt/a.vhdx,size=8M; said is not mounted; test ! -e mnt/a.vhdx;
             bind real mnt; serve --disk mnt/a.vhdx,size=8M; fenced";
        #[ignore = "system tier"] // It mounts.
        restore_of_a_file_that_was_served_under_another_name: NONE,
            "mkdir inside; truncate -s 8M a.img; bind a.img inside/a.img;
             serve --state state --disk inside/a.img; fence;
             lunkeep-target backup create saved; stop; umount inside/a.img;
             lunkeep-target backup restore saved --in-place a.img --force; test ! -s inside/a.img;
             mount --bind a.img inside/a.img; serve --state state --disk inside/a.img; fenced";
        #[ignore = "system tier"] // It mounts.
        directory_that_was_mounted_on_itself: NONE,
            "mkdir mnt; mount --bind mnt mnt; serve --disk mnt/a.vhdx,size=8M; fence; stop; umount mnt;
             serve --disk mnt/a.vhdx,size=8M --disk mnt/b.vhdx,size=8M; fenced 0; new 1";
        #[ignore = "system tier"]
        file_system_that_is_given_up: NONE,
            "ext4 mnt; serve --state state --disk mnt/a.vhdx,size=8M; fence; stop; umount mnt; rm -r index;
             reset: serve --state state --disk mnt/a.vhdx,size=8M; new";
        #[ignore = "system tier"]
        unmounted_tmpfs: NONE,
            "tmpfs mnt; serve --disk mnt/a.vhdx,size=8M; fence; stop; umount mnt; serve --disk mnt/a.vhdx,size=8M; new";
        recreated_job: STATE, "rm -r lab; mkdir lab; serve --state state --disk lab/a.vhdx,size=8M; new";
        #[ignore = "system tier"]
        device_with_another_state_directory: DEVICE,
            "move: serve --state other --disk $LOOP,format=raw; fenced; stop; move: serve --state state --disk $LOOP,format=raw; fenced";
        #[ignore = "system tier"]
        device_is_reset_under_another_name: DEVICE,
            "ln -s $LOOP volume; state reset volume --state state; serve --state state --disk $LOOP,format=raw; new";
        #[ignore = "system tier"]
        device_that_has_given_its_state_away: DEVICE,
            "ln -s $LOOP first; cp disk copy; attach copy; state move state/luns/loop* $LOOP --state state;
             serve --state state --disk $LOOP,format=raw; fenced; stop; move: serve --state state --disk first,format=raw; fenced";
        #[ignore = "system tier"]
        device_as_a_new_disk: DEVICE, "reset: serve --state other --disk $LOOP,format=raw; new";
        #[ignore = "system tier"]
        renumbered_device: DEVICE, "attach disk; rm -r index; move: serve --state state --disk $LOOP,format=raw; fenced";
        #[ignore = "system tier"]
        device_with_unmounted_state: NONE,
            "truncate -s 8M disk; attach disk; tmpfs mnt; serve --state mnt/state --disk $LOOP,format=raw; fence; stop;
             umount mnt; refused: serve --state mnt/state --disk $LOOP,format=raw; said is not mounted;
             reset: serve --state mnt/state --disk $LOOP,format=raw; new";
        #[ignore = "system tier"]
        device_without_a_usable_index: NONE,
            "truncate -s 8M disk; attach disk; touch index; serve --state state --disk $LOOP,format=raw; fence;
             logged cannot record where its state is";
    }
}

/// State at the name that the user gave is never ignored.
mod links {
    use super::*;

    workflows! {
        #[ignore = "system tier"]
        image_moved_behind_a_link: LAB,
            "tmpfs mnt; cp lab/a.vhdx mnt; ln -sf ../mnt/a.vhdx lab; serve --disk lab/a.vhdx; fenced; stop;
             test ! -e lab/a.vhdx.lunkeep; serve --disk mnt/a.vhdx; fenced";
        chain_of_links: LAB, "cp lab/a.vhdx b.vhdx; ln -sf ../b.vhdx lab/a.vhdx; ln -s lab/a.vhdx c.vhdx; serve --disk c.vhdx; fenced";
        #[ignore = "system tier"]
        file_behind_the_link_is_served: LAB,
            "tmpfs mnt; mv lab/a.vhdx mnt; ln -s ../mnt/a.vhdx lab; move: serve --disk mnt/a.vhdx; fenced; stop;
             serve --disk lab/a.vhdx; fenced";
        state_was_copied_too: LAB, "mkdir new; cp -a lab/* new; ln -sf ../new/a.vhdx lab; serve --disk lab/a.vhdx; fenced";
        file_has_other_state: LAB,
            "cp lab/a.vhdx b.vhdx; serve --disk b.vhdx; new; stop; ln -sf ../b.vhdx lab/a.vhdx; move: serve --disk lab/a.vhdx; fenced";
        file_with_other_state_is_reset: LAB,
            "cp lab/a.vhdx b.vhdx; serve --disk b.vhdx; stop; ln -sf ../b.vhdx lab/a.vhdx; reset: serve --disk lab/a.vhdx; new";
        link_under_tgtd: TGT, "cp -a lab/a b; ln -sf ../b lab/a; tgtd; lun 1 lab/a; fenced; state reset --tgtd lab/a; new";
    }
}

/// Images without a durable place beside them.
mod elsewhere {
    use super::*;

    /// The image is writable as `box/a.img`, but its directory is out of sight.
    const MOUNTED: &str = "truncate -s 8M a.img; mkdir box; bind a.img box/a.img;";
    /// The image is writable, and no file can be created beside it.
    const IMMUTABLE: &str = "ext4 mnt; truncate -s 8M mnt/a.img; chattr +i mnt; serve --state state --disk mnt/a.img; fence; stop; chattr -i mnt;";

    workflows! {
        #[ignore = "system tier"]
        mounted_file_needs_a_state_directory: MOUNTED,
            "refused: serve --disk box/a.img; said mounted without its directory; serve --state state --disk box/a.img; fence;
             stop; rm -rf box/a.img.lunkeep; serve --state state --disk box/a.img; fenced";
        #[ignore = "system tier"]
        mounted_file_is_read_without_one: MOUNTED,
            "serve --disk box/a.img,ro; identify; stop; rm -r run; serve --disk box/a.img,ro; identified";
        #[ignore = "system tier"]
        state_of_a_mounted_file_was_not_durable: MOUNTED,
            "serve --state state --disk box/a.img; fence; stop; rm -r state index; reset: serve --state state --disk box/a.img; new";
        #[ignore = "system tier"]
        retired_state_is_not_offered: MOUNTED,
            "serve --state state --disk box/a.img; fence; stop; umount box/a.img; mv a.img box; serve --state state --disk box/a.img;
             fenced; stop; mv box host; mkdir box; bind host/a.img box/a.img; refused: serve --state state --disk box/a.img;
             said out of reach";
        #[ignore = "system tier"]
        image_takes_the_name_of_a_deleted_one: NONE,
            "ext4 mnt; truncate -s 8M mnt/a.img mnt/b.img; chattr +i mnt; serve --state state --disk mnt/a.img --disk mnt/b.img;
             fence 1; stop; chattr -i mnt; mv mnt/b.img mnt/a.img; chattr +i mnt; move: serve --state state --disk mnt/a.img; fenced";
        #[ignore = "system tier"]
        directory_becomes_writable: IMMUTABLE,
            "serve --state state --disk mnt/a.img; fenced; stop; rm -r state; serve --disk mnt/a.img; fenced";
        #[ignore = "system tier"]
        directory_becomes_writable_and_the_flag_is_dropped: IMMUTABLE, "move: serve --disk mnt/a.img; fenced";
        #[ignore = "system tier"]
        state_directory_is_out_of_sight: IMMUTABLE,
            "rm -r index; refused: serve --disk mnt/a.img; said Give that --state; refused: convert mnt/a.img b.vhdx;
             serve --state state --disk mnt/a.img; fenced";
        #[ignore = "system tier"]
        state_directory_is_given_again: IMMUTABLE,
            "rm -r index; lunkeep-target image forget --name mnt/a.img; serve --disk mnt/a.img; stop;
             move: serve --state state --disk mnt/a.img; fenced";
        #[ignore = "system tier"]
        directory_is_not_writable: NONE,
            "ext4 mnt; truncate -s 8M mnt/a.img; chattr +i mnt; refused: serve --disk mnt/a.img; said with --state";
        #[ignore = "system tier"]
        directory_becomes_unwritable: NONE,
            "ext4 mnt; serve --disk mnt/a.img,size=8M; fence; stop; chattr +i mnt; serve --state state --disk mnt/a.img; fenced";
        #[ignore = "system tier"]
        missing_image: IMMUTABLE, "mv mnt/a.img b.img; reset: serve --state state --disk mnt/a.img,size=8M; new";
    }
}

/// A converted disk is a copy.
mod converted {
    use super::*;

    workflows! {
        both_disks_are_fenced: LAB,
            "convert lab/a.vhdx b.img; serve --disk b.img; fenced; refused: serve --disk lab/a.vhdx; said has a copy; stop;
             serve --disk lab/a.vhdx; fenced";
        new_disk: LAB, "convert lab/a.vhdx b.img; convert --force --new-disk lab/a.vhdx b.img; serve --disk lab/a.vhdx; serve --disk b.img; new";
        disk_without_registrations: NONE,
            "serve --disk a.img,size=8M; stop; convert a.img b.vhdx; test ! -e b.vhdx.lunkeep; serve --disk a.img --disk b.vhdx";
        state_can_still_be_moved: LAB,
            "convert lab/a.vhdx b.img; state move lab/a.vhdx.lunkeep b.img; test ! -e old-*;
             state move lab/a.vhdx.lunkeep b.img; serve --disk b.img; fenced";
        output_replaces_the_input: LAB, "convert lab/a.vhdx b.vhdx; mv b.vhdx lab/a.vhdx; serve --disk lab/a.vhdx; fenced";
        later_fences_of_the_output_stay: LAB,
            "convert lab/a.vhdx b.img; convert --force lab/a.vhdx b.img; state reset b.img; serve --disk b.img; fence; stop;
             reset: convert --force lab/a.vhdx b.img; serve --disk b.img; fenced";
        output_is_renamed: LAB, "convert lab/a.vhdx b.img; mv b.img c.img; move: serve --disk c.img; fenced";
        input_was_renamed: LAB, "mv lab/a.vhdx b.vhdx; convert b.vhdx c.img; serve --disk c.img; fenced";
        #[ignore = "system tier"]
        device: DEVICE, "convert -f raw $LOOP b.vhdx; serve --disk b.vhdx; fenced";
        #[ignore = "system tier"]
        device_of_another_user: DEVICE, "rm -r index; convert -f raw --state state $LOOP b.vhdx; serve --disk b.vhdx; fenced";
    }
}

/// A served LUN opens no image for writing whose fence it would not enforce.
mod media {
    use super::*;

    workflows! {
        fenced_disk_is_inserted_only_read_only: LAB,
            "serve --disk b.vhdx,size=8M,removable; ctl lun eject 0; refused: ctl lun insert 0 lab/a.vhdx;
             said --read-only; ctl lun insert 0 lab/a.vhdx --read-only; ctl lun eject 0;
             reset: ctl lun insert 0 lab/a.vhdx; new";
        fenced_file_does_not_become_writable_as_a_medium: LAB,
            "serve --disk b.vhdx,size=8M,removable; ctl lun eject 0; mv lab/a.vhdx c.vhdx;
             refused: ctl lun insert 0 c.vhdx; said has persistent reservations";
        own_disk_keeps_its_fence: LAB,
            "lunkeep-target image create --size 8M b.vhdx; serve --disk b.vhdx; ctl lun add lab/a.vhdx,removable;
             ctl lun update 1 ro; ctl lun update 1 ro=false; ctl lun reopen 1 --force; ctl lun eject 1;
             ctl lun insert 1 lab/a.vhdx; fenced 1";
        replacement_continues_the_lun: LAB,
            "cp lab/a.vhdx saved; serve --disk lab/a.vhdx; mv lab/a.vhdx old; mv saved lab/a.vhdx;
             ctl lun reopen 0 --force; fenced; kill; serve --disk lab/a.vhdx; fenced";
    }
}

mod tgtd {
    use super::*;

    workflows! {
        restart: TGT, "tgtd; lun 1 lab/a; said keeps its persistent reservations; fenced; follow; new";
        recreated_job: TGT, "rm -r lab; mkdir lab; echo data > lab/a; truncate -s 8M lab/a; tgtd; lun 1 lab/a; new";
        new_file_of_zeros: TGT, "truncate -s 8M b; mv b lab/a; tgtd; lun 1 lab/a; new";
        copied_lab_with_a_disk_of_zeros: TGT,
            "truncate -s 0 lab/a; truncate -s 8M lab/a; tar -cf lab.tar lab; cp -r lab job; rm -r lab; tar -xf lab.tar;
             tgtd; lun 1 lab/a; said keeps its persistent reservations; lun 2 job/a; said keeps its persistent reservations";
        disk_of_zeros_is_unpacked_or_moved: TGT,
            "truncate -s 0 lab/a; truncate -s 8M lab/a; tar -cf lab.tar lab; tar -xf lab.tar;
             tgtd; lun 1 lab/a; said keeps its persistent reservations; stop;
             mkdir big; cp lab/a big; ln -sf ../big/a lab; tgtd; lun 1 lab/a; said keeps its persistent reservations";
        another_disk_takes_the_number: TGT, "cp lab/a b; tgtd; lun 1 b; new";
        swapped_numbers: TGT,
            "truncate -s 8M b; tgtd; lun 2 b; fence 2; stop; tgtd; lun 1 b; lun 2 lab/a; fenced 1; fenced 2";
        copy_beside_its_original: TGT, "cp -a lab job; tgtd; lun 1 lab/a; lun 2 job/a; fenced 1; fenced 2";
        renamed_file: TGT, "mv lab/a b; tgtd; move: lun 1 b; fenced";
        #[ignore = "system tier"]
        device_from_serve: DEVICE, "tgtd; move: lun 1 $LOOP; fenced; stop; tgtd; lun 1 $LOOP; follow; new";
        #[ignore = "system tier"]
        device_that_is_not_served: NONE,
            "truncate -s 8M disk; attach disk; tgtd; lun 1 $LOOP; fence; stop; tgtd; state reset --tgtd $LOOP; lun 1 $LOOP; new";
        #[ignore = "system tier"]
        no_state_directory: TGT,
            "truncate -s 8M disk; attach disk; tgtd LUNKEEP_TGTD_STATE=disk/none; lun 1 lab/a; fenced;
             refused: lun 2 $LOOP; said no durable place; lun 2 $LOOP --params readonly=1";
    }
}

mod users {
    use super::*;

    workflows! {
        #[ignore = "system tier"]
        permission_error_names_the_owner: NONE,
            "root; chmod 755 .; cp -L bin/lunkeep-target .; serve --disk a.vhdx,size=8M; stop; chown 1000 a.vhdx;
             refused: setpriv --reuid 1000 ./lunkeep-target serve --check --disk a.vhdx; said a.vhdx.lunkeep belongs to root;
             said `chown -R 1000 /";
        #[ignore = "system tier"]
        root_leaves_state_to_its_owner: FILE,
            "root; mv lab/a.vhdx lab/x.vhdx; chown -R 1000 lab; state move lab/a.vhdx.lunkeep lab/x.vhdx --state lab/state;
             state reset lab/b.vhdx --state lab/state; test -z \"$(find lab -user root -not -name 'old-*')\"";
        #[ignore = "system tier"] // It needs root.
        root_leaves_the_snapshot_catalog_to_its_owner: LAB,
            "root; chown -R 1000 lab; lunkeep-target image snapshot lab/a.vhdx;
             test $(stat -c %u lab/a.vhdx.lunkeep-snapshots) = 1000";
    }
}
