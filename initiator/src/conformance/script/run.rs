//! The script interpreter.

use std::collections::BTreeMap;

use bytes::Bytes;
use lunkeep_common::pdu::task_management::{TaskManagementFunction, TaskManagementResult};
use lunkeep_common::scsi::{Asc, SenseKey};

use super::super::case::{Stop, check};
use super::super::lab::Lab;
use super::super::port::{Answer, Command, Port};
use super::super::wire::{self, ListFlags};
use super::super::words;
use super::describe;
use super::parse::{Action, Expect, Listed, Options, PortAction, PortId, Ports, Step, parse};
use crate::iscsi::commands::Transfer;
use crate::iscsi::engine::Error;

/// Unit attentions for reservation changes (SPC-4 §5.13.11) and the commands that they abort (SAM-5 §5.3.3).
const RESERVATION_ATTENTIONS: [Asc; 4] = [
    Asc { code: 0x2a, qualifier: 0x03 },
    Asc { code: 0x2a, qualifier: 0x04 },
    Asc { code: 0x2a, qualifier: 0x05 },
    Asc { code: 0x2f, qualifier: 0x00 },
];

/// A running script.
struct Interpreter<'a> {
    lab: &'a mut Lab,
    ports: BTreeMap<PortId, Port>,
    mark: u32,
}

/// Runs the steps of a case.
pub(in super::super) async fn run(lab: &mut Lab, text: &str) -> Result<(), Stop> {
    let steps = parse(text).map_err(|error| Stop::Failed(format!("internal error in the suite: {error}")))?;
    let mut interpreter = Interpreter { lab, ports: BTreeMap::new(), mark: 0 };
    // Log in all ports first, so that each can receive unit attentions.
    for step in &steps {
        if let Action::By(who, _) = step.act {
            interpreter.ensure_logged_in(who).await?;
        }
    }
    let mut result = Ok(());
    for (done, step) in steps.iter().enumerate() {
        result = interpreter.step(step).await.map_err(|stop| match stop {
            Stop::Failed(reason) => Stop::Failed(describe::failure(&steps[..done], step, &reason)),
            Stop::NotSupported(reason) => Stop::NotSupported(reason),
        });
        if result.is_err() {
            break;
        }
    }
    for port in interpreter.ports.values_mut() {
        drop(port.log_out().await);
    }
    result
}

