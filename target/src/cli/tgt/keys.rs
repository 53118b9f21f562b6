//! The iSCSI parameters of a target, which `update --name` sets and `show --tid` lists.

use serde_json::{Value, json};

use super::api::Api;
use super::error::Result;
use crate::import::login::LoginKeys;
use crate::import::tgt::parameters::{login_key, login_object};
use crate::import::tgt::table::{self, Kind};

/// How an iSCSI parameter maps to the control API. The string is the field name in the API's `login` object,
/// except for `Fixed`, where it is the only supported value.
#[derive(Clone, Copy)]
enum Key {
    Number(&'static str),
    Flag(&'static str),
    Digest(&'static str),
    Fixed(&'static str),
}

/// The iSCSI parameters, in the order in which tgt's `show` lists them.
const KEYS: &[(&str, Key)] = &[
    ("MaxRecvDataSegmentLength", Key::Number("max_recv_data_segment_length")),
    ("HeaderDigest", Key::Digest("header_digest")),
    ("DataDigest", Key::Digest("data_digest")),
    ("InitialR2T", Key::Flag("initial_r2t")),
    ("MaxOutstandingR2T", Key::Number("max_outstanding_r2t")),
    ("ImmediateData", Key::Flag("immediate_data")),
    ("FirstBurstLength", Key::Number("first_burst_length")),
    ("MaxBurstLength", Key::Number("max_burst_length")),
    ("DataPDUInOrder", Key::Fixed("Yes")),
    ("DataSequenceInOrder", Key::Fixed("Yes")),
    ("ErrorRecoveryLevel", Key::Number("error_recovery_level")),
    ("IFMarker", Key::Fixed("No")),
    ("OFMarker", Key::Fixed("No")),
    ("DefaultTime2Wait", Key::Number("default_time2wait")),
    ("DefaultTime2Retain", Key::Number("default_time2retain")),
    ("OFMarkInt", Key::Fixed("Reject")),
    ("IFMarkInt", Key::Fixed("Reject")),
    ("MaxConnections", Key::Number("max_connections")),
    ("MaxQueueCmd", Key::Fixed("128")),
];

/// Sets an iSCSI parameter of `target`. A login key applies to future logins. Returns the note if it is only a hint.
pub(super) fn update(api: &Api, target: &str, name: &str, text: &str) -> Result<Option<String>> {
    if name.eq_ignore_ascii_case("OnePortPerName") {
        table::check(Kind::Target, name, text)?;
        let is_on = text.eq_ignore_ascii_case("Yes");
        api.post("/v1/access", &json!({ "target": target, "one_port_per_name": is_on }))?;
        return Ok(None);
    }
    let mut keys = LoginKeys::new();
    let note = login_key(&mut keys, name, text)?;
    if !keys.is_empty() {
        api.post("/v1/targets/login", &json!({ "target": target, "login": login_object(&keys) }))?;
    }
    Ok(note)
}

pub(super) fn show(api: &Api, target: &str) -> Result<Vec<String>> {
    let login = api.get_of::<Value>("/v1/targets/login", Some(target))?["login"].take();
    let line = |(name, key): &(&str, Key)| match *key {
        Key::Fixed(only) => format!("{name}={only}"),
        Key::Number(member) => format!("{name}={}", login[member]),
        Key::Flag(member) => format!("{name}={}", if login[member] == true { "Yes" } else { "No" }),
        Key::Digest(member) => {
            format!("{name}={}", if login[member] == "refuse" { "None" } else { "CRC32C" })
        }
    };
    Ok(KEYS.iter().map(line).collect())
}
