//! Three nodes as processes, and a target, on loopback. A resource is a shell that writes down where and when it started, and then sleeps.

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::net::{TcpListener, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use lunkeep_initiator::iscsi::engine::state::StateFolder;
use lunkeep_initiator::node::config;
use lunkeep_initiator::node::spec::ClusterSpec;
use lunkeep_initiator::node::status::{GroupStatus, Status};
use lunkeep_tests::cut_relay::CutRelay;
use lunkeep_tests::process::{self, Daemon, Outcome, PATIENCE};
use lunkeep_tests::programs;
use lunkeep_tests::target::{Folder, Programs, Target};

pub(crate) const PROGRAMS: Programs = programs!();

/// The nodes.
pub(crate) const NAMES: [&str; 3] = ["a", "b", "c"];

/// Short times, and yet long enough for a machine that runs other tests too.
const TIMES: &str = "heartbeat = \"100ms\"\nmisses = 10\nself_fence = \"1500ms\"\njoin_wait = \"20s\"\n";

pub(crate) struct Lab {
    folder: Folder,
    /// Between node a and the target.
    pub(crate) relay: CutRelay,
    target: Target,
    nodes: Vec<Option<Daemon>>,
}

/// A start of a resource.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Begun {
    pub(crate) node: String,
    pub(crate) epoch: u32,
    pub(crate) pid: u32,
    /// Since 1970.
    pub(crate) at: Duration,
    /// Of the LUN.
    pub(crate) socket: PathBuf,
}

impl Lab {
    /// Nodes a, b and c with a group `data` that prefers them in this order, and with these lines in its table; all run, and it is online on a.
    pub(crate) fn start(group: &str) -> Self {
        Self::build(PROGRAMS, group, false, 1)
    }

    /// The same with other programs, until a node is booted again.
    pub(crate) fn start_as(programs: Programs) -> Self {
        Self::build(programs, "", false, 1)
    }

    /// The same, and node a reaches the target over [`Lab::relay`].
    pub(crate) fn relayed(group: &str) -> Self {
        Self::build(PROGRAMS, group, true, 1)
    }

    /// The same, and the group has so many LUNs.
    pub(crate) fn relayed_with(luns: usize, group: &str) -> Self {
        Self::build(PROGRAMS, group, true, luns)
    }

    fn build(programs: Programs, group: &str, relayed: bool, luns: usize) -> Self {
        let folder = Folder::new();
        let disk =
            |number| ["--disk".into(), format!("{},size=64M", folder.name(&format!("disk{number}.raw")))];
        let target = Target::serve(programs, (0..luns).flat_map(disk).chain(["--allow-faults".into()]));
        let luns = (0..luns).map(|number| format!("{{ url = \"{}\" }}", target.url(number)));
        let relay = CutRelay::to(target.portal());
        // Held together, so that no two are the same.
        let sockets: Vec<(UdpSocket, TcpListener)> = NAMES.iter().map(|_| sockets()).collect();
        let nodes = NAMES.iter().zip(&sockets).map(|(name, (socket, _))| {
            format!("[[node]]\nname = \"{name}\"\naddresses = [\"{}\"]\n", socket.local_addr().unwrap())
        });
        folder.write("secret", "what the nodes of this test share");
        let config = format!(
            "cluster = \"test\"\nstate = \"state\"\nsecret_file = \"secret\"\n{TIMES}{}[[group]]\nname = \"data\"\nnodes = [\"a\", \"b\", \"c\"]\n{group}\n\
             lun = [{}]\n[[group.resource]]\nname = \"program\"\n\
             run = \"echo $LUNKEEP_NODE $LUNKEEP_EPOCH $$ $(date +%s%N) $NBD_SOCKET >> {}; test -S $NBD_SOCKET && exec sleep 1000\"\n",
            nodes.collect::<String>(),
            luns.collect::<Vec<_>>().join(", "),
            folder.name("trace"),
        );
        let portal = target.portal().to_string();
        assert!(config.contains(&portal));
        let of_a = if relayed { relay.portal().to_string() } else { portal.clone() };
        folder.write("a.toml", config.replace(&portal, &of_a));
        ["b.toml", "c.toml"].iter().for_each(|name| drop(folder.write(name, config.clone())));
        drop(sockets);
        let mut lab = Self { folder, relay, target, nodes: NAMES.iter().map(|_| None).collect() };
        NAMES.iter().for_each(|name| lab.boot_as(name, &[programs.initiator]));
        lab.wait_for("data online on a, as all see it", |lab| {
            NAMES
                .iter()
                .all(|name| lab.status(name).is_some_and(|status| online(&status) == Some("a".into())))
        });
        lab
    }