impl Interpreter<'_> {
    /// Creates the initiator port for a script's port letter. Port D has the same initiator name as port A,
    /// and port E has the same ISID as port A.
    fn new_port(&self, who: PortId) -> Result<Port, Stop> {
        let (node, isid) = match who.letter {
            'A' => ("a", 1),
            'B' => ("b", 2),
            'C' => ("c", 3),
            'D' => ("a", 4),
            _ => ("e", 1),
        };
        self.lab.port(node, isid, who.second)
    }

    async fn ensure_logged_in(&mut self, who: PortId) -> Result<(), Stop> {
        if !self.ports.contains_key(&who) {
            let mut port = self.new_port(who)?;
            port.open().await.map_err(|error| Stop::Failed(format!("{who} cannot log in: {error}")))?;
            self.ports.insert(who, port);
        }
        Ok(())
    }

    fn port(&mut self, who: PortId) -> Result<&mut Port, Stop> {
        self.ports
            .get_mut(&who)
            .ok_or_else(|| Stop::Failed("internal error in the suite: no such port".into()))
    }

    async fn step(&mut self, step: &Step) -> Result<(), Stop> {
        match &step.act {
            Action::By(who, verb) => self.port_step(*who, verb, &step.expect).await,
            Action::Keys(expected) => {
                let (_, found) = self.lab.keys().await?;
                check(*expected == found, || {
                    format!("READ KEYS shows {} instead of {}", words::keys(&found), words::keys(expected))
                })
            }
            Action::Holder(expected) => {
                let found = self.lab.reservation().await?;
                check(*expected == found, || {
                    let (found, expected) = (words::reservation(found), words::reservation(*expected));
                    format!("READ RESERVATION shows {found} instead of {expected}")
                })
            }
            Action::Status(expected) => self.status(expected).await,
            Action::Persists(expected) => {
                let data = self.lab.read(wire::REPORT_CAPABILITIES).await?;
                let found = wire::capabilities(&data).map_err(Stop::Failed)?.persist_active;
                check(*expected == found, || {
                    let (found, expected) = (u8::from(found), u8::from(*expected));
                    format!("REPORT CAPABILITIES shows PTPL_A {found} instead of {expected}")
                })
            }
            Action::Mark => {
                self.mark = self.lab.keys().await?.0;
                Ok(())
            }
            Action::Generation(by) => {
                let (found, _) = self.lab.keys().await?;
                let grown = found.wrapping_sub(self.mark);
                check(grown == *by, || {
                    format!("PRGENERATION went from {} to {found} instead of growing by {by}", self.mark)
                })
            }
            Action::Restart => {
                self.ports.values_mut().for_each(Port::disconnect);
                self.lab.restart().await
            }
        }
    }

    async fn port_step(&mut self, who: PortId, verb: &PortAction, expect: &[Expect]) -> Result<(), Stop> {
        let block_length = self.lab.facts.block_length;
        let command = match verb {
            PortAction::Out { action, key, action_key, scope_type, options } => {
                let ports = self.transport_ids(&options.ports)?;
                let flags = ListFlags { aptpl: options.aptpl, all_target_ports: options.all };
                let mut list = wire::basic_list(*key, *action_key, flags, ports.as_deref());
                list.resize(options.len.unwrap_or(list.len()), 0);
                Command::reserve_out(*action, *scope_type, list)
            }
            PortAction::Move { key, action_key, to, options } => {
                self.register_and_move(*key, *action_key, *to, options).await?
            }
            PortAction::In(action) => Command::reserve_in(*action, 8192),
            PortAction::Plain(plain) if plain.len == 0 => Command::new(wire::pad(plain.cdb), Transfer::None),
            PortAction::Plain(plain) => Command::new(wire::pad(plain.cdb), Transfer::In(plain.len)),
            PortAction::Read => read(block_length),
            PortAction::Write(byte) => {
                let data = Bytes::from(vec![*byte; block_length as usize]);
                Command::new(wire::pad([0x2a, 0, 0, 0, 0, 0, 0, 0, 1, 0]), Transfer::Out(data))
            }
            PortAction::Block(byte) => return self.block(who, *byte).await,
            PortAction::Attention(_) | PortAction::NoAttention => return self.attention(who, verb).await,
            PortAction::Login | PortAction::Logout | PortAction::Disconnect => {
                return self.session(who, verb).await;
            }
            PortAction::Reset(reset) => return self.reset(who, verb, *reset).await,
        };
        let port = self.port(who)?;
        let answer = if expect.iter().any(|one| matches!(one, Expect::Attention(_))) {
            port.once(&command).await
        } else {
            port.send(&command).await
        };
        // Report "not supported" if a standby port rejects a write. Such a port must support reservations,
        // but need not support writes (SPC-4 §5.15.2.4.4).
        if let (PortAction::Write(_), Answer::Check(SenseKey::NotReady, Asc::TARGET_PORT_IN_STANDBY_STATE)) =
            (verb, &answer)
        {
            return Err(declined(verb, &answer));
        }
        check_response(verb, &answer, expect)
    }

    /// The TransportIDs for SPEC_I_PT. The ports need not be logged in.
    fn transport_ids(&self, ports: &Ports) -> Result<Option<Vec<Vec<u8>>>, Stop> {
        let all = match ports {
            Ports::None => return Ok(None),
            Ports::Of(all) => all.clone(),
            Ports::Truncated => vec![PortId { letter: 'B', second: false }],
        };
        let id = |who: &PortId| Ok(self.new_port(*who)?.transport_id());
        let mut ids = all.iter().map(id).collect::<Result<Vec<_>, Stop>>()?;
        if *ports == Ports::Truncated {
            // Leave the ID four bytes shorter than its length field says.
            ids.iter_mut().for_each(|id| id.truncate(id.len().saturating_sub(4)));
        }
        Ok(Some(ids))
    }

    async fn register_and_move(
        &mut self,
        key: u64,
        action_key: u64,
        to: PortId,
        options: &Options,
    ) -> Result<Command, Stop> {
        let id = self.new_port(to)?.transport_id();
        let target_port = match options.port {
            Some(port) => port,
            None => self.target_port().await?,
        };
        let list = wire::move_list(key, action_key, options.unregister, options.aptpl, target_port, &id);
        Ok(Command::reserve_out(wire::REGISTER_AND_MOVE, 0, list))
    }

    /// The first portal's RELATIVE TARGET PORT IDENTIFIER, taken from a registration made through it.
    /// Defaults to 1.
    async fn target_port(&mut self) -> Result<u16, Stop> {
        let first: Vec<String> =
            self.ports.iter().filter(|(who, _)| !who.second).map(|(_, port)| port.text()).collect();
        let found = match self.lab.full_status().await {
            Ok(found) => found,
            Err(Stop::NotSupported(_)) => return Ok(1),
            Err(stop) => return Err(stop),
        };
        Ok(found.iter().find(|one| first.contains(&one.port)).map_or(1, |one| one.target_port))
    }

    async fn status(&mut self, expected: &[Listed]) -> Result<(), Stop> {
        let found = self.lab.full_status().await?;
        let kind = self.lab.reservation().await?.map(|(_, kind)| kind);
        let mut missing = found.clone();
        for listed in expected {
            let port = self.new_port(listed.who)?.text();
            let fits = |one: &wire::Registration| {
                one.port == port
                    && one.key == listed.key
                    && one.holds == kind.filter(|_| listed.holds)
                    && (listed.all || !one.all_target_ports)
            };
            match missing.iter().position(fits) {
                // An ALL_TG_PT registration may be listed once, or once per target port with ALL_TG_PT clear
                // (SPC-4 §6.15.5). Accept both forms.
                Some(_) if listed.all => missing.retain(|one| !fits(one)),
                Some(at) => drop(missing.remove(at)),
                None => {
                    let what = if listed.holds { " as a holder" } else { "" };
                    return Err(Stop::Failed(format!(
                        "READ FULL STATUS does not show {} ({port}) with {}{what}; it shows {}",
                        listed.who,
                        words::key(listed.key),
                        words::registrations(&found)
                    )));
                }
            }
        }
        check(missing.is_empty(), || {
            format!("READ FULL STATUS should not show {}", words::registrations(&missing))
        })
    }

    async fn block(&mut self, who: PortId, byte: u8) -> Result<(), Stop> {
        let command = read(self.lab.facts.block_length);
        match self.port(who)?.send(&command).await {
            Answer::Good(data) => data.iter().find(|found| **found != byte).map_or(Ok(()), |found| {
                Err(Stop::Failed(format!("{who} read {found:02x}h from block 0 instead of {byte:02x}h")))
            }),
            other => Err(Stop::Failed(format!("{who} cannot read block 0: {other}"))),
        }
    }

    async fn attention(&mut self, who: PortId, verb: &PortAction) -> Result<(), Stop> {
        let port = self.port(who)?;
        port.drain_attentions().await;
        let seen = std::mem::take(&mut port.attentions);
        match verb {
            PortAction::Attention(expected) => check(seen.contains(expected), || {
                format!("{who} got {} instead of {expected:?}", words::attentions(&seen))
            }),
            _ => {
                let about = seen.iter().any(|asc| RESERVATION_ATTENTIONS.contains(asc));
                check(!about, || {
                    format!("{who} got {}, but should get none about reservations", words::attentions(&seen))
                })
            }
        }
    }

    async fn session(&mut self, who: PortId, verb: &PortAction) -> Result<(), Stop> {
        let port = self.port(who)?;
        match verb {
            PortAction::Login => {
                port.log_in().await.map_err(|error| Stop::Failed(format!("the login failed: {error}")))
            }
            PortAction::Logout => {
                port.log_out().await.map_err(|error| Stop::Failed(format!("the logout failed: {error}")))
            }
            _ => {
                port.disconnect();
                Ok(())
            }
        }
    }

    async fn reset(
        &mut self,
        who: PortId,
        verb: &PortAction,
        function: TaskManagementFunction,
    ) -> Result<(), Stop> {
        let is_cold = function == TaskManagementFunction::TargetColdReset;
        match self.port(who)?.manage(function).await {
            Ok(TaskManagementResult::FunctionComplete) => {}
            Ok(
                result @ (TaskManagementResult::NotSupported
                | TaskManagementResult::AuthorizationFailed
                | TaskManagementResult::Rejected),
            ) => {
                return Err(declined(verb, &words::response(result)));
            }
            Ok(result) => {
                return Err(Stop::Failed(format!("the target answered {}", words::response(result))));
            }
            // A cold reset may end the session before its response arrives (RFC 7143 §11.5.1).
            Err(Error::Lost { .. }) if is_cold => {}
            Err(error) => return Err(Stop::Failed(error.to_string())),
        }
        if is_cold {
            self.ports.values_mut().for_each(Port::disconnect);
        }
        Ok(())
    }
}

