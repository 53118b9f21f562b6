//! Hosts in network namespaces, each of which can be cut off from Ceph or from the initiators.
//!
//! [`Network::enter`] moves the test's thread into a new namespace with two bridges. The threads and
//! processes that it starts afterwards are there too, so start Ceph, runtimes and initiators after it. Each
//! [`Host`] has a namespace of its own and a link to both bridges.
//!
//! ```text
//! Ceph (192.0.2.1) ── storage ── host N (192.0.2.10+N, 198.51.100.10+N) ── front ── the test (198.51.100.1)
//! ```
//!
//! Nothing is added to the machine's own namespace, and everything ends with the test's process.

use std::ffi::OsStr;
use std::fs::File;
use std::marker::PhantomData;
use std::net::Ipv4Addr;
use std::os::fd::AsFd as _;
use std::process::{ChildStdin, Command};

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use super::ceph::Cluster;
use super::process::{self, Daemon, TIMEOUT};
use super::{foreign, report};

/// One of the two networks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    /// Between the hosts and Ceph.
    Storage,
    /// Between the hosts and the initiators.
    Front,
}

impl Side {
    const BOTH: [Self; 2] = [Self::Storage, Self::Front];

    fn bridge(self) -> &'static str {
        match self {
            Self::Storage => "storage",
            Self::Front => "front",
        }
    }

    fn address(self, last: u8) -> Ipv4Addr {
        match self {
            Self::Storage => Ipv4Addr::new(192, 0, 2, last),
            Self::Front => Ipv4Addr::new(198, 51, 100, last),
        }
    }
}

/// A network namespace, kept alive by a process that exits when its stdin is closed.
struct Namespace {
    holder: Daemon,
    _input: ChildStdin,
}

impl Namespace {
    fn new() -> Self {
        let (holder, input) = Daemon::with_input(foreign::command("unshare").args([
            "--net",
            "sh",
            "-c",
            "echo ready; read -r _",
        ]));
        holder.wait_for_output(|lines| lines.first().map(drop));
        let namespace = Self { holder, _input: input };
        namespace.ip("link set lo up");
        namespace
    }

    fn path(&self) -> String {
        format!("/proc/{}/ns/net", self.holder.id())
    }

    fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = foreign::command("nsenter");
        command.arg(format!("--net={}", self.path())).arg(program);
        command
    }

    #[track_caller]
    fn ip(&self, arguments: &str) {
        let ip = foreign::find("ip").expect("ip");
        process::run(self.command(ip).args(arguments.split(' ')), TIMEOUT).expect_success();
    }
}

/// The namespace with the bridges. Dropping it moves the thread back.
pub struct Network {
    hub: Namespace,
    previous: File,
    _one_thread: PhantomData<*const ()>,
}

pub(crate) fn enter(namespace: &File) {
    move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network)).expect("setns");
}

impl Network {
    /// `None` if the test was reported as skipped.
    pub fn enter() -> Option<Self> {
        if !foreign::available(&["ip", "unshare", "nsenter"]) {
            return None;
        }
        if !process::run(foreign::command("unshare").args(["--net", "true"]), TIMEOUT).success() {
            report::skip("", "only root can make network namespaces");
            return None;
        }
        let hub = Namespace::new();
        for side in Side::BOTH {
            // Set a fixed MAC address. By default a bridge takes the lowest address of its ports, so cutting
            // off one host could change it and disturb the other hosts.
            hub.ip(&format!("link add {} address 02:00:00:00:00:01 up type bridge", side.bridge()));
            hub.ip(&format!("address add {}/24 dev {}", side.address(1), side.bridge()));
        }
        let previous = File::open("/proc/thread-self/ns/net").expect("this thread's namespace");
        enter(&File::open(hub.path()).expect("the new namespace"));
        Some(Self { hub, previous, _one_thread: PhantomData })
    }

    /// Starts a cluster on the storage network, as [`Cluster::start`] does.
    pub fn ceph(&self, options: &[&str]) -> Option<Cluster> {
        Cluster::start(&[&["--address", &Side::Storage.address(1).to_string()], options].concat())
    }

    /// Adds a host. `number` must be unique and below 200.
    pub fn host(&self, number: u8) -> Host {
        let host = Host { namespace: Namespace::new(), hub: self.hub.path(), number };
        for side in Side::BOTH {
            let (link, bridge, pid) = (host.link(side), side.bridge(), host.namespace.holder.id());
            self.hub
                .ip(&format!("link add {link} master {bridge} up type veth peer name {bridge} netns {pid}"));
            host.namespace.ip(&format!("address add {}/24 dev {bridge}", host.address(side)));
            host.namespace.ip(&format!("link set {bridge} up"));
        }
        host
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        enter(&self.previous);
    }
}

/// A machine for one gateway.
pub struct Host {
    namespace: Namespace,
    hub: String,
    number: u8,
}

impl Host {
    fn link(&self, side: Side) -> String {
        format!("{}{}", side.bridge(), self.number)
    }

    /// The host's address on network `side`. Gateways listen on [`Side::Front`].
    pub fn address(&self, side: Side) -> Ipv4Addr {
        side.address(10 + self.number)
    }

    /// A command that runs `program` on this host. The spawned child's process id is that of `program`.
    pub fn command(&self, program: impl AsRef<OsStr>) -> Command {
        self.namespace.command(program)
    }

    /// Silently drops all packets between the host and one network.
    pub fn cut(&self, side: Side) {
        self.set_link(side, &["nomaster"]);
    }

    /// Ends a cut. Connections that have not timed out resume.
    pub fn heal(&self, side: Side) {
        self.set_link(side, &["master", side.bridge()]);
    }

    fn set_link(&self, side: Side, setting: &[&str]) {
        let mut command = foreign::command("nsenter");
        command.arg(format!("--net={}", self.hub)).arg(foreign::find("ip").expect("ip"));
        process::run(command.args(["link", "set", &self.link(side)]).args(setting), TIMEOUT).expect_success();
    }
}
