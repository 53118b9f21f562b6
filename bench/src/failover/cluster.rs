//! A cluster of real processes in a private network: three nodes, a target, and a writer on the node that
//! owns the LUN.

use std::io::{Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use lunkeep_initiator_client::limits::CLAIM_PAUSE;
use lunkeep_initiator_node::node_daemon::control::{AdminCommand, Reply, Request};
use lunkeep_initiator_node::node_daemon::daemon::control_socket;
use lunkeep_initiator_node::node_daemon::journal::Entry;
use lunkeep_initiator_node::node_daemon::policy::EventKind;
use lunkeep_initiator_node::node_daemon::status::Status;
use lunkeep_tests::process::{Daemon, TIMEOUT};
use lunkeep_tests::random::Random;
use lunkeep_tests::target::{Folder, Target};
use rustix::process::Signal;

use super::network::{Network, TARGET};
use super::now;
use super::overlap::{Activity, Overlap};
use super::records::{Answer, Answers, BLOCK_LEN, BLOCKS, Ledger};
use super::timeline::{Fault, Outage, Steps, split};

const NAMES: [&str; 3] = ["a", "b", "c"];
/// Number of records that an owner writes before the next fault.
const RECORDS: usize = 100;
/// The longest heartbeat interval, in microseconds. Faults are injected at a random point within it.
const HEARTBEAT: u64 = 200_000;

/// A named set of cluster timers.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Timers {
    pub(crate) name: &'static str,
    config: &'static str,
    allows_overlap: bool,
}

/// The timers are documented in docs/internals/membership.md.
pub(crate) static TIMERS: [Timers; 3] = [
    Timers { name: "default", config: "", allows_overlap: false },
    Timers {
        name: "aggressive",
        config: "heartbeat = \"50ms\"\nmisses = 4\nself_fence = \"1s\"\n",
        allows_overlap: false,
    },
    Timers { name: "allow_overlap", config: "", allows_overlap: true },
];

/// The programs under test.
#[derive(Clone, Debug)]
pub(crate) struct Programs {
    pub(crate) target: String,
    pub(crate) initiator: String,
}

/// The fields are declared in drop order.
pub(crate) struct Cluster {
    nodes: Vec<Daemon>,
    target: Target,
    network: Network,
    folder: Folder,
    programs: Programs,
    answers: Answers,
    activity: Activity,
    allows_overlap: bool,
    ledger: Ledger,
    random: Random,
}

impl Cluster {
    pub(crate) fn start(programs: &Programs, timers: &Timers, random: Random) -> Self {
        let folder = Folder::new();
        let network = Network::new(NAMES.len());
        let mut serve = network.at_target(&programs.target);
        serve.args(["serve", "--json", "--listen", TARGET, "--others", "allow", "--log", "warn", "--disk"]);
        let target = Target::start({
            serve.arg(format!("{},size=8M", folder.name("disk.raw")));
            serve
        });
        let nodes = NAMES.iter().enumerate().map(|(number, name)| {
            format!("[[node]]\nname = {name:?}\naddresses = [\"{}:7411\"]\n", Network::address(number))
        });
        let records = folder.name("records");
        std::fs::create_dir(&records).expect("a folder for answers");
        let writer = crate::programs::this();
        let activity = Activity::new(Path::new(&records));
        let config = format!(
            "cluster = \"failovers\"\nstate = \"state\"\n{}{}[[group]]\nname = \"data\"\nnodes = {NAMES:?}\nlun = [{{ url = {:?} }}]\n\
             allow_overlap = {}\n[[group.resource]]\nname = \"writer\"\nrun = [{writer:?}, \"failover\", \"--write\", {records:?}]\n{}",
            timers.config,
            nodes.collect::<String>(),
            target.url(0),
            timers.allows_overlap,
            activity.address_resource(),
        );
        folder.write_cluster("cluster.toml", config);
        let answers = Answers::new(Path::new(&records));
        let mut cluster = Self {
            nodes: Vec::new(),
            target,
            network,
            folder,
            programs: programs.clone(),
            answers,
            activity,
            allows_overlap: timers.allows_overlap,
            ledger: Ledger::new(),
            random,
        };
        cluster.nodes = (0..NAMES.len()).map(|node| cluster.boot(node)).collect();
        cluster
    }

