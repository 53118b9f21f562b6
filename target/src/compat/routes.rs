//! The route table of release 0.1.2, frozen. Its handlers are the current ones, and its descriptions refer
//! to the OpenAPI document.

#![allow(non_upper_case_globals, reason = "a schema's static has the schema's name")]

use std::sync::Arc;

use hyper::Method;
use serde_json::Value;

use super::schema::Shape::{Flag, Fraction, List, Number, Object, Text};
use super::schema::{Field, Schema, Shape};
use crate::http::request::Input;
pub use crate::http::routes::Answer;
use crate::manager::refusal::ApiError;
use crate::manager::state::Manager;

#[derive(Clone, Debug)]
pub struct Route {
    pub method: Method,
    pub path: &'static str,
    pub summary: &'static str,
    pub question: &'static Schema,
    pub answer: &'static Schema,
    pub public: bool,
    pub run: fn(Arc<Manager>, Value) -> Answer,
    /// Returns a request if it fits `question`.
    pub question_type: fn(Value) -> Result<Value, serde_json::Error>,
    /// Returns a response if it fits `answer`.
    pub answer_type: fn(Value) -> Result<Value, serde_json::Error>,
}

const ABOUT: &str = "See /openapi.json";
const U16: Shape = Number(u16::MAX as u64);
const U32: Shape = Number(u32::MAX as u64);
const U64: Shape = Number(u64::MAX);

fn current(method: &Method, path: &str) -> Option<&'static crate::http::routes::Route> {
    crate::http::routes::ROUTES.iter().find(|route| route.method == method && route.path == path)
}

fn run(
    method: &Method,
    path: &str,
    manager: Arc<Manager>,
    request: &Value,
    schema: &'static Schema,
) -> Answer {
    let refusal = match current(method, path).map(|route| (route.start)(manager, Input::new(request, false)))
    {
        Some(Ok(answer)) => {
            return Box::pin(async move {
                let mut response = answer.await?;
                Object(schema).prune(&mut response);
                Ok(response)
            });
        }
        Some(Err(error)) => ApiError::malformed(error.to_string()),
        None => ApiError::absent(format!("there is no {path}")),
    };
    Box::pin(std::future::ready(Err(refusal)))
}

fn checked(schema: &Schema, value: Value) -> Result<Value, serde_json::Error> {
    schema.check(&value).map(|()| value).map_err(serde::de::Error::custom)
}

macro_rules! routes {
    ($($method:ident $path:literal $question:ident -> $answer:ident)*) => {
        pub static ROUTES: &[Route] = &[$(Route {
            method: Method::$method,
            path: $path,
            summary: ABOUT,
            question: &$question,
            answer: &$answer,
            public: matches!($path.as_bytes(), b"/health"),
            run: |manager, request| run(&Method::$method, $path, manager, &request, &$answer),
            question_type: |value| checked(&$question, value),
            answer_type: |value| checked(&$answer, value),
        }),*];
    };
}

/// A colon marks a required field, and a question mark an optional one.
macro_rules! schemas {
    ($($name:ident { $($field:ident $mark:tt $shape:expr),* })*) => {$(
        static $name: Schema = Schema { name: stringify!($name), about: ABOUT, fields: &[$(Field {
            name: stringify!($field),
            shape: $shape,
            required: matches!(stringify!($mark).as_bytes(), b":"),
            about: ABOUT,
        }),*] };
    )*};
}

