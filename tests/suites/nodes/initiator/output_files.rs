//! `copy` and `read` replace a file only when they succeed.

use std::fs::{self, File, Permissions};
use std::io::Read as _;
use std::os::unix::fs::{FileExt as _, MetadataExt as _, PermissionsExt as _, chown, symlink};
use std::process::{Command, Stdio};

use lunkeep_tests::content::assert_same;
use lunkeep_tests::mount::Mount;
use lunkeep_tests::process::{Daemon, Outcome, TIMEOUT, run, wait_until};
use lunkeep_tests::programs;
use lunkeep_tests::target::{Folder, Target};
use rustix::fs::{FlockOperation, fcntl_lock};
use rustix::process::Signal;

const PREVIOUS: &[u8] = b"the previous file";

struct Setup {
    folder: Folder,
    /// Holds only the output files.
    out: Folder,
    target: Target,
}

impl Setup {
    /// Serves `mebibytes`, with data at the start of each.
    fn new(mebibytes: u64) -> Self {
        let folder = Folder::new();
        let disk = File::create(folder.file("disk.raw")).unwrap();
        disk.set_len(mebibytes << 20).unwrap();
        (0..mebibytes).for_each(|at| disk.write_all_at(&(at + 1).to_be_bytes(), at << 20).unwrap());
        let target = Target::serve(programs!(), ["--allow-faults", "--disk", &folder.name("disk.raw")]);
        let out = Folder::new();
        out.write("saved", PREVIOUS);
        Self { folder, out, target }
    }

    /// Runs `line` in a shell, with the LUN and the state directory after the subcommand.
    fn command(&self, line: &str) -> Command {
        let (subcommand, rest) = line.split_once(' ').unwrap();
        let mut command = Command::new("sh");
        command.args(["-c", &format!("exec \"$0\" {subcommand} \"$1\" --state \"$2\" {rest}")]);
        command.arg(programs!().initiator).arg(self.target.url(0)).arg(self.folder.file("state"));
        command.current_dir(self.out.path());
        command
    }

    fn run(&self, line: &str) -> Outcome {
        run(&mut self.command(line), TIMEOUT)
    }

    fn fault(&self, line: &str) -> serde_json::Value {
        programs!().ctl(&self.target, &["fault"].into_iter().chain(line.split(' ')).collect::<Vec<_>>())
    }

    #[track_caller]
    fn assert_files(&self, names: &[&str]) {
        let mut found: Vec<_> =
            fs::read_dir(self.out.path()).unwrap().map(|it| it.unwrap().file_name()).collect();
        found.sort();
        assert_eq!(found, names);
    }

    #[track_caller]
    fn assert_unchanged(&self) {
        assert!(fs::read(self.out.file("saved")).unwrap() == PREVIOUS, "the previous file was changed");
    }

    #[track_caller]
    fn assert_saved(&self, name: &str) {
        assert_same(&self.folder.file("disk.raw"), &self.out.file(name));
    }
}

#[test]
fn failure_leaves_the_previous_file_and_no_other() {
    let setup = Setup::new(8);
    setup.fault("error 3/11/00 --operation read --blocks 12288");
    for command in ["copy", "read -o", "copy --resume checkpoint"] {
        for name in ["saved", "new"] {
            setup.run(&format!("{command} {name}")).expect_failure();
            setup.assert_unchanged();
            setup.assert_files(&["saved"]);
        }
    }
    setup.run("copy saved --offset 6M --length 512 --to-offset 1M").expect_failure();
    setup.assert_unchanged();
}

#[test]
fn signal_leaves_the_previous_file() {
    for (line, signal) in [("copy saved", Signal::INT), ("read -o saved", Signal::KILL)] {
        let setup = Setup::new(8);
        setup.fault("drop --operation read --blocks 12288");
        let mut running = Daemon::start(&mut setup.command(line));
        wait_until("a read hangs", || setup.fault("list")["faults"][0]["met"].as_u64() > Some(0));
        running.signal(signal);
        assert!(!running.wait(TIMEOUT).unwrap().success());
        setup.assert_unchanged();
    }
}

#[test]
fn replacement_keeps_links_permissions_and_owner() {
    let setup = Setup::new(2);
    let saved = setup.out.file("saved");
    symlink("saved", setup.out.file("link")).unwrap();
    symlink("new", setup.out.file("dangling")).unwrap();
    fs::set_permissions(&saved, Permissions::from_mode(0o640)).unwrap();
    // Only root can give a file away.
    drop(chown(&saved, Some(1234), Some(5678)));
    let attributes = || saved.metadata().map(|it| (it.mode(), it.uid(), it.gid())).unwrap();
    let before = attributes();
    for command in ["copy", "read -o"] {
        fs::write(&saved, PREVIOUS).unwrap();
        for (link, file) in [("link", "saved"), ("dangling", "new")] {
            setup.run(&format!("{command} {link}")).expect_success();
            assert!(setup.out.file(link).is_symlink());
            setup.assert_saved(file);
        }
        assert_eq!(attributes(), before);
        setup.assert_files(&["dangling", "link", "new", "saved"]);
    }
}

#[test]
fn devices_pipes_and_descriptors_are_written_directly() {
    let setup = Setup::new(2);
    setup.run("read -o /dev/null").expect_success();
    setup.run("read -o /dev/full").expect_failure();
    setup.run("read -o /dev/stdout | cat >piped").expect_success();
    setup.assert_saved("piped");
    assert!(setup.run("copy /dev/null").expect_failure().contains("use `read -o`"));
    let inode = || setup.out.file("saved").metadata().unwrap().ino();
    let before = inode();
    for command in ["copy", "read -o"] {
        setup.run(&format!("{command} /dev/stdout >saved")).expect_success();
        setup.assert_saved("saved");
        assert_eq!(inode(), before);
    }
}

