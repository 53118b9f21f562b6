//! When a node loses its path to the target, its I/O is redirected through another node, and clients see only
//! a pause.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use lunkeep_initiator::block::{BlockDevice, Cause, Geometry, Io, IoError};
use lunkeep_initiator::cluster::keys::{ClaimKey, KeyKind};
use lunkeep_initiator::cluster::membership::Secret;
use lunkeep_initiator::nbd::Remote;
use lunkeep_initiator_node::node_daemon::relay::{self, ProxyRequest};
use lunkeep_tests::cut_relay::CutRelay;
use lunkeep_tests::process::TIMEOUT;
use lunkeep_tests::report::table;
use tokio::net::UnixStream;
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::fixture::{NAMES, PROGRAMS, ThreeNodes};
use super::unkillable::Frozen;

const BLOCK: u64 = 512;
/// Number of writers. Each has `BLOCKS` blocks of its own.
const WRITERS: u64 = 8;
const BLOCKS: u64 = 16;

/// The expected tag of each block.
pub(crate) type Tags = BTreeMap<u64, u64>;

/// The LUN's geometry.
fn geometry() -> Geometry {
    Geometry {
        size: 64 << 20,
        block_len: 512,
        physical_block_len: 512,
        transfer_len_max: 1 << 20,
        read_only: false,
        unmap: false,
        unmapped_reads_zero: false,
        compare_and_write_len_max: 0,
        volatile_cache: true,
        identity: String::new(),
    }
}

/// An NBD client of a node's LUN.
pub(crate) struct Client {
    runtime: Runtime,
    device: Remote,
}

impl Client {
    pub(crate) fn new(socket: &Path) -> Self {
        let runtime = Runtime::new().unwrap();
        let device = runtime.block_on(async {
            // Leave out the last MiB, which claims with the `last-mib` layout reserve.
            let geometry = Geometry { size: 63 << 20, ..geometry() };
            Remote::connect(UnixStream::connect(socket).await.unwrap(), geometry).await.unwrap()
        });
        Self { runtime, device }
    }

    pub(crate) fn write(&self, block: u64, tag: u64) {
        let data = tag.to_be_bytes().repeat(64).into();
        let write = Io::Write { offset: block * BLOCK, data, force_unit_access: false };
        self.runtime.block_on(self.device.submit(write)).unwrap();
    }

    /// Writes one block again and again, and returns when that fails.
    pub(crate) fn write_until_refused(&self) {
        let write = || Io::Write { offset: 0, data: vec![1; 512].into(), force_unit_access: false };
        let writing = async { while self.device.submit(write()).await.is_ok() {} };
        self.runtime.block_on(async { tokio::time::timeout(TIMEOUT, writing).await }).unwrap();
    }

    /// Asserts that every block holds its last acknowledged tag.
    pub(crate) fn check(&self, expected: &Tags) {
        for (block, tag) in expected {
            let read = self.device.submit(Io::Read { offset: block * BLOCK, len: BLOCK });
            let there = self.runtime.block_on(read).unwrap();
            assert_eq!(there[..8], tag.to_be_bytes(), "block {block}");
        }
    }
}

/// Writes numbered blocks until it is stopped.
struct Load {
    client: Client,
    stop: Arc<AtomicBool>,
    acknowledged: Arc<AtomicU64>,
    /// The longest time that a write took, in milliseconds.
    pause: Arc<AtomicU64>,
    writers: Vec<JoinHandle<Result<Tags, IoError>>>,
}

impl Load {
    fn start(socket: &Path) -> Self {
        let client = Client::new(socket);
        let stop = Arc::new(AtomicBool::new(false));
        let [acknowledged, pause] = [0, 0].map(|zero| Arc::new(AtomicU64::new(zero)));
        let writer = |writer| {
            let device = client.device.clone();
            let (stop, acknowledged, pause) =
                (Arc::clone(&stop), Arc::clone(&acknowledged), Arc::clone(&pause));
            client.runtime.spawn(async move {
                let mut tags = Tags::new();
                for number in 1_u64.. {
                    if stop.load(Ordering::Relaxed) {
                        break;
                    }
                    let block = writer * BLOCKS + number % BLOCKS;
                    let data = number.to_be_bytes().repeat(64).into();
                    let sent_at = Instant::now();
                    device
                        .submit(Io::Write { offset: block * BLOCK, data, force_unit_access: false })
                        .await?;
                    let took = u64::try_from(sent_at.elapsed().as_millis()).unwrap();
                    pause.fetch_max(took, Ordering::Relaxed);
                    tags.insert(block, number);
                    if number % 32 == 0 {
                        device.submit(Io::Flush).await?;
                    }
                    acknowledged.fetch_add(1, Ordering::Relaxed);
                }
                Ok(tags)
            })
        };
        let writers = (0..WRITERS).map(writer).collect();
        Self { client, stop, acknowledged, pause, writers }
    }

