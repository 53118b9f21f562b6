//! Generates docs/openapi.json, which the server embeds, from the routes and their types. Only tests compile
//! this module, so that the program needs no `schemars`.

use hyper::Method;
use schemars::generate::SchemaSettings;
use serde_json::{Map, Value, json};

use super::pages::PAGES;
use super::request::Input;
use super::routes::Kind;
use super::routes::{ROUTES, Route, TRACE};
use crate::manager::model::Preview;
use crate::manager::refusal::Body;

const SCHEMAS: &str = "/components/schemas/";

/// Requests whose schema has another name than its type. Generated clients use these names.
const ALIASES: [(&str, &str); 5] = [
    ("/v1/luns/remove", "LunName"),
    ("/v1/snapshots/cancel", "CancelMerge"),
    ("/v1/luns/limit", "LimitLun"),
    ("/v1/targets/login", "ChangeLogin"),
    ("/v1/luns/reopen", "ReopenLun"),
];

/// The error statuses and their descriptions.
const REFUSALS: [(u16, &str); 8] = [
    (400, "Invalid request: not JSON, or a field is unknown, missing or of the wrong type"),
    (401, "Over the network: the token is missing or wrong"),
    (403, "Over the network: the token is read-only"),
    (404, "Not found"),
    (405, "Method not allowed"),
    (409, "Conflicts with the current state or with another change in progress; nothing was changed"),
    (413, "The body is too long"),
    (500, "The operation failed after it started; the message describes the resulting state"),
];

fn document() -> Value {
    let settings = SchemaSettings::draft2020_12().with(|settings| settings.definitions_path = SCHEMAS.into());
    let mut generator = settings.into_generator();
    generator.subschema_for::<Body>();
    generator.subschema_for::<Preview>();
    let mut name = |schema: fn(&mut _) -> schemars::Schema| {
        let reference = schema(&mut generator).to_value();
        reference["$ref"].as_str().unwrap().rsplit('/').next().unwrap().to_owned()
    };
    let names: Vec<_> = ROUTES
        .iter()
        .map(|route| (name(route.description.request), name(route.description.response)))
        .collect();
    let mut schemas = generator.take_definitions(true);
    schemas.values_mut().for_each(|schema| *schema = object(schema));

    let mut paths = json!({});
    for (route, (request, response)) in ROUTES.iter().zip(&names) {
        paths[route.path][route.method.as_str().to_lowercase()] =
            operation(route, request, response, &mut schemas);
    }
    for page in PAGES {
        let kind = page.content_type.split(';').next().unwrap();
        let success = json!({"description": page.summary, "content": {kind: {"schema": {"type": "string"}}}});
        paths[page.path]["get"] = outline(page.summary, success, page.is_public(), false);
    }
    // Queries are described by their parameters instead.
    let used = json!([paths, schemas]).to_string();
    schemas.retain(|name, _| used.contains(&format!("{SCHEMAS}{name}\"")));
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "Lunkeep target",
            "version": "1",
            "description": "The control interface of a running `lunkeep-target serve`: over its Unix socket, and over \
                TCP with a token. Sizes are in bytes, times in seconds. See docs/programming/api.md.",
            "license": {"name": "MIT OR Apache-2.0", "identifier": "MIT OR Apache-2.0"},
        },
        "servers": [{"url": "/"}],
        "security": [{"token": []}],
        "paths": paths,
        "components": {
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer", "description": "Over the network only"}},
            "schemas": schemas,
        },
    })
}

fn content(schema: &str) -> Value {
    json!({"application/json": {"schema": {"$ref": format!("#{SCHEMAS}{schema}")}}})
}

/// The parts of an operation that routes and pages share.
fn outline(summary: &str, success: Value, public: bool, may_forbid: bool) -> Value {
    let mut operation = json!({"summary": summary, "responses": {"200": success}});
    for (status, about) in REFUSALS {
        if !(status == 401 && public || status == 403 && !may_forbid) {
            operation["responses"][status.to_string()] =
                json!({"description": about, "content": content("Error")});
        }
    }
    if public {
        operation["security"] = json!([]);
    }
    operation
}

fn operation(route: &Route, request: &str, response: &str, schemas: &mut Map<String, Value>) -> Value {
    let success = json!({"description": schemas[response]["description"], "content": content(response)});
    let may_forbid = route.method != Method::GET || route.path == TRACE;
    let mut operation = outline(route.description.summary, success, route.public, may_forbid);
    if route.path == "/health" {
        operation["responses"]["503"] =
            json!({"description": "With `strict`: a LUN is stalled or failed", "content": content("Error")});
    }
    let mut schema = schemas[request].clone();
    if route.kind != Kind::Plain {
        // An extension, so that a generated client keeps one type for the response.
        operation["x-dry-run-response"] = content("Preview");
        schema["properties"]["dry_run"] = json!({
            "anyOf": [{"type": "boolean"}, {"type": "null"}],
            "description": "Make all checks, change nothing, and answer with a `Preview`",
        });
    }
    if route.kind == Kind::Saved {
        schema["properties"]["temporary"] = json!({
            "anyOf": [{"type": "boolean"}, {"type": "null"}],
            "description": "True: do not save the change. False: fail if the server has no configuration file",
        });
    }
    if route.method == Method::GET {
        let parameter = |(name, field): (&String, &Value)| {
            json!({"name": name, "in": "query", "required": is_required(&schema, name),
                   "description": field["description"], "schema": bare(field)})
        };
        let parameters: Vec<_> = fields(&schema).map(parameter).collect();
        if !parameters.is_empty() {
            operation["parameters"] = parameters.into();
        }
    } else {
        let name = ALIASES.iter().find(|(path, _)| *path == route.path).map_or(request, |(_, alias)| alias);
        operation["requestBody"] =
            json!({"required": schema["required"] != json!([]), "content": content(name)});
        schemas.insert(name.into(), schema);
    }
    operation
}

