//! A node's machine: a network host with its own mounts, processes, IPC objects and host name. Everything on
//! it ends with the test's process.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::{ChildStdin, Command};

use lunkeep_tests::foreign;
use lunkeep_tests::network::Host;
use lunkeep_tests::process::{Daemon, TIMEOUT, run};

/// Path of PostgreSQL's programs inside a machine. The user `postgres` may be unable to read them in the
/// checkout.
pub(super) const POSTGRESQL_BIN: &str = "/run/usr/lib/postgresql/15/bin";

/// Process 1, which also reaps orphans. Its arguments are the host name and the `usr` directory with
/// PostgreSQL.
const INIT: &str = r#"
hostname "$1"
# Copies of other tests' mounts would keep their devices busy.
for point in $(findmnt -rno TARGET | grep "^${TMPDIR:-/tmp}/lunkeep-" | sort -r); do umount --lazy "$point" || true; done
for point in /run /srv /dev/shm; do mount -t tmpfs -o mode=755 tmpfs $point; done
chmod 1777 /dev/shm
mkdir /run/usr /run/resource-agents /run/postgresql /srv/database
mount --bind -o ro "$2" /run/usr
{ grep -v ^postgres: /etc/passwd; echo postgres:x:65533:65534::/:/bin/sh; } >/run/passwd
mount --bind /run/passwd /etc/passwd
chown postgres /run/postgresql
echo ready
read -r _
"#;

pub(super) struct Machine {
    _input: ChildStdin,
    init: Daemon,
    pub(super) host: Host,
}

impl Machine {
    pub(super) fn new(host: Host, name: &str, postgresql_bin: &Path) -> Self {
        let mut command = host.command(foreign::find("unshare").unwrap());
        command.args(["--mount", "--uts", "--ipc", "--pid", "--fork", "--kill-child", "--mount-proc"]);
        command.args(["bash", "-ec", INIT, "init", name]).arg(postgresql_bin.ancestors().nth(4).unwrap());
        let (init, input) = Daemon::with_input(&mut command);
        init.wait_for_output(|lines| lines.first().map(drop));
        Self { _input: input, init, host }
    }

    /// The `/proc/PID` directory of the machine's init process.
    pub(super) fn proc(&self) -> PathBuf {
        format!("/proc/{}", self.init.id()).into()
    }

    /// Builds a command that runs `program` on the machine, as a child of `nsenter`.
    pub(super) fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = foreign::command("nsenter");
        let namespaces =
            [("net", "net"), ("mount", "mnt"), ("uts", "uts"), ("ipc", "ipc"), ("pid", "pid_for_children")];
        for (flag, file) in namespaces {
            command.arg(format!("--{flag}={}/ns/{file}", self.proc().display()));
        }
        command.arg(program).env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin").env("LC_ALL", "C");
        command
    }

    #[track_caller]
    pub(super) fn shell(&self, script: &str) -> String {
        run(self.command("sh").args(["-ec", script]), TIMEOUT * 2).expect_success()
    }

    pub(super) fn has_mounted(&self, point: &str) -> bool {
        std::fs::read_to_string(self.proc().join("mounts")).unwrap().contains(&format!(" {point} "))
    }
}
