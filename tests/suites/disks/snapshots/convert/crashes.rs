//! Kills and power cuts during a conversion lose no flushed data and no fence.

use std::ops::ControlFlow;

use lunkeep_target::image::{BlockFile as _, Format};
use lunkeep_tests::report::{long_tier, sample};
use lunkeep_tests::traced_folder::{self, Cut, Recording, Synced};

use super::*;

/// Converts LUN 0 to `path`, and kills the server before the `number`th `call` of any thread. Returns whether
/// it got that far.
fn kill_at(mut target: Target, path: &str, call: &str, number: usize) -> bool {
    let mut strace = foreign::command("strace");
    strace.args(["-f", "-o", "/dev/null", "-p", &target.daemon().id().to_string()]);
    strace.args([format!("-etrace={call}"), format!("-einject={call}:signal=KILL:when={number}")]);
    let strace = Daemon::start(&mut strace);
    strace.wait_for_log("attached");
    let outcome = PROGRAMS.try_ctl(&target, &["lun", "convert", "0", path]);
    assert!(outcome.success() || outcome.stderr.contains("closed the connection"), "{outcome}");
    target.kill();
    !outcome.success()
}

/// Serves `disk`, or returns the refusal.
fn try_serve(disk: &str) -> Result<Target, String> {
    let mut command = Command::new(PROGRAMS.target);
    command.args(["serve", "--json", "--listen", "127.0.0.1:0", "--iqn", TARGET, "--disk", disk]);
    let mut trial = Daemon::start(&mut command);
    wait_until("it starts or exits", || !trial.output().is_empty() || !trial.is_alive());
    if trial.output().is_empty() {
        trial.wait(TIMEOUT);
        return Err(trial.log());
    }
    trial.interrupt(TIMEOUT);
    Ok(Target::start(command))
}

/// Crashes at a sample of the syncs of a conversion, which separate its steps. `prepare` returns the directory
/// of the new file, and `cut` is called after the kill. The next start is from the file, or with either name.
fn crash_at_each_step<T>(
    stride: usize,
    prepare: impl Fn(&Folder) -> Option<(String, T)>,
    cut: impl Fn(&Folder, T) -> T,
) {
    let phase = usize::try_from(seed("convert crashes") % 64).unwrap();
    let (mut converted, mut kept) = (0, 0);
    for call in ["fsync", "fdatasync"] {
        for (turn, number) in sample(1..100, stride, phase).enumerate() {
            let mut was_killed = false;
            for start in sample(["file", "old", "new"], 3, turn) {
                let folder = Folder::new();
                let Some((directory, mounted)) = prepare(&folder) else { return };
                let (old, new) = (format!("{directory}/a.raw"), format!("{directory}/sub/a.vhdx"));
                fs::create_dir(format!("{directory}/sub")).unwrap();
                configure(&folder, &format!("path = \"{old}\"\nsize = \"12M\"\nformat = \"raw\""));
                let target = serve(&folder);
                fence(&target);
                let (mut peer, mut content, mut random) = (target.login(2), vec![0; SIZE], Random::new(1));
                let known = identity(&mut peer);
                (0..8).for_each(|_| change(&mut peer, &mut random, &mut content));
                assert_eq!(flush(&mut peer, 0), None);
                peer.logout();
                was_killed = kill_at(target, &new, call, number);
                let _mounted = cut(&folder, mounted);

                println!("{call} {number}, {start}");
                let old = format!("{old},size=12M");
                let target = match start {
                    "file" => serve(&folder),
                    "old" => try_serve(&old).unwrap_or_else(|refusal| {
                        assert!(refusal.contains(&new), "{refusal}");
                        try_serve(&new).unwrap()
                    }),
                    _ => try_serve(&new).or_else(|_| try_serve(&old)).unwrap(),
                };
                assert_fenced(&target);
                let mut peer = target.login(2);
                assert_eq!(identity(&mut peer), known);
                assert_holds(&mut peer, &content);
                drop(peer);
                let is_converted = PROGRAMS.ctl(&target, &["lun", "list"])["luns"][0]["path"] == new;
                target.stop();
                assert!(try_serve(if is_converted { &old } else { &new }).is_err(), "both files are served");
                *if is_converted { &mut converted } else { &mut kept } += usize::from(was_killed);
            }
            if !was_killed {
                break;
            }
        }
    }
    assert!(converted > 0 && kept > 0, "{converted} were converted, and {kept} were not");
}

