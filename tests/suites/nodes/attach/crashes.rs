//! ext4 on `claim --device` with fsyncing writers, while the target's host crashes.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::thread;
use std::time::{Duration, Instant};

use lunkeep_initiator::Options;
use lunkeep_tests::loopback::own_address;
use lunkeep_tests::mount::Mount;
use lunkeep_tests::network::Network;
use lunkeep_tests::process::{Daemon, TIMEOUT, run};
use lunkeep_tests::target::{Folder, Programs};
use lunkeep_tests::target_host::TargetHost;
use lunkeep_tests::{foreign, programs, report};
use rustix::fs::{Advice, fadvise};
use rustix::process::Signal;

const PROGRAMS: Programs = programs!();
const DISK: &str = "disk.raw,size=128M";
const WRITERS: usize = 3;

/// A node that has the LUN mounted.
struct Owner {
    mount: Mount,
    claim: Daemon,
    device: String,
}

struct Cluster {
    host: TargetHost,
    folder: Folder,
    flags: &'static [&'static str],
    /// The files that were synced.
    synced: Vec<String>,
    _network: Network,
}

fn content(name: &str) -> String {
    name.repeat(700)
}

fn write_file(root: &Path, name: &str) -> io::Result<()> {
    let path = root.join(name);
    let mut file = File::create(&path)?;
    file.write_all(content(name).as_bytes())?;
    file.sync_all()?;
    File::open(path.parent().unwrap())?.sync_all()
}

fn wait_until(what: &str, holds: impl Fn() -> bool) {
    let end = Instant::now() + TIMEOUT;
    while !holds() {
        assert!(Instant::now() < end, "timed out waiting for: {what}");
        thread::sleep(Duration::from_millis(5));
    }
}

impl Cluster {
    fn new(flags: &'static [&'static str]) -> Option<Self> {
        if !foreign::available(&["nbdfuse", "e2fsck"]) {
            return None;
        }
        // Use a private network, so that no other test can take the target's port while the target is down.
        let network = Network::enter()?;
        let mut host = TargetHost::new(PROGRAMS, &own_address().to_string(), &["--log", "warn"])?;
        let options =
            ["-q", "-b4096", "-E", "lazy_itable_init=0,lazy_journal_init=0", &host.name("disk.raw"), "128M"];
        run(foreign::command("mkfs.ext4").args(options), TIMEOUT).expect_success();
        File::open(host.name("disk.raw")).unwrap().sync_all().unwrap();
        host.serve(DISK);
        Some(Self { host, folder: Folder::new(), flags, synced: Vec::new(), _network: network })
    }

    /// Mounts the LUN on another node, and checks the file system and every synced file.
    fn take_over(&self, round: usize) -> Owner {
        let (node, device) = ((round % 2 + 1).to_string(), self.folder.name("device"));
        let mut command = Command::new(PROGRAMS.initiator);
        command.args(["claim", &self.host.target().url(0), "--json", "--node", &node, "--device", &device]);
        let claim = Daemon::start(command.arg("--state").arg(self.folder.file(&node)).args(self.flags));
        claim.wait_for_output(|lines| lines.iter().find(|line| line.contains("\"claimed\"")).map(drop));
        let fsck = |flags: &[&str]| run(foreign::command("e2fsck").args(flags).arg(&device), TIMEOUT);
        fsck(&["-p", "-E", "journal_only"]).expect_success();
        fsck(&["-fn"]).expect_success();
        let mount = Mount::new(self.folder.file(&format!("mount-{round}")), &[&device]).unwrap();
        for name in &self.synced {
            let found = fs::read_to_string(mount.name(name)).ok();
            assert!(found == Some(content(name)), "round {round}: {name} is lost");
        }
        Owner { mount, claim, device }
    }

    /// Starts the writer threads and calls `during`. Then waits until they have synced a few more files or
    /// have all exited, and returns their errors.
    fn write(
        &mut self,
        root: &Path,
        directory: &str,
        during: impl FnOnce(&mut TargetHost),
    ) -> Vec<io::Error> {
        let (stop, progress) = (AtomicBool::new(false), AtomicUsize::new(0));
        if let Err(error) = fs::create_dir(root.join(directory)).and_then(|()| File::open(root)?.sync_all()) {
            return vec![error];
        }
        thread::scope(|scope| {
            let writer = |writer| {
                let mut synced = Vec::new();
                while !stop.load(SeqCst) && synced.len() < 30 {
                    let name = format!("{directory}/{writer}-{}", synced.len());
                    if let Err(error) = write_file(root, &name) {
                        return (synced, Some(error));
                    }
                    synced.push(name);
                    progress.fetch_add(1, SeqCst);
                }
                (synced, None)
            };
            let writers: Vec<_> = (0..WRITERS).map(|number| scope.spawn(move || writer(number))).collect();
            let advance = || {
                let goal = progress.load(SeqCst) + 4 * WRITERS;
                wait_until("writers", || {
                    progress.load(SeqCst) >= goal || writers.iter().all(|it| it.is_finished())
                });
            };
            advance();
            during(&mut self.host);
            advance();
            stop.store(true, SeqCst);
            let ended = writers.into_iter().map(|writer| writer.join().unwrap());
            ended
                .filter_map(|(synced, error)| {
                    self.synced.extend(synced);
                    error
                })
                .collect()
        })
    }

    /// Crashes the target's host right after ext4 has checkpointed its journal. ext4 sends no flush after
    /// these metadata writes.
    fn crash_after_checkpoint(&mut self, owner: &Owner) {
        let image = self.host.name("disk.raw");
        let metadata = || {
            let mut start = vec![0; 1 << 20];
            File::open(&image).unwrap().read_exact_at(&mut start, 0).unwrap();
            start
        };
        let before = metadata();
        // Starts write-back, as the kernel does by itself after vm.dirty_expire_centisecs.
        fadvise(File::open(&owner.device).unwrap(), 0, None, Advice::DontNeed).unwrap();
        wait_until("write-back", || metadata() != before);
        self.host.crash();
        self.host.serve(DISK);
    }
}

