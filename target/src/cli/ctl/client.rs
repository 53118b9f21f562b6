//! The client's end of the control socket.

use std::fmt::Display;
use std::io;
use std::path::PathBuf;

use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::header::{CONTENT_TYPE, HOST};
use hyper::{Method, Request, StatusCode};
use hyper_util::rt::TokioIo;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::net::UnixStream;

use crate::cli::Exit;
use crate::limits::CONTROL_ANSWER_LEN_MAX;
use crate::manager::refusal::Body;
use crate::settings::control_socket::Reachable;
use crate::settings::error::SettingError;
use crate::tasks;
use crate::volume::backup::error::BackupError;

/// Why a `ctl` command failed.
#[derive(Debug, thiserror::Error)]
pub(in crate::cli) enum Failure {
    /// The command line is wrong.
    #[error("{0}")]
    Usage(String),
    /// No server is listening.
    #[error("cannot connect to the server at {}: {source}. Check that it is running; `serve` prints its control socket at startup", path.display())]
    Unreachable { path: PathBuf, source: io::Error },
    /// The socket belongs to another user.
    #[error(
        "{}: Permission denied. Only root and the user who runs the server can use the control socket; try sudo",
        .0.display()
    )]
    Forbidden(PathBuf),
    /// A local file of this command could not be written.
    #[error("{}: {source}", path.display())]
    File { path: PathBuf, source: io::Error },
    /// The server refused, or failed.
    #[error("{0}")]
    Refused(String),
    /// The connection closed before the response arrived.
    #[error("the server closed the connection before responding{}", if *.change { "; the request may have been applied: see `ctl status`" } else { "" })]
    Cut {
        /// Whether the request could modify the server's state (any method but GET).
        change: bool,
    },
    /// The response is malformed.
    #[error("invalid response from the server: {0}")]
    MalformedResponse(String),
    #[error("invalid response from the server: {0}")]
    Json(#[from] serde_json::Error),
    #[error(transparent)]
    Setting(#[from] SettingError),
    #[error(transparent)]
    Backup(#[from] BackupError),
}

impl Failure {
    pub(in crate::cli) fn invalid_response(error: impl Display) -> Self {
        Self::MalformedResponse(error.to_string())
    }

    pub(in crate::cli) const fn exit(&self) -> Exit {
        match self {
            Self::Usage(_) | Self::Setting(_) => Exit::Usage,
            Self::Unreachable { .. } => Exit::Unreachable,
            _ => Exit::Failure,
        }
    }

    /// Whether the server is not running.
    pub(super) const fn is_server_down(&self) -> bool {
        matches!(self, Self::Unreachable { .. } | Self::Cut { .. })
    }
}

/// An HTTP client for one control socket.
#[derive(Debug)]
pub(in crate::cli) struct Client {
    socket: PathBuf,
}

impl Client {
    pub(in crate::cli) const fn new(socket: PathBuf) -> Self {
        Self { socket }
    }

    pub(in crate::cli) fn get<A: DeserializeOwned>(&self, path: &str) -> Result<A, Failure> {
        self.ask(Method::GET, path, Vec::new())
    }

    pub(in crate::cli) fn post<A: DeserializeOwned>(
        &self,
        path: &str,
        request: &impl Serialize,
    ) -> Result<A, Failure> {
        self.ask(Method::POST, path, serde_json::to_vec(request)?)
    }

    fn ask<A: DeserializeOwned>(&self, method: Method, path: &str, body: Vec<u8>) -> Result<A, Failure> {
        Ok(serde_json::from_slice(&self.exchange(method, path, body)?)?)
    }

    fn exchange(&self, method: Method, path: &str, body: Vec<u8>) -> Result<Bytes, Failure> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(|source| self.unreachable(source))?;
        runtime.block_on(self.converse(method, path, body))
    }

    fn unreachable(&self, source: io::Error) -> Failure {
        let path = self.socket.clone();
        match source.kind() {
            io::ErrorKind::PermissionDenied => Failure::Forbidden(path),
            _ => Failure::Unreachable { path, source },
        }
    }

    async fn converse(&self, method: Method, path: &str, body: Vec<u8>) -> Result<Bytes, Failure> {
        let way = Reachable::to(&self.socket).map_err(|source| self.unreachable(source))?;
        let stream = UnixStream::connect(way.path()).await.map_err(|source| self.unreachable(source))?;
        let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream))
            .await
            .map_err(Failure::invalid_response)?;
        tasks::spawn(connection);
        let cut = Failure::Cut { change: method != Method::GET };
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header(HOST, "lunkeep")
            .header(CONTENT_TYPE, "application/json")
            .body(Full::new(Bytes::from(body)))
            .map_err(Failure::invalid_response)?;
        let Ok(response) = sender.send_request(request).await else { return Err(cut) };
        let status = response.status();
        let body = Limited::new(response.into_body(), CONTROL_ANSWER_LEN_MAX).collect().await;
        let body = body.map_err(Failure::invalid_response)?.to_bytes();
        if status == StatusCode::OK {
            return Ok(body);
        }
        Err(match serde_json::from_slice::<Body>(&body) {
            Ok(Body { error }) => Failure::Refused(error),
            Err(_) => Failure::MalformedResponse(format!("status {status}")),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn permission_error_is_not_reported_as_unreachable_server() {
        let message = |kind: io::ErrorKind| Client::new("/run/x.sock".into()).unreachable(kind.into());
        assert!(message(io::ErrorKind::ConnectionRefused).to_string().contains("Check that it is running"));
        let forbidden = message(io::ErrorKind::PermissionDenied);
        let text = forbidden.to_string();
        assert!(text.contains("/run/x.sock") && text.contains("the user who runs the server"), "{text}");
        assert!(!text.contains("running?") && !forbidden.is_server_down(), "{text}");
    }
}
