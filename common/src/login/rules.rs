//! The result function of one key, as responder and as originator (RFC 7143 §6.2.1, §6.2.2, §13).

use super::offer::Offer;
use super::parameters::TaskReporting;
use crate::text::grammar::{boolean, encode_boolean, list, number};
use crate::text::keys::{Key, KeyRow, Kind};

/// The reply that refuses an offered value. The key is then treated as if it had not been sent (RFC 7143
/// §6.2).
pub const REJECT: &str = "Reject";
/// The reply to an unknown key.
pub const NOT_UNDERSTOOD: &str = "NotUnderstood";
/// The reply to a key that does not apply, for example in a discovery session.
pub const IRRELEVANT: &str = "Irrelevant";

/// How a key is negotiated (its result function), together with the value that this side offers. The key's
/// valid range is in the key table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Rule {
    /// The logical AND of both sides' values.
    And(bool),
    /// The logical OR of both sides' values.
    Or(bool),
    /// The smaller number.
    Minimum(u32),
    /// The larger number.
    Maximum(u32),
    /// The first member of the originator's list that the responder supports.
    List(Vec<&'static str>),
}

/// The negotiated value of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// A boolean.
    Boolean(bool),
    /// A number.
    Number(u32),
    /// The value chosen from an offered list.
    Choice(&'static str),
    /// No value was agreed, so the key keeps its default.
    Unchanged,
}

/// The responder's reply to an offered value, and the resulting value of the key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reply {
    /// The value to reply with.
    pub answer: String,
    /// The negotiated value.
    pub outcome: Outcome,
}

impl Reply {
    /// A reply that leaves the default in effect.
    #[must_use]
    pub fn unchanged(answer: &str) -> Self {
        Self { answer: answer.into(), outcome: Outcome::Unchanged }
    }
}

impl Rule {
    /// Builds the negotiation rule for the text key `key`, taking this side's value from `offer`. Returns
    /// `None` if `Offer` has no field for the key.
    #[must_use]
    pub fn of(key: Key, offer: &Offer) -> Option<Self> {
        Some(match key {
            Key::HeaderDigest => Self::List(offer.header_digest.values().to_vec()),
            Key::DataDigest => Self::List(offer.data_digest.values().to_vec()),
            Key::MaxConnections => Self::Minimum(offer.max_connections.into()),
            Key::InitialR2T => Self::Or(offer.initial_r2t),
            Key::ImmediateData => Self::And(offer.immediate_data),
            Key::MaxBurstLength => Self::Minimum(offer.max_burst_length),
            Key::FirstBurstLength => Self::Minimum(offer.first_burst_length),
            Key::DefaultTime2Wait => Self::Maximum(offer.default_time2wait.into()),
            Key::DefaultTime2Retain => Self::Minimum(offer.default_time2retain.into()),
            Key::MaxOutstandingR2T => Self::Minimum(offer.max_outstanding_r2t.into()),
            Key::DataPDUInOrder => Self::Or(offer.data_pdu_in_order),
            Key::DataSequenceInOrder => Self::Or(offer.data_sequence_in_order),
            Key::ErrorRecoveryLevel => Self::Minimum(offer.error_recovery_level.into()),
            Key::TaskReporting => {
                Self::List(offer.task_reporting.iter().copied().map(TaskReporting::as_str).collect())
            }
            Key::IscsiProtocolLevel => Self::Minimum(offer.protocol_level.into()),
            _ => return None,
        })
    }

    /// The value to send as originator.
    #[must_use]
    pub fn offered(&self) -> String {
        match self {
            Self::And(ours) | Self::Or(ours) => encode_boolean(*ours).into(),
            Self::Minimum(ours) | Self::Maximum(ours) => ours.to_string(),
            Self::List(ours) => ours.join(","),
        }
    }

