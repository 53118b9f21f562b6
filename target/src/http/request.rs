//! Deserializes requests from JSON bodies and query strings. Errors name the field, and never quote text, which
//! may be a secret.

use std::fmt::Display;

use lunkeep_common::config::nearest;
use serde::de::DeserializeOwned;
use serde_json::Map;
use serde_json::Value;

use crate::manager::model::Mode;
use crate::manager::refusal::ApiError;

/// A request that has not been deserialized. A GET has only a query, and a POST only a body.
#[derive(Clone, Copy)]
pub(crate) struct Input<'a> {
    pub(crate) query: &'a str,
    pub(crate) body: &'a Value,
}

impl Input<'_> {
    pub(super) fn query<T: DeserializeOwned>(self) -> Result<T, ApiError> {
        let pairs = form_urlencoded::parse(self.query.as_bytes());
        serde_path_to_error::deserialize(serde_urlencoded::Deserializer::new(pairs))
            .map_err(|error| invalid("parameters", &error))
    }

    pub(super) fn body<T: DeserializeOwned>(self) -> Result<T, ApiError> {
        serde_path_to_error::deserialize(self.body).map_err(|error| invalid("body", &error))
    }

    /// Splits the `fields` that say how to make a change from the rest of the body.
    pub(super) fn without_mode(self, fields: &[&str]) -> Result<(Mode, Value), ApiError> {
        let mut rest = self.body.clone();
        let mut mode = Map::new();
        if let Some(members) = rest.as_object_mut() {
            mode.extend(fields.iter().filter_map(|field| members.remove_entry(*field)));
        }
        mode.retain(|_, value| !value.is_null());
        Ok((Input { body: &mode.into(), ..self }.body()?, rest))
    }
}

fn invalid(part: &str, error: &serde_path_to_error::Error<impl Display>) -> ApiError {
    let mut reason = error.inner().to_string();
    if let (Some(start), Some(end)) = (reason.find('"'), reason.rfind('"')) {
        reason.replace_range(start..=end, "(hidden)");
    }
    let mut path = error.path().to_string();
    let names: Vec<_> = nearest::quoted_names(&reason).collect();
    if let Some((&field, known)) = names.split_first().filter(|_| reason.starts_with("unknown field")) {
        // A visitor that reads its keys as strings leaves the unknown one out of the path.
        if !path.ends_with(field) {
            path = format!("{path}.{field}").trim_start_matches('.').into();
        }
        if let Some(near) = nearest::of(field, known.iter().copied()) {
            reason = format!("unknown field; did you mean `{near}`?");
        }
    } else if path.ends_with("secret") {
        // serde would quote a secret that is given as a number.
        reason = "expected a string".into();
    }
    for bits in [8, 16, 32, 64] {
        // serde names the Rust type, which means nothing to a client.
        if let Some(start) = reason.strip_suffix(&format!("expected u{bits}")) {
            reason = format!("{start}expected a whole number from 0 to {}", u64::MAX >> (64 - bits));
        }
    }
    let place = if path == "." { String::new() } else { format!("`{path}`: ") };
    ApiError::malformed(format!("the {part}: {place}{reason}"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::manager::access::model::ChangeAccess;
    use crate::manager::model::{AddTarget, TraceQuery, UpdateLun};

    fn body<T: DeserializeOwned>(body: &Value) -> Result<T, ApiError> {
        Input { query: "", body }.body()
    }

    #[test]
    fn errors_name_the_field() {
        let lun = |lun| json!({"name": "t", "luns": [{}, lun]});
        for (request, part) in [
            (json!({}), "the body: missing field `name`"),
            (json!({"name": 0}), "`name`: invalid type: integer `0`, expected a string"),
            (json!({"name": null}), "`name`: invalid type: null"),
            (json!({"name": "t", "more": 1}), "expected one of `name`, `alias`"),
            (json!({"name": "t", "luns": {}}), "`luns`: invalid type: map"),
            (json!({"name": "t", "redirect": {}}), "`redirect`: missing field `to`"),
            (lun(json!({"siez": 1})), "`luns[1].siez`: unknown field; did you mean `size`?"),
            (lun(json!({"force": true})), "`luns[1].force`: unknown field"),
            (lun(json!({"size": "1"})), "`luns[1].size`: invalid type: string (hidden)"),
            (lun(json!({"fixed": "true"})), "`luns[1].fixed`: invalid type"),
            (lun(json!({"number": 65536})), "`luns[1].number`: invalid value: integer `65536`"),
            (lun(json!({"size": 1e30})), "expected a whole number from 0 to 18446744073709551615"),
            (lun(json!({"number": -1})), "expected a whole number from 0 to 65535"),
            (lun(json!({"number": 1.5})), "`luns[1].number`: invalid type"),
        ] {
            let error = body::<AddTarget>(&request).err().unwrap().to_string();
            assert!(error.contains(part), "{request}: {error}");
        }
    }

    #[test]
    fn errors_hide_secrets() {
        for account in [
            json!("u:\"123456\""),
            json!({"user": "u", "secret": 123_456}),
            json!({"user": "u", "secret": ["123456"]}),
            json!({"user": "u", "password": "123456"}),
        ] {
            let error = body::<ChangeAccess>(&json!({"mutual_chap": account})).err().unwrap().to_string();
            assert!(error.contains("`mutual_chap") && !error.contains("123456"), "{error}");
        }
    }

    #[test]
    fn null_option_differs_from_omitted_option() {
        let options = body::<UpdateLun>(&json!({"lun": "0", "read_only": null})).unwrap().options;
        assert!(options.contains("read_only") && !options.contains("removable"));
    }

    #[test]
    fn query_parameters_take_the_types_of_their_fields() {
        let parse = |query| Input { query, body: &Value::Null }.query::<TraceQuery>();
        let expected = TraceQuery { session: 7, after: None, wait: Some(60), data: true };
        assert_eq!(parse("session=%37&wait=60&data=true").unwrap(), expected);
        for (query, part) in [
            ("", "missing field `session`"),
            ("session=1&session=2", "duplicate field `session`"),
            ("session=x", "`session`: invalid digit"),
            ("session=%zz", "`session`: invalid digit"),
            (
                "session=1&wait=61",
                "`wait`: invalid value: integer `61`, expected a whole number from 0 to 60",
            ),
        ] {
            let error = parse(query).unwrap_err().to_string();
            assert!(error.contains(part), "{query}: {error}");
        }
    }
}
