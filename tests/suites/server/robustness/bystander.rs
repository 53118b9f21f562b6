//! A target with two LUNs, and a session on the second LUN that must be unaffected by whatever happens on the
//! first.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use lunkeep_tests::programs;
use lunkeep_tests::random::Random;
use lunkeep_tests::target::{Folder, Target};
use lunkeep_tests::wire::{INITIATOR, Peer};

/// Limit on the process's peak resident memory: the sessions' data budget plus its own needs.
const MEMORY: u64 = 400 << 20;

/// LUN of the peers that misbehave.
pub(super) const LUN: u8 = 0;

/// The LUN of the bystander, the well-behaved session that must stay unaffected.
pub(super) const BYSTANDERS_LUN: u8 = 1;

const BYSTANDER: &str = "iqn.2024-01.invalid.lunkeep:bystander";

const BLOCK: usize = 512;

/// A running target, and a bystander session that keeps writing and verifying data on it.
pub(super) struct WatchedTarget {
    pub(super) target: Target,
    pub(super) iqn: String,
    bystander: Option<JoinHandle<()>>,
    stop: Stop,
    rounds: Arc<AtomicU64>,
    _folder: Folder,
}

impl WatchedTarget {
    /// Starts the target and the bystander session.
    pub(super) fn new() -> Self {
        let folder = Folder::new();
        // A mutated PDU can be a valid write or reset, so the peers must have no right to the bystander's
        // LUN, nor to TARGET COLD RESET, which ends all sessions (RFC 7143 §11.5.1).
        let config = format!(
            r#"
            portal = [{{ listen = "127.0.0.1:0" }}]
            reservations = {{ cold_reset = "nobody" }}

            [[target]]
            name = "iqn.2024-01.invalid.lunkeep:robustness"
            lun = [{{ path = "a.vhdx", size = "64M" }}, {{ path = "b.vhdx", size = "64M" }}]
            initiator = [{{ name = "{INITIATOR}", luns = [{LUN}] }}]
            others = "allow"
            "#
        );
        let target = Target::configured(programs!(), &folder.write("target.toml", config), &[]);
        let iqn = target.iqn();
        let (stop, rounds) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
        let mut peer =
            Peer::login_with(target.portal(), &iqn, 0x7777, &[("InitiatorName", BYSTANDER)]).expect("login");
        assert!(peer.is_ready(BYSTANDERS_LUN));
        let (stops, counts) = (Arc::clone(&stop), Arc::clone(&rounds));
        let bystander = Some(thread::spawn(move || work(peer, &stops, &counts)));
        let mut watched = Self { target, iqn, bystander, stop: Stop(stop), rounds, _folder: folder };
        watched.assert_bystander_progress();
        watched
    }

    /// Logs in a peer without digests, and checks that [`LUN`] is ready.
    pub(super) fn peer(&self, isid: u16) -> Peer {
        self.peer_with(isid, &[])
    }

    /// Logs in a peer with additional login keys, and checks that [`LUN`] is ready.
    pub(super) fn peer_with(&self, isid: u16, keys: &[(&str, &str)]) -> Peer {
        let mut peer = Peer::login_with(self.target.portal(), &self.iqn, isid, keys).expect("login");
        assert!(peer.is_ready(LUN));
        peer
    }

    /// Waits until the bystander has done two whole rounds that began after this call.
    #[track_caller]
    pub(super) fn assert_bystander_progress(&mut self) {
        let (before, end) = (self.rounds.load(Ordering::SeqCst), Instant::now() + Duration::from_secs(60));
        while self.rounds.load(Ordering::SeqCst) < before + 3 {
            let running = self.bystander.as_ref().is_some_and(|bystander| !bystander.is_finished());
            self.target.assert_healthy();
            assert!(running, "the bystander session failed (see above)");
            assert!(Instant::now() < end, "the bystander session made no progress");
            thread::sleep(Duration::from_millis(2));
        }
    }

    /// Asserts that the bystander saw no error, memory stayed bounded, and Ctrl-C stops the target cleanly.
    #[track_caller]
    pub(super) fn finish(mut self) {
        self.assert_bystander_progress();
        drop(self.stop);
        let bystander = self.bystander.take().expect("the bystander thread was already joined");
        assert!(bystander.join().is_ok(), "the bystander session failed (see above)");
        let peak = self.target.daemon().peak_memory();
        assert!(peak <= MEMORY, "the target used {} MiB", peak >> 20);
        self.target.stop();
    }
}

/// Stops the bystander on drop, even if the test fails.
struct Stop(Arc<AtomicBool>);

impl Drop for Stop {
    fn drop(&mut self) {
        self.0.store(true, Ordering::SeqCst);
    }
}

/// Writes random data at random offsets and verifies it, until `stop` is set.
fn work(mut peer: Peer, stop: &AtomicBool, rounds: &AtomicU64) {
    let mut random = Random::new(7);
    while !stop.load(Ordering::SeqCst) {
        let mut data = vec![0; BLOCK * (1 + random.index(64))];
        random.fill(&mut data);
        let lba = u32::try_from(random.below(100_000)).expect("below a small bound");
        let written = peer.write_blocks(BYSTANDERS_LUN, lba, &data, BLOCK);
        assert_eq!(written.status, 0, "the bystander's write: {written:02x?}");
        let blocks = u16::try_from(data.len() / BLOCK).expect("few blocks");
        let read = peer.read_blocks(BYSTANDERS_LUN, lba, blocks, 512);
        assert_eq!(read.status, 0, "the bystander's read: {:02x?}", read.sense_code());
        assert!(read.data == data, "the bystander's read returned wrong data");
        rounds.fetch_add(1, Ordering::SeqCst);
    }
    peer.logout();
}