fn fields(object: &Value) -> impl Iterator<Item = (&String, &Value)> {
    object["properties"].as_object().into_iter().flatten()
}

fn is_required(object: &Value, name: &str) -> bool {
    object["required"].as_array().is_some_and(|names| names.contains(&name.into()))
}

/// The first paragraph of a doc comment, on one line.
fn about(schema: &Value) -> String {
    let text = schema["description"].as_str().unwrap_or_else(|| panic!("no doc comment: {schema}"));
    text.split("\n\n").next().unwrap().replace('\n', " ")
}

/// A field's type, without `null`, annotations and the formats that only `schemars` knows.
fn bare(field: &Value) -> Value {
    let mut schema = field["anyOf"].get(0).unwrap_or(field).clone();
    if let Some(kind) = schema["type"].get(0).cloned() {
        schema["type"] = kind;
    }
    if schema["type"] == "array" {
        schema["items"] = bare(&schema["items"]);
    } else if schema["type"] == "number" {
        schema["minimum"] = 0.into();
    } else if schema["format"] == "uint32" && schema["maximum"].is_null() {
        schema["maximum"] = u32::MAX.into();
    }
    schema.as_object_mut().unwrap().retain(|key, _| !["default", "description", "format"].contains(&&**key));
    schema
}

/// Rewrites a struct's schema in the form that clients know from earlier releases.
fn object(schema: &Value) -> Value {
    let property = |(name, field): (&String, &Value)| {
        let mut property = match is_required(schema, name) {
            true => bare(field),
            false => json!({"anyOf": [bare(field), {"type": "null"}]}),
        };
        if property.get("$ref").is_none() {
            property["description"] = about(field).trim_end_matches('.').into();
        }
        (name.clone(), property)
    };
    let required: Vec<_> =
        fields(schema).map(|(name, _)| name).filter(|name| is_required(schema, name)).collect();
    json!({
        "type": "object",
        "description": about(schema),
        "properties": fields(schema).map(property).collect::<Map<_, _>>(),
        "required": required,
        "additionalProperties": false,
    })
}

/// Prints each field and response on one line, which keeps the embedded file small and its diffs readable.
fn print(value: &Value, depth: usize) -> String {
    let indent = " ".repeat(depth);
    match value.as_object().filter(|members| depth < 5 && !members.is_empty()) {
        Some(members) => {
            let line = |(name, member)| format!("{indent} {name:?}: {}", print(member, depth + 1));
            format!("{{\n{}\n{indent}}}", members.iter().map(line).collect::<Vec<_>>().join(",\n"))
        }
        None => value.to_string(),
    }
}

#[test]
fn openapi_document_is_current() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/openapi.json");
    let text = print(&document(), 0) + "\n";
    if std::env::var_os("LUNKEEP_WRITE").is_some() {
        std::fs::write(path, &text).unwrap();
    }
    let kept = std::fs::read_to_string(path).unwrap();
    assert!(kept == text, "docs/openapi.json is old: run this test with LUNKEEP_WRITE=1");
}

#[test]
fn every_ref_in_openapi_document_resolves() {
    let document = document();
    for part in document.to_string().split("\"$ref\":\"#").skip(1) {
        let pointer = part.split('"').next().unwrap();
        assert!(document.pointer(pointer).is_some(), "{pointer}");
    }
}

/// A value of `schema` with every field set, and every number at its maximum.
fn example(document: &Value, schema: &Value) -> Value {
    let schema = bare(schema);
    if let Some(reference) = schema["$ref"].as_str() {
        return example(document, document.pointer(&reference[1..]).unwrap());
    }
    match schema["type"].as_str().unwrap() {
        "string" => json!(schema["enum"][0].as_str().unwrap_or("text")),
        "boolean" => json!(true),
        "integer" => schema["maximum"].as_u64().unwrap_or(u64::MAX).into(),
        "number" => json!(0.5),
        "array" => json!([example(document, &schema["items"])]),
        _ => fields(&schema).map(|(name, field)| (name.clone(), example(document, field))).collect(),
    }
}

#[test]
fn requests_are_validated_as_documented() {
    for route in ROUTES {
        let mut generator = schemars::SchemaGenerator::default();
        let reference = (route.description.request)(&mut generator).to_value();
        let types = json!({"$defs": generator.take_definitions(true)});
        let schema = types.pointer(&reference["$ref"].as_str().unwrap()[1..]).unwrap();
        let accepts =
            |request: &Value| (route.description.validate)(Input { query: "", body: request }).is_ok();
        let whole = example(&types, schema);
        assert!(accepts(&whole), "{}: {whole}", route.path);
        for (name, field) in fields(schema) {
            let mut request = whole.clone();
            if let Some(maximum) = bare(field)["maximum"].as_u64() {
                request[name] = (maximum + 1).into();
                assert!(!accepts(&request), "{}: {name} has no maximum", route.path);
            }
            request.as_object_mut().unwrap().remove(name);
            assert_eq!(accepts(&request), !is_required(schema, name), "{} without {name}", route.path);
        }
    }
}
