//! Schemas of requests and responses, used to validate requests and to build the OpenAPI document. They are
//! generated from the types in [`model`](crate::manager::model).

use percent_encoding::percent_decode_str;
use serde_json::{Map, Value};

use lunkeep_common::config::nearest;

/// The type of a JSON value.
#[derive(Clone, Copy, Debug)]
pub enum Shape {
    /// Text.
    Text,
    /// An integer from 0 to this maximum.
    Number(u64),
    /// A floating-point number.
    Fraction,
    /// true or false.
    Flag,
    /// An object.
    Object(&'static Schema),
    /// A list whose elements have the given shape.
    List(&'static Shape),
}

/// A member of an object.
#[derive(Clone, Copy, Debug)]
pub struct Field {
    /// The field's name.
    pub name: &'static str,
    /// The field's type.
    pub shape: Shape,
    /// Whether the field must be present and not `null`.
    pub required: bool,
    /// The field's description.
    pub about: &'static str,
}

/// The schema of a JSON object.
#[derive(Clone, Copy, Debug)]
pub struct Schema {
    /// The schema's name in the OpenAPI document.
    pub name: &'static str,
    /// The schema's description.
    pub about: &'static str,
    /// The object's fields. No other fields are allowed.
    pub fields: &'static [Field],
}

/// Defines a required field.
pub(super) const fn must(name: &'static str, shape: Shape, about: &'static str) -> Field {
    Field { name, shape, required: true, about }
}

/// Defines an optional field, which may be absent or `null`.
pub(super) const fn may(name: &'static str, shape: Shape, about: &'static str) -> Field {
    Field { name, shape, required: false, about }
}

impl Shape {
    const fn wanted(&self) -> &'static str {
        match self {
            Self::Text => "text",
            Self::Number(_) => "a whole number",
            Self::Fraction => "a number",
            Self::Flag => "true or false",
            Self::Object(_) => "an object",
            Self::List(_) => "a list",
        }
    }

    fn check(&self, value: &Value, at: &str) -> Result<(), String> {
        let wrong = || format!("`{at}` must be {}, not {}", self.wanted(), kind_of(value));
        match (self, value) {
            (Self::Text, Value::String(_))
            | (Self::Flag, Value::Bool(_))
            | (Self::Fraction, Value::Number(_)) => Ok(()),
            (Self::Number(max), Value::Number(number)) => match number.as_u64() {
                Some(number) if number <= *max => Ok(()),
                _ => Err(format!("`{at}` must be a whole number from 0 to {max}, not {number}")),
            },
            (Self::Object(schema), Value::Object(members)) => {
                schema.check_members(members, &format!("{at}."))
            }
            (Self::List(shape), Value::Array(items)) => {
                items.iter().enumerate().try_for_each(|(n, item)| shape.check(item, &format!("{at}[{n}]")))
            }
            _ => Err(wrong()),
        }
    }
}

fn kind_of(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "true or false",
        Value::Number(_) => "a number",
        Value::String(_) => "text",
        Value::Array(_) => "a list",
        Value::Object(_) => "an object",
    }
}

impl Schema {
    /// Validates an object.
    ///
    /// # Errors
    /// Names the first field that is unknown, missing or of the wrong type.
    pub fn check(&self, value: &Value) -> Result<(), String> {
        match value {
            Value::Object(members) => self.check_members(members, ""),
            other => Err(format!("expected an object, not {}", kind_of(other))),
        }
    }

    fn check_members(&self, members: &Map<String, Value>, at: &str) -> Result<(), String> {
        for (name, value) in members {
            let Some(field) = self.fields.iter().find(|field| field.name == name) else {
                return Err(self.unknown(name, at));
            };
            if !value.is_null() || field.required {
                field.shape.check(value, &format!("{at}{name}"))?;
            }
        }
        match self.fields.iter().find(|field| field.required && !members.contains_key(field.name)) {
            Some(field) => Err(format!("`{at}{}` is missing: {}", field.name, field.about)),
            None => Ok(()),
        }
    }