routes! {
    GET "/health" HealthQuery -> Health
    GET "/v1/status" Nothing -> Status
    GET "/v1/sessions" Nothing -> Sessions
    GET "/v1/sessions/trace" TraceQuery -> Trace
    GET "/v1/reservations" ReservationsQuery -> Reservations
    GET "/v1/reservations/history" HistoryQuery -> History
    GET "/v1/events" EventsQuery -> Events
    POST "/v1/reload" Reload -> Reloaded
    POST "/v1/save" Save -> Saved
    POST "/v1/drain" Drain -> Drained
    POST "/v1/sessions/logout" Logout -> SessionsEnded
    GET "/v1/connections" Nothing -> Connections
    POST "/v1/connections/close" CloseConnection -> ConnectionsClosed
    GET "/v1/access" AccessQuery -> AccessRules
    POST "/v1/access" ChangeAccess -> AccessChanged
    GET "/v1/targets/login" LoginQuery -> TargetLogin
    POST "/v1/targets/login" TargetLogin -> TargetLogin
    GET "/v1/targets" Nothing -> TargetList
    POST "/v1/targets" AddTarget -> TargetChanged
    POST "/v1/targets/redirect" RedirectTarget -> TargetRedirected
    POST "/v1/targets/remove" RemoveTarget -> TargetChanged
    GET "/v1/luns" LunsQuery -> LunList
    POST "/v1/luns" AddLun -> LunChanged
    POST "/v1/luns/remove" LunName -> LunRemoved
    POST "/v1/luns/grow" GrowLun -> LunChanged
    POST "/v1/luns/limit" LimitLun -> LunLimits
    POST "/v1/luns/update" UpdateLun -> LunChanged
    POST "/v1/luns/snapshot" SnapshotLun -> Snapshot
    POST "/v1/luns/reset" ForceLun -> LunChanged
    POST "/v1/luns/detach" DetachLun -> LunChanged
    POST "/v1/luns/reopen" ReopenLun -> LunChanged
    POST "/v1/luns/eject" ForceLun -> LunChanged
    POST "/v1/luns/insert" InsertMedium -> LunChanged
    GET "/v1/snapshots" SnapshotsQuery -> TargetSnapshots
    POST "/v1/snapshots" CreateSnapshot -> SnapshotChanged
    POST "/v1/snapshots/revert" RevertSnapshot -> SnapshotChanged
    POST "/v1/snapshots/delete" DeleteSnapshot -> SnapshotChanged
    POST "/v1/snapshots/cancel" DeleteSnapshot -> SnapshotChanged
    POST "/v1/backups/freeze" BackupRequest -> Frozen
    POST "/v1/backups/release" BackupRequest -> BackupReleased
    GET "/v1/gateways" Nothing -> Gateways
    GET "/v1/group" Nothing -> GroupConfiguration
    POST "/v1/group" ApplyGroup -> Reloaded
    POST "/v1/gateways/move" MoveLun -> Gateways
    POST "/v1/gateways/drain" DrainGateway -> Gateways
    GET "/v1/faults" Nothing -> Faults
    POST "/v1/faults" AddFault -> Fault
    POST "/v1/faults/remove" RemoveFaults -> FaultsRemoved
    POST "/v1/faults/attention" ForceAttention -> SessionsHit
    POST "/v1/faults/disconnect" WhichSessions -> SessionsHit
    POST "/v1/faults/freeze" FreezeSessions -> SessionsHit
    POST "/v1/faults/power-cycle" PowerCycle -> SessionsHit
}

