//! Response bodies.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::Redirect;

/// `GET /health`
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Health {
    /// `draining` while logins are refused, else `degraded` if a LUN is stalled or failed or `group` is `failed`, else `ok`.
    pub status: String,
    /// Program version.
    pub version: String,
}

/// The current redirection of a target.
///
/// Response of `POST /v1/targets/redirect`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct TargetRedirected {
    /// iSCSI name.
    pub name: String,
    /// The redirection; null: none.
    #[serde(default)]
    pub redirect: Option<Redirect>,
}

/// A claim, according to the LUN's claim record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Claim {
    /// The node.
    pub node: u16,
    /// Its epoch: later claims have higher ones.
    pub epoch: u32,
    /// Whether the claim's key is registered now.
    pub in_force: bool,
}

/// Injected faults.
///
/// Response of `GET /v1/faults`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Faults {
    /// Whether faults may be injected.
    pub allowed: bool,
    /// In the order of their numbers.
    pub faults: Vec<Fault>,
}

/// An injected fault.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Fault {
    /// Its number.
    pub fault: u64,
    /// What it does, in words.
    pub effect: String,
    /// The LUN; null: any.
    pub lun: Option<String>,
    /// Name of the initiator; absent: any.
    pub initiator: Option<String>,
    /// The kind of command; null: any.
    pub operation: Option<String>,
    /// Matching commands to skip first.
    pub after: u32,
    /// Maximum number of commands to affect; null: no limit.
    pub times: Option<u32>,
    /// How long it lasts; null: until it is removed.
    pub seconds: Option<u64>,
    /// Commands affected so far.
    pub met: u32,
    /// Whether the fault has expired.
    pub over: bool,
}

/// Removed faults.
///
/// Response of `POST /v1/faults/remove`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct FaultsRemoved {
    /// How many.
    pub removed: usize,
}

/// The result of a session fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct SessionsHit {
    /// Number of sessions affected.
    pub sessions: usize,
}

/// A LUN after a change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct LunChanged {
    /// `TARGET/NUMBER`, or `NUMBER` if only one target is served.
    pub lun: String,
    /// The image that is served now.
    pub path: PathBuf,
    /// Its size.
    pub size: u64,
}

/// A removed LUN.
///
/// Response of `POST /v1/luns/remove`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct LunRemoved {
    /// `TARGET/NUMBER`, or `NUMBER` if only one target is served.
    pub lun: String,
    /// Whether its image was closed; not when another target exports the same unit.
    pub closed: bool,
}

/// A snapshot that was made.
///
/// Response of `POST /v1/luns/snapshot`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(extend("required" = ["lun", "path", "parent", "children"])))]
pub struct Snapshot {
    /// `TARGET/NUMBER`, or `NUMBER` if only one target is served.
    pub lun: String,
    /// The image that is served: now a differencing disk.
    pub path: PathBuf,
    /// Its parent, which has the state of the snapshot and must not change.
    pub parent: PathBuf,
    /// Always empty: an image that has children is not served writable.
    #[serde(default)]
    pub children: Vec<PathBuf>,
}

/// The changes of a reload.
///
/// Response of `POST /v1/reload`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Reloaded {
    /// Whether the changes were applied; false with `check`.
    pub done: bool,
    /// Targets and LUNs that were added or replaced.
    pub added: Vec<String>,
    /// Targets and LUNs that were removed or replaced.
    pub removed: Vec<String>,
    /// Targets whose users, initiators, alias or redirection changed; LUNs whose cache mode or limits did; `[discovery]` and
    /// `[web]`, where users or secrets did.
    pub changed: Vec<String>,
    /// Warnings for the operator.
    pub notes: Vec<String>,
}

/// How sessions ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct SessionsEnded {
    /// Logged out by their initiators.
    pub obeyed: usize,
    /// Dropped, because their initiators did not log out.
    pub dropped: usize,
    /// Still waiting for I/O.
    pub remaining: usize,
}

/// A target that was added or removed.
///
/// Response of `POST /v1/targets` and `POST /v1/targets/remove`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(extend("required" = ["name", "sessions"])))]
pub struct TargetChanged {
    /// iSCSI name.
    pub name: String,
    /// How its sessions ended.
    #[serde(default)]
    pub sessions: SessionsEnded,
}

