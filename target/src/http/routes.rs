//! The route table of the control API. A test checks docs/openapi.json against it.

use std::pin::Pin;
use std::sync::Arc;

use hyper::Method;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::schema::Schema;
use super::schemas as s;
use crate::manager::access::model as access;
use crate::manager::gateway::status as gateways;
use crate::manager::refusal::ApiError;
use crate::manager::snapshots::model as snapshots;
use crate::manager::state::Manager;
use crate::manager::{connections, detach, group, health, io, listing, model, save};
use crate::volume::backup::model as backup;

/// The future that a handler returns.
pub type Answer = Pin<Box<dyn Future<Output = Result<Value, ApiError>> + Send>>;

/// An endpoint and its handler.
#[derive(Clone, Debug)]
pub struct Route {
    /// The HTTP method. GET routes make no changes.
    pub method: Method,
    /// Path.
    pub path: &'static str,
    /// Summary for the OpenAPI document.
    pub summary: &'static str,
    /// The parameters of a GET, or the body of a POST.
    pub question: &'static Schema,
    /// The body of a successful response.
    pub answer: &'static Schema,
    /// Whether the route is served over TCP without a token.
    pub public: bool,
    /// The handler. Its request must already be validated against the `question` schema.
    pub run: fn(Arc<Manager>, Value) -> Answer,
    /// Round-trips a request through its Rust type, to test the type against the schema.
    pub question_type: fn(Value) -> Result<Value, serde_json::Error>,
    /// Round-trips a response through its Rust type, to test the type against the schema.
    pub answer_type: fn(Value) -> Result<Value, serde_json::Error>,
}

macro_rules! route {
    ($method:ident $path:literal $function:ident($question:ident: $asked:ty) -> $answer:ident: $answered:ty, $summary:literal) => {
        Route {
            method: Method::$method,
            path: $path,
            summary: $summary,
            question: &s::$question,
            answer: &s::$answer,
            public: false,
            run: |manager, question| {
                Box::pin(async move {
                    let answer: $answered = manager.$function(typed::<$asked>(question)?).await?;
                    value(answer)
                })
            },
            question_type: |value| again::<$asked>(value),
            answer_type: |value| again::<$answered>(value),
        }
    };
}

/// The path of the only GET route that the read-only token does not allow.
pub(super) const TRACE: &str = "/v1/sessions/trace";

/// The path prefix of the backup routes. Only the control socket serves them, since their responses contain
/// secrets.
pub(super) const BACKUPS: &str = "/v1/backups/";

