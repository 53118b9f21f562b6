//! Two servers that share one medium and one reservation record, with the gateway interfaces implemented in
//! memory.
//!
//! The store sends each new record to the other gateway and waits for confirmation. On timeout, that gateway
//! is fenced off the medium: it keeps running, but none of its writes lands. The negative control test omits
//! the fence.

mod alua;
mod follow;
mod takeover;

use lunkeep_tests::in_process::memory_disk;
use std::collections::BTreeMap;
use std::io::IoSlice;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc;
use std::sync::{Arc, Mutex, RwLock};
use std::time::Duration;

use lunkeep_common::name::PortalGroupTag;
use lunkeep_common::scsi::target_port_groups::AccessState as GroupState;
use lunkeep_target::device::reservation::Record;
use lunkeep_target::device::{AccessState, PortGroup};
use lunkeep_target::image::{BlockStatus, Disk, DiskError, Geometry};
use lunkeep_target::server::config::{ReservationConfig, Settings};
use lunkeep_target::store::{
    ClaimStore, Follower, GatewayUnit, LunStateError, LunStateStore, MemberId, MemoryParameters, MemoryState,
    Notice, Ownership, Version,
};

use super::fence::{assert_write_conflicts, begin_basic, begin_write, response};
use super::fixture::{BLOCK, FencingServer, Setup};
use super::*;

/// The state shared by all gateways.
#[derive(Debug)]
struct Cluster {
    record: Mutex<(Record, Version)>,
    followers: Mutex<BTreeMap<MemberId, Arc<dyn Follower>>>,
    /// The gateway that currently owns the shared medium.
    owner: Mutex<Option<MemberId>>,
    /// The fenced gateways. Each disk write holds this lock for reading, so that a gateway cannot be fenced
    /// in the middle of a write.
    fenced: RwLock<Vec<MemberId>>,
    medium: Arc<dyn Disk>,
    /// How long a gateway may take to acknowledge a reservation update before it is fenced.
    confirm_timeout: Mutex<Duration>,
    /// For the negative control test: fences are reported but not enforced.
    skips_fence: AtomicBool,
    /// If set, `publish` does not notify the other gateways of new reservation records.
    drops_notices: AtomicBool,
    /// Every reservation update that a gateway has passed to `publish`.
    notices: Mutex<Vec<Notice>>,
    /// Lock this to keep gateway A's `publish` calls from returning.
    slow_publish: Mutex<()>,
    /// Lock this to block gateway A before it writes the reservation record.
    slow_write: Mutex<()>,
    /// The number of times that gateway A has tried to write the reservation record.
    writes_of_a: AtomicU64,
    units: Mutex<BTreeMap<MemberId, Arc<dyn GatewayUnit>>>,
    parameters: Arc<MemoryParameters>,
    claims: MemoryState,
    /// Bytes at the end of the medium that are not part of the LUN.
    unused: AtomicU64,
}

impl Cluster {
    fn unit(&self, id: MemberId) -> Arc<dyn GatewayUnit> {
        self.units.lock().unwrap()[&id].clone()
    }

    /// Sets the port group states of A and B on both gateways. Their portal groups are 1 and 2, and their
    /// relative ports 101 and 102.
    fn announce(&self, states: [GroupState; 2]) {
        let group = |id: u16| PortGroup { id, relative_port: 100 + id, state: states[usize::from(id) - 1] };
        self.unit(A).set_port_groups(1, vec![group(1), group(2)]);
        self.unit(B).set_port_groups(2, vec![group(2), group(1)]);
    }

    /// Moves ownership in a planned handover.
    fn move_to(&self, id: MemberId) {
        *self.owner.lock().unwrap() = None;
        self.unit(id).reload().unwrap();
        *self.owner.lock().unwrap() = Some(id);
    }
}

/// One gateway's interface to the shared reservation store, LUN ownership and medium.
#[derive(Clone, Debug)]
struct Gateway {
    id: MemberId,
    cluster: Arc<Cluster>,
}

impl Gateway {
    fn is_fenced(&self) -> bool {
        self.cluster.fenced.read().unwrap().contains(&self.id)
    }
}

