//! Request bodies and query parameters.

use std::path::PathBuf;

use serde::de::{Error, Unexpected};
use serde::{Deserialize, Deserializer, Serialize};

use crate::limits::{EVENTS_KEPT_MAX, EVENTS_WAIT_MAX, FAULT_SECONDS_MAX};

const HISTORY_LIMIT_MAX: u64 = 10_000;
const EVENTS_LIMIT_MAX: u64 = EVENTS_KEPT_MAX as u64;

/// A field that [`at_most`] can limit.
pub(super) trait Limited {
    fn number(&self) -> u64;
}

impl Limited for u64 {
    fn number(&self) -> u64 {
        *self
    }
}

impl Limited for usize {
    fn number(&self) -> u64 {
        *self as u64
    }
}

impl<T: Limited> Limited for Option<T> {
    fn number(&self) -> u64 {
        self.as_ref().map_or(0, T::number)
    }
}

pub(super) fn at_most<'de, const MAX: u64, D: Deserializer<'de>, T: Deserialize<'de> + Limited>(
    deserializer: D,
) -> Result<T, D::Error> {
    let value = T::deserialize(deserializer)?;
    if value.number() > MAX {
        let expected = format!("a whole number from 0 to {MAX}");
        return Err(Error::invalid_value(Unexpected::Unsigned(value.number()), &expected.as_str()));
    }
    Ok(value)
}

/// No parameters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct Nothing {}

/// A LUN to remove.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct RemoveLun {
    /// `TARGET/NUMBER`, or `NUMBER` if only one target is served.
    pub lun: String,
    /// The `fingerprint` from `/v1/users`. The request is refused if that answer has changed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fingerprint: Option<String>,
    /// Remove it even if a logged-in initiator has written to it, or if its deleted image has the only copy of its data.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub force: bool,
}

/// Names a LUN.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct ForceLun {
    /// `TARGET/NUMBER`, or `NUMBER` if only one target is served.
    pub lun: String,
    /// For reset and eject: proceed despite a logged-in initiator that has written to the LUN, a reservation
    /// or prevented medium removal. For reopen: proceed even if the LUN has not failed, or if its image was
    /// replaced or overwritten.
    #[serde(default)]
    pub force: bool,
}

/// A LUN and its new size.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct GrowLun {
    /// `TARGET/NUMBER`, or `NUMBER` if only one target is served.
    pub lun: String,
    /// New size in bytes.
    pub size: u64,
}

/// A LUN to snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct SnapshotLun {
    /// `TARGET/NUMBER`, or `NUMBER` if only one target is served.
    pub lun: String,
    /// Snapshot name. Defaults to the lowest unused number.
    #[serde(default)]
    pub name: Option<String>,
}

/// A medium to insert into a removable LUN.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct InsertMedium {
    /// `TARGET/NUMBER`, or `NUMBER` if only one target is served.
    pub lun: String,
    /// Absolute path of the image. Omit it to reinsert the ejected image.
    pub path: Option<PathBuf>,
    /// Image format, as for a new LUN.
    pub format: Option<String>,
    /// Logical block size, 512 or 4096.
    pub block_size: Option<u32>,
    /// Reject writes.
    #[serde(default)]
    pub read_only: bool,
    /// Insert even if a logged-in initiator has written to the previous medium.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub force: bool,
}

/// The portal to which a target redirects logins.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct Redirect {
    /// `HOST:PORT`.
    pub to: String,
    /// Permanent (0102h) instead of temporary (0101h).
    #[serde(default)]
    pub permanent: bool,
}

/// Sets or removes a target's login redirection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct RedirectTarget {
    /// iSCSI name.
    pub name: String,
    /// The new redirection. Omit it to stop redirecting.
    #[serde(default)]
    pub redirect: Option<Redirect>,
}

/// A target to remove.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct RemoveTarget {
    /// iSCSI name.
    pub name: String,
    /// Seconds to wait for initiators to log out; absent: 2.
    #[serde(default)]
    pub within: Option<u16>,
    /// Remove it even if a logged-in initiator has written to it, or if a deleted image has the only copy of its data.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub force: bool,
}