/// All routes.
pub static ROUTES: &[Route] = &[
    Route {
        public: true,
        ..route!(GET "/health" health(HEALTH_QUERY: health::HealthQuery) -> HEALTH: health::ServerHealth,
            "Whether the server is up and its LUNs are healthy")
    },
    route!(GET "/v1/status" status(NOTHING: model::Nothing) -> STATUS: health::Status, "Show targets and LUNs"),
    route!(GET "/v1/sessions" sessions(NOTHING: model::Nothing) -> SESSIONS: model::Sessions, "List sessions"),
    route!(GET "/v1/sessions/trace" trace(TRACE_QUERY: model::TraceQuery) -> TRACE: model::Trace,
        "Trace the PDUs of a session; the first request starts the trace"),
    route!(GET "/v1/reservations" reservations(RESERVATIONS_QUERY: model::ReservationsQuery) -> RESERVATIONS: model::Reservations,
        "List registrations and reservation holders"),
    route!(GET "/v1/reservations/history" history(HISTORY_QUERY: model::HistoryQuery) -> HISTORY: model::History,
        "Show the reservation history of a LUN"),
    route!(GET "/v1/events" events(EVENTS_QUERY: model::EventsQuery) -> EVENTS: model::Events,
        "List recent events, optionally waiting for new ones"),
    route!(POST "/v1/reload" reload(RELOAD: model::Reload) -> RELOADED: model::Reloaded,
        "Reload the configuration and apply the differences"),
    route!(POST "/v1/save" save(SAVE: save::Save) -> SAVED: save::Saved,
        "Write temporary changes to the configuration file"),
    route!(POST "/v1/drain" drain(DRAIN: model::Drain) -> DRAINED: model::Drained,
        "Refuse new logins and ask initiators to log out"),
    route!(POST "/v1/sessions/logout" logout(LOGOUT: model::Logout) -> SESSIONS_ENDED: model::SessionsEnded,
        "Ask initiators to log out, and drop the sessions that do not"),
    route!(GET "/v1/connections" connections(NOTHING: model::Nothing) -> CONNECTIONS: connections::Connections,
        "List the connections of all sessions"),
    route!(POST "/v1/connections/close" close_connection(CLOSE_CONNECTION: connections::CloseConnection) -> CONNECTIONS_CLOSED: connections::ConnectionsClosed,
        "Close a connection or a session at once"),
    route!(GET "/v1/access" show_access(ACCESS_QUERY: access::AccessQuery) -> ACCESS_RULES: access::AccessRules,
        "Show who may log in to a target or to discovery"),
    route!(POST "/v1/access" change_access(CHANGE_ACCESS: access::ChangeAccess) -> ACCESS_CHANGED: access::AccessChanged,
        "Change the initiators, addresses and CHAP accounts of a target or of discovery"),
    route!(GET "/v1/targets/login" show_login(LOGIN_QUERY: access::LoginQuery) -> TARGET_LOGIN: access::TargetLogin,
        "Show the login keys that a target offers"),
    route!(POST "/v1/targets/login" change_login(TARGET_LOGIN: access::TargetLogin) -> TARGET_LOGIN: access::TargetLogin,
        "Change the login keys that a target offers"),
    route!(GET "/v1/targets" list_targets(NOTHING: model::Nothing) -> TARGET_LIST: listing::TargetList,
        "List targets with the space that they use"),
    route!(POST "/v1/targets" add_target(ADD_TARGET: model::AddTarget) -> TARGET_CHANGED: model::TargetChanged,
        "Add a target"),
    route!(POST "/v1/targets/redirect" redirect_target(REDIRECT_TARGET: model::RedirectTarget) -> TARGET_REDIRECTED: model::TargetRedirected,
        "Redirect logins to a target to another portal"),
    route!(POST "/v1/targets/remove" remove_target(REMOVE_TARGET: model::RemoveTarget) -> TARGET_CHANGED: model::TargetChanged,
        "Remove a target and ask its initiators to log out"),
    route!(GET "/v1/luns" list_luns(LUNS_QUERY: listing::LunsQuery) -> LUN_LIST: listing::LunList,
        "List LUNs with the space that they use, and golden images with their clones"),
    route!(POST "/v1/luns" add_lun(ADD_LUN: model::AddLun) -> LUN_CHANGED: model::LunChanged, "Add a LUN"),
    route!(POST "/v1/luns/remove" remove_lun(LUN_NAME: model::LunName) -> LUN_REMOVED: model::LunRemoved,
        "Stop serving a LUN, and close its image"),
    route!(POST "/v1/luns/grow" grow_lun(GROW_LUN: model::GrowLun) -> LUN_CHANGED: model::LunChanged, "Grow a LUN"),
    route!(POST "/v1/luns/limit" limit_lun(LIMIT_LUN: io::LunLimits) -> LUN_LIMITS: io::LunLimits,
        "Change the IOPS and bandwidth limits of a LUN"),
    route!(POST "/v1/luns/update" update_lun(UPDATE_LUN: model::UpdateLun) -> LUN_CHANGED: model::LunChanged,
        "Change the options of an added LUN without interrupting it"),
    route!(POST "/v1/luns/snapshot" snapshot_lun(SNAPSHOT_LUN: model::SnapshotLun) -> SNAPSHOT: model::Snapshot,
        "Snapshot a LUN: its image becomes the parent of a new one"),
    route!(POST "/v1/luns/reset" reset_lun(FORCE_LUN: model::ForceLun) -> LUN_CHANGED: model::LunChanged,
        "Discard a LUN's changes since its parent image"),
    route!(POST "/v1/luns/detach" detach_lun(DETACH_LUN: detach::DetachLun) -> LUN_CHANGED: model::LunChanged,
        "Make a clone independent of its golden image; the response comes when the data is copied"),
    route!(POST "/v1/luns/reopen" reopen_lun(REOPEN_LUN: model::ForceLun) -> LUN_CHANGED: model::LunChanged,
        "Close the image of a failed LUN and open it again"),
    route!(POST "/v1/luns/eject" eject_medium(FORCE_LUN: model::ForceLun) -> LUN_CHANGED: model::LunChanged,
        "Eject the medium of a removable LUN"),
    route!(POST "/v1/luns/insert" insert_medium(INSERT_MEDIUM: model::InsertMedium) -> LUN_CHANGED: model::LunChanged,
        "Insert a medium into a removable LUN"),
    route!(GET "/v1/snapshots" snapshots(SNAPSHOTS_QUERY: snapshots::SnapshotsQuery) -> TARGET_SNAPSHOTS: snapshots::TargetSnapshots,
        "List snapshots, with the progress of merges"),
    route!(POST "/v1/snapshots" create_snapshot(CREATE_SNAPSHOT: snapshots::CreateSnapshot) -> SNAPSHOT_CHANGED: snapshots::SnapshotChanged,
        "Snapshot all writable LUNs of a target at one instant"),
    route!(POST "/v1/snapshots/revert" revert_snapshot(REVERT_SNAPSHOT: snapshots::RevertSnapshot) -> SNAPSHOT_CHANGED: snapshots::SnapshotChanged,
        "Return the LUNs of a target to a snapshot"),
    route!(POST "/v1/snapshots/delete" delete_snapshot(DELETE_SNAPSHOT: snapshots::DeleteSnapshot) -> SNAPSHOT_CHANGED: snapshots::SnapshotChanged,
        "Delete a snapshot; the response comes when its files are merged"),
    route!(POST "/v1/snapshots/cancel" cancel_merge(DELETE_SNAPSHOT: snapshots::DeleteSnapshot) -> SNAPSHOT_CHANGED: snapshots::SnapshotChanged,
        "Stop the merge of a snapshot that is being deleted"),
    route!(POST "/v1/backups/freeze" freeze_luns(BACKUP_REQUEST: backup::BackupRequest) -> FROZEN: backup::Frozen,
        "For `backup create`, on the control socket only: freeze LUNs at one instant, and describe them"),
    route!(POST "/v1/backups/release" release_backup(BACKUP_REQUEST: backup::BackupRequest) -> BACKUP_RELEASED: backup::BackupReleased,
        "For `backup create`, on the control socket only: delete the snapshots that a backup directory no longer needs"),
    route!(GET "/v1/gateways" gateways(NOTHING: model::Nothing) -> GATEWAYS: gateways::Gateways,
        "List the gateways and the LUNs that they own"),
    route!(GET "/v1/group" show_group(NOTHING: model::Nothing) -> GROUP_CONFIGURATION: group::GroupConfiguration,
        "Show the configuration that the gateways share"),
    route!(POST "/v1/group" apply_group(APPLY_GROUP: group::ApplyGroup) -> RELOADED: model::Reloaded,
        "Change the configuration of all gateways"),
    route!(POST "/v1/gateways/move" move_lun(MOVE_LUN: gateways::MoveLun) -> GATEWAYS: gateways::Gateways,
        "Move a LUN to another gateway"),
    route!(POST "/v1/gateways/drain" drain_gateway(DRAIN_GATEWAY: gateways::DrainGateway) -> GATEWAYS: gateways::Gateways,
        "Move all LUNs off a gateway and keep them off"),
    route!(GET "/v1/faults" faults(NOTHING: model::Nothing) -> FAULTS: model::Faults, "List injected faults"),
    route!(POST "/v1/faults" add_fault(ADD_FAULT: model::AddFault) -> FAULT: model::Fault, "For testing: inject a command fault"),
    route!(POST "/v1/faults/remove" remove_faults(REMOVE_FAULTS: model::RemoveFaults) -> FAULTS_REMOVED: model::FaultsRemoved,
        "Remove faults; delayed operations resume"),
    route!(POST "/v1/faults/attention" force_attention(FORCE_ATTENTION: model::ForceAttention) -> SESSIONS_HIT: model::SessionsHit,
        "For testing: establish a unit attention condition"),
    route!(POST "/v1/faults/disconnect" disconnect(WHICH_SESSIONS: model::WhichSessions) -> SESSIONS_HIT: model::SessionsHit,
        "For testing: drop connections without notice"),
    route!(POST "/v1/faults/freeze" freeze(FREEZE_SESSIONS: model::FreezeSessions) -> SESSIONS_HIT: model::SessionsHit,
        "For testing: freeze connections"),
    route!(POST "/v1/faults/power-cycle" power_cycle(POWER_CYCLE: model::PowerCycle) -> SESSIONS_HIT: model::SessionsHit,
        "For testing: simulate power loss"),
];

