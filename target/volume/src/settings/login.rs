//! The login keys that a target offers (RFC 7143 §13), for the file, the flags and the control API alike.

use std::str::FromStr;

use lunkeep_common::config::size;
use lunkeep_common::login::offer::{DigestPolicy, Offer, ValidOffer};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::error::SettingError;
use crate::limits::CONNECTIONS_PER_SESSION_MAX;

const DIGESTS: [(&str, DigestPolicy); 3] =
    [("refuse", DigestPolicy::Refuse), ("accept", DigestPolicy::Accept), ("require", DigestPolicy::Require)];

/// `[target.login]`
///
/// The keys that the target offers at login (RFC 7143 §13). An absent key has the value of the preset.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schemas", derive(schemars::JsonSchema))]
pub struct LoginKeys {
    /// `lunkeep` (the default), `lio` or `tgt`.
    pub(crate) preset: Option<String>,
    /// HeaderDigest. With `accept` the initiator chooses. A login fails if the initiator does not offer a
    /// required digest.
    /// Values: `refuse`, `accept` or `require`.
    pub(crate) header_digest: Option<String>,
    /// DataDigest, likewise. The libiscsi of Debian 12 offers none. Values: `refuse`, `accept` or `require`.
    pub(crate) data_digest: Option<String>,
    /// InitialR2T.
    pub(crate) initial_r2t: Option<bool>,
    /// ImmediateData.
    pub(crate) immediate_data: Option<bool>,
    /// MaxRecvDataSegmentLength, in bytes. LIO declares its parameter `MaxXmitDataSegmentLength` here.
    /// Values: 512 to 16777215.
    pub(crate) max_recv_data_segment_length: Option<u32>,
    /// MaxBurstLength, in bytes. Values: 512 to 16777215.
    pub(crate) max_burst_length: Option<u32>,
    /// FirstBurstLength, in bytes; `max_burst_length` caps it. Values: 512 to 16777215.
    pub(crate) first_burst_length: Option<u32>,
    /// MaxOutstandingR2T. Values: 1 to 65535.
    pub(crate) max_outstanding_r2t: Option<u16>,
    /// MaxConnections. The preset `lunkeep` takes it from `[limits]`. Values: 1 to 64.
    pub(crate) max_connections: Option<u16>,
    /// ErrorRecoveryLevel. The preset `lunkeep` takes it from `[limits]`. Values: 0 to 2.
    pub(crate) error_recovery_level: Option<u8>,
    /// DefaultTime2Wait, in seconds. Values: 0 to 3600.
    pub(crate) default_time2wait: Option<u16>,
    /// DefaultTime2Retain, in seconds. Values: 0 to 3600.
    pub(crate) default_time2retain: Option<u16>,
    /// Refuse the [deviations](deviations.md) that are otherwise logged, to test a client.
    /// Discovery is strict if all targets are. Default: `false`.
    pub(crate) strict: Option<bool>,
    /// Ping idle initiators too, and close their connection if they do not answer. This detects a dead host
    /// behind a TCP proxy, but cuts off blocking clients. Default: `false`.
    pub(crate) ping_idle: Option<bool>,
}

fn preset(name: Option<&str>, server: &Offer) -> Result<Offer, SettingError> {
    // Both presets start from the defaults of RFC 7143.
    let tgt = Offer {
        header_digest: DigestPolicy::Refuse,
        data_digest: DigestPolicy::Refuse,
        max_connections: 1,
        initial_r2t: true,
        immediate_data: true,
        max_recv_data_segment_length: 8 << 10,
        max_burst_length: 256 << 10,
        first_burst_length: 64 << 10,
        default_time2wait: 2,
        default_time2retain: 20,
        max_outstanding_r2t: 1,
        error_recovery_level: 0,
        ..server.clone()
    };
    match name {
        None | Some("lunkeep") => Ok(server.clone()),
        Some("tgt") => Ok(tgt),
        // At login, LIO declares MaxRecvDataSegmentLength from its MaxXmitDataSegmentLength setting (256
        // KiB), not from its MaxRecvDataSegmentLength setting (8192).
        Some("lio") => Ok(Offer {
            header_digest: DigestPolicy::Accept,
            data_digest: DigestPolicy::Accept,
            max_recv_data_segment_length: 256 << 10,
            ..tgt
        }),
        Some(other) => Err(SettingError::Choice {
            what: "the preset",
            choices: r#""lunkeep", "lio" or "tgt""#,
            text: other.into(),
        }),
    }
}

fn digest(text: Option<&str>, default: DigestPolicy) -> Result<DigestPolicy, SettingError> {
    let Some(text) = text else { return Ok(default) };
    let known = DIGESTS.into_iter().find(|(name, _)| *name == text).map(|(_, policy)| policy);
    let choices = r#""refuse", "accept" or "require""#;
    known.ok_or_else(|| SettingError::Choice { what: "a digest", choices, text: text.into() })
}

