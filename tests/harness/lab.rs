//! The interoperability lab: guests that run the Linux kernel's initiator, in a network namespace together
//! with the target.
//!
//! The shell scripts in `tests/lab/` build the image, set up the network and boot a guest. A [`Lab`] owns the
//! namespace, and its [`Guest`]s are processes in it. Nothing outlives the test, even if it is killed: the
//! processes die with the thread that started them, and the empty namespace disappears with its bridges.

mod capture;
mod guest;
mod qemu;

use std::ffi::OsStr;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{ChildStdin, Command};

use super::foreign;
use super::network;
use super::process::{Daemon, TIMEOUT, run};
use super::report;
use super::target::{Folder, Programs, Target};

use capture::Capture;
pub use guest::{Guest, Said};
pub use qemu::{has_guest, host};

/// The name of the target that [`Lab::serve`] serves; guests know it as `$IQN`.
pub const IQN: &str = "iqn.2026-11.org.example:lab";

/// The target's address in the first storage network; guests know it as `$A`.
pub const A: &str = "10.30.1.1";

/// The target's address in the second storage network; guests know it as `$B`.
pub const B: &str = "10.30.2.1";

/// All networks of the lab.
const NETWORKS: &str = "10.30.0.0/16";

/// Bytes that a guest needs in `/dev/shm`, where User Mode Linux keeps its memory.
const GUEST_MEMORY: u64 = 400 << 20;

/// Gives thread `$ARGV[0]` and its future children the shortest time slice (sched_setattr, since Linux 6.12).
/// Each system call of a guest switches between two host processes. With a short slice they run as soon as
/// they are woken, without getting more CPU time. On a busy host a guest is three times faster.
const SHORT_SLICE: &str =
    "syscall(314, $ARGV[0], pack('LLQlLQQQ', 48, 0, 0, getpriority(0, $ARGV[0]), 0, 100_000, 0, 0), 0)";

/// A network namespace with two storage networks and a cluster network, and a directory for files.
pub struct Lab {
    /// Files of the test: images, logs.
    pub folder: Folder,
    programs: Programs,
    image: PathBuf,
    holder: Daemon,
    /// The process that holds the namespace exits when this pipe closes, and so never outlives the test.
    _input: ChildStdin,
    /// Every test's traffic is captured, and a protocol error in it fails the test.
    capture: Option<Capture>,
}

impl Drop for Lab {
    fn drop(&mut self) {
        if let Some(capture) = self.capture.take().filter(|_| !std::thread::panicking()) {
            capture.check();
        }
    }
}

impl Lab {
    /// Creates a lab for up to `guests` concurrent guests. If this host cannot run them, reports the test as
    /// skipped and returns `None`.
    pub fn new(programs: Programs, guests: u64) -> Option<Self> {
        let image = match image(guests) {
            Ok(image) => image,
            Err(reason) => {
                report::skip("", &reason);
                return None;
            }
        };
        // Shorten the scheduler time slice. Ignore errors, because a failure only makes the guests slower.
        let thread = std::fs::read_link("/proc/thread-self").unwrap_or_default();
        let thread = thread.file_name().unwrap_or_default();
        drop(Command::new("perl").args(["-e", SHORT_SLICE]).arg(thread).output());
        let mut command = Command::new("unshare");
        command.args(["--net", "sh", "-ec", "\"$0\"; echo ready; exec cat"]).arg(script("net"));
        let (holder, input) = Daemon::with_input(&mut command);
        holder.wait_for_output(|lines| lines.iter().any(|line| line == "ready").then_some(()));
        let mut lab = Self { folder: Folder::new(), programs, image, holder, _input: input, capture: None };
        lab.capture = Some(Capture::start(&lab));
        Some(lab)
    }

