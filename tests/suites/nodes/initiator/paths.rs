//! Multipath devices: a flush reports lost writes regardless of the path that it takes.

use std::net::SocketAddr;
use std::time::Duration;

use lunkeep_common::scsi::Lun;
use lunkeep_initiator::block::multipath::{
    Access, Multipath, MultipathSettings, PathConfig, PathInfo, Policy,
};
use lunkeep_initiator::block::{BlockDevice, Cause, Event, Io};
use lunkeep_initiator::iscsi::engine::Config;
use lunkeep_initiator::iscsi::engine::state::StateFolder;
use lunkeep_tests::load::event;
use lunkeep_tests::process::TIMEOUT;
use lunkeep_tests::programs;
use lunkeep_tests::target::{Folder, Target};
use lunkeep_tests::valve_relay::{Valve, ValveRelay};
use tokio::runtime::Runtime;

use super::lun::write;

/// A target with two portal groups, each behind its own relay.
struct TwoGroups {
    folder: Folder,
    target: Target,
    relays: [ValveRelay; 2],
}

impl TwoGroups {
    fn new() -> Self {
        let folder = Folder::new();
        let config = "faults = true\n\
             [[portal]]\nlisten = \"127.0.0.1:0\"\ngroup = 1\n\
             [[portal]]\nlisten = \"127.0.0.1:0\"\ngroup = 2\n\
             [[target]]\nname = \"iqn.2026-11.org.example:disk\"\n\
             [[target.lun]]\npath = \"disk.raw\"\nsize = \"1M\"\n";
        let target = Target::configured(programs!(), &folder.write("config.toml", config), &[]);
        let portal = |index: usize| target.document()["portals"][index]["listen"].as_str().unwrap().parse();
        let relays = [0, 1].map(|index| ValveRelay::to(portal(index).unwrap()));
        Self { folder, target, relays }
    }

    async fn open(&self, limit: Duration) -> Multipath {
        let iqn = self.target.iqn();
        let places = self.relays.each_ref().map(|relay| (relay.portal(), iqn.as_str()));
        open(&self.folder, places, limit).await
    }

    /// Opens the device while the second path is down, and writes through the first path without a flush.
    async fn open_and_write_over_the_first(&self, limit: Duration) -> Multipath {
        self.relays[1].set(Valve::Closed);
        let paths = self.open(limit).await;
        paths.submit(write(0, vec![1; 512])).await.unwrap();
        paths
    }

    fn cut_the_power(&self) {
        let socket = self.target.socket();
        programs!().target(["ctl", "--socket", socket, "fault", "power-cycle"]).expect_success();
    }

    /// Sets WCE in the Caching mode page (SBC-3 §6.4.5) from another initiator.
    fn set_write_cache(&self, enabled: bool) {
        let mut peer = self.target.login(9);
        let mut list = peer.command_in(0, &[0x1a, 8, 8, 0, 0xff, 0], 0xff).data;
        list[..4].fill(0);
        list[4] &= 0x3f;
        list[6] = if enabled { list[6] | 4 } else { list[6] & !4 };
        let select = [0x15, 0x10, 0, 0, u8::try_from(list.len()).unwrap(), 0];
        assert_eq!(peer.command_out(0, &select, &list).status, 0);
    }
}

/// Opens LUN 0 of both targets with the failover policy. Requests wait up to `limit` for a path.
async fn open(folder: &Folder, places: [(SocketAddr, &str); 2], limit: Duration) -> Multipath {
    let slots = StateFolder::open(&folder.file("initiator")).unwrap();
    let paths = places.map(|(portal, target)| {
        let slot = slots.take_slot(None).unwrap();
        PathConfig {
            engine: Config::new(slot.identity().clone()).unwrap(),
            slot: Some(slot),
            portal: portal.to_string().parse().unwrap(),
            target: target.parse().unwrap(),
            lun: Lun::from_number(0).unwrap(),
        }
    });
    let retry = Duration::from_millis(50);
    let mut settings = MultipathSettings { policy: Policy::Failover, retry, ..MultipathSettings::default() };
    settings.limits.path = limit;
    Multipath::open(paths.into(), settings).await.unwrap()
}

