//! Syncs, threads and memory of a server with many LUNs or snapshots.

use std::collections::BTreeMap;
use std::fs;

use lunkeep_tests::process::wait_until;
use lunkeep_tests::{foreign, traced_folder};

use super::*;

const MIB: u64 = 1 << 20;

fn serve(mut command: Command, folder: &Folder, disks: impl IntoIterator<Item = String>) -> Command {
    command.args(["serve", "--json", "--listen", "127.0.0.1:0", "--iqn", "iqn.2026-11.org.example:t"]);
    for disk in disks {
        command.args(["--disk", &folder.name(&disk)]);
    }
    command
}

fn disks(count: u8, rest: &str) -> impl Iterator<Item = String> {
    (0..count).map(move |number| format!("{number}.{rest}"))
}

/// The files that each thread syncs in a start with 32 LUNs, relative to `folder`.
fn syncs(folder: &Folder, rest: &str) -> Vec<Vec<String>> {
    let logs = Folder::new();
    let mut strace = foreign::command("strace");
    // The delay keeps one thread from doing all the work before the others run.
    strace.args(["-D", "-f", "-y", "--seccomp-bpf", "-etrace=fsync,fdatasync"]);
    strace.args(["-einject=fsync,fdatasync:delay_exit=10000", "-o", &logs.name("trace"), PROGRAMS.target]);
    let target = Target::start(serve(strace, folder, disks(32, rest)));
    let mut threads = BTreeMap::<_, Vec<_>>::new();
    let trace = fs::read_to_string(logs.file("trace")).unwrap();
    let prefix = format!("<{}", folder.path().canonicalize().unwrap().display());
    for (call, path) in trace.lines().filter_map(|line| line.split_once(&prefix)) {
        threads.entry(call.split(' ').next()).or_default().push(path.split('>').next().unwrap().to_owned());
    }
    target.stop();
    threads.into_values().collect()
}

/// The largest share of one thread in the syncs of new images, and in those of their directory, in percent.
fn serial_shares(threads: &[Vec<String>]) -> [usize; 2] {
    [|path: &&String| path.starts_with("/.lunkeep-new-"), |path: &&String| path.is_empty()].map(
        |is_counted| {
            let counts = || threads.iter().map(|paths| paths.iter().filter(is_counted).count());
            100 * counts().max().unwrap() / counts().sum::<usize>()
        },
    )
}

#[test]
#[ignore = "system tier"]
fn first_start_syncs_its_luns_concurrently() {
    if !traced_folder::available() {
        return;
    }
    let threads = syncs(&Folder::new(), "raw,size=1M");
    assert!(serial_shares(&threads).iter().all(|share| *share < 40), "{threads:?}");
    assert_eq!(threads.concat().len(), 32 * 16, "{threads:?}");
    // The name of a state directory is durable before it has an identity.
    let pairs = threads.iter().flat_map(|paths| paths.windows(2));
    assert_eq!(
        pairs.filter(|pair| pair[0].is_empty() && pair[1].ends_with("/identity.json.new")).count(),
        32
    );
}

#[test]
#[ignore = "system tier"]
fn start_after_a_snapshot_records_the_new_files_concurrently() {
    if !traced_folder::available() {
        return;
    }
    let folder = Folder::new();
    let target = Target::start(serve(Command::new(PROGRAMS.target), &folder, disks(32, "vhdx,size=1M")));
    PROGRAMS.ctl(&target, &["snapshot", "create"]);
    target.stop();
    let threads = syncs(&folder, "vhdx");
    assert_eq!(threads.concat().len(), 32 * 2, "{threads:?}");
    assert!(threads.iter().all(|paths| paths.len() < 32), "{threads:?}");
}

#[test]
#[ignore = "system tier"]
fn first_start_makes_differencing_clones_concurrently_but_not_full_copies() {
    if !traced_folder::available() {
        return;
    }
    let golden = Folder::new();
    PROGRAMS.target_in(&golden, "image create golden.vhdx --size 1M").expect_success();
    let share = |format| {
        serial_shares(&syncs(&Folder::new(), &format!("{format},from={}", golden.name("golden.vhdx"))))[0]
    };
    assert!(share("vhdx") < 40);
    assert_eq!(share("raw"), 100);
}

#[test]
fn failed_start_leaves_no_new_image() {
    let folder = Folder::new();
    std::os::unix::fs::symlink("nowhere", folder.file("1.raw")).unwrap();
    let mut command = serve(Command::new(PROGRAMS.target), &folder, disks(8, "raw,size=1M"));
    let error = lunkeep_tests::process::run(&mut command, TIMEOUT).expect_failure();
    assert!(error.contains("1.raw: No such file"), "{error}");
    let mut names = Vec::from_iter(fs::read_dir(folder.path()).unwrap().map(|it| it.unwrap().file_name()));
    names.sort();
    assert_eq!(names, ["1.raw"]);
}

/// The threads of `target`, apart from the I/O pool's, which end when they are idle.
fn threads(target: &mut Target) -> usize {
    let threads = fs::read_dir(format!("/proc/{}/task", target.daemon().id())).unwrap().flatten();
    let names = threads.filter_map(|thread| fs::read_to_string(thread.path().join("comm")).ok());
    names.filter(|name| name != "io-worker\n").count()
}

#[test]
fn snapshot_keeps_no_thread_and_little_memory_for_each_lun() {
    let folder = Folder::new();
    let mut target = Target::start(serve(Command::new(PROGRAMS.target), &folder, disks(64, "vhdx,size=1G")));
    let (memory, before) = (target.daemon().resident_memory(), threads(&mut target));
    PROGRAMS.ctl(&target, &["snapshot", "create", "s"]);
    let grown = target.daemon().peak_memory().saturating_sub(memory) / MIB;
    assert!(grown < 64, "{grown} MiB");
    wait_until("the snapshot's threads have ended", || threads(&mut target) < before + 8);
}

#[test]
fn empty_tables_of_snapshots_take_no_memory() {
    // The reads touch 8 MiB of table pages in each file.
    let folder = Folder::new();
    let mut target = Target::start(serve(Command::new(PROGRAMS.target), &folder, disks(1, "vhdx,size=2T")));
    (0..12).for_each(|_| drop(PROGRAMS.ctl(&target, &["snapshot", "create"])));
    let mut peer = target.login(1);
    assert!(peer.is_ready(0));
    let memory = target.daemon().resident_memory();
    (0..2048).for_each(|gib| assert_eq!(peer.read16(0, gib << 21, 1, 512).data, [0; 512]));
    let grown = target.daemon().resident_memory().saturating_sub(memory) / MIB;
    assert!(grown < 32, "{grown} MiB");
}