    /// Whether this side can accept `value`, the default of a text key. If so, we need not negotiate the key.
    #[must_use]
    pub fn accepts(&self, value: &str) -> bool {
        match self {
            // An AND key can be Yes only if our value is Yes. An OR key can be No only if our value is No.
            Self::And(ours) => boolean(value).is_ok_and(|value| !value || *ours),
            Self::Or(ours) => boolean(value).is_ok_and(|value| value || !*ours),
            Self::Minimum(ours) => number(value).is_ok_and(|value| value <= u64::from(*ours)),
            Self::Maximum(ours) => number(value).is_ok_and(|value| value >= u64::from(*ours)),
            Self::List(ours) => ours.contains(&value),
        }
    }

    /// Computes the responder's reply to an offered value.
    ///
    /// An invalid value gets Reject, as RFC 7143 §6.2.2 allows. A list gets the first member that both sides
    /// support, or Reject if there is none.
    #[must_use]
    pub fn respond(&self, row: &KeyRow, offered: &str) -> Reply {
        match self {
            Self::And(_) | Self::Or(_) => match boolean(offered) {
                Ok(theirs) => {
                    let result = self.join_boolean(theirs);
                    Reply { answer: encode_boolean(result).into(), outcome: Outcome::Boolean(result) }
                }
                Err(_) => Reply::unchanged(REJECT),
            },
            Self::Minimum(_) | Self::Maximum(_) => match in_range(row, offered) {
                Some(theirs) => {
                    let result = self.join_number(theirs);
                    Reply { answer: result.to_string(), outcome: Outcome::Number(result) }
                }
                None => Reply::unchanged(REJECT),
            },
            Self::List(ours) => {
                let common = list(offered).ok().and_then(|theirs| {
                    theirs.iter().find_map(|value| ours.iter().copied().find(|ours| ours == value))
                });
                match common {
                    Some(value) => Reply { answer: value.into(), outcome: Outcome::Choice(value) },
                    None => Reply::unchanged(REJECT),
                }
            }
        }
    }

    /// Computes a text key's negotiated value from the peer's reply to our offer. Returns `None` if this rule
    /// does not allow the reply, which is a protocol error by the peer (RFC 7143 §6.2.1, §6.2.2).
    #[must_use]
    pub fn conclude(&self, row: &KeyRow, answered: &str) -> Option<Outcome> {
        // Keep the default if the responder does not know the key or cannot use it.
        if matches!(answered, REJECT | NOT_UNDERSTOOD | IRRELEVANT) {
            return Some(Outcome::Unchanged);
        }
        match self {
            // If we offered No for an AND key, the reply must be No. If we offered Yes for an OR key, the
            // reply must be Yes.
            Self::And(_) | Self::Or(_) => {
                let result = boolean(answered).ok()?;
                (self.join_boolean(result) == result).then_some(Outcome::Boolean(result))
            }
            Self::Minimum(_) | Self::Maximum(_) => {
                let result = in_range(row, answered)?;
                (self.join_number(result) == result).then_some(Outcome::Number(result))
            }
            Self::List(ours) => ours.iter().copied().find(|&ours| ours == answered).map(Outcome::Choice),
        }
    }

    /// Whether the reply may be omitted, because the offer alone determines the result (RFC 7143 §6.2.2).
    #[must_use]
    pub const fn answer_is_optional(&self) -> bool {
        matches!(self, Self::And(false) | Self::Or(true))
    }

    fn join_boolean(&self, theirs: bool) -> bool {
        match self {
            Self::And(ours) => *ours && theirs,
            Self::Or(ours) => *ours || theirs,
            _ => theirs,
        }
    }

    fn join_number(&self, theirs: u32) -> u32 {
        match self {
            Self::Minimum(ours) => theirs.min(*ours),
            Self::Maximum(ours) => theirs.max(*ours),
            _ => theirs,
        }
    }
}

/// Parses a number and checks it against the key's range.
pub(super) fn in_range(row: &KeyRow, text: &str) -> Option<u32> {
    let (Kind::Minimum { low, high } | Kind::Maximum { low, high }) = row.kind else { return None };
    let value = u32::try_from(number(text).ok()?).ok()?;
    (low..=high).contains(&value).then_some(value)
}

#[cfg(test)]
mod tests;
