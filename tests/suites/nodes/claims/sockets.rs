//! Claims over real sessions: in-process nodes against `lunkeep-target` and against tgt.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use bytes::Bytes;
use lunkeep_common::name::Isid;
use lunkeep_common::scsi::Lun as LunNumber;
use lunkeep_common::scsi::persistent::Key;
use lunkeep_initiator::block::{BlockDevice, Cause, Io, IoError, LunConfig};
use lunkeep_initiator::cluster::claim::driver::ClaimSet;
use lunkeep_initiator::cluster::claim::{
    ClaimError, ClaimKey, Claimed, ClaimedConfig, Event, EvictionProof, Evidence, Failure, KeyKind, Layout,
    Loss, Mode, NodeId, Phase,
};
use lunkeep_initiator::cluster::lock::Bucket;
use lunkeep_initiator::iscsi::engine::{Config, Identity, Initiator};
use lunkeep_tests::liar::Liar;
use lunkeep_tests::programs;
use lunkeep_tests::report::{long_tier, table};
use lunkeep_tests::target::{Folder, Programs, Target};
use tokio::runtime::Runtime;
use tokio::sync::broadcast::Receiver;
use tokio::time::timeout;

const SIZE: u64 = 4 << 20;
const BLOCK: u64 = 512;
const TIMEOUT: Duration = Duration::from_secs(60);
const PROGRAMS: Programs = programs!();
const EXCLUSIVE: Mode = Mode::Exclusive { fence_reads: true };

struct LunAddress {
    portal: SocketAddr,
    target: String,
    lun: u16,
}

/// Tests may share a process, so each needs a unique initiator port.
fn identity(place: &LunAddress, node: u16) -> Identity {
    let name = format!("iqn.2026-11.org.example:node{node}-{}", place.portal.port()).parse().unwrap();
    Identity { name, isid: Isid([0x80, 0, 0, 0, 0, u8::try_from(node).unwrap()]) }
}

async fn open(place: &LunAddress, node: u16, mode: Mode) -> Claimed {
    let engine = Config::new(identity(place, node)).unwrap();
    let (portal, target) = (place.portal.to_string().parse().unwrap(), place.target.parse().unwrap());
    let lun = LunConfig::new(engine, portal, target, LunNumber::from_number(place.lun).unwrap());
    let cluster = std::num::NonZeroU16::new(0x1ee7).unwrap();
    let config = ClaimedConfig::new(lun, cluster, NodeId::new(node).unwrap(), mode);
    Claimed::open(ClaimedConfig { watch: Duration::from_millis(50), ..config }).await.unwrap()
}

fn write(block: u64, byte: u8) -> Io {
    let data = Bytes::from(vec![byte; usize::try_from(BLOCK).unwrap()]);
    Io::Write { offset: block * BLOCK, data, force_unit_access: false }
}

async fn first_byte(node: &Claimed, block: u64) -> u8 {
    node.submit(Io::Read { offset: block * BLOCK, len: BLOCK }).await.unwrap()[0]
}

fn refused(result: Result<Bytes, IoError>) {
    let error = result.expect_err("there is no claim");
    assert!(matches!(error.cause, Cause::ClaimLost(_) | Cause::ReservationConflict), "{error}");
}

async fn wait_for(events: &mut Receiver<Event>, wanted: impl Fn(&Event) -> bool) -> Event {
    let found = async {
        loop {
            let event = events.recv().await.expect("the claim's task runs");
            if wanted(&event) {
                return event;
            }
        }
    };
    timeout(TIMEOUT, found).await.expect("the event comes")
}

fn holder(result: Result<u32, ClaimError>) -> Key {
    match result {
        Err(ClaimError::Failed(Failure::Busy { holder: Some(holder) })) => holder,
        other => panic!("{other:?}"),
    }
}

fn proof(victim: Key) -> EvictionProof {
    EvictionProof::new(victim, Evidence::Operator { reason: "a test".into() })
}

fn with_target(test: impl AsyncFnOnce(LunAddress, Target)) {
    let folder = Folder::new();
    let disk = folder.file("disk.raw");
    std::fs::File::create(&disk).unwrap().set_len(SIZE).unwrap();
    let target = Target::serve(PROGRAMS, ["--disk", disk.to_str().unwrap()]);
    let place = LunAddress { portal: target.portal(), target: target.iqn(), lun: 0 };
    Runtime::new().unwrap().block_on(test(place, target));
}

