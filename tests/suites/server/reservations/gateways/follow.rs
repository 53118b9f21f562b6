//! Reservation updates from other gateways that arrive late, twice, or during a local reservation change.

use super::super::fence::begin_out;
use super::takeover::SANITIZE;
use super::*;

/// Delivers a reservation update to gateway A. Returns a channel that receives A's confirmation.
fn deliver(cluster: &Cluster, notice: Notice) -> mpsc::Receiver<()> {
    let (sender, confirmed) = mpsc::channel();
    let follower = cluster.followers.lock().unwrap()[&A].clone();
    follower.follow(notice, Box::new(move || sender.send(()).unwrap_or(())));
    confirmed
}

fn notice(cluster: &Cluster, index: usize) -> Notice {
    cluster.notices.lock().unwrap()[index].clone()
}

const TIMEOUT: Duration = Duration::from_secs(60);

/// Gateway A receives reservation updates from B while a write is stalled on A. It must not acknowledge them
/// until the write finishes, even after the drain timeout.
#[test]
fn updates_delayed_by_stalled_write_are_applied_in_order() {
    let settings = Settings { drain_timeout: Duration::from_millis(20), ..Settings::default() };
    let (cluster, a, b) = gateways_with(&settings);
    let (mut one, mut two, mut reader) = (login(&a, 1), login(&b, 2), login(&a, 3));
    begin_write(&mut one, 0, 0);
    a.disks[0].await_writes(1);
    cluster.drops_notices.store(true, Ordering::SeqCst);
    for (action, kind, key, new_key) in [(0, 0, 0, 2), (1, 1, 2, 0), (0, 0, 2, 3), (0, 0, 3, 4)] {
        assert_eq!(persistent_out(&mut two, 0, action, kind, key, new_key).status, GOOD);
    }
    deliver(&cluster, notice(&cluster, 0)).recv_timeout(TIMEOUT).unwrap();
    let confirmations = [1, 2, 3, 2].map(|index| deliver(&cluster, notice(&cluster, index)));
    assert_eq!(
        confirmations[0].recv_timeout(settings.drain_timeout * 10),
        Err(mpsc::RecvTimeoutError::Timeout)
    );
    assert!(confirmations.iter().all(|confirmed| confirmed.try_recv().is_err()));
    assert_write_conflicts(&mut reader);
    a.disks[0].open();
    confirmations.iter().for_each(|confirmed| confirmed.recv_timeout(TIMEOUT).unwrap());
    deliver(&cluster, notice(&cluster, 0)).recv_timeout(TIMEOUT).unwrap();
    assert_eq!(held(&mut reader, 0), Some((1, 4)));
}

#[test]
fn register_is_retried_after_race_with_other_gateway() {
    let (cluster, a, b) = gateways();
    let (mut one, mut two) = (login(&a, 1), login(&b, 2));
    let slow = cluster.slow_write.lock().unwrap();
    begin_basic(&mut one, 0, 0, 0, 1);
    eventually(|| cluster.writes_of_a.load(Ordering::SeqCst) == 1);
    cluster.drops_notices.store(true, Ordering::SeqCst);
    assert_eq!(persistent_out(&mut two, 0, 0, 0, 0, 2).status, GOOD);
    cluster.drops_notices.store(false, Ordering::SeqCst);
    let confirmed = deliver(&cluster, notice(&cluster, 0));
    drop(slow);
    assert_eq!(response(&mut one).bhs[3], GOOD);
    confirmed.recv_timeout(TIMEOUT).unwrap();
    assert_eq!([keys(&mut one, 0), keys(&mut two, 0)], [[1, 2]; 2]);
}

