//! Response bodies.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::Redirect;

/// The current redirection of a target.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct TargetRedirected {
    /// iSCSI name.
    pub name: String,
    /// The redirection; null: none.
    #[serde(default)]
    pub redirect: Option<Redirect>,
}

/// A cluster node's claim on a LUN, as stored in the LUN's claim record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct Claim {
    /// ID of the node that made the claim.
    pub node: u16,
    /// The claim's epoch. Later claims have higher epochs.
    pub epoch: u32,
    /// Whether the claim's reservation key is currently registered.
    pub in_force: bool,
}

/// Removed faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct FaultsRemoved {
    /// Number of faults removed.
    pub removed: usize,
}

/// The result of injecting a fault into sessions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct SessionsHit {
    /// Number of sessions affected.
    pub sessions: usize,
}

/// A LUN after a change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct LunChanged {
    /// `TARGET/NUMBER`, or `NUMBER` if only one target is served.
    pub lun: String,
    /// The image that is served now.
    pub path: PathBuf,
    /// The LUN's size in bytes.
    pub size: u64,
}

/// A LUN that was added.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct LunAdded {
    #[serde(flatten)]
    pub(crate) added: LunChanged,
    /// Says that the disk does not fit its file system once hosts have filled it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) warning: Option<String>,
}

/// A removed LUN.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct LunRemoved {
    /// `TARGET/NUMBER`, or `NUMBER` if only one target is served.
    pub lun: String,
    /// Whether the image was closed. False if another target still exports the logical unit.
    pub closed: bool,
}

/// A snapshot that was made.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(extend("required" = ["lun", "path", "parent", "children"])))]
pub(crate) struct Snapshot {
    /// `TARGET/NUMBER`, or `NUMBER` if only one target is served.
    pub lun: String,
    /// The image that is served: now a differencing disk.
    pub path: PathBuf,
    /// The new parent image, which holds the snapshot's data and must not be modified.
    pub parent: PathBuf,
    /// Always empty: an image that has children is not served writable.
    #[serde(default)]
    pub children: Vec<PathBuf>,
}

/// The changes made by a reload.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct Reloaded {
    /// Whether the changes were applied; false with `check`.
    pub done: bool,
    /// Targets and LUNs that were added or replaced.
    pub added: Vec<String>,
    /// Targets and LUNs that were removed or replaced.
    pub removed: Vec<String>,
    /// Targets and LUNs whose settings changed in place. Also lists `[discovery]`, `[web]` and `single_path`
    /// if they changed.
    pub changed: Vec<String>,
    /// Warnings for the operator.
    pub notes: Vec<String>,
}

/// The number of sessions that were asked to log out, by outcome.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct SessionsEnded {
    /// Sessions that their initiators logged out.
    pub obeyed: usize,
    /// Sessions that the target dropped because their initiators did not log out.
    pub dropped: usize,
    /// Sessions that are still waiting for their I/O to complete.
    pub remaining: usize,
}

/// A target that was added or removed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(extend("required" = ["name", "sessions"])))]
pub(crate) struct TargetChanged {
    /// iSCSI name.
    pub name: String,
    /// Logout results for the target's sessions.
    #[serde(default)]
    pub sessions: SessionsEnded,
}

/// All sessions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct Sessions {
    /// The sessions, sorted by TSIH.
    pub(crate) sessions: Vec<Session>,
}

/// A session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct Session {
    /// Its handle (TSIH).
    pub(crate) session: u16,
    /// Name of the initiator.
    pub(crate) initiator: String,
    /// ISID of the initiator port, in hexadecimal digits.
    pub(crate) isid: String,
    /// The target; null for discovery.
    pub(crate) target: Option<String>,
    /// The portal group; null for discovery.
    pub(crate) portal_group: Option<u16>,
    /// Address of the initiator.
    pub(crate) peer: String,
    /// Login time, in UTC.
    pub(crate) since: String,
    /// Connections that are logged in.
    pub(crate) connections: usize,
    /// Commands in flight.
    pub(crate) tasks: usize,
    /// The LUNs visible to the session.
    pub(crate) luns: Vec<u16>,
    /// Completed commands.
    pub(crate) commands: u64,
    /// Commands completed with a status other than GOOD.
    pub(crate) failed: u64,
    /// Commands completed with RESERVATION CONFLICT.
    pub(crate) conflicts: u64,
    /// Bytes sent to the initiator.
    pub(crate) bytes_read: u64,
    /// Bytes received from the initiator.
    pub(crate) bytes_written: u64,
    /// The node's name: from its InitiatorAlias, or else the end of its iSCSI name. Initiators choose it freely.
    pub(crate) node: Option<String>,
    /// The cluster group, if InitiatorAlias has the form `GROUP on NODE`.
    pub(crate) group: Option<String>,
    /// The node whose I/O this one forwards, if InitiatorAlias ends in `relaying for NODE`.
    pub(crate) relays_for: Option<String>,
    /// Whether another node has preempted it on a LUN, and it has neither registered again nor become a standby.
    #[serde(default)]
    pub(crate) fenced: bool,
}

/// The PDUs of a session, oldest first.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct Trace {
    /// PDUs.
    pub pdus: Vec<TracedPdu>,
    /// Value of `after` for the next request.
    pub last: u64,
    /// Whether the session has ended.
    pub ended: bool,
}

