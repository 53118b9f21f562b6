//! Nodes on hosts of their own, whose addresses come and go and whose networks fail.
//!
//! The nodes reach the target over the harness's storage network, which no test cuts. Their heartbeat networks
//! are subnets on the links of the front network, so that each can fail by itself.

use std::collections::BTreeMap;
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::time::{Duration, Instant};

use lunkeep_tests::cut_relay::CutRelay;
use lunkeep_tests::foreign;
use lunkeep_tests::network::{Host, Network, Side};
use lunkeep_tests::process::{self, Daemon, Outcome, TIMEOUT};
use lunkeep_tests::target::{Folder, Target};
use rustix::process::Signal;
use serde_json::Value;

use super::fixture::PROGRAMS;

const NODES: [&str; 2] = ["a", "b"];
const PORT: u16 = 7411;
const METRICS_PORT: u16 = 9261;
const READY: &str = "data: ready to fail over to b";

/// The addresses of a heartbeat network. The nodes have the numbers 1 and 2 in it, and the test has 9.
#[derive(Clone, Copy)]
enum Subnet {
    V4(u8),
    V6(u8),
}

impl Subnet {
    fn address(self, number: u8, port: u16) -> SocketAddr {
        let text = match self {
            Self::V4(subnet) => format!("10.0.{subnet}.{number}:{port}"),
            Self::V6(subnet) => format!("[2001:db8:{subnet}::{number}]:{port}"),
        };
        text.parse().unwrap()
    }

    /// The heartbeat address of `node`.
    fn of(self, node: &str) -> SocketAddr {
        self.address(number(node), PORT)
    }

    /// The arguments of `ip address` for an address that is usable at once.
    fn assignment(self, number: u8) -> String {
        let address = self.address(number, 0).ip();
        match self {
            Self::V4(_) => format!("{address}/24 dev front"),
            Self::V6(_) => format!("{address}/64 dev front nodad"),
        }
    }
}

fn number(node: &str) -> u8 {
    if node == "a" { 1 } else { 2 }
}

struct Hosts {
    nodes: BTreeMap<&'static str, Daemon>,
    hosts: BTreeMap<&'static str, Host>,
    subnets: Vec<Subnet>,
    /// Where the nodes reach the target.
    portal: SocketAddr,
    /// A second way to the target, which tests can cut.
    relay: CutRelay,
    _target: Target,
    folder: Folder,
    _network: Network,
}

impl Hosts {
    /// Gives both hosts all their addresses, but starts no node. The metrics of a are on the last network.
    fn new(subnets: &[Subnet]) -> Option<Self> {
        let network = Network::enter()?;
        let folder = Folder::new();
        let data = folder.name("data.raw,size=16M");
        let coordinator = folder.name("coordinator.raw,size=4M");
        let target = Target::serve(PROGRAMS, ["--disk", &data, "--disk", &coordinator]);
        let relay = CutRelay::to(target.portal());
        let portal = forward(target.portal());
        let mut hosts = BTreeMap::new();
        for node in NODES {
            hosts.insert(node, network.host(number(node)));
            folder.write_cluster(&format!("{node}.toml"), configuration(subnets, &target.iqn(), portal));
        }
        let nodes = BTreeMap::new();
        let rig = Self {
            nodes,
            hosts,
            subnets: subnets.to_vec(),
            portal,
            relay,
            _target: target,
            folder,
            _network: network,
        };
        for &subnet in subnets {
            let mut command = foreign::command("ip");
            command.args(["address", "add"]).args(subnet.assignment(9).split(' '));
            process::run(&mut command, TIMEOUT).expect_success();
            for node in NODES {
                rig.add_address(node, subnet);
            }
        }
        Some(rig)
    }

    #[track_caller]
    fn shell(&self, host: &str, script: &str) {
        let mut command = self.hosts[host].command("sh");
        process::run(command.env("PATH", foreign::path()).args(["-ec", script]), TIMEOUT).expect_success();
    }

    /// Replaces text in the file of `node`.
    fn edit(&self, node: &str, from: &str, to: &str) {
        let name = format!("{node}.toml");
        let config = std::fs::read_to_string(self.folder.file(&name)).unwrap();
        self.folder.write(&name, config.replace(from, to));
    }

