//! Three hosts, each with a node daemon and a hypervisor for the stand-in guest. The group also has the fixture's
//! `program`, which cannot migrate.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::{FileExt as _, symlink};
use std::process::Command;

use lunkeep_tests::process::{Daemon, send_signal};
use lunkeep_tests::target::{Folder, Target};
use rustix::process::Signal;

use crate::cluster::fixture::{NAMES, PROGRAMS, TIMES, ThreeNodes};

const SOURCES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/suites/nodes/cluster/migration");
const PROGRAM: &str = "[[group.resource]]\nname = \"program\"\n";

/// Longer timers than the fixture's, because a guest that is fenced on a busy machine boots again.
const PATIENT_TIMES: &str = "heartbeat = \"200ms\"\nmisses = 15\nself_fence = \"5s\"\njoin_wait = \"20s\"\n";

/// What differs from a group with one LUN and the default settings.
#[derive(Clone, Copy, Default)]
pub(super) struct Setup<'a> {
    /// Further lines for the group's table.
    pub(super) group: &'a str,
    /// Further lines for the guest's table.
    pub(super) guest: &'a str,
    pub(super) has_two_luns: bool,
    /// Node a reaches the target through [`ThreeNodes::relay`].
    pub(super) is_relayed: bool,
}

/// A line of the guests' journal.
#[derive(Clone, Debug)]
pub(super) struct Entry {
    pub(super) event: String,
    pub(super) node: String,
    /// The process ID of the guest's copy.
    pub(super) copy: u64,
    pub(super) counter: u64,
}

pub(super) struct Rig {
    pub(super) trio: ThreeNodes,
    hypervisors: BTreeMap<&'static str, Hypervisor>,
    /// The agent's and the hypervisors' files.
    folder: Folder,
    luns: usize,
}

struct Hypervisor(Daemon);

impl Hypervisor {
    fn start(folder: &Folder, node: &str) -> Self {
        for name in ["runs", "launch", "pause", "destroy"] {
            drop(fs::remove_file(folder.file(&format!("{node}.{name}"))));
        }
        let mut command = Command::new("python3");
        command.arg(format!("{SOURCES}/hypervisor.py")).arg(folder.path()).arg(node);
        let daemon = Daemon::start(&mut command);
        daemon.wait_for_output(|lines| lines.first().cloned());
        Self(daemon)
    }
}

impl Drop for Hypervisor {
    fn drop(&mut self) {
        if self.0.is_alive() {
            signal_all(&freeze_tree(self.0.id()), Signal::KILL);
        }
    }
}

/// Stops a process and its descendants, and returns their IDs.
fn freeze_tree(pid: u32) -> Vec<u32> {
    if send_signal(pid, Signal::STOP).is_err() {
        return Vec::new();
    }
    let mut tree = vec![pid];
    for thread in fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten() {
        let children = fs::read_to_string(thread.path().join("children")).unwrap_or_default();
        tree.extend(children.split_whitespace().flat_map(|child| freeze_tree(child.parse().unwrap())));
    }
    tree
}

pub(super) fn signal_all(processes: &[u32], signal: Signal) {
    for &pid in processes {
        // A process may have been exiting when it was stopped.
        let _ = send_signal(pid, signal);
    }
}

impl Rig {
    /// Starts the hosts, and waits until the guest runs on a.
    pub(super) fn start(setup: Setup<'_>) -> Self {
        let folder = Folder::new();
        fs::create_dir_all(folder.file("resource.d/test")).unwrap();
        symlink(format!("{SOURCES}/agent"), folder.file("resource.d/test/Guest")).unwrap();
        let hypervisors = NAMES.map(|node| (node, Hypervisor::start(&folder, node))).into();
        let resources = format!(
            "[[group.resource]]\nname = \"guest\"\nocf = \"test:Guest\"\ninterval = \"1s\"\n\
             env = {{ OCF_ROOT = {path:?} }}\nparams = {{ folder = {path:?}, state = \"FOLDER/state/test\" }}\n\
             {}\n{PROGRAM}",
            setup.guest,
            path = folder.path(),
        );
        let luns = if setup.has_two_luns { 2 } else { 1 };
        let edits = [(PROGRAM, resources.as_str()), (TIMES, PATIENT_TIMES)];
        let trio = ThreeNodes::build(PROGRAMS, setup.group, setup.is_relayed, luns, &edits);
        let rig = Self { trio, hypervisors, folder, luns };
        rig.wait_for_guest_on("a");
        rig
    }

    /// Makes the agent wait at `hook`.
    pub(super) fn hold(&self, hook: &str) {
        self.folder.write(&format!("hold.{hook}"), "");
    }

    /// Makes the agent fail at `hook`.
    pub(super) fn fail(&self, hook: &str) {
        self.folder.write(&format!("fail.{hook}"), "");
    }

    /// Undoes [`Rig::hold`] and [`Rig::fail`].
    pub(super) fn release(&self, hook: &str) {
        for name in ["hold", "fail"] {
            drop(fs::remove_file(self.folder.file(&format!("{name}.{hook}"))));
        }
    }

