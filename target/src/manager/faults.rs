//! Fault injection for testing. It must be enabled at startup, so that a mistyped command cannot break a
//! production server.

use std::time::Duration;

use lunkeep_common::scsi::{Asc, Sense, SenseKey, Status};

use super::inventory::Named;
use super::model;
use super::refusal::ApiError;
use super::requests::iscsi_name;
use super::state::Manager;
use crate::device::Completion;
use crate::server::FaultError;
use crate::server::faults::{Fault, FaultEffect, FaultOperation, FaultStatus};
use crate::settings::spec::LunAddress;

/// Injectable statuses that have no sense data.
const STATUSES: [(&str, Status); 3] = [
    ("busy", Status::Busy),
    ("task-set-full", Status::TaskSetFull),
    ("reservation-conflict", Status::ReservationConflict),
];

impl Manager {
    fn faults_allowed(&self) -> Result<(), ApiError> {
        if self.configuration.active().faults {
            return Ok(());
        }
        Err(ApiError::conflict(
            "fault injection is disabled: start `serve` with --allow-faults, or set `faults = true` in its configuration",
        ))
    }

    pub(crate) async fn faults(&self, _: model::Nothing) -> Result<model::Faults, ApiError> {
        let faults = self.server.faults().iter().map(describe).collect();
        Ok(model::Faults { allowed: self.configuration.active().faults, faults })
    }

    pub(crate) async fn add_fault(&self, asked: model::AddFault) -> Result<model::Fault, ApiError> {
        self.faults_allowed()?;
        let lun = asked.lun.as_deref().map(|lun| self.inventory.named(lun)).transpose()?;
        let fault = Fault {
            effect: effect(&asked)?,
            lun: lun.map(|Named { target, number, .. }| (target, number)),
            initiator: asked.initiator.as_deref().map(iscsi_name).transpose()?,
            operation: asked.operation.as_deref().map(operation).transpose()?,
            after: asked.after.unwrap_or(0),
            times: asked.times,
            lasts: asked.seconds.map(Duration::from_secs),
        };
        let number = self.server.add_fault(fault)?;
        let all = self.server.faults();
        let added = all.iter().find(|fault| fault.number == number).map(describe);
        added.ok_or_else(|| ApiError::conflict("it was removed immediately"))
    }

    /// Removes one fault, or all of them.
    pub(crate) async fn remove_faults(
        &self,
        asked: model::RemoveFaults,
    ) -> Result<model::FaultsRemoved, ApiError> {
        let removed = self.server.remove_faults(asked.fault);
        match asked.fault {
            Some(number) if removed == 0 => Err(ApiError::absent(format!("there is no fault {number}"))),
            _ => Ok(model::FaultsRemoved { removed }),
        }
    }

    pub(crate) async fn force_attention(
        &self,
        asked: model::ForceAttention,
    ) -> Result<model::SessionsHit, ApiError> {
        self.faults_allowed()?;
        let Named { target, number, .. } = self.inventory.named(&asked.lun)?;
        let initiator = asked.initiator.as_deref().map(iscsi_name).transpose()?;
        let [code, qualifier] = hexadecimal(&asked.code).ok_or_else(|| {
            ApiError::malformed(format!("invalid ASC/ASCQ {:?}: expected a value such as 29/00", asked.code))
        })?;
        let asc = Asc { code, qualifier };
        let sessions = self.server.force_attention(&(target, number), initiator.as_ref(), asc)?;
        Ok(model::SessionsHit { sessions })
    }

    pub(crate) async fn disconnect(
        &self,
        asked: model::WhichSessions,
    ) -> Result<model::SessionsHit, ApiError> {
        self.faults_allowed()?;
        let which = self.inventory.which(asked.session, asked.target.as_deref())?;
        Ok(model::SessionsHit { sessions: self.server.disconnect(&which) })
    }

    pub(crate) async fn freeze(&self, asked: model::FreezeSessions) -> Result<model::SessionsHit, ApiError> {
        self.faults_allowed()?;
        let which = self.inventory.which(asked.session, asked.target.as_deref())?;
        let time = Duration::from_secs(asked.seconds);
        Ok(model::SessionsHit { sessions: self.server.freeze(&which, time) })
    }

    /// Simulates a power loss.
    pub(crate) async fn power_cycle(&self, asked: model::PowerCycle) -> Result<model::SessionsHit, ApiError> {
        self.faults_allowed()?;
        let outage = Duration::from_secs(asked.seconds.unwrap_or(0));
        Ok(model::SessionsHit { sessions: self.server.power_cycle(outage, asked.only_aptpl).await? })
    }
}