    fn add_address(&self, node: &str, subnet: Subnet) {
        self.shell(node, &format!("ip address add {}", subnet.assignment(number(node))));
    }

    fn remove_address(&self, node: &str, subnet: Subnet) {
        self.shell(node, &format!("ip address del {}", subnet.assignment(number(node))));
    }

    /// Gives `node` an IPv6 address whose search for a duplicate outlasts the test.
    fn make_tentative(&self, node: &str, subnet: Subnet) {
        self.remove_address(node, subnet);
        self.shell(node, "echo 1000 > /proc/sys/net/ipv6/conf/front/dad_transmits");
        self.shell(node, &format!("ip address add {}/64 dev front", subnet.of(node).ip()));
    }

    /// Silently drops what `from` sends to `to` on `subnet`, by giving it a hardware address that no host has.
    fn block(&self, from: &str, to: &str, subnet: Subnet) {
        let address = subnet.of(to).ip();
        self.shell(from, &format!("ip neighbour replace {address} lladdr 02:00:00:00:00:ff dev front"));
    }

    /// Runs `lunkeep-initiator node` on `host` until it ends.
    fn run_node(&self, host: &str, arguments: &[&str]) -> Outcome {
        let mut command = self.hosts[host].command(PROGRAMS.initiator);
        command.arg("node").arg(self.folder.file(&format!("{host}.toml"))).args(arguments);
        process::run(&mut command, TIMEOUT)
    }

    fn boot(&mut self, node: &'static str) {
        let mut command = self.hosts[node].command(PROGRAMS.initiator);
        command.arg("node").arg(self.folder.file(&format!("{node}.toml"))).args(["--name", node]);
        self.nodes.insert(node, Daemon::start(&mut command));
    }

    /// Starts both nodes, and waits until the group runs on a and could fail over.
    fn start(&mut self) {
        self.boot("a");
        self.boot("b");
        self.wait_shown("a", READY);
    }

    /// Starts both nodes, cuts the path from a to the target, and waits until b forwards its I/O.
    fn start_redirected(&mut self) {
        self.edit("a", &self.portal.to_string(), &forward(self.relay.portal()).to_string());
        self.start();
        self.relay.cut();
        self.wait_shown("a", "a through b");
    }

    fn cluster(&self, node: &str, words: &[&str]) -> Outcome {
        let socket = self.folder.name(&format!("state/lab/{node}/control.sock"));
        PROGRAMS.initiator([&["cluster", "--socket", &socket], words].concat())
    }

    /// Waits until the status on `node` satisfies `holds`, and returns it.
    #[track_caller]
    fn wait_status(&self, node: &str, holds: impl Fn(&str) -> bool) -> String {
        let end = Instant::now() + TIMEOUT;
        loop {
            let status = self.cluster(node, &["status"]).stdout;
            if holds(&status) {
                return status;
            }
            let logs: String = self.nodes.values().map(ToString::to_string).collect();
            assert!(Instant::now() < end, "the status on {node} stays:\n{status}\n{logs}");
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    #[track_caller]
    fn wait_shown(&self, node: &str, text: &str) -> String {
        self.wait_status(node, |status| status.contains(text))
    }

    /// Waits until both nodes hear each other on every network.
    #[track_caller]
    fn wait_for_all_networks(&self) {
        for node in NODES {
            self.wait_status(node, |status| status.contains(READY) && !status.contains("note:"));
        }
    }

    /// Asserts that `text` names UDP and both ends of every network.
    #[track_caller]
    fn assert_names_networks(&self, text: &str) {
        assert!(text.contains("UDP"), "{text}");
        for subnet in &self.subnets {
            for node in NODES {
                assert!(text.contains(&subnet.of(node).to_string()), "{text}");
            }
        }
    }
}

fn configuration(subnets: &[Subnet], iqn: &str, portal: SocketAddr) -> String {
    let [a, b] =
        NODES.map(|node| subnets.iter().map(|subnet| subnet.of(node).to_string()).collect::<Vec<_>>());
    let metrics = subnets.last().unwrap().address(1, METRICS_PORT);
    format!(
        r#"cluster = "lab"
        state = "state"
        heartbeat = "100ms"
        misses = 10
        join_wait = "20s"
        node = [{{ name = "a", addresses = {a:?}, metrics = "{metrics}" }}, {{ name = "b", addresses = {b:?} }}]
        coordinator = [{{ url = "iscsi://{portal}/{iqn}/1" }}]
        [[group]]
        name = "data"
        nodes = ["a", "b"]
        lun = [{{ url = "iscsi://{portal}/{iqn}/0" }}]
        resource = [{{ name = "program", run = "exec sleep 1000" }}]
        "#
    )
}

/// Offers `portal`, which is on the test's loopback interface, on the storage network.
fn forward(portal: SocketAddr) -> SocketAddr {
    let listener = TcpListener::bind("192.0.2.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let Ok(server) = TcpStream::connect(portal) else { continue };
            copy_until_closed(client.try_clone().unwrap(), server.try_clone().unwrap());
            copy_until_closed(server, client);
        }
    });
    address
}

