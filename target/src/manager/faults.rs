//! Fault injection for testing. It must be enabled at startup, so that a mistyped command cannot break a
//! production server.

use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::time::Duration;

use lunkeep_common::name::Tsih;
use lunkeep_common::scsi::{Asc, Sense, SenseKey, Status};
use signal_hook::consts::SIGKILL;
use signal_hook::low_level;

use super::inventory::Named;
use super::model;
use super::refusal::ApiError;
use super::requests::iscsi_name;
use super::state::Manager;
use crate::device::Completion;
use crate::refusal::Code;
use crate::server::faults::{Chance, Fault, FaultEffect, FaultOperation, FaultStatus};
use crate::server::{FaultError, PowerCut};
use crate::settings::spec::LunAddress;

/// Injectable statuses that have no sense data.
const STATUSES: [(&str, Status); 3] = [
    ("busy", Status::Busy),
    ("task-set-full", Status::TaskSetFull),
    ("reservation-conflict", Status::ReservationConflict),
];

impl Manager {
    fn faults_allowed(&self) -> Result<(), ApiError> {
        if self.configuration.running().faults {
            return Ok(());
        }
        Err(ApiError::conflict(Code::Unsupported, "fault injection is disabled")
            .advise("start `serve` with --allow-faults")
            .advise("set `faults = true` in its configuration"))
    }

    pub(crate) async fn faults(&self, _: model::Nothing) -> Result<model::Faults, ApiError> {
        let faults = self.server.faults().iter().map(describe).collect();
        Ok(model::Faults { allowed: self.configuration.running().faults, faults })
    }

