//! The health of LUNs in the control interface: `/health`, and the types that add health to the public
//! [`model`].

use hyper::StatusCode;
use serde::{Deserialize, Serialize};

use super::gateway::rollout::Rollout;
use super::gateway::status::LunGateway;
use super::io::{LunIoStatus, Memory};
use super::model;
use super::refusal::ApiError;
use super::state::Manager;
use crate::backend::file::ParentFolders;

use crate::lun::health::{Block, Health, Io, Report, State};
use crate::store::audit::timestamp;
use crate::volume::change::names::check_unmodified;
use crate::volume::change::online;
use crate::volume::lun::PreparedLun;

/// Options of the health check.
#[derive(Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct HealthQuery {
    /// Return HTTP 503 if a LUN is stalled or failed, or if this gateway could not apply its group's
    /// configuration.
    strict: bool,
}

/// Whether the server is up and its LUNs are healthy.
///
/// Response of `/health`. It omits LUN names, because the route requires no token.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "Health"))]
pub(crate) struct ServerHealth {
    #[serde(flatten)]
    server: model::Health,
    /// The worst state of any LUN: `ok`, `low_space`, `stalled` or `failed`.
    storage: String,
    /// The commit that the program was built from, if it is known.
    commit: Option<String>,
    /// Whether this gateway has applied its group's configuration: `ok` or `failed`; absent without a group.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    group: Option<String>,
}

/// The state of the server.
///
/// [`model::Status`] with health and memory.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct Status {
    /// Program version.
    pub(crate) version: String,
    /// Process id.
    pub(crate) pid: u32,
    /// Whether logins are refused.
    pub(crate) draining: bool,
    /// Listen addresses.
    pub(crate) portals: Vec<String>,
    /// The targets, sorted by name.
    pub(crate) targets: Vec<Target>,
    /// The memory budget.
    pub(crate) memory: Option<Memory>,
    /// Changes that are not saved in the configuration file, and are lost when the server stops.
    #[serde(default)]
    pub(crate) temporary: Vec<String>,
    /// Warnings about initiator ports whose session was replaced by a login from another address in the last
    /// hour.
    #[serde(default)]
    pub(crate) warnings: Vec<String>,
}

/// A target.
///
/// [`model::Target`] with health.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct Target {
    /// iSCSI name.
    pub(crate) name: String,
    /// Human-readable alias.
    pub(crate) alias: Option<String>,
    /// Portal groups that expose the target; null: all.
    pub(crate) portal_groups: Option<Vec<u16>>,
    /// The networks from which initiators may log in; null: any.
    pub(crate) allow_from: Option<Vec<String>>,
    /// The redirection; null: none.
    pub(crate) redirect: Option<model::Redirect>,
    /// Number of sessions.
    pub(crate) sessions: usize,
    /// The LUNs, sorted by number.
    pub(crate) luns: Vec<Lun>,
    /// Its optional LUNs that could not be opened.
    #[serde(default)]
    pub(crate) failed_luns: Vec<FailedLun>,
}

/// An optional LUN that could not be opened. Initiators do not see it.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct FailedLun {
    /// LUN number.
    pub(crate) number: u16,
    /// The image.
    pub(crate) path: std::path::PathBuf,
    /// Why the LUN could not be opened.
    pub(crate) reason: String,
}

/// A LUN.
///
/// [`model::Lun`] with health and I/O settings.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct Lun {
    #[serde(flatten)]
    pub(crate) lun: model::Lun,
    // The fields below are optional, since `ctl` may query an older server that omits them.
    /// `cd` for a CD-ROM drive; absent for a disk.
    #[serde(rename = "type", default, skip_serializing_if = "Option::is_none")]
    pub(crate) device_type: Option<String>,
    /// Its health.
    pub(crate) health: Option<LunHealth>,
    /// The LUN's I/O engine, cache mode and limits.
    pub(crate) io: Option<LunIoStatus>,
    /// The LUN's owner and path state; null unless the LUN is in a gateway group.
    pub(crate) gateway: Option<LunGateway>,
    /// Whether all I/O is refused until an initiator replaces the lost reservations.
    #[serde(default)]
    pub(crate) reservations_lost: bool,
    /// The initiators whose unflushed writes may be lost. Their I/O fails until they attach the disk again.
    #[serde(default)]
    pub(crate) lost_writes: Vec<String>,
    /// The node that uses the LUN, or `all registrants`; null if it is free or released.
    pub(crate) used_by: Option<String>,
    /// The reservation in words, such as `held by b for group data`; null if there is none.
    pub(crate) summary: Option<String>,
}

/// The health of a LUN.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct LunHealth {
    /// `ok`, `low_space`, `stalled` or `failed`.
    pub(crate) state: String,
    /// The reason for `state`. If the state is `ok`, this is a warning or null.
    pub(crate) reason: Option<String>,
    /// When the LUN entered this state, in UTC; null if the state is `ok`.
    pub(crate) since: Option<String>,
    /// Whether reads are refused because the image or a parent was overwritten.
    pub(crate) reads_refused: bool,
    /// Whether writes are refused because the image or a parent was deleted, replaced or overwritten.
    pub(crate) writes_refused: bool,
}

impl LunHealth {
    pub(crate) fn of(health: &Health) -> Self {
        let Report { state, reason, since } = health.report();
        Self {
            state: state.name().into(),
            reason: (!reason.is_empty()).then_some(reason),
            since: (state != State::Ok).then(|| timestamp(since)),
            reads_refused: !health.allows(Io::Read),
            writes_refused: !health.allows(Io::Write),
        }
    }
}

impl Manager {
    /// Serves `/health`. The status code is 200 unless the client sets `strict`: a liveness probe that
    /// restarted the server for one failed LUN would interrupt the healthy LUNs, and lose the data of an open
    /// but deleted image.
    pub(crate) async fn health(&self, asked: HealthQuery) -> Result<ServerHealth, ApiError> {
        let states = self.inventory.with_health().into_iter().map(|(.., health)| health.report().state);
        let unopened = (!self.inventory.failed().is_empty()).then_some(State::Failed);
        let worst = states.chain(unopened).max().unwrap_or_default();
        let is_behind = self.rollout.as_ref().map(Rollout::is_behind);
        let is_degraded = worst >= State::Stalled || is_behind == Some(true);
        if asked.strict && is_degraded {
            let reason = match worst >= State::Stalled {
                true => format!("a LUN is {}", worst.label()),
                false => "the group's configuration is not fully applied; see `ctl group show`".into(),
            };
            return Err(ApiError { status: StatusCode::SERVICE_UNAVAILABLE, reason });
        }
        let status = match (self.server.is_draining(), is_degraded) {
            (true, _) => "draining",
            (false, true) => "degraded",
            (false, false) => "ok",
        };
        let server = model::Health { status: status.into(), version: env!("CARGO_PKG_VERSION").into() };
        Ok(ServerHealth {
            server,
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