    /// A command line that runs `program` in the lab's network, and ends when this thread does.
    pub fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig", "KILL", "nsenter"]);
        command.arg(format!("--net=/proc/{}/ns/net", self.holder.id())).arg(program);
        command.env("PATH", foreign::path());
        command
    }

    /// `serve` with these flags, as target [`IQN`] at port 3260 of both storage networks.
    pub fn serve<A: AsRef<OsStr>>(&self, arguments: impl IntoIterator<Item = A>) -> Target {
        let mut command = self.command(self.programs.target);
        command.args(["serve", "--json", "--listen", self::A, "--listen", B, "--iqn", IQN]);
        command.args(["--allow-from", NETWORKS]).args(arguments);
        Target::start(command)
    }

    /// `serve` with a configuration file of this content.
    pub fn configured(&self, config: &str) -> Target {
        let mut command = self.command(self.programs.target);
        command.args(["serve", "--json"]).arg(self.folder.write("lab.toml", config));
        Target::start(command)
    }

    /// Runs `lunkeep-target` with these arguments to completion, and returns its output.
    #[track_caller]
    pub fn target<A: AsRef<OsStr>>(&self, arguments: impl IntoIterator<Item = A>) -> String {
        self.programs.target(arguments).expect_success()
    }

    /// Runs `lunkeep-initiator` in the lab's network to completion, and returns its output.
    #[track_caller]
    pub fn initiator<A: AsRef<OsStr>>(&self, arguments: impl IntoIterator<Item = A>) -> String {
        run(self.initiator_command().args(arguments), TIMEOUT * 2).expect_success()
    }

    /// A `lunkeep-initiator` command in the lab's network, with its state in the lab's directory.
    pub fn initiator_command(&self) -> Command {
        let mut command = self.command(self.programs.initiator);
        command.env("LUNKEEP_INITIATOR_STATE", self.folder.file("initiator"));
        command
    }

    /// Runs `work`, and every program that it starts, in the lab's network.
    pub fn inside<T>(&self, work: impl FnOnce() -> T) -> T {
        let open = |path: &str| File::open(path).expect("a network namespace");
        let outside = open("/proc/thread-self/ns/net");
        network::enter(&open(&format!("/proc/{}/ns/net", self.holder.id())));
        let result = work();
        network::enter(&outside);
        result
    }

    /// Boots guest `number`.
    pub fn boot(&self, number: u32) -> Guest {
        self.boot_with(number, &[])
    }

    /// Boots guest `number` with these variables in its environment; `MEMORY` is how much memory it gets.
    pub fn boot_with(&self, number: u32, variables: &[(&str, &str)]) -> Guest {
        let folder = self.folder.file(&format!("node{number}"));
        std::fs::create_dir_all(&folder).expect("a folder for a guest");
        let mut command = self.command(script("boot"));
        command.arg(&self.image).arg(number.to_string()).arg(folder).arg(format!("IQN={IQN}"));
        command.args(variables.iter().map(|(name, value)| format!("{name}={value}")));
        let mut guest = Guest::start(&mut command, number).ready();
        if variables.contains(&("KERNEL", "debian")) {
            guest.run(qemu::JOIN);
        }
        guest
    }

    /// Cuts guest `number` off one network (`'a'`, `'b'`, or `'m'` for the cluster's), as a pulled cable
    /// does.
    pub fn cut(&self, number: u32, network: char) {
        self.ip(&["link", "set", &format!("lab-{network}{number}"), "nomaster"]);
    }

    /// Undoes [`Lab::cut`].
    pub fn mend(&self, number: u32, network: char) {
        self.ip(&["link", "set", &format!("lab-{network}{number}"), "master", &format!("lab-{network}")]);
    }

    fn ip(&self, arguments: &[&str]) {
        run(self.command("ip").args(arguments), TIMEOUT).expect_success();
    }

    /// The version of `package` in the guest image, for test reports.
    pub fn version(&self, package: &str) -> String {
        let versions = std::fs::read_to_string(self.image.join("versions")).expect("versions of the image");
        let mut words = versions.lines().map(|line| line.split_whitespace());
        words
            .find_map(|mut words| (words.next() == Some(package)).then(|| words.next())?)
            .map_or_else(|| panic!("{package} is not in the image"), str::to_owned)
    }
}

/// A script of `tests/lab`.
fn script(name: &str) -> PathBuf {
    foreign::root().join("tests/lab").join(name)
}

/// The directory of the guests' image, or why no guest can run here.
fn image(guests: u64) -> Result<PathBuf, String> {
    if !rustix::process::geteuid().is_root() {
        return Err("guests need root, for network namespaces".to_owned());
    }
    if !Path::new("/dev/net/tun").exists() {
        return Err("there is no /dev/net/tun for the network of guests".to_owned());
    }
    let missing: Vec<_> = ["unshare", "nsenter", "setpriv", "ip"]
        .into_iter()
        .filter(|program| foreign::find(program).is_none())
        .collect();
    if !missing.is_empty() {
        return Err(format!("{} not found", missing.join(", ")));
    }
    let memory = rustix::fs::statvfs("/dev/shm").map_err(|error| format!("/dev/shm: {error}"))?;
    let room = memory.f_bavail * memory.f_frsize;
    if room < guests * GUEST_MEMORY {
        return Err(format!("/dev/shm has room for {} of {guests} guests", room / GUEST_MEMORY));
    }
    let namespace = run(Command::new("unshare").args(["--net", "--pid", "--fork", "true"]), TIMEOUT);
    if !namespace.success() {
        return Err(format!("no namespace can be made: {}", namespace.stderr.trim()));
    }
    let outcome = run(Command::new(script("build")).arg("--check"), TIMEOUT);
    if !outcome.success() {
        return Err(outcome.stderr.trim().to_owned());
    }
    Ok(PathBuf::from(outcome.stdout.trim()))
}
