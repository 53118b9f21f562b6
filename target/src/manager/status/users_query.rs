//! Selects the disks whose users a client asks for.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::manager::refusal::ApiError;
use crate::manager::state::Manager;
use crate::manager::users::Users;
use crate::tasks;

/// Which disks to look at: give `lun`, or else `snapshot`.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct UsersQuery {
    /// `TARGET/NUMBER`, or `NUMBER` if only one target is served.
    pub(crate) lun: Option<String>,
    /// The LUNs of `target` that have this snapshot.
    pub(crate) snapshot: Option<String>,
    /// The target of `snapshot`; optional if there is only one.
    pub(crate) target: Option<String>,
}

impl Manager {
    pub(crate) async fn users(self: Arc<Self>, request: UsersQuery) -> Result<Users, ApiError> {
        let disks = match request {
            UsersQuery { lun: Some(lun), snapshot: None, target: None } => vec![self.inventory.named(&lun)?],
            UsersQuery { lun: None, snapshot: Some(name), target } => {
                let (manager, target) = (self.clone(), self.inventory.target(target.as_deref())?);
                tasks::spawn_blocking(move || manager.luns_with_snapshot(target, &name)).await?
            }
            _ => return Err(ApiError::malformed("specify either `lun`, or `snapshot` and its `target`")),
        };
        Ok(self.users_of(&disks))
    }
}