/// Stops the server.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct StopServer {
    /// Stop even if a deleted image has the only copy of its data.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub force: bool,
}

/// Faults to remove.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct RemoveFaults {
    /// ID of the fault to remove. Omit it to remove all faults.
    pub fault: Option<u64>,
}

/// A unit attention condition to raise.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct ForceAttention {
    /// `TARGET/NUMBER`, or `NUMBER` if only one target is served.
    pub lun: String,
    /// `ASC/ASCQ` in hexadecimal digits.
    pub code: String,
    /// Name of the initiator; absent: any.
    #[serde(default)]
    pub initiator: Option<String>,
}

/// The sessions to disconnect. Set exactly one of `session` and `target`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct WhichSessions {
    /// The session's handle (TSIH).
    pub session: Option<u16>,
    /// Every session of this target.
    pub target: Option<String>,
}

/// The sessions to freeze. Set exactly one of `session` and `target`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct FreezeSessions {
    /// The session's handle (TSIH).
    #[serde(default)]
    pub session: Option<u16>,
    /// Every session of this target.
    #[serde(default)]
    pub target: Option<String>,
    /// Duration in seconds.
    #[serde(deserialize_with = "at_most::<FAULT_SECONDS_MAX, _, _>")]
    #[cfg_attr(test, schemars(range(max = FAULT_SECONDS_MAX)))]
    pub seconds: u64,
}

/// The sessions to log out. Set exactly one of `session` and `target`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct Logout {
    /// The session's handle (TSIH).
    pub session: Option<u16>,
    /// Every session of this target.
    pub target: Option<String>,
    /// Seconds to wait for initiators to log out; absent: 2.
    pub within: Option<u16>,
}

/// Selects the PDUs of a trace.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct TraceQuery {
    /// The session's handle (TSIH).
    pub session: u16,
    /// Return only PDUs whose `number` is greater than this.
    #[serde(default)]
    pub after: Option<u64>,
    /// Seconds to wait for a new PDU if there is none to return.
    #[serde(default, deserialize_with = "at_most::<EVENTS_WAIT_MAX, _, _>")]
    #[cfg_attr(test, schemars(range(max = EVENTS_WAIT_MAX)))]
    pub wait: Option<u64>,
    /// Include the bytes of each PDU.
    #[serde(default)]
    pub data: bool,
}

/// Refuses logins and ends sessions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct Drain {
    /// Accept logins again.
    pub off: bool,
    /// Seconds to wait for initiators to log out; absent: 2.
    pub within: Option<u16>,
}

/// Selects LUNs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct ReservationsQuery {
    /// The LUN to report. Defaults to all LUNs that have registrations.
    pub lun: Option<String>,
}

/// Selects reservation history entries.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct HistoryQuery {
    /// `TARGET/NUMBER`, or `NUMBER` if only one target is served.
    pub lun: String,
    /// Number of most recent entries; absent: 100.
    #[serde(default, deserialize_with = "at_most::<HISTORY_LIMIT_MAX, _, _>")]
    #[cfg_attr(test, schemars(range(max = HISTORY_LIMIT_MAX)))]
    pub limit: Option<usize>,
}

/// Selects events.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct EventsQuery {
    /// Return only events whose `number` is greater than this.
    pub after: Option<u64>,
    /// Seconds to wait for a new event if there is none to return.
    #[serde(default, deserialize_with = "at_most::<EVENTS_WAIT_MAX, _, _>")]
    #[cfg_attr(test, schemars(range(max = EVENTS_WAIT_MAX)))]
    pub wait: Option<u64>,
    /// Return at most this many of the latest events. Defaults to all retained events.
    #[serde(default, deserialize_with = "at_most::<EVENTS_LIMIT_MAX, _, _>")]
    #[cfg_attr(test, schemars(range(max = EVENTS_LIMIT_MAX)))]
    pub limit: Option<usize>,
}

/// Options of the health check.
#[derive(Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct HealthQuery {
    /// Return HTTP 503 if a LUN is stalled or failed, or if this gateway could not apply its group's
    /// configuration.
    pub strict: bool,
}