fn copy_until_closed(mut from: TcpStream, mut to: TcpStream) {
    drop(to.set_nodelay(true));
    std::thread::spawn(move || {
        drop(std::io::copy(&mut from, &mut to));
        drop(to.shutdown(Shutdown::Both));
    });
}

/// Starts a without its address on `late`, which `take_away` makes unusable, and then lets it come and go.
fn address_is_used_whenever_it_exists(late: Subnet, take_away: fn(&Hosts, &str, Subnet)) {
    let first = Subnet::V4(1);
    let Some(mut hosts) = Hosts::new(&[first, late]) else { return };
    take_away(&hosts, "a", late);
    let note = format!("the address {} of a is absent", late.of("a"));
    let checked = hosts.run_node("a", &["--name", "a", "--check"]);
    assert!(checked.success() && checked.stderr.contains(&note), "{checked}");

    hosts.start();
    hosts.nodes["a"].wait_for_log(&note);
    let report = hosts.cluster("a", &["check"]).expect_success();
    assert!(report.contains(&note) && report.contains(READY), "{report}");

    hosts.shell("a", &format!("ip address flush dev front to {}", late.of("a").ip()));
    hosts.add_address("a", late);
    hosts.wait_for_all_networks();
    hosts.remove_address("a", late);
    hosts.wait_shown("a", &note);
    hosts.add_address("a", late);
    hosts.wait_for_all_networks();
    for port in [PORT, METRICS_PORT] {
        TcpStream::connect(late.address(1, port)).unwrap();
    }

    // Without a route, every send on the first network fails.
    hosts.remove_address("a", first);
    let status = hosts.wait_shown("b", "the heartbeats of a do not arrive on every network");
    assert!(status.contains(&first.of("a").to_string()) && status.contains(READY), "{status}");
    let report: Value =
        serde_json::from_str(&hosts.cluster("b", &["check", "--json"]).expect_success()).unwrap();
    assert_eq!(report["notes"].as_array().unwrap().len(), 1, "{report}");
}

#[test]
#[ignore = "system tier"]
fn absent_ipv4_address_is_used_whenever_it_exists() {
    address_is_used_whenever_it_exists(Subnet::V4(2), Hosts::remove_address);
}

#[test]
#[ignore = "system tier"]
fn absent_ipv6_address_is_used_whenever_it_exists() {
    address_is_used_whenever_it_exists(Subnet::V6(2), Hosts::remove_address);
}

#[test]
#[ignore = "system tier"]
fn tentative_address_is_used_once_it_is_ready() {
    address_is_used_whenever_it_exists(Subnet::V6(2), Hosts::make_tentative);
}

#[test]
#[ignore = "system tier"]
fn node_starts_while_its_only_address_is_tentative() {
    let subnet = Subnet::V6(1);
    let Some(mut hosts) = Hosts::new(&[subnet]) else { return };
    hosts.make_tentative("b", subnet);
    hosts.boot("b");
    hosts.wait_shown("b", "still tentative");
}

