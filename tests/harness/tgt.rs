//! Runs Debian's tgt as a third-party target, isolated by its own port and control socket, and without root.

use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::Command;

use super::foreign;
use super::loopback::own_address;
use super::process::{Daemon, TIMEOUT, run, wait_until};

/// The name under which [`Tgt`] serves its one target.
pub const IQN: &str = "iqn.2024-01.invalid.lunkeep:tgt";

/// The LUN of the disk; LUN 0 is tgt's own controller.
pub const LUN: u16 = 1;

/// A running `tgtd` that serves one disk image to any initiator.
pub struct Tgt {
    daemon: Daemon,
    socket: std::path::PathBuf,
    portal: SocketAddr,
}

/// Keeps glibc from returning the memory of large commands to the kernel. Whether glibc does so depends on
/// earlier allocations, and it can slow tgt by half or more, which would distort comparisons.
const KEEPS_MEMORY: [(&str, &str); 2] =
    [("MALLOC_MMAP_THRESHOLD_", "33554432"), ("MALLOC_TRIM_THRESHOLD_", "268435456")];

impl Tgt {
    /// Serves the raw image `disk`, with control socket and lock in `folder`.
    ///
    /// # Panics
    /// If tgt is missing (check [`foreign::available`] for `tgtd` and `tgtadm` first) or refuses a command.
    pub fn serve(folder: &Path, disk: &Path) -> Self {
        let portal = own_address();
        let socket = folder.join("tgt");
        let mut daemon = Daemon::start(
            foreign::command("tgtd")
                .args(["-f", "-C", "1", "--iscsi", &format!("portal={portal}")])
                .envs(KEEPS_MEMORY)
                .env("TGT_IPC_SOCKET", &socket),
        );
        wait_until("tgtd listens", || {
            assert!(daemon.is_alive(), "tgtd has ended: {daemon}");
            TcpStream::connect(portal).is_ok()
        });
        let tgt = Self { daemon, socket, portal };
        tgt.admin(&["--lld", "iscsi", "--op", "new", "--mode", "target", "--tid", "1", "-T", IQN]);
        let disk = disk.to_str().expect("a UTF-8 path");
        let lun = LUN.to_string();
        tgt.admin(&[
            "--lld",
            "iscsi",
            "--op",
            "new",
            "--mode",
            "logicalunit",
            "--tid",
            "1",
            "--lun",
            &lun,
            "-b",
            disk,
        ]);
        tgt.admin(&["--lld", "iscsi", "--op", "bind", "--mode", "target", "--tid", "1", "-I", "ALL"]);
        tgt
    }

    /// Allows header and data digests, which tgt refuses by default.
    pub fn allow_digests(&self) {
        self.set("HeaderDigest", "CRC32C,None");
        self.set("DataDigest", "CRC32C,None");
    }

    /// Sets an iSCSI login parameter of the target.
    pub fn set(&self, key: &str, value: &str) {
        let target = ["--lld", "iscsi", "--op", "update", "--mode", "target", "--tid", "1"];
        self.admin(&[&target[..], &["--name", key, "--value", value]].concat());
    }

    /// The process id of tgtd.
    pub fn id(&self) -> u32 {
        self.daemon.id()
    }

    /// Demands one-way CHAP from initiators.
    pub fn demand_chap(&self, user: &str, secret: &str) {
        let new =
            ["--lld", "iscsi", "--op", "new", "--mode", "account", "--user", user, "--password", secret];
        self.admin(&new);
        self.admin(&["--lld", "iscsi", "--op", "bind", "--mode", "account", "--tid", "1", "--user", user]);
    }

    /// Sets the target's credential for mutual CHAP.
    pub fn prove_itself(&self, user: &str, secret: &str) {
        let new =
            ["--lld", "iscsi", "--op", "new", "--mode", "account", "--user", user, "--password", secret];
        self.admin(&new);
        self.admin(&[
            "--lld",
            "iscsi",
            "--op",
            "bind",
            "--mode",
            "account",
            "--tid",
            "1",
            "--user",
            user,
            "--outgoing",
        ]);
    }

    /// Address and port.
    pub fn portal(&self) -> SocketAddr {
        self.portal
    }

    /// The URL of the disk.
    pub fn url(&self) -> String {
        format!("iscsi://{}/{IQN}/{LUN}", self.portal)
    }

    /// Whether tgtd still runs.
    pub fn is_alive(&mut self) -> bool {
        self.daemon.is_alive()
    }

    /// Runs `tgtadm` and returns its output.
    pub fn admin(&self, arguments: &[&str]) -> String {
        let mut command: Command = foreign::command("tgtadm");
        command.args(["-C", "1"]).args(arguments).env("TGT_IPC_SOCKET", &self.socket);
        run(&mut command, TIMEOUT).expect_success()
    }
}