    /// Waits until far more writes have been acknowledged than could have been in flight.
    #[track_caller]
    fn wait_for_progress(&self, trio: &ThreeNodes, how: &str) {
        let from = self.acknowledged.load(Ordering::Relaxed);
        trio.wait_for(&format!("writes go on {how}"), |_| {
            self.acknowledged.load(Ordering::Relaxed) > from + 20 * WRITERS
        });
    }

    /// Stops the load, and asserts that no request failed and no write was lost.
    fn end(self) -> Tags {
        self.stop.store(true, Ordering::Relaxed);
        let mut all = Tags::new();
        for writer in self.writers {
            all.extend(self.client.runtime.block_on(writer).unwrap().expect("no request fails"));
        }
        self.client.check(&all);
        all
    }
}

fn wait_for_route(trio: &ThreeNodes, helper: Option<&str>) {
    trio.wait_for(&format!("a reaches the LUN through {helper:?}"), |trio| {
        let group = trio.group("a");
        assert_eq!(group.node.as_deref(), Some("a"), "{}", trio.diagnostics());
        group.through.as_deref() == helper
    });
}

#[test]
fn io_is_redirected_until_path_recovers() {
    let trio = ThreeNodes::relayed("path_wait = \"200ms\"");
    let load = Load::start(&trio.starts()[0].socket);
    load.wait_for_progress(&trio, "at first");
    // Fail node a's path first by a reset, then by a stall. When the stall ends, the delayed writes reach the
    // target long after I/O was redirected through node b.
    for lose in [|trio: &ThreeNodes| trio.relay.cut(), |trio: &ThreeNodes| trio.relay.silence()] {
        load.pause.store(0, Ordering::Relaxed);
        lose(&trio);
        wait_for_route(&trio, Some("b"));
        load.wait_for_progress(&trio, "through b");
        let there = load.pause.swap(0, Ordering::Relaxed);
        trio.relay.heal();
        wait_for_route(&trio, None);
        let passed = trio.relay.passed();
        load.wait_for_progress(&trio, "directly");
        let back = load.pause.load(Ordering::Relaxed);
        table(
            "longest write when a node loses its path",
            &format!("{there} ms until it goes on through another node, {back} ms when it returns"),
        );
        assert!(trio.relay.passed() > passed + 20 * WRITERS * BLOCK, "{}", trio.diagnostics());
    }
    load.end();
    assert_eq!(trio.starts().len(), 1, "the resource was restarted: {}", trio.diagnostics());
}

#[test]
fn group_restarts_if_lun_is_restored_during_path_outage() {
    let trio = ThreeNodes::relayed("path_wait = \"2s\"");
    let client = Client::new(&trio.starts()[0].socket);
    client.write(0, 7);
    client.runtime.block_on(client.device.submit(Io::Flush)).unwrap();
    trio.relay.cut();
    trio.restore();
    let read = client.runtime.block_on(client.device.submit(Io::Read { offset: 0, len: BLOCK }));
    assert!(read.is_err(), "{}", trio.diagnostics());
    trio.wait_for_start(1);
}

/// Overwrites a flushed block directly in the image file. The target cannot detect that, so the node itself
/// must notice that the block has changed.
#[test]
fn group_restarts_if_flushed_data_is_lost_during_path_outage() {
    let trio = ThreeNodes::relayed("path_wait = \"2s\"");
    let client = Client::new(&trio.starts()[0].socket);
    client.write(1, 7);
    client.runtime.block_on(client.device.submit(Io::Flush)).unwrap();
    trio.relay.cut();
    let image = std::fs::File::options().write(true).open(trio.folder.file("disk0.raw")).unwrap();
    std::os::unix::fs::FileExt::write_all_at(&image, &vec![0; usize::try_from(BLOCK).unwrap()], BLOCK)
        .unwrap();
    let read = client.runtime.block_on(client.device.submit(Io::Read { offset: BLOCK, len: BLOCK }));
    assert!(read.is_err(), "{}", trio.diagnostics());
    trio.wait_for_start(1);
}

