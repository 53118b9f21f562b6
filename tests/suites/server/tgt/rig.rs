//! Runs a `tgtd` and its `tgtadm`, ours or tgt's, in a directory of their own.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use lunkeep_tests::process::{Daemon, Outcome, TIMEOUT, run};
use lunkeep_tests::target::Folder;
use lunkeep_tests::tgt::Tgt;
use lunkeep_tests::wire::{Peer, Refused};
use lunkeep_tests::{foreign, programs};

pub(super) const TARGET: &str = "iqn.lunkeep.no-date";

pub(super) struct Rig {
    daemon: Option<Daemon>,
    real: Option<Tgt>,
    pub(super) portal: SocketAddr,
    pub(super) folder: Folder,
}

impl Rig {
    /// Creates a rig with links to `lunkeep-target` in `bin`. It starts no daemon.
    pub(super) fn new() -> Self {
        Self::linked_to(|_| programs!().target.into())
    }

    pub(super) fn linked_to(program: impl Fn(&str) -> PathBuf) -> Self {
        let folder = Folder::new();
        fs::create_dir(folder.file("bin")).unwrap();
        for name in ["tgtd", "tgtadm"] {
            symlink(program(name), folder.file("bin").join(name)).unwrap();
        }
        Self { daemon: None, real: None, portal: ([127, 0, 0, 1], 0).into(), folder }
    }

    pub(super) fn ours() -> Self {
        let mut rig = Self::new();
        rig.start();
        rig
    }

    /// Creates a rig that runs the real tgt, with no targets. [`Tgt`] uses control port 1.
    pub(super) fn real() -> Self {
        let mut rig = Self::linked_to(|name| foreign::find(name).unwrap());
        let real = Tgt::serve(rig.folder.path(), &rig.disk("first"));
        real.admin(&["-m", "target", "-o", "delete", "-t", "1"]);
        (rig.portal, rig.real) = (real.portal(), Some(real));
        rig
    }

    /// Starts Lunkeep's `tgtd`, after killing the rig's previous daemon, if any.
    pub(super) fn start(&mut self) {
        self.start_with(self.command("tgtd"));
    }

    /// Runs a `lunkeep-target` command line, such as one that an error has advised.
    pub(super) fn run_suggested(&self, line: &str) {
        let script = line.replacen("lunkeep-target", "\"$0\"", 1);
        run(self.command("sh").args(["-c", &script, programs!().target]), TIMEOUT).expect_success();
    }

    pub(super) fn daemon(&self) -> &Daemon {
        self.daemon.as_ref().unwrap()
    }

    pub(super) fn pid(&self) -> u32 {
        self.daemon.as_ref().unwrap().id()
    }

    pub(super) fn kill(&mut self) {
        self.daemon = None;
    }

    pub(super) fn start_with(&mut self, mut tgtd: Command) {
        self.daemon = None;
        self.daemon = Some(Daemon::start(tgtd.args(["-f", "--iscsi", "portal=127.0.0.1:0"])));
        let end = Instant::now() + TIMEOUT;
        while !self.adm("-m system -o show").success() {
            let daemon = self.daemon.as_mut().unwrap();
            assert!(daemon.is_alive() && Instant::now() < end, "{daemon}");
            std::thread::sleep(Duration::from_millis(10));
        }
        let portal = self.ok("-m portal -o show");
        self.portal = portal.trim().trim_start_matches("Portal: ").trim_end_matches(",1").parse().unwrap();
    }

    /// Builds a command with this rig's programs first in `PATH`, and with the rig's own `tgtd` socket and
    /// state.
    pub(super) fn command(&self, program: impl AsRef<std::ffi::OsStr>) -> Command {
        let mut command = Command::new(program);
        command.current_dir(self.folder.path());
        command.env("PATH", format!("{}:/usr/sbin:/usr/bin:/sbin:/bin", self.folder.name("bin")));
        command.env("TGT_IPC_SOCKET", self.folder.file("tgt"));
        command.env("LUNKEEP_TGTD_STATE", self.folder.file("state"));
        // A test enables the runtime directory by creating it.
        if self.folder.file("runtime").exists() {
            command.env("LUNKEEP_RUNTIME_DIR", self.folder.file("runtime"));
        }
        command
    }

    /// Runs `tgtadm`. `@` stands for the rig's directory.
    pub(super) fn adm(&self, line: &str) -> Outcome {
        let mut command = self.command("tgtadm");
        command.args(self.real.as_ref().map(|_| "-C1"));
        run(command.args(line.split(' ').map(|word| word.replace('@', &self.folder.name("")))), TIMEOUT)
    }

    #[track_caller]
    pub(super) fn ok(&self, line: &str) -> String {
        self.adm(line).expect_success()
    }

    /// Expects a refusal that mentions `reason`.
    #[track_caller]
    pub(super) fn refused(&self, line: &str, reason: &str) {
        let outcome = self.adm(line);
        assert!(outcome.code() == Some(22) && outcome.stderr.contains(reason), "{outcome}");
    }

    #[track_caller]
    pub(super) fn ctl(&self, line: &str) -> String {
        self.try_ctl(line).expect_success()
    }

    pub(super) fn try_ctl(&self, line: &str) -> Outcome {
        let mut command = self.command(programs!().target);
        run(command.args(["ctl", "--state", "tgt.0.lunkeep"]).args(line.split(' ')), TIMEOUT)
    }

    /// Creates an empty file of 16 MiB, replacing any existing file.
    pub(super) fn disk(&self, name: &str) -> PathBuf {
        let new = self.folder.file("new");
        File::create(&new).unwrap().set_len(16 << 20).unwrap();
        fs::rename(new, self.folder.file(name)).unwrap();
        self.folder.file(name)
    }

    /// Serves `path` to all initiators as LUN 1 of [`TARGET`]. Returns the standard error of the `tgtadm`
    /// call that adds the LUN.
    pub(super) fn serve(&self, path: &str) -> String {
        self.ok(&format!("-m target -o new -t 1 -T {TARGET}"));
        let added = self.adm(&format!("-m lu -o new -t 1 -l 1 -b {path}"));
        assert!(added.success(), "{added}");
        self.ok("-m target -o bind -t 1 -I ALL");
        added.stderr
    }

    pub(super) fn login(&self, initiator: &str) -> Result<Peer, Refused> {
        Peer::login_with(self.portal, TARGET, 1, &[("InitiatorName", initiator)])
    }
}

/// Whether the caching mode page has WCE set.
pub(super) fn has_write_cache(peer: &mut Peer, lun: u8) -> bool {
    let page = peer.command_in(lun, &[0x1a, 8, 8, 0, 255, 0], 255).data;
    page[4 + usize::from(page[3]) + 2] & 4 != 0
}

/// The logical blocks per physical block exponent, and whether the LUN is thin (LBPME).
pub(super) fn geometry(peer: &mut Peer, lun: u8) -> (u8, bool) {
    assert!(peer.is_ready(lun));
    let data = peer.command_in(lun, &[0x9e, 0x10, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 32, 0, 0], 32).data;
    (data[13] & 0xf, data[14] & 0x80 != 0)
}