    fn place(name: &str) -> usize {
        NAMES.iter().position(|known| *known == name).unwrap()
    }

    pub(crate) fn boot(&mut self, name: &str) {
        self.boot_as(name, &[PROGRAMS.initiator]);
    }

    /// Starts a node with other words for `lunkeep-initiator`.
    pub(crate) fn boot_as(&mut self, name: &str, program: &[&str]) {
        let mut command = Command::new(program[0]);
        command
            .args(&program[1..])
            .arg("node")
            .arg(self.folder.file(&format!("{name}.toml")))
            .args(["--name", name]);
        self.nodes[Self::place(name)] = Some(Daemon::start(&mut command));
    }

    pub(crate) fn node(&mut self, name: &str) -> &mut Daemon {
        self.nodes[Self::place(name)].as_mut().unwrap()
    }

    pub(crate) fn file(&self, node: &str, name: &str) -> PathBuf {
        self.folder.file("state").join("test").join(node).join(name)
    }

    /// Replaces text in the configuration that a node boots with.
    pub(crate) fn edit(&self, node: &str, from: &str, to: &str) {
        let name = format!("{node}.toml");
        self.folder.write(&name, std::fs::read_to_string(self.folder.file(&name)).unwrap().replace(from, to));
    }

    /// Writes the configuration of a copy of the cluster, whose nodes have hosts and folders of their own.
    pub(crate) fn copy(&self) -> PathBuf {
        let spec = self.spec("b");
        let sockets: Vec<_> = spec.nodes.iter().map(|_| sockets()).collect();
        let text = std::fs::read_to_string(self.folder.file("b.toml")).unwrap();
        let text = text.replace("state = \"state\"", &format!("state = {:?}", self.copied()));
        let text = spec.nodes.values().zip(&sockets).fold(text, |text, (node, (socket, _))| {
            text.replace(&node.addresses[0].to_string(), &socket.local_addr().unwrap().to_string())
        });
        self.folder.write("copy.toml", text.replace(&self.folder.name("trace"), "/dev/null"))
    }

    /// The folder of its nodes.
    pub(crate) fn copied(&self) -> PathBuf {
        self.folder.file("copied")
    }

    /// Has the target meet the next flush of a node with this fault.
    pub(crate) fn disturb_flush(&self, name: &str, fault: [&str; 2]) {
        let state = StateFolder::open(&self.file(name, "initiator")).unwrap();
        let scope = ["--operation", "flush", "--times", "1", "--initiator", state.name().as_str()];
        PROGRAMS.ctl(&self.target, &[&["fault"], &fault[..], &scope].concat());
    }

    /// Gives LUN 0 other content, as a restore from a backup does.
    pub(crate) fn restore(&self) {
        let (image, backup) = (self.folder.name("disk0.raw"), self.folder.name("backup.raw"));
        std::fs::File::create(&backup).unwrap().set_len(64 << 20).unwrap();
        std::fs::rename(backup, image).unwrap();
        PROGRAMS.ctl(&self.target, &["lun", "reopen", "0"]);
    }

    pub(crate) fn grow(&self, size: u64) {
        PROGRAMS.ctl(&self.target, &["lun", "grow", "0", &size.to_string()]);
    }

    /// What the node is told of the cluster.
    pub(crate) fn spec(&self, name: &str) -> ClusterSpec {
        config::load(&self.folder.file(&format!("{name}.toml")), Some(name)).unwrap().0
    }

    /// Puts `lunkeep-initiator` where no other test uses it, in the place of what is there already, as package managers do it.
    pub(crate) fn install(&self) -> String {
        let (new, place) = (self.folder.name("lunkeep-initiator.new"), self.folder.name("lunkeep-initiator"));
        std::fs::copy(PROGRAMS.initiator, &new).unwrap();
        std::fs::rename(&new, &place).unwrap();
        place
    }

    /// `lunkeep-initiator lock`, as a resource on this node runs it.
    pub(crate) fn lock(&self, name: &str, arguments: &[&str]) -> Command {
        let spec = self.spec(name);
        let state = self.folder.name(&format!("locks-{name}"));
        let mut command = Command::new(PROGRAMS.initiator);
        command.args(["lock", &self.target.url(0), "--state", &state]).args(arguments);
        command.env("LUNKEEP_CLUSTER_TAG", format!("{:x}", spec.tag));
        command.env("LUNKEEP_NODE_ID", spec.node(name).unwrap().to_string());
        command
    }

