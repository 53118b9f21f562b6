//! Runs the steps of a workflow. They are separated by semicolons, and any that is not listed is a shell command.
//!
//! | Step | Meaning |
//! |---|---|
//! | `serve ARGUMENTS`, `tgtd` | Starts another server, to which the following steps refer |
//! | `lun NUMBER PATH` | Adds a LUN with `tgtadm` |
//! | `stop`, `kill` | Ends all servers; `back` stops only the last one |
//! | `move: STEP`, `reset: STEP` | The step is refused, and succeeds after the printed command of that name |
//! | `refused: STEP` | The step is refused |
//! | `follow` | Runs the command that the last step has printed |
//! | `said WORDS`, `logged WORDS` | The last step has printed these words; the server has logged them |
//! | `root` | Skips the workflow for other users |
//! | `attach FILE [OPTIONS]`, `tmpfs DIRECTORY`, `ext4 DIRECTORY` | Sets `$LOOP` to a new loop device; mounts a file system |
//! | `bind FILE NAME` | Mounts a file by itself |
//! | `identify`, `identified` | Notes the LUN's identity; it has one that was noted, here or by a `fence` |
//! | `fence [LUN]` | Writes data and shuts a node out |
//! | `fenced [LUN]` | That node is still shut out, and the LUN has the data and an identity from a `fence` |
//! | `new [LUN]` | That node can write, and the LUN has another identity |

use std::net::SocketAddr;
use std::os::unix::fs::symlink;
use std::process::Command;
use std::time::{Duration, Instant};

use lunkeep_tests::mount::Mount;
use lunkeep_tests::process::{Daemon, Outcome, TIMEOUT, run};
use lunkeep_tests::programs;
use lunkeep_tests::report::skip;
use lunkeep_tests::target::{Folder, Target};
use lunkeep_tests::wire::Peer;

const IQN: &str = "iqn.2026-11.org.example:lab";
const RESERVATION_CONFLICT: u8 = 0x18;
const DATA: [u8; 512] = [7; 512];

/// `toml FILE IMAGE...` writes a configuration whose state directory is beside it.
const FUNCTIONS: &str = r#"
toml() {
    file=$1; shift
    printf 'state = "state"\n[[target]]\nname = "%s"\n' "$IQN" > "$file"
    for image; do printf '[[target.lun]]\npath = "%s"\nsize = "8M"\n' "$image" >> "$file"; done
}
ctl() { lunkeep-target ctl --socket "$SOCKET" "$@"; }
convert() { lunkeep-target image convert "$@"; }
state() { lunkeep-target image state "$@"; }
sums() { find "$1" -type f -exec cksum {} + | sort; }
"#;

enum Server {
    Serve(Box<Target>),
    Tgtd(Daemon, SocketAddr),
}

/// The host lacks something that a step needs.
struct Skipped;

pub(crate) struct Workflow {
    servers: Vec<Server>,
    devices: Vec<String>,
    mounts: Vec<Mount>,
    /// Files that are mount points.
    bound: Vec<String>,
    /// The serial numbers of the LUNs that were fenced.
    identities: Vec<Vec<u8>>,
    said: String,
    folder: Folder,
}

impl Workflow {
    pub(crate) fn run(steps: &str) {
        let folder = Folder::new();
        std::fs::create_dir(folder.file("bin")).unwrap();
        for name in ["lunkeep-target", "tgtd", "tgtadm"] {
            symlink(programs!().target, folder.file("bin").join(name)).unwrap();
        }
        let mut workflow = Self {
            servers: Vec::new(),
            devices: Vec::new(),
            mounts: Vec::new(),
            bound: Vec::new(),
            identities: Vec::new(),
            said: String::new(),
            folder,
        };
        for step in steps.split(';').map(str::trim).filter(|step| !step.is_empty()).chain(["stop"]) {
            eprintln!("$ {step}");
            if workflow.step(step).is_err() {
                return;
            }
        }
    }

    fn shell(&self, script: &str) -> Command {
        let mut command = Command::new("sh");
        command.args(["-ec", &format!("{FUNCTIONS}{script}")]).current_dir(self.folder.path());
        command.env("PATH", format!("{}:/usr/sbin:/usr/bin:/sbin:/bin", self.folder.name("bin")));
        command.env("TGT_IPC_SOCKET", self.folder.file("tgt"));
        command.env("LUNKEEP_TGTD_STATE", self.folder.file("index"));
        command.env("LUNKEEP_RUNTIME_DIR", self.folder.file("run"));
        command.env("SOCKET", self.folder.file(&format!("{}.sock", self.servers.len())));
        command.env("LOOP", self.devices.last().map_or("", String::as_str)).env("IQN", IQN);
        command
    }