#[test]
fn parked_lun_is_acquired_without_takeover() {
    with_target(async |place, target| {
        let (first, second) = (open(&place, 1, EXCLUSIVE).await, open(&place, 2, EXCLUSIVE).await);
        refused(first.submit(write(3, 7)).await);
        assert_eq!(first.acquire().await.unwrap(), 1);
        first.submit(write(3, 7)).await.unwrap();
        holder(second.acquire().await);
        refused(second.submit(Io::Read { offset: 0, len: BLOCK }).await);

        first.park().await.unwrap();
        refused(first.submit(write(3, 8)).await);
        assert_eq!(second.acquire().await.unwrap(), 2);
        assert_eq!(first_byte(&second, 3).await, 7);
        assert!(matches!(second.acquire().await, Err(ClaimError::Phase(Phase::Owned))));
        drop((first, second));
        target.stop();
    });
}

#[test]
fn preempted_owner_is_fenced_and_notified() {
    with_target(async |place, target| {
        let (first, second) = (open(&place, 1, EXCLUSIVE).await, open(&place, 2, EXCLUSIVE).await);
        let mut events = first.claim_events();
        first.acquire().await.unwrap();
        let victim = holder(second.acquire().await);
        assert_eq!(second.take_over(proof(victim)).await.unwrap(), 2);
        second.submit(write(0, 2)).await.unwrap();

        // The old owner detects the takeover through its write or its periodic check. Either way, the write
        // does not land.
        refused(first.submit(write(0, 1)).await);
        let lost = wait_for(&mut events, |event| matches!(event, Event::Lost(_))).await;
        assert!(matches!(lost, Event::Lost(Loss::Preempted { .. })), "{lost:?}");
        refused(first.submit(write(0, 1)).await);
        assert_eq!(first_byte(&second, 0).await, 2);
        drop((first, second));
        target.stop();
    });
}

#[test]
fn claim_survives_session_loss() {
    with_target(async |place, target| {
        let first = open(&place, 1, EXCLUSIVE).await;
        let mut events = first.claim_events();
        assert_eq!(first.acquire().await.unwrap(), 1);
        // Drop the claim's session by logging in from the same initiator port (session reinstatement). When
        // the claim reconnects, it drops the rival's session in turn.
        let portal = place.portal.to_string().parse().unwrap();
        let target_name = place.target.parse().unwrap();
        let rival = Initiator::new(Config::new(identity(&place, 1)).unwrap());
        // Run only two rounds, because the initiator gives up after five short-lived sessions in a row. One
        // round can drop two sessions, since the claim may reconnect before the rival has logged in.
        for byte in 1..=2 {
            let writes: Vec<_> = (0..32).map(|block| first.submit(write(block, byte))).collect();
            let session = rival.login(&portal, &target_name).await.unwrap();
            wait_for(&mut events, |event| *event == Event::Suspended).await;
            session.ended().await;
            wait_for(&mut events, |event| *event == Event::Resumed).await;
            for write in writes {
                write.await.unwrap();
            }
            assert_eq!(first_byte(&first, 31).await, byte);
        }
        drop(first);
        target.stop();
    });
}

#[test]
fn concurrent_claims_have_one_winner() {
    with_target(async |place, target| {
        let mut nodes = Vec::new();
        for node in 1..=8 {
            nodes.push(open(&place, node, EXCLUSIVE).await);
        }
        let tasks: Vec<_> =
            nodes.iter().cloned().map(|node| tokio::spawn(async move { node.acquire().await })).collect();
        let mut owners = 0;
        for task in tasks {
            match timeout(TIMEOUT, task).await.unwrap().unwrap() {
                Ok(_) => owners += 1,
                Err(ClaimError::Failed(Failure::Busy { .. } | Failure::LostRace { .. })) => {}
                other => panic!("{other:?}"),
            }
        }
        assert_eq!(owners, 1);
        drop(nodes);
        target.stop();
    });
}

#[test]
fn handover_completes_pending_writes() {
    with_target(async |place, target| {
        let (first, second) = (open(&place, 1, EXCLUSIVE).await, open(&place, 2, EXCLUSIVE).await);
        first.acquire().await.unwrap();
        let succession = ClaimSet::new(vec![second.clone()]).announce().await.unwrap();
        let writes: Vec<_> = (0..100).map(|block| first.submit(write(block, 9))).collect();
        first.hand_over(NodeId::new(2).unwrap()).await.unwrap();
        // Writes submitted before the handover all succeed.
        for write in writes {
            write.await.unwrap();
        }
        let held = second.look().await.unwrap().holder_key().and_then(ClaimKey::of).unwrap();
        assert_eq!((held.kind, held.node.number()), (KeyKind::Handed, 2));
        assert_eq!(succession.complete(TIMEOUT).await.unwrap(), 2);
        assert_eq!(first_byte(&second, 99).await, 9);
        drop((first, second));
        target.stop();
    });
}