/// A traced PDU.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct TracedPdu {
    /// Consecutive number; a gap means that entries were discarded.
    pub number: u64,
    /// Capture time, in UTC.
    pub time: String,
    /// The time in microseconds since 1970.
    pub microseconds: u64,
    /// Whether the initiator sent the PDU.
    pub from_initiator: bool,
    /// Connection ID (CID).
    pub connection: u16,
    /// The initiator's address.
    pub initiator: String,
    /// The target's address.
    pub target: String,
    /// Summary of the PDU.
    pub text: String,
    /// Reservation status of the command's sender; null: the LUN has no registrations.
    pub reservation: Option<String>,
    /// Length of the PDU in bytes, without digests.
    pub length: usize,
    /// The PDU in hexadecimal, without digests. Only returned if the request set `data`.
    pub bytes: Option<String>,
}

/// The result of a drain.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct Drained {
    /// Whether logins are refused.
    pub draining: bool,
    /// Logout results for the affected sessions.
    pub sessions: SessionsEnded,
}

/// Persistent reservations.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct Reservations {
    /// LUNs.
    pub(crate) luns: Vec<ReservedLun>,
}

/// Persistent reservations of a LUN.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct ReservedLun {
    /// `TARGET/NUMBER`, or `NUMBER` if only one target is served.
    pub(crate) lun: String,
    /// The image.
    pub(crate) path: PathBuf,
    /// PRGENERATION.
    pub(crate) generation: u32,
    /// Type of the reservation; null: none.
    #[serde(rename = "type")]
    #[cfg_attr(test, schemars(range(max = 15)))]
    pub(crate) kind: Option<u8>,
    /// Name of the reservation type.
    pub(crate) type_name: Option<String>,
    /// The reservation holder: an initiator port, or `all registrants`.
    pub(crate) holder: Option<String>,
    /// The claim on the LUN, if it has a claim record.
    pub(crate) claim: Option<Claim>,
    /// Whether the stored reservations are damaged. If so, medium access is refused until REPLACE LOST
    /// RESERVATION.
    pub(crate) lost: bool,
    /// The registered I_T nexuses.
    pub(crate) registrations: Vec<Registration>,
    /// The nodes that are logged in to its target, and are marked as fenced in the list of sessions.
    #[serde(default)]
    pub(crate) fenced: Vec<String>,
}

/// A registration.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct Registration {
    /// Name of the initiator.
    pub(crate) initiator: String,
    /// ISID of the initiator port.
    pub(crate) isid: String,
    /// The target port.
    pub(crate) target_port: String,
    /// Reservation key, in hexadecimal.
    pub(crate) key: String,
    /// Whether this I_T nexus holds the reservation.
    pub(crate) holds: bool,
    /// Whether this I_T nexus is currently logged in.
    pub(crate) logged_in: bool,
    /// The node's name, as in a session.
    pub(crate) node: Option<String>,
}

/// A LUN's reservation changes, oldest first.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct History {
    /// `TARGET/NUMBER`, or `NUMBER` if only one target is served.
    pub lun: String,
    /// Entries of the persistent audit trail.
    pub entries: Vec<HistoryEntry>,
}

/// A change of reservations.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct HistoryEntry {
    /// Time of the change, in UTC.
    pub time: String,
    /// The service action.
    pub action: String,
    /// `done`, or the reason why the change failed.
    pub outcome: String,
    /// Name of the initiator.
    pub initiator: String,
    /// ISID of the initiator port.
    pub isid: String,
    /// RESERVATION KEY.
    pub key: String,
    /// SERVICE ACTION RESERVATION KEY.
    pub service_action_key: String,
    /// PRGENERATION after the change.
    pub generation: u32,
    /// Number of registrations after the change.
    pub registrations: usize,
    /// Reservation type after the change.
    #[cfg_attr(test, schemars(range(max = 15)))]
    pub reservation_type: Option<u8>,
    /// Reservation holder after the change.
    pub holder: Option<String>,
    /// Number of registrations that the change removed.
    pub removed: usize,
    /// Number of commands that the change aborted.
    pub aborted_commands: usize,
}

/// Recent events, oldest first.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct Events {
    /// Events.
    pub(crate) events: Vec<Event>,
    /// Value of `after` for the next request.
    pub(crate) last: u64,
}

/// An event.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct Event {
    /// Consecutive number; a gap means that entries were discarded.
    pub(crate) number: u64,
    /// Time of the event, in UTC.
    pub(crate) time: String,
    /// `session`, `reservation`, `configuration`, `fault` or `health`.
    pub(crate) kind: String,
    /// The target or LUN, or empty.
    pub(crate) subject: String,
    /// The initiator port, or empty.
    pub(crate) initiator: String,
    /// Description of the event, in the terms of SCSI and iSCSI.
    pub(crate) text: String,
    /// Whether `holder` is meaningful for this event.
    pub(crate) ownership: bool,
    /// The LUN's reservation holder after the event, if `ownership` is true; null if there is no holder.
    pub(crate) holder: Option<String>,
    /// The event as a sentence with the names of nodes and groups. Its wording may change.
    pub(crate) summary: Option<String>,
    /// Whether the event is a step of normal operation, such as a registration or a repeated login.
    #[serde(default)]
    pub(crate) routine: bool,
    /// The node that uses the LUN after the event, if `ownership` is true; null if it is free or released.
    pub(crate) used_by: Option<String>,
    /// Who made the change: a local user, the web token with its client's address, SIGHUP or the gateway group.
    pub(crate) user: Option<String>,
}