    pub(crate) async fn add_fault(&self, asked: model::AddFault) -> Result<model::Fault, ApiError> {
        self.faults_allowed()?;
        let lun = asked.lun.as_deref().map(|lun| self.inventory.named(lun)).transpose()?;
        if asked.session.is_some() {
            self.inventory.which(asked.session, None)?;
        }
        let rule = Fault {
            effect: effect(&asked)?,
            lun: lun.map(|Named { target, number, .. }| (target, number)),
            initiator: asked.initiator.as_deref().map(iscsi_name).transpose()?,
            operation: asked.operation.as_deref().map(operation).transpose()?,
            blocks: asked.blocks.as_deref().map(blocks).transpose()?,
            portal: asked.portal.as_deref().map(|text| portal(text, &self.server.portals())).transpose()?,
            session: asked.session.map(Tsih),
            chance: chance(asked.probability, asked.seed),
            after: asked.after.unwrap_or(0),
            times: asked.times,
            lasts: asked.seconds.map(Duration::from_secs),
        };
        check_selection(&rule)?;
        let number = self.server.add_fault(rule)?;
        let all = self.server.faults();
        let added = all.iter().find(|fault| fault.number == number).map(describe);
        added.ok_or_else(|| ApiError::conflict(Code::Changed, "it was removed immediately"))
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

    pub(crate) async fn heal(&self, asked: model::Heal) -> Result<model::FaultsRemoved, ApiError> {
        let initiator = asked.initiator.as_deref().map(iscsi_name).transpose()?;
        match (self.server.heal(initiator.as_ref()), initiator) {
            (0, Some(name)) => Err(ApiError::absent(format!("{name} is not isolated; see `ctl fault list`"))),
            (removed, _) => Ok(model::FaultsRemoved { removed }),
        }
    }

    /// Ends the process without responding, so that no client sees it run after a successful request.
    pub(crate) async fn kill(&self, _: model::Nothing) -> Result<model::Nothing, ApiError> {
        self.faults_allowed()?;
        // The kernel ignores this signal in the first process of a container, which exits instead.
        let _ = low_level::raise(SIGKILL);
        low_level::exit(128 + SIGKILL)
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
    pub(crate) async fn power_cycle(&self, asked: model::PowerCycle) -> Result<model::PowerCycled, ApiError> {
        self.faults_allowed()?;
        let outage = Duration::from_secs(asked.seconds.unwrap_or(0));
        if asked.seed.is_some() && asked.probability.is_none() {
            return Err(ApiError::malformed(
                "`seed` selects a share of the blocks; add a `probability`, such as 0.5",
            ));
        }
        let loss = chance(asked.probability, asked.seed);
        let PowerCut { sessions, lost_blocks } =
            self.server.cut_power(outage, asked.only_aptpl, loss).await?;
        Ok(model::PowerCycled { sessions, lost_blocks })
    }
}

impl From<FaultError> for ApiError {
    fn from(error: FaultError) -> Self {
        match error {
            FaultError::Absent(error) => error.into(),
            FaultError::TooMany(_) => Self::conflict(Code::LimitReached, error),
            FaultError::SessionsRemain(_) | FaultError::Persist(_) | FaultError::NoThread => {
                Self::failed(error)
            }
        }
    }
}

fn effect(asked: &model::AddFault) -> Result<FaultEffect, ApiError> {
    match (asked.effect.as_str(), asked.milliseconds, asked.answer.as_deref()) {
        ("delay", Some(time), None) => Ok(FaultEffect::Delay(Duration::from_millis(time))),
        ("error", None, Some(answer)) => self::answer(answer).map(FaultEffect::Answer),
        ("drop", None, None) => Ok(FaultEffect::Drop),
        ("lose-answer", None, None) => Ok(FaultEffect::LoseAnswer),
        ("corrupt", None, None) => Ok(FaultEffect::Corrupt),
        ("isolate", None, None) => Ok(FaultEffect::Isolate),
        ("delay" | "error" | "drop" | "lose-answer" | "corrupt" | "isolate", ..) => Err(ApiError::malformed(
            "`delay` needs `milliseconds` and `error` needs `answer`; no other effect takes them",
        )),
        (other, ..) => Err(ApiError::malformed(format!(
            "unknown effect {other:?}: expected `delay`, `error`, `drop`, `lose-answer`, `corrupt` or `isolate`"
        ))),
    }
}

/// Refuses a selection that the rule's effect would ignore, or that could never match.
fn check_selection(rule: &Fault) -> Result<(), ApiError> {
    use FaultOperation::{Flush, Other, Reservation};
    let reason = match (&rule.effect, rule) {
        (
            FaultEffect::Isolate,
            Fault {
                initiator: Some(_),
                lun: None,
                operation: None,
                blocks: None,
                session: None,
                after: 0,
                times: None,
                chance,
                ..
            },
        ) if *chance == Chance::ALWAYS => return Ok(()),
        (FaultEffect::Isolate, _) => {
            "`isolate` needs `initiator`, and takes only `portal` and `seconds` besides"
        }
        (FaultEffect::Corrupt, Fault { operation: Some(Flush | Reservation | Other), .. }) => {
            "`corrupt` applies only to the operations `read` and `write`"
        }
        _ => return Ok(()),
    };
    Err(ApiError::malformed(reason))
}

fn chance(probability: Option<f64>, seed: Option<u64>) -> Chance {
    Chance { probability: probability.unwrap_or(1.0), seed: seed.unwrap_or(0) }
}

/// Parses `FIRST-LAST` or one number.
fn blocks(text: &str) -> Result<RangeInclusive<u64>, ApiError> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    match (first.parse(), last.parse()) {
        (Ok(first), Ok(last)) if first <= last => Ok(first..=last),
        _ => Err(ApiError::malformed(format!(
            "invalid blocks {text:?}: expected FIRST-LAST, such as 100-199, or one block number"
        ))),
    }
}

/// Parses an address at which one of the `bound` portals listens.
fn portal(text: &str, bound: &[SocketAddr]) -> Result<SocketAddr, ApiError> {
    let is_served = |portal: &SocketAddr| {
        bound.iter().any(|own| own == portal || own.port() == portal.port() && own.ip().is_unspecified())
    };
    text.parse().ok().filter(is_served).ok_or_else(|| {
        let all: Vec<_> = bound.iter().map(ToString::to_string).collect();
        ApiError::malformed(format!("unknown portal {text:?}: the server listens on {}", all.join(", ")))
    })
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
        FaultEffect::LoseAnswer => "lost answer".into(),
        FaultEffect::Corrupt => "corrupt data".into(),
        FaultEffect::Isolate => "isolation".into(),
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
        blocks: fault.blocks.as_ref().map(|blocks| format!("{}-{}", blocks.start(), blocks.end())),
        portal: fault.portal.map(|portal| portal.to_string()),
        session: fault.session.map(|session| session.0),
        probability: Some(fault.chance.probability).filter(|probability| *probability < 1.0),
        seed: Some(fault.chance.seed).filter(|seed| *seed != 0),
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