#[test]
fn lun_growth_is_visible_with_direct_and_redirected_io() {
    let trio = ThreeNodes::relayed("path_wait = \"200ms\"");
    let socket = &trio.starts()[0].socket;
    for (size, through) in [(96 << 20, None), (128 << 20, Some("b"))] {
        if through.is_some() {
            trio.relay.cut();
        }
        trio.grow(size);
        wait_for_route(&trio, through);
        let client = Client::new(socket);
        assert_eq!(client.device.geometry().size, size);
        client.write(size / BLOCK - 1, 7);
    }
    assert_eq!(trio.starts().len(), 1, "the resource was restarted: {}", trio.diagnostics());
}

#[test]
fn io_stays_redirected_if_direct_path_fails_during_failback() {
    let trio = ThreeNodes::relayed("path_wait = \"200ms\"");
    let Client { runtime, device } = Client::new(&trio.starts()[0].socket);
    trio.relay.cut();
    wait_for_route(&trio, Some("b"));
    // Delay a flush on node b. Node a cannot switch back to its direct path until the flush completes.
    trio.inject_flush_fault("b", ["delay", "8000"]);
    let last = runtime.spawn(device.submit(Io::Flush));
    trio.relay.heal();
    let answer = |limit| {
        let read = device.submit(Io::Read { offset: 0, len: BLOCK });
        runtime.block_on(async { timeout(limit, read).await })
    };
    trio.wait_for("a pauses I/O to drain its requests", |_| answer(Duration::from_millis(500)).is_err());
    trio.relay.cut();
    assert!(!last.is_finished(), "{}", trio.diagnostics());
    let answer = answer(TIMEOUT);
    answer.unwrap_or_else(|_| panic!("no answer: {}", trio.diagnostics())).unwrap();
    runtime.block_on(last).unwrap().unwrap();
    assert_eq!(trio.starts().len(), 1, "the resource was restarted: {}", trio.diagnostics());
}

#[test]
fn repeated_redirect_request_is_idempotent() {
    // The test sends redirect requests in the name of node a. Set a long `path_wait`, so that node a sends
    // none itself.
    let trio = ThreeNodes::relayed("path_wait = \"1h\"");
    let owner = trio.spec("a");
    let [a, b] = ["a", "b"].map(|name| owner.node(name).unwrap());
    trio.relay.silence();
    let secret = Secret::new(&owner.name, &std::fs::read(owner.secret_file.as_ref().unwrap()).unwrap());
    let runtime = Runtime::new().unwrap();
    let ask = |over: ClaimKey| {
        let plea = ProxyRequest {
            node: a.number(),
            group: "data".into(),
            lun: 0,
            purpose: relay::Purpose::Redirection,
            over: over.key().0,
        };
        let network = CutRelay::to(owner.nodes[&b].addresses[0]);
        let (next, way) =
            runtime.block_on(relay::ask(&[network.portal()], &secret, &plea, geometry(), None)).unwrap();
        // Simulate a lost response: drop the connection without asking node b to give up its claim.
        network.cut();
        drop(way);
        ClaimKey::of(next.key).unwrap()
    };
    let first =
        ClaimKey { cluster: owner.tag, node: a, kind: KeyKind::Exclusive, epoch: trio.starts()[0].epoch };
    let second = ClaimKey { node: b, epoch: first.epoch + 1, ..first };
    assert_eq!([ask(first), ask(first)], [second; 2]);
    assert_eq!(ask(second), ClaimKey { epoch: second.epoch + 1, ..second });
}

#[test]
#[ignore = "system tier"] // Too slow for the default tier; CI runs it.
fn redirection_survives_helper_and_owner_death() {
    let mut trio = ThreeNodes::relayed("path_wait = \"200ms\"");
    let load = Load::start(&trio.starts()[0].socket);
    trio.relay.cut();
    wait_for_route(&trio, Some("b"));
    load.wait_for_progress(&trio, "through b");
    trio.node("b").kill();
    wait_for_route(&trio, Some("c"));
    load.wait_for_progress(&trio, "through c");
    let acknowledged = load.end();
    assert_eq!(trio.starts().len(), 1, "the resource was restarted: {}", trio.diagnostics());
    trio.boot("b");
    trio.wait_for("b is back", |trio| trio.group("c").nodes[1].fitness == "able");
    trio.node("a").kill();
    let next = trio.wait_for_start(1);
    assert_eq!(next.node, "b", "{}", trio.diagnostics());
    Client::new(&next.socket).check(&acknowledged);
}

