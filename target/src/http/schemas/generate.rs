//! Generates `schemas.rs` from the JSON Schemas that `schemars` derives for the request and response types.
//!
//! The schemas cannot be derived at run time, because the public `static`
//! [`ROUTES`](crate::http::routes::ROUTES) refers to them. After changing a type, set `LUNKEEP_WRITE=1` and
//! run this module's test, then the `openapi` test. For a new route, first add its types to `definitions`.

use schemars::SchemaGenerator;
use serde_json::{Map, Value};

use crate::manager::access::model as access;
use crate::manager::gateway::status as gateways;
use crate::manager::snapshots::model as snapshots;
use crate::manager::{connections, detach, group, health, io, listing, model, refusal, save};
use crate::volume::backup::model as backup;

const HEADER: &str = "\
//! The schema of each request and response. Generated from their types by `schemas/generate.rs`; do not edit.

use super::schema::Shape::{Flag, Fraction, List, Number, Object, Text};
use super::schema::{Schema, may, must};

#[cfg(test)]
mod generate;

";

/// The schemas by name, including those of nested types.
fn definitions() -> Map<String, Value> {
    let mut generator = SchemaGenerator::default();
    macro_rules! add {
        ($($module:ident::{$($name:ident),*})*) => { $($(generator.subschema_for::<$module::$name>();)*)* };
    }
    add! {
        access::{AccessQuery, AccessChanged, AccessRules, ChangeAccess, LoginQuery, TargetLogin}
        backup::{BackupReleased, BackupRequest, Frozen}
        connections::{CloseConnection, Connections, ConnectionsClosed}
        detach::{DetachLun}
        gateways::{DrainGateway, Gateways, MoveLun}
        group::{ApplyGroup, GroupConfiguration}
        health::{HealthQuery, ServerHealth, Status}
        io::{LunLimits}
        listing::{LunList, LunsQuery, TargetList}
        model::{
            AddFault, AddLun, AddTarget, Drain, Drained, Events, EventsQuery, Faults, FaultsRemoved, ForceAttention, ForceLun, FreezeSessions,
            GrowLun, History, HistoryQuery, InsertMedium, Logout, LunChanged, LunName, LunRemoved, Nothing, PowerCycle,
            RedirectTarget, Reload, Reloaded, RemoveFaults, RemoveTarget, Reservations, ReservationsQuery, Sessions,
            SessionsHit, Snapshot, SnapshotLun, TargetChanged, TargetRedirected, Trace, TraceQuery, UpdateLun,
            WhichSessions
        }
        refusal::{Body}
        save::{Save, Saved}
        snapshots::{CreateSnapshot, DeleteSnapshot, RevertSnapshot, SnapshotChanged, SnapshotsQuery, TargetSnapshots}
    }
    let mut definitions = generator.take_definitions(true);
    // Add aliases for the types that have two schema names in the API.
    for (alias, name) in [("LimitLun", "LunLimits"), ("ReopenLun", "ForceLun")] {
        definitions.insert(alias.into(), definitions[name].clone());
    }
    definitions.sort_keys();
    definitions
}

/// Converts a type name to a constant name, such as `LunHealth` to `LUN_HEALTH`.
fn identifier(name: &str) -> String {
    let words = name.chars().flat_map(|c| c.is_ascii_uppercase().then_some('_').into_iter().chain([c]));
    words.skip(1).collect::<String>().to_uppercase()
}

/// The first paragraph of a doc comment, on one line.
fn about(schema: &Value) -> String {
    let text = schema["description"].as_str().unwrap_or_else(|| panic!("no doc comment: {schema}"));
    text.split("\n\n").next().unwrap().replace('\n', " ")
}

fn shape(schema: &Value) -> String {
    // For an `Option`, use the inner type, which `anyOf` lists before `null`.
    let schema = schema["anyOf"].get(0).unwrap_or(schema);
    if let Some(reference) = schema["$ref"].as_str() {
        return format!("Object(&{})", identifier(reference.rsplit('/').next().unwrap()));
    }
    match schema["type"].get(0).unwrap_or(&schema["type"]).as_str() {
        Some("string") => "Text".into(),
        Some("boolean") => "Flag".into(),
        Some("number") => "Fraction".into(),
        Some("array") => format!("List(&{})", shape(&schema["items"])),
        Some("integer") if schema["minimum"] == 0 => match schema["maximum"].as_u64() {
            Some(maximum) => format!("Number({maximum})"),
            None if schema["format"] == "uint32" => "Number(u32::MAX as u64)".into(),
            None => "Number(u64::MAX)".into(),
        },
        _ => panic!("no `Shape` for {schema}"),
    }
}

fn source() -> String {
    let mut text = String::from(HEADER);
    for (name, schema) in definitions() {
        text += &format!(
            "#[rustfmt::skip] pub(super) static {}: Schema = Schema {{ name: {name:?}, about: {:?}, fields: &[\n",
            identifier(&name),
            about(&schema),
        );
        for (field, property) in schema["properties"].as_object().into_iter().flatten() {
            let required =
                schema["required"].as_array().is_some_and(|all| all.iter().any(|own| own == field));
            let (kind, about) = (if required { "must" } else { "may" }, about(property));
            text +=
                &format!("    {kind}({field:?}, {}, {:?}),\n", shape(property), about.trim_end_matches('.'));
        }
        text += "]};\n";
    }
    text
}

#[test]
fn generated_schemas_are_current() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/src/http/schemas.rs");
    if std::env::var_os("LUNKEEP_WRITE").is_some() {
        std::fs::write(path, source()).unwrap();
    }
    let current = std::fs::read_to_string(path).unwrap();
    assert!(current == source(), "schemas.rs is out of date: run this test with LUNKEEP_WRITE=1");
}