fn typed<T: DeserializeOwned>(value: Value) -> Result<T, ApiError> {
    serde_json::from_value(value).map_err(|error| ApiError::malformed(error.to_string()))
}

fn value(answer: impl Serialize) -> Result<Value, ApiError> {
    serde_json::to_value(answer).map_err(|error| ApiError::failed(error.to_string()))
}

fn again<T: DeserializeOwned + Serialize>(value: Value) -> Result<Value, serde_json::Error> {
    serde_json::to_value(serde_json::from_value::<T>(value)?)
}

#[cfg(test)]
mod tests {
    use serde_json::{Map, json};

    use super::*;
    use crate::http::schema::Shape;

    /// An example value with every field set.
    fn example(shape: &Shape) -> Value {
        match shape {
            Shape::Text => json!("text"),
            Shape::Number(max) => json!((*max).min(3)),
            Shape::Fraction => json!(1.5),
            Shape::Flag => json!(true),
            Shape::List(shape) => json!([example(shape)]),
            Shape::Object(schema) => members(schema, true),
        }
    }

    fn members(schema: &Schema, all: bool) -> Value {
        let fields = schema.fields.iter().filter(|field| all || field.required);
        Value::Object(
            fields.map(|field| (field.name.to_owned(), example(&field.shape))).collect::<Map<_, _>>(),
        )
    }

    #[test]
    fn schemas_match_their_types() {
        for route in ROUTES {
            for (schema, typed) in [(route.question, route.question_type), (route.answer, route.answer_type)]
            {
                let whole = members(schema, true);
                assert_eq!(schema.check(&whole), Ok(()), "{}", route.path);
                assert_eq!(typed(whole.clone()).unwrap(), whole, "{}: {}", route.path, schema.name);
                let least = members(schema, false);
                assert_eq!(schema.check(&least), Ok(()), "{}", route.path);
                typed(least).unwrap_or_else(|error| panic!("{}: {error}", route.path));
            }
            let unknown = json!({"surely_not_known": 1});
            assert!(
                (route.question_type)(unknown.clone()).is_err() && route.question.check(&unknown).is_err()
            );
        }
    }
}
