//! Tests which operations wait, and which continue, while a `ctl` command hangs on a file system.

use std::fs::{File, OpenOptions};
use std::io::Write as _;
use std::path::PathBuf;
use std::thread::{self, JoinHandle};

use lunkeep_tests::process;

use super::*;

/// A FIFO that replaces a file, so that the server blocks on reading it until the test supplies the content.
struct Gate {
    path: PathBuf,
    content: Vec<u8>,
}

/// A [`Gate`] on which a reader is blocked.
struct BlockedReader {
    gate: File,
    content: Vec<u8>,
}

impl Gate {
    fn replacing(path: PathBuf) -> Self {
        let content = std::fs::read(&path).unwrap();
        std::fs::remove_file(&path).unwrap();
        assert!(Command::new("mkfifo").arg(&path).status().unwrap().success());
        Self { path, content }
    }

    fn wait_for_reader(self) -> BlockedReader {
        // Opening the FIFO for writing blocks until the server opens it for reading.
        let gate = OpenOptions::new().write(true).open(self.path).unwrap();
        BlockedReader { gate, content: self.content }
    }
}

impl BlockedReader {
    fn open(mut self) {
        self.gate.write_all(&self.content).unwrap();
    }
}

/// A server with one worker thread, and a LUN addition that is blocked on a file.
struct Stalled {
    folder: Folder,
    target: Target,
    change: JoinHandle<Outcome>,
    gate: BlockedReader,
}

impl Stalled {
    fn new() -> Self {
        Self::with_command(&["lun", "add"])
    }

    /// Runs `ctl` with the arguments `change` and an image path. The server blocks while reading one of the
    /// image's state files.
    fn with_command(change: &[&str]) -> Self {
        let folder = Folder::new();
        let disk = |name: &str| format!("{},size=1M", folder.name(name));
        Target::serve(PROGRAMS, ["--disk", &disk("b.raw")]).stop();
        let gate = Gate::replacing(folder.file("b.raw.lunkeep/ports.json"));

        let mut command = Command::new(PROGRAMS.target);
        command.env("TOKIO_WORKER_THREADS", "1").args(["serve", "--json", "--listen", "127.0.0.1:0"]);
        command.args(["--disk", &disk("a.raw")]);
        let target = Target::start(command);
        let mut add = ctl_command(&target, &[change, &[&folder.name("b.raw")]].concat());
        let change = thread::spawn(move || process::run(&mut add, TIMEOUT * 4));
        let gate = gate.wait_for_reader();
        Self { folder, target, change, gate }
    }

    /// Unblocks the stalled `ctl` command, and waits for it to succeed.
    fn resume(self) -> (Folder, Target) {
        self.gate.open();
        self.change.join().unwrap().expect_success();
        (self.folder, self.target)
    }
}

fn ctl_command(target: &Target, arguments: &[&str]) -> Command {
    let mut command = Command::new(PROGRAMS.target);
    command.args(["ctl", "--socket", target.socket()]).args(arguments);
    command
}

#[test]
fn stalled_lun_add_does_not_block_login_or_io() {
    let stalled = Stalled::new();
    let mut peer = Peer::login(stalled.target.portal(), &stalled.target.iqn(), 1);
    // The first command of a session gets the power-on unit attention.
    peer.command_in(0, &[0; 6], 0);
    assert_eq!(peer.write_blocks(0, 0, &[7; 512], 512).status, 0);
    PROGRAMS.ctl(&stalled.target, &["status"]);
    drop(peer);
    let (_folder, target) = stalled.resume();
    target.stop();
}

#[test]
fn stalled_lun_add_does_not_block_other_lun_changes() {
    let stalled = Stalled::new();
    let added = format!("{},size=1M", stalled.folder.name("c.raw"));
    // The new LUN gets number 2, because the stalled `lun add` has taken number 1.
    assert_eq!(
        PROGRAMS.ctl(&stalled.target, &["lun", "add", &added])["lun"],
        format!("{}/2", stalled.target.iqn())
    );
    PROGRAMS.ctl(&stalled.target, &["lun", "remove", "0"]);
    let (_folder, target) = stalled.resume();
    let status = PROGRAMS.ctl(&target, &["status"]);
    let luns = status["targets"][0]["luns"].as_array().unwrap();
    assert_eq!(luns.iter().map(|lun| &lun["number"]).collect::<Vec<_>>(), [1, 2]);
    target.stop();
}

#[test]
fn stalled_target_add_does_not_block_other_target_changes() {
    let stalled = Stalled::with_command(&["target", "add", "iqn.2026-11.org.example:stalled", "--disk"]);
    let other = "iqn.2026-11.org.example:other";
    PROGRAMS.ctl(&stalled.target, &["target", "add", other]);
    PROGRAMS.ctl(&stalled.target, &["target", "remove", other]);
    stalled.resume().1.stop();
}

