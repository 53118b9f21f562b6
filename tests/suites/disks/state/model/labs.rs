//! Performs the steps of a sequence on real files, and compares each served disk with the model's.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::os::unix::fs::symlink;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::Command;

use lunkeep_tests::process::{Daemon, TIMEOUT, run};
use lunkeep_tests::scratch;
use rustix::fs::{XattrFlags, setxattr};
use rustix::process::Signal;
use serde_json::Value;
use tempfile::TempDir;

use super::findings::{Fatal, Finding, Kind};
use super::nodes::{Cluster, IQN};
use super::steps::{Cleanup, Sequence, Start, StateDirectory, Step};

/// Each of a lab's two disks may need a command, and then another.
const ADVICE_MAX: usize = 4;

#[derive(Clone)]
enum Identity {
    /// It must differ from this many serial numbers, which were known when the disk was made.
    New(usize),
    Serial(Vec<u8>),
    /// An image without registrations replaces one whose state is still there, and may continue that disk.
    Replacement,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Place {
    AtItsName,
    LinkedInLab,
    LinkedFar,
}

#[derive(Clone)]
struct Disk {
    extension: &'static str,
    place: Place,
    identity: Identity,
    fenced: BTreeSet<u16>,
    /// What the owner wrote last.
    stamp: u8,
}

#[derive(Clone)]
struct Lab {
    disks: Vec<Disk>,
    state: StateDirectory,
    /// Since the last start, the lab was created or an image was moved.
    may_be_refused: bool,
    origin: Option<&'static str>,
}

impl Lab {
    fn file_name(&self, lun: usize) -> String {
        format!("disk{lun}.{}", self.disks[lun].extension)
    }

    fn image(&self, name: &str, lun: usize) -> String {
        format!("{name}/{}", self.file_name(lun))
    }
}

#[derive(Default)]
pub(super) struct Run {
    pub(super) starts: usize,
    pub(super) refusals: usize,
    pub(super) findings: Vec<Finding>,
}

pub(super) struct Labs {
    folder: TempDir,
    /// On another file system than `folder`, if the host has one.
    far: TempDir,
    labs: BTreeMap<&'static str, Lab>,
    serials: Vec<Vec<u8>>,
    step: usize,
    /// That of the lab which the current step uses.
    origin: Option<&'static str>,
    transcript: String,
    run: Run,
}

impl Labs {
    /// Uses the program `first` until the sequence upgrades to `second`.
    pub(super) fn play(sequence: &Sequence, first: &str, second: &str) -> Run {
        let mut labs = Self::new(sequence.on_disk);
        labs.install(first);
        for (index, step) in sequence.steps.iter().enumerate() {
            labs.step = index;
            let result =
                catch_unwind(AssertUnwindSafe(|| labs.perform(*step, second))).unwrap_or_else(|panic| {
                    let text = panic.downcast_ref::<&str>().map(|text| (*text).to_owned());
                    Err(Fatal(
                        Kind::Error,
                        text.or_else(|| panic.downcast_ref().cloned()).unwrap_or_default(),
                    ))
                });
            if let Err(Fatal(kind, text)) = result {
                labs.find(kind, &text);
                break;
            }
        }
        labs.run
    }

    fn new(on_disk: bool) -> Self {
        let memory = scratch::folder();
        let disk = tempfile::tempdir().unwrap();
        // tmpfs has user attributes since Linux 6.6.
        let has_attributes = setxattr(memory.path(), "user.test", b"", XattrFlags::empty()).is_ok();
        let (folder, far) = if on_disk || !has_attributes { (disk, memory) } else { (memory, disk) };
        std::fs::create_dir(folder.path().join("bin")).unwrap();
        Self {
            folder,
            far,
            labs: BTreeMap::new(),
            serials: Vec::new(),
            step: 0,
            origin: None,
            transcript: String::new(),
            run: Run::default(),
        }
    }

    fn install(&self, program: &str) {
        let link = self.folder.path().join("bin/lunkeep-target");
        drop(std::fs::remove_file(&link));
        symlink(std::fs::canonicalize(program).unwrap(), link).unwrap();
    }

