//! The route table of the control API. A test generates docs/openapi.json from it.

use std::pin::Pin;
use std::sync::Arc;

use hyper::Method;
use serde_json::Value;

use super::request::Input;
use crate::manager::access::model as access;
use crate::manager::connections;
use crate::manager::gateway::status as gateways;
use crate::manager::group;
use crate::manager::health;
use crate::manager::luns::clones;
use crate::manager::luns::convert;
use crate::manager::luns::delete;
use crate::manager::luns::limit;
use crate::manager::luns::lost_writes;
use crate::manager::luns::relocate;
use crate::manager::luns::restore;
use crate::manager::model;
use crate::manager::refusal::ApiError;
use crate::manager::reservations;
use crate::manager::save;
use crate::manager::snapshots::model as snapshots;
use crate::manager::state::Manager;
use crate::manager::status::listing;
use crate::manager::status::users_query;
use crate::manager::users;
use crate::volume::backup::model as backup;

/// The future that a handler returns.
pub(crate) type Answer = Pin<Box<dyn Future<Output = Result<Value, ApiError>> + Send>>;

/// An endpoint and its handler.
pub(crate) struct Route {
    /// GET routes make no changes.
    pub(crate) method: Method,
    pub(crate) path: &'static str,
    /// Whether the route is served over TCP without a token.
    pub(super) public: bool,
    pub(crate) kind: Kind,
    /// Validates the request. The handler runs only when the result is polled.
    pub(crate) start: fn(Arc<Manager>, Input<'_>) -> Result<Answer, ApiError>,
    #[cfg(test)]
    pub(crate) description: Description,
}

/// Which of the [common fields](model::Mode) a route takes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    /// A query, a fault for tests, or a part of another command.
    Plain,
    Change,
    /// A change that is saved.
    Saved,
}

impl Kind {
    pub(crate) const fn fields(self) -> &'static [&'static str] {
        match self {
            Self::Plain => &[],
            Self::Change => &["dry_run"],
            Self::Saved => &["dry_run", "temporary"],
        }
    }
}

/// What the OpenAPI document and its tests need of a route.
#[cfg(test)]
pub(crate) struct Description {
    pub(super) summary: &'static str,

