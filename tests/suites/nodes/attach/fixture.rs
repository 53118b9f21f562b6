//! Shared setup: a target, an attached LUN and NBD clients.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use lunkeep_tests::process::{Daemon, Outcome, TIMEOUT, run};
use lunkeep_tests::target::{Folder, TOOL_LIMIT, Target};
use lunkeep_tests::{foreign, programs};
use rustix::process::Signal;
use serde_json::Value;

/// Default disk size.
pub(crate) const SIZE: u64 = 64 << 20;

/// Starts a target that serves a new disk `name` of [`SIZE`] bytes.
pub(crate) fn serve(folder: &Folder, name: &str) -> Target {
    Target::serve(programs!(), ["--disk", &format!("{},size={SIZE}", folder.name(name))])
}

/// A running `attach` process.
pub(crate) struct Attached {
    daemon: Daemon,
    document: Value,
}

impl Drop for Attached {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("attach said:\n{}", self.daemon);
        }
    }
}

impl Attached {
    /// Exports the LUN at `url` on the socket `nbd.sock` in `folder`.
    pub(crate) fn to(folder: &Folder, url: &str, more: &[&str]) -> Self {
        let mut command = Command::new(programs!().initiator);
        command.args(["attach", url, "--json", "--socket", &folder.name("nbd.sock")]);
        command.args(["--state", &folder.name("initiator")]).args(more);
        let daemon = Daemon::start(&mut command);
        let document =
            daemon.wait_for_output(|lines| lines.first().map(|line| serde_json::from_str(line).unwrap()));
        Self { daemon, document }
    }

    /// The JSON document that `attach` printed when it became ready.
    pub(crate) const fn document(&self) -> &Value {
        &self.document
    }

    pub(crate) fn uri(&self) -> String {
        self.document["uri"].as_str().expect("a URI").to_owned()
    }

    pub(crate) fn socket(&self) -> &Path {
        Path::new(self.document["socket"].as_str().expect("a path"))
    }

    pub(crate) const fn daemon(&mut self) -> &mut Daemon {
        &mut self.daemon
    }

    /// Sends SIGINT and checks for a clean exit that removes the socket.
    #[track_caller]
    pub(crate) fn stop(mut self) {
        self.daemon.signal(Signal::INT);
        let status = self.daemon.wait(TIMEOUT);
        assert_eq!(status.and_then(|status| status.code()), Some(0), "{}", self.daemon);
        assert!(!self.daemon.log().contains("panicked at"), "{}", self.daemon);
        assert!(!self.socket().exists(), "the socket is left");
    }
}

/// Runs a third-party program.
pub(crate) fn tool(program: &str, arguments: &[&str]) -> Outcome {
    let mut command: Command = foreign::command(program);
    run(command.args(arguments), TOOL_LIMIT)
}

/// Runs `qemu-io` commands; a pattern that does not match, or an error, fails the test.
#[track_caller]
pub(crate) fn qemu_io(uri: &str, commands: &[&str]) {
    let outcome = qemu_io_outcome(uri, commands);
    let bad = ["failed", "error", "Pattern"].iter().any(|word| outcome.stdout.contains(word));
    assert!(outcome.success() && !bad, "{outcome}");
}

pub(crate) fn qemu_io_outcome(uri: &str, commands: &[&str]) -> Outcome {
    let mut command: Command = foreign::command("qemu-io");
    command.args(["-f", "raw"]);
    for text in commands {
        command.args(["-c", text]);
    }
    run(command.arg(uri), Duration::from_secs(120))
}

/// Creates an ext4 image of [`SIZE`] bytes that contains a few files.
pub(crate) fn file_system(folder: &Folder, name: &str) -> String {
    let tree = folder.file("tree");
    std::fs::create_dir_all(tree.join("a/b")).unwrap();
    for (at, file) in ["one", "a/two", "a/b/three"].into_iter().enumerate() {
        let content: Vec<u8> = (0..(at + 1) * 700_001).map(|at| u8::try_from(at % 253).unwrap()).collect();
        std::fs::write(tree.join(file), content).unwrap();
    }
    let image = folder.name(name);
    std::fs::File::create(&image).unwrap().set_len(SIZE).unwrap();
    tool("mkfs.ext4", &["-q", "-F", "-d", tree.to_str().unwrap(), &image]).expect_success();
    image
}

/// Asserts that fsck finds no errors.
#[track_caller]
pub(crate) fn check_file_system(image: &str) {
    tool("fsck.ext4", &["-f", "-n", image]).expect_success();
}
