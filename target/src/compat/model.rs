//! Backward-compatible request and response types of the control API.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

pub use crate::manager::model::*;

// Aliases for the names in earlier releases.
#[doc(hidden)]
pub use self::{
    EventsQuery as EventsAsked, HistoryQuery as HistoryAsked, ReservationsQuery as ReservationsAsked,
    TraceQuery as TraceAsked,
};

/// `POST /v1/luns`: add a LUN.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct AddLun {
    /// The target; optional if only one is served.
    pub target: Option<String>,
    /// The LUN to add.
    #[serde(flatten)]
    pub lun: NewLun,
}

/// A LUN to be served: exactly one of `path` and `same_as`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct NewLun {
    /// LUN number, 0 to 16383; absent: the lowest free number.
    pub number: Option<u16>,
    /// Absolute path of the image.
    pub path: Option<PathBuf>,
    /// `TARGET/NUMBER`: the LUN of another target.
    pub same_as: Option<String>,
    /// `vhdx`, `vhd`, `raw` or `qcow2`; absent: the format it was last served with, else detected from name and content.
    pub format: Option<String>,
    /// Create the image with this size when it is missing.
    pub size: Option<u64>,
    /// Preallocate all blocks.
    pub fixed: bool,
    /// Logical block size, 512 or 4096.
    pub block_size: Option<u32>,
    /// Reject writes.
    pub read_only: bool,
    /// The medium is removable.
    pub removable: bool,
    /// Serial number to use instead of the stored one.
    pub serial: Option<String>,
}

/// `POST /v1/targets`: add a target.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct AddTarget {
    /// iSCSI name.
    pub name: String,
    /// Human-readable alias.
    pub alias: Option<String>,
    /// Its LUNs.
    pub luns: Vec<NewLun>,
    /// The CHAP user name that initiators log in with.
    pub chap_user: Option<String>,
    /// Absolute path of the file containing the CHAP secret.
    pub chap_secret_file: Option<PathBuf>,
    /// The initiators that may log in. If the list is empty, any initiator may.
    pub initiators: Vec<String>,
    /// Portal groups that expose the target; empty: all.
    pub portal_groups: Vec<u16>,
    /// Where logins are redirected.
    pub redirect: Option<Redirect>,
}

/// Reloads the configuration.
///
/// Request of `POST /v1/reload`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Reload {
    /// Show changes without applying them.
    pub check: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sessions {
    pub sessions: Vec<Session>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Session {
    pub session: u16,
    pub initiator: String,
    pub isid: String,
    pub target: Option<String>,
    pub portal_group: Option<u16>,
    pub peer: String,
    pub since: String,
    pub connections: usize,
    pub tasks: usize,
    pub luns: Vec<u16>,
    pub commands: u64,
    pub failed: u64,
    pub conflicts: u64,
    pub bytes_read: u64,
    pub bytes_written: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reservations {
    pub luns: Vec<ReservedLun>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReservedLun {
    pub lun: String,
    pub path: PathBuf,
    pub generation: u32,
    #[serde(rename = "type")]
    pub kind: Option<u8>,
    pub type_name: Option<String>,
    pub holder: Option<String>,
    pub claim: Option<Claim>,
    pub lost: bool,
    pub registrations: Vec<Registration>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Registration {
    pub initiator: String,
    pub isid: String,
    pub target_port: String,
    pub key: String,
    pub holds: bool,
    pub logged_in: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Events {
    pub events: Vec<Event>,
    pub last: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    pub number: u64,
    pub time: String,
    pub kind: String,
    pub subject: String,
    pub initiator: String,
    pub text: String,
    pub ownership: bool,
    pub holder: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AddFault {
    pub effect: String,
    pub milliseconds: Option<u64>,
    pub answer: Option<String>,
    pub lun: Option<String>,
    pub initiator: Option<String>,
    pub operation: Option<String>,
    pub after: Option<u32>,
    pub times: Option<u32>,
    pub seconds: Option<u64>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct PowerCycle {
    pub seconds: Option<u64>,
    pub only_aptpl: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Faults {
    pub allowed: bool,
    pub faults: Vec<Fault>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fault {
    pub fault: u64,
    pub effect: String,
    pub lun: Option<String>,
    pub initiator: Option<String>,
    pub operation: Option<String>,
    pub after: u32,
    pub times: Option<u32>,
    pub seconds: Option<u64>,
    pub met: u32,
    pub over: bool,
}
