//! Encodes a claim's commands as SCSI, and interprets their completions.

use lunkeep_common::claim_format::{ClaimKey, KeyKind};
use lunkeep_common::scsi::cdb::{Cdb, CompareAndWrite};
use lunkeep_common::scsi::persistent::{BasicList, Key};
use lunkeep_common::scsi::{Asc, SenseKey, Status};

use crate::cluster::claim::{Answer, Command, Registrations};
use crate::iscsi::commands::{
    CommandError, Completion, Operation, PersistentReadFullStatus, PersistentReportCapabilities,
    PersistentReserveOut, Read, Request, SynchronizeCache, TestUnitReady, Transfer,
};

const NO_ROOM: &str = "the target has no room for another registration. If the nodes that share the LUN are certainly \
    dead, run `lunkeep-initiator claim --force` with the state directory of a node that is still registered to clear all registrations";

/// LIO gives this error if it cannot write its file for APTPL (`core_scsi3_update_and_write_aptpl`). It has made the
/// registration nevertheless, which the failed attempt removes. Without APTPL, a restart would lift the fence.
const NO_APTPL: &str = "The target probably cannot store its reservations (APTPL). If it is Linux's LIO, run \
    `mkdir -p $(cat /sys/kernel/config/target/dbroot)/pr` on its host";

/// Where the claim record is.
#[derive(Clone, Copy, Debug)]
pub struct RecordPlace {
    /// The record's LBA.
    pub lba: u64,
    /// Block size in bytes.
    pub block_len: u32,
    /// The device supports FUA (DPOFUA). Otherwise [`Command::Flush`] must follow [`Command::WriteRecord`].
    pub force_unit_access: bool,
}

/// Encodes a command. Returns `None` for LOGICAL UNIT RESET, which is a task management function.
///
/// # Errors
/// Fails if a value does not fit its CDB field.
pub fn request(command: &Command, record: RecordPlace) -> Result<Option<Request>, CommandError> {
    let RecordPlace { lba, block_len, force_unit_access } = record;
    let read = Read { lba, blocks: 1, block_len, force_unit_access };
    match command {
        Command::TestUnitReady => TestUnitReady.request(),
        Command::ReportCapabilities => PersistentReportCapabilities.request(),
        Command::ReadFullStatus => PersistentReadFullStatus.request(),
        Command::ReadRecord => read.request(),
        Command::WriteRecord { expected, new } => {
            let fields = CompareAndWrite { lba, blocks: 1, force_unit_access, disable_page_out: false };
            let data = [expected.as_slice(), new].concat();
            Ok(Request::new(Cdb::CompareAndWrite(fields).encode()?, Transfer::Out(data.into())))
        }
        Command::Flush => SynchronizeCache.request(),
        Command::LogicalUnitReset => return Ok(None),
        Command::RegisterAndIgnore { .. }
        | Command::ChangeKey { .. }
        | Command::Reserve { .. }
        | Command::PreemptAndAbort { .. }
        | Command::Preempt { .. }
        | Command::ReplaceLost { .. } => match reserve_out(command) {
            Some(out) => out.request(),
            None => return Ok(None),
        },
    }
    .map(Some)
}

fn list(key: Key, service_action_key: Key) -> BasicList {
    BasicList { key, service_action_key, activate_persist: true, ..BasicList::default() }
}

fn reserve_out(command: &Command) -> Option<PersistentReserveOut> {
    // APTPL applies only to registering service actions.
    let plain = |key, victim| BasicList { activate_persist: false, ..list(key, victim) };
    Some(match command {
        Command::RegisterAndIgnore { key } => {
            PersistentReserveOut::RegisterAndIgnoreExistingKey(list(Key(0), *key))
        }
        Command::ChangeKey { own, new } => PersistentReserveOut::Register(list(*own, *new)),
        Command::Reserve { own, kind } => PersistentReserveOut::Reserve(plain(*own, Key(0)), *kind),
        Command::PreemptAndAbort { own, victim, kind } => {
            PersistentReserveOut::PreemptAndAbort(plain(*own, *victim), *kind)
        }
        Command::Preempt { own, victim, kind } => PersistentReserveOut::Preempt(plain(*own, *victim), *kind),
        Command::ReplaceLost { key, kind } => {
            PersistentReserveOut::ReplaceLostReservation(list(Key(0), *key), *kind)
        }
        Command::TestUnitReady
        | Command::ReportCapabilities
        | Command::ReadFullStatus
        | Command::LogicalUnitReset
        | Command::ReadRecord
        | Command::WriteRecord { .. }
        | Command::Flush => return None,
    })
}

/// Interprets a completion of `command`.
#[must_use]
pub fn answer(command: &Command, completion: Completion) -> Answer {
    let result = match command {
        Command::ReportCapabilities => {
            PersistentReportCapabilities.finish(completion).map(Answer::Capabilities)
        }
        Command::ReadFullStatus => {
            let status = PersistentReadFullStatus.finish(completion);
            status.map(|status| Answer::Status(Registrations::Each(status)))
        }
        Command::ReadRecord if completion.status == Status::Good => {
            return Answer::Block(completion.data.to_vec());
        }
        _ => TestUnitReady.finish(completion).map(|()| Answer::Good),
    };
    result.unwrap_or_else(|error| refusal(command, &error))
}

fn is_capability_check(command: &Command) -> bool {
    match command {
        Command::PreemptAndAbort { victim, .. } => {
            ClaimKey::of(*victim).is_some_and(|key| key.kind == KeyKind::Probe)
        }
        _ => matches!(command, Command::ReportCapabilities),
    }
}

/// Whether the target would give the same error again.
fn is_permanent(error: &CommandError) -> bool {
    match error {
        CommandError::Status { sense: Some(sense), .. } => {
            sense.key == SenseKey::IllegalRequest && !error.is_absence()
        }
        _ => matches!(error, CommandError::Short { .. } | CommandError::Unreadable { .. }),
    }
}

/// Interprets an error of `command`.
#[must_use]
pub fn refusal(command: &Command, error: &CommandError) -> Answer {
    if let CommandError::Status { sense: Some(sense), .. } = error
        && sense.is_attention_or_deferred()
    {
        return Answer::Attention(sense.asc);
    }
    if error.is_conflict() {
        return Answer::Conflict;
    }
    if let CommandError::Status { sense: Some(sense), .. } = error {
        if sense.asc == Asc::PERSISTENT_RESERVATION_INFORMATION_LOST {
            return Answer::InformationLost;
        }
        if sense.key == SenseKey::Miscompare {
            return Answer::Miscompare;
        }
        if sense.asc == Asc::INSUFFICIENT_REGISTRATION_RESOURCES {
            return Answer::Failed(NO_ROOM.into());
        }
    }
    if error.is_not_supported() || is_capability_check(command) && is_permanent(error) {
        return Answer::NotSupported;
    }
    let name = reserve_out(command).map_or("a claim command", |out| out.name());
    Answer::Failed(match error {
        CommandError::Status { status, sense, .. } => {
            let why = sense.as_ref().map_or_else(String::new, |sense| format!(": {sense}"));
            let is_unsaved = matches!(command, Command::RegisterAndIgnore { .. })
                && sense.as_ref().is_some_and(|sense| sense.asc == Asc::COMMUNICATION_FAILURE);
            let advice = if is_unsaved { format!(". {NO_APTPL}") } else { String::new() };
            format!("{name} ended with {status}{why}{advice}")
        }
        other => other.to_string(),
    })
}
