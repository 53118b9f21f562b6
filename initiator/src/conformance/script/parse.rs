//! The script parser.

use lunkeep_common::pdu::task_management::TaskManagementFunction;
use lunkeep_common::scsi::Asc;

use super::super::wire;
use super::super::words::SCRIPT_KEY;

/// A syntax error in a script, which is a bug in this suite.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("step {step:?}: {reason}")]
pub struct ScriptError {
    /// The step.
    pub step: String,
    /// What is wrong with it.
    pub reason: String,
}

/// A port's letter, and whether it uses the second portal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(super) struct PortId {
    pub(super) letter: char,
    pub(super) second: bool,
}

/// A parsed step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Step {
    pub(super) act: Action,
    /// The acceptable results.
    pub(super) expect: Vec<Expect>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Action {
    By(PortId, PortAction),
    Keys(Vec<u64>),
    Holder(Option<(u64, u8)>),
    Status(Vec<Listed>),
    Persists(bool),
    Mark,
    Generation(u32),
    Restart,
}

/// A registration that must be in READ FULL STATUS.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Listed {
    pub(super) who: PortId,
    pub(super) key: u64,
    pub(super) holds: bool,
    pub(super) all: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum PortAction {
    Out { action: u8, key: u64, action_key: u64, scope_type: u8, options: Options },
    Move { key: u64, action_key: u64, to: PortId, options: Options },
    In(u8),
    Plain(Plain),
    Read,
    Write(u8),
    Block(u8),
    Attention(Asc),
    NoAttention,
    Login,
    Logout,
    Disconnect,
    Reset(TaskManagementFunction),
}

/// A command without arguments.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Plain {
    verb: &'static str,
    pub(super) name: &'static str,
    pub(super) cdb: [u8; 10],
    /// The length of its data from the target.
    pub(super) len: u32,
}

const PLAIN: [Plain; 7] = [
    Plain { verb: "tur", name: "TEST UNIT READY", cdb: [0; 10], len: 0 },
    Plain { verb: "inquiry", name: "INQUIRY", cdb: [0x12, 0, 0, 0, 96, 0, 0, 0, 0, 0], len: 96 },
    Plain { verb: "luns", name: "REPORT LUNS", cdb: [0xa0, 0, 0, 0, 0, 0, 0, 0, 16, 0], len: 4096 },
    Plain { verb: "reserve6", name: "RESERVE(6)", cdb: [0x16, 0, 0, 0, 0, 0, 0, 0, 0, 0], len: 0 },
    Plain { verb: "release6", name: "RELEASE(6)", cdb: [0x17, 0, 0, 0, 0, 0, 0, 0, 0, 0], len: 0 },
    Plain { verb: "reserve10", name: "RESERVE(10)", cdb: [0x56, 0, 0, 0, 0, 0, 0, 0, 0, 0], len: 0 },
    Plain { verb: "release10", name: "RELEASE(10)", cdb: [0x57, 0, 0, 0, 0, 0, 0, 0, 0, 0], len: 0 },
];

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Options {
    pub(super) aptpl: bool,
    pub(super) all: bool,
    pub(super) unregister: bool,
    pub(super) ports: Ports,
    pub(super) len: Option<usize>,
    pub(super) port: Option<u16>,
}

/// The TransportIDs to send with SPEC_I_PT.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) enum Ports {
    #[default]
    None,
    Of(Vec<PortId>),
    Truncated,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Expect {
    Good,
    Conflict,
    Illegal(Asc),
    Attention(Asc),
    Refused,
}

/// Splits a script into steps.
pub(super) fn lines(text: &str) -> impl Iterator<Item = &str> {
    text.split(['\n', ';']).map(str::trim).filter(|line| !line.is_empty())
}

pub(super) fn parse(text: &str) -> Result<Vec<Step>, ScriptError> {
    lines(text).map(step).collect()
}

fn step(line: &str) -> Result<Step, ScriptError> {
    let invalid = |what| ScriptError { step: line.to_owned(), reason: format!("the {what} is invalid") };
    let (action, expect) = line.split_once(" = ").unwrap_or((line, "good"));
    let expect = expect.split('|').map(|one| expectation(one.trim())).collect::<Option<_>>();
    let expect = expect.ok_or_else(|| invalid("expected result"))?;
    Ok(Step { act: act(action).ok_or_else(|| invalid("action"))?, expect })
}

fn expectation(text: &str) -> Option<Expect> {
    Some(match text.split_once(' ') {
        None if text == "good" => Expect::Good,
        None if text == "conflict" => Expect::Conflict,
        None if text == "refused" => Expect::Refused,
        Some(("illegal", code)) => Expect::Illegal(asc(code)?),
        Some(("ua", code)) => Expect::Attention(asc(code)?),
        _ => return None,
    })
}

fn asc(text: &str) -> Option<Asc> {
    let (code, qualifier) = text.split_once('/')?;
    Some(Asc { code: hex(code)?, qualifier: hex(qualifier)? })
}

fn hex(text: &str) -> Option<u8> {
    u8::from_str_radix(text, 16).ok()
}

fn key(text: &str) -> Option<u64> {
    match text.as_bytes() {
        [b'0'] => Some(0),
        [letter @ b'a'..=b'f'] => Some(SCRIPT_KEY | u64::from(*letter)),
        _ => None,
    }
}

fn who(text: &str) -> Option<PortId> {
    match *text.as_bytes() {
        [letter @ b'A'..=b'E'] => Some(PortId { letter: letter.into(), second: false }),
        [letter @ b'A'..=b'E', b'2'] => Some(PortId { letter: letter.into(), second: true }),
        _ => None,
    }
}

