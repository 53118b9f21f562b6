//! Cache modes and I/O limits in the control interface.

use std::num::NonZeroU64;

use lunkeep_common::name::IscsiName;
use serde::{Deserialize, Serialize};

pub(crate) use super::model::LunIoStatus;
use super::refusal::ApiError;
use super::save::Saving;
use super::state::Manager;
use super::temporary::{change_options, origin};
use crate::server::ServerHandle;
use crate::server::config::IoLimits;
use crate::settings::io::Cache;
use crate::settings::lun::LunSettings;
use crate::settings::plan::IoChange;
use crate::tasks;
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
    pub(crate) async fn limit_lun(&self, request: LunLimits, saving: &Saving) -> Result<LunLimits, ApiError> {
        let (named, _under_way) = self.begin(&request.lun)?;
        let now = self.server.io_status(&named.target, named.number)?.limits;
        let iops = request.iops.map_or(now.iops, NonZeroU64::new);
        let bandwidth = request.bandwidth.map_or(now.bandwidth, NonZeroU64::new);
        let mut limits = IoLimits::default();
        limits.iops = iops;
        limits.bandwidth = bandwidth;
        let origin = origin(&self.inventory, &self.configuration, &named);
        let limit = |image: LunSettings| LunSettings {
            iops: request.iops.map_or(image.iops, NonZeroU64::new),
            bandwidth: request.bandwidth.map_or(image.bandwidth, NonZeroU64::new),
            ..image
        };
        let edit = |spec: &mut _| origin.iter().for_each(|origin| change_options(spec, origin, limit));
        let apply = async { Ok(self.server.set_io_limits(&named.target, named.number, limits)?) };
        self.saved(saving, false, &edit, apply).await?;
        Ok(LunLimits { lun: named.name(), iops: iops.map(u64::from), bandwidth: bandwidth.map(u64::from) })
    }

    /// Rejects new I/O settings that cannot be applied: `cache=none` on a LUN that is served through QEMU.
    pub(super) fn check_io(&self, IoChange { lun, old, new }: &IoChange) -> Result<(), ApiError> {
        let uses_nbd = self.inventory.at(lun).is_ok_and(|named| named.lun.format.builtin().is_none());
        if uses_nbd && old.is_some() && new.cache == Cache::None {
            return Err(ApiError::conflict(format!(
                "LUN {lun} is served through QEMU, and cannot use cache=none"
            )));
        }
        Ok(())
    }

    /// Applies only the I/O settings that differ between `old` and `new`, so that a limit set by `ctl` stays
    /// until that limit changes in the configuration file.
    pub(crate) async fn change_io(&self, IoChange { lun, old, new }: &IoChange) -> Result<(), ApiError> {
        let named = self.inventory.at(lun)?;
        let mut limits = self.server.io_status(&lun.target, lun.number)?.limits;
        if old.is_none_or(|old| old.limits.iops != new.limits.iops) {
            limits.iops = new.limits.iops;
        }
        if old.is_none_or(|old| old.limits.bandwidth != new.limits.bandwidth) {
            limits.bandwidth = new.limits.bandwidth;
        }
        self.server.set_io_limits(&lun.target, lun.number, limits)?;
        if old.is_none_or(|old| old.cache != new.cache) {
            let cache = new.cache;
            let switched = tasks::spawn_blocking(move || named.lun.set_cache(cache)).await?;
            switched.map_err(ApiError::conflict)?;
        }
        Ok(())
    }
}
