//! Tests every command against every reservation type, from every role.
//!
//! A cell first sends its command without a reservation, to learn whether and how the device supports it.
//! Port A then reserves and the command is sent again. It must end the same way or with RESERVATION CONFLICT,
//! as the table requires.

mod table;

use bytes::Bytes;
use lunkeep_common::scsi::opcode_table::{Lookup, lookup};

use super::case::{Body, Case, Need, Stop};
use super::lab::Lab;
use super::port::{Answer, Command, Port, out};
use super::wire::{self, ListFlags};
use crate::iscsi::commands::Transfer;
use table::{Data, ROWS, Row, Rule};

/// Keys of the holder and of the registrant.
const HOLDER_KEY: u64 = 0x1032_5476_98ba_dc0a;
const REGISTRANT_KEY: u64 = 0x1032_5476_98ba_dc0b;

/// The sender's relation to the reservation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Role {
    /// The sender made the reservation.
    Holder,
    /// The sender is registered. With an all registrants type, that makes it a holder too.
    Registrant,
    /// The sender is not registered.
    Unregistered,
}

/// The required outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Expected {
    Passes,
    Conflicts,
    Either,
}

/// One cell of the test matrix: a command, a reservation type and the sender's role.
#[derive(Clone, Copy, Debug)]
pub(super) struct Cell {
    row: &'static Row,
    kind: u8,
    role: Role,
}

impl Cell {
    /// The outcome that the standard requires, given the device's ALLOW COMMANDS field, if any.
    fn expected(&self, allow_commands: Option<u8>) -> Expected {
        let column = match (self.kind, self.role) {
            (_, Role::Holder) | (7 | 8, Role::Registrant) => return Expected::Passes,
            (1, _) => self.row.write_exclusive,
            (3, _) => self.row.exclusive_access,
            (_, Role::Registrant) => self.row.registrant,
            (5 | 7, Role::Unregistered) => self.row.write_exclusive_unregistered,
            (_, Role::Unregistered) => self.row.exclusive_access_unregistered,
        };
        match column {
            Rule::Allowed => Expected::Passes,
            Rule::Conflict => Expected::Conflicts,
            Rule::IfRegistered if self.role == Role::Registrant => Expected::Passes,
            Rule::IfRegistered => Expected::Conflicts,
            // SPC-4 table 208. Either outcome is valid if ALLOW COMMANDS is 000b or REPORT CAPABILITIES is
            // unsupported.
            Rule::AsDeclared => match allow_commands {
                Some(2) => Expected::Conflicts,
                Some(3..=5) => Expected::Passes,
                _ => Expected::Either,
            },
            Rule::ReadyAsDeclared => match allow_commands {
                Some(1..=5) => Expected::Passes,
                _ => Expected::Either,
            },
            Rule::ConflictUnlessDeclared if allow_commands == Some(5) => Expected::Passes,
            Rule::ConflictUnlessDeclared => Expected::Conflicts,
            Rule::CopyResultsAsDeclared => match allow_commands {
                Some(2 | 3) => Expected::Conflicts,
                Some(4) => Expected::Passes,
                _ => Expected::Either,
            },
        }
    }

    fn case(self) -> Case {
        let role = match self.role {
            Role::Holder => "holder",
            Role::Registrant => "registrant",
            Role::Unregistered => "stranger",
        };
        let verb = match self.expected(None) {
            Expected::Passes => "passes",
            Expected::Conflicts => "conflicts with",
            Expected::Either => "passes, or conflicts with, as ALLOW COMMANDS declares,",
        };
        let name = self.row.title();
        let mut needs = vec![Need::Type(self.kind)];
        needs.extend(self.row.need);
        Case {
            name: format!("matrix/{name}/type-{}/{role}", self.kind),
            clause: self.row.clause,
            requirement: format!("{name} of a {role} {verb} a reservation of type {}.", self.kind),
            needs,
            body: Body::Matrix(self),
        }
    }
}