/// Waits until path `index` satisfies `is`.
async fn path(paths: &Multipath, index: usize, is: impl Fn(&PathInfo) -> bool) {
    let comes = async {
        while !is(&paths.paths()[index]) {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, comes).await.expect("the path");
}

/// Asserts that the next flush reports a lost cache, and that the one after it succeeds.
async fn assert_cache_loss_reported_once(paths: &Multipath) {
    let error = paths.submit(Io::Flush).await.unwrap_err();
    assert!(matches!(error.cause, Cause::CacheLost), "{error}");
    paths.submit(Io::Flush).await.unwrap();
}

#[test]
fn flush_after_failover_reports_writes_lost_in_power_cut() {
    let setup = TwoGroups::new();
    Runtime::new().unwrap().block_on(async {
        let paths = setup.open_and_write_over_the_first(Duration::from_secs(1)).await;
        // The first path never recovers.
        setup.relays[0].set(Valve::Closed);
        setup.cut_the_power();
        setup.relays[1].set(Valve::Open);
        path(&paths, 1, |path| path.up).await;
        assert_cache_loss_reported_once(&paths).await;
        paths.close().await;
    });
    setup.target.stop();
}

/// The second path logs in for the first time while a write through the first path is still unflushed.
#[test]
fn connecting_second_path_does_not_make_flush_fail() {
    let setup = TwoGroups::new();
    Runtime::new().unwrap().block_on(async {
        let paths = setup.open_and_write_over_the_first(TIMEOUT).await;
        setup.relays[1].set(Valve::Open);
        path(&paths, 1, |path| path.up).await;
        paths.submit(Io::Flush).await.unwrap();
        paths.close().await;
    });
    setup.target.stop();
}

#[test]
fn flush_waits_until_path_with_unflushed_writes_reconnects() {
    let setup = TwoGroups::new();
    Runtime::new().unwrap().block_on(async {
        let paths = setup.open_and_write_over_the_first(TIMEOUT).await;
        setup.relays[0].set(Valve::Closed);
        setup.relays[1].set(Valve::Open);
        path(&paths, 1, |path| path.up).await;
        let flushed = paths.submit(Io::Flush);
        setup.relays[0].set(Valve::Open);
        flushed.await.unwrap();
        paths.close().await;
    });
    setup.target.stop();
}

#[test]
fn flush_succeeds_after_long_path_outage_while_idle() {
    let setup = TwoGroups::new();
    let limit = Duration::from_secs(1);
    Runtime::new().unwrap().block_on(async {
        let paths = setup.open_and_write_over_the_first(limit).await;
        setup.relays[0].set(Valve::Closed);
        setup.relays[1].set(Valve::Open);
        path(&paths, 1, |path| path.up).await;
        tokio::time::sleep(limit * 2).await;
        setup.relays[0].set(Valve::Open);
        path(&paths, 0, |path| path.up).await;
        paths.submit(Io::Flush).await.unwrap();
        paths.close().await;
    });
    setup.target.stop();
}

#[test]
fn flush_reports_loss_if_write_cache_was_enabled_after_open() {
    let setup = TwoGroups::new();
    setup.set_write_cache(false);
    Runtime::new().unwrap().block_on(async {
        let paths = setup.open(TIMEOUT).await;
        assert!(!paths.geometry().volatile_cache);
        let mut events = paths.events();
        setup.set_write_cache(true);
        // This read receives MODE PARAMETERS CHANGED (2Ah/01h).
        paths.submit(Io::Read { offset: 0, len: 512 }).await.unwrap();
        event(&mut events, |event| *event == Event::Geometry).await;
        paths.submit(write(0, vec![1; 512])).await.unwrap();
        setup.cut_the_power();
        assert_cache_loss_reported_once(&paths).await;
        paths.close().await;
    });
    setup.target.stop();
}

/// The names of two targets that export the same LUN. `LUNS` has the LUN's `ctl` address in each target.
const TARGETS: [&str; 2] = ["iqn.2026-11.org.example:a", "iqn.2026-11.org.example:b"];
const LUNS: [&str; 2] = ["iqn.2026-11.org.example:a/0", "iqn.2026-11.org.example:b/0"];

fn two_targets(folder: &Folder) -> Target {
    let ([a, b], [same, _]) = (TARGETS, LUNS);
    let config = format!(
        "faults = true\n[[portal]]\nlisten = \"127.0.0.1:0\"\n\
         [[target]]\nname = \"{a}\"\nlun = [{{ path = \"disk.raw\", size = \"1M\" }}]\n\
         [[target]]\nname = \"{b}\"\nlun = [{{ same_as = \"{same}\" }}]\n"
    );
    Target::configured(programs!(), &folder.write("config.toml", config), &[])
}

#[test]
fn io_fails_over_when_lun_is_removed_from_one_path() {
    let folder = Folder::new();
    let target = two_targets(&folder);
    let ctl = |arguments: &[&str]| programs!().ctl(&target, arguments);
    Runtime::new().unwrap().block_on(async {
        let paths = open(&folder, TARGETS.map(|name| (target.portal(), name)), TIMEOUT).await;
        let content = async || paths.submit(Io::Read { offset: 0, len: 512 }).await.unwrap();
        paths.submit(write(0, vec![1; 512])).await.unwrap();
        ctl(&["lun", "remove", LUNS[0], "--force"]);
        paths.submit(write(0, vec![2; 512])).await.unwrap();
        paths.submit(Io::Flush).await.unwrap();
        assert!(content().await == [2; 512][..] && paths.paths()[0].access == Access::Unusable);
        ctl(&["lun", "add", "--target", TARGETS[0], "--same-as", LUNS[1]]);
        path(&paths, 0, |path| path.access == Access::Optimized).await;
        ctl(&["lun", "remove", LUNS[1], "--force"]);
        assert_eq!(content().await, [2; 512][..]);
        paths.close().await;
    });
    target.stop();
}

#[test]
fn inflight_write_is_retried_on_other_path_after_lun_removal() {
    // If `replaced` is set, another disk gets the number of the removed LUN.
    for replaced in [false, true] {
        let folder = Folder::new();
        let target = two_targets(&folder);
        let relay = ValveRelay::to(target.portal());
        let ctl = |arguments: &[&str]| programs!().ctl(&target, arguments);
        Runtime::new().unwrap().block_on(async {
            let places = [(relay.portal(), TARGETS[0]), (target.portal(), TARGETS[1])];
            let paths = open(&folder, places, TIMEOUT).await;
            ctl(&["fault", "drop", "--operation", "write", "--times", "1"]);
            let answer = paths.submit(write(0, vec![1; 512]));
            while ctl(&["fault", "list"])["faults"][0]["met"] != 1 {}
            relay.set(Valve::Closed);
            ctl(&["lun", "remove", LUNS[0], "--force"]);
            if replaced {
                let other = format!("{},size=1M", folder.name("other.raw"));
                ctl(&["lun", "add", "--target", TARGETS[0], &other]);
            }
            relay.set(Valve::Open);
            answer.await.unwrap();
            paths.close().await;
        });
        target.stop();
    }
}

/// A write times out while the first path is down, and the LUN is then removed from that path's target. Later
/// writes must use the second path.
#[test]
fn timed_out_write_does_not_block_failover_after_lun_removal() {
    let folder = Folder::new();
    let target = two_targets(&folder);
    let relay = ValveRelay::to(target.portal());
    let ctl = |arguments: &[&str]| programs!().ctl(&target, arguments);
    Runtime::new().unwrap().block_on(async {
        let places = [(relay.portal(), TARGETS[0]), (target.portal(), TARGETS[1])];
        let paths = open(&folder, places, Duration::from_secs(1)).await;
        ctl(&["fault", "drop", "--operation", "write", "--times", "1"]);
        let answer = paths.submit(write(0, vec![1; 512]));
        while ctl(&["fault", "list"])["faults"][0]["met"] != 1 {}
        relay.set(Valve::Closed);
        answer.await.unwrap_err();
        ctl(&["lun", "remove", LUNS[0], "--force"]);
        relay.set(Valve::Open);
        let written = async { while paths.submit(write(0, vec![2; 512])).await.is_err() {} };
        tokio::time::timeout(TIMEOUT, written).await.expect("writes did not resume on the other path");
        paths.close().await;
    });
    target.stop();
}
