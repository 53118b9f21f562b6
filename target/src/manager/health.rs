//! The health of LUNs in the control interface.

use hyper::StatusCode;

use super::gateway::rollout::Rollout;
use super::model;
use super::refusal::ApiError;
use super::state::Manager;
use crate::backend::file::ParentFolders;

use crate::lun::health::{Block, Health, Io, Report, State};
use crate::refusal::{Code, Refusal};
use crate::store::audit::timestamp;
use crate::volume::change::names::check_unmodified;
use crate::volume::change::online;
use crate::volume::lun::PreparedLun;

pub(crate) use model::{Health as ServerHealth, HealthQuery, LunHealth, ServedLun as Lun, Status, Target};

impl LunHealth {
    pub(crate) fn of(health: &Health) -> Self {
        let Report { state, reason, since, is_out_of_space } = health.report();
        Self {
            state: state.name().into(),
            reason: (!reason.is_empty()).then_some(reason),
            since: (state != State::Ok).then(|| timestamp(since)),
            reads_refused: !health.allows(Io::Read),
            writes_refused: !health.allows(Io::Write),
            out_of_space: is_out_of_space,
        }
    }
}

impl Manager {
    /// Serves `/health`. The status code is 200 unless the client sets `strict`: a liveness probe that
    /// restarted the server for one failed LUN would interrupt the healthy LUNs, and lose the data of an open
    /// but deleted image.
    pub(crate) async fn health(&self, asked: HealthQuery) -> Result<model::Health, ApiError> {
        let reports =
            Vec::from_iter(self.inventory.with_health().into_iter().map(|(.., health)| health.report()));
        let is_out_of_space = reports.iter().any(|report| report.is_out_of_space);
        let states = reports.iter().map(|report| report.state);
        let unopened = (!self.inventory.failed().is_empty()).then_some(State::Failed);
        let worst = states.chain(unopened).max().unwrap_or_default();
        let is_behind = self.rollout.as_ref().map(Rollout::is_behind);
        let is_degraded = worst >= State::Stalled || is_out_of_space || is_behind == Some(true);
        if asked.strict && is_degraded {
            let reason = if worst >= State::Stalled {
                format!("a LUN is {}", worst.label())
            } else if is_out_of_space {
                "writes to a LUN fail for lack of space".into()
            } else {
                "the group's configuration is not fully applied; see `ctl group show`".into()
            };
            return Err(ApiError::new(
                StatusCode::SERVICE_UNAVAILABLE,
                Refusal::new(Code::Unhealthy, reason),
            ));
        }
        let status = match (self.server.is_draining(), is_degraded) {
            (true, _) => "draining",
            (false, true) => "degraded",
            (false, false) => "ok",
        };
        Ok(model::Health {
            status: status.into(),
            version: env!("CARGO_PKG_VERSION").into(),
            storage: worst.name().into(),
            commit: lunkeep_console::COMMIT.map(Into::into),
            group: is_behind.map(|is_behind| if is_behind { "failed" } else { "ok" }.into()),
        })
    }
}

/// Describes how another process has overwritten the image, if it is known to have. Blocks.
pub(super) fn damage(lun: &PreparedLun, parents: &ParentFolders, health: &Health) -> Option<String> {
    let found = Some(health.finding()).filter(|it| it.block == Block::Everything).map(|it| it.reason);
    // The monitor checks only once a second, and QEMU may have died before its check.
    found
        .or_else(|| Some(check_unmodified(lun, parents).err()?.to_string()))
        .or_else(|| online::is_truncated(lun).then(|| "the image was truncated by another process".into()))
}
