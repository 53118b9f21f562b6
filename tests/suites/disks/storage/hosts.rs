//! Test hosts that store and serve images. Scripts run on them with the functions of `host.sh`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{ChildStdin, Command};

use lunkeep_tests::lab::{Guest, Lab, Said};
use lunkeep_tests::process::{Daemon, Outcome, TIMEOUT, run};
use lunkeep_tests::target::Folder;
use lunkeep_tests::{foreign, report};

use crate::storage::PROGRAMS;

pub(crate) enum Host {
    /// A mount and PID namespace. Its mounts, loop devices and processes end when `_input` is closed, even if
    /// the test is killed.
    Local {
        holder: Daemon,
        _input: ChildStdin,
        folder: Folder,
    },
    Guest {
        guest: Guest,
        lab: Box<Lab>,
    },
}

fn host_script() -> PathBuf {
    foreign::root().join("tests/suites/disks/storage/host.sh")
}

impl Host {
    /// Creates a local host. If mounting is not possible, reports the test as skipped and returns `None`.
    pub(crate) fn local() -> Option<Self> {
        let namespaces = ["--mount", "--pid", "--fork", "--kill-child", "--mount-proc"];
        if !foreign::available(&["unshare", "nsenter", "losetup"]) {
            return None;
        }
        if !run(Command::new("unshare").args(namespaces).arg("true"), TIMEOUT).success()
            || !Path::new("/dev/loop-control").exists()
        {
            report::skip("", "it needs root, mount namespaces and loop devices");
            return None;
        }
        let (holder, input) =
            Daemon::with_input(Command::new("unshare").args(namespaces).args(["sh", "-c", "echo; exec cat"]));
        holder.wait_for_output(|lines| lines.first().cloned());
        Some(Self::Local { holder, _input: input, folder: Folder::new() })
    }

    /// Boots a `Lab` guest to act as the host. Returns `None` if the test is skipped.
    pub(crate) fn guest() -> Option<Self> {
        let lab = Box::new(Lab::new(PROGRAMS, 2)?);
        let shared = lab.folder.file("node1/jail");
        fs::create_dir_all(&shared).unwrap();
        fs::copy(PROGRAMS.target, shared.join("lunkeep-target")).unwrap();
        fs::copy(PROGRAMS.initiator, shared.join("lunkeep-initiator")).unwrap();
        fs::copy(host_script(), shared.join("host.sh")).unwrap();
        let mut guest = lab.boot_with(1, &[("MEMORY", "800M")]);
        guest.run("mkdir /run/shared /run/work; mount -t hostfs -o ro none /run/shared");
        Some(Self::Guest { guest, lab })
    }

    /// The address to serve at.
    pub(crate) fn portal(&self) -> &'static str {
        match self {
            Self::Local { .. } => "127.0.0.1:0",
            Self::Guest { .. } => "10.30.1.101:3260",
        }
    }

    pub(crate) fn try_run(&mut self, script: &str) -> Said {
        match self {
            Self::Local { holder, folder, .. } => {
                let mut command = Command::new("nsenter");
                command.arg(format!("--mount=/proc/{}/ns/mnt", holder.id()));
                command.arg(format!("--pid=/proc/{}/ns/pid_for_children", holder.id()));
                command.args(["bash", "-c", &format!(". \"$0\"; {script}")]).arg(host_script());
                let outcome =
                    run(command.env("WORK", folder.path()).env("TARGET", PROGRAMS.target), TIMEOUT * 2);
                let code = outcome.code().unwrap_or_else(|| panic!("{outcome}"));
                Said { code, text: format!("{}{}", outcome.stdout, outcome.stderr).trim_end().into() }
            }
            Self::Guest { guest, .. } => {
                guest.begin(&format!(
                    "WORK=/run/work TARGET=/run/shared/lunkeep-target; . /run/shared/host.sh; {script}"
                ));
                guest.end(TIMEOUT * 3)
            }
        }
    }

    #[track_caller]
    pub(crate) fn run(&mut self, script: &str) -> String {
        let said = self.try_run(script);
        assert!(said.code == 0, "{script}: {}\n{}", said.text, self.try_run("tail -n 5 ./*.log").text);
        said.text
    }

    /// Runs an initiator that can reach the portal, and returns its output.
    #[track_caller]
    pub(crate) fn client(&mut self, program: &str, arguments: &[&str]) -> String {
        let outcome = self.try_client(program, arguments);
        assert!(outcome.success(), "{outcome}\n{}", self.try_run("tail -n 5 ./*.log").text);
        outcome.stdout
    }

    pub(crate) fn try_client(&mut self, program: &str, arguments: &[&str]) -> Outcome {
        let program = foreign::find(program).unwrap_or_else(|| program.into());
        let (mut command, folder) = match self {
            Self::Local { folder, .. } => (Command::new(program), &*folder),
            Self::Guest { lab, .. } => (lab.command(program), &lab.folder),
        };
        command.env("LUNKEEP_INITIATOR_STATE", folder.file("initiator")).args(arguments);
        run(&mut command, TIMEOUT * 2)
    }
}