    #[track_caller]
    pub(super) fn wait_for_hook(&self, hook: &str) {
        self.trio.wait_for(hook, |_| self.folder.file(&format!("at.{hook}")).exists());
    }

    /// Stops all processes of a host, and returns their IDs.
    pub(super) fn freeze(&mut self, node: &str) -> Vec<u32> {
        [freeze_tree(self.trio.node(node).id()), freeze_tree(self.hypervisors[node].0.id())].concat()
    }

    pub(super) fn power_on(&mut self, node: &'static str) {
        self.hypervisors.insert(node, Hypervisor::start(&self.folder, node));
        self.trio.boot(node);
    }

    /// Replaces the target, which was killed, by one with the same address and disks.
    pub(super) fn restart_target(&mut self) {
        let mut command = Command::new(PROGRAMS.target);
        command.args(["serve", "--json", "--allow-faults", "--iqn", &self.trio.target.iqn()]);
        command.args(["--listen", &self.trio.target.portal().to_string()]);
        for lun in 0..self.luns {
            command.args(["--disk", &self.trio.folder.name(&format!("disk{lun}.raw"))]);
        }
        std::mem::replace(&mut self.trio.target, Target::start(command)).kill();
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.folder.file(name)).unwrap_or_default()
    }

    /// The agent's `migrate_to` and `migrate_from` so far, each with its node.
    pub(super) fn actions(&self) -> Vec<String> {
        self.read("actions").lines().map(str::to_owned).collect()
    }

    pub(super) fn journal(&self) -> Vec<Entry> {
        let parse = |line: &str| {
            let [event, node, copy, counter] = line.strip_suffix('\n')?.split(' ').collect::<Vec<_>>()[..]
            else {
                panic!("{line}")
            };
            Some(Entry {
                event: event.into(),
                node: node.into(),
                copy: copy.parse().unwrap(),
                counter: counter.parse().unwrap(),
            })
        };
        self.read("journal").split_inclusive('\n').filter_map(parse).collect()
    }

    /// The nodes on which the guest has booted.
    pub(super) fn boots(&self) -> Vec<String> {
        self.journal().into_iter().filter(|entry| entry.event == "boot").map(|entry| entry.node).collect()
    }

    /// The nodes that have a copy of the guest.
    pub(super) fn copies(&self) -> Vec<&'static str> {
        NAMES.into_iter().filter(|node| self.folder.file(&format!("{node}.runs")).exists()).collect()
    }

    /// Waits until the guest has flushed several more writes on the nodes that `is_wanted` accepts.
    #[track_caller]
    pub(super) fn wait_for_writes(&self, is_wanted: impl Fn(&str) -> bool) {
        let count = || {
            self.journal().iter().filter(|entry| entry.event == "flushed" && is_wanted(&entry.node)).count()
        };
        let before = count();
        self.trio.wait_for("the guest writes", |_| count() >= before + 5);
    }

    /// Waits until the guest writes on `node`, and has no other copy.
    #[track_caller]
    pub(super) fn wait_for_guest_on(&self, node: &str) {
        self.wait_for_writes(|writer| writer == node);
        self.trio.wait_for("the other copies are gone", |_| self.copies() == [node]);
    }

    /// Asserts that no outdated copy has written, and that the disk has every flushed write.
    #[track_caller]
    pub(super) fn check_disk(&self) {
        let disk = File::open(self.trio.folder.file("disk0.raw")).unwrap();
        let mut flushed = 0;
        for entry in self.journal() {
            match entry.event.as_str() {
                "outdated" => panic!("an outdated copy has written: {entry:?}\n{}", self.diagnostics()),
                "boot" => {
                    assert!(entry.counter >= flushed, "{flushed} is lost: {entry:?}\n{}", self.diagnostics());
                }
                "flushed" => {
                    let mut writer = [0; 8];
                    disk.read_exact_at(&mut writer, entry.counter * 512).unwrap();
                    assert_eq!(u64::from_be_bytes(writer), entry.copy, "{entry:?}\n{}", self.diagnostics());
                    flushed = flushed.max(entry.counter);
                }
                _ => {}
            }
        }
    }

    /// Waits until the guest runs on `node`, and asserts where it has booted and that its disk is intact.
    #[track_caller]
    pub(super) fn expect(&self, node: &str, boots: &[&str]) {
        self.wait_for_guest_on(node);
        assert_eq!(self.boots(), boots, "{}", self.diagnostics());
        self.check_disk();
    }

    pub(super) fn diagnostics(&self) -> String {
        let mut journal = self.journal();
        journal.dedup_by(|later, earlier| later.event == earlier.event && later.copy == earlier.copy);
        let lines: Vec<_> = journal.iter().map(|entry| format!("{entry:?}")).collect();
        format!("{}\n{}", lines.join("\n"), self.trio.diagnostics())
    }
}
