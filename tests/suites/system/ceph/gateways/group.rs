//! A group of gateways that serve one image. Tests that cut links give each gateway its own network
//! namespace.

use std::cell::OnceCell;
use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, Instant};

use lunkeep_initiator::{Claim, Mode, Options};
use lunkeep_tests::ceph::Pool;
use lunkeep_tests::network::{Host, Network, Side};
use lunkeep_tests::process::{Outcome, TIMEOUT};
use lunkeep_tests::programs;
use lunkeep_tests::target::{Folder, Programs, Target};
use serde_json::Value;
use sha2::{Digest as _, Sha256};
use tokio::runtime::Runtime;

pub(super) const PROGRAMS: Programs = programs!();
pub(super) const IQN: &str = "iqn.2026-11.org.example:gateways";
pub(super) const NAMES: [&str; 3] = ["a", "b", "c"];
pub(super) const IMAGE: &str = "disk";
/// The object size of [`Group::with_network`].
pub(super) const OBJECT_LEN: usize = 4096;

/// A target name unique to the test's pool, because gateways compare a target's LUN numbers across pools.
pub(super) fn iqn_of(pool: &Pool) -> String {
    format!("{IQN}-{}", pool.name())
}

pub(super) struct Group {
    pub(super) iqn: String,
    pub(super) runtime: Runtime,
    gateways: Vec<Option<Target>>,
    portals: Vec<String>,
    image_id: OnceCell<String>,
    pub(super) hosts: Vec<Host>,
    /// Command-line flags for starting a gateway, such as its Ceph user. Changes do not affect running
    /// gateways.
    pub(super) flags: Vec<String>,
    pub(super) pool: Pool,
    pub(super) folder: Folder,
    _network: Option<Network>,
}

#[track_caller]
pub(super) fn wait_for<T>(what: &str, mut found: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + TIMEOUT * 2;
    loop {
        if let Some(found) = found() {
            return found;
        }
        assert!(Instant::now() < deadline, "timed out waiting for: {what}");
        sleep(Duration::from_millis(50));
    }
}

impl Group {
    /// Starts `count` gateways on loopback.
    pub(super) fn on(pool: Pool, count: usize) -> Self {
        Self::start_all(pool, None, count)
    }

    /// Three gateways whose links can be cut, with a Ceph cluster of their own.
    pub(super) fn with_network() -> Option<Self> {
        let network = Network::enter()?;
        let pool = network.ceph(&[])?.pool();
        // Create an image with the default features and many small objects.
        pool.rbd(&["create", "--size", "4M", "--object-size", &OBJECT_LEN.to_string(), &pool.spec(IMAGE)]);
        Some(Self::start_all(pool, Some(network), NAMES.len()))
    }

    fn start_all(pool: Pool, network: Option<Network>, count: usize) -> Self {
        let hosts: Vec<Host> =
            network.iter().flat_map(|network| (0..3).map(|number| network.host(number))).collect();
        let mut group = Self {
            iqn: if network.is_some() { IQN.into() } else { iqn_of(&pool) },
            runtime: Runtime::new().unwrap(),
            gateways: Vec::new(),
            portals: Vec::new(),
            image_id: OnceCell::new(),
            hosts,
            flags: pool.flags().into(),
            pool,
            folder: Folder::new(),
            _network: network,
        };
        (0..count).for_each(|_| group.add());
        group
    }

    /// Starts one more gateway.
    pub(super) fn add(&mut self) {
        let number = self.gateways.len();
        let on_host = self.hosts.get(number).map(|host| format!("{}:3260", host.address(Side::Front)));
        self.portals.push(on_host.unwrap_or_else(|| "127.0.0.1:0".into()));
        self.gateways.push(None);
        self.start(number);
        self.settled();
    }

    /// Creates a Ceph user with the capabilities `mon` and `osd`. Gateways started after this call connect as
    /// that user.
    pub(super) fn use_new_user(&mut self, mon: &str, osd: &str) {
        let user = self.pool.name().to_owned();
        let key =
            self.pool.ceph(&["auth", "get-or-create-key", &format!("client.{user}"), "mon", mon, "osd", osd]);
        self.folder.write("keyring", format!("[client.{user}]\nkey = {key}\n"));
        self.flags = vec!["--ceph-conf".into(), self.pool.conf(), "--ceph-id".into(), user];
        self.flags.extend(["--ceph-keyring".into(), self.folder.name("keyring")]);
    }

    /// The arguments of `serve` that all gateways have in common.
    pub(super) fn serve(&self, state: &str, listen: &str) -> Vec<String> {
        let words = ["serve", "--json", "--listen", listen, "--state", &self.folder.name(state)];
        words.map(str::to_owned).into_iter().chain(self.flags.clone()).collect()
    }

