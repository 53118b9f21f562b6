//! Three node daemons and a target on loopback. The resource is a shell script that records where and when it
//! started, then sleeps.

use std::fs::File;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use lunkeep_initiator::iscsi::engine::state::StateFolder;
use lunkeep_initiator_node::node_daemon::control::Request;
use lunkeep_initiator_node::node_daemon::settings::{self, ClusterSettings};
use lunkeep_initiator_node::node_daemon::status::{GroupStatus, Status};
use lunkeep_tests::cut_relay::CutRelay;
use lunkeep_tests::loopback::own_address;
use lunkeep_tests::process::{self, Daemon, Outcome, TIMEOUT};
use lunkeep_tests::programs;
use lunkeep_tests::target::{Folder, Programs, Target};

pub(crate) const PROGRAMS: Programs = programs!();

/// The node names.
pub(crate) const NAMES: [&str; 3] = ["a", "b", "c"];

/// Short timers that still tolerate a loaded machine.
pub(crate) const TIMES: &str =
    "heartbeat = \"100ms\"\nmisses = 10\nself_fence = \"1500ms\"\njoin_wait = \"20s\"\n";

pub(crate) struct ThreeNodes {
    pub(crate) folder: Folder,
    /// The relay between node a and the target, with which tests cut that path.
    pub(crate) relay: CutRelay,
    pub(crate) target: Target,
    nodes: Vec<Option<Daemon>>,
}

/// One recorded start of the resource.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ResourceStart {
    pub(crate) node: String,
    pub(crate) epoch: u32,
    pub(crate) pid: u32,
    /// Time since the Unix epoch.
    pub(crate) at: Duration,
    /// The LUN's NBD socket.
    pub(crate) socket: PathBuf,
}

impl ThreeNodes {
    /// Starts nodes a, b and c, and waits until the group `data` is online on a. The group prefers the nodes
    /// in that order, and `group` adds lines to its TOML table.
    pub(crate) fn start(group: &str) -> Self {
        Self::build(PROGRAMS, group, false, 1, &[])
    }

    /// Like [`ThreeNodes::start`], but with two LUNs and the binaries in `programs`. Nodes started later with
    /// [`ThreeNodes::boot`] run the current build.
    pub(crate) fn start_as(programs: Programs) -> Self {
        Self::build(programs, "", false, 2, &[])
    }

    /// Like [`ThreeNodes::start`], but node a reaches the target through [`ThreeNodes::relay`].
    pub(crate) fn relayed(group: &str) -> Self {
        Self::build(PROGRAMS, group, true, 1, &[])
    }

    /// Like [`ThreeNodes::relayed`], with `luns` LUNs in the group.
    pub(crate) fn relayed_with(luns: usize, group: &str) -> Self {
        Self::build(PROGRAMS, group, true, luns, &[])
    }

    /// Like [`ThreeNodes::start`], with `luns` LUNs, and with each pair of `edits` replaced in the configuration.
    pub(crate) fn edited(luns: usize, edits: &[(&str, &str)]) -> Self {
        Self::build(PROGRAMS, "", false, luns, edits)
    }

    pub(crate) fn build(
        programs: Programs,
        group: &str,
        relayed: bool,
        luns: usize,
        edits: &[(&str, &str)],
    ) -> Self {
        let folder = Folder::new();
        let disk =
            |number| ["--disk".into(), format!("{},size=64M", folder.name(&format!("disk{number}.raw")))];
        let target = Target::serve_on(
            programs,
            own_address(),
            (0..luns).flat_map(disk).chain(["--allow-faults".into()]),
        );
        let luns = (0..luns).map(|number| format!("{{ url = \"{}\" }}", target.url(number)));
        let relay = CutRelay::to(target.portal());
        let nodes = NAMES
            .iter()
            .map(|name| format!("[[node]]\nname = \"{name}\"\naddresses = [\"{}\"]\n", own_address()));
        folder.write("secret", "what the nodes of this test share");
        let mut config = format!(
            "cluster = \"test\"\nstate = \"state\"\nsecret_file = \"secret\"\n{TIMES}{}[[group]]\nname = \"data\"\nnodes = [\"a\", \"b\", \"c\"]\n{group}\n\
             lun = [{}]\n[[group.resource]]\nname = \"program\"\n\
             run = \"echo $LUNKEEP_NODE $LUNKEEP_EPOCH $$ $(date +%s%N) $NBD_SOCKET >> {}; test -S $NBD_SOCKET && exec sleep 1000\"\n",
            nodes.collect::<String>(),
            luns.collect::<Vec<_>>().join(", "),
            folder.name("trace"),
        );
        for (from, to) in edits {
            assert!(config.contains(from), "{from}");
            config = config.replace(from, &to.replace("FOLDER", folder.path().to_str().unwrap()));
        }
        let portal = target.portal().to_string();
        assert!(config.contains(&portal));
        let of_a = if relayed { relay.portal().to_string() } else { portal.clone() };
        folder.write("a.toml", config.replace(&portal, &of_a));
        ["b.toml", "c.toml"].iter().for_each(|name| drop(folder.write(name, config.clone())));
        let mut trio = Self { folder, relay, target, nodes: NAMES.iter().map(|_| None).collect() };
        NAMES.iter().for_each(|name| trio.boot_as(name, &[programs.initiator]));
        trio.wait_for("all nodes report the group online on a", |trio| {
            NAMES
                .iter()
                .all(|name| trio.status(name).is_some_and(|status| online(&status) == Some("a".into())))
        });
        for node in NAMES {
            trio.wait_until_able(node);
        }
        // The daemon reports the program as started before it has written to the trace.
        if config.contains(&trio.folder.name("trace")) {
            trio.wait_for_start(0);
        }
        trio
    }