#[test]
fn stalled_reload_does_not_block_target_add() {
    let folder = Folder::new();
    Target::serve(PROGRAMS, ["--disk", &format!("{},size=1M", folder.name("b.raw"))]).stop();
    let gate = Gate::replacing(folder.file("b.raw.lunkeep/ports.json"));
    let text = |more: &str| {
        format!(
            "[[portal]]\nlisten = \"127.0.0.1:0\"\n[[target]]\nname = \"iqn.2026-11.org.example:one\"\n\
             lun = [{{ path = \"a.raw\", size = \"1M\" }}{more}]\n"
        )
    };
    let config = folder.write("lab.toml", text(""));
    let target = Target::configured(PROGRAMS, &config, &[]);
    std::fs::write(&config, text(", { path = \"b.raw\" }")).unwrap();
    let mut reload = ctl_command(&target, &["reload"]);
    let reload = thread::spawn(move || process::run(&mut reload, TIMEOUT * 4));
    let gate = gate.wait_for_reader();
    PROGRAMS.ctl(&target, &["target", "add", "iqn.2026-11.org.example:other"]);
    gate.open();
    reload.join().unwrap().expect_success();
    target.stop();
}

#[test]
fn stalled_lun_add_keeps_image_locked() {
    let stalled = Stalled::new();
    let image = stalled.folder.file("b.raw");
    let link = stalled.folder.file("link.raw");
    std::os::unix::fs::symlink(&image, &link).unwrap();
    for path in [&image, &link] {
        let reason = PROGRAMS.ctl_refused(&stalled.target, &["lun", "add", path.to_str().unwrap()]);
        assert!(reason.contains("b.raw is in progress"), "{reason}");
    }
    let shared = rustix::fs::FlockOperation::NonBlockingLockShared;
    let locked = rustix::fs::fcntl_lock(std::fs::File::open(&image).unwrap(), shared);
    assert_eq!(locked, Err(rustix::io::Errno::AGAIN));
    stalled.resume().1.stop();
}

#[test]
fn stalled_lun_can_be_removed() {
    const STALLED: &str = "iqn.2026-11.org.example:stalled";
    const OTHER: &str = "iqn.2026-11.org.example:other";
    let folder = Folder::new();
    let text = |more: &str| {
        format!(
            "[limits]\ndrain_timeout = 1\n[[portal]]\nlisten = \"127.0.0.1:0\"\n\
             [[target]]\nname = \"{STALLED}\"\nlun = [{{ path = \"a.raw\", size = \"1M\" }}]\n\
             [[target]]\nname = \"{OTHER}\"\nlun = [{{ path = \"b.raw\", size = \"1M\" }}{more}]\n"
        )
    };
    let config = folder.write("lab.toml", text(""));
    let mut target = Target::configured(PROGRAMS, &config, &[]);
    let (lun, other) = (format!("{STALLED}/0"), format!("{OTHER}/0"));
    let gate = Gate::replacing(folder.file("a.raw.lunkeep/image.json"));
    let mut grow = ctl_command(&target, &["lun", "grow", &lun, "2M"]);
    let change = thread::spawn(move || process::run(&mut grow, TIMEOUT * 4));
    let gate = gate.wait_for_reader();

    PROGRAMS.ctl(&target, &["--temporary", "target", "add", "iqn.2026-11.org.example:twin"]);
    for same in [
        &["lun", "snapshot", &lun][..],
        &["--temporary", "lun", "add", "--target", "iqn.2026-11.org.example:twin", "--same-as", &lun],
    ] {
        let reason = PROGRAMS.ctl_refused(&target, same);
        assert!(reason.contains(&format!("another change to LUN {lun} is in progress")), "{reason}");
    }
    PROGRAMS.ctl(&target, &["lun", "grow", &other, "2M"]);
    PROGRAMS.ctl(&target, &["--temporary", "target", "redirect", STALLED, "--to", "127.0.0.1:1"]);
    let others = || PROGRAMS.ctl(&target, &["status"])["targets"][0]["luns"].as_array().unwrap().len();
    std::fs::write(&config, text(", { path = \"c.raw\", size = \"1M\" }")).unwrap();
    PROGRAMS.ctl(&target, &["reload"]);
    assert_eq!(others(), 2);

    // Retry, because the removal is refused until `lun grow` has been stalled for longer than the drain
    // timeout.
    let until = std::time::Instant::now() + TIMEOUT;
    while !PROGRAMS
        .ctl_refused(&target, &["--temporary", "lun", "remove", &lun])
        .contains("has not completed")
    {
        assert!(std::time::Instant::now() < until, "the LUN cannot be removed");
    }
    let add = ["--temporary", "lun", "add", "--target", STALLED, &folder.name("a.raw")];
    // The image is still open, and must not be opened twice.
    assert!(PROGRAMS.ctl_refused(&target, &add).contains("a.raw is not closed yet"));
    let moved = text("").replace("path = \"a.raw\"", "number = 1, path = \"a.raw\"");
    std::fs::write(&config, moved).unwrap();
    let reason = PROGRAMS.ctl_refused(&target, &["reload"]);
    assert!(reason.contains("a.raw is not closed yet") && reason.contains("nothing was changed"), "{reason}");
    gate.open();
    change.join().unwrap().expect_success();
    target.wait_for_log("a.raw is closed");
    assert_eq!(PROGRAMS.ctl(&target, &add)["size"], 2 << 20);
    std::fs::write(&config, text("")).unwrap();
    target.daemon().signal(Signal::HUP);
    target.wait_for_log("removed=1");
    target.stop();
}
