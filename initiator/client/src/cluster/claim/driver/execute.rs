//! Runs one command of the claim's state machine on the LUN.

use std::sync::Arc;

use lunkeep_common::pdu::task_management::{TaskManagementFunction, TaskManagementResult};
use lunkeep_common::scsi::Asc;
use tokio::time::sleep;

use super::metadata::Metadata;
use super::registrations::{self, LastRead};
use super::wire::{self, RecordPlace};
use crate::block::{BlockDevice as _, Event, Lun, Roaming};
use crate::cluster::claim::{Answer, Command, RecordSite};
use crate::iscsi::commands::TestUnitReady;
use crate::iscsi::engine::Error;
use crate::limits::CLAIM_SILENCE;

/// The context for executing one command.
pub(super) struct Run {
    pub(super) lun: Lun,
    /// The LUN's paths, and the relative target port through which the command must be sent.
    pub(super) path: (Roaming, Option<u16>),
    pub(super) metadata: Arc<Metadata>,
    pub(super) last_read: LastRead,
    pub(super) site: RecordSite,
    /// The claim is held and not suspended.
    pub(super) owned: bool,
    /// The claim is being revalidated.
    pub(super) verifying: bool,
}

impl Run {
    /// Executes `command` and returns its result. Returns `None` if the claim is being revalidated and the
    /// LUN's content turns out to have been replaced.
    pub(super) async fn execute(&self, command: &Command) -> Option<Answer> {
        let result = if *command == Command::LogicalUnitReset {
            self.reset_unit().await.map(Some)
        } else {
            tokio::select! {
                result = self.send(command) => result,
                () = reset(&self.lun) => {
                    self.lun.renew();
                    Ok(Some(Answer::Unknown))
                }
            }
        };
        result.unwrap_or_else(|error| match error {
            // A removed LUN cannot report a unit attention, so synthesize one to suspend the claim.
            Error::Command { error, .. } if self.owned && error.is_absence() => {
                Some(Answer::Attention(Asc::REPORTED_LUNS_CHANGED))
            }
            Error::Command { error, .. } => Some(wire::refusal(command, &error)),
            error => Some(failed(&self.lun, &error)),
        })
    }

    async fn reset_unit(&self) -> Result<Answer, Error> {
        Ok(match self.lun.manage(TaskManagementFunction::LogicalUnitReset).await? {
            TaskManagementResult::FunctionComplete => Answer::Good,
            TaskManagementResult::NotSupported => Answer::NotSupported,
            result => Answer::Failed(format!("LOGICAL UNIT RESET failed: {result}")),
        })
    }

    async fn send(&self, command: &Command) -> Result<Option<Answer>, Error> {
        Ok(Some(match command {
            Command::ReadFullStatus => {
                // Read the registrations first, and then check whether the LUN's content was replaced. If it
                // is replaced after the check, a new unit attention reports that.
                let status = registrations::read(&self.lun).await?;
                self.last_read.set(status.clone());
                if self.verifying && self.metadata.content_replaced().await? {
                    return Ok(None);
                }
                Answer::Status(status)
            }
            Command::ReadRecord => self.metadata.read_record(self.site).await?,
            // A flush under a granted claim could consume the error that reports the loss of the user's writes.
            Command::WriteRecord { new, .. } => self.metadata.write_record(new, !self.owned).await?,
            _ => match wire::request(command, RecordPlace { lba: 0, block_len: 0, force_unit_access: false })
            {
                Ok(Some(request)) => {
                    let (paths, port) = &self.path;
                    wire::answer(command, paths.execute(*port, "a claim command", request).await?)
                }
                Ok(None) => Answer::NotSupported,
                Err(error) => Answer::Failed(error.to_string()),
            },
        }))
    }
}

/// Waits until the LUN is reset or another node clears our commands. Outstanding commands may then never get
/// a status (TAS = 0 on most devices). This happens when nodes start sharing a LUN simultaneously, because
/// the first node resets the LUN.
async fn reset(lun: &Lun) {
    // Watch the LUN's events in addition to polling: a unit attention is reported only once, and a heartbeat
    // may consume it.
    let mut events = lun.events();
    let is_reset = |asc: Asc| matches!(asc.code, 0x29 | 0x2f);
    loop {
        sleep(CLAIM_SILENCE).await;
        let polled = lun.run(&TestUnitReady).await;
        let mut reported = std::iter::from_fn(|| events.try_recv().ok());
        if matches!(polled, Err(Error::Command { error, .. }) if error.unit_attention().is_some_and(is_reset))
            || reported.any(|event| matches!(event, Event::UnitAttention { asc } if is_reset(asc)))
        {
            return;
        }
    }
}

/// Maps an error to the state machine's input. A command that got no status has an unknown outcome, and is
/// certain to have terminated only after the next login.
fn failed(lun: &Lun, error: &Error) -> Answer {
    match error {
        Error::Lost { .. } => Answer::Unknown,
        // Force a new login to make sure that the command has terminated. Another node's LUN reset may have
        // aborted it without returning a status.
        Error::Task { .. } => {
            lun.renew();
            Answer::Unknown
        }
        error => Answer::Failed(error.to_string()),
    }
}