    fn boot(&self, node: usize) -> Daemon {
        let mut command = self.network.at_node(node, &self.programs.initiator);
        command.arg("node").arg(self.folder.file("cluster.toml")).args(["--name", NAMES[node]]);
        // Log only errors. The event log has everything else.
        Daemon::start(command.env("LUNKEEP_LOG", "error"))
    }

    /// Injects `fault` into the LUN's owner, and repairs it once another node writes. Returns `None` if the
    /// resource group had already failed over for another reason.
    pub(crate) fn fail(&mut self, fault: Fault) -> Option<(Steps, Overlap)> {
        let (owner, epoch) = self.settle();
        // Wait for `CLAIM_PAUSE`, because a node that has just lost a claim does not claim again during that
        // time.
        sleep(CLAIM_PAUSE + Duration::from_micros(self.random.below(HEARTBEAT)));
        let (starts, duplicates) = self.activity.address_starts();
        let begun = now();
        match fault {
            Fault::Kill => self.nodes[owner].kill(),
            Fault::Freeze => self.nodes[owner].signal(Signal::STOP),
            Fault::Cut => self.network.cut(owner),
            Fault::Split => self.network.split(owner, true),
            Fault::Move => self.hand_over(owner),
        }
        let acknowledged = |answer: &Answer| answer.error == 0;
        let (next, to) = self.wait("another node writes", |cluster| {
            let next = Some(cluster.answers.newest()).filter(|next| *next > epoch)?;
            let first = cluster.answers.of(next, 0).into_iter().find(acknowledged)?;
            (first.at > begun).then_some((next, first.at))
        });
        let address = self.wait("another node has the address", |cluster| {
            let (all, overlaps) = cluster.activity.address_starts();
            (all > starts).then_some(overlaps > duplicates)
        });
        let others: Vec<_> =
            (0..NAMES.len()).filter(|node| *node != owner).map(|node| self.events(node)).collect();
        let steps = |from, old: &[Entry]| split(Outage { from, to }, NAMES[owner], old, &others, next);
        if fault == Fault::Move {
            let (old, records) = (self.events(owner), self.answers.of(epoch, 0));
            let lost = |record: &Entry| record.event == EventKind::Lost && record.time * 1000 > records[0].at;
            if old.iter().any(lost) {
                return None;
            }
            assert!(records.iter().all(acknowledged), "a write failed in a planned move\n{}", self.story());
            let overlap = self.check_overlap(epoch, next, address);
            return Some((steps(records[records.len() - 1].at, &old)?, overlap));
        }
        let steps = steps(begun, &[]);
        sleep(Duration::from_micros(self.random.below(HEARTBEAT)));
        match fault {
            Fault::Kill => self.nodes[owner] = self.boot(owner),
            Fault::Freeze => self.nodes[owner].signal(Signal::CONT),
            Fault::Cut => self.network.mend(owner),
            Fault::Split => self.network.split(owner, false),
            Fault::Move => {}
        }
        if fault != Fault::Kill {
            self.wait("the old owner releases the group", |cluster| {
                cluster.check();
                let released =
                    |record: &Entry| record.event == EventKind::Released && record.time * 1000 > begun;
                cluster.events(owner).iter().any(released).then_some(())
            });
        }
        let overlap = self.check_overlap(epoch, next, address);
        Some((steps?, overlap))
    }

    /// Judges the failover from epoch `old` to `new`, once the old owner has ended its resources.
    fn check_overlap(&self, old: u32, new: u32, address: bool) -> Overlap {
        let overlap = Overlap { writer: self.activity.writers_overlap(old, new), address };
        assert!(
            self.allows_overlap || overlap == Overlap::default(),
            "{overlap:?} before epoch {new}\n{}",
            self.story()
        );
        overlap
    }