    /// Asks a node.
    pub(crate) fn cluster(&self, node: &str, arguments: &[&str]) -> Outcome {
        let mut command = Command::new(PROGRAMS.initiator);
        command.arg("cluster").arg("--socket").arg(self.file(node, "control.sock")).args(arguments);
        process::run(&mut command, PATIENCE * 2)
    }

    pub(crate) fn status(&self, node: &str) -> Option<Status> {
        let outcome = self.cluster(node, &["--json", "status"]);
        serde_json::from_str(&outcome.stdout).ok()
    }

    pub(crate) fn group(&self, node: &str) -> GroupStatus {
        self.status(node)
            .and_then(|status| status.group("data").cloned())
            .unwrap_or_else(|| panic!("{node} is silent"))
    }

    #[track_caller]
    pub(crate) fn wait_for(&self, what: &str, mut holds: impl FnMut(&Self) -> bool) {
        let end = Instant::now() + PATIENCE;
        while !holds(self) {
            assert!(Instant::now() < end, "not in time: {what}\n{}", self.story());
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    /// What all nodes have written down.
    pub(crate) fn story(&self) -> String {
        let logs = NAMES.iter().flat_map(|name| {
            let text = std::fs::read_to_string(self.file(name, "events.jsonl")).unwrap_or_default();
            text.lines().map(str::to_owned).collect::<Vec<_>>()
        });
        let mut lines: Vec<String> = logs.collect();
        // Each begins with its time.
        lines.sort();
        let errors = self.nodes.iter().flatten().map(ToString::to_string);
        lines.extend(errors);
        lines.join("\n")
    }

    /// Every start of the resource so far.
    pub(crate) fn begun(&self) -> Vec<Begun> {
        let text = std::fs::read_to_string(self.folder.file("trace")).unwrap_or_default();
        let begun = |line: &str| {
            let [node, epoch, pid, at, socket] = line.split(' ').collect::<Vec<_>>()[..] else {
                panic!("{line}")
            };
            let at = Duration::from_nanos(at.parse().unwrap());
            Begun {
                node: node.into(),
                epoch: epoch.parse().unwrap(),
                pid: pid.parse().unwrap(),
                at,
                socket: socket.into(),
            }
        };
        text.lines().map(begun).collect()
    }

    /// The next start of the resource after the first `count`.
    #[track_caller]
    pub(crate) fn next(&self, count: usize) -> Begun {
        self.wait_for("another start", |lab| lab.begun().len() > count);
        self.begun()[count].clone()
    }
}

/// The log of a node on a disk that can hang: a pipe.
pub(crate) struct HangingLog(File);

impl HangingLog {
    /// There must be nothing at `path` yet.
    pub(crate) fn at(path: &Path) -> Self {
        assert!(Command::new("mkfifo").arg(path).status().unwrap().success());
        // Who opens it for both waits for nobody.
        let pipe = File::options().read(true).write(true).open(path).unwrap();
        rustix::io::ioctl_fionbio(&pipe, true).unwrap();
        Self(pipe)
    }

    /// The next record will not be taken before [`HangingLog::take`].
    pub(crate) fn hang(&mut self) {
        for len in [4096, 1] {
            while self.0.write(&vec![b'\n'; len]).is_ok() {}
        }
    }

    /// Takes all there is, and says whether there was anything.
    pub(crate) fn take(&mut self) -> bool {
        std::iter::from_fn(|| self.0.read(&mut [0; 4096]).ok()).count() > 0
    }
}

/// For heartbeats and for help: of one number.
pub(crate) fn sockets() -> (UdpSocket, TcpListener) {
    let pair = || {
        let listener = TcpListener::bind("127.0.0.1:0").ok()?;
        Some((UdpSocket::bind(listener.local_addr().ok()?).ok()?, listener))
    };
    (0..100).find_map(|_| pair()).expect("a port that is free for both")
}

pub(crate) fn online(status: &Status) -> Option<String> {
    let group = status.group("data")?;
    group.node.clone().filter(|_| group.state == "online")
}

pub(crate) fn runs(pid: u32) -> bool {
    // A zombie has ended.
    std::fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(|stat| !stat.contains(") Z "))
}

pub(crate) fn now() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap()
}