#[test]
#[ignore = "system tier"]
fn node_is_refused_on_the_host_of_another() {
    let Some(hosts) = Hosts::new(&[Subnet::V4(1), Subnet::V6(2)]) else { return };
    for nonlocal_bind in [0, 1] {
        for family in ["ipv4", "ipv6"] {
            hosts.shell("b", &format!("echo {nonlocal_bind} > /proc/sys/net/{family}/ip_nonlocal_bind"));
        }
        let refused = hosts.run_node("b", &["--name", "a"]);
        assert!(refused.code() == Some(1) && refused.stderr.contains("use `--name b`"), "{refused}");
        assert!(!hosts.folder.file("state").exists());
        let checked = hosts.run_node("b", &["--name", "a", "--check"]);
        assert!(checked.success() && checked.stderr.contains("a would not start here"), "{checked}");
    }
}

#[test]
#[ignore = "system tier"]
fn both_nodes_name_the_network_when_heartbeats_stop() {
    let Some(mut hosts) = Hosts::new(&[Subnet::V4(1), Subnet::V6(2)]) else { return };
    hosts.start();
    hosts.hosts["b"].cut(Side::Front);
    let status =
        hosts.wait_status("a", |status| status.contains("1 of 2 nodes") || status.contains("has won"));
    let a_has_won = status.contains("1 of 2 nodes");
    let [winner, loser] = if a_has_won { ["a", "b"] } else { ["b", "a"] };

    hosts.assert_names_networks(&hosts.wait_shown(winner, &format!("{loser} is absent")));
    let evidence = format!("{winner} has won the tie-break at the target");
    hosts.assert_names_networks(&hosts.wait_shown(loser, &evidence));
    hosts.assert_names_networks(&hosts.nodes[loser].wait_for_log("UDP"));
    hosts.assert_names_networks(&hosts.cluster(loser, &["check"]).stdout);

    // A record that the node has not seen change may be that of a dead peer.
    hosts.nodes.get_mut(loser).unwrap().kill();
    hosts.boot(loser);
    hosts.nodes[loser].wait_for_log("no quorum");
    hosts.assert_names_networks(&hosts.wait_shown(loser, &format!("{winner} is absent")));

    hosts.hosts["b"].heal(Side::Front);
    hosts.wait_shown(loser, "2 of 2 nodes");
}

#[test]
#[ignore = "system tier"]
fn node_says_that_its_heartbeats_are_lost_in_one_direction() {
    let subnet = Subnet::V4(1);
    let Some(mut hosts) = Hosts::new(&[subnet]) else { return };
    hosts.start();
    hosts.block("a", "b", subnet);
    let status = hosts.wait_shown("a", "b is running, but does not receive this node's heartbeats");
    hosts.assert_names_networks(&status);
}

/// Waiting for the dead networks in turn would take so long that the group would move instead.
#[test]
#[ignore = "system tier"]
fn io_is_redirected_over_the_last_network_that_works() {
    let subnets = [1, 2, 3, 4, 5].map(Subnet::V4);
    let Some(mut hosts) = Hosts::new(&subnets) else { return };
    for &subnet in &subnets[..4] {
        hosts.block("a", "b", subnet);
    }
    hosts.start_redirected();
}

#[test]
#[ignore = "system tier"]
fn redirected_io_continues_over_the_second_network_when_the_first_fails() {
    let first = Subnet::V4(1);
    let Some(mut hosts) = Hosts::new(&[first, Subnet::V6(2)]) else { return };
    hosts.start_redirected();
    hosts.block("a", "b", first);
    process::wait_until("I/O is redirected a second time", || {
        hosts.cluster("a", &["events"]).stdout.matches(" redirected data").count() >= 2
    });
    hosts.wait_shown("a", "a through b");
}

/// The failure timeout outlasts the test's patience, so only the guard's farewell lets b take over.
#[test]
#[ignore = "system tier"]
fn farewell_arrives_over_the_second_network() {
    let first = Subnet::V4(1);
    let Some(mut hosts) = Hosts::new(&[first, Subnet::V6(2)]) else { return };
    for node in NODES {
        hosts.edit(node, "100ms", "700ms");
        hosts.edit(node, "misses = 10", "misses = 100");
    }
    hosts.remove_address("a", first);
    hosts.start();
    hosts.nodes["a"].signal(Signal::KILL);
    hosts.wait_shown("b", "online  b");
}
