//! The requests and responses for fault rules and power cuts.

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize};

use super::requests::at_most;
use crate::limits::FAULT_SECONDS_MAX;

const DELAY_MILLISECONDS_MAX: u64 = FAULT_SECONDS_MAX * 1000;
const OUTAGE_SECONDS_MAX: u64 = 3600;

fn probability<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<f64>, D::Error> {
    let value = Option::<f64>::deserialize(deserializer).ok();
    let valid = value.filter(|value| value.is_none_or(|value| (0.0..=1.0).contains(&value)));
    valid.ok_or_else(|| D::Error::custom("expected a number from 0 to 1"))
}

/// A fault to inject.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct AddFault {
    /// `delay`, `error`, `drop`, `lose-answer`, `corrupt` or `isolate`. `isolate` needs `initiator`, and takes only
    /// `portal` and `seconds` besides.
    pub(crate) effect: String,
    /// For the `delay` effect: how long to delay a command's I/O.
    #[serde(default, deserialize_with = "at_most::<DELAY_MILLISECONDS_MAX, _, _>")]
    #[cfg_attr(test, schemars(range(max = DELAY_MILLISECONDS_MAX)))]
    pub(crate) milliseconds: Option<u64>,
    /// For the `error` effect: the result to return, as `KEY/ASC/ASCQ`, `busy`, `task-set-full` or
    /// `reservation-conflict`.
    pub(crate) answer: Option<String>,
    /// `TARGET/NUMBER`, or `NUMBER` if only one target is served; absent: any.
    pub(crate) lun: Option<String>,
    /// Name of the initiator; absent: any.
    pub(crate) initiator: Option<String>,
    /// `read`, `write`, `flush`, `reservation`, `other`, or an operation code such as `0x2a`; absent: any.
    pub(crate) operation: Option<String>,
    /// Logical blocks that the command must address, as `FIRST-LAST` or one number; absent: any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) blocks: Option<String>,
    /// The portal, as `ADDRESS:PORT`; absent: any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) portal: Option<String>,
    /// The session's handle (TSIH); absent: any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) session: Option<u16>,
    /// The probability that a matching command is affected; absent: 1.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "probability")]
    #[cfg_attr(test, schemars(range(min = 0, max = 1)))]
    pub(crate) probability: Option<f64>,
    /// Decides which commands and bits are affected; absent: 0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) seed: Option<u64>,
    /// Number of matching commands to let through before the fault takes effect.
    pub(crate) after: Option<u32>,
    /// Maximum number of commands to affect; absent: no limit.
    pub(crate) times: Option<u32>,
    /// Lifetime of the fault. By default, it lasts until it is removed.
    #[serde(default, deserialize_with = "at_most::<FAULT_SECONDS_MAX, _, _>")]
    #[cfg_attr(test, schemars(range(max = FAULT_SECONDS_MAX)))]
    pub(crate) seconds: Option<u64>,
}

/// The initiators whose isolation ends.
#[derive(Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct Heal {
    /// Name of the initiator; absent: all.
    pub(crate) initiator: Option<String>,
}

/// A simulated power loss.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct PowerCycle {
    /// Seconds until power returns; absent: 0.
    #[serde(default, deserialize_with = "at_most::<OUTAGE_SECONDS_MAX, _, _>")]
    #[cfg_attr(test, schemars(range(max = OUTAGE_SECONDS_MAX)))]
    pub(crate) seconds: Option<u64>,
    /// Keep only registrations made with APTPL.
    pub(crate) only_aptpl: bool,
    /// The probability that an unflushed block of a `volatile_cache` LUN is lost; absent: 1.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "probability")]
    #[cfg_attr(test, schemars(range(min = 0, max = 1)))]
    pub(crate) probability: Option<f64>,
    /// Decides which blocks are lost; requires `probability`; absent: 0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) seed: Option<u64>,
}

/// The result of a simulated power loss.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct PowerCycled {
    /// Number of sessions dropped.
    pub(crate) sessions: usize,
    /// Number of logical blocks that returned to older content.
    #[serde(default)]
    pub(crate) lost_blocks: u64,
}

/// Injected faults.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct Faults {
    /// Whether faults may be injected.
    pub(crate) allowed: bool,
    /// The faults, sorted by ID.
    pub(crate) faults: Vec<Fault>,
}

/// An injected fault.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct Fault {
    /// ID of the fault.
    pub(crate) fault: u64,
    /// Description of the fault's effect.
    pub(crate) effect: String,
    /// The LUN; null: any.
    pub(crate) lun: Option<String>,
    /// Name of the initiator; absent: any.
    pub(crate) initiator: Option<String>,
    /// The kind of command; null: any.
    pub(crate) operation: Option<String>,
    /// The logical blocks, as `FIRST-LAST`; null: any.
    pub(crate) blocks: Option<String>,
    /// The portal; null: any.
    pub(crate) portal: Option<String>,
    /// The session's handle (TSIH); null: any.
    pub(crate) session: Option<u16>,
    /// The probability that a matching command is affected; null: 1.
    pub(crate) probability: Option<f64>,
    /// The seed; null: 0.
    pub(crate) seed: Option<u64>,
    /// Number of matching commands to let through before the fault takes effect.
    pub(crate) after: u32,
    /// Maximum number of commands to affect; null: no limit.
    pub(crate) times: Option<u32>,
    /// Lifetime of the fault; null if it lasts until it is removed.
    pub(crate) seconds: Option<u64>,
    /// Commands affected so far.
    pub(crate) met: u32,
    /// Whether the fault has expired.
    pub(crate) over: bool,
}