/// `GET /v1/status`
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Status {
    /// Program version.
    pub version: String,
    /// Process id.
    pub pid: u32,
    /// Whether logins are refused.
    pub draining: bool,
    /// The addresses that are listened on.
    pub portals: Vec<String>,
    /// The served targets.
    pub targets: Vec<Target>,
}

/// A target.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Target {
    /// iSCSI name.
    pub name: String,
    /// Human-readable alias.
    pub alias: Option<String>,
    /// Portal groups that expose the target; absent: all.
    pub portal_groups: Option<Vec<u16>>,
    /// Where logins are redirected.
    pub redirect: Option<Redirect>,
    /// Number of sessions.
    pub sessions: usize,
    /// Its LUNs.
    pub luns: Vec<Lun>,
}

/// A LUN.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Lun {
    /// Its number.
    pub number: u16,
    /// The image.
    pub path: PathBuf,
    /// Its format.
    pub format: String,
    /// Size.
    pub size: u64,
    /// Logical block size.
    pub block_size: u32,
    /// Files in the image chain, including parents.
    pub chain: usize,
    /// Whether blocks can be deallocated.
    pub thin: bool,
    /// Whether writes are refused.
    pub read_only: bool,
    /// Whether the medium is removable.
    pub removable: bool,
    /// Whether a medium is loaded.
    pub medium: bool,
    /// Whether an initiator holds a reservation.
    pub reserved: bool,
    /// Who holds the persistent reservation: an initiator port, or `all registrants`.
    pub holder: Option<String>,
    /// The claim on the LUN, if it has a claim record.
    pub claim: Option<Claim>,
    /// Registrations for persistent reservations.
    pub registrations: usize,
    /// Part of the medium that FORMAT UNIT or SANITIZE has erased; null: none is under way.
    pub erasing: Option<f64>,
    /// Commands in flight.
    pub tasks: usize,
    /// Serial number.
    pub serial: String,
    /// NAA designator, in hexadecimal digits.
    pub naa: String,
    /// I/O counters since the LUN was added.
    pub counted: Counted,
}

/// I/O counters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Counted {
    /// Reads.
    pub reads: u64,
    /// Bytes read.
    pub read_bytes: u64,
    /// Total duration of reads.
    pub read_seconds: f64,
    /// Writes.
    pub writes: u64,
    /// Bytes written.
    pub write_bytes: u64,
    /// Total duration of writes.
    pub write_seconds: f64,
    /// Deallocations.
    pub unmaps: u64,
    /// Flushes.
    pub flushes: u64,
    /// Operations that failed.
    pub errors: u64,
}

/// All sessions.
///
/// Response of `GET /v1/sessions`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Sessions {
    /// In the order of the handles.
    pub sessions: Vec<Session>,
}

/// A session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Session {
    /// Its handle (TSIH).
    pub session: u16,
    /// Name of the initiator.
    pub initiator: String,
    /// ISID of the initiator port, in hexadecimal digits.
    pub isid: String,
    /// The target; null for discovery.
    pub target: Option<String>,
    /// The portal group; null for discovery.
    pub portal_group: Option<u16>,
    /// Address of the initiator.
    pub peer: String,
    /// When it began, in UTC.
    pub since: String,
    /// Connections that are logged in.
    pub connections: usize,
    /// Commands in flight.
    pub tasks: usize,
    /// LUNs that it sees.
    pub luns: Vec<u16>,
    /// Completed commands.
    pub commands: u64,
    /// Commands completed with a status other than GOOD.
    pub failed: u64,
    /// Commands completed with RESERVATION CONFLICT.
    pub conflicts: u64,
    /// Bytes sent to the initiator.
    pub bytes_read: u64,
    /// Bytes received from the initiator.
    pub bytes_written: u64,
}