impl Row {
    /// The command's standard name, taken from the common opcode table if it is listed there.
    fn title(&self) -> String {
        match lookup(self.cdb[0], self.cdb[1] & 0x1f) {
            Lookup::Found(info) => format!("{}{}", info.name, self.form),
            _ => format!("{}{}", self.name, self.form),
        }
    }
}

/// Returns a test case for each applicable cell of the matrix.
pub(super) fn cases() -> Vec<Case> {
    let mut all = Vec::new();
    for row in ROWS {
        for kind in wire::TYPES {
            for role in [Role::Holder, Role::Registrant, Role::Unregistered] {
                let cell = Cell { row, kind, role };
                if !row.refused_only || cell.expected(None) == Expected::Conflicts {
                    all.push(cell.case());
                }
            }
        }
    }
    all
}

/// Runs the test case for one cell of the matrix.
pub(super) async fn run(lab: &mut Lab, cell: Cell) -> Result<(), Stop> {
    let block_length = lab.facts.block_length;
    let command = cell.row.command(block_length, cell);
    let expected = cell.expected(lab.facts.capabilities.as_ref().map(|caps| caps.allow_commands));
    let mut holder = lab.open_port("a", 1).await?;
    let mut other = if cell.role == Role::Holder { None } else { Some(lab.open_port("b", 2).await?) };
    let result = check_cell((cell, expected), &command, &mut holder, other.as_mut()).await;
    if cell.row.stops {
        // Restart the unit in case the command stopped it. The reservation holder is always allowed to do so.
        drop(holder.send(&start()).await);
    }
    for mut port in [holder].into_iter().chain(other) {
        drop(port.log_out().await);
    }
    result
}

async fn check_cell(
    (cell, expected): (Cell, Expected),
    command: &Command,
    holder: &mut Port,
    mut other: Option<&mut Port>,
) -> Result<(), Stop> {
    let before = if cell.row.probe {
        let sender = other.as_deref_mut().unwrap_or(holder);
        let answer = sender.send(command).await;
        if cell.row.stops {
            drop(sender.send(&start()).await);
        }
        if answer.is_unsupported() {
            return Err(Stop::NotSupported(format!("without a reservation: {answer}")));
        }
        answer
    } else {
        Answer::Good(Bytes::new())
    };
    holder.good("REGISTER", register(HOLDER_KEY)).await?;
    if cell.role == Role::Registrant
        && let Some(other) = &mut other
    {
        other.good("REGISTER", register(REGISTRANT_KEY)).await?;
    }
    holder.good("RESERVE", out(wire::RESERVE, cell.kind, HOLDER_KEY, 0)).await?;
    let answer = other.unwrap_or(holder).send(command).await;
    match (expected, &answer) {
        (Expected::Conflicts | Expected::Either, Answer::Conflict) => Ok(()),
        (Expected::Passes | Expected::Either, _) if same(&before, &answer) => Ok(()),
        (Expected::Conflicts, _) if cell.row.probe || !answer.is_unsupported() => {
            Err(Stop::Failed(answer.instead_of(&Answer::Conflict)))
        }
        (_, _) if cell.row.probe || !answer.is_unsupported() => {
            Err(Stop::Failed(format!("{}, its answer without a reservation", answer.instead_of(&before))))
        }
        _ => Err(Stop::NotSupported(answer.to_string())),
    }
}

/// Whether two responses have the same status and sense. Data is ignored, since log pages change.
fn same(before: &Answer, after: &Answer) -> bool {
    match (before, after) {
        (Answer::Good(_), Answer::Good(_)) => true,
        (Answer::Check(key, code), Answer::Check(key_now, code_now)) => (key, code) == (key_now, code_now),
        (Answer::Status(before), Answer::Status(after)) => before == after,
        _ => false,
    }
}

fn register(key: u64) -> Command {
    out(wire::REGISTER, 0, 0, key)
}

/// START STOP UNIT with START.
fn start() -> Command {
    Command::new(wire::pad([0x1b, 0, 0, 0, 1, 0]), Transfer::None)
}

