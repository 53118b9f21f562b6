//! Decides whether a path may be used on a LUN that has persistent reservations.
//!
//! A registration belongs to one I_T nexus, so a new path has none. Registering it blindly could undo a
//! fence, since another node may have just preempted this node. A path is therefore registered only while
//! another path of this node is still registered, and is unregistered again if PRGENERATION shows any
//! concurrent change. multipath-tools takes a similar approach.

use lunkeep_common::name::InitiatorPort;
use lunkeep_common::scsi::persistent::{
    AnyTransportId, BasicList, FullStatus, Key, ReservationType, TransportId,
};
use tracing::warn;

use super::super::Lun;
use crate::iscsi::commands::{Operation, PersistentReadFullStatus, PersistentReserveOut};
use crate::iscsi::engine::Error;
use crate::limits::UNIT_ATTENTIONS_MAX;

/// Why a path cannot be used on a LUN that has persistent reservations.
#[derive(Clone, Debug, thiserror::Error)]
pub(super) enum AdmissionError {
    /// No reservation key is configured.
    #[error("this node is registered on the LUN, but no reservation key was given to register this path")]
    NoKey,
    /// This node is registered with a different key.
    #[error("this node is registered with key {0}, not with the given key")]
    OtherKey(Key),
    /// With reservation types 1 and 3, only the holder's port may write.
    #[error(
        "the reservation type allows only one port to write; use portals of one group, so that a single path fails over between them"
    )]
    SingleHolder,
    /// Other registrations changed while this path was being registered.
    #[error("the registrations changed while this path was being registered; it was unregistered again")]
    Raced,
    /// A command failed.
    #[error(transparent)]
    Command(#[from] Error),
}

/// Whether a path must be registered before it can be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Admission {
    /// The path can be used as it is.
    Free,
    /// The path must first be registered with this key.
    Register(Key),
}

/// Decides whether the path through `port` must be registered. `ours` lists the initiator ports of all of
/// this node's paths.
pub(super) fn check_path(
    status: &FullStatus,
    port: &InitiatorPort,
    target_port: Option<u16>,
    ours: &[InitiatorPort],
    key: Option<Key>,
) -> Result<Admission, AdmissionError> {
    let of = |port: &InitiatorPort| AnyTransportId::from(TransportId::Port(port.clone()));
    let mine = |transport: &AnyTransportId| ours.iter().any(|port| of(port) == *transport);
    let Some(registered) = status.registrants.iter().find(|registrant| mine(&registrant.transport_id)) else {
        // Do not register the new path, because this node's other paths are not registered either.
        return Ok(Admission::Free);
    };
    let here = |registrant: &&lunkeep_common::scsi::persistent::Registrant| {
        let port_fits = target_port.is_none_or(|target| registrant.relative_target_port == target);
        registrant.transport_id == of(port) && (port_fits || registrant.all_target_ports)
    };
    if status.registrants.iter().any(|registrant| here(&registrant)) {
        return Ok(Admission::Free);
    }
    let single = |kind| matches!(kind, ReservationType::WriteExclusive | ReservationType::ExclusiveAccess);
    if status.registrants.iter().filter_map(|registrant| registrant.holds).any(single) {
        return Err(AdmissionError::SingleHolder);
    }
    match key {
        None => Err(AdmissionError::NoKey),
        Some(key) if key != registered.key => Err(AdmissionError::OtherKey(registered.key)),
        Some(key) => Ok(Admission::Register(key)),
    }
}

/// Whether the only change from `before` to `after` is one more registration with `key`.
fn is_undisturbed(before: &FullStatus, after: &FullStatus, key: Key) -> bool {
    let count = |status: &FullStatus| status.registrants.iter().filter(|other| other.key == key).count();
    after.generation == before.generation.wrapping_add(1) && count(after) == count(before) + 1
}

/// Registers a path if necessary. The path must not carry writes until this has succeeded.
pub(super) async fn admit(
    lun: &Lun,
    port: &InitiatorPort,
    ours: &[InitiatorPort],
    key: Option<Key>,
) -> Result<(), AdmissionError> {
    let before = match run(lun, &PersistentReadFullStatus).await {
        Ok(status) => status,
        // Nothing to register: the device does not support persistent reservations.
        Err(Error::Command { error, .. }) if error.is_not_supported() => return Ok(()),
        Err(error) => return Err(error.into()),
    };
    if before.registrants.is_empty() {
        return Ok(());
    }
    let target_port = super::access::own_port(lun).await?.relative;
    let key = match check_path(&before, port, target_port, ours, key)? {
        Admission::Free => return Ok(()),
        Admission::Register(key) => key,
    };
    let list = |key, service_action_key| BasicList { key, service_action_key, ..BasicList::default() };
    run(lun, &PersistentReserveOut::Register(list(Key(0), key))).await?;
    let after = run(lun, &PersistentReadFullStatus).await;
    match after {
        Ok(after) if is_undisturbed(&before, &after, key) => Ok(()),
        other => {
            if let Err(error) = run(lun, &PersistentReserveOut::Register(list(key, Key(0)))).await {
                warn!(%error, "cannot confirm that a path was unregistered");
            }
            Err(other.err().map_or(AdmissionError::Raced, AdmissionError::Command))
        }
    }
}

