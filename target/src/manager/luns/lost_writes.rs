//! `ctl lun clear-loss`: lets initiators whose writes were lost continue without attaching the disk again.

use lunkeep_common::name::IscsiName;
use serde::{Deserialize, Serialize};

use crate::manager::model::{LunChanged, Mode, Outcome, Preview};
use crate::manager::refusal::ApiError;
use crate::manager::state::Manager;
use crate::refusal::{Code, Remedy};

/// Names the initiators that may use a LUN again although their writes were lost.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct ClearLoss {
    /// `TARGET/NUMBER`, or `NUMBER` if only one target is served.
    pub(crate) lun: String,
    /// The initiator's name; absent: all.
    #[serde(default)]
    pub(crate) initiator: Option<String>,
}

impl Manager {
    pub(crate) async fn clear_loss(
        &self,
        request: ClearLoss,
        mode: Mode,
    ) -> Result<Outcome<LunChanged>, ApiError> {
        let (named, _under_way) = self.begin(&request.lun)?;
        let mut initiators = self.server.lost_writers(&named.target, named.number);
        if let Some(wanted) = &request.initiator {
            initiators.retain(|name| IscsiName::foreign(wanted).as_ref() == Ok(name));
            if initiators.is_empty() {
                let cause = format!("{}: {wanted} has lost no writes", named.name());
                return Err(ApiError::conflict(Code::NotFailed, cause)
                    .or(Remedy::control("list those that have", &["status"])));
            }
        }
        if mode.dry_run {
            let changes =
                initiators.iter().map(|name| format!("{name} may use LUN {} again", named.name())).collect();
            return Ok(Preview {
                changes,
                ..Preview::of_disks(&self.inventory, [&named], "lost writes cleared")
            }
            .into());
        }
        self.server.clear_lost_writes(&named.target, named.number, &initiators).await;
        Ok(Outcome::Done(named.changed()))
    }
}