    /// Asks a random node to move the group away from `owner`.
    fn hand_over(&mut self, owner: usize) {
        let to = (owner + 1 + self.random.index(NAMES.len() - 1)) % NAMES.len();
        let told = self.random.index(NAMES.len());
        let order = Request::Command(AdminCommand::Move {
            group: "data".into(),
            node: NAMES[to].into(),
            cold: false,
        });
        // Retry, because the move is refused while the destination is still cleaning up after its last claim.
        self.wait("the move command is accepted", |cluster| {
            let reply: Reply = serde_json::from_str(&cluster.ask(told, &order)?).ok()?;
            (reply == Reply::Done).then_some(())
        });
    }

    /// Waits until one node has written enough records, and all nodes agree that it is the owner and that all
    /// are eligible. Returns its index and epoch.
    fn settle(&mut self) -> (usize, u32) {
        self.wait("all nodes are healthy and agree on the owner", |cluster| {
            cluster.check();
            sleep(Duration::from_millis(20));
            let owners = (0..NAMES.len()).map(|node| cluster.owner(node)).collect::<Option<Vec<_>>>()?;
            let (owner, epoch) = owners[0];
            let writes = cluster.answers.of(epoch, 0).len() >= RECORDS;
            (writes && owners.iter().all(|other| *other == owners[0])).then_some((owner, epoch))
        })
    }

    /// The owner and epoch according to `node`, provided that it reports all nodes as healthy.
    fn owner(&self, node: usize) -> Option<(usize, u32)> {
        let status: Status = serde_json::from_str(&self.ask(node, &Request::Status)?).ok()?;
        let group = status.group("data")?;
        let well = status.nodes.iter().all(|node| node.state == "member")
            && group.nodes.iter().all(|share| share.fitness == "able")
            && group.state == "online";
        let owner = NAMES.iter().position(|name| Some(*name) == group.node.as_deref())?;
        well.then_some((owner, group.epoch?))
    }

    /// A node's recent events.
    fn events(&self, node: usize) -> Vec<Entry> {
        let lines = self.ask(node, &Request::Events { follow: false }).unwrap_or_default();
        lines.lines().filter_map(|line| serde_json::from_str(line).ok()).collect()
    }

    /// Sends a request to a node's control socket. Returns `None` if there is no response.
    fn ask(&self, node: usize, question: &Request) -> Option<String> {
        let state = self.folder.file("state").join("failovers").join(NAMES[node]);
        let mut stream = UnixStream::connect(control_socket(&state)).ok()?;
        stream.set_read_timeout(Some(Duration::from_secs(1))).ok()?;
        let question = serde_json::to_string(question).expect("a question");
        stream.write_all(format!("{question}\n").as_bytes()).ok()?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer).ok()?;
        Some(answer)
    }

    /// Reads the image file directly, and checks it against the acknowledged writes.
    fn check(&mut self) {
        self.ledger.update(&self.answers);
        let disk = std::fs::read(self.folder.file("disk.raw")).expect("the disk");
        let result = self.ledger.check(&disk[..BLOCKS * BLOCK_LEN]);
        result.unwrap_or_else(|damage| panic!("{damage}\n{}", self.story()));
    }

    #[track_caller]
    fn wait<T>(&mut self, what: &str, mut find: impl FnMut(&mut Self) -> Option<T>) -> T {
        let end = Instant::now() + TIMEOUT;
        loop {
            if let Some(found) = find(self) {
                return found;
            }
            assert!(Instant::now() < end, "timed out waiting for: {what}\n{}", self.story());
            sleep(Duration::from_millis(2));
        }
    }

    /// The recent events and error output of all nodes, for failure messages.
    fn story(&self) -> String {
        let mut lines: Vec<String> = Vec::new();
        for name in NAMES {
            let file = self.folder.file("state").join("failovers").join(name).join("events.jsonl");
            let text = std::fs::read_to_string(file).unwrap_or_default();
            lines.extend(text.lines().rev().take(50).map(str::to_owned));
        }
        // This sorts by time, because each line starts with its timestamp.
        lines.sort();
        lines.extend(self.nodes.iter().map(ToString::to_string));
        lines.join("\n")
    }

    /// Shuts down the cluster and checks the disk once more. Returns the number of acknowledged records.
    pub(crate) fn end(mut self) -> u64 {
        self.settle();
        self.nodes.iter_mut().for_each(Daemon::kill);
        self.check();
        let Self { target, ledger, .. } = self;
        target.stop();
        ledger.acknowledged
    }
}