/// Runs an operation, retrying after unit attentions and deferred errors.
pub(super) async fn run<O: Operation>(lun: &Lun, operation: &O) -> Result<O::Output, Error> {
    for _ in 0..UNIT_ATTENTIONS_MAX {
        match lun.run(operation).await {
            Err(Error::Command { error, .. }) if error.is_attention_or_deferred() => {}
            other => return other,
        }
    }
    lun.run(operation).await
}

#[cfg(test)]
mod tests {
    use lunkeep_common::name::Isid;
    use lunkeep_common::scsi::persistent::Registrant;

    use super::*;

    fn port(name: &str, slot: u8) -> InitiatorPort {
        InitiatorPort {
            name: format!("iqn.2026-11.org.example:{name}").parse().unwrap(),
            isid: Isid([0x80, 0, 0, 1, 0, slot]),
        }
    }

    fn registrant(port: &InitiatorPort, key: u64, target: u16) -> Registrant {
        Registrant {
            key: Key(key),
            all_target_ports: false,
            holds: None,
            relative_target_port: target,
            transport_id: TransportId::Port(port.clone()).into(),
        }
    }

    #[test]
    fn new_path_is_registered_only_if_the_node_is_still_registered() {
        let (first, second, other) = (port("us", 0), port("us", 1), port("them", 0));
        let ours = [first.clone(), second.clone()];
        let status = |registrants: Vec<Registrant>| FullStatus { generation: 5, registrants };
        let check = |status: &FullStatus, key| check_path(status, &second, Some(1), &ours, key);
        let strangers = status(vec![registrant(&other, 9, 1)]);
        assert_eq!(
            check(&strangers, Some(Key(7))).unwrap(),
            Admission::Free,
            "a fenced node must not register a new path"
        );
        let us = status(vec![registrant(&first, 7, 1), registrant(&other, 9, 1)]);
        assert_eq!(check(&us, Some(Key(7))).unwrap(), Admission::Register(Key(7)));
        assert!(matches!(check(&us, None), Err(AdmissionError::NoKey)));
        assert!(matches!(check(&us, Some(Key(8))), Err(AdmissionError::OtherKey(Key(7)))));
        let both = status(vec![registrant(&first, 7, 1), registrant(&second, 7, 1)]);
        assert_eq!(check(&both, None).unwrap(), Admission::Free);
        let elsewhere = status(vec![registrant(&first, 7, 1), registrant(&second, 7, 2)]);
        assert_eq!(
            check(&elsewhere, Some(Key(7))).unwrap(),
            Admission::Register(Key(7)),
            "at another target port"
        );
        for (kind, single) in [
            (ReservationType::WriteExclusive, true),
            (ReservationType::ExclusiveAccess, true),
            (ReservationType::WriteExclusiveRegistrantsOnly, false),
            (ReservationType::WriteExclusiveAllRegistrants, false),
        ] {
            let mut held = us.clone();
            held.registrants[0].holds = Some(kind);
            assert_eq!(
                matches!(check(&held, Some(Key(7))), Err(AdmissionError::SingleHolder)),
                single,
                "{kind:?}"
            );
        }
    }

    #[test]
    fn registration_change_while_adding_a_path_is_detected() {
        let (first, second, other) = (port("us", 0), port("us", 1), port("them", 0));
        let status = |generation, registrants: Vec<Registrant>| FullStatus { generation, registrants };
        let before = status(5, vec![registrant(&first, 7, 1), registrant(&other, 9, 1)]);
        let ours = |generation| {
            status(
                generation,
                vec![registrant(&first, 7, 1), registrant(&second, 7, 1), registrant(&other, 9, 1)],
            )
        };
        assert!(is_undisturbed(&before, &ours(6), Key(7)));
        assert!(!is_undisturbed(&before, &ours(7), Key(7)), "a concurrent change was not detected");
        let fenced = status(6, vec![registrant(&second, 7, 1), registrant(&other, 9, 1)]);
        assert!(!is_undisturbed(&before, &fenced, Key(7)), "preemption of path 0 was not detected");
    }
}