    pub(super) request: fn(&mut schemars::SchemaGenerator) -> schemars::Schema,
    pub(super) response: fn(&mut schemars::SchemaGenerator) -> schemars::Schema,
    pub(crate) validate: fn(Input<'_>) -> Result<(), ApiError>,
}

macro_rules! route {
    (@read GET $input:ident) => { $input.query() };
    (@read POST $input:ident) => { $input.body() };
    // A change to the configuration.
    (SAVED $path:literal $handler:ident($request:ty) -> $response:ty, $summary:literal) => {
        route!(@change Saved $path $handler($request) -> $response, $summary)
    };
    // A change to images or sessions.
    (CHANGE $path:literal $handler:ident($request:ty) -> $response:ty, $summary:literal) => {
        route!(@change Change $path $handler($request) -> $response, $summary)
    };
    (@change $kind:ident $path:literal $handler:ident($request:ty) -> $response:ty, $summary:literal) => {
        route!(POST $path, $request, $response, $summary, $kind, |manager, input| {
            let (mode, rest) = input.without_mode(Kind::$kind.fields())?;
            let request: $request = Input { body: &rest, ..input }.body()?;
            Ok(Box::pin(async move {
                let response: model::Outcome<$response> = manager.$handler(request, mode).await?;
                serde_json::to_value(response).map_err(unserializable)
            }))
        })
    };
    ($method:ident $path:literal $handler:ident($request:ty) -> $response:ty, $summary:literal) => {
        route!($method $path, $request, $response, $summary, Plain, |manager, input| {
            let request: $request = route!(@read $method input)?;
            Ok(Box::pin(async move {
                let response: $response = manager.$handler(request).await?;
                serde_json::to_value(response).map_err(unserializable)
            }))
        })
    };
    ($method:ident $path:literal, $request:ty, $response:ty, $summary:literal, $kind:ident, $start:expr) => {
        Route {
            method: Method::$method,
            path: $path,
            public: false,
            kind: Kind::$kind,
            start: $start,
            #[cfg(test)]
            description: Description {
                summary: $summary,

                request: schemars::SchemaGenerator::subschema_for::<$request>,
                response: schemars::SchemaGenerator::subschema_for::<$response>,
                validate: |input| input.body::<$request>().map(drop),
            },
        }
    };
}

/// The path of the only GET route that the read-only token does not allow.
pub(super) const TRACE: &str = "/v1/sessions/trace";

/// The path prefix of the backup routes. Only the control socket serves them, since their responses contain
/// secrets.
pub(super) const BACKUPS: &str = "/v1/backups/";

/// The path of the route that stops the server. Only the control socket serves it, since a remote client could
/// not start the server again, and a service manager does not restart it after a clean stop.
pub(crate) const STOP: &str = "/v1/stop";

/// All routes.
pub(crate) static ROUTES: &[Route] = &[
    Route {
        public: true,
        ..route!(GET "/health" health(health::HealthQuery) -> health::ServerHealth,
            "Whether the server is up and its LUNs are healthy")
    },
    route!(GET "/v1/status" status(model::Nothing) -> health::Status, "Show targets and LUNs"),
    route!(GET "/v1/sessions" sessions(model::Nothing) -> model::Sessions, "List sessions"),
    route!(GET "/v1/sessions/trace" trace(model::TraceQuery) -> model::Trace,
        "Trace the PDUs of a session; the first request starts the trace"),
    route!(GET "/v1/reservations" reservations(model::ReservationsQuery) -> model::Reservations,
        "List registrations and reservation holders"),
    route!(GET "/v1/reservations/history" history(model::HistoryQuery) -> model::History,
        "Show the reservation history of a LUN"),
    route!(CHANGE "/v1/reservations/clear" clear_reservations(reservations::ClearReservations) -> reservations::ReservationsCleared,
        "Remove the reservation and all registrations of a LUN, which lifts every fence"),
    route!(GET "/v1/events" events(model::EventsQuery) -> model::Events,
        "List recent events, optionally waiting for new ones"),
    route!(CHANGE "/v1/reload" reload(model::Reload) -> model::Reloaded,
        "Reload the configuration and apply the differences"),
    route!(GET "/v1/save" unsaved(model::Nothing) -> save::Unsaved, "List the temporary changes"),
    route!(CHANGE "/v1/save" save(save::Save) -> save::Saved,
        "Write temporary changes to the configuration file"),
    route!(CHANGE "/v1/drain" drain(model::Drain) -> model::Drained,
        "Refuse new logins and ask initiators to log out"),
    route!(CHANGE "/v1/stop" request_stop(model::StopServer) -> model::Nothing,
        "On the control socket only: stop the server; the response comes when the images are closed"),
    route!(CHANGE "/v1/sessions/logout" logout(model::Logout) -> model::SessionsEnded,
        "Ask initiators to log out, and drop the sessions that do not"),
    route!(GET "/v1/connections" connections(model::Nothing) -> connections::Connections,
        "List the connections of all sessions"),
    route!(CHANGE "/v1/connections/close" close_connection(connections::CloseConnection) -> connections::ConnectionsClosed,
        "Close a connection or a session at once"),
    route!(GET "/v1/access" show_access(access::AccessQuery) -> access::AccessRules,
        "Show who may log in to a target or to discovery"),
    route!(SAVED "/v1/access" change_access(access::ChangeAccess) -> access::AccessChanged,
        "Change the initiators, addresses and CHAP accounts of a target or of discovery"),
    route!(GET "/v1/targets/login" show_login(access::LoginQuery) -> access::TargetLogin,
        "Show the login keys that a target offers"),
    route!(SAVED "/v1/targets/login" change_login(access::TargetLogin) -> access::TargetLogin,
        "Change the login keys that a target offers"),
    route!(GET "/v1/targets" list_targets(model::Nothing) -> listing::TargetList,
        "List targets with the space that they use"),
    route!(SAVED "/v1/targets" add_target(model::AddTarget) -> model::TargetChanged, "Add a target"),
    route!(SAVED "/v1/targets/redirect" redirect_target(model::RedirectTarget) -> model::TargetRedirected,
        "Redirect logins to a target to another portal"),
    route!(SAVED "/v1/targets/remove" remove_target(model::RemoveTarget) -> model::TargetChanged,
        "Remove a target and ask its initiators to log out"),
    route!(GET "/v1/luns" list_luns(listing::LunsQuery) -> listing::LunList,
        "List LUNs with the space that they use, and golden images with their clones"),
    route!(SAVED "/v1/luns" add_lun(model::AddLun) -> model::LunAdded, "Add a LUN"),
    route!(SAVED "/v1/luns/clone" clone_lun(clones::CloneLun) -> clones::Cloned,
        "Create and serve clones of a golden image or a LUN: all of them, or none"),
    route!(SAVED "/v1/luns/remove" remove_lun(model::RemoveLun) -> model::LunRemoved,
        "Stop serving a LUN, and close its image"),
    route!(SAVED "/v1/luns/delete" delete_lun(delete::DeleteLun) -> delete::LunDeleted,
        "Stop serving a LUN, and delete its image with its snapshots and state"),
    route!(SAVED "/v1/luns/rename" rename_lun(relocate::RenameLun) -> model::LunChanged,
        "Rename a LUN's image, with its state and snapshots"),
    route!(CHANGE "/v1/luns/grow" grow_lun(model::GrowLun) -> model::LunChanged, "Grow a LUN"),
    route!(SAVED "/v1/luns/limit" limit_lun(limit::LunLimits) -> limit::LunLimits,
        "Change the IOPS and bandwidth limits of a LUN"),
    route!(SAVED "/v1/luns/update" update_lun(model::UpdateLun) -> model::LunChanged,
        "Change the options of a LUN without interrupting it"),
    route!(CHANGE "/v1/luns/snapshot" snapshot_lun(model::SnapshotLun) -> model::Snapshot,
        "Snapshot a LUN: its image becomes the parent of a new one"),
    route!(CHANGE "/v1/luns/reset" reset_lun(model::ForceLun) -> snapshots::LunReset,
        "Discard a LUN's changes since its latest snapshot, or else since it was cloned"),
    route!(SAVED "/v1/luns/convert" convert_lun(convert::ConvertLun) -> convert::LunConverted,
        "Move a LUN to a new file in any format; the response comes when the data is copied"),
    route!(CHANGE "/v1/luns/detach" detach_lun(convert::DetachLun) -> model::LunChanged,
        "Make a clone independent of its golden image; the response comes when the data is copied"),
    route!(CHANGE "/v1/luns/reopen" reopen_lun(model::ForceLun) -> model::LunChanged,
        "Close the image of a failed LUN and open it again"),
    route!(CHANGE "/v1/luns/clear-loss" clear_loss(lost_writes::ClearLoss) -> model::LunChanged,
        "Let initiators whose writes were lost continue without attaching the disk again"),
    route!(CHANGE "/v1/luns/eject" eject_medium(model::ForceLun) -> model::LunChanged,
        "Eject the medium of a removable LUN"),
    route!(SAVED "/v1/luns/insert" insert_medium(model::InsertMedium) -> model::LunChanged,
        "Insert a medium into a removable LUN"),
    route!(GET "/v1/users" users(users_query::UsersQuery) -> users::Users,
        "List the targets and hosts that a change to a LUN, or a revert, would affect"),
    route!(GET "/v1/snapshots" snapshots(snapshots::SnapshotsQuery) -> snapshots::TargetSnapshots,
        "List snapshots, with the progress of merges"),
    route!(CHANGE "/v1/snapshots" create_snapshot(snapshots::CreateSnapshot) -> snapshots::SnapshotChanged,
        "Snapshot all writable LUNs of one target or of all, at one instant"),
    route!(CHANGE "/v1/snapshots/revert" revert_snapshot(snapshots::RevertSnapshot) -> snapshots::SnapshotChanged,
        "Return the LUNs that have a snapshot to it"),
    route!(CHANGE "/v1/snapshots/delete" delete_snapshot(snapshots::DeleteSnapshot) -> snapshots::SnapshotChanged,
        "Delete a snapshot; the response comes when its files are merged"),
    route!(POST "/v1/snapshots/cancel" cancel_merge(snapshots::DeleteSnapshot) -> snapshots::SnapshotChanged,
        "Stop the merge of a snapshot that is being deleted"),
    route!(POST "/v1/backups/capture" check_capture(backup::CaptureRequest) -> model::Nothing,
        "For `backup create`, on the control socket only: check the request, and upgrade to a private protocol that captures LUNs at one instant"),
    route!(GET "/v1/backups/disks" served_disks(model::Nothing) -> restore::ServedDisks,
        "For `backup restore`, on the control socket only: describe the served disks"),
    route!(POST "/v1/backups/restore" restore_lun(restore::RestoreLun) -> model::LunChanged,
        "For `backup restore`, on the control socket only: replace the image of a LUN with a restored file"),
    route!(GET "/v1/gateways" gateways(model::Nothing) -> gateways::Gateways,
        "List the gateways and the LUNs that they own"),
    route!(GET "/v1/group" show_group(model::Nothing) -> group::GroupConfiguration,
        "Show the configuration that the gateways share"),
    route!(CHANGE "/v1/group" apply_group(group::ApplyGroup) -> model::Reloaded,
        "Change the configuration of all gateways"),
    route!(CHANGE "/v1/gateways/move" move_lun(gateways::MoveLun) -> gateways::Gateways,
        "Move a LUN to another gateway"),
    route!(CHANGE "/v1/gateways/drain" drain_gateway(gateways::DrainGateway) -> gateways::Gateways,
        "Move all LUNs off a gateway and keep them off"),
    route!(GET "/v1/faults" faults(model::Nothing) -> model::Faults, "List injected faults"),
    route!(POST "/v1/faults" add_fault(model::AddFault) -> model::Fault, "For testing: inject a command fault"),
    route!(POST "/v1/faults/remove" remove_faults(model::RemoveFaults) -> model::FaultsRemoved,
        "Remove faults; delayed operations resume"),
    route!(POST "/v1/faults/attention" force_attention(model::ForceAttention) -> model::SessionsHit,
        "For testing: establish a unit attention condition"),
    route!(POST "/v1/faults/disconnect" disconnect(model::WhichSessions) -> model::SessionsHit,
        "For testing: drop connections without notice"),
    route!(POST "/v1/faults/freeze" freeze(model::FreezeSessions) -> model::SessionsHit,
        "For testing: freeze connections"),
    route!(POST "/v1/faults/power-cycle" power_cycle(model::PowerCycle) -> model::PowerCycled,
        "For testing: simulate power loss"),
    route!(POST "/v1/faults/heal" heal(model::Heal) -> model::FaultsRemoved, "End the isolation of initiators"),
    route!(POST "/v1/faults/kill" kill(model::Nothing) -> model::Nothing,
        "For testing: kill the server with SIGKILL; there is no response"),
];

fn unserializable(error: serde_json::Error) -> ApiError {
    ApiError::failed(error.to_string())
}
