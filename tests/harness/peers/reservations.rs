//! Persistent reservations, from two nodes. Each scenario leaves the LUN without a registration.

use bytes::Bytes;
use lunkeep_common::scsi::persistent::{AnyTransportId, BasicList, Key, ReservationType, TransportId};
use lunkeep_initiator::block::{BlockDevice, Cause, Event, Io, Lun};
use lunkeep_initiator::iscsi::commands::{
    PersistentReadFullStatus, PersistentReadKeys, PersistentReserveOut,
};
use lunkeep_initiator::iscsi::engine::Error;

use super::{Peer, Refused, Verdict, order, supported};
use crate::load::event;
use crate::valve_relay::{Valve, ValveRelay};

const KIND: ReservationType = ReservationType::WriteExclusiveRegistrantsOnly;

fn list(key: u64, other: u64) -> BasicList {
    BasicList { key: Key(key), service_action_key: Key(other), ..BasicList::default() }
}

fn write() -> Io {
    Io::Write { offset: 0, data: Bytes::from(vec![1; 4096]), force_unit_access: false }
}

async fn register(lun: &Lun, key: u64) -> Verdict {
    supported(order(lun, &PersistentReserveOut::Register(list(0, key))).await)
}

async fn clear(lun: &Lun, key: u64) {
    order(lun, &PersistentReserveOut::Clear(list(key, 0))).await.expect("CLEAR");
}

async fn is_shut_out(lun: &Lun) {
    let error = lun.submit(write()).await.expect_err("a reservation stands against it");
    assert!(matches!(error.cause, Cause::ReservationConflict), "{error}");
}

pub(super) async fn basic(peer: &Peer) -> Verdict {
    let (holder, other) = (peer.open().await, peer.open_elsewhere().await);
    register(&holder, 7).await?;
    order(&holder, &PersistentReserveOut::Reserve(list(7, 0), KIND)).await.expect("RESERVE");
    holder.submit(write()).await.expect("the holder writes");
    is_shut_out(&other).await;
    other.submit(Io::Read { offset: 0, len: 4096 }).await.expect("everybody reads");
    register(&other, 8).await?;
    other.submit(write()).await.expect("a registrant writes");
    order(&holder, &PersistentReserveOut::Release(list(7, 0), KIND)).await.expect("RELEASE");
    clear(&other, 8).await;
    assert!(order(&holder, &PersistentReadKeys).await.expect("READ KEYS").keys.is_empty());
    holder.close().await;
    other.close().await;
    Ok(())
}

/// A registration belongs to the initiator port, so it survives a disconnect and a logout.
pub(super) async fn outlives(peer: &Peer) -> Verdict {
    let relay = ValveRelay::to(peer.portal);
    let first = Lun::open(peer.config(0, relay.portal())).await.expect("the LUN can be opened");
    register(&first, 7).await?;
    let mut events = first.events();
    relay.set(Valve::Closed);
    event(&mut events, |event| matches!(event, Event::PathLost { .. })).await;
    relay.set(Valve::Open);
    event(&mut events, |event| matches!(event, Event::PathUp { .. })).await;
    let after_cut = is_registered(&first, 7).await;
    first.close().await;
    drop(first);
    let second = peer.open().await;
    let after_logout = is_registered(&second, 7).await;
    let key = if after_logout { 7 } else { 9 };
    if !after_logout {
        register(&second, key).await?;
    }
    clear(&second, key).await;
    second.close().await;
    match (after_cut, after_logout) {
        (true, true) => Ok(()),
        (cut, logout) => {
            Err(Refused(format!("still registered after a cut: {cut}, after a logout: {logout}")))
        }
    }
}

/// Whether the port can reserve with this key. The reservation is released again.
async fn is_registered(lun: &Lun, key: u64) -> bool {
    match order(lun, &PersistentReserveOut::Reserve(list(key, 0), KIND)).await {
        Ok(()) => {
            order(lun, &PersistentReserveOut::Release(list(key, 0), KIND)).await.expect("RELEASE");
            true
        }
        Err(Error::Command { error, .. }) if error.is_conflict() => false,
        Err(error) => panic!("{error}"),
    }
}

pub(super) async fn full_status(peer: &Peer) -> Verdict {
    let lun = peer.open().await;
    register(&lun, 7).await?;
    let status = supported(order(&lun, &PersistentReadFullStatus).await);
    clear(&lun, 7).await;
    lun.close().await;
    let registrants = status?.registrants;
    let ports: Vec<_> = registrants.iter().map(|registrant| &registrant.transport_id).collect();
    let identity = &peer.config(0, peer.portal).engine.identity;
    match ports[..] {
        [AnyTransportId::Iscsi(TransportId::Port(port))] => {
            assert_eq!((&port.name, port.isid), (&identity.name, identity.isid))
        }
        _ => panic!("{registrants:?}"),
    }
    Ok(())
}

pub(super) async fn preempt_and_abort(peer: &Peer) -> Verdict {
    let (old, new) = (peer.open().await, peer.open_elsewhere().await);
    register(&old, 7).await?;
    register(&new, 8).await?;
    order(&old, &PersistentReserveOut::Reserve(list(7, 0), KIND)).await.expect("RESERVE");
    let fenced = supported(order(&new, &PersistentReserveOut::PreemptAndAbort(list(8, 7), KIND)).await);
    if fenced.is_ok() {
        is_shut_out(&old).await;
        new.submit(write()).await.expect("the new holder writes");
    }
    clear(&new, 8).await;
    old.close().await;
    new.close().await;
    fenced
}
