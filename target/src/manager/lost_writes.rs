//! `ctl lun clear-loss`: lets initiators whose writes were lost continue without attaching the disk again.

use lunkeep_common::name::IscsiName;
use serde::{Deserialize, Serialize};

use super::model;
use super::refusal::ApiError;
use super::state::Manager;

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
    pub(crate) async fn clear_loss(&self, request: ClearLoss) -> Result<model::LunChanged, ApiError> {
        let (named, _under_way) = self.begin(&request.lun)?;
        let mut initiators = self.server.lost_writers(&named.target, named.number);
        if let Some(wanted) = &request.initiator {
            initiators.retain(|name| IscsiName::foreign(wanted).as_ref() == Ok(name));
            if initiators.is_empty() {
                let lun = named.name();
                let reason =
                    format!("{lun}: {wanted} has lost no writes; `ctl status` lists those that have");
                return Err(ApiError::conflict(reason));
            }
        }
        self.server.clear_lost_writes(&named.target, named.number, &initiators).await;
        Ok(named.changed())
    }
}