/// Gateway A must apply B's reservation update while A's own `publish` call is still blocked.
#[test]
fn pending_register_does_not_block_register_on_other_gateway() {
    let (cluster, a, b) = gateways();
    let (mut one, mut two) = (login(&a, 1), login(&b, 2));
    let slow = cluster.slow_publish.lock().unwrap();
    begin_basic(&mut one, 0, 0, 0, 1);
    eventually(|| keys(&mut two, 0) == [1]);
    assert_eq!(persistent_out(&mut two, 0, 0, 0, 0, 2).status, GOOD);
    assert_eq!(*cluster.fenced.read().unwrap(), []);
    // A's own command is still pending.
    one.ping();
    drop(slow);
    assert_eq!(response(&mut one).bhs[3], GOOD);
    assert_eq!(keys(&mut one, 0), [1, 2]);
}

/// Gateway A receives an update that marks the reservations as lost. Writes then fail until an initiator
/// sends REPLACE LOST RESERVATION.
#[test]
fn lost_reservation_state_fails_writes_until_repaired() {
    let (cluster, a, b) = gateways();
    a.disks[0].open();
    let (mut one, mut two) = (login(&a, 1), login(&b, 2));
    assert_eq!(persistent_out(&mut two, 0, 0, 0, 0, 2).status, GOOD);
    let mut lost = notice(&cluster, 0);
    lost.change.event.record = Arc::new(Record::lost());
    deliver(&cluster, lost).recv_timeout(TIMEOUT).unwrap();
    assert_eq!(one.write_blocks(0, 0, &[1; BLOCK], BLOCK).sense_code().map(|sense| sense.0), Some(7));
    assert_eq!(persistent_out(&mut one, 0, 8, 1, 0, 1).status, GOOD, "REPLACE LOST RESERVATION");
    assert_eq!(one.write_blocks(0, 0, &[1; BLOCK], BLOCK).status, GOOD);
    assert_eq!(held(&mut two, 0), Some((1, 1)));
}

#[test]
fn reserve_on_standby_gateway_stops_sanitize_on_active_gateway() {
    for fences in [true, false] {
        let (cluster, a, b) = gateways();
        let last = cluster.medium.geometry().size - BLOCK as u64;
        for offset in [0, last] {
            cluster.medium.write_at(&[IoSlice::new(&[3; BLOCK])], offset).unwrap();
        }
        let (mut one, mut two) = (login(&a, 1), login(&b, 2));
        begin_out(&mut one, &SANITIZE, &[]);
        a.disks[0].await_writes(1);
        assert_eq!(
            persistent_out(&mut two, 0, 0, 0, 0, 2).status,
            GOOD,
            "REGISTER must not wait for SANITIZE"
        );
        cluster.drops_notices.store(true, Ordering::SeqCst);
        assert_eq!(persistent_out(&mut two, 0, 1, 1, 2, 0).status, GOOD);
        let confirmed = fences.then(|| deliver(&cluster, notice(&cluster, 1)));
        one.ping();
        assert!(confirmed.iter().all(|confirmed| confirmed.try_recv().is_err()));
        a.disks[0].open();
        confirmed.iter().for_each(|confirmed| confirmed.recv_timeout(TIMEOUT).unwrap());
        let (sense, mut block) = (sense_of_next(&mut one), [0; BLOCK]);
        cluster.medium.read_at(&mut block, last).unwrap();
        assert_eq!((sense, block[0]), if fences { (Some((3, 0x31, 3)), 3) } else { (None, 0) });
    }
}

#[test]
fn claim_heartbeats_reach_other_gateway_but_emit_no_events() {
    let (_cluster, a, b) = gateways();
    let (mut one, mut two) = (login(&a, 1), login(&b, 2));
    assert_eq!(persistent_out(&mut one, 0, 0, 0, 0, 1).status, GOOD);
    assert!((0..10).all(|_| persistent_out(&mut one, 0, 0, 0, 1, 1).status == GOOD));
    assert_eq!(persistent_in(&mut two, 0, 0).data[..4], [0, 0, 0, 11]);
    assert_eq!(a.reservation_events(), ["REGISTER"]);
}
