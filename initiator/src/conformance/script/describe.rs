//! Describes steps in words, so that a report can be read without knowing the script language.

use std::fmt;

use lunkeep_common::scsi::persistent::{InAction, OutAction};

use super::super::wire::{CLEAR, PREEMPT, PREEMPT_AND_ABORT, REGISTER, REGISTER_AND_IGNORE};
use super::super::words::{key, kind, list, spaced};
use super::parse::{Action, Expect, Options, PortAction, PortId, Ports, Step};

/// Explains that `step` went wrong as `reason` says, after the steps `earlier`.
pub(super) fn failure(earlier: &[Step], step: &Step, reason: &str) -> String {
    let mut text = match event(step) {
        Some(event) => format!("{event}: {reason}"),
        None => reason.to_owned(),
    };
    let history: Vec<String> = earlier
        .iter()
        .filter_map(|step| {
            let refused = if step.expect.contains(&Expect::Good) { "" } else { ", which was refused" };
            event(step).map(|event| event + refused)
        })
        .collect();
    if !history.is_empty() {
        text += &format!(". Before that: {}", history.join("; "));
    }
    text
}

/// What a step does to the target. `None` if it only checks something.
fn event(step: &Step) -> Option<String> {
    let (who, action) = match &step.act {
        Action::By(who, action) => (who, action),
        Action::Restart => return Some("the target was restarted".into()),
        _ => return None,
    };
    Some(match action {
        PortAction::Login => format!("{who} logged in"),
        PortAction::Logout => format!("{who} logged out"),
        PortAction::Disconnect => format!("{who} dropped its connection"),
        _ => format!("{who} sent {}{}", command(action)?, arguments(action)),
    })
}

/// The name of the command or task management function that `action` tests.
pub(super) fn command(action: &PortAction) -> Option<String> {
    let name = match action {
        PortAction::Out { action, .. } => match OutAction::from_bits(*action) {
            Some(action) => action.name(),
            None => return Some(format!("PERSISTENT RESERVE OUT with service action {action:02x}h")),
        },
        PortAction::In(action) => match InAction::from_bits(*action) {
            Some(action) => action.name(),
            None => return Some(format!("PERSISTENT RESERVE IN with service action {action:02x}h")),
        },
        PortAction::Move { .. } => "REGISTER AND MOVE",
        PortAction::Plain(plain) => plain.name,
        PortAction::Read => "READ(10)",
        PortAction::Write(_) => "WRITE(10)",
        PortAction::Reset(function) => return Some(spaced(function)),
        PortAction::Block(_)
        | PortAction::Attention(_)
        | PortAction::NoAttention
        | PortAction::Login
        | PortAction::Logout
        | PortAction::Disconnect => return None,
    };
    Some(name.into())
}

fn arguments(action: &PortAction) -> String {
    let (text, options) = match action {
        PortAction::Write(byte) => return format!(" to fill block 0 with {byte:02x}h"),
        PortAction::Move { key: own, action_key, to, options } => {
            (format!(" to {to} as {}, using {}", key(*action_key), key(*own)), options)
        }
        PortAction::Out { action, key: own, action_key, scope_type, options } => {
            let (own_key, other, kind) = (key(*own), key(*action_key), kind(*scope_type));
            let text = match *action {
                REGISTER | REGISTER_AND_IGNORE if *own == 0 => format!(" for {other}"),
                REGISTER | REGISTER_AND_IGNORE => format!(" to replace {own_key} with {other}"),
                CLEAR => format!(" using {own_key}"),
                PREEMPT | PREEMPT_AND_ABORT => format!(" against {other} for {kind}, using {own_key}"),
                _ if *action_key == 0 => format!(" for {kind}, using {own_key}"),
                _ => format!(" for {kind} and {other}, using {own_key}"),
            };
            (text, options)
        }
        _ => return String::new(),
    };
    match extras(options) {
        extras if extras.is_empty() => text,
        extras => format!("{text}, with {}", list(extras, "")),
    }
}

fn extras(options: &Options) -> Vec<String> {
    let flags = [(options.aptpl, "APTPL"), (options.all, "ALL_TG_PT"), (options.unregister, "UNREG")];
    let mut all: Vec<String> = flags.iter().filter(|(set, _)| *set).map(|(_, name)| (*name).into()).collect();
    match &options.ports {
        Ports::None => {}
        Ports::Of(ports) => {
            all.push(format!("SPEC_I_PT for {}", list(ports.iter().map(PortId::to_string), "")))
        }
        Ports::Truncated => all.push("SPEC_I_PT and a truncated TransportID".into()),
    }
    all.extend(options.len.map(|len| format!("a parameter list of {len} bytes")));
    all.extend(options.port.map(|port| format!("relative target port {port}")));
    all
}

/// The acceptable answers.
pub(super) fn expected(expect: &[Expect]) -> String {
    let one = |one: &Expect| match one {
        Expect::Good => "GOOD".into(),
        Expect::Conflict => "RESERVATION CONFLICT".into(),
        Expect::Illegal(asc) => format!("CHECK CONDITION 05/{asc:?}"),
        Expect::Attention(asc) => format!("CHECK CONDITION 06/{asc:?}"),
        Expect::Refused => "RESERVATION CONFLICT or CHECK CONDITION".into(),
    };
    expect.iter().map(one).collect::<Vec<String>>().join(" or ")
}

impl fmt::Display for PortId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.letter {
            'D' => f.write_str("initiator D (A's name, another ISID)")?,
            'E' => f.write_str("initiator E (A's ISID, another name)")?,
            letter => write!(f, "initiator {letter}")?,
        }
        f.write_str(if self.second { " on the second portal" } else { "" })
    }
}

#[cfg(test)]
mod tests {
    use super::super::parse::parse;
    use super::*;

    #[test]
    fn failure_lists_earlier_commands_but_not_checks() {
        let steps = parse(
            "A register 0 a aptpl; keys a; B write 11 = conflict; A cut; restart; A noua; D2 release a 15 len=23",
        )
        .unwrap();
        let (last, earlier) = steps.split_last().unwrap();
        assert_eq!(
            failure(earlier, last, "why"),
            "initiator D (A's name, another ISID) on the second portal sent RELEASE for type 5 (Write Exclusive - \
             Registrants Only) in the invalid scope 1, using key a, with a parameter list of 23 bytes: why. \
             Before that: initiator A sent REGISTER for key a, with APTPL; initiator B sent WRITE(10) to fill \
             block 0 with 11h, which was refused; initiator A dropped its connection; the target was restarted"
        );
    }
}