impl Owner {
    /// Returns the claim's exit code and its events.
    fn unmount_and_stop(mut self) -> (Option<i32>, String) {
        run(foreign::command("umount").arg(self.mount.path()), TIMEOUT).expect_success();
        if self.claim.is_alive() {
            self.claim.signal(Signal::TERM);
        }
        (self.claim.wait(TIMEOUT).and_then(|status| status.code()), self.claim.output())
    }
}

#[test]
#[ignore = "system tier"]
fn target_host_crash_causes_no_io_errors_or_data_loss() {
    let Some(mut cluster) = Cluster::new(&[]) else { return };
    let rounds = if report::long_tier() { 100 } else { 2 };
    for round in 0..rounds {
        let owner = cluster.take_over(round);
        let root = Path::new(owner.mount.path());
        let mut errors = cluster.write(root, &format!("a{round}"), |host| {
            if round % 2 == 1 {
                host.crash();
                host.serve(DISK);
            }
        });
        if round % 2 == 0 {
            cluster.crash_after_checkpoint(&owner);
        }
        errors.extend(cluster.write(root, &format!("b{round}"), |_| {}));
        let (code, events) = owner.unmount_and_stop();
        assert!(errors.is_empty() && code == Some(0), "round {round}: {errors:?}, {code:?}\n{events}");
        assert!(events.contains("\"confirmed\""), "{events}");
    }
    assert_eq!(cluster.take_over(rounds).unmount_and_stop().0, Some(0));
    report::table(
        "host-crashes",
        &format!("{rounds} host crashes under ext4: {} synced files kept", cluster.synced.len()),
    );
}

#[test]
#[ignore = "system tier"]
fn previous_owners_unflushed_write_is_durable_after_takeover() {
    let Some(mut cluster) = Cluster::new(&[]) else { return };
    let url = cluster.host.target().url(0);
    let node = |node: u16| Options::new(&url).state_dir(cluster.folder.file(&node.to_string())).node(node);
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let failed = node(1).acquire().await.unwrap();
        failed.write(100 << 20, vec![7; 4096]).await.unwrap();
        failed.close().await;
        let owner = node(2).acquire().await.unwrap_err().owner().unwrap();
        let successor = node(2).take_over(owner).await.unwrap();
        assert_eq!(successor.read(100 << 20, 4096).await.unwrap(), vec![7; 4096]);
        cluster.host.crash();
        cluster.host.serve(DISK);
        assert_eq!(successor.read(100 << 20, 4096).await.unwrap(), vec![7; 4096]);
    });
}

#[test]
#[ignore = "system tier"]
fn claim_process_exits_on_cache_loss_if_write_replay_is_off() {
    let Some(mut cluster) = Cluster::new(&["--replay-buffer", "0"]) else { return };
    let (mut round, mut ended) = (0, 0);
    // Repeat until enough target crashes have made `claim` exit. Not every crash loses writes: on a slow
    // machine, ext4's periodic commit can flush them first.
    while ended < if report::long_tier() { 20 } else { 1 } {
        assert!(round < ended + 10, "no crash ends the claim");
        let mut owner = cluster.take_over(round);
        let root = Path::new(owner.mount.path()).to_owned();
        assert!(cluster.write(&root, &format!("a{round}"), |_| {}).is_empty());
        cluster.crash_after_checkpoint(&owner);
        let failed = !cluster.write(&root, &format!("b{round}"), |_| {}).is_empty();
        assert!(!failed || owner.claim.wait(TIMEOUT).is_some(), "{}", owner.claim);
        let (code, events) = owner.unmount_and_stop();
        let expected = Some(if failed { 10 } else { 0 });
        assert_eq!((code, events.contains("\"writes_lost\"")), (expected, failed), "round {round}: {events}");
        (round, ended) = (round + 1, ended + usize::from(failed));
    }
    assert_eq!(cluster.take_over(round).unmount_and_stop().0, Some(0));
}