#[test]
fn file_with_a_byte_range_lock_is_not_replaced() {
    let setup = Setup::new(2);
    let user = File::open(setup.out.file("saved")).unwrap();
    fcntl_lock(&user, FlockOperation::LockShared).unwrap();
    for line in ["copy saved", "read -o saved"] {
        assert!(setup.run(line).expect_failure().contains("another program uses this file"));
    }
    setup.assert_unchanged();
}

#[test]
fn resumed_copy_replaces_the_file_when_it_is_complete() {
    let setup = Setup::new(66);
    // After the first checkpoint, at 64 MiB.
    setup.fault("error 3/11/00 --operation read --blocks 133120");
    let line = "copy saved --resume checkpoint --json";
    for _ in 0..2 {
        setup.run(line).expect_failure();
        setup.assert_unchanged();
        setup.assert_files(&["checkpoint", "saved", "saved.lunkeep-partial"]);
    }
    setup.fault("remove");
    let report: serde_json::Value = serde_json::from_str(&setup.run(line).expect_success()).unwrap();
    assert_eq!(report["resumed_at"], 64 << 20);
    setup.assert_saved("saved");
    setup.assert_files(&["saved"]);
}

#[test]
fn resumed_copy_follows_a_source_that_has_changed_unless_told_otherwise() {
    for (option, first_byte) in [("", 7), ("--assume-unchanged", 0)] {
        let setup = Setup::new(66);
        setup.fault("error 3/11/00 --operation read --blocks 133120");
        setup.run("copy saved --resume checkpoint").expect_failure();
        setup.fault("remove");
        setup.run(&format!("write -i {}", setup.folder.write("new", [7; 512]).display())).expect_success();
        let resumed = setup.run(&format!("copy saved --resume checkpoint {option}"));
        assert!(resumed.success() && resumed.stderr.contains("resuming at byte 67108864"), "{resumed}");
        assert_eq!(fs::read(setup.out.file("saved")).unwrap()[0], first_byte);
        if option.is_empty() {
            setup.assert_saved("saved");
        }
    }
}

#[test]
#[ignore = "system tier"]
fn full_file_system_is_reported_with_the_state_of_the_file() {
    let setup = Setup::new(2);
    let Some(small) = Mount::new(setup.folder.file("small"), &["-t", "tmpfs", "-o", "size=4k", "none"])
    else {
        return;
    };
    let saved = small.name("saved");
    fs::write(&saved, PREVIOUS).unwrap();
    let error = setup.run(&format!("copy {saved}")).expect_failure();
    assert!(error.contains(&format!("{saved} is unchanged")), "{error}");
    assert!(error.contains("Free space") && !error.contains("partly"), "{error}");
    assert_eq!(fs::read(&saved).unwrap(), PREVIOUS);
    let error = setup.run(&format!("copy {saved} --to-offset 0")).expect_failure();
    assert!(error.contains(&format!("{saved} may have only part")), "{error}");
}

#[test]
fn command_that_loses_its_target_says_to_run_it_again() {
    for line in ["write -i saved", "copy --to 0 --length 512 --to-offset 1M --offload never"] {
        let setup = Setup::new(2);
        setup.out.write("saved", [7; 512]);
        setup.fault("drop --operation flush");
        let mut command = setup.command(&format!("{line} --path-timeout 1"));
        let running = std::thread::spawn(move || run(&mut command, TIMEOUT));
        wait_until("the flush hangs", || setup.fault("list")["faults"][0]["met"].as_u64() > Some(0));
        setup.target.kill();
        let error = running.join().unwrap().expect_failure();
        assert!(error.contains("run the command again"), "{error}");
    }
}

#[test]
fn transfer_fails_if_the_lun_is_reverted_meanwhile() {
    let folder = Folder::new();
    let target = Target::serve(programs!(), ["--disk", &format!("{},size=256M", folder.name("disk.vhdx"))]);
    programs!().ctl(&target, &["snapshot", "create", "empty"]);
    let mut command = Command::new(programs!().initiator);
    command.args(["read", &target.url(0), "-o", "-", "--state", &folder.name("state")]);
    let mut reader = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    reader.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
    programs!().ctl(&target, &["snapshot", "revert", "empty"]);
    std::io::copy(reader.stdout.as_mut().unwrap(), &mut std::io::sink()).unwrap();
    let output = reader.wait_with_output().unwrap();
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.code() == Some(6) && error.contains("reverted or replaced"), "{error}");
}

#[test]
fn resumed_copy_restores_what_its_destination_has_lost() {
    let setup = Setup::new(66);
    setup.run("copy saved").expect_success();
    let mut copy = Command::new(programs!().initiator);
    copy.args([
        "copy",
        "saved",
        &setup.target.url(0),
        "--resume",
        "checkpoint",
        "--state",
        &setup.folder.name("state"),
    ]);
    copy.current_dir(setup.out.path());
    setup.fault("error 3/0c/00 --operation write --blocks 133120");
    run(&mut copy, TIMEOUT).expect_failure();
    setup.fault("remove");
    setup.run(&format!("write -i {}", setup.folder.write("new", [7; 512]).display())).expect_success();
    let resumed = run(&mut copy, TIMEOUT);
    assert!(resumed.success() && resumed.stderr.contains("resuming at byte 67108864"), "{resumed}");
    setup.assert_saved("saved");
}