impl Row {
    fn command(&self, block_length: u32, cell: Cell) -> Command {
        let mut cdb = self.cdb;
        if cdb[0] == 0x5f {
            cdb[2] = cell.kind;
        }
        let zeros = |len: u32| Transfer::Out(Bytes::from(vec![0; len as usize]));
        let own = match cell.role {
            Role::Holder => HOLDER_KEY,
            Role::Registrant => REGISTRANT_KEY,
            Role::Unregistered => 0,
        };
        let transfer = match self.data {
            Data::None => Transfer::None,
            Data::In(len) => Transfer::In(len),
            Data::InBlocks(count) => Transfer::In(count * block_length),
            Data::Out(bytes) => Transfer::Out(Bytes::from_static(bytes)),
            Data::OutBlocks(count) => zeros(count * block_length),
            Data::List { action_key } => {
                Transfer::Out(wire::basic_list(own, action_key, ListFlags::default(), None).into())
            }
            Data::ListOfNewKey => {
                // Pass the sender's current key and a new key, so that the parameter list is valid for every
                // sender.
                Transfer::Out(wire::basic_list(own, REGISTRANT_KEY ^ 0xf0, ListFlags::default(), None).into())
            }
        };
        Command::new(cdb, transfer)
    }
}

#[cfg(test)]
mod tests {
    use lunkeep_common::scsi::opcode_table::TABLE;

    use super::*;

    #[test]
    fn matrix_covers_opcode_table() {
        for info in TABLE {
            let found = ROWS.iter().any(|row| {
                row.cdb[0] == info.opcode
                    && info.service_action.is_none_or(|action| row.cdb[1] & 0x1f == action)
            });
            // Exempt REGISTER AND MOVE and REPLACE LOST RESERVATION, which have their own scripted cases.
            let handover = info.opcode == 0x5f && matches!(info.service_action, Some(0x07 | 0x08));
            // Exempt the copy status queries: without a preceding copy, they fail just like unsupported
            // commands.
            let copy_status = info.opcode == 0x84 && matches!(info.service_action, Some(0x00 | 0x04 | 0x07));
            let elsewhere = handover || copy_status;
            assert!(found || elsewhere, "{} has no row in the matrix", info.name);
        }
    }

    #[test]
    fn matrix_rules_are_consistent() {
        for row in ROWS {
            for kind in wire::TYPES {
                assert_eq!(Cell { row, kind, role: Role::Holder }.expected(None), Expected::Passes);
            }
            for (mild, strict) in [(1, 3), (5, 6), (7, 8)] {
                for role in [Role::Registrant, Role::Unregistered] {
                    let expected = |kind| Cell { row, kind, role }.expected(Some(3));
                    assert!(
                        expected(mild) == Expected::Passes || expected(strict) == Expected::Conflicts,
                        "{} {role:?}",
                        row.name
                    );
                }
            }
        }
    }

    #[test]
    fn expected_outcome_follows_allow_commands_field() {
        use Expected::{Conflicts, Either, Passes};
        for (name, kind, expected) in [
            ("MODE SENSE(6)", 1, [Either, Either, Either, Conflicts, Passes, Passes, Passes]),
            ("MODE SENSE(6)", 3, [Conflicts; 7]),
            ("READ BUFFER", 6, [Conflicts; 7]),
            ("TEST UNIT READY", 3, [Either, Either, Passes, Passes, Passes, Passes, Passes]),
            (
                "RECEIVE COPY OPERATING PARAMETERS",
                6,
                [Either, Either, Either, Conflicts, Conflicts, Passes, Either],
            ),
            (
                "REPORT SUPPORTED OPERATION CODES",
                3,
                [Conflicts, Conflicts, Conflicts, Conflicts, Conflicts, Conflicts, Passes],
            ),
        ] {
            let row = ROWS.iter().find(|row| row.name == name).unwrap();
            let cell = Cell { row, kind, role: Role::Unregistered };
            let found = [None, Some(0), Some(1), Some(2), Some(3), Some(4), Some(5)]
                .map(|declared| cell.expected(declared));
            assert_eq!(found, expected, "{name}, type {kind}");
        }
    }
}
