//! The OpenAPI 3.1 description of the control interface, made from the tables of routes, pages and schemas.

use std::collections::BTreeMap;

use hyper::Method;
use serde_json::{Map, Value, json};

use super::pages::PAGES;
use super::routes::TRACE;
use super::routes::{ROUTES, Route};
use super::schema::{Field, Schema, Shape};
use super::schemas;

/// The error statuses and their descriptions.
pub(super) const REFUSALS: [(u16, &str); 8] = [
    (400, "Invalid request: not JSON, or a field is unknown, missing or of the wrong type"),
    (401, "Over the network: the token is missing or wrong"),
    (403, "Over the network: the token is read-only"),
    (404, "Not found"),
    (405, "Method not allowed"),
    (409, "Conflicts with the current state or with another change in progress; nothing was changed"),
    (413, "The body is too long"),
    (500, "The operation failed after it started; the message describes the resulting state"),
];

/// The document, pretty-printed so that diffs are readable.
#[must_use]
pub(super) fn document() -> String {
    let mut paths: BTreeMap<&str, Map<String, Value>> = BTreeMap::new();
    let mut known = BTreeMap::new();
    for route in ROUTES {
        collect(route.answer, &mut known);
        let method = route.method.as_str().to_lowercase();
        paths.entry(route.path).or_default().insert(method, operation(route, &mut known));
    }
    collect(&schemas::ERROR, &mut known);
    for page in PAGES {
        let kind = page.content_type.split(';').next().unwrap_or_default();
        let answer =
            json!({"description": page.summary, "content": { kind: {"schema": {"type": "string"}} }});
        let mut operation =
            json!({"summary": page.summary, "responses": answers(&answer, page.is_public(), false)});
        if page.is_public() {
            operation["security"] = json!([]);
        }
        paths.entry(page.path).or_default().insert("get".into(), operation);
    }
    let schemas: Map<String, Value> =
        known.into_values().map(|schema| (schema.name.to_owned(), object(schema))).collect();
    let document = json!({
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
    });
    // Serializing a `Value` cannot fail.
    let mut text = serde_json::to_string_pretty(&document).unwrap_or_default();
    text.push('\n');
    text
}

fn operation(route: &'static Route, known: &mut BTreeMap<&'static str, &'static Schema>) -> Value {
    let answer = json!({"description": route.answer.about, "content": {"application/json": {"schema": reference(route.answer)}}});
    let may_forbid = route.method != Method::GET || route.path == TRACE;
    let mut operation =
        json!({"summary": route.summary, "responses": answers(&answer, route.public, may_forbid)});
    if route.public {
        operation["security"] = json!([]);
    }
    if route.path == "/health" {
        let content = json!({"application/json": {"schema": reference(&schemas::ERROR)}});
        operation["responses"]["503"] =
            json!({"description": "With `strict`: a LUN is stalled or failed", "content": content});
    }
    if route.method == Method::GET {
        let parameter = |field: &Field| {
            json!({"name": field.name, "in": "query", "required": field.required, "description": field.about,
                   "schema": shape(&field.shape)})
        };
        let parameters: Vec<Value> = route.question.fields.iter().map(parameter).collect();
        if !parameters.is_empty() {
            operation["parameters"] = parameters.into();
        }
    } else {
        collect(route.question, known);
        let required = route.question.fields.iter().any(|field| field.required);
        operation["requestBody"] = json!({"required": required, "content": {"application/json": {"schema": reference(route.question)}}});
    }
    operation
}

fn answers(success: &Value, public: bool, may_forbid: bool) -> Value {
    let mut answers = Map::from_iter([("200".to_owned(), success.clone())]);
    for (status, about) in
        REFUSALS.iter().filter(|(status, _)| !(public && *status == 401 || !may_forbid && *status == 403))
    {
        let schema = reference(&schemas::ERROR);
        let body = json!({"description": about, "content": {"application/json": {"schema": schema}}});
        answers.insert(status.to_string(), body);
    }
    Value::Object(answers)
}

fn collect(schema: &'static Schema, known: &mut BTreeMap<&'static str, &'static Schema>) {
    known.insert(schema.name, schema);
    for field in schema.fields {
        let mut inner = &field.shape;
        while let Shape::List(items) = inner {
            inner = items;
        }
        if let Shape::Object(schema) = inner {
            collect(schema, known);
        }
    }
}

fn reference(schema: &Schema) -> Value {
    json!({"$ref": format!("#/components/schemas/{}", schema.name)})
}

fn shape(shape: &Shape) -> Value {
    match shape {
        Shape::Text => json!({"type": "string"}),
        Shape::Number(u64::MAX) => json!({"type": "integer", "minimum": 0}),
        Shape::Number(max) => json!({"type": "integer", "minimum": 0, "maximum": max}),
        Shape::Fraction => json!({"type": "number", "minimum": 0}),
        Shape::Flag => json!({"type": "boolean"}),
        Shape::Object(schema) => reference(schema),
        Shape::List(items) => json!({"type": "array", "items": self::shape(items)}),
    }
}

fn object(schema: &Schema) -> Value {
    let property = |field: &Field| {
        let own = shape(&field.shape);
        let value = match (field.required, own.get("$ref").is_some()) {
            (true, true) => own,
            (false, _) => json!({"anyOf": [own, {"type": "null"}], "description": field.about}),
            (true, false) => {
                let mut value = own;
                value["description"] = field.about.into();
                value
            }
        };
        (field.name.to_owned(), value)
    };
    let required: Vec<&str> =
        schema.fields.iter().filter(|field| field.required).map(|field| field.name).collect();
    json!({
        "type": "object",
        "description": schema.about,
        "properties": schema.fields.iter().map(property).collect::<Map<_, _>>(),
        "required": required,
        "additionalProperties": false,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `LUNKEEP_WRITE=1` regenerates the file.
    #[test]
    fn openapi_document_is_current() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/openapi.json");
        if std::env::var_os("LUNKEEP_WRITE").is_some() {
            std::fs::write(path, document()).unwrap();
        }
        let kept = std::fs::read_to_string(path).unwrap();
        assert!(kept == document(), "docs/openapi.json is old: run this test with LUNKEEP_WRITE=1");
    }

    #[test]
    fn every_ref_in_openapi_document_resolves() {
        let text = document();
        let document: Value = serde_json::from_str(&text).unwrap();
        for part in text.split("\"$ref\": \"#").skip(1) {
            let pointer = part.split('"').next().unwrap();
            assert!(document.pointer(pointer).is_some(), "{pointer}");
        }
    }
}