    /// Skips a step that is impossible, as after shrinking has removed the one that made its lab.
    fn perform(&mut self, step: Step, upgrade: &str) -> Result<(), Fatal> {
        let has = |name| self.labs.contains_key(name);
        match step {
            Step::Create { lab, disks, start } if !has(lab) => {
                self.create(lab, disks);
                self.serve(lab, start)?;
            }
            Step::Serve { lab, start } if has(lab) => self.serve(lab, start)?,
            // A copy of a link to another file system is no copy of the disk.
            Step::Copy { from, to, script }
                if has(from)
                    && !has(to)
                    && self.labs[from].disks.iter().all(|disk| disk.place != Place::LinkedFar) =>
            {
                self.sh(&script.replace("FROM", from).replace("TO", to));
                self.labs.insert(to, self.labs[from].clone());
            }
            Step::Rename { from, to } if has(from) && !has(to) => {
                self.sh(&format!("mv {from} {to}"));
                let lab = self.labs.remove(from).unwrap();
                self.labs.insert(to, lab);
            }
            Step::Delete { lab } if has(lab) => {
                self.sh(&format!("rm -r {lab}"));
                self.labs.remove(lab);
            }
            Step::Convert { lab, lun, new_disk, cleanup } if has(lab) => {
                self.convert(lab, lun, new_disk, cleanup)?
            }
            Step::Link { lab, lun, far, with_state, with_attributes } if has(lab) => {
                self.link(lab, lun, far, with_state, with_attributes);
            }
            Step::Upgrade => {
                self.note("upgrade");
                self.install(upgrade);
                self.labs.iter_mut().for_each(|(name, lab)| lab.origin = Some(name));
            }
            _ => {}
        }
        Ok(())
    }

    fn create(&mut self, name: &'static str, disks: usize) {
        self.sh(&format!("mkdir {name}"));
        let disk = Disk {
            extension: "img",
            place: Place::AtItsName,
            identity: Identity::New(self.serials.len()),
            fenced: BTreeSet::new(),
            stamp: 0,
        };
        let lab =
            Lab { disks: vec![disk; disks], state: StateDirectory::None, may_be_refused: true, origin: None };
        self.labs.insert(name, lab);
    }

    fn convert(
        &mut self,
        name: &'static str,
        lun: usize,
        new_disk: bool,
        cleanup: Cleanup,
    ) -> Result<(), Fatal> {
        let mut lab = self.labs[name].clone();
        let lun = lun % lab.disks.len();
        let input = lab.image(name, lun);
        let disk = &mut lab.disks[lun];
        let was_link = std::mem::replace(&mut disk.place, Place::AtItsName) != Place::AtItsName;
        disk.extension = if disk.extension == "img" { "vhd" } else { "img" };
        let output = lab.image(name, lun);
        let disk = &mut lab.disks[lun];
        // Only a disk with registrations passes its state on.
        if new_disk || disk.fenced.is_empty() {
            let has_state = self.folder.path().join(format!("{output}.lunkeep")).exists();
            let replaces = !new_disk && (has_state || matches!(disk.identity, Identity::Replacement));
            disk.identity = if replaces { Identity::Replacement } else { Identity::New(self.serials.len()) };
            disk.fenced.clear();
        }
        let mut script = format!("lunkeep-target image convert {input} {output}");
        if self.folder.path().join(&output).exists() {
            script += " --force";
        }
        if new_disk && self.has_new_disk_option() {
            script += " --new-disk";
        }
        self.follow_advice(&lab, &script, |mut command| {
            let outcome = run(&mut command, TIMEOUT);
            assert!(matches!(outcome.code(), Some(0..=2)), "{outcome}");
            if outcome.success() { Ok(()) } else { Err(outcome.stderr) }
        })?;
        match cleanup {
            Cleanup::ImageAndState => self.sh(&format!("rm -r {input}*")),
            Cleanup::Nothing if !was_link => {}
            // A later conversion would write through the link.
            Cleanup::Nothing | Cleanup::Image => self.sh(&format!("rm {input}")),
        }
        self.labs.insert(name, lab);
        Ok(())
    }

