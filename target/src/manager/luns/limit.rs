//! Cache modes and I/O limits in the control interface.

use std::num::NonZeroU64;

use lunkeep_common::name::IscsiName;
use serde::{Deserialize, Serialize};

use crate::manager::change::Proposal;
pub(crate) use crate::manager::model::LunIoStatus;
use crate::manager::model::{Mode, Outcome};
use crate::manager::refusal::ApiError;
use crate::manager::state::Manager;
use crate::server::ServerHandle;
use crate::settings::lun::LunSettings;
use crate::settings::model::ServeSpec;
use crate::volume::lun::PreparedLun;

/// The I/O limits of a LUN.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct LunLimits {
    /// `TARGET/NUMBER`, or `NUMBER` if only one target is served.
    pub(crate) lun: String,
    /// I/O operations per second. Send 0 to remove the limit, or omit the field to keep it. In a response,
    /// null means no limit.
    pub(crate) iops: Option<u64>,
    /// Bytes per second. Send 0 to remove the limit, or omit the field to keep it. In a response, null means
    /// no limit.
    pub(crate) bandwidth: Option<u64>,
}

impl LunIoStatus {
    pub(crate) fn of(
        server: &ServerHandle,
        target: &IscsiName,
        number: u16,
        lun: &PreparedLun,
    ) -> Option<Self> {
        let status = server.io_status(target, number).ok()?;
        Some(Self {
            engine: status.engine.into(),
            cache: lun.cache().name().into(),
            iops: status.limits.iops.map(u64::from),
            bandwidth: status.limits.bandwidth.map(u64::from),
        })
    }
}

impl Manager {
    pub(crate) async fn limit_lun(
        &self,
        request: LunLimits,
        mode: Mode,
    ) -> Result<Outcome<LunLimits>, ApiError> {
        let (named, lock) = self.begin(&request.lun)?;
        let old = self.inventory.settings_of(&named)?;
        let limit = |image: &mut LunSettings| {
            image.iops = request.iops.map_or(image.iops, NonZeroU64::new);
            image.bandwidth = request.bandwidth.map_or(image.bandwidth, NonZeroU64::new);
        };
        let edit = |spec: &mut ServeSpec| {
            if let Some(image) = spec.image_mut(&named.address(), &old.path) {
                limit(image);
            }
        };
        let changed = self.change(lock, Proposal::new(&edit, mode)).await?;
        let mut new = old.clone();
        limit(&mut new);
        let iops = new.iops.map(u64::from);
        let bandwidth = new.bandwidth.map(u64::from);
        Ok(changed.map(|_| LunLimits { lun: named.name(), iops, bandwidth }))
    }
}
