//! The client's end of the control socket.

use std::fmt::Display;
use std::io;
use std::path::PathBuf;

use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper::header::{CONNECTION, CONTENT_TYPE, HOST, UPGRADE};
use hyper::http::request::Builder;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use rustix::process::Pid;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::net::UnixStream;

use crate::cli::Exit;
use crate::limits::CONTROL_ANSWER_LEN_MAX;
use crate::manager::refusal::ApiError;
use crate::refusal::CTL;
use crate::settings::control_socket::Reachable;
use crate::settings::error::SettingError;
use crate::tasks;
use crate::volume::backup::error::BackupError;
use crate::volume::backup::model::{CaptureRequest, Captured};
use crate::volume::backup::reader::Reader;
use crate::volume::backup::wire;

/// Why a `ctl` command failed.
#[derive(Debug, thiserror::Error)]
pub(in crate::cli) enum Failure {
    /// The command line is wrong.
    #[error("{0}")]
    Usage(String),
    /// No server is listening.
    #[error("cannot connect to the server at {}: {source}. Check that it is running here, and not on the other host of a pair; `serve` prints its control socket at startup", path.display())]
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
    /// The command cannot be done.
    #[error("{0}")]
    Refused(String),
    /// The server has refused or failed. `ctl` has the words that begin a `ctl` command for that server.
    #[error("{}", error.for_terminal(&Vec::from_iter(ctl.iter().map(String::as_str))))]
    Server { error: Box<ApiError>, ctl: Vec<String> },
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

    /// Prints the failure.
    pub(in crate::cli) fn report(&self) -> Exit {
        match self {
            // Each line is escaped already.
            Self::Server { .. } => self.exit().with_error_lines(self),
            _ => self.exit().with_error(self),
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
    /// Whether `ctl` finds the socket without an option.
    pub(super) is_default: bool,
}

impl Client {
    pub(in crate::cli) const fn new(socket: PathBuf) -> Self {
        Self { socket, is_default: false }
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

    /// Captures LUNs for a backup.
    pub(in crate::cli) fn capture(&self, request: &CaptureRequest) -> Result<(Reader, Captured), Failure> {
        let head = Request::post(wire::PATH).header(CONNECTION, "upgrade").header(UPGRADE, wire::PROTOCOL);
        let body = serde_json::to_vec(request)?;
        let stream = self.runtime()?.block_on(async {
            let response = self.send(head, body).await?;
            if response.status() != StatusCode::SWITCHING_PROTOCOLS {
                self.content(response).await?;
                return Err(Failure::invalid_response("use the `backup` command of its release"));
            }
            let upgraded = hyper::upgrade::on(response).await.map_err(Failure::invalid_response)?;
            // Nothing is buffered, because the client speaks first.
            let parts =
                upgraded.downcast::<TokioIo<UnixStream>>().map_err(|_| Failure::Cut { change: false })?;
            let stream = parts.io.into_inner().into_std().map_err(|source| self.unreachable(source))?;
            stream.set_nonblocking(false).map_err(|source| self.unreachable(source))?;
            Ok(stream)
        })?;
        Reader::begin(stream).map_err(|error| Failure::Refused(error.to_string()))
    }

    fn exchange(&self, method: Method, path: &str, body: Vec<u8>) -> Result<Bytes, Failure> {
        let head = Request::builder().method(method).uri(path);
        self.runtime()?.block_on(async { self.content(self.send(head, body).await?).await })
    }

    /// The body of a successful response.
    async fn content(&self, response: Response<Incoming>) -> Result<Bytes, Failure> {
        let status = response.status();
        let body = Limited::new(response.into_body(), CONTROL_ANSWER_LEN_MAX).collect().await;
        let body = body.map_err(Failure::invalid_response)?.to_bytes();
        if status == StatusCode::OK {
            return Ok(body);
        }
        let body = serde_json::from_slice(&body)
            .map_err(|_| Failure::MalformedResponse(format!("status {status}")))?;
        let mut ctl = Vec::from(CTL.map(String::from));
        if !self.is_default {
            ctl.extend(["--socket".into(), self.socket.to_string_lossy().into_owned()]);
        }
        Err(Failure::Server { error: Box::new(ApiError::of_response(status, body)), ctl })
    }

    fn runtime(&self) -> Result<tokio::runtime::Runtime, Failure> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.map_err(|source| self.unreachable(source))
    }

    fn unreachable(&self, source: io::Error) -> Failure {
        let path = self.socket.clone();
        match source.kind() {
            io::ErrorKind::PermissionDenied => Failure::Forbidden(path),
            _ => Failure::Unreachable { path, source },
        }
    }

    /// The process that listens on the socket, if it is visible in this PID namespace.
    pub(super) fn server_process(&self) -> Result<Option<Pid>, Failure> {
        let peer =
            self.runtime()?.block_on(async { self.connect().await.map(|stream| stream.peer_cred()) })?;
        Ok(peer.ok().and_then(|peer| Pid::from_raw(peer.pid()?)))
    }

    async fn connect(&self) -> Result<UnixStream, Failure> {
        let way = Reachable::to(&self.socket).map_err(|source| self.unreachable(source))?;
        UnixStream::connect(way.path()).await.map_err(|source| self.unreachable(source))
    }

    async fn send(&self, head: Builder, body: Vec<u8>) -> Result<Response<Incoming>, Failure> {
        let stream = self.connect().await?;
        let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream))
            .await
            .map_err(Failure::invalid_response)?;
        tasks::spawn(connection.with_upgrades());
        let cut = Failure::Cut { change: head.method_ref() != Some(&Method::GET) };
        let request = head
            .header(HOST, "lunkeep")
            .header(CONTENT_TYPE, "application/json")
            .body(Full::new(Bytes::from(body)))
            .map_err(Failure::invalid_response)?;
        sender.send_request(request).await.map_err(|_| cut)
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
