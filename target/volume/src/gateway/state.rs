//! The LUN's data in the state that gateways share in Ceph: identity, settings, reservations and parameters.

use std::collections::BTreeMap;
use std::error::Error;
use std::sync::Arc;

use lunkeep_common::scsi::Asc;
use lunkeep_common::scsi::persistent::{Key, OutAction};
use lunkeep_common::scsi::target_port_groups::AccessState;
use serde::{Deserialize, Serialize};

use super::protocol::{self, Gateway, LunData, UnknownFields};
use crate::device::reservation::{Record, Registration};
use crate::device::{Nexus, PortGroup, RemoteChange, ReservationEvent};
use crate::store::reservations::{Kept, KeptRegistration};
use crate::store::{Naa, parameters, record};

/// Number of recent reservation changes kept in the shared state. A gateway that misses more changes than
/// this skips the unit attentions and task aborts of the older changes, but still drains the I/O of fenced
/// initiators.
const CHANGES_MAX: usize = 16;

pub(super) type State = protocol::State<Lun>;

/// The LUN's data in the state that gateways share. Parsing fails on unknown fields inside `reservations` and
/// `parameters`, since ignoring such a field could drop an access restriction.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Lun {
    pub(super) naa: Naa,
    pub(super) block_len: u32,
    pub(super) settings: BTreeMap<String, String>,
    pub(super) reservations: Kept,
    pub(super) changes: Vec<Change>,
    pub(super) parameters: Option<parameters::Kept>,
    pub(super) content_id: u64,
    /// The total number of resets and CLEAR TASK SETs.
    #[serde(default)]
    pub(super) aborts: u64,
    /// The value of `aborts` just after the last reset.
    #[serde(default)]
    pub(super) last_reset: u64,
    /// The snapshot that an unfinished revert is restoring.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) reverting: Option<String>,
    /// If set, only gateways in the named group may serve the LUN, since other gateways would not learn when
    /// the group revokes an initiator's access.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) group: Option<String>,
    #[serde(flatten)]
    unknown: UnknownFields,
}

impl LunData for Lun {
    fn sequence(&self) -> u64 {
        self.reservations.sequence
    }
}

impl record::Record for State {
    const KIND: &'static str = "gateway lun";
    const VERSION: u32 = 1;
}

/// A reservation change and its side effects. The resulting reservations are in `Lun::reservations`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Change {
    sequence: u64,
    /// The ID of the gateway instance that made the change.
    by: u64,
    action: String,
    /// The I_T nexus that sent the command, and the command's RESERVATION KEY.
    sender: KeptRegistration,
    service_action_key: u64,
    removed: Vec<KeptRegistration>,
    attentions: Vec<(KeptRegistration, [u8; 2])>,
    abort: Vec<KeptRegistration>,
    #[serde(flatten)]
    unknown: UnknownFields,
}

impl State {
    pub(super) fn new(naa: Naa, size: u64, block_len: u32) -> Self {
        let (settings, changes, parameters, content_id, aborts, last_reset, unknown) = Default::default();
        let reservations = Kept::new(naa, 0, &Record::default());
        Self::of(
            size,
            Lun {
                naa,
                block_len,
                settings,
                reservations,
                changes,
                parameters,
                content_id,
                aborts,
                last_reset,
                reverting: None,
                group: None,
                unknown,
            },
        )
    }

    /// The data for REPORT TARGET PORT GROUPS, which is the same on every gateway.
    pub(super) fn port_groups(&self) -> Vec<PortGroup> {
        let group = |(name, gateway): (&String, &Gateway)| {
            // During a planned move, report the old owner as active instead of reporting the transitioning
            // state, which makes Linux wait a second or more.
            let state = match self.active().or_else(|| self.moving_from()) {
                _ if gateway.instance.is_none() => AccessState::Unavailable,
                None => AccessState::Transitioning,
                Some(active) if active == name => AccessState::Optimized,
                Some(_) => AccessState::Standby,
            };
            PortGroup { id: gateway.portal_group, relative_port: gateway.relative_port, state }
        };
        self.gateways.iter().map(group).collect()
    }
}

impl Lun {
    /// Replaces the reservation record.
    pub(super) fn set_reservations(&mut self, by: u64, record: &Record, change: &RemoteChange) {
        let sequence = self.sequence() + 1;
        self.reservations = Kept::new(self.naa, sequence, record);
        let kept =
            |nexus: &Nexus, key| KeptRegistration::new(nexus, Registration { key, all_target_ports: false });
        let RemoteChange { event, attentions, abort } = change;
        self.changes.retain(|change| !(change.attentions.is_empty() && change.abort.is_empty()));
        self.changes.drain(..self.changes.len().saturating_sub(CHANGES_MAX - 1));
        self.changes.push(Change {
            sequence,
            by,
            action: event.action.into(),
            sender: kept(&event.nexus, event.key),
            service_action_key: event.service_action_key.0,
            removed: event.removed.iter().map(|(nexus, key)| kept(nexus, *key)).collect(),
            attentions: attentions
                .iter()
                .map(|(nexus, asc)| (kept(nexus, Key(0)), [asc.code, asc.qualifier]))
                .collect(),
            abort: abort.iter().map(|nexus| kept(nexus, Key(0))).collect(),
            unknown: UnknownFields::new(),
        });
    }

    /// The ID of the gateway instance that last changed the reservations.
    pub(super) fn last_changed_by(&self) -> Option<u64> {
        self.changes.last().map(|change| change.by)
    }

    /// Merges all reservation changes after `sequence` into a single change, which carries their combined
    /// side effects and the current reservation record.
    pub(super) fn changes_after(&self, sequence: u64) -> Result<RemoteChange, Box<dyn Error>> {
        let last = self.changes.last().ok_or("it lacks the last reservation change")?;
        let (mut removed, mut attentions, mut abort) = (Vec::new(), Vec::new(), Vec::new());
        for change in self.changes.iter().filter(|change| change.sequence > sequence) {
            for kept in &change.removed {
                removed.push((kept.nexus()?, kept.key()?));
            }
            for (kept, [code, qualifier]) in &change.attentions {
                attentions.push((kept.nexus()?, Asc { code: *code, qualifier: *qualifier }));
            }
            for kept in &change.abort {
                abort.push(kept.nexus()?);
            }
        }
        let action = OutAction::ALL.iter().map(|action| action.name()).find(|name| *name == last.action);
        let event = ReservationEvent {
            action: action.unwrap_or("PERSISTENT RESERVE OUT"),
            nexus: last.sender.nexus()?,
            key: last.sender.key()?,
            service_action_key: Key(last.service_action_key),
            removed,
            aborted: 0,
            record: Arc::new(self.reservations.to_record()?),
        };
        Ok(RemoteChange { event, attentions, abort })
    }
}