    fn unknown(&self, name: &str, at: &str) -> String {
        let known = self.fields.iter().map(|field| field.name);
        match nearest::of(name, known.clone()) {
            Some(near) => format!("unknown field `{at}{name}`; did you mean `{near}`?"),
            None if self.fields.is_empty() => {
                format!("unknown field `{at}{name}`: this request takes no fields")
            }
            None => {
                let all: Vec<_> = known.map(|name| format!("`{name}`")).collect();
                format!("unknown field `{at}{name}`; valid fields are {}", all.join(", "))
            }
        }
    }

    /// Parses and validates a query string as an object.
    ///
    /// # Errors
    /// Fails on invalid percent-encoding or a repeated parameter, and as [`Schema::check`].
    pub fn parameters(&self, query: &str) -> Result<Value, String> {
        let mut members = Map::new();
        for pair in query.split('&').filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            let (name, value) = (decoded(name)?, decoded(value)?);
            let shape = self.fields.iter().find(|field| field.name == name).map(|field| field.shape);
            let value = match shape {
                Some(Shape::Number(_)) => value.parse::<u64>().map_or(Value::String(value), Value::from),
                Some(Shape::Flag) => value.parse::<bool>().map_or(Value::String(value), Value::from),
                _ => Value::String(value),
            };
            if members.insert(name.clone(), value).is_some() {
                return Err(format!("`{name}` appears twice"));
            }
        }
        let value = Value::Object(members);
        self.check(&value)?;
        Ok(value)
    }
}

/// Percent-decodes a query component.
fn decoded(text: &str) -> Result<String, String> {
    let wrong = || format!("{text:?} is not valid percent-encoded UTF-8");
    // Reject malformed escapes here, because `percent_decode_str` would pass a stray `%` through.
    let is_escape = |rest: &str| rest.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
    if !text.split('%').skip(1).all(is_escape) {
        return Err(wrong());
    }
    percent_decode_str(&text.replace('+', " ")).decode_utf8().map(String::from).map_err(|_| wrong())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    static INNER: Schema = Schema { name: "Inner", about: "", fields: &[must("to", Shape::Text, "where")] };
    static OUTER: Schema = Schema {
        name: "Outer",
        about: "",
        fields: &[
            must("lun", Shape::Text, "the LUN"),
            may("size", Shape::Number(100), "its size"),
            may("inner", Shape::List(&Shape::Object(&INNER)), ""),
            may("on", Shape::Flag, ""),
        ],
    };

    #[test]
    fn errors_name_the_field() {
        for (value, parts) in [
            (json!({"lun": "0", "size": 1, "inner": [{"to": "x"}], "on": null}), ""),
            (json!([]), "expected an object, not a list"),
            (json!({}), "`lun` is missing: the LUN"),
            (json!({"lun": 0}), "`lun` must be text, not a number"),
            (json!({"lun": null}), "`lun` must be text, not null"),
            (json!({"lun": "0", "siez": 1}), "unknown field `siez`; did you mean `size`?"),
            (json!({"lun": "0", "more": 1}), "valid fields are `lun`, `size`"),
            (json!({"lun": "0", "size": "1"}), "`size` must be a whole number, not text"),
            (json!({"lun": "0", "size": 101}), "from 0 to 100, not 101"),
            (json!({"lun": "0", "size": 1.5}), "from 0 to 100, not 1.5"),
            (json!({"lun": "0", "size": -1}), "from 0 to 100, not -1"),
            (
                json!({"lun": "0", "inner": [{"to": "x"}, {"to": 1}]}),
                "`inner[1].to` must be text, not a number",
            ),
            (json!({"lun": "0", "inner": [{}]}), "`inner[0].to` is missing"),
        ] {
            let checked = OUTER.check(&value).err().unwrap_or_default();
            assert!(
                if parts.is_empty() { checked.is_empty() } else { checked.contains(parts) },
                "{value}: {checked}"
            );
        }
    }

    #[test]
    fn query_parameters_are_parsed_according_to_schema() {
        assert_eq!(
            OUTER.parameters("lun=iqn.2026%2Fa%2f0&size=7&on=true"),
            Ok(json!({"lun": "iqn.2026/a/0", "size": 7, "on": true}))
        );
        for query in ["", "lun=0&lun=1", "lun=0&size=x", "lun=%2", "lun=%zz", "lun=%ff", "lun=0&x=1"] {
            assert!(OUTER.parameters(query).is_err(), "{query}");
        }
    }
}