    fn node_index(name: &str) -> usize {
        NAMES.iter().position(|known| *known == name).unwrap()
    }

    pub(crate) fn boot(&mut self, name: &str) {
        self.boot_as(name, &[PROGRAMS.initiator]);
    }

    /// Starts a node, with the command line `program` in place of `lunkeep-initiator`.
    pub(crate) fn boot_as(&mut self, name: &str, program: &[&str]) {
        let mut command = Command::new(program[0]);
        command
            .args(&program[1..])
            .arg("node")
            .arg(self.folder.file(&format!("{name}.toml")))
            .args(["--name", name]);
        self.nodes[Self::node_index(name)] = Some(Daemon::start(&mut command));
    }

    pub(crate) fn node(&mut self, name: &str) -> &mut Daemon {
        self.nodes[Self::node_index(name)].as_mut().unwrap()
    }

    pub(crate) fn file(&self, node: &str, name: &str) -> PathBuf {
        self.folder.file("state").join("test").join(node).join(name)
    }

    /// Replaces text in the configuration that a node boots with.
    pub(crate) fn edit(&self, node: &str, from: &str, to: &str) {
        let name = format!("{node}.toml");
        self.folder.write(&name, std::fs::read_to_string(self.folder.file(&name)).unwrap().replace(from, to));
    }

    /// Writes the configuration of a cloned cluster with its own addresses and state directories.
    pub(crate) fn copy(&self) -> PathBuf {
        let spec = self.spec("b");
        let text = std::fs::read_to_string(self.folder.file("b.toml")).unwrap();
        let text = text.replace("state = \"state\"", &format!("state = {:?}", self.clone_state_dir()));
        let text = spec.nodes.values().fold(text, |text, node| {
            text.replace(&node.addresses[0].to_string(), &own_address().to_string())
        });
        self.folder.write("copy.toml", text.replace(&self.folder.name("trace"), "/dev/null"))
    }

    /// The state directory of the cloned cluster.
    pub(crate) fn clone_state_dir(&self) -> PathBuf {
        self.folder.file("copied")
    }

    pub(crate) fn initiator_name(&self, node: &str) -> String {
        StateFolder::open(&self.file(node, "initiator")).unwrap().name().to_string()
    }

    /// Injects `fault` into the next flush from node `name`.
    pub(crate) fn inject_flush_fault(&self, name: &str, fault: [&str; 2]) {
        let initiator = self.initiator_name(name);
        let scope = ["--operation", "flush", "--times", "1", "--initiator", &initiator];
        PROGRAMS.ctl(&self.target, &[&["fault"], &fault[..], &scope].concat());
    }

    /// Simulates a restore from backup by replacing the image of LUN 0 with an empty file.
    pub(crate) fn restore(&self) {
        let (image, backup) = (self.folder.name("disk0.raw"), self.folder.name("backup.raw"));
        std::fs::File::create(&backup).unwrap().set_len(64 << 20).unwrap();
        // Add a spare, so that the target still has a LUN while LUN 0 is replaced.
        PROGRAMS.ctl(&self.target, &["lun", "add", &self.folder.name("spare.raw,size=1M")]);
        PROGRAMS.ctl(&self.target, &["lun", "remove", "0"]);
        std::fs::rename(backup, &image).unwrap();
        // Reusing the number needs `--force`, because the nodes have seen a different image as LUN 0.
        PROGRAMS.ctl(&self.target, &["lun", "add", &image, "--number", "0", "--force"]);
    }