fn act(text: &str) -> Option<Action> {
    let words: Vec<&str> = text.split_whitespace().collect();
    Some(match words.as_slice() {
        ["keys", keys @ ..] => {
            let mut keys = keys.iter().map(|text| key(text)).collect::<Option<Vec<_>>>()?;
            keys.sort_unstable();
            Action::Keys(keys)
        }
        ["holder", "none"] => Action::Holder(None),
        ["holder", holder, kind] => Action::Holder(Some((key(holder)?, hex(kind)?))),
        ["status", listed @ ..] => {
            Action::Status(listed.iter().map(|text| self::listed(text)).collect::<Option<_>>()?)
        }
        ["persists", "0"] => Action::Persists(false),
        ["persists", "1"] => Action::Persists(true),
        ["mark"] => Action::Mark,
        ["generation", by] => Action::Generation(by.parse().ok()?),
        ["restart"] => Action::Restart,
        [port, verb, rest @ ..] => Action::By(who(port)?, self::verb(verb, rest)?),
        _ => return None,
    })
}

fn listed(text: &str) -> Option<Listed> {
    let (port, rest) = text.split_once(':')?;
    let letter = rest.trim_end_matches(['*', '+']);
    Some(Listed { who: who(port)?, key: key(letter)?, holds: rest.contains('*'), all: rest.contains('+') })
}

fn verb(verb: &str, rest: &[&str]) -> Option<PortAction> {
    use wire::{CLEAR, PREEMPT, PREEMPT_AND_ABORT, REGISTER, REGISTER_AND_IGNORE, RELEASE, RESERVE};
    let out = |action, own: &str, other: &str, scope_type: &str, rest: &[&str]| {
        let (key, action_key, scope_type) = (key(own)?, key(other)?, hex(scope_type)?);
        Some(PortAction::Out { action, key, action_key, scope_type, options: options(rest)? })
    };
    Some(match (verb, rest) {
        ("register", [own, new, rest @ ..]) => out(REGISTER, own, new, "0", rest)?,
        ("ignore", [own, new, rest @ ..]) => out(REGISTER_AND_IGNORE, own, new, "0", rest)?,
        ("reserve", [own, kind, rest @ ..]) => out(RESERVE, own, "0", kind, rest)?,
        ("release", [own, kind, rest @ ..]) => out(RELEASE, own, "0", kind, rest)?,
        ("clear", [own, rest @ ..]) => out(CLEAR, own, "0", "0", rest)?,
        ("preempt", [own, victim, kind, rest @ ..]) => out(PREEMPT, own, victim, kind, rest)?,
        ("abort", [own, victim, kind, rest @ ..]) => out(PREEMPT_AND_ABORT, own, victim, kind, rest)?,
        ("out", [action, own, other, kind, rest @ ..]) => out(hex(action)?, own, other, kind, rest)?,
        ("move", [own, new, to, rest @ ..]) => {
            PortAction::Move { key: key(own)?, action_key: key(new)?, to: who(to)?, options: options(rest)? }
        }
        ("in", [action]) => PortAction::In(hex(action)?),
        ("read", []) => PortAction::Read,
        ("write", [byte]) => PortAction::Write(hex(byte)?),
        ("block", [byte]) => PortAction::Block(hex(byte)?),
        ("ua", [code]) => PortAction::Attention(asc(code)?),
        ("noua", []) => PortAction::NoAttention,
        ("login", []) => PortAction::Login,
        ("logout", []) => PortAction::Logout,
        ("cut", []) => PortAction::Disconnect,
        ("lureset", []) => PortAction::Reset(TaskManagementFunction::LogicalUnitReset),
        ("warmreset", []) => PortAction::Reset(TaskManagementFunction::TargetWarmReset),
        ("coldreset", []) => PortAction::Reset(TaskManagementFunction::TargetColdReset),
        (_, []) => PortAction::Plain(PLAIN.into_iter().find(|plain| plain.verb == verb)?),
        _ => return None,
    })
}

fn options(words: &[&str]) -> Option<Options> {
    let mut options = Options::default();
    for word in words {
        match (*word, word.split_once('=')) {
            ("aptpl", _) => options.aptpl = true,
            ("all", _) => options.all = true,
            ("unreg", _) => options.unregister = true,
            ("ports=!", _) => options.ports = Ports::Truncated,
            (_, Some(("ports", list))) => {
                options.ports = Ports::Of(list.split(',').map(who).collect::<Option<_>>()?);
            }
            (_, Some(("len", len))) => options.len = Some(len.parse().ok()?),
            (_, Some(("port", port))) => options.port = Some(port.parse().ok()?),
            _ => return None,
        }
    }
    Some(options)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_options_and_expectations() {
        let steps =
            parse("A2 register 0 a aptpl ports=B,C = illegal 26/00 | conflict\nkeys b a; mark").unwrap();
        assert_eq!(steps.len(), 3);
        let Action::By(who, PortAction::Out { action: 0, key: 0, action_key, options, .. }) = &steps[0].act
        else {
            panic!("{:?}", steps[0])
        };
        assert!(who.second && *action_key & 0xff == u64::from(b'a') && options.aptpl);
        assert!(matches!(&options.ports, Ports::Of(ports) if ports.len() == 2));
        assert_eq!(steps[0].expect.len(), 2);
        assert!(matches!(&steps[1].act, Action::Keys(keys) if keys.is_sorted() && keys.len() == 2));
    }

    #[test]
    fn rejects_invalid_steps() {
        for text in [
            "A",
            "F tur",
            "A register 0",
            "A register 0 g",
            "A reserve a x",
            "keys 1",
            "A ua 2a",
            "A tur = bad",
            "holder a",
            "A register 0 a len=x",
            "A22 tur",
            "status A",
            "A register 0 a b",
        ] {
            assert!(parse(text).is_err(), "{text}");
        }
    }
}