#[test]
#[ignore = "system tier"]
fn kill_at_each_step_keeps_data_and_fence() {
    if traced_folder::available() {
        crash_at_each_step(5, |folder| Some((folder.path().display().to_string(), ())), |_, ()| ());
    }
}

/// The power cut is a copy of the device under a journalled ext4, which lacks what is only in its cache.
#[test]
#[ignore = "system tier"]
fn power_cut_at_each_step_keeps_data_and_fence() {
    if !traced_folder::available() || !foreign::available(&["mkfs.ext4"]) {
        return;
    }
    let mount = |folder: &Folder, name| {
        Mount::new(folder.file("ext4"), &["-o", "loop,commit=600", &folder.name(name)])
    };
    let prepare = |folder: &Folder| {
        let mut mkfs = foreign::command("mkfs.ext4");
        mkfs.args(["-q", "-b", "4096", &folder.name("device"), "64M"]);
        lunkeep_tests::process::run(&mut mkfs, TIMEOUT).expect_success();
        mount(folder, "device").map(|mounted| (mounted.path().to_owned(), mounted))
    };
    let cut = |folder: &Folder, mounted| {
        folder.shell("cp --sparse=always device cut");
        drop(mounted);
        fs::remove_dir(folder.file("ext4")).unwrap();
        mount(folder, "cut").unwrap()
    };
    crash_at_each_step(9, prepare, cut);
}

/// Each unsynced write and name may be lost by itself, which ext4 does not show. The writes are flushed one by
/// one, to different pages.
#[test]
#[ignore = "system tier"]
fn configured_file_has_all_flushed_writes_after_any_power_cut() {
    if !traced_folder::available() {
        return;
    }
    let (folder, elsewhere) = (Folder::new(), Folder::new());
    folder.write("a.raw", vec![0xff; 1 << 20]);
    configure(&folder, "path = \"a.raw\"");
    let recording = Recording::of(folder.path(), &elsewhere.file("trace"));
    let mut command = recording.command(PROGRAMS.target);
    command.args(["serve", "--json", &folder.name("lab.toml")]);
    let mut target = Target::start(command);
    let (mut peer, mut flushed) = (target.login(1), Vec::new());
    let mut write = || {
        let lba = u32::try_from(flushed.len() * 8).unwrap();
        assert_eq!((peer.write_blocks(0, lba, &[1; PAGE], 512).status, flush(&mut peer, 0)), (0, None));
        flushed.push(recording.now());
    };
    std::thread::scope(|scope| {
        let running = scope.spawn(|| convert(&target, &folder.name("a.vhd")));
        for _ in (0..200).take_while(|_| !running.is_finished()) {
            write();
            std::thread::sleep(std::time::Duration::from_millis(10));
        }
    });
    write();
    drop(peer);
    let id = target.daemon().id();
    target.stop();
    let history = recording.finish(id);

    let check = |cut: &Cut| {
        let file = cut.names.get("lab.toml").ok_or("there is no configuration")?;
        let mut text = vec![0; usize::try_from(file.len().unwrap()).unwrap()];
        file.read_exact_at(&mut text, 0).unwrap();
        let format = if String::from_utf8_lossy(&text).contains("a.vhd") { Format::Vhd } else { Format::Raw };
        let seen = cut.reads(format, &format!("a.{}", format.name()))?;
        let durable = flushed.iter().filter(|at| **at < cut.moments.end).count() * PAGE;
        let holds = |part: &[u8], value| part.iter().all(|byte| *byte == value);
        let is_complete = holds(&seen[..durable], 1) && holds(&seen[durable + PAGE..], 0xff);
        if is_complete { Ok(()) } else { Err(format!("{format} lacks flushed data")) }
    };
    let violation = |works: &dyn Fn(Synced<'_>) -> bool| {
        let mut random = Random::new(seed("convert under power cuts"));
        let visit = |cut: Cut| match check(&cut) {
            Ok(()) => ControlFlow::Continue(()),
            Err(error) => ControlFlow::Break(format!("{error}\n  {}", cut.story)),
        };
        history.cuts(works, if long_tier() { 30 } else { 3 }, &mut random, visit).break_value()
    };
    assert_eq!(violation(&|_| true), None);
    let is_copy =
        |synced: Synced<'_>| matches!(synced, Synced::File(name) if name.starts_with(".lunkeep-new-"));
    assert!(violation(&|synced| !is_copy(synced)).is_some(), "the sync of the copy is not needed");
    assert!(violation(&|synced| synced != Synced::Folder).is_some(), "the directory sync is not needed");
}
