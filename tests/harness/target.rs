//! `lunkeep-target` as a process under test.

use std::ffi::OsStr;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use rustix::process::Signal;
use serde_json::Value;

use super::process::{self, Daemon, Outcome, TIMEOUT};
use super::wire::Peer;

/// Paths of the programs under test, which Cargo builds for a suite. Create it with [`crate::programs!`].
#[derive(Clone, Copy, Debug)]
pub struct Programs {
    /// `lunkeep-target`
    pub target: &'static str,
    /// `lunkeep-initiator`
    pub initiator: &'static str,
}

/// The programs under test. A macro, because Cargo provides their paths only when it compiles a suite.
#[macro_export]
macro_rules! programs {
    () => {
        $crate::target::Programs {
            target: env!("CARGO_BIN_EXE_lunkeep-target-under-test"),
            initiator: env!("CARGO_BIN_EXE_lunkeep-initiator-under-test"),
        }
    };
}

impl Programs {
    /// Runs `lunkeep-target` to completion.
    pub fn target<A: AsRef<OsStr>>(&self, arguments: impl IntoIterator<Item = A>) -> Outcome {
        process::run(Command::new(self.target).args(arguments), TIMEOUT * 2)
    }

    /// Runs `lunkeep-initiator` to completion.
    pub fn initiator<A: AsRef<OsStr>>(&self, arguments: impl IntoIterator<Item = A>) -> Outcome {
        process::run(Command::new(self.initiator).args(arguments), TIMEOUT * 2)
    }

    /// Runs `lunkeep-target ctl`, which must succeed, and returns its JSON response.
    #[track_caller]
    pub fn ctl(&self, target: &Target, arguments: &[&str]) -> Value {
        serde_json::from_str(&self.try_ctl(target, arguments).expect_success()).expect("JSON")
    }

    /// Runs `lunkeep-target ctl`, which must exit with 1, and returns the error message.
    #[track_caller]
    pub fn ctl_refused(&self, target: &Target, arguments: &[&str]) -> String {
        self.refused(&[&["ctl", "--json", "--socket", target.socket()], arguments].concat(), 1)
    }

    /// Runs `lunkeep-target ctl --json`.
    pub fn try_ctl(&self, target: &Target, arguments: &[&str]) -> Outcome {
        self.target([&["ctl", "--json", "--socket", target.socket()], arguments].concat())
    }

    /// Runs `lunkeep-target`, which must exit with `code`, and returns the error message.
    #[track_caller]
    pub fn refused(&self, arguments: &[&str], code: i32) -> String {
        let outcome = self.target(arguments);
        assert_eq!(outcome.code(), Some(code), "{outcome}");
        outcome.stderr
    }

    /// Runs `lunkeep-target` in `folder`, with the words of `line` as its arguments.
    pub fn target_in(&self, folder: &Folder, line: &str) -> Outcome {
        process::run(Command::new(self.target).args(line.split(' ')).current_dir(folder.path()), TIMEOUT)
    }

    /// Runs `lunkeep-initiator` with its state in `folder`.
    pub fn initiator_in(&self, folder: &Folder, arguments: &[&str]) -> Outcome {
        self.initiator([arguments, &["--state", &folder.name("initiator"), "--timeout", "20"]].concat())
    }

    /// The output of `lunkeep-initiator info --json` for `url`.
    #[track_caller]
    pub fn info(&self, folder: &Folder, url: &str, more: &[&str]) -> Value {
        let text = self.initiator_in(folder, &[&["info", url, "--json"], more].concat()).expect_success();
        serde_json::from_str(&text).expect("JSON")
    }
}

/// A running `lunkeep-target serve`. The test fails if this process exits unexpectedly or panics.
pub struct Target {
    daemon: Daemon,
    document: Value,
    finished: bool,
}

impl Target {
    /// Starts `serve` with these flags on a free loopback port.
    pub fn serve<A: AsRef<OsStr>>(programs: Programs, arguments: impl IntoIterator<Item = A>) -> Self {
        Self::serve_on(programs, SocketAddr::from((Ipv4Addr::LOCALHOST, 0)), arguments)
    }

    /// Starts `serve` with these flags on `portal`. For a server that restarts, use
    /// [`own_address`](crate::loopback::own_address).
    pub fn serve_on<A: AsRef<OsStr>>(
        programs: Programs,
        portal: SocketAddr,
        arguments: impl IntoIterator<Item = A>,
    ) -> Self {
        let mut command = Command::new(programs.target);
        command.args(["serve", "--json", "--listen", &portal.to_string()]).args(arguments);
        Self::start(command)
    }

    /// Starts `serve` with a configuration file, which must name its portals, and these environment
    /// variables.
    pub fn configured(programs: Programs, config: &Path, variables: &[(&str, &str)]) -> Self {
        let mut command = Command::new(programs.target);
        command.args(["serve", "--json"]).arg(config).envs(variables.iter().copied());
        Self::start(command)
    }

    /// Starts `command`, which must be a `serve --json`, and waits for its JSON startup output.
    pub fn start(command: Command) -> Self {
        Self::start_within(command, TIMEOUT)
    }

    /// As [`Target::start`], for a server that may need up to `limit` to start.
    pub fn start_within(mut command: Command, limit: Duration) -> Self {
        let daemon = Daemon::start(&mut command);
        // The JSON may span several lines, so keep reading until it parses.
        let document = daemon.find_output(limit, |lines| serde_json::from_str(&lines.join("\n")).ok());
        let document = document.unwrap_or_else(|| panic!("did not become ready: {daemon}"));
        Self { daemon, document, finished: false }
    }

    /// The document that `serve --json` printed.
    pub fn document(&self) -> &Value {
        &self.document
    }