    /// Without that option, every conversion gives a new disk.
    fn has_new_disk_option(&self) -> bool {
        run(&mut self.shell("lunkeep-target image convert --help"), TIMEOUT)
            .expect_success()
            .contains("--new-disk")
    }

    fn link(&mut self, name: &str, lun: usize, far: bool, with_state: bool, with_attributes: bool) {
        let lab = self.labs.get_mut(name).unwrap();
        let lun = lun % lab.disks.len();
        if lab.disks[lun].place != Place::AtItsName {
            return;
        }
        lab.disks[lun].place = if far { Place::LinkedFar } else { Place::LinkedInLab };
        lab.may_be_refused = true;
        let image = lab.file_name(lun);
        let files = format!("{image}{}", if with_state { "*" } else { "" });
        let to = format!("{}moved{}", if far { "\"$FAR\"/" } else { "" }, self.step);
        let transfer = if with_attributes {
            format!("mv {files} {to}")
        } else {
            format!("cp -r {files} {to}; rm -r {files}")
        };
        self.sh(&format!("(cd {name}; mkdir {to}; {transfer}; ln -s {to}/{image} .)"));
    }

    fn serve(&mut self, name: &'static str, start: Start) -> Result<(), Fatal> {
        let mut lab = self.labs[name].clone();
        lab.state = start.state.unwrap_or(lab.state);
        let root = if start.absolute_paths { "\"$PWD\"/" } else { "" };
        let mut script = match lab.state {
            StateDirectory::None => "lunkeep-target serve".into(),
            StateDirectory::InLab => format!("lunkeep-target serve --state {root}{name}/state"),
            StateDirectory::Outside(state) => format!("lunkeep-target serve --state {root}{state}"),
        };
        script.extend(
            (0..lab.disks.len()).map(|lun| format!(" --disk {root}{},size=1M", lab.image(name, lun))),
        );
        let (mut server, portal) = self.follow_advice(&lab, &format!("{script} $FLAGS"), start_server)?;
        self.run.starts += 1;
        lab.may_be_refused = false;

        let luns = u8::try_from(lab.disks.len()).unwrap();
        let mut cluster = Cluster::log_in(portal, luns);
        for (lun, disk) in (0..).zip(&mut lab.disks) {
            self.check(&mut cluster, lun, disk)?;
        }
        if let Some((lun, node)) = start.fence {
            let lun = u8::try_from(lun).unwrap() % luns;
            let disk = &mut lab.disks[usize::from(lun)];
            self.note(&format!("fence node {node} on LUN {lun}"));
            cluster.fence(lun, node, &disk.fenced);
            disk.fenced.insert(node);
            self.check(&mut cluster, lun, disk)?;
        }
        if start.kill {
            self.note("kill");
            server.kill();
        } else {
            drop(cluster);
            server.signal(Signal::INT);
            assert!(server.wait(TIMEOUT).is_some_and(|status| status.success()), "{server}");
        }
        assert!(!server.log().contains("panicked at"), "{server}");
        self.labs.insert(name, lab);
        Ok(())
    }

    /// After a finding that is not fatal, the model takes over what the disk has.
    fn check(&mut self, cluster: &mut Cluster, lun: u8, disk: &mut Disk) -> Result<(), Fatal> {
        let shut_out = cluster.shut_out(lun);
        let text = format!("LUN {lun} shuts out {shut_out:?} instead of {:?}", disk.fenced);
        if !shut_out.is_superset(&disk.fenced) {
            return Err(Fatal(Kind::FencedNodeWrote, text));
        }
        if shut_out != disk.fenced && !matches!(disk.identity, Identity::Replacement) {
            self.find(Kind::ForeignFence, &text);
        }
        disk.fenced = shut_out;

        let stamp = u8::try_from(self.step + 1).unwrap();
        if cluster.swap_stamp(lun, stamp) != std::mem::replace(&mut disk.stamp, stamp) {
            return Err(Fatal(Kind::WrongData, format!("LUN {lun} lacks the owner's last write")));
        }

        let serial = cluster.serial_number(lun);
        match &disk.identity {
            Identity::New(known) if self.serials[..*known].contains(&serial) => {
                self.find(
                    Kind::WrongIdentity,
                    &format!("LUN {lun} is new, but has an earlier serial number"),
                );
            }
            Identity::Serial(own) if *own != serial => {
                self.find(Kind::WrongIdentity, &format!("LUN {lun} has another serial number"));
            }
            _ => {}
        }
        self.serials.push(serial.clone());
        disk.identity = Identity::Serial(serial);
        Ok(())
    }

