//! A node that has claimed a LUN sends heartbeats, which increment PRGENERATION. The target persists these
//! increments only if other gateways share its reservation store.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use lunkeep_target::device::reservation::Record;
use lunkeep_target::server::config::ReservationConfig;
use lunkeep_target::store::{AuditTrail, LunStateError, LunStateStore, MemoryState, Version};

use super::fence::{assert_waits, begin_basic, begin_write, response};
use super::fixture::{FencingServer, Setup};
use super::*;

/// Reservation keys that encode an exclusive claim with heartbeats enabled.
const ONE: u64 = 0x1ee7_001d_0000_0001;
const TWO: u64 = 0x1ee7_002d_0000_0002;

fn registered(server: &FencingServer) -> (Peer, Peer) {
    let mut peers = (server.login(1), server.login(2));
    assert_eq!(persistent_out(&mut peers.0, 0, 0, 0, 0, ONE).status, GOOD);
    assert_eq!(persistent_out(&mut peers.1, 0, 0, 0, 0, TWO).status, GOOD);
    peers
}

/// Counts writes, which hang while `gate` is locked.
#[derive(Debug, Default)]
struct Counting {
    state: MemoryState,
    shared: bool,
    gate: Mutex<()>,
    writes: AtomicUsize,
}

impl LunStateStore for Counting {
    fn load(&self) -> Result<(Record, Version), LunStateError> {
        self.state.load()
    }

    fn compare_and_swap(&self, expected: Version, record: &Record) -> Result<Version, LunStateError> {
        self.writes.fetch_add(1, Ordering::SeqCst);
        drop(self.gate.lock());
        self.state.compare_and_swap(expected, record)
    }

    fn is_shared(&self) -> bool {
        self.shared
    }
}

fn bench_with(store: &Arc<Counting>, audit: Option<Arc<AuditTrail>>) -> FencingServer {
    let reservations = ReservationConfig { store: store.clone(), audit, ..ReservationConfig::in_memory() };
    FencingServer::of(Setup { reservations: Some(reservations), ..Setup::default() })
}

fn generation(peer: &mut Peer) -> u32 {
    let answer = peer.command_in(0, &[0x5e, 1, 0, 0, 0, 0, 0, 0, 24, 0], 24);
    assert_eq!(answer.status, GOOD);
    u32::from_be_bytes(answer.data[..4].try_into().unwrap())
}

fn beat(peer: &mut Peer, key: u64) -> u8 {
    persistent_out(peer, 0, 0, 0, key, key).status
}

#[test]
fn heartbeats_are_persisted_only_if_store_is_shared() {
    for (shared, writes) in [(false, 2), (true, 12)] {
        let (store, folder) =
            (Arc::new(Counting { shared, ..Counting::default() }), tempfile::tempdir().unwrap());
        let server = bench_with(&store, Some(Arc::new(AuditTrail::in_folder(folder.path()))));
        let (mut one, mut two) = registered(&server);
        assert!((0..10).all(|_| beat(&mut one, ONE) == GOOD));
        assert_eq!([beat(&mut one, TWO), beat(&mut server.login(3), ONE)], [CONFLICT; 2]);
        assert_eq!(generation(&mut two), 12);
        assert_eq!(store.writes.load(Ordering::SeqCst), writes);
        let audit = std::fs::read_to_string(folder.path().join("reservations.jsonl")).unwrap();
        assert_eq!(audit.lines().count(), 2);

        assert_eq!(persistent_out(&mut two, 0, 0, 0, TWO, 5).status, GOOD);
        assert_eq!(beat(&mut two, 5), GOOD);
        assert_eq!(store.load().unwrap().0.generation, 14, "any other key is stored as before");
    }
}

#[test]
fn heartbeats_complete_while_reservation_store_hangs() {
    let store = Arc::new(Counting::default());
    let server = bench_with(&store, None);
    let (mut one, mut two) = registered(&server);
    let hang = store.gate.lock().unwrap();
    begin_basic(&mut two, 0, 0, TWO, 5);
    assert!((0..6000).any(|_| {
        std::thread::sleep(Duration::from_millis(10));
        store.writes.load(Ordering::SeqCst) == 3
    }));
    assert!((0..5).all(|_| beat(&mut one, ONE) == GOOD));
    assert_eq!(generation(&mut one), 7);
    drop(hang);
    assert_eq!(response(&mut two).bhs[3], GOOD);
    assert_eq!(generation(&mut one), 8);
}

#[test]
fn preempt_succeeds_despite_concurrent_heartbeats() {
    let server = FencingServer::new();
    let (mut one, mut two) = registered(&server);
    assert_eq!(persistent_out(&mut one, 0, 1, 1, ONE, 0).status, GOOD);
    begin_write(&mut one, 0, 0);
    server.disks[0].await_writes(1);
    begin_basic(&mut two, 4, 1, TWO, ONE);
    assert_eq!([beat(&mut two, TWO), beat(&mut one, ONE)], [GOOD; 2]);
    assert_waits(&server, &mut two, 1);
    assert_eq!(response(&mut one).bhs[3], GOOD);
    assert_eq!([beat(&mut one, ONE), beat(&mut one, ONE)], [CHECK_CONDITION, CONFLICT]);
    assert_eq!(generation(&mut two), 5);
}
