//! The codes and remedies of a [`ChangeError`].

use super::{ChangeError, writers};
use crate::device::ChangeRefusal;
use crate::refusal::{Code, Explain, Refusal, Remedy};
use crate::topology::error::StartError;

impl Explain for ChangeError {
    fn explain(&self) -> Refusal {
        let code = match self {
            Self::Unit { target, number, refusal } => {
                let refusal = refusal.explain().for_lun(&format!("{target}/{number}"));
                return refusal.about(format_args!("target {target}, LUN {number}"));
            }
            Self::InUse { target, number, nodes, .. } => {
                let cause = format!("it was written by {}, still logged in", writers::list(nodes));
                return Refusal::new(Code::Written, cause)
                    .about(format_args!("target {target}, LUN {number}"))
                    .advise("on that host, unmount the disk and log out of the target")
                    .advise("stop the program or the cluster group that has claimed it")
                    .or(Remedy::force("go on regardless"));
            }
            Self::NoTarget(_) | Self::NoLun(..) => Code::NotFound,
            Self::Refused(StartError::DuplicateTarget { .. } | StartError::DuplicateLun { .. }) => {
                Code::Exists
            }
            Self::Refused(StartError::ReservationsChange { .. }) => Code::Busy,
            Self::Refused(StartError::Reservations { .. } | StartError::Parameters { .. }) => Code::Storage,
            Self::Refused(_) => Code::InvalidConfiguration,
            Self::Busy { .. } => Code::NoResponse,
            Self::StillBusy { .. } | Self::SessionsRemain { .. } | Self::Shape { .. } | Self::Work { .. } => {
                Code::Failed
            }
        };
        Refusal::new(code, self)
    }
}

impl Explain for ChangeRefusal {
    fn explain(&self) -> Refusal {
        match self {
            Self::Erasing | Self::Changing => Refusal::new(Code::Busy, self),
            Self::NotEjected => Refusal::new(Code::MediumState, self),
            Self::NotRemovable => Refusal::new(Code::Unsupported, self),
            Self::Prevented => Refusal::new(Code::MediumLocked, self)
                .advise("have the initiator allow it")
                .or(Remedy::force("eject it regardless")),
            Self::Reserved => Refusal::new(Code::Reserved, self)
                .advise("stop the program or the cluster group that has claimed it")
                .advise("have the initiator release it")
                .or(Remedy::force("go on regardless")),
        }
    }
}