    /// Attempts `script` until it is no longer refused. After each refusal, runs the printed command that
    /// keeps the state, or for a lab of new disks the one that resets it.
    fn follow_advice<T>(
        &mut self,
        lab: &Lab,
        script: &str,
        attempt: impl Fn(Command) -> Result<T, String>,
    ) -> Result<T, Fatal> {
        self.origin = lab.origin;
        let is_new = lab.disks.iter().all(|disk| matches!(disk.identity, Identity::New(_)));
        for _ in 0..=ADVICE_MAX {
            self.record(script);
            let message = match attempt(self.shell(&format!("exec {script}"))) {
                Ok(result) => return Ok(result),
                Err(message) => message,
            };
            self.run.refusals += 1;
            self.find(
                if lab.may_be_refused { Kind::ExpectedRefusal } else { Kind::NeedlessRefusal },
                &message,
            );
            let advice = message
                .split("run `")
                .skip(1)
                .filter_map(|rest| rest.split('`').next())
                .find(|command| command.contains("image state reset") == is_new)
                .ok_or_else(|| Fatal(Kind::NoWayOn, "no command applies".into()))?;
            self.record(advice);
            let outcome = run(&mut self.shell(advice), TIMEOUT);
            if !outcome.success() {
                return Err(Fatal(Kind::NoWayOn, outcome.stderr));
            }
        }
        Err(Fatal(Kind::NoWayOn, "it is still refused".into()))
    }

    fn shell(&self, script: &str) -> Command {
        let root = self.folder.path();
        let mut command = Command::new("sh");
        command.args(["-ec", script]).current_dir(root);
        command.env("PATH", format!("{}:/usr/bin:/bin", root.join("bin").display()));
        command.env("LUNKEEP_TGTD_STATE", root.join("index"));
        command.env("LUNKEEP_RUNTIME_DIR", root.join("run"));
        command.env("FAR", self.far.path());
        command.env("FLAGS", format!("--iqn {IQN} --listen 127.0.0.1:0 --json --log warn"));
        command
    }

    fn sh(&mut self, script: &str) {
        self.record(script);
        run(&mut self.shell(script), TIMEOUT).expect_success();
    }

    fn record(&mut self, line: &str) {
        let line = line.replace(self.folder.path().to_str().unwrap(), "$PWD");
        self.transcript += &format!("    {line}\n");
    }

    fn note(&mut self, text: &str) {
        text.lines().for_each(|line| self.record(&format!("# {line}")));
    }

    fn find(&mut self, kind: Kind, text: &str) {
        self.note(text);
        let transcript = self.transcript.clone();
        self.run.findings.push(Finding { kind, step: self.step, origin: self.origin, transcript });
    }
}

/// Returns the server and its portal, or the message with which it refused to start.
fn start_server(mut command: Command) -> Result<(Daemon, SocketAddr), String> {
    let mut server = Daemon::start(&mut command);
    let Some(ready) = server.find_output(TIMEOUT, |lines| serde_json::from_str::<Value>(lines.first()?).ok())
    else {
        let code = server.wait(TIMEOUT).and_then(|status| status.code());
        assert!(matches!(code, Some(1 | 2)), "{server}");
        return Err(server.log());
    };
    let portal = ready["portals"][0]["addresses"][0].as_str().unwrap().parse().unwrap();
    Ok((server, portal))
}
