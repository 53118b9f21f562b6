//! Describes keys, reservations and unit attentions in the reasons of a report.

use lunkeep_common::pdu::task_management::TaskManagementResult;
use lunkeep_common::scsi::Asc;

use super::wire::Registration;

/// A script's key is this number with its letter as the last byte. All bytes differ, which exposes byte order
/// errors.
pub(super) const SCRIPT_KEY: u64 = 0x1032_5476_98ba_dc00;

/// A script's key by its letter, and any other in hexadecimal.
pub(super) fn key(key: u64) -> String {
    match u8::try_from(key ^ SCRIPT_KEY) {
        Ok(letter @ b'a'..=b'f') => format!("key {}", char::from(letter)),
        _ if key == 0 => "key 0".into(),
        _ => format!("key {key:#x}"),
    }
}

/// The byte that holds SCOPE and TYPE (SPC-4 §6.15.3.4).
pub(super) fn kind(scope_type: u8) -> String {
    let kind = scope_type & 0x0f;
    let name = match kind {
        1 => "Write Exclusive",
        3 => "Exclusive Access",
        5 => "Write Exclusive - Registrants Only",
        6 => "Exclusive Access - Registrants Only",
        7 => "Write Exclusive - All Registrants",
        8 => "Exclusive Access - All Registrants",
        _ => "invalid",
    };
    match scope_type >> 4 {
        0 => format!("type {kind} ({name})"),
        scope => format!("type {kind} ({name}) in the invalid scope {scope}"),
    }
}

/// Joins `items` with "and", or returns `none`.
pub(super) fn list(items: impl IntoIterator<Item = String>, none: &str) -> String {
    let items: Vec<String> = items.into_iter().collect();
    match items.split_last() {
        None => none.into(),
        Some((only, [])) => only.clone(),
        Some((last, others)) => format!("{} and {last}", others.join(", ")),
    }
}

pub(super) fn keys(keys: &[u64]) -> String {
    list(keys.iter().copied().map(key), "no keys")
}

pub(super) fn reservation(reservation: Option<(u64, u8)>) -> String {
    match reservation {
        Some((holder, scope_type)) => format!("a reservation of {} with {}", kind(scope_type), key(holder)),
        None => "no reservation".into(),
    }
}

pub(super) fn registration(one: &Registration) -> String {
    let holds = one.holds.map_or_else(String::new, |held| format!(" holding {}", kind(held)));
    let all = if one.all_target_ports { " on all target ports" } else { "" };
    format!("{} with {}{holds}{all}", one.port, key(one.key))
}

pub(super) fn registrations(all: &[Registration]) -> String {
    list(all.iter().map(registration), "no registrations")
}

pub(super) fn attentions(all: &[Asc]) -> String {
    list(all.iter().map(|asc| format!("the unit attention {asc:?}")), "no unit attention")
}

/// The response to a task management function (RFC 7143 §11.6.1).
pub(super) fn response(result: TaskManagementResult) -> String {
    format!("response {} ({})", result as u8, spaced(&result).to_lowercase())
}

/// The name of an enum's variant in the style of the standards: `TaskSetFull` is TASK SET FULL.
pub(super) fn spaced(variant: &dyn std::fmt::Debug) -> String {
    let mut text = String::new();
    for letter in format!("{variant:?}").chars() {
        if letter.is_ascii_uppercase() && !text.is_empty() {
            text.push(' ');
        }
        text.push(letter.to_ascii_uppercase());
    }
    text
}