    /// The first portal.
    pub fn portal(&self) -> SocketAddr {
        let text = self.document["portals"][0]["addresses"][0].as_str().unwrap_or_default();
        text.parse().unwrap_or_else(|error| panic!("portal {text:?}: {error}: {}", self.document))
    }

    /// The name of the first target.
    pub fn iqn(&self) -> String {
        self.text(&self.document["targets"][0]["name"])
    }

    /// The URL of the first target's LUN at position `index` in the output of `serve --json`.
    pub fn url(&self, index: usize) -> String {
        self.text(&self.document["targets"][0]["luns"][index]["urls"][0])
    }

    /// Logs in to the first target, and checks that LUN 0 is ready.
    #[track_caller]
    pub fn login(&self, isid: u16) -> Peer {
        let mut peer = Peer::login(self.portal(), &self.iqn(), isid);
        assert!(peer.is_ready(0));
        peer
    }

    /// The path of the control socket.
    pub fn socket(&self) -> &str {
        self.document["control"].as_str().expect("a control socket")
    }

    /// The address of the HTTP listener.
    pub fn web(&self) -> SocketAddr {
        let url = self.text(&self.document["web"]);
        url.trim_start_matches("http://").trim_end_matches('/').parse().expect("an address")
    }

    fn text(&self, value: &Value) -> String {
        value.as_str().unwrap_or_else(|| panic!("not in the document: {:#}", self.document)).to_owned()
    }

    /// The process.
    pub fn daemon(&mut self) -> &mut Daemon {
        &mut self.daemon
    }

    /// Its log so far.
    pub fn log(&self) -> String {
        self.daemon.log()
    }

    /// Waits until a line of the log contains `text`.
    pub fn wait_for_log(&self, text: &str) -> String {
        self.daemon.wait_for_log(text)
    }

    /// The test fails unless the process runs and has not panicked.
    #[track_caller]
    pub fn assert_healthy(&mut self) {
        assert!(self.daemon.is_alive(), "the target is gone: {}", self.daemon);
        assert!(!self.daemon.log().contains("panicked at"), "the target panicked: {}", self.daemon);
    }

    /// Ends the process as Ctrl-C does; it must close everything and end with exit code 0.
    #[track_caller]
    pub fn stop(self) {
        self.stop_by(Signal::INT);
    }

    /// Like `stop`, but sends `signal`.
    #[track_caller]
    pub fn stop_by(mut self, signal: Signal) {
        self.assert_healthy();
        self.finished = true;
        self.daemon.signal(signal);
        let status = self.daemon.wait(TIMEOUT);
        assert_eq!(
            status.and_then(|status| status.code()),
            Some(0),
            "the target did not exit cleanly on {signal:?}: {}",
            self.daemon
        );
        assert!(
            !self.daemon.log().contains("panicked at"),
            "the target panicked during shutdown: {}",
            self.daemon
        );
    }

    /// Ends the process with SIGKILL.
    pub fn kill(mut self) {
        self.finished = true;
        self.daemon.kill();
    }
}

impl Drop for Target {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("the target said:\n{}", self.daemon);
        } else if !self.finished {
            self.assert_healthy();
        }
    }
}

/// A temporary directory for one test, with paths as text for command lines. It is removed on drop.
#[derive(Debug)]
pub struct Folder(tempfile::TempDir);

impl Folder {
    /// Creates an empty directory.
    #[expect(clippy::new_without_default, reason = "a default should not touch the disk")]
    pub fn new() -> Self {
        Self(tempfile::Builder::new().prefix("lunkeep-").tempdir().expect("a folder for temporary files"))
    }

    /// The directory's path.
    pub fn path(&self) -> &Path {
        self.0.path()
    }

    /// The path of `name` in the directory.
    pub fn file(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    /// The path of `name` in the directory, as text.
    pub fn name(&self, name: &str) -> String {
        self.file(name).to_str().expect("a UTF-8 path").to_owned()
    }

    /// Writes a file and returns its path.
    pub fn write(&self, name: &str, content: impl AsRef<[u8]>) -> PathBuf {
        let path = self.file(name);
        std::fs::write(&path, content).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
        path
    }

    /// Writes an executable file and returns its path.
    ///
    /// `install` creates the file. If this process had it open for writing, a child that another thread starts
    /// meanwhile would inherit that, and the file could not be run (ETXTBSY in execve(2)).
    pub fn write_program(&self, name: &str, content: impl AsRef<[u8]>) -> PathBuf {
        let source = tempfile::NamedTempFile::new().expect("a temporary file");
        std::fs::write(&source, content).expect("the test's own file");
        let path = self.file(name);
        process::run(Command::new("install").arg("-D").arg(source.path()).arg(&path), TIMEOUT)
            .expect_success();
        path
    }

    /// Writes a cluster configuration, preceded by the key for a secret that it creates beside it.
    pub fn write_cluster(&self, name: &str, config: impl AsRef<str>) -> PathBuf {
        self.write_cluster_secret();
        self.write(name, format!("secret_file = \"cluster.secret\"\n{}", config.as_ref()))
    }

    /// Creates the private file `cluster.secret`.
    pub fn write_cluster_secret(&self) {
        let secret = self.write("cluster.secret", "the secret of a test cluster");
        std::fs::set_permissions(secret, PermissionsExt::from_mode(0o600)).expect("the test's own file");
    }

    /// Runs a shell script in the directory. It must succeed.
    #[track_caller]
    pub fn shell(&self, script: &str) {
        process::run(Command::new("sh").args(["-ec", script]).current_dir(self.path()), TIMEOUT)
            .expect_success();
    }
}

/// Timeout for one run of an external tool.
pub const TOOL_LIMIT: Duration = Duration::from_secs(120);