    pub(crate) fn grow(&self, size: u64) {
        PROGRAMS.ctl(&self.target, &["lun", "grow", "0", &size.to_string()]);
    }

    /// Loads a node's configuration.
    pub(crate) fn spec(&self, name: &str) -> ClusterSettings {
        settings::load(&self.folder.file(&format!("{name}.toml")), Some(name)).unwrap().0
    }

    /// Installs a private copy of `lunkeep-initiator`. It replaces any previous copy by rename, as package
    /// managers do.
    pub(crate) fn install(&self) -> String {
        let (new, place) = (self.folder.name("lunkeep-initiator.new"), self.folder.name("lunkeep-initiator"));
        // See `Folder::write_program` for why this process does not copy it.
        process::run(Command::new("cp").args([PROGRAMS.initiator, &new]), TIMEOUT).expect_success();
        std::fs::rename(&new, &place).unwrap();
        place
    }

    /// Builds a `lunkeep-initiator lock` command with the environment of a resource on node `name`.
    pub(crate) fn lock(&self, name: &str, arguments: &[&str]) -> Command {
        let spec = self.spec(name);
        let state = self.folder.name(&format!("locks-{name}"));
        let mut command = Command::new(PROGRAMS.initiator);
        command.args(["lock", &self.target.url(0), "--state", &state]).args(arguments);
        command.env("LUNKEEP_CLUSTER_TAG", format!("{:x}", spec.tag));
        command.env("LUNKEEP_NODE_ID", spec.node(name).unwrap().to_string());
        command
    }

    /// Advances the epoch of a stopped group's LUN, by claiming it with the command line.
    pub(crate) fn claim_repeatedly(&self, lun: usize, times: usize) {
        let url = self.target.url(lun);
        let state = self.folder.name("claims");
        for _ in 0..times {
            PROGRAMS
                .initiator(["claim", &url, "--cluster", "test", "--state", &state, "--", "true"])
                .expect_success();
        }
    }

    /// Runs `lunkeep-initiator cluster` against a node.
    pub(crate) fn cluster(&self, node: &str, arguments: &[&str]) -> Outcome {
        let mut command = Command::new(PROGRAMS.initiator);
        command.arg("cluster").arg("--socket").arg(self.file(node, "control.sock")).args(arguments);
        process::run(&mut command, TIMEOUT * 2)
    }

    pub(crate) fn status(&self, node: &str) -> Option<Status> {
        status_at(&self.file(node, "control.sock"))
    }

    pub(crate) fn group(&self, node: &str) -> GroupStatus {
        self.status(node)
            .and_then(|status| status.group("data").cloned())
            .unwrap_or_else(|| panic!("{node} is silent"))
    }