schemas! {
    AccessChanged { kept: U64, notes: List(&Text), sessions: Object(&SessionsEnded), target? Text }
    AccessQuery { discovery? Flag, target? Text }
    AccessRules { allow_from: List(&Text), chap: List(&Object(&Account)),
        initiators: List(&Object(&Initiator)), mutual_chap? Object(&Account), others: Text, target? Text }
    Account { secret? Text, secret_file? Text, user: Text }
    AddFault { after? U32, answer? Text, effect: Text, initiator? Text, lun? Text,
        milliseconds? Number(86400000), operation? Text, seconds? Number(86400), times? U32 }
    AddLun { bandwidth? U64, block_size? U32, break_children? Flag, cache? Text, driver? Text, fixed? Flag,
        force? Flag, format? Text, from? Text, from_format? Text, iops? U64, naa? Text, number? U16,
        optional? Flag, path? Text, physical_block? U32, product? Text, read_only? Flag, removable? Flag,
        revision? Text, same_as? Text, second_naa? Text, serial? Text, serial_width? U32, size? U64,
        t10_id? Text, target? Text, vendor? Text, write_through? Flag }
    AddTarget { alias? Text, allow_from? List(&Text), chap_secret_file? Text, chap_user? Text,
        initiators? List(&Text), login? Object(&LoginKeys), luns? List(&Object(&NewLun)), name: Text,
        others? Text, portal_groups? List(&U16), redirect? Object(&Redirect) }
    ApplyGroup { check? Flag, file: Text, force? Flag }
    BackupReleased { notes: List(&Text) }
    BackupRequest { exclude? List(&Text), keep? List(&Text), only? List(&Text), series: Text }
    ChangeAccess { allow_from? List(&Text), discovery? Flag, end_sessions? Flag, force? Flag,
        mutual_chap? Object(&Account), others? Text, remove_chap? List(&Text),
        remove_initiators? List(&Object(&InitiatorSelector)), remove_mutual_chap? Flag,
        set_chap? List(&Object(&Account)), set_initiators? List(&Object(&Initiator)), target? Text,
        within? U16 }
    Claim { epoch: U32, in_force: Flag, node: U16 }
    CloseConnection { connection? U16, session: U16 }
    Connection { connection: U16, initiator: Text, initiator_alias? Text, isid: Text, peer: Text,
        session: U16, target? Text }
    Connections { connections: List(&Object(&Connection)) }
    ConnectionsClosed { connections: U64 }
    Counted { errors: U64, flushes: U64, read_bytes: U64, read_seconds: Fraction, reads: U64, unmaps: U64,
        write_bytes: U64, write_seconds: Fraction, writes: U64 }
    CreateSnapshot { name? Text, target? Text }
    DeleteSnapshot { name: Text, target? Text }
    DetachLun { cancel? Flag, lun: Text }
    Drain { off? Flag, within? U16 }
    DrainGateway { gateway: Text, off? Flag }
    Drained { draining: Flag, sessions: Object(&SessionsEnded) }
    Event { holder? Text, initiator: Text, kind: Text, number: U64, ownership: Flag, subject: Text,
        text: Text, time: Text }
    Events { events: List(&Object(&Event)), last: U64 }
    EventsQuery { after? U64, limit? Number(2048), wait? Number(60) }
    FailedLun { number: U16, path: Text, reason: Text }
    Fault { after: U32, effect: Text, fault: U64, initiator? Text, lun? Text, met: U32, operation? Text,
        over: Flag, seconds? U64, times? U32 }
    Faults { allowed: Flag, faults: List(&Object(&Fault)) }
    FaultsRemoved { removed: U64 }
    ForceAttention { code: Text, initiator? Text, lun: Text }
    ForceLun { force? Flag, lun: Text }
    FreezeSessions { seconds: Number(86400), session? U16, target? Text }
    Frozen { config: Object(&SavedConfig), created: U64, luns: List(&Object(&FrozenLun)), notes: List(&Text) }
    FrozenLun { disk: Object(&SavedDisk), format: Text, inode: U64, layer? Object(&Layer),
        parents: List(&Text), path: Text, temporary: Flag }
    Gateway { drained: Flag, luns: List(&Text), name: Text, portal_group: U16, portals: List(&Text),
        up: Flag }
    Gateways { gateways: List(&Object(&Gateway)) }
    GoldenImage { clones: List(&Text), path: Text }
    GroupConfiguration { gateways: List(&Object(&GroupMember)), text: Text, version: U64 }
    GroupMember { error? Text, name: Text, version: U64 }
    GrowLun { lun: Text, size: U64 }
    Health { commit? Text, group? Text, status: Text, storage: Text, version: Text }
    HealthQuery { strict? Flag }
    History { entries: List(&Object(&HistoryEntry)), lun: Text }
    HistoryEntry { aborted_commands: U64, action: Text, generation: U32, holder? Text, initiator: Text,
        isid: Text, key: Text, outcome: Text, registrations: U64, removed: U64, reservation_type? Number(15),
        service_action_key: Text, time: Text }
    HistoryQuery { limit? Number(10000), lun: Text }
    Initiator { chap? List(&Object(&Account)), from? List(&Text), luns? List(&Object(&MappedLun)),
        mutual_chap? Object(&Account), name? Text, read_only? Flag, read_only_luns? List(&U16) }
    InitiatorSelector { from? List(&Text), name? Text }
    InsertMedium { block_size? U32, format? Text, lun: Text, path? Text, read_only? Flag }
    Layer { identity: Text, snapshot: Text }
    LimitLun { bandwidth? U64, iops? U64, lun: Text }
    ListedLun { disk_usage? U64, golden? Text, number: U16, path: Text, physical_block? U32,
        progress? Fraction, read_only: Flag, size? U64, snapshot_usage? U64, stale_name? Text, state: Text,
        target: Text }
    ListedTarget { alias? Text, disk_usage: U64, luns: U64, name: Text, sessions: U64, size: U64 }
    LoginKeys { data_digest? Text, default_time2retain? U16, default_time2wait? U16,
        error_recovery_level? Number(255), first_burst_length? U32, header_digest? Text, immediate_data? Flag,
        initial_r2t? Flag, max_burst_length? U32, max_connections? U16, max_outstanding_r2t? U16,
        max_recv_data_segment_length? U32, preset? Text }
    LoginQuery { target? Text }
    Logout { session? U16, target? Text, within? U16 }
    Lun { block_size: U32, chain: U64, claim? Object(&Claim), counted: Object(&Counted), erasing? Fraction,
        format: Text, gateway? Object(&LunGateway), health? Object(&LunHealth), holder? Text,
        io? Object(&LunIo), medium: Flag, naa: Text, number: U16, path: Text, read_only: Flag,
        registrations: U64, removable: Flag, reservations_lost? Flag, reserved: Flag, serial: Text, size: U64,
        tasks: U64, thin: Flag }
    LunChanged { lun: Text, path: Text, size: U64 }
    LunGateway { access: Text, owner? Text, reservations_pending? Flag, takeovers: U64 }
    LunHealth { reads_refused: Flag, reason? Text, since? Text, state: Text, writes_refused: Flag }
    LunIo { bandwidth? U64, cache: Text, engine: Text, iops? U64 }
    LunLimits { bandwidth? U64, iops? U64, lun: Text }
    LunList { golden_images: List(&Object(&GoldenImage)), luns: List(&Object(&ListedLun)) }
    LunName { lun: Text }
    LunRemoved { closed: Flag, lun: Text }
    LunsQuery { target? Text }
    MappedLun { lun: U16, number: U16 }
    Memory { budget: U64, used: U64 }
    MoveLun { gateway: Text, lun: Text }
    NewLun { bandwidth? U64, block_size? U32, break_children? Flag, cache? Text, driver? Text, fixed? Flag,
        format? Text, from? Text, from_format? Text, iops? U64, naa? Text, number? U16, optional? Flag,
        path? Text, physical_block? U32, product? Text, read_only? Flag, removable? Flag, revision? Text,
        same_as? Text, second_naa? Text, serial? Text, serial_width? U32, size? U64, t10_id? Text,
        vendor? Text, write_through? Flag }
    Nothing {}
    PowerCycle { only_aptpl? Flag, seconds? Number(3600) }
    Redirect { permanent? Flag, to: Text }
    RedirectTarget { name: Text, redirect? Object(&Redirect) }
    Registration { holds: Flag, initiator: Text, isid: Text, key: Text, logged_in: Flag, target_port: Text }
    Reload { check? Flag, force? Flag }
    Reloaded { added: List(&Text), changed: List(&Text), done: Flag, notes: List(&Text),
        removed: List(&Text) }
    RemoveFaults { fault? U64 }
    RemoveTarget { name: Text, within? U16 }
    ReopenLun { force? Flag, lun: Text }
    Reservations { luns: List(&Object(&ReservedLun)) }
    ReservationsQuery { lun? Text }
    ReservedLun { claim? Object(&Claim), generation: U32, holder? Text, lost: Flag, lun: Text, path: Text,
        registrations: List(&Object(&Registration)), type? Number(15), type_name? Text }
    RevertSnapshot { force? Flag, name? Text, partial? Flag, target? Text }
    Save { check? Flag, discovery? Flag, lun? Text, target? Text }
    Saved { file: Text, notes: List(&Text), saved: List(&Text) }
    SavedConfig { secrets: List(&Text), text: Text }
    SavedDisk { fenceable: Flag, logical_block: U32, lun: Text, name: Text, physical_block: U32, size: U64,
        state: Object(&SavedState), state_directory: Text }
    SavedState { claims: Text, naa: Text, parameters? Text, serial: Text }
    Session { bytes_read: U64, bytes_written: U64, commands: U64, conflicts: U64, connections: U64,
        failed: U64, initiator: Text, isid: Text, luns: List(&U16), peer: Text, portal_group? U16,
        session: U16, since: Text, target? Text, tasks: U64 }
    Sessions { sessions: List(&Object(&Session)) }
    SessionsEnded { dropped: U64, obeyed: U64, remaining: U64 }
    SessionsHit { sessions: U64 }
    Snapshot { children: List(&Text), lun: Text, parent: Text, path: Text }
    SnapshotChanged { luns: List(&U16), name: Text, target: Text }
    SnapshotFile { disk_usage: U64, number: U16, path: Text }
    SnapshotLun { lun: Text, name? Text }
    SnapshotsQuery { target? Text }
    Status { draining: Flag, memory? Object(&Memory), pid: U32, portals: List(&Text),
        targets: List(&Object(&Target)), temporary? List(&Text), version: Text, warnings? List(&Text) }
    Target { alias? Text, allow_from? List(&Text), failed_luns? List(&Object(&FailedLun)),
        luns: List(&Object(&Lun)), name: Text, portal_groups? List(&U16), redirect? Object(&Redirect),
        sessions: U64 }
    TargetChanged { name: Text, sessions: Object(&SessionsEnded) }
    TargetList { targets: List(&Object(&ListedTarget)) }
    TargetLogin { login: Object(&LoginKeys), target? Text }
    TargetRedirected { name: Text, redirect? Object(&Redirect) }
    TargetSnapshot { created: U64, current: Flag, files: List(&Object(&SnapshotFile)), name: Text,
        parent? Text, progress? Fraction, state: Text, target: Text }
    TargetSnapshots { snapshots: List(&Object(&TargetSnapshot)) }
    Trace { ended: Flag, last: U64, pdus: List(&Object(&TracedPdu)) }
    TraceQuery { after? U64, data? Flag, session: U16, wait? Number(60) }
    TracedPdu { bytes? Text, connection: U16, from_initiator: Flag, initiator: Text, length: U64,
        microseconds: U64, number: U64, reservation? Text, target: Text, text: Text, time: Text }
    UpdateLun { bandwidth? U64, block_size? U32, break_children? Flag, cache? Text, driver? Text, fixed? Flag,
        format? Text, from? Text, from_format? Text, iops? U64, lun: Text, naa? Text, optional? Flag,
        physical_block? U32, product? Text, read_only? Flag, removable? Flag, revision? Text,
        second_naa? Text, serial? Text, serial_width? U32, size? U64, t10_id? Text, vendor? Text,
        write_through? Flag }
    WhichSessions { session? U16, target? Text }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn example(shape: &Shape, all: bool) -> Value {
        match shape {
            Text => json!("text"),
            Number(max) => json!(max),
            Fraction => json!(1.5),
            Flag => json!(true),
            List(shape) => json!([example(shape, all)]),
            Object(schema) => {
                let fields = schema.fields.iter().filter(|field| all || field.required);
                fields.map(|field| (field.name, example(&field.shape, all))).collect()
            }
        }
    }

    #[test]
    fn released_requests_are_still_accepted() {
        for route in ROUTES {
            let validate = current(&route.method, route.path).unwrap().description.validate;
            for all in [true, false] {
                let request = example(&Object(route.question), all);
                assert_eq!((route.question_type)(request.clone()).unwrap(), request);
                validate(Input::new(&request, false))
                    .unwrap_or_else(|error| panic!("{}: {error}", route.path));
            }
        }
    }

    #[test]
    fn frozen_schemas_validate_queries_and_bodies() {
        assert_eq!(TraceQuery.parameters("session=7&data=true"), Ok(json!({"session": 7, "data": true})));
        for query in ["", "session=x", "session=1&wait=61", "session=1&more=1"] {
            assert!(TraceQuery.parameters(query).is_err(), "{query}");
        }
        let body = json!({"name": "t", "alias": null, "luns": [{"path": 1}]});
        assert_eq!(AddTarget.check(&body).unwrap_err(), "`luns[0].path` must be text, not a number");
    }

    #[test]
    fn responses_fit_the_frozen_schema_only_without_later_fields() {
        let event = json!({"number": 1, "time": "", "kind": "", "subject": "", "initiator": "", "text": "",
                           "ownership": false, "summary": "a logged in"});
        let mut response = json!({"events": [event], "last": 1});
        assert!(Events.check(&response).unwrap_err().contains("summary"));
        Object(&Events).prune(&mut response);
        assert_eq!(Events.check(&response), Ok(()));
    }
}