impl Ownership for Gateway {
    fn access(&self) -> AccessState {
        if self.is_fenced() {
            AccessState::Unavailable
        } else if *self.cluster.owner.lock().unwrap() == Some(self.id) {
            AccessState::Active
        } else {
            AccessState::Standby
        }
    }

    fn attach(&self, unit: Arc<dyn GatewayUnit>) {
        assert!(self.cluster.units.lock().unwrap().insert(self.id, unit).is_none());
    }

    fn remote_portals(&self) -> Vec<(PortalGroupTag, String)> {
        let portals =
            [(8, "b.example:3260"), (7, "[fd00::1]:3261"), (8, "b.example:3260"), (9, "0.0.0.0:3260")];
        portals.map(|(group, portal)| (PortalGroupTag(group), portal.to_owned())).into()
    }
}

impl LunStateStore for Gateway {
    fn load(&self) -> Result<(Record, Version), LunStateError> {
        Ok(self.cluster.record.lock().unwrap().clone())
    }

    fn compare_and_swap(&self, expected: Version, record: &Record) -> Result<Version, LunStateError> {
        if self.is_fenced() {
            return Err(LunStateError::NotOwner("it was fenced".into()));
        }
        if self.id == A {
            self.cluster.writes_of_a.fetch_add(1, Ordering::SeqCst);
            drop(self.cluster.slow_write.lock());
        }
        let mut kept = self.cluster.record.lock().unwrap();
        if kept.1 != expected {
            return Err(LunStateError::Replaced { expected: expected.0, found: kept.1.0 });
        }
        *kept = (record.clone(), Version(expected.0 + 1));
        Ok(kept.1)
    }

    fn join(&self, follower: Arc<dyn Follower>) {
        // Assert that each gateway joins only once: only its LUN 0 uses this reservation store.
        assert!(self.cluster.followers.lock().unwrap().insert(self.id, follower).is_none());
    }

    fn publish(&self, notice: &Notice) -> Result<Vec<MemberId>, LunStateError> {
        self.cluster.notices.lock().unwrap().push(notice.clone());
        let members: Vec<_> = {
            let (followers, fenced) =
                (self.cluster.followers.lock().unwrap(), self.cluster.fenced.read().unwrap());
            let others = followers.iter().filter(|(id, _)| **id != self.id && !fenced.contains(id));
            others.map(|(id, follower)| (*id, follower.clone())).collect()
        };
        let confirm_timeout = *self.cluster.confirm_timeout.lock().unwrap();
        let mut silent = Vec::new();
        for (id, follower) in members {
            if self.cluster.drops_notices.load(Ordering::SeqCst) {
                continue;
            }
            let (sender, confirmed) = mpsc::channel();
            follower.follow(
                notice.clone(),
                Box::new(move || {
                    let _ = sender.send(());
                }),
            );
            if confirmed.recv_timeout(confirm_timeout).is_err() {
                silent.push(id);
            }
        }
        if self.id == A {
            drop(self.cluster.slow_publish.lock());
        }
        Ok(silent)
    }

    fn claims(&self) -> Option<&dyn ClaimStore> {
        self.cluster.claims.claims()
    }

    fn fence(&self, member: MemberId) -> Result<(), LunStateError> {
        if !self.cluster.skips_fence.load(Ordering::SeqCst) {
            self.cluster.fenced.write().unwrap().push(member);
        }
        Ok(())
    }
}

