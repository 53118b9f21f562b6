//! The state that all gateways of a LUN share. It is one RADOS object, replaced by compare-and-swap.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use lunkeep_common::scsi::Asc;
use lunkeep_common::scsi::persistent::{Key, OutAction};
use lunkeep_common::scsi::target_port_groups::AccessState;
use serde::{Deserialize, Serialize};

use crate::device::reservation::{Record, Registration};
use crate::device::{Followed, Nexus, PortGroup, ReservationEvent};
use crate::store::reservations::{Kept, KeptRegistration};
use crate::store::{Naa, parameters, record};

/// Reservation changes that are kept for their unit attentions. A gateway that has missed more only fails to
/// report the older ones.
const CHANGES_MAX: usize = 16;

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct State {
    /// Incremented by every change, and repeated in the attribute that compare-and-swap checks.
    pub(super) version: u64,
    pub(super) naa: Naa,
    pub(super) size: u64,
    pub(super) block_len: u32,
    pub(super) settings: BTreeMap<String, String>,
    pub(super) gateways: BTreeMap<String, Gateway>,
    pub(super) owner: Option<Owner>,
    /// The gateway that `ctl gateway move` named last.
    pub(super) preferred: Option<String>,
    /// That move has not happened yet.
    pub(super) move_requested: bool,
    /// Evicted clients that may not be blocklisted yet. Until this is empty no gateway starts serving and no
    /// fence completes.
    pub(super) to_blocklist: BTreeSet<String>,
    /// Clients of present and former owners, whose RBD lock may be broken.
    pub(super) lock_holders: BTreeSet<String>,
    pub(super) reservations: Kept,
    pub(super) changes: Vec<Change>,
    pub(super) parameters: Option<parameters::Kept>,
    pub(super) content_id: u64,
    /// The number of resets and CLEAR TASK SETs, and its value after the last reset.
    #[serde(default)]
    pub(super) aborts: u64,
    #[serde(default)]
    pub(super) last_reset: u64,
}

impl record::Record for State {
    const KIND: &'static str = "gateway lun";
    const VERSION: u32 = 1;
}

/// A gateway stays listed while it is down, unless it was drained before it left.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Gateway {
    pub(super) portal_group: u16,
    pub(super) relative_port: u16,
    pub(super) portals: Vec<String>,
    pub(super) drained: bool,
    /// The version in which it last became able to own the LUN.
    pub(super) eligible_since: u64,
    pub(super) instance: Option<Instance>,
}

/// A gateway from when it joins until it leaves or is evicted. Each has a RADOS client of its own.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Instance {
    /// The version in which it joined.
    pub(super) id: u64,
    pub(super) address: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Owner {
    pub(super) name: String,
    pub(super) since: u64,
    /// Otherwise it is still opening the image.
    pub(super) serving: bool,
    /// In a planned move, the previous owner. It holds back new requests until this one serves.
    pub(super) from: Option<String>,
}

/// A reservation change, without the record that it made.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Change {
    sequence: u64,
    /// The instance that made it.
    by: u64,
    action: String,
    /// With the command's RESERVATION KEY.
    sender: KeptRegistration,
    service_action_key: u64,
    removed: Vec<KeptRegistration>,
    attentions: Vec<(KeptRegistration, [u8; 2])>,
    abort: Vec<KeptRegistration>,
}

impl State {
    pub(super) fn new(naa: Naa, size: u64, block_len: u32) -> Self {
        let (settings, gateways, to_blocklist, lock_holders, changes) = Default::default();
        Self {
            version: 0,
            naa,
            size,
            block_len,
            settings,
            gateways,
            owner: None,
            preferred: None,
            move_requested: false,
            to_blocklist,
            lock_holders,
            reservations: Kept::new(naa, 0, &Record::default()),
            changes,
            parameters: None,
            content_id: 0,
            aborts: 0,
            last_reset: 0,
        }
    }

    pub(super) fn instances(&self) -> impl Iterator<Item = (&str, &Instance)> {
        self.gateways.iter().filter_map(|(name, gateway)| Some((name.as_str(), gateway.instance.as_ref()?)))
    }

    pub(super) fn is_owner(&self, name: &str) -> bool {
        self.owner.as_ref().is_some_and(|owner| owner.name == name)
    }

    /// The owner, once it serves.
    pub(super) fn active(&self) -> Option<&str> {
        self.owner.as_ref().filter(|owner| owner.serving).map(|owner| owner.name.as_str())
    }

    pub(super) fn moving_from(&self) -> Option<&str> {
        self.owner.as_ref().filter(|owner| !owner.serving)?.from.as_deref()
    }

    /// Makes `name` the owner, or clears the owner if `name` is not a member.
    pub(super) fn assign(&mut self, name: Option<&str>) {
        let member = self.instances().find(|(member, _)| Some(*member) == name);
        let member = member.map(|(name, instance)| (name.to_owned(), instance.address.clone()));
        self.owner = member.map(|(name, address)| {
            self.lock_holders.insert(address);
            Owner { name, since: self.version, serving: false, from: None }
        });
    }

    /// Ends the membership of an instance, and returns it.
    pub(super) fn remove(&mut self, id: u64) -> Option<Instance> {
        let is_it = |instance: &mut Instance| instance.id == id;
        let (name, instance) = self
            .gateways
            .iter_mut()
            .find_map(|(name, gateway)| Some((name, gateway.instance.take_if(is_it)?)))?;
        self.owner.take_if(|owner| owner.name == *name);
        self.owner.iter_mut().for_each(|owner| drop(owner.from.take_if(|from| from == name)));
        Some(instance)
    }

    /// Removes an instance that may still have writes in flight.
    pub(super) fn evict(&mut self, id: u64) {
        let address = self.remove(id).map(|instance| instance.address);
        self.to_blocklist.extend(address);
    }

    /// The data for REPORT TARGET PORT GROUPS, which is the same on every gateway.
    pub(super) fn port_groups(&self) -> Vec<PortGroup> {
        let group = |(name, gateway): (&String, &Gateway)| {
            // Linux waits a second or more after it sees a transition, so a planned move shows none.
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

    /// The number of the reservation record.
    pub(super) const fn sequence(&self) -> u64 {
        self.reservations.sequence
    }

    /// Replaces the reservation record.
    pub(super) fn set_reservations(&mut self, by: u64, record: &Record, change: &Followed) {
        let sequence = self.sequence() + 1;
        self.reservations = Kept::new(self.naa, sequence, record);
        let kept =
            |nexus: &Nexus, key| KeptRegistration::new(nexus, Registration { key, all_target_ports: false });
        let Followed { event, attentions, abort } = change;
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
        });
    }

    /// The instance that made the current reservation record.
    pub(super) fn last_changed_by(&self) -> Option<u64> {
        self.changes.last().map(|change| change.by)
    }

    /// The current reservation record as one change, with the effects of all changes after `sequence`.
    pub(super) fn changes_after(&self, sequence: u64) -> Result<Followed, String> {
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
        Ok(Followed { event, attentions, abort })
    }
}