#[test]
#[ignore = "system tier"]
fn group_move_aborts_blocked_requests() {
    let trio = ThreeNodes::relayed("path_wait = \"200ms\"\npath_lost = \"move\"");
    let first_start = trio.starts()[0].clone();
    // Imitates a process that is blocked on /dev/nbd0. Such a process cannot exit until its I/O completes.
    let Some(waits) = Frozen::new(first_start.pid) else { return };
    let Client { runtime, device } = Client::new(&first_start.socket);
    let write =
        || device.submit(Io::Write { offset: 0, data: vec![7; 512].into(), force_unit_access: false });
    runtime.block_on(write()).unwrap();
    trio.relay.silence();
    // The write must get an NBD error reply, because the kernel does not fail a request just because the
    // connection closes.
    let answer = runtime.block_on(async { timeout(TIMEOUT, write()).await });
    let error = answer.unwrap_or_else(|_| panic!("no answer: {}", trio.diagnostics())).unwrap_err();
    assert!(matches!(error.cause, Cause::ClaimLost(_)), "{error}");
    assert_eq!(trio.starts().len(), 1, "{}", trio.diagnostics());
    drop(waits);
    assert_eq!(trio.wait_for_start(1).node, "b", "{}", trio.diagnostics());
}

#[test]
#[ignore = "system tier"] // Too slow for the default tier; CI runs it.
fn group_with_many_luns_fails_over() {
    let trio = ThreeNodes::relayed_with(8, "path_wait = \"200ms\"\npath_lost = \"move\"");
    trio.relay.cut();
    assert_eq!(trio.wait_for_start(1).node, "b", "{}", trio.diagnostics());
}

#[test]
fn group_that_a_reload_has_replaced_is_redirected() {
    let trio = ThreeNodes::relayed("path_wait = \"200ms\"");
    for name in NAMES {
        trio.edit(name, "lun = [{ url", "lun = [{ name = \"renamed\", url");
        trio.cluster(name, &["reload"]).expect_success();
    }
    trio.wait_for_start(1);
    trio.wait_for("all nodes can run the group", |trio| {
        let group = trio.status("a").and_then(|status| status.group("data").cloned());
        group.is_some_and(|group| group.nodes.iter().all(|node| node.fitness == "able"))
    });
    trio.cluster("a", &["move", "data", "a"]).expect_success();
    trio.relay.cut();
    trio.wait_for("another node relays for a", |trio| trio.group("a").through.is_some());
}

/// Node a last used the LUN while its I/O was paused. Nothing of that may outlast its claim.
#[test]
fn node_whose_last_claim_ended_during_a_pause_can_help() {
    let trio = ThreeNodes::start("path_wait = \"5s\"");
    let isolation = |verb, node| PROGRAMS.ctl(&trio.target, &["fault", verb, &trio.initiator_name(node)]);
    isolation("isolate", "a");
    trio.wait_for("the I/O of a is paused", |trio| trio.group("a").nodes[0].trouble.is_some());
    trio.cluster("b", &["move", "data", "b"]).expect_success();
    isolation("heal", "a");
    assert_eq!(trio.settle(), "b");
    let starts = trio.starts().len();
    isolation("isolate", "b");
    trio.wait_for("a helps, or the group moves", |trio| {
        trio.group("b").through.as_deref() == Some("a") || trio.starts().len() > starts
    });
    assert_eq!(trio.starts().len(), starts, "{}", trio.diagnostics());
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long tier"]
    fn io_returns_to_direct_path_despite_slow_flush() {
        let trio = ThreeNodes::relayed("path_wait = \"200ms\"");
        trio.relay.cut();
        wait_for_route(&trio, Some("b"));
        trio.inject_flush_fault("a", ["delay", "32000"]);
        trio.relay.heal();
        wait_for_route(&trio, None);
        Client::new(&trio.starts()[0].socket).write(0, 1);
        assert_eq!(trio.starts().len(), 1, "the resource was restarted: {}", trio.diagnostics());
    }
}