impl LoginKeys {
    /// Builds a target's login offer by applying the preset and these keys to the server-wide offer `server`.
    pub(crate) fn offer(&self, server: &Offer) -> Result<ValidOffer, SettingError> {
        let base = preset(self.preset.as_deref(), server)?;
        if self.max_connections.is_some_and(|count| count > CONNECTIONS_PER_SESSION_MAX) {
            return Err(SettingError::Connections);
        }
        let max_burst_length = self.max_burst_length.unwrap_or(base.max_burst_length);
        let offer = Offer {
            header_digest: digest(self.header_digest.as_deref(), base.header_digest)?,
            data_digest: digest(self.data_digest.as_deref(), base.data_digest)?,
            initial_r2t: self.initial_r2t.unwrap_or(base.initial_r2t),
            immediate_data: self.immediate_data.unwrap_or(base.immediate_data),
            max_recv_data_segment_length: self
                .max_recv_data_segment_length
                .unwrap_or(base.max_recv_data_segment_length),
            max_burst_length,
            first_burst_length: self
                .first_burst_length
                .unwrap_or(base.first_burst_length)
                .min(max_burst_length),
            max_outstanding_r2t: self.max_outstanding_r2t.unwrap_or(base.max_outstanding_r2t),
            max_connections: self.max_connections.unwrap_or(base.max_connections),
            error_recovery_level: self.error_recovery_level.unwrap_or(base.error_recovery_level),
            default_time2wait: self.default_time2wait.unwrap_or(base.default_time2wait),
            default_time2retain: self.default_time2retain.unwrap_or(base.default_time2retain),
            ..base
        };
        let mut offer = offer.validate().map_err(SettingError::value)?;
        offer.is_strict = self.strict.unwrap_or_default();
        offer.pings_idle = self.ping_idle.unwrap_or_default();
        Ok(offer)
    }

    /// Validates these login keys by applying them to the default login offer. Their validity does not depend
    /// on the server-wide login settings.
    pub fn check(&self) -> Result<(), SettingError> {
        self.offer(&Offer::target()).map(drop)
    }

    /// Returns a copy in which every key is set to the value that the target actually offers.
    pub fn in_force(&self, server: &Offer) -> Result<Self, SettingError> {
        let offer = self.offer(server)?;
        let digest =
            |own| DIGESTS.into_iter().find(|(_, policy)| *policy == own).map(|(name, _)| name.into());
        Ok(Self {
            preset: Some(self.preset.clone().unwrap_or_else(|| "lunkeep".into())),
            header_digest: digest(offer.header_digest),
            data_digest: digest(offer.data_digest),
            initial_r2t: Some(offer.initial_r2t),
            immediate_data: Some(offer.immediate_data),
            max_recv_data_segment_length: Some(offer.max_recv_data_segment_length),
            max_burst_length: Some(offer.max_burst_length),
            first_burst_length: Some(offer.first_burst_length),
            max_outstanding_r2t: Some(offer.max_outstanding_r2t),
            max_connections: Some(offer.max_connections),
            error_recovery_level: Some(offer.error_recovery_level),
            default_time2wait: Some(offer.default_time2wait),
            default_time2retain: Some(offer.default_time2retain),
            strict: Some(offer.is_strict),
            ping_idle: Some(offer.pings_idle),
        })
    }

    /// The keys that are set.
    pub fn values(&self) -> Map<String, Value> {
        let Ok(Value::Object(mut values)) = serde_json::to_value(self) else { return Map::new() };
        values.retain(|_, value| !value.is_null());
        values
    }

    fn of_values(values: Map<String, Value>) -> Result<Self, SettingError> {
        let keys: Self = serde_json::from_value(values.into()).map_err(SettingError::value)?;
        keys.check().map(|()| keys)
    }

    /// Returns these login keys, overridden by those set in `change`. If `change` names a preset, all current
    /// values are dropped first.
    pub fn changed_by(&self, change: &Self) -> Result<Self, SettingError> {
        let mut values = if change.preset.is_some() { Map::new() } else { self.values() };
        values.extend(change.values());
        Self::of_values(values)
    }
}

/// `KEY=VALUE,...`. A length may have a unit.
impl FromStr for LoginKeys {
    type Err = SettingError;

    fn from_str(text: &str) -> Result<Self, SettingError> {
        let pair = |pair: &str| {
            let (key, text) = pair.split_once('=').ok_or_else(|| SettingError::syntax(pair, "KEY=VALUE"))?;
            let value = match key.ends_with("_length") {
                true => size::parse(text).map_err(|error| SettingError::at(key, error))?.into(),
                false => text.parse().unwrap_or_else(|_| Value::from(text)),
            };
            Ok((key.to_owned(), value))
        };
        Self::of_values(text.split(',').map(pair).collect::<Result<_, SettingError>>()?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Selecting a preset again discards the explicit keys.
    #[test]
    fn explicit_login_keys_override_preset() {
        let keys = |text: &str| text.parse::<LoginKeys>().unwrap();
        let first = keys("preset=tgt,max_burst_length=16K").changed_by(&keys("data_digest=require")).unwrap();
        let offer = first.offer(&Offer::target()).unwrap();
        assert_eq!(
            (offer.max_burst_length, offer.first_burst_length, offer.initial_r2t),
            (16384, 16384, true)
        );
        assert_eq!((offer.header_digest, offer.data_digest), (DigestPolicy::Refuse, DigestPolicy::Require));
        assert_eq!(first.in_force(&Offer::target()).unwrap().offer(&Offer::target()).unwrap(), offer);
        let reset = first.changed_by(&keys("preset=lunkeep")).unwrap();
        assert_eq!(*reset.offer(&Offer::target()).unwrap(), Offer::target());
    }

    #[test]
    fn invalid_keys_are_refused() {
        for text in [
            "tgt",
            "preset=iet",
            "burst=1",
            "initial_r2t=maybe",
            "header_digest=crc",
            "max_burst_length=511",
            "max_recv_data_segment_length=16M",
            "max_outstanding_r2t=0",
            "max_connections=65",
        ] {
            assert!(text.parse::<LoginKeys>().is_err(), "{text}");
        }
    }
}
