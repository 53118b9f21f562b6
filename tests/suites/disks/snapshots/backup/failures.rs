//! Killed commands, full disks and damaged backups.

use lunkeep_tests::mount::Mount;

use super::*;

/// The system calls at which the tests interrupt a `backup` command, in strace's syntax.
const STEPS: [&str; 5] = ["/^rename", "/^unlink", "connect", "fsync", "fdatasync"];

/// Runs `backup LINE` under strace, which sends `signal` when the system call `call` is entered for the `nth` time.
fn traced(folder: &Folder, line: &str, (call, nth): (&str, usize), signal: &str) -> Command {
    let mut command = foreign::command("strace");
    command.args(["-o", "strace.log", "-e", &format!("trace={call}")]);
    command.args(["-e", &format!("inject={call}:signal={signal}:when={nth}"), PROGRAMS.target, "backup"]);
    command.args(line.split(' ')).current_dir(folder.path());
    command
}

/// For each tested system call, runs `attempt((call, n))` for n = 1, 2, and so on, until it returns true.
/// `attempt` injects a kill at the nth call, and returns true if the command finished before that call.
pub(super) fn at_each_step(mut attempt: impl FnMut((&str, usize)) -> bool) {
    for call in if report::long_tier() { &STEPS[..] } else { &STEPS[..1] } {
        let kills = (1..200).position(|nth| attempt((call, nth))).unwrap();
        println!("{kills} kills at {call}");
        assert!(kills > 0 || *call != STEPS[0]);
    }
}

pub(super) fn succeeds(folder: &Folder, line: &str, step: (&str, usize)) -> bool {
    let outcome = process::run(&mut traced(folder, line, step, "KILL"), TIMEOUT);
    assert!(matches!(outcome.code(), None | Some(0 | 137)), "{outcome}");
    outcome.success()
}

#[test]
#[ignore = "system tier"]
fn killed_backup_create_leaves_backups_and_lun_intact() {
    if !foreign::available(&["strace"]) {
        return;
    }
    let folder = Folder::new();
    let (target, mut model) = (serve(&folder, &["a.vhdx,size=4M", "b.vhd,size=4M"]), Model::new(0, 4));
    create(&folder, &target, "dir");
    let (line, mut round) = (format!("create dir --socket {}", target.socket()), 0);
    at_each_step(|step| {
        round += 1;
        model.write(&target, usize::from(round) * 4, 8, round);
        let before = numbers(&folder, "dir");
        let ended = succeeds(&folder, &line, step);
        let after = numbers(&folder, "dir");
        assert!(after.starts_with(&before), "{step:?}");
        if let Some(number) = after.get(before.len()) {
            model.assert_in(&folder, &format!("dir/{number}-a.vhdx"));
        }
        ended
    });
    assert_eq!(modes(&create(&folder, &target, "dir")), ["incremental"; 2]);
    backup(&folder, "verify dir");
    let images = names(&folder.file("dir")).into_iter().filter(|name| name.contains(".vhdx"));
    assert_eq!(images.count(), 2 * numbers(&folder, "dir").len());
    model.assert_served(&target);
    target.stop();
}

#[test]
#[ignore = "system tier"]
fn killing_prune_or_restore_leaves_consistent_files() {
    if !foreign::available(&["strace"]) {
        return;
    }
    let folder = Folder::new();
    let (target, mut model) = (serve(&folder, &["a.vhdx,size=4M"]), Model::new(0, 4));
    for round in 1..=3 {
        model.write(&target, usize::from(round) * 4, 8, round);
        create(&folder, &target, "all");
    }
    target.stop();
    at_each_step(|step| {
        folder.shell("rm -rf dir; cp -a all dir");
        let ended = succeeds(&folder, "prune dir --keep 2", step);
        backup(&folder, "verify dir");
        backup(&folder, "prune dir --keep 2");
        assert_eq!(numbers(&folder, "dir"), [2, 3]);
        backup(&folder, "verify dir");
        model.assert_in(&folder, "dir/3-a.vhdx");
        ended
    });
    at_each_step(|step| {
        folder.shell("rm -rf new");
        let ended = succeeds(&folder, "restore dir --to new", step);
        let has = |name: &str| folder.file("new").join(name).exists();
        assert!(has("a.vhdx") || !has("lab.toml"), "{step:?}");
        assert!(has("a.vhdx.lunkeep/identity.json") || !has("a.vhdx"), "{step:?}");
        ended
    });
}