/// A gateway's access to the shared medium. Writes fail once the gateway is fenced.
impl Disk for Gateway {
    fn geometry(&self) -> Geometry {
        let whole = self.cluster.medium.geometry();
        Geometry { size: whole.size - self.cluster.unused.load(Ordering::SeqCst), ..whole }
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> Result<(), DiskError> {
        self.cluster.medium.read_at(buf, offset)
    }

    fn write_at(&self, bufs: &[IoSlice<'_>], offset: u64) -> Result<(), DiskError> {
        let fenced = self.cluster.fenced.read().unwrap();
        if fenced.contains(&self.id) {
            return Err(DiskError::Write(std::io::ErrorKind::PermissionDenied.into()));
        }
        self.cluster.medium.write_at(bufs, offset)
    }

    fn write_zeroes(&self, offset: u64, len: u64, may_deallocate: bool) -> Result<(), DiskError> {
        let fenced = self.cluster.fenced.read().unwrap();
        if fenced.contains(&self.id) {
            return Err(DiskError::Write(std::io::ErrorKind::PermissionDenied.into()));
        }
        self.cluster.medium.write_zeroes(offset, len, may_deallocate)
    }

    fn flush(&self) -> Result<(), DiskError> {
        self.cluster.medium.flush()
    }

    fn block_status(&self, offset: u64, len: u64) -> Result<(BlockStatus, u64), DiskError> {
        self.cluster.medium.block_status(offset, len)
    }

    fn close(&self) -> Result<(), DiskError> {
        Ok(())
    }
}

const A: MemberId = MemberId(1);
const B: MemberId = MemberId(2);

/// Starts gateways A and B, with A owning the medium. On each, writes to LUN 0 stall until its `GatedDisk` is
/// opened.
fn gateways() -> (Arc<Cluster>, FencingServer, FencingServer) {
    gateways_with(&Settings::default())
}

fn gateways_with(settings: &Settings) -> (Arc<Cluster>, FencingServer, FencingServer) {
    let cluster = Arc::new(Cluster {
        record: Mutex::default(),
        followers: Mutex::default(),
        owner: Mutex::new(Some(A)),
        fenced: RwLock::default(),
        medium: memory_disk(),
        confirm_timeout: Mutex::new(Duration::from_secs(30)),
        skips_fence: AtomicBool::new(false),
        drops_notices: AtomicBool::new(false),
        notices: Mutex::default(),
        slow_publish: Mutex::default(),
        slow_write: Mutex::default(),
        writes_of_a: AtomicU64::new(0),
        units: Mutex::default(),
        parameters: Arc::default(),
        claims: MemoryState::default(),
        unused: AtomicU64::new(0),
    });
    let (a, b) = (start(&cluster, A, &[1], settings), start(&cluster, B, &[2], settings));
    (cluster, a, b)
}

fn start(cluster: &Arc<Cluster>, id: MemberId, groups: &'static [u16], settings: &Settings) -> FencingServer {
    let gateway = Arc::new(Gateway { id, cluster: cluster.clone() });
    let reservations = ReservationConfig { store: gateway.clone(), ownership: gateway.clone(), audit: None };
    FencingServer::of(Setup {
        groups,
        settings: settings.clone(),
        reservations: Some(reservations),
        medium: Some(gateway),
        parameters: Some(cluster.parameters.clone()),
        ..Setup::default()
    })
}

const STANDBY: Option<(u8, u8, u8)> = Some((2, 4, 0x0b));

/// Clears the pending unit attentions of LUN 0, and returns their ASC and ASCQ.
fn attentions(peer: &mut Peer) -> Vec<(u8, u8)> {
    let next = |_| peer.command_in(0, &[0; 6], 0).sense_code().filter(|sense| sense.0 == 6);
    (0..8).map_while(next).map(|(_, code, qualifier)| (code, qualifier)).collect()
}

/// The sense code in a SCSI Response with fixed format sense data.
fn sense_of_next(peer: &mut Peer) -> Option<(u8, u8, u8)> {
    let data = response(peer).data;
    Some((data.get(4)? & 0xf, data[14], data[15]))
}

fn eventually(mut condition: impl FnMut() -> bool) {
    assert!((0..6000).any(|_| condition() || {
        std::thread::sleep(Duration::from_millis(10));
        false
    }));
}

/// Logs in without waiting for LUN 0 to become ready.
fn login(server: &FencingServer, isid: u16) -> Peer {
    let mut peer = Peer::login(server.portals[0], super::fixture::TARGET, isid);
    // Clear LUN 0's unit attention with TEST UNIT READY, which works even on a standby gateway.
    assert_ne!(peer.command_in(0, &[0; 6], 0).status, GOOD);
    peer
}

/// Node 1 registers and reserves through gateway A, where its write stalls. Node 2 registers through gateway
/// B. Then B becomes the owner of the medium.
fn taken_over(cluster: &Cluster, a: &FencingServer, b: &FencingServer) -> (Peer, Peer) {
    let (mut one, mut two) = (login(a, 1), login(b, 2));
    assert_eq!(persistent_out(&mut one, 0, 0, 0, 0, 1).status, GOOD);
    assert_eq!(persistent_out(&mut two, 0, 0, 0, 0, 2).status, GOOD);
    assert_eq!(persistent_out(&mut one, 0, 1, 1, 1, 0).status, GOOD);
    begin_write(&mut one, 0, 0);
    a.disks[0].await_writes(1);
    *cluster.owner.lock().unwrap() = Some(B);
    (one, two)
}

fn first_block(cluster: &Cluster) -> Vec<u8> {
    let mut block = vec![0; BLOCK];
    cluster.medium.read_at(&mut block, 0).unwrap();
    block
}

#[test]
fn stalled_gateway_is_fenced_before_preempt_completes() {
    let (cluster, a, b) = gateways();
    let (mut one, mut two) = taken_over(&cluster, &a, &b);
    *cluster.confirm_timeout.lock().unwrap() = Duration::from_millis(50);
    assert_eq!(persistent_out(&mut two, 0, 5, 1, 2, 1).status, GOOD);
    assert_eq!(*cluster.fenced.read().unwrap(), [A], "the stalled gateway A must be fenced");
    assert_eq!(first_block(&cluster), [0; BLOCK]);
    a.disks[0].open();
    one.ping();
    // Check that gateway A reports its port as unavailable. Use a new write for this, because the stalled
    // write may have been aborted rather than rejected.
    let refused = (0..4)
        .map(|_| one.write_blocks(0, 1, &[7; BLOCK], BLOCK))
        .find(|answer| answer.sense_code() == Some((2, 4, 0x0c)));
    assert!(refused.is_some(), "the fenced gateway did not report its port as unavailable");
    assert_eq!(first_block(&cluster), [0; BLOCK], "the fenced write reached the medium");
    assert_eq!(held(&mut two, 0), Some((1, 2)));
    b.disks[0].open();
    assert_eq!(two.write_blocks(0, 0, &[5; BLOCK], BLOCK).status, GOOD);
    assert_eq!(first_block(&cluster), [5; BLOCK]);
}

#[test]
fn negative_control_write_lands_without_gateway_fence() {
    let (cluster, a, b) = gateways();
    let (mut one, mut two) = taken_over(&cluster, &a, &b);
    *cluster.confirm_timeout.lock().unwrap() = Duration::from_millis(50);
    cluster.skips_fence.store(true, Ordering::SeqCst);
    assert_eq!(persistent_out(&mut two, 0, 4, 1, 2, 1).status, GOOD);
    assert_eq!(first_block(&cluster), [0; BLOCK]);
    a.disks[0].open();
    response(&mut one);
    assert_eq!(first_block(&cluster), [0xee; BLOCK], "without the gateway fence, the late write must land");
}

#[test]
fn gateway_that_confirms_preempt_in_time_is_not_fenced() {
    let (cluster, a, b) = gateways();
    let (mut one, mut two) = taken_over(&cluster, &a, &b);
    begin_basic(&mut two, 4, 1, 2, 1);
    // While the write is stalled, A must still report the old keys, and the PREEMPT sent to B must stay
    // pending.
    let mut reader = login(&a, 3);
    two.ping();
    assert_eq!((keys(&mut reader, 0), first_block(&cluster)), (vec![1, 2], vec![0; BLOCK]));
    a.disks[0].open();
    assert_eq!(response(&mut two).bhs[3], GOOD);
    assert_eq!(first_block(&cluster), [0xee; BLOCK], "PREEMPT completed before the write landed");
    assert_eq!(response(&mut one).bhs[3], GOOD);
    assert!(cluster.fenced.read().unwrap().is_empty());
    assert_eq!(
        (keys(&mut reader, 0), held(&mut reader, 0)),
        (vec![2], Some((1, 2))),
        "gateway A must report the new reservation"
    );
    assert_eq!(
        one.command_in(0, &[0; 6], 0).sense_code(),
        Some((6, 0x2a, 5)),
        "expected REGISTRATIONS PREEMPTED"
    );
}

#[test]
fn reservations_apply_on_both_gateways() {
    let (_cluster, a, b) = gateways();
    let (mut one, mut two) = (login(&a, 1), login(&b, 2));
    a.disks[0].open();
    assert_eq!(persistent_out(&mut two, 0, 0, 0, 0, 2).status, GOOD);
    assert_eq!(
        persistent_out(&mut two, 0, 1, 1, 2, 0).status,
        GOOD,
        "RESERVE must work on a standby gateway"
    );
    assert_eq!((keys(&mut one, 0), held(&mut one, 0)), (vec![2], Some((1, 2))));
    assert_write_conflicts(&mut one);
    assert_eq!(persistent_out(&mut one, 0, 0, 0, 0, 1).status, GOOD);
    assert_eq!(persistent_out(&mut one, 0, 5, 1, 1, 2).status, GOOD);
    assert_eq!(two.command_in(0, &[0x12, 0, 0, 0, 36, 0], 36).status, GOOD);
    assert_eq!(persistent_out(&mut two, 0, 2, 1, 2, 0).sense_code(), Some((6, 0x2a, 5)));
    assert_eq!(one.write_blocks(0, 0, &[1; BLOCK], BLOCK).status, GOOD);
}

#[test]
fn standby_gateway_rejects_io() {
    let (cluster, _a, b) = gateways();
    b.disks[0].open();
    let mut two = login(&b, 2);
    let standby = Some((2, 4, 0x0b));
    assert_eq!(two.write_blocks(0, 0, &[1; BLOCK], BLOCK).sense_code(), standby);
    assert_eq!(two.read_blocks(0, 0, 1, 512).sense_code(), standby);
    assert_eq!(two.command_in(0, &[0x35, 0, 0, 0, 0, 0, 0, 0, 0, 0], 0).sense_code(), standby);
    assert_eq!(two.command_in(0, &[0; 6], 0).sense_code(), standby);
    let groups = two.command_in(0, &[0xa3, 0x0a, 0, 0, 0, 0, 0, 0, 0, 64, 0, 0], 64).data;
    assert_eq!(groups[4] & 0xf, 2, "standby: {groups:02x?}");
    assert_eq!((first_block(&cluster), b.disks[0].passed()), (vec![0; BLOCK], 0));
    *cluster.owner.lock().unwrap() = Some(B);
    assert_eq!(two.write_blocks(0, 0, &[1; BLOCK], BLOCK).status, GOOD);
}

/// Two writes occupy both I/O threads. A queued write must not start once the gateway has lost ownership.
#[test]
fn queued_write_is_dropped_on_ownership_loss() {
    let (cluster, a, _b) = gateways();
    let mut one = login(&a, 1);
    // The third write waits for the range lock of the first.
    for lba in [0, 1, 0] {
        begin_write(&mut one, 0, lba);
    }
    a.disks[0].await_writes(2);
    one.ping();
    *cluster.owner.lock().unwrap() = None;
    a.disks[0].open();
    let answers: Vec<u8> = (0..3).map(|_| response(&mut one).bhs[3]).collect();
    assert_eq!(answers.iter().filter(|&&status| status == CHECK_CONDITION).count(), 1, "{answers:?}");
    assert_eq!(a.disks[0].passed(), 2);
}

#[test]
fn fenced_gateway_cannot_change_reservations() {
    let (cluster, a, _b) = gateways();
    let mut one = login(&a, 1);
    assert_eq!(persistent_out(&mut one, 0, 0, 0, 0, 1).status, GOOD);
    let before = cluster.record.lock().unwrap().clone();
    cluster.fenced.write().unwrap().push(A);
    assert_eq!(persistent_out(&mut one, 0, 0, 0, 1, 5).sense_code(), Some((2, 4, 0x0c)));
    assert_eq!(*cluster.record.lock().unwrap(), before);
}

#[test]
fn gateway_with_stale_reservations_returns_busy() {
    let (cluster, a, b) = gateways();
    let (mut one, mut two) = (login(&a, 1), login(&b, 2));
    cluster.drops_notices.store(true, Ordering::SeqCst);
    assert_eq!(persistent_out(&mut two, 0, 0, 0, 0, 2).status, GOOD);
    let busy = persistent_out(&mut one, 0, 0, 0, 0, 1);
    assert_eq!((busy.status, cluster.record.lock().unwrap().0.registrations.len()), (0x08, 1));
    assert_eq!(keys(&mut one, 0), Vec::<u64>::new(), "the rejected REGISTER changed the keys");
}