    fn sh(&self, script: &str) -> Outcome {
        run(&mut self.shell(script), TIMEOUT)
    }

    /// The shell command for `step`.
    fn script(&self, step: &str) -> String {
        match step.split_once(' ') {
            Some(("serve", arguments)) => {
                let name = if arguments.ends_with(".toml") { "" } else { "--iqn $IQN" };
                let socket = self.folder.name(&format!("{}.sock", self.servers.len() + 1));
                format!(
                    "exec lunkeep-target serve {arguments} {name} --listen 127.0.0.1:0 --control {socket}"
                )
            }
            Some(("lun", arguments)) => {
                format!("tgtadm -m lu -o new -t 1 -l {}", arguments.replacen(' ', " -b ", 1))
            }
            _ => step.into(),
        }
    }

    fn step(&mut self, step: &str) -> Result<(), Skipped> {
        let (word, rest) = step.split_once(' ').unwrap_or((step, ""));
        match word {
            "serve" => {
                let target = Target::start(self.shell(&(self.script(step) + " --json")));
                self.servers.push(Server::Serve(Box::new(target)));
            }
            "tgtd" => self.start_tgtd(rest),
            "stop" => self.servers.drain(..).for_each(Server::stop),
            "back" => self.servers.pop().unwrap().stop(),
            "kill" => self.servers.drain(..).for_each(Server::kill),
            "refused:" => self.refuse(rest),
            "move:" | "reset:" => {
                self.refuse(rest);
                self.follow(&format!("lunkeep-target image state {}", word.trim_end_matches(':')));
                self.step(rest)?;
            }
            "follow" => self.follow("lunkeep-target "),
            "said" => assert!(self.said.contains(rest), "{}", self.said),
            "logged" => self.servers.last().unwrap().wait_for_log(rest),
            "attach" => {
                let attached = self.sh(&format!("losetup --find --show {rest}"));
                if !attached.success() {
                    skip("", "cannot attach loop devices");
                    return Err(Skipped);
                }
                self.devices.push(attached.stdout.trim().into());
            }
            "tmpfs" => {
                drop(std::fs::remove_dir(self.folder.file(rest)));
                self.mounts
                    .push(Mount::new(self.folder.file(rest), &["-t", "tmpfs", "tmpfs"]).ok_or(Skipped)?);
            }
            "ext4" => {
                self.sh(&format!("truncate -s 64M {rest}.fs; mkfs.ext4 -q {rest}.fs")).expect_success();
                let source = self.folder.name(&format!("{rest}.fs"));
                self.mounts
                    .push(Mount::new(self.folder.file(rest), &["-o", "loop", &source]).ok_or(Skipped)?);
            }
            "bind" => {
                if !self.sh(&format!("touch {rest}; mount --bind {rest}")).success() {
                    skip("", "cannot mount a file");
                    return Err(Skipped);
                }
                self.bound.extend(rest.split(' ').nth(1).map(String::from));
            }
            "root" if !rustix::process::geteuid().is_root() => {
                skip("", "needs root, to change the user");
                return Err(Skipped);
            }
            "root" => {}
            "fence" | "fenced" | "new" | "identify" | "identified" => self.check(word, rest),
            _ => {
                let outcome = self.sh(&self.script(step));
                assert!(outcome.success(), "{outcome}");
                self.said = outcome.stdout + &outcome.stderr;
            }
        }
        Ok(())
    }

    /// Checks that `step` fails with a short message, and that `--check` predicts it.
    fn refuse(&mut self, step: &str) {
        let script = self.script(step);
        let predicted =
            step.starts_with("serve ").then(|| self.sh(&format!("{script} --check")).expect_failure());
        self.said = self.sh(&script).expect_failure();
        let from_error = |text: &str| text.find("error: ").map(|at| text[at..].to_owned());
        predicted.inspect(|predicted| assert_eq!(from_error(predicted), from_error(&self.said)));
        let error = from_error(&self.said).unwrap_or_else(|| self.said.clone());
        let disks = error.lines().filter(|line| line.starts_with('/')).count() + 1;
        assert!(error.lines().count() <= disks + 2, "{error}");
    }

