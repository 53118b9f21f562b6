//! The requests of the control API that `tgtadm` is translated to.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Serialize};

use super::error::Result;
use crate::cli::ctl::client::Client;
use crate::manager::health::Status;

#[derive(Debug)]
pub(super) struct Api(Client);

#[derive(Debug, Deserialize)]
pub(super) struct Connection {
    pub(super) session: u64,
    #[serde(rename = "connection")]
    pub(super) id: u64,
    pub(super) initiator: String,
    pub(super) initiator_alias: Option<String>,
    target: Option<String>,
    pub(super) peer: SocketAddr,
}

impl Connection {
    pub(super) fn is_to(&self, target: &str) -> bool {
        self.target.as_ref().is_some_and(|own| own.eq_ignore_ascii_case(target))
    }
}

impl Api {
    pub(super) const fn new(socket: PathBuf) -> Self {
        Self(Client::new(socket))
    }

    fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T> {
        Ok(self.0.get(path)?)
    }

    /// Sends a GET for `path` that selects `target`, or discovery if `target` is `None`.
    pub(super) fn get_of<T: DeserializeOwned>(&self, path: &str, target: Option<&str>) -> Result<T> {
        self.get(&match target {
            Some(name) => format!("{path}?target={}", utf8_percent_encode(name, NON_ALPHANUMERIC)),
            None => format!("{path}?discovery=true"),
        })
    }

    pub(super) fn post(&self, path: &str, body: &impl Serialize) -> Result<()> {
        self.0.post::<IgnoredAny>(path, body)?;
        Ok(())
    }

    pub(super) fn status(&self) -> Result<Status> {
        self.get("/v1/status")
    }

    /// Lists all connections, sorted by session.
    pub(super) fn connections(&self) -> Result<Vec<Connection>> {
        #[derive(Deserialize)]
        struct List {
            connections: Vec<Connection>,
        }
        let mut connections = self.get::<List>("/v1/connections")?.connections;
        connections.sort_by_key(|connection| (connection.session, connection.id));
        Ok(connections)
    }

    /// Waits up to `limit` for all matching connections to close. Returns false on timeout.
    pub(super) fn wait_for_close(
        &self,
        limit: Duration,
        matches: impl Fn(&Connection) -> bool,
    ) -> Result<bool> {
        let end = Instant::now() + limit;
        while self.connections()?.iter().any(&matches) {
            if Instant::now() >= end {
                return Ok(false);
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        Ok(true)
    }
}
