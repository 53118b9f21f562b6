//! Cache modes and I/O limits in the control interface, and the types that add them to the public [`model`].

use std::num::NonZeroU64;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use lunkeep_common::name::IscsiName;
use serde::{Deserialize, Serialize};

use super::requests::{absolute, format, parsed};
use super::{Manager, Refusal, model};
use crate::daemon::io::{Cache, IoSpec, LunIo};
use crate::daemon::prepare::PreparedLun;
use crate::daemon::prepare::clone::Golden;
use crate::daemon::spec::LunAddress;
use crate::server::config::IoLimits;

/// The options of a new LUN that [`model::NewLun`] lacks. Absent ones are not sent, since an older server refuses them.
#[derive(Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct IoOptions {
    /// `writeback`, or `none` to bypass the host's page cache; absent: `writeback`.
    #[serde(skip_serializing_if = "Option::is_none")]
    cache: Option<String>,
    /// Limit in requests per second; absent or 0: none.
    #[serde(skip_serializing_if = "Option::is_none")]
    iops: Option<u64>,
    /// Limit in bytes per second; absent or 0: none.
    #[serde(skip_serializing_if = "Option::is_none")]
    bandwidth: Option<u64>,
    /// Absolute path of the golden image from which a missing image is cloned.
    #[serde(skip_serializing_if = "Option::is_none")]
    from: Option<PathBuf>,
    /// Format of the golden image; absent: detected from name and content.
    #[serde(skip_serializing_if = "Option::is_none")]
    from_format: Option<String>,
}

impl IoOptions {
    pub(crate) fn new(LunIo { cache, limits }: LunIo, golden: Option<Golden>) -> Self {
        Self {
            cache: (cache != Cache::default()).then(|| cache.name().into()),
            iops: limits.iops.map(u64::from),
            bandwidth: limits.bandwidth.map(u64::from),
            from_format: golden.as_ref().and_then(|golden| golden.format).map(|format| format.name().into()),
            from: golden.map(|golden| golden.path),
        }
    }

    /// The golden image of the image `clone`.
    pub(super) fn golden(&self, clone: &Path) -> Result<Option<Golden>, Refusal> {
        let golden = Golden::new(clone, self.from.clone(), format(self.from_format.as_deref())?);
        let golden = golden.map_err(Refusal::malformed)?;
        golden.iter().try_for_each(|golden| absolute(&golden.path))?;
        Ok(golden)
    }

    /// The settings for `new`.
    pub(super) fn of(&self, new: &model::NewLun) -> Result<LunIo, Refusal> {
        if new.same_as.is_some() && *self != Self::default() {
            return Err(Refusal::malformed(
                "`from`, `cache`, `iops` and `bandwidth` cannot be combined with `same_as`",
            ));
        }
        Ok(LunIo {
            cache: self.cache.as_deref().map(parsed).transpose()?.unwrap_or_default(),
            limits: IoLimits {
                iops: self.iops.and_then(NonZeroU64::new),
                bandwidth: self.bandwidth.and_then(NonZeroU64::new),
            },
        })
    }
}

/// A LUN to be served: exactly one of `path` and `same_as`.
///
/// [`model::NewLun`] with I/O options.
#[derive(Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct NewLun {
    #[serde(flatten)]
    pub(crate) lun: model::NewLun,
    #[serde(flatten)]
    pub(crate) io: IoOptions,
}

/// A LUN to add: exactly one of `path` and `same_as`.
///
/// [`model::AddLun`] with I/O options. It cannot contain a [`NewLun`]: serde finds unknown fields through one level of `flatten` only.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct AddLun {
    /// The target; optional if there is only one.
    pub(crate) target: Option<String>,
    #[serde(flatten)]
    pub(crate) lun: model::NewLun,
    #[serde(flatten)]
    pub(crate) io: IoOptions,
}

/// A target to add.
///
/// [`model::AddTarget`] with I/O options.
#[derive(Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(extend("required" = ["name"])))]
pub(crate) struct AddTarget {
    /// iSCSI name.
    pub(crate) name: String,
    /// Human-readable alias.
    pub(crate) alias: Option<String>,
    /// Its LUNs.
    pub(crate) luns: Vec<NewLun>,
    /// CHAP user name that initiators log in with.
    pub(crate) chap_user: Option<String>,
    /// Absolute path of the file containing the CHAP secret.
    pub(crate) chap_secret_file: Option<PathBuf>,
    /// Initiators that may log in; empty: any.
    pub(crate) initiators: Vec<String>,
    /// Addresses or networks (CIDR) from which initiators may log in; empty: any.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) allow_from: Vec<String>,
    /// Portal groups that expose the target; empty: all.
    pub(crate) portal_groups: Vec<u16>,
    /// Redirect logins to this portal.
    pub(crate) redirect: Option<model::Redirect>,
}