    fn follow(&self, start: &str) {
        let command = self.said.split('`').find(|part| part.starts_with(start)).expect(&self.said);
        eprintln!("$ {command}");
        self.sh(command).expect_success();
    }

    /// `variables` are assignments for its environment.
    fn start_tgtd(&mut self, variables: &str) {
        let mut daemon = Daemon::start(
            &mut self.shell(&format!("exec env {variables} tgtd -f --iscsi portal=127.0.0.1:0")),
        );
        let deadline = Instant::now() + TIMEOUT;
        while !self.sh("tgtadm -m system -o show").success() {
            assert!(daemon.is_alive() && Instant::now() < deadline, "{daemon}");
            std::thread::sleep(Duration::from_millis(10));
        }
        let script = "tgtadm -m target -o new -t 1 -T $IQN; tgtadm -m target -o bind -t 1 -I ALL; tgtadm -m portal -o show";
        let portal = self.sh(script).expect_success();
        let portal = portal.trim().trim_start_matches("Portal: ").trim_end_matches(",1").parse().unwrap();
        self.servers.push(Server::Tgtd(daemon, portal));
    }

    fn check(&mut self, what: &str, lun: &str) {
        let (portal, is_tgtd) = match self.servers.last().unwrap() {
            Server::Serve(target) => (target.portal(), false),
            Server::Tgtd(_, portal) => (*portal, true),
        };
        let lun = lun.parse().unwrap_or(u8::from(is_tgtd));
        // A node attaches the disk as Linux does, so that it may be another one than before.
        let login = |isid| {
            let mut peer = Peer::login(portal, IQN, isid);
            peer.command_in(lun, &[0x12, 0, 0, 0, 36, 0], 36);
            peer.is_ready(lun);
            peer
        };
        let mut owner = login(1);
        let mut other = login(2);
        let serial = other.command_in(lun, &[0x12, 1, 0x80, 0, 255, 0], 255).data;
        if what.starts_with("identif") {
            self.identities.extend((what == "identify").then(|| serial.clone()));
            assert!(self.identities.contains(&serial), "wrong identity");
            return;
        }
        if what == "fence" {
            // REGISTER AND IGNORE EXISTING KEY, then RESERVE with Write Exclusive.
            for action in [6, 1] {
                let keys = [1_u64, 1, 0].map(u64::to_be_bytes).concat();
                assert_eq!(owner.command_out(lun, &[0x5f, action, 1, 0, 0, 0, 0, 0, 24, 0], &keys).status, 0);
            }
            assert_eq!(owner.write_blocks(lun, 100, &DATA, 512).status, 0);
            assert_eq!(owner.command_in(lun, &[0x35, 0, 0, 0, 0, 0, 0, 0, 0, 0], 0).status, 0);
            self.identities.push(serial.clone());
        }
        let is_fenced = what.starts_with("fence");
        let status = other.write_blocks(lun, 9, &[0; 512], 512).status;
        assert_eq!(status, if is_fenced { RESERVATION_CONFLICT } else { 0 });
        if is_fenced {
            assert_eq!(other.read_blocks(lun, 100, 1, 512).data, DATA);
        }
        // Under tgtd, the LUN's number determines its serial number.
        assert!(is_tgtd || self.identities.contains(&serial) == is_fenced, "wrong identity");
        owner.logout();
        other.logout();
    }
}

impl Server {
    fn stop(self) {
        match self {
            Self::Serve(target) => target.stop(),
            Self::Tgtd(..) => self.kill(),
        }
    }

    fn kill(self) {
        match self {
            Self::Serve(target) => target.kill(),
            Self::Tgtd(mut daemon, _) => daemon.kill(),
        }
    }

    fn wait_for_log(&self, text: &str) {
        match self {
            Self::Serve(target) => target.wait_for_log(text),
            Self::Tgtd(daemon, _) => daemon.wait_for_log(text),
        };
    }
}

impl Drop for Workflow {
    fn drop(&mut self) {
        self.servers.clear();
        for file in &self.bound {
            self.sh(&format!("umount {file}"));
        }
        for device in &self.devices {
            self.sh(&format!("losetup -d {device}"));
        }
    }
}