/// READ(10) of block 0.
fn read(block_length: u32) -> Command {
    Command::new(wire::pad([0x28, 0, 0, 0, 0, 0, 0, 0, 1, 0]), Transfer::In(block_length))
}

/// Checks a response against the expected results.
fn check_response(verb: &PortAction, answer: &Answer, expect: &[Expect]) -> Result<(), Stop> {
    let fits = |one: &Expect| match (one, answer) {
        (Expect::Good, Answer::Good(_)) | (Expect::Conflict, Answer::Conflict) => true,
        (Expect::Illegal(code), Answer::Check(SenseKey::IllegalRequest, asc)) => code == asc,
        (Expect::Attention(code), Answer::Check(SenseKey::UnitAttention, asc)) => code == asc,
        (Expect::Refused, Answer::Conflict | Answer::Check(..)) => true,
        _ => false,
    };
    if expect.iter().any(fits) {
        return Ok(());
    }
    if answer.is_unsupported() {
        return Err(declined(verb, answer));
    }
    Err(Stop::Failed(answer.instead_of(&describe::expected(expect))))
}

/// Names only the command, so that the report can merge the cases that one missing feature stops.
fn declined(verb: &PortAction, answer: &dyn std::fmt::Display) -> Stop {
    Stop::NotSupported(format!("{}: {answer}", describe::command(verb).unwrap_or_default()))
}