/// The I/O limits of a LUN.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct LunLimits {
    /// `TARGET/NUMBER`, or `NUMBER` if only one target is served.
    pub(crate) lun: String,
    /// Requests per second. In a request 0 removes the limit and absent keeps it; in a response null is no limit.
    pub(crate) iops: Option<u64>,
    /// Bytes per second. In a request 0 removes the limit and absent keeps it; in a response null is no limit.
    pub(crate) bandwidth: Option<u64>,
}

/// How a LUN performs I/O.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "LunIo"))]
pub(crate) struct LunIoStatus {
    /// `io_uring` or `threads`.
    pub(crate) engine: String,
    /// `writeback` or `none`.
    pub(crate) cache: String,
    /// Limit in requests per second; null: none.
    pub(crate) iops: Option<u64>,
    /// Limit in bytes per second; null: none.
    pub(crate) bandwidth: Option<u64>,
}

/// Memory for data in flight.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct Memory {
    /// The budget.
    pub(crate) budget: u64,
    /// The part in use.
    pub(crate) used: u64,
}

/// What a reload does to the I/O settings of a LUN.
#[derive(Clone, Debug)]
pub(super) struct IoChange {
    pub(super) lun: LunAddress,
    /// `None` if the reload adds or replaces the LUN.
    pub(super) old: Option<LunIo>,
    pub(super) new: LunIo,
}

impl Manager {
    pub(super) async fn limit_lun(self: Arc<Self>, request: LunLimits) -> Result<LunLimits, Refusal> {
        let (named, _under_way) = self.begin(&request.lun)?;
        let now = self.server.io_status(&named.target, named.number)?.limits;
        let iops = request.iops.map_or(now.iops, NonZeroU64::new);
        let bandwidth = request.bandwidth.map_or(now.bandwidth, NonZeroU64::new);
        self.server.set_io_limits(&named.target, named.number, IoLimits { iops, bandwidth })?;
        Ok(LunLimits { lun: named.name(), iops: iops.map(u64::from), bandwidth: bandwidth.map(u64::from) })
    }

    /// Limits a LUN that was just added. One that is `same_as` another has no settings, and keeps the limits
    /// of that LUN.
    pub(super) fn limit_new(&self, target: &IscsiName, number: u16, io: LunIo) -> Result<(), Refusal> {
        if io.limits != IoLimits::default() {
            self.server.set_io_limits(target, number, io.limits)?;
        }
        Ok(())
    }

    pub(super) fn io_status(
        &self,
        target: &IscsiName,
        number: u16,
        lun: &PreparedLun,
    ) -> Option<LunIoStatus> {
        let status = self.server.io_status(target, number).ok()?;
        Some(LunIoStatus {
            engine: status.engine.into(),
            cache: Cache::of(lun).name().into(),
            iops: status.limits.iops.map(u64::from),
            bandwidth: status.limits.bandwidth.map(u64::from),
        })
    }

    pub(super) fn memory(&self) -> Memory {
        let memory = self.server.memory();
        Memory { budget: memory.budget, used: memory.used }
    }

    /// Applies the values that differ, so that a limit set by `ctl` stays until the file changes that limit.
    pub(super) async fn change_io(&self, IoChange { lun, old, new }: &IoChange) -> Result<(), Refusal> {
        let named = self.named(&lun.to_string())?;
        let mut limits = self.server.io_status(&lun.target, lun.number)?.limits;
        if old.is_none_or(|old| old.limits.iops != new.limits.iops) {
            limits.iops = new.limits.iops;
        }
        if old.is_none_or(|old| old.limits.bandwidth != new.limits.bandwidth) {
            limits.bandwidth = new.limits.bandwidth;
        }
        self.server.set_io_limits(&lun.target, lun.number, limits)?;
        let is_switched = old.is_none_or(|old| old.cache != new.cache);
        let switched = if is_switched { set_cache(&named.lun, new.cache).await } else { Ok(()) };
        // After a failure the next reload sees the difference again.
        let cache = if switched.is_ok() { new.cache } else { Cache::of(&named.lun) };
        self.configuration.io().luns.insert(IoSpec::key(lun), LunIo { cache, ..*new });
        switched
    }
}

pub(super) async fn set_cache(lun: &Arc<PreparedLun>, cache: Cache) -> Result<(), Refusal> {
    let lun = lun.clone();
    let switching = tokio::task::spawn_blocking(move || cache.apply(&lun));
    switching.await.map_err(|error| Refusal::failed(error.to_string()))?.map_err(Refusal::conflict)
}