    pub(super) fn start(&mut self, number: usize) {
        self.start_with_state(number, NAMES[number]);
    }

    /// Starts a gateway on loopback beside an earlier process of the same name.
    pub(super) fn start_elsewhere(&mut self, number: usize) {
        self.portals[number] = "127.0.0.1:0".into();
        self.start_with_state(number, "elsewhere");
    }

    fn start_with_state(&mut self, number: usize, state: &str) {
        let mut command = self
            .hosts
            .get(number)
            .map_or_else(|| Command::new(PROGRAMS.target), |host| host.command(PROGRAMS.target));
        command.args(self.serve(state, &self.portals[number]));
        command.args(self.hosts.get(number).map(|_| "--allow-anyone"));
        command.args([
            "--iqn",
            &self.iqn,
            "--gateway",
            NAMES[number],
            "--disk",
            &format!("{},size=4M", self.pool.image(IMAGE)),
        ]);
        let target = Target::start(command);
        self.portals[number] = target.portal().to_string();
        self.gateways[number] = Some(target);
    }

    pub(super) fn gateway(&mut self, number: usize) -> &mut Target {
        self.gateways[number].as_mut().unwrap()
    }

    pub(super) fn take(&mut self, number: usize) -> Target {
        self.gateways[number].take().unwrap()
    }

    pub(super) fn ctl(&self, number: usize, words: &[&str]) -> Value {
        PROGRAMS.ctl(self.gateways[number].as_ref().unwrap(), words)
    }

    pub(super) fn url(&self, number: usize) -> String {
        format!("iscsi://{}/{}/0", self.portals[number], self.iqn)
    }

    pub(super) fn portal(&self, number: usize) -> &str {
        &self.portals[number]
    }

    /// The name of the LUN's state object.
    pub(super) fn object(&self) -> String {
        let id = || self.pool.rbd_json(&["info", &self.pool.spec(IMAGE)])["id"].as_str().unwrap().to_owned();
        format!("lunkeep.lun.{}", self.image_id.get_or_init(id))
    }

    pub(super) fn rados(&self, words: &[&str]) -> Outcome {
        self.pool.run("rados", &[&["-p", self.pool.name()], words].concat())
    }

    /// The shared state, read with the `rados` tool.
    pub(super) fn state(&self) -> Value {
        let text = self.rados(&["get", &self.object(), "-"]).expect_success();
        serde_json::from_str(text.split_once('\n').unwrap().1).unwrap()
    }

    /// Replaces the shared state while no gateway runs.
    pub(super) fn put_state(&self, state: &Value) {
        let body = state.to_string();
        let digest: String = Sha256::digest(&body).iter().map(|byte| format!("{byte:02x}")).collect();
        let header = serde_json::json!({ "kind": "gateway lun", "version": 1, "sha256": digest });
        let file = self.folder.write("newer", format!("{header}\n{body}"));
        self.rados(&["put", &self.object(), file.to_str().unwrap()]).expect_success();
    }

    /// Waits until every running gateway is a member and one is active. Returns the active one's index.
    pub(super) fn settled(&self) -> usize {
        wait_for("the group settles", || {
            let state = self.state();
            let agrees = |(gateway, name): (&Option<Target>, &str)| {
                gateway.is_some() == state["gateways"][name]["instance"].is_object()
            };
            let quiet =
                self.gateways.iter().zip(NAMES).all(agrees) && state["to_blocklist"] == serde_json::json!([]);
            NAMES.iter().position(|name| {
                quiet && state["owner"]["serving"] == true && state["owner"]["name"] == *name
            })
        })
    }

    /// Like [`Group::settled`], but also pins the LUN to its active gateway, so that it does not move to a
    /// gateway that has just rejoined.
    pub(super) fn pin(&self) -> usize {
        let active = self.settled();
        self.ctl(active, &["gateway", "move", "0", NAMES[active]]);
        active
    }

    /// Runs `lunkeep-initiator ACTION... URL FLAGS...` through one gateway, always as the same initiator
    /// port.
    pub(super) fn operator(&self, number: usize, action: &[&str], flags: &[&str]) -> Outcome {
        PROGRAMS.initiator(
            [action, &[&self.url(number), "--state", &self.folder.name("operator")], flags].concat(),
        )
    }

    /// Claims the LUN over all gateways.
    pub(super) fn claim(&self, node: u16) -> Claim {
        let options =
            Options::new(&self.url(0)).state_dir(self.folder.file(&format!("node{node}"))).node(node);
        let options = self.portals[1..]
            .iter()
            .fold(options.mode(Mode::OpenReads), |options, portal| options.portal(portal));
        self.runtime.block_on(options.acquire()).unwrap()
    }
}