#[test]
fn killing_server_during_backup_loses_no_data() {
    let (folder, mut random) = (Folder::new(), Random::new(random::seed("server_is_killed")));
    let disks = ["a.vhdx,size=4M", "b.vhd,size=4M"];
    let (mut target, mut models) = (serve(&folder, &disks), [Model::new(0, 4), Model::new(1, 4)]);
    let began = std::time::Instant::now();
    create(&folder, &target, "dir");
    let span = began.elapsed();
    for round in 1..=if report::long_tier() { 40 } else { 2 } {
        models.iter_mut().for_each(|model| model.write(&target, usize::from(round) * 4, 8, round));
        let line = format!("backup create dir --socket {}", target.socket());
        std::thread::scope(|scope| {
            scope.spawn(|| PROGRAMS.target_in(&folder, &line));
            std::thread::sleep(span * u32::try_from(random.below(200)).unwrap() / 100);
            target.kill();
        });
        target = serve(&folder, &disks);
        models.iter().for_each(|model| model.assert_served(&target));
    }
    let created = create(&folder, &target, "dir");
    assert!(!modes(&created).contains(&"full"), "{created}");
    backup(&folder, "verify dir");
    let copy = serve_copy(&folder, "dir");
    models.iter().for_each(|model| model.assert_served(&copy));
    copy.stop();
    target.stop();
}

#[test]
#[ignore = "system tier"]
fn running_out_of_space_leaves_backups_and_lun_intact() {
    let folder = Folder::new();
    let Some(host) = Mount::tmpfs(&folder, "49M") else { return };
    let (target, mut model) = (serve(&folder, &["a.vhdx,size=32M"]), Model::new(0, 32));
    model.write(&target, 0, 16 << 10, 1);
    create(&folder, &target, "tmpfs/dir");
    create(&folder, &target, "tmpfs/dir --full");
    // The next backup would just fit, but must be refused because it would leave no room for other files.
    model.write(&target, 0, 16 << 10, 2);
    let before = names(&folder.file("tmpfs/dir"));
    assert_fails(&try_create(&folder, &target, "tmpfs/dir"), "`backup prune`");
    assert!(fs::write(host.name("filler"), vec![1; 64 << 20]).is_err());
    assert_fails(&try_create(&folder, &target, "tmpfs/dir"), "space");
    assert_eq!(names(&folder.file("tmpfs/dir")), before);
    backup(&folder, "verify tmpfs/dir");
    assert_fails(
        &PROGRAMS.target_in(&folder, "backup restore tmpfs/dir --to tmpfs/new --new-identities"),
        "pace",
    );
    assert_eq!(names(&folder.file("tmpfs/new")), [""; 0]);

    backup(&folder, "prune tmpfs/dir --keep 1");
    fs::remove_file(host.name("filler")).unwrap();
    assert_eq!(modes(&create(&folder, &target, "tmpfs/dir")), ["incremental"]);
    model.assert_in(&folder, "tmpfs/dir/3-a.vhdx");
    model.assert_served(&target);
    target.stop();
}

/// Flips one bit and preserves the modification time, to simulate media corruption.
pub(super) fn flip(path: &Path, at: u64) {
    let (file, mut byte) = (fs::File::options().read(true).write(true).open(path).unwrap(), [0]);
    let time = file.metadata().unwrap().modified().unwrap();
    file.read_exact_at(&mut byte, at).unwrap();
    file.write_all_at(&[byte[0] ^ 1], at).unwrap();
    file.set_modified(time).unwrap();
}

#[test]
fn verify_finds_a_flipped_byte() {
    let (folder, mut random) = (Folder::new(), Random::new(random::seed("flipped_byte")));
    let (target, mut model) = (serve(&folder, &["a.vhdx,size=4M"]), Model::new(0, 4));
    for round in 1..=2 {
        model.write(&target, usize::from(round) * 4, 8, round);
        create(&folder, &target, "dir");
    }
    target.stop();
    for name in ["1-a.vhdx", "2-a.vhdx", "backup-1.json", "backup-2.json", "lunkeep-backups.json"] {
        let path = folder.file("dir").join(name);
        let len = path.metadata().unwrap().len();
        let mut places = vec![0, len - 1];
        if name.ends_with(".json") {
            places.push(fs::read_to_string(&path).unwrap().find(",\"sha256").unwrap() as u64 - 1);
            places.extend((0..len).filter(|_| report::long_tier()));
        } else {
            // Also corrupt a VHDX header, the log, the BAT and the first data block.
            places.extend([(64 << 10) + 100, MIB + 5, 3 * MIB, 4 * MIB + 8192]);
        }
        places.extend((0..if report::long_tier() { 100 } else { 2 }).map(|_| random.below(len)));
        for at in places {
            flip(&path, at);
            let outcome = PROGRAMS.target_in(&folder, "backup verify dir --backup 2");
            assert!(
                outcome.code() == Some(1) && outcome.stdout.contains(name),
                "byte {at} of {name}: {outcome}"
            );
            flip(&path, at);
        }
    }
    assert_eq!(backup(&folder, "verify dir")["intact"], true);
}

