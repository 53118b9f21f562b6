//! A raw HTTP client for the control interface, and validation of responses against the OpenAPI document.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::net::UnixStream;

use serde_json::Value;

/// An HTTP response.
#[derive(Clone, Debug)]
pub struct Reply {
    /// Its status.
    pub status: u16,
    /// Its raw header.
    pub head: String,
    /// Its body.
    pub body: String,
}

impl Reply {
    /// The body as JSON.
    ///
    /// # Panics
    /// If it is not JSON.
    #[track_caller]
    pub fn json(&self) -> Value {
        serde_json::from_str(&self.body).unwrap_or_else(|error| panic!("{error}: {}", self.body))
    }

    /// The member `error` of the body.
    ///
    /// # Panics
    /// If the response has no error message.
    #[track_caller]
    pub fn error(&self) -> String {
        self.json()["error"].as_str().unwrap_or_else(|| panic!("no error: {}", self.body)).to_owned()
    }
}

/// An endpoint of the control interface.
#[derive(Clone, Copy, Debug)]
pub enum Door<'a> {
    /// The control socket.
    Socket(&'a str),
    /// The TCP listener, and a token.
    Web(SocketAddr, Option<&'a str>),
}

impl Door<'_> {
    /// Sends one request.
    ///
    /// # Panics
    /// If there is no response.
    #[track_caller]
    pub fn ask(self, method: &str, path: &str, body: Option<&str>) -> Reply {
        let token = match self {
            Self::Web(_, Some(token)) => format!("Authorization: Bearer {token}\r\n"),
            _ => String::new(),
        };
        let length = body.map(|body| format!("Content-Length: {}\r\n", body.len())).unwrap_or_default();
        let request = format!(
            "{method} {path} HTTP/1.1\r\nHost: lunkeep\r\nConnection: close\r\n{token}{length}\r\n{}",
            body.unwrap_or_default()
        );
        let text = match self {
            Self::Socket(path) => exchange(UnixStream::connect(path).expect("the control socket"), &request),
            Self::Web(address, _) => exchange(TcpStream::connect(address).expect("the listener"), &request),
        };
        let (head, body) = text.split_once("\r\n\r\n").unwrap_or_else(|| panic!("no answer: {text:?}"));
        let status = head.split(' ').nth(1).and_then(|status| status.parse().ok());
        Reply {
            status: status.unwrap_or_else(|| panic!("{head}")),
            head: head.to_owned(),
            body: body.to_owned(),
        }
    }
}

fn exchange(mut stream: impl Read + Write, request: &str) -> String {
    // The server may reject the request and close before it is fully written.
    let _ = stream.write_all(request.as_bytes());
    let mut answer = Vec::new();
    let _ = stream.read_to_end(&mut answer);
    String::from_utf8_lossy(&answer).into_owned()
}

/// Validates `value` against a schema of an OpenAPI document. Supports only the keywords that ours uses.
///
/// # Errors
/// Describes the first mismatch.
pub fn conforms(document: &Value, schema: &Value, value: &Value) -> Result<(), String> {
    if let Some(reference) = schema["$ref"].as_str() {
        let target = document.pointer(reference.trim_start_matches('#')).ok_or("a reference to nowhere")?;
        return conforms(document, target, value);
    }
    if let Some(choices) = schema["anyOf"].as_array() {
        let fits = choices.iter().any(|choice| conforms(document, choice, value).is_ok());
        return if fits { Ok(()) } else { Err(format!("{value} is none of {schema}")) };
    }
    let kind = schema["type"].as_str().unwrap_or_default();
    let right = match kind {
        "string" => value.is_string(),
        "integer" => value.is_u64(),
        "number" => value.is_number(),
        "boolean" => value.is_boolean(),
        "null" => value.is_null(),
        "array" => {
            for item in value.as_array().ok_or_else(|| format!("{value} is no list"))? {
                conforms(document, &schema["items"], item)?;
            }
            true
        }
        "object" => {
            let members = value.as_object().ok_or_else(|| format!("{value} is no object"))?;
            for (name, member) in members {
                let own =
                    schema["properties"].get(name).ok_or_else(|| format!("`{name}` is not described"))?;
                conforms(document, own, member).map_err(|error| format!("{name}: {error}"))?;
            }
            for name in schema["required"].as_array().into_iter().flatten() {
                let name = name.as_str().unwrap_or_default();
                members.get(name).ok_or_else(|| format!("`{name}` is missing"))?;
            }
            true
        }
        other => return Err(format!("a schema of type {other:?}")),
    };
    if right { Ok(()) } else { Err(format!("{value} is no {kind}")) }
}
