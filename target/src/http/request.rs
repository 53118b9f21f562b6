//! Deserializes requests from JSON bodies and query strings. Unlike `serde_json`'s errors, these name the
//! field, and never quote text, which may be a secret.

use std::fmt;

use lunkeep_common::config::nearest;
use percent_encoding::percent_decode_str;
use serde::de::value::StrDeserializer;
use serde::de::{self, DeserializeSeed, Deserializer, Expected, MapAccess, SeqAccess, Unexpected, Visitor};
use serde_json::{Map, Value, map};

/// Why a request does not fit its type.
#[derive(Debug)]
pub(crate) struct Invalid {
    /// The field's path, such as `.luns[0].size`.
    path: String,
    problem: Problem,
}

#[derive(Debug)]
enum Problem {
    Unknown { advice: String },
    Missing,
    Mismatch { expected: String, found: String },
    Other(String),
}

impl Invalid {
    fn new(problem: Problem) -> Self {
        Self { path: String::new(), problem }
    }

    fn unknown(name: &str, known: &[&str]) -> Self {
        let advice = match nearest::of(name, known.iter().copied()) {
            Some(near) => format!("did you mean `{near}`?"),
            None if known.is_empty() => "this request takes no fields".into(),
            None => format!("valid fields are `{}`", known.join("`, `")),
        };
        Self::new(Problem::Unknown { advice }).in_field(name)
    }

    pub(crate) fn in_field(mut self, name: &str) -> Self {
        self.path.insert_str(0, &format!(".{name}"));
        self
    }

    pub(crate) fn in_item(mut self, index: usize) -> Self {
        self.path.insert_str(0, &format!("[{index}]"));
        self
    }
}

impl fmt::Display for Invalid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let path = self.path.strip_prefix('.').unwrap_or(&self.path);
        match &self.problem {
            Problem::Unknown { advice } => write!(f, "unknown field `{path}`; {advice}"),
            Problem::Missing => write!(f, "`{path}` is missing; add it as /openapi.json describes"),
            Problem::Mismatch { expected, found } if path.is_empty() => {
                write!(f, "expected {expected}, not {found}")
            }
            Problem::Mismatch { expected, found } => write!(f, "`{path}` must be {expected}, not {found}"),
            Problem::Other(reason) => write!(f, "`{path}`: {reason}"),
        }
    }
}

impl std::error::Error for Invalid {}

impl de::Error for Invalid {
    fn custom<T: fmt::Display>(reason: T) -> Self {
        Self::new(Problem::Other(reason.to_string()))
    }

    fn invalid_value(found: Unexpected<'_>, expected: &dyn Expected) -> Self {
        let found = if let Unexpected::Unsigned(number) = found { number.to_string() } else { "that".into() };
        Self::new(Problem::Mismatch { expected: expected.to_string(), found })
    }

    fn missing_field(name: &'static str) -> Self {
        Self::new(Problem::Missing).in_field(name)
    }
}

/// A request, or a part of one.
#[derive(Clone, Copy)]
pub(crate) struct Input<'a> {
    value: &'a Value,
    /// In a query, numbers and flags are text.
    is_query: bool,
}

impl<'a> Input<'a> {
    pub(crate) fn new(value: &'a Value, is_query: bool) -> Self {
        Self { value, is_query }
    }

    pub(crate) fn mismatch(self, expected: &str) -> Invalid {
        let found = match self.value {
            Value::Null => "null",
            Value::Bool(_) => "true or false",
            Value::Number(_) => "a number",
            Value::String(_) => "text",
            Value::Array(_) => "a list",
            Value::Object(_) => "an object",
        };
        Invalid::new(Problem::Mismatch { expected: expected.into(), found: found.into() })
    }

    pub(crate) fn flag(self) -> Result<bool, Invalid> {
        let flag = match self.value {
            Value::String(text) if self.is_query => text.parse().ok(),
            other => other.as_bool(),
        };
        flag.ok_or_else(|| self.mismatch("true or false"))
    }

    /// Splits the optional flag `name` from the other fields.
    pub(super) fn without_flag(self, name: &str) -> Result<(Option<bool>, Value), Invalid> {
        let mut rest = self.value.clone();
        let value =
            rest.as_object_mut().and_then(|fields| fields.remove(name)).filter(|value| !value.is_null());
        let flag = value.map(|value| Input::new(&value, self.is_query).flag()).transpose();
        Ok((flag.map_err(|error| error.in_field(name))?, rest))
    }

    pub(crate) fn number(self, max: u64) -> Result<u64, Invalid> {
        let number = match self.value {
            Value::String(text) if self.is_query => text.parse::<u64>().ok().map(Into::into),
            other => other.as_number().cloned(),
        };
        let number = number.ok_or_else(|| self.mismatch("a whole number"))?;
        number.as_u64().filter(|number| *number <= max).ok_or_else(|| {
            let expected = format!("a whole number from 0 to {max}");
            Invalid::new(Problem::Mismatch { expected, found: number.to_string() })
        })
    }

    pub(crate) fn text(self) -> Result<&'a str, Invalid> {
        self.value.as_str().ok_or_else(|| self.mismatch("text"))
    }

    pub(crate) fn list(self) -> Result<&'a Vec<Value>, Invalid> {
        self.value.as_array().ok_or_else(|| self.mismatch("a list"))
    }

    /// An object that has only `known` fields.
    pub(crate) fn object(self, known: &[&str]) -> Result<&'a Map<String, Value>, Invalid> {
        let members = self.value.as_object().ok_or_else(|| self.mismatch("an object"))?;
        match members.keys().find(|name| !known.contains(&name.as_str())) {
            Some(name) => Err(Invalid::unknown(name, known)),
            None => Ok(members),
        }
    }
}