#[test]
fn unopenable_backup_is_reported_as_unchecked_not_damaged() {
    let folder = Folder::new();
    let target = serve(&folder, &["a.vhdx,size=4M"]);
    create(&folder, &target, "dir");
    create(&folder, &target, "dir --full");
    // Make the image unopenable by locking it, because removing its permissions would not stop root.
    let image = fs::File::options().write(true).open(folder.file("dir/2-a.vhdx")).unwrap();
    rustix::fs::fcntl_lock(&image, rustix::fs::FlockOperation::NonBlockingLockExclusive).unwrap();
    let error = PROGRAMS.target_in(&folder, "backup prune dir --keep 1").expect_failure();
    assert!(error.contains("could not be made") && !error.contains("--remove"), "{error}");
    let verified = PROGRAMS.target_in(&folder, "backup verify dir");
    assert_fails(&verified, "could not be checked");
    assert!(verified.stdout.starts_with("Backup 1: intact\nBackup 2: NOT CHECKED"), "{verified}");
    drop(image);
    assert_eq!(backup(&folder, "verify dir")["intact"], true);
}

#[test]
fn damaged_backup_is_not_used_as_base() {
    let folder = Folder::new();
    let (target, mut model) = (serve(&folder, &["a.vhdx,size=4M"]), Model::new(0, 4));
    model.write(&target, 0, 8, 1);
    create(&folder, &target, "dir");
    create(&folder, &target, "dir --full");
    create(&folder, &target, "dir");
    flip(&folder.file("dir/2-a.vhdx"), 4 * MIB);
    assert_fails(
        &PROGRAMS.target_in(&folder, "backup restore dir --to copy --new-identities"),
        "select one with --backup",
    );
    assert_fails(&PROGRAMS.target_in(&folder, "backup prune dir --keep 1"), "`backup prune --remove 3`");
    assert_fails(&PROGRAMS.target_in(&folder, "backup prune dir --keep 2"), "`backup prune --remove 2 3`");
    assert_fails(&PROGRAMS.target_in(&folder, "backup prune dir --remove 2"), "`backup prune --remove 3`");
    assert!(
        PROGRAMS
            .target_in(&folder, "backup verify dir")
            .stdout
            .starts_with("Backup 1: intact\nBackup 2: DAMAGED")
    );
    backup(&folder, "restore dir --to copy --new-identities --backup 1");
    model.assert_in(&folder, "copy/a.vhdx");
    assert_eq!(modes(&create(&folder, &target, "dir")), ["full"]);
    backup(&folder, "prune dir --remove 3");
    backup(&folder, "prune dir --keep 1");

    // Damage the latest backup in ways that, unlike a flipped bit, show in file system metadata.
    // `backup create` must notice the damage without a prior `backup verify`, and make a full backup.
    for (line, number) in [
        ("printf x | dd of=dir/4-a.vhdx bs=1 seek=4194304 conv=notrunc", 5),
        ("rm dir/5-a.vhdx dir/lunkeep-backups.json", 6),
        ("echo >> dir/backup-6.json", 7),
        ("rm dir/backup-7.json", 8),
    ] {
        folder.shell(line);
        let created = create(&folder, &target, "dir");
        assert!(modes(&created) == ["full"] && created["number"] == number, "{line}: {created}");
        backup(&folder, &format!("verify dir --backup {number}"));
    }
    model.assert_in(&folder, "dir/7-a.vhdx");
    target.stop();
}

#[test]
fn lack_of_open_files_is_no_reason_for_a_full_backup() {
    if !foreign::available(&["prlimit"]) {
        return;
    }
    let folder = Folder::new();
    let target = serve(&folder, &["a.vhdx,size=1M"]);
    let limited = |limit: &str| {
        let mut command = foreign::command("prlimit");
        command.args([&format!("--nofile={limit}"), PROGRAMS.target, "backup", "create", "--json", "dir"]);
        process::run(command.args(["--socket", target.socket()]).current_dir(folder.path()), TIMEOUT)
    };
    // The soft limit alone would not be enough.
    (0..8).for_each(|_| drop(limited("12:80").expect_success()));
    assert_fails(&limited("20"), "raise the limit of open files");
    let incremental = (20..80).step_by(3).map(|limit| limited(&limit.to_string())).find(|outcome| {
        if !outcome.success() {
            assert_fails(outcome, "raise the limit of open files");
        }
        outcome.success()
    });
    assert_eq!(modes(&serde_json::from_str(&incremental.unwrap().stdout).unwrap()), ["incremental"]);
    target.stop();
}