#[test]
fn repeated_handovers_between_nodes_cause_no_io_errors() {
    with_target(async |place, target| {
        let nodes = [open(&place, 1, EXCLUSIVE).await, open(&place, 2, EXCLUSIVE).await];
        nodes[0].acquire().await.unwrap();
        let mut pauses = Vec::new();
        for round in 0..if long_tier() { 1000 } else { 20 } {
            let (from, to) = (&nodes[round % 2], &nodes[(round + 1) % 2]);
            let load: Vec<_> = (0..32).map(|block| from.submit(write(block, 1))).collect();
            let begun = Instant::now();
            from.park().await.unwrap();
            to.acquire().await.unwrap();
            to.submit(write(0, 2)).await.unwrap();
            pauses.push(begun.elapsed());
            for write in load {
                write.await.unwrap();
            }
        }
        pauses.sort_unstable();
        let [p50, p99] = [50, 99].map(|percent| pauses[(pauses.len() * percent / 100).min(pauses.len() - 1)]);
        table(
            "moves of a claimed unit under load",
            &format!("{} moves: pause {p50:?} at p50, {p99:?} at p99", pauses.len()),
        );
        drop(nodes);
        target.stop();
    });
}

#[test]
fn fenced_node_cannot_write_or_lock() {
    with_target(async |place, target| {
        let shared = |incarnation| Mode::Shared { incarnation };
        let (first, second) = (open(&place, 1, shared(11)).await, open(&place, 2, shared(22)).await);
        assert_eq!((first.acquire().await.unwrap(), second.acquire().await.unwrap()), (11, 22));
        first.submit(write(0, 1)).await.unwrap();
        second.submit(write(1, 2)).await.unwrap();

        let (ours, theirs) = (first.locks(), second.locks());
        assert_eq!(ours.blocks() * BLOCK, Layout::RESERVED_LEN - BLOCK);
        // Both nodes update the same lock block and expect it to be empty, so the second COMPARE AND WRITE
        // miscompares.
        let block = |version| match version {
            0 => Bytes::from(vec![0; usize::try_from(BLOCK).unwrap()]),
            version => Bucket { version, entries: Vec::new() }.encode(ours.block_len()).unwrap().into(),
        };
        let last = ours.blocks() - 1;
        ours.compare_and_write(last, block(0), block(1)).await.unwrap();
        let missed = theirs.compare_and_write(last, block(0), block(2)).await.unwrap_err();
        assert!(matches!(missed.cause, Cause::Miscompare { .. }), "{missed}");
        assert_eq!(theirs.read(last, 1).await.unwrap(), block(1));
        assert!(matches!(ours.read(last, 2).await.unwrap_err().cause, Cause::Request(_)));
        let beyond = first.submit(write(first.geometry().size / BLOCK, 1)).await.unwrap_err();
        assert!(matches!(beyond.cause, Cause::Request(_)), "users cannot reach the record: {beyond}");

        let keys = first.keys().await.unwrap();
        let victim = keys.into_iter().find(|&key| ClaimKey::of(key).unwrap().node.number() == 2).unwrap();
        first.fence(proof(victim)).await.unwrap();
        refused(theirs.compare_and_write(last, block(1), block(2)).await.map(|()| Bytes::new()));
        refused(second.submit(write(1, 3)).await);
        assert_eq!((first_byte(&first, 1).await, first.keys().await.unwrap().len()), (2, 1));
        // Fencing is idempotent.
        first.fence(proof(victim)).await.unwrap();
        // A fence that is still pending when the claim is parked must return.
        let both = async { tokio::join!(first.fence(proof(victim)), first.park()) };
        let (fenced, parked) = tokio::time::timeout(Duration::from_secs(60), both).await.unwrap();
        assert!(matches!(fenced, Ok(()) | Err(ClaimError::Phase(_))), "{fenced:?}");
        parked.unwrap();
        drop((first, second));
        target.stop();
    });
}

#[test]
fn claim_record_is_flushed_if_target_lacks_fua() {
    with_target(async |place, target| {
        let (liar, sent) = Liar::without_fua(place.portal);
        let node = open(&LunAddress { portal: liar.portal(), ..place }, 1, EXCLUSIVE).await;
        assert_eq!(node.acquire().await.unwrap(), 1);
        let sent = sent.lock().unwrap().clone();
        // COMPARE AND WRITE, SYNCHRONIZE CACHE(10).
        assert!(sent.windows(2).any(|two| two == [0x89, 0x35]), "{sent:02x?}");
        drop(node);
        target.stop();
    });
}