impl From<FaultError> for ApiError {
    fn from(error: FaultError) -> Self {
        match error {
            FaultError::Absent(error) => error.into(),
            FaultError::TooMany(_) => Self::conflict(error.to_string()),
            FaultError::SessionsRemain(_) | FaultError::Persist(_) | FaultError::NoThread => {
                Self::failed(error.to_string())
            }
        }
    }
}

fn effect(asked: &model::AddFault) -> Result<FaultEffect, ApiError> {
    match (asked.effect.as_str(), asked.milliseconds, asked.answer.as_deref()) {
        ("delay", Some(time), None) => Ok(FaultEffect::Delay(Duration::from_millis(time))),
        ("error", None, Some(answer)) => self::answer(answer).map(FaultEffect::Answer),
        ("drop", None, None) => Ok(FaultEffect::Drop),
        ("delay" | "error" | "drop", ..) => Err(ApiError::malformed(
            "`delay` needs `milliseconds` and `error` needs `answer`; no other effect takes them",
        )),
        (other, ..) => {
            Err(ApiError::malformed(format!("unknown effect {other:?}: expected `delay`, `error` or `drop`")))
        }
    }
}

/// Parses an injected completion: `KEY/ASC/ASCQ` in hexadecimal, or a status name.
fn answer(text: &str) -> Result<Completion, ApiError> {
    if let Some((_, status)) = STATUSES.iter().find(|(name, _)| *name == text) {
        return Ok(Completion::without_data(*status));
    }
    let sense = hexadecimal(text).and_then(|[key, code, qualifier]| {
        let key = SenseKey::from_bits(key).filter(|own| *own as u8 == key)?;
        Some(Sense::new(key, Asc { code, qualifier }))
    });
    sense.map(Completion::check_condition).ok_or_else(|| {
        let names: Vec<_> = STATUSES.iter().map(|(name, _)| *name).collect();
        ApiError::malformed(format!(
            "invalid answer {text:?}: expected KEY/ASC/ASCQ, such as 3/11/00, or {}",
            names.join(", ")
        ))
    })
}

fn operation(text: &str) -> Result<FaultOperation, ApiError> {
    let named = FaultOperation::NAMED.iter().find(|(name, _)| *name == text).map(|(_, operation)| *operation);
    let code = || u8::from_str_radix(text.strip_prefix("0x")?, 16).ok().map(FaultOperation::Opcode);
    named.or_else(code).ok_or_else(|| {
        let names: Vec<_> = FaultOperation::NAMED.iter().map(|(name, _)| *name).collect();
        ApiError::malformed(format!(
            "unknown operation {text:?}: expected {}, or an operation code such as 0x2a",
            names.join(", ")
        ))
    })
}

/// Parses `N` slash-separated hexadecimal bytes.
fn hexadecimal<const N: usize>(text: &str) -> Option<[u8; N]> {
    let parts: Option<Vec<u8>> = text.split('/').map(|part| u8::from_str_radix(part, 16).ok()).collect();
    parts?.try_into().ok()
}

/// Converts a fault to its API form.
fn describe(FaultStatus { number, fault, met, over }: &FaultStatus) -> model::Fault {
    let effect = match &fault.effect {
        FaultEffect::Delay(time) => format!("delay of {} ms", time.as_millis()),
        FaultEffect::Drop => "no answer".into(),
        FaultEffect::Answer(Completion { sense: Some(sense), .. }) => {
            format!("CHECK CONDITION, {sense}")
        }
        FaultEffect::Answer(completion) => STATUSES
            .iter()
            .find(|(_, status)| *status == completion.status)
            .map_or_else(String::new, |(name, _)| (*name).to_owned()),
    };
    model::Fault {
        fault: *number,
        effect,
        lun: fault.lun.clone().map(|(target, number)| LunAddress { target, number }.to_string()),
        initiator: fault.initiator.as_ref().map(ToString::to_string),
        operation: fault.operation.map(|operation| operation.to_string()),
        after: fault.after,
        times: fault.times,
        seconds: fault.lasts.map(|lasts| lasts.as_secs()),
        met: *met,
        over: *over,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_sense_or_status() {
        let medium = answer("3/11/00").unwrap();
        let sense = medium.sense.unwrap();
        assert_eq!((sense.key, sense.asc), (SenseKey::MediumError, Asc::UNRECOVERED_READ_ERROR));
        assert_eq!(answer("busy").unwrap().status, Status::Busy);
        for wrong in ["", "3/11", "3/11/00/0", "c/00/00", "13/11/00", "x/0/0", "good"] {
            assert!(answer(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn parses_operation_name_or_code() {
        assert_eq!(operation("write").unwrap(), FaultOperation::Write);
        assert_eq!(operation("0x2a").unwrap().to_string(), "0x2a");
        for wrong in ["", "writes", "2a", "0x", "0x100"] {
            assert!(operation(wrong).is_err(), "{wrong}");
        }
    }
}