    #[track_caller]
    pub(crate) fn wait_for(&self, what: &str, mut holds: impl FnMut(&Self) -> bool) {
        let end = Instant::now() + TIMEOUT;
        while !holds(self) {
            assert!(Instant::now() < end, "timed out waiting for: {what}\n{}", self.diagnostics());
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    /// Waits until all nodes know that `node` can run the group. A node becomes a member before it has logged in
    /// to the target, and a move to it is refused until then.
    #[track_caller]
    pub(crate) fn wait_until_able(&self, node: &str) {
        let knows = |status: Status| {
            let shares = &status.group("data").unwrap().nodes;
            shares.iter().any(|share| share.name == node && share.fitness == "able")
        };
        self.wait_for("all nodes know that the node can run the group", |trio| {
            NAMES.iter().all(|name| trio.status(name).is_some_and(knows))
        });
    }

    /// Waits until all nodes are members, could run the group, and agree on its owner. Returns that node.
    #[track_caller]
    pub(crate) fn settle(&self) -> String {
        let mut owner = None;
        self.wait_for("all nodes are healthy and agree on the owner", |trio| {
            let [a, b, c] = NAMES.map(|name| trio.status(name).as_ref().and_then(owner_of_healthy_cluster));
            owner = a.filter(|a| Some(a) == b.as_ref() && b == c);
            owner.is_some() && owner == trio.starts().pop().map(|start| start.node)
        });
        owner.unwrap()
    }

    /// The merged event logs and output of all nodes, for failure messages.
    pub(crate) fn diagnostics(&self) -> String {
        let logs = NAMES.iter().flat_map(|name| {
            let text = std::fs::read_to_string(self.file(name, "events.jsonl")).unwrap_or_default();
            text.lines().map(str::to_owned).collect::<Vec<_>>()
        });
        let mut lines: Vec<String> = logs.collect();
        // Each line starts with its timestamp.
        lines.sort();
        let errors = self.nodes.iter().flatten().map(ToString::to_string);
        lines.extend(errors);
        lines.join("\n")
    }

    /// Every start of the resource so far.
    pub(crate) fn starts(&self) -> Vec<ResourceStart> {
        let text = std::fs::read_to_string(self.folder.file("trace")).unwrap_or_default();
        let parse_line = |line: &str| {
            let [node, epoch, pid, at, socket] = line.split(' ').collect::<Vec<_>>()[..] else {
                panic!("{line}")
            };
            let at = Duration::from_nanos(at.parse().unwrap());
            ResourceStart {
                node: node.into(),
                epoch: epoch.parse().unwrap(),
                pid: pid.parse().unwrap(),
                at,
                socket: socket.into(),
            }
        };
        text.lines().map(parse_line).collect()
    }

    /// Waits until the resource has started more than `count` times, and returns the next start.
    #[track_caller]
    pub(crate) fn wait_for_start(&self, count: usize) -> ResourceStart {
        self.wait_for("another start", |trio| trio.starts().len() > count);
        self.starts()[count].clone()
    }
}

/// Asks the daemon behind the control socket `path`. Tests poll this, and starting `cluster status` each time
/// would take the processor from the nodes.
pub(crate) fn status_at(path: &Path) -> Option<Status> {
    let mut socket = UnixStream::connect(path).ok()?;
    // A frozen daemon accepts the connection, and never answers.
    socket.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
    writeln!(socket, "{}", serde_json::to_string(&Request::Status).unwrap()).ok()?;
    let mut line = String::new();
    BufReader::new(socket).read_line(&mut line).ok()?;
    serde_json::from_str(&line).ok()
}

/// A FIFO in place of a node's event log, which simulates a hanging disk.
pub(crate) struct HangingLog(File);

impl HangingLog {
    /// `path` must not exist.
    pub(crate) fn at(path: &Path) -> Self {
        assert!(Command::new("mkfifo").arg(path).status().unwrap().success());
        // Opening a FIFO read-write does not block.
        let pipe = File::options().read(true).write(true).open(path).unwrap();
        rustix::io::ioctl_fionbio(&pipe, true).unwrap();
        Self(pipe)
    }

    /// Fills the pipe, so that the node's next write blocks until [`HangingLog::take`].
    pub(crate) fn hang(&mut self) {
        for len in [4096, 1] {
            while self.0.write(&vec![b'\n'; len]).is_ok() {}
        }
    }

    /// Drains the pipe, and returns whether it held any data.
    pub(crate) fn take(&mut self) -> bool {
        std::iter::from_fn(|| self.0.read(&mut [0; 4096]).ok()).count() > 0
    }
}

pub(crate) fn online(status: &Status) -> Option<String> {
    let group = status.group("data")?;
    group.node.clone().filter(|_| group.state == "online")
}

fn owner_of_healthy_cluster(status: &Status) -> Option<String> {
    let are_members = status.nodes.iter().all(|node| node.state == "member" && node.same_configuration);
    let are_able = status.group("data")?.nodes.iter().all(|node| node.fitness == "able");
    online(status).filter(|_| are_members && are_able)
}

pub(crate) fn is_suspended(pid: u32) -> bool {
    std::fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(|stat| stat.contains(") T "))
}

pub(crate) fn is_alive(pid: u32) -> bool {
    // Zombies count as dead.
    std::fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(|stat| !stat.contains(") Z "))
}

pub(crate) fn now() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap()
}

/// Whether a child of this process can create cgroups that support `cgroup.kill` (Linux 5.14). Reports a skip
/// if not.
pub(super) fn host_has_cgroups() -> bool {
    let probe = r#"own=$(findmnt -nt cgroup2 -o TARGET | head -n 1)$(sed -n 's/^0:://p' /proc/self/cgroup)
        [ -w "$own/cgroup.procs" ] && new=$(mktemp -d "$own/probe-XXXXXX") || exit 1
        [ -e "$new/cgroup.kill" ] && grep -qx domain "$new/cgroup.type"; found=$?
        rmdir "$new"; exit $found"#;
    let has =
        std::process::Command::new("sh").args(["-c", probe]).status().is_ok_and(|status| status.success());
    if !has {
        lunkeep_tests::report::skip("", "needs a writable cgroup2 file system");
    }
    has
}