/// The PDUs of a session, oldest first.
///
/// Response of `GET /v1/sessions/trace`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Trace {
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
pub struct TracedPdu {
    /// Consecutive number; a gap means that entries were discarded.
    pub number: u64,
    /// When, in UTC.
    pub time: String,
    /// The time in microseconds since 1970.
    pub microseconds: u64,
    /// Whether the initiator sent it.
    pub from_initiator: bool,
    /// Its connection (CID).
    pub connection: u16,
    /// The initiator's address.
    pub initiator: String,
    /// The target's address.
    pub target: String,
    /// Summary of the PDU.
    pub text: String,
    /// Reservation status of the command's sender; null: the LUN has no registrations.
    pub reservation: Option<String>,
    /// Its length without digests.
    pub length: usize,
    /// Its bytes without digests in hexadecimal, if `data` was set.
    pub bytes: Option<String>,
}

/// The result of a drain.
///
/// Response of `POST /v1/drain`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Drained {
    /// Whether logins are refused.
    pub draining: bool,
    /// How sessions ended.
    pub sessions: SessionsEnded,
}

/// Persistent reservations.
///
/// Response of `GET /v1/reservations`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Reservations {
    /// LUNs.
    pub luns: Vec<ReservedLun>,
}

/// Persistent reservations of a LUN.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ReservedLun {
    /// `TARGET/NUMBER`, or `NUMBER` if only one target is served.
    pub lun: String,
    /// The image.
    pub path: PathBuf,
    /// PRGENERATION.
    pub generation: u32,
    /// Type of the reservation; null: none.
    #[serde(rename = "type")]
    #[cfg_attr(test, schemars(range(max = 15)))]
    pub kind: Option<u8>,
    /// Name of the reservation type.
    pub type_name: Option<String>,
    /// Who holds it: an initiator port, or `all registrants`.
    pub holder: Option<String>,
    /// The claim on the LUN, if it has a claim record.
    pub claim: Option<Claim>,
    /// The record is damaged: the medium is refused until REPLACE LOST RESERVATION.
    pub lost: bool,
    /// Who is registered.
    pub registrations: Vec<Registration>,
}

/// A registration.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Registration {
    /// Name of the initiator.
    pub initiator: String,
    /// ISID of the initiator port.
    pub isid: String,
    /// The target port.
    pub target_port: String,
    /// Its key, in hexadecimal digits.
    pub key: String,
    /// Whether it holds the reservation.
    pub holds: bool,
    /// Whether it has a session now.
    pub logged_in: bool,
}

/// Changes of the reservations of a LUN, the oldest first.
///
/// Response of `GET /v1/reservations/history`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct History {
    /// `TARGET/NUMBER`, or `NUMBER` if only one target is served.
    pub lun: String,
    /// Entries of the persistent audit trail.
    pub entries: Vec<HistoryEntry>,
}

/// A change of reservations.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct HistoryEntry {
    /// When, in UTC.
    pub time: String,
    /// The service action.
    pub action: String,
    /// `done`, or why it was not.
    pub outcome: String,
    /// Name of the initiator.
    pub initiator: String,
    /// ISID of the initiator port.
    pub isid: String,
    /// RESERVATION KEY.
    pub key: String,
    /// SERVICE ACTION RESERVATION KEY.
    pub service_action_key: String,
    /// PRGENERATION after it.
    pub generation: u32,
    /// Registrations after it.
    pub registrations: usize,
    /// Type of the reservation after it.
    #[cfg_attr(test, schemars(range(max = 15)))]
    pub reservation_type: Option<u8>,
    /// Who holds it after it.
    pub holder: Option<String>,
    /// Registrations that it removed.
    pub removed: usize,
    /// Commands that it aborted.
    pub aborted_commands: usize,
}

/// Recent events, oldest first.
///
/// Response of `GET /v1/events`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Events {
    /// Events.
    pub events: Vec<Event>,
    /// Value of `after` for the next request.
    pub last: u64,
}

/// An event.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Event {
    /// Consecutive number; a gap means that entries were discarded.
    pub number: u64,
    /// When, in UTC.
    pub time: String,
    /// `session`, `reservation`, `configuration`, `fault` or `health`.
    pub kind: String,
    /// The target or LUN, or empty.
    pub subject: String,
    /// The initiator port, or empty.
    pub initiator: String,
    /// What happened.
    pub text: String,
    /// Whether `holder` is who holds the LUN's reservation after it.
    pub ownership: bool,
    /// The reservation holder; null: none.
    pub holder: Option<String>,
}