macro_rules! numbers {
    ($($method:ident: $type:ty),*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Invalid> {
            visitor.visit_u64(self.number(<$type>::MAX.into())?)
        }
    )*};
}

impl<'de> Deserializer<'de> for Input<'de> {
    type Error = Invalid;

    numbers!(deserialize_u8: u8, deserialize_u16: u16, deserialize_u32: u32, deserialize_u64: u64);

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Invalid> {
        visitor.visit_bool(self.flag()?)
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Invalid> {
        visitor.visit_str(self.text()?)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Invalid> {
        if self.value.is_null() { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Invalid> {
        visitor.visit_seq(Items(self.list()?.iter().enumerate()))
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _name: &'static str,
        known: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Invalid> {
        visitor.visit_map(Members { rest: self.object(known)?.iter(), name: "", current: self })
    }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Invalid> {
        self.value.deserialize_any(visitor).map_err(de::Error::custom)
    }

    serde::forward_to_deserialize_any! {
        i8 i16 i32 i64 f32 f64 char str bytes byte_buf unit unit_struct newtype_struct tuple tuple_struct map
        enum identifier ignored_any
    }
}

struct Items<'a>(std::iter::Enumerate<std::slice::Iter<'a, Value>>);

impl<'de> SeqAccess<'de> for Items<'de> {
    type Error = Invalid;

    fn next_element_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<Option<T::Value>, Invalid> {
        let Some((index, item)) = self.0.next() else { return Ok(None) };
        match seed.deserialize(Input::new(item, false)) {
            Ok(item) => Ok(Some(item)),
            Err(error) => Err(error.in_item(index)),
        }
    }
}

struct Members<'a> {
    rest: map::Iter<'a>,
    name: &'a str,
    current: Input<'a>,
}

impl<'de> MapAccess<'de> for Members<'de> {
    type Error = Invalid;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>, Invalid> {
        let Some((name, value)) = self.rest.next() else { return Ok(None) };
        self.name = name;
        self.current.value = value;
        seed.deserialize(StrDeserializer::new(name)).map(Some)
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, Invalid> {
        seed.deserialize(self.current).map_err(|error| error.in_field(self.name))
    }
}

/// Parses a query string into an object whose members are all text.
pub(crate) fn parameters(query: &str) -> Result<Value, String> {
    let mut members = Map::new();
    for pair in query.split('&').filter(|pair| !pair.is_empty()) {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        let name = decoded(name)?;
        if members.insert(name.clone(), decoded(value)?.into()).is_some() {
            return Err(format!("`{name}` appears twice"));
        }
    }
    Ok(Value::Object(members))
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
    use serde::Deserialize;
    use serde_json::json;

    use super::*;
    use crate::manager::model::{AddTarget, TraceQuery, UpdateLun};

    #[test]
    fn errors_name_the_field() {
        let lun = |lun| json!({"name": "t", "luns": [{}, lun]});
        for (body, part) in [
            (json!(["t"]), "expected an object, not a list"),
            (json!({}), "`name` is missing"),
            (json!({"name": 0}), "`name` must be text, not a number"),
            (json!({"name": null}), "`name` must be text, not null"),
            (json!({"name": "t", "more": 1}), "valid fields are `name`, `alias`"),
            (json!({"name": "t", "luns": {}}), "`luns` must be a list, not an object"),
            (json!({"name": "t", "redirect": {}}), "`redirect.to` is missing"),
            (lun(json!({"siez": 1})), "unknown field `luns[1].siez`; did you mean `size`?"),
            (lun(json!({"force": true})), "unknown field `luns[1].force`"),
            (lun(json!({"size": "1"})), "`luns[1].size` must be a whole number, not text"),
            (lun(json!({"fixed": "true"})), "`luns[1].fixed` must be true or false, not text"),
            (lun(json!({"number": 65536})), "from 0 to 65535, not 65536"),
            (lun(json!({"number": 1.5})), "from 0 to 65535, not 1.5"),
            (lun(json!({"number": -1})), "from 0 to 65535, not -1"),
        ] {
            let error = AddTarget::deserialize(Input::new(&body, false)).err().unwrap().to_string();
            assert!(error.contains(part), "{body}: {error}");
        }
    }

    #[test]
    fn null_option_differs_from_omitted_option() {
        let body = json!({"lun": "0", "read_only": null});
        let options = UpdateLun::deserialize(Input::new(&body, false)).unwrap().options;
        assert!(options.contains("read_only") && !options.contains("removable"));
    }

    #[test]
    fn query_parameters_take_the_types_of_their_fields() {
        let parse = |query| {
            TraceQuery::deserialize(Input::new(&parameters(query)?, true)).map_err(|error| error.to_string())
        };
        let expected = TraceQuery { session: 7, after: None, wait: Some(60), data: true };
        assert_eq!(parse("session=7&wait=60&data=true"), Ok(expected));
        assert_eq!(parameters("lun=iqn.2026%2Fa%2f0"), Ok(json!({"lun": "iqn.2026/a/0"})));
        for (query, part) in [
            ("", "`session` is missing"),
            ("session=1&session=2", "`session` appears twice"),
            ("session=x", "`session` must be a whole number, not text"),
            ("session=1&wait=61", "`wait` must be a whole number from 0 to 60, not 61"),
            ("session=%2", "percent-encoded"),
            ("session=%zz", "percent-encoded"),
            ("session=%ff", "percent-encoded"),
        ] {
            let error = parse(query).unwrap_err();
            assert!(error.contains(part), "{query}: {error}");
        }
    }
}
