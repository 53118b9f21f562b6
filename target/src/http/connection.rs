//! Serves one HTTP/1.1 connection to the control interface, over either transport.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
use hyper::body::Incoming;
use hyper::header::{
    ALLOW, AUTHORIZATION, CACHE_CONTROL, CONNECTION, CONTENT_SECURITY_POLICY, CONTENT_TYPE, HeaderName,
    HeaderValue, REFERRER_POLICY, UPGRADE, WWW_AUTHENTICATE, X_CONTENT_TYPE_OPTIONS,
};
use hyper::http::request::Parts;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::upgrade::OnUpgrade;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use lunkeep_common::config::encoding;
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncWrite};

use super::metrics;
use super::pages::{Content, PAGES, Page};
use super::request::Input;
use super::routes::{Answer, BACKUPS, ROUTES, Route, STOP, TRACE};
use super::slot::ConnectionSlot;
use super::user::Client;
use crate::limits::CONTROL_BODY_LEN_MAX;
use crate::manager::backup::session;
use crate::manager::locks;
use crate::manager::refusal::ApiError;
use crate::manager::state::Manager;
use crate::refusal::{Code, Refusal};
use crate::tasks;
use crate::telemetry::events::on_behalf_of;
use crate::volume::backup::model::CaptureRequest;
use crate::volume::backup::wire;

/// Time allowed for the request header.
const HEADER_TIME: Duration = Duration::from_secs(10);
/// Time allowed for the request body.
const BODY_TIME: Duration = Duration::from_secs(10);
/// The path prefixes to which a client with [`Rights::Operate`] may POST.
const OPERATIONS: [&str; 8] = [
    BACKUPS,
    "/v1/connections/",
    "/v1/drain",
    "/v1/faults",
    "/v1/luns/grow",
    "/v1/luns/limit",
    "/v1/reservations/",
    "/v1/sessions/",
];

/// How clients are authorized.
#[derive(Clone, Copy, Debug)]
pub(super) enum Gate {
    /// Any client that can open the socket.
    Open,
    /// Like `Open`, but clients may not change the settings that `tgtadm` manages.
    Tgtd,
    /// Clients that present the bearer token.
    Token,
}

/// What a client may do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Rights {
    /// Only the routes and pages that require no token.
    Public,
    Read,
    /// Everything except changing the settings that `tgtadm` manages. `tgtadm` keeps its own record of those
    /// settings, and would undo the changes.
    Operate,
    All,
}

impl Gate {
    pub(super) const fn beside_tgtadm(self) -> Self {
        if let Self::Open = self { Self::Tgtd } else { self }
    }

    fn rights(self, head: &Parts, manager: &Manager) -> Rights {
        match self {
            Self::Open => return Rights::All,
            Self::Tgtd => return Rights::Operate,
            Self::Token => {}
        }
        let given = head.headers.get(AUTHORIZATION).map(HeaderValue::as_bytes);
        let given = given.and_then(|value| {
            let (scheme, rest) = value.split_at_checked(7)?;
            scheme.eq_ignore_ascii_case(b"bearer ").then_some(rest)
        });
        match (given, &manager.configuration.running().web) {
            (Some(given), Some(web)) if web.token.is(given) => Rights::All,
            (Some(given), Some(web)) if web.read_token.as_ref().is_some_and(|token| token.is(given)) => {
                Rights::Read
            }
            _ => Rights::Public,
        }
    }
}

/// A Unix or TCP stream. It is boxed so that hyper's server is compiled only once.
pub(super) trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> Stream for S {}

/// Serves requests on a new task, until the connection ends or is evicted.
pub(super) fn spawn(stream: Box<dyn Stream>, manager: Arc<Manager>, gate: Gate, slot: Arc<ConnectionSlot>) {
    tasks::spawn(async move {
        tokio::select! {
            () = serve(stream, manager, gate, &slot) => {}
            () = slot.evicted.cancelled() => {}
        }
    });
}

async fn serve(stream: Box<dyn Stream>, manager: Arc<Manager>, gate: Gate, slot: &Arc<ConnectionSlot>) {
    let service = service_fn(|request| {
        let (manager, slot) = (manager.clone(), slot.clone());
        async move { Ok::<_, Infallible>(answer(request, manager, gate, &slot).await) }
    });
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIME)
        .serve_connection(TokioIo::new(stream), service)
        .with_upgrades();
    if let Err(error) = connection.await {
        tracing::debug!(%error, "control connection failed");
    }
}

async fn answer(
    request: Request<Incoming>,
    manager: Arc<Manager>,
    gate: Gate,
    slot: &ConnectionSlot,
) -> Response<Full<Bytes>> {
    let (head, body) = request.into_parts();
    let rights = gate.rights(&head, &manager);
    let admitted = rights != Rights::Public;
    if admitted {
        slot.admit();
    } else {
        // Yield, so that an unauthenticated client that pipelines many requests cannot starve the initiators
        // served by the same threads.
        tokio::task::yield_now().await;
    }
    let answer = answer_to(&head, body, manager, slot, rights).await;
    answer.unwrap_or_else(|refusal| {
        slot.log(&refusal, admitted);
        refused(&refusal, head.uri.path())
    })
}

/// Routes a request.
async fn answer_to(
    head: &Parts,
    body: Incoming,
    manager: Arc<Manager>,
    slot: &ConnectionSlot,
    rights: Rights,
) -> Result<Response<Full<Bytes>>, ApiError> {
    let user = (rights != Rights::Public).then_some(slot);
    let path = head.uri.path();
    let page = PAGES.iter().find(|page| page.path == path);
    let of_path: Vec<&Route> = ROUTES.iter().filter(|route| route.path == path).collect();
    let public = page.is_some_and(Page::is_public) || of_path.iter().any(|route| route.public);
    if !public && user.is_none() {
        let reason =
            "authentication required: send the header `Authorization: Bearer TOKEN` with the server's token";
        return Err(ApiError::new(StatusCode::UNAUTHORIZED, Refusal::new(Code::Unauthorized, reason)));
    }
    if let Some(page) = page.filter(|_| head.method == Method::GET) {
        return Ok(show(page, &manager));
    }
    let Some(route) = of_path.iter().find(|route| route.method == head.method) else {
        return Err(match methods_of(path).as_str() {
            "" => ApiError::absent(format!("there is no {path}")),
            methods => ApiError::new(
                StatusCode::METHOD_NOT_ALLOWED,
                Refusal::new(Code::MethodNotAllowed, format!("{path} takes {methods}")),
            ),
        });
    };
    let is_change = route.method != Method::GET;
    // Refuse the trace route to read-only clients although it is a GET, because it starts a PDU capture and
    // reveals what initiators send.
    if matches!(rights, Rights::Public | Rights::Read) && (is_change || path == TRACE) {
        return Err(ApiError::forbidden("this token is read-only"));
    }
    if slot.client.address().is_some() && path.starts_with(BACKUPS) {
        return Err(ApiError::forbidden("backups are made through the control socket"));
    }
    if path == STOP {
        if slot.client.address().is_some() {
            return Err(ApiError::forbidden("the server can be stopped only through the control socket"));
        }
        slot.awaited.get_or_init(|| manager.stop.awaited());
    } else if rights == Rights::Operate
        && is_change
        && !OPERATIONS.iter().any(|allowed| path.starts_with(allowed))
    {
        return Err(ApiError::conflict(Code::Unsupported, "this server is a tgtd")
            .advise("change its targets, LUNs and access rules with tgtadm"));
    }
    let request = read_body(route, head, body).await?;
    let input = Input { query: head.uri.query().unwrap_or_default(), body: &request };
    let is_capture = path == wire::PATH && head.headers.get(UPGRADE).is_some_and(|it| it == wire::PROTOCOL);
    let capture = head.extensions.get::<OnUpgrade>().filter(|_| is_capture);
    let capture = capture.map(|upgrade| Ok::<_, ApiError>((upgrade.clone(), manager.clone(), input.body()?)));
    let capture = capture.transpose()?;
    let mut handler = (route.start)(manager, input)?;
    if is_change {
        handler = Box::pin(change(route.path, handler, request, slot.client));
    }
    if let Some(user) = user.filter(|_| is_change) {
        // Protect the connection from eviction while it waits for the result of a mutating request.
        user.pin();
    }
    // Spawned so that a change completes even if the client disconnects.
    let done = tasks::spawn(handler).await;
    if let Some(user) = user {
        user.admit();
    }
    let value = done??;
    if let Some((upgrade, manager, request)) = capture {
        return Ok(start_capture(upgrade, manager, request));
    }
    let mut response = respond(StatusCode::OK, &value);
    // The status page learns from this whether its token may make changes.
    if rights == Rights::All {
        response.headers_mut().extend(allow(path));
    }
    Ok(response)
}

/// Hands the connection to a backup. It then has no slot, because the number of captures is limited.
fn start_capture(
    upgrade: OnUpgrade,
    manager: Arc<Manager>,
    request: CaptureRequest,
) -> Response<Full<Bytes>> {
    tasks::spawn(async move {
        if let Ok(stream) = upgrade.await {
            let (mut input, mut output) = tokio::io::split(TokioIo::new(stream));
            session::serve(manager, request, &mut input, &mut output).await;
        }
    });
    let mut response = Response::default();
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    response.headers_mut().insert(CONNECTION, HeaderValue::from_static("upgrade"));
    response.headers_mut().insert(UPGRADE, HeaderValue::from_static(wire::PROTOCOL));
    response
}

/// Returns a copy of `request` with secrets hidden, for logging. A secret is a member named `secret`, except that
/// serde also takes an account as a list of its fields, which is then in `mutual_chap` or in another list.
fn redacted(request: &Value) -> Value {
    let hide_if = |is_secret, value| if is_secret { "(hidden)".into() } else { redacted(value) };
    let is_secret = |name, value: &Value| {
        name == "secret" && !value.is_null() || name == "mutual_chap" && value.is_array()
    };
    match request {
        Value::Object(members) => {
            members.iter().map(|(name, value)| (name, hide_if(is_secret(name, value), value))).collect()
        }
        Value::Array(items) => items.iter().map(|item| hide_if(item.is_array(), item)).collect(),
        other => other.clone(),
    }
}

/// Runs the handler of a mutating request, and logs the request and its outcome.
async fn change(path: &str, handler: Answer, request: Value, client: Client) -> Result<Value, ApiError> {
    let peer = client.address().map_or("local".into(), |peer| peer.to_string());
    let user = client.name().await;
    let request = redacted(&request).to_string();
    let done = on_behalf_of(user.clone(), locks::make(handler)).await;
    let outcome = done.as_ref().map_or_else(|refusal| refusal.status, |_| StatusCode::OK).as_u16();
    tracing::info!(%peer, path, %request, outcome, user, "change requested over the control interface");
    done
}

/// The methods allowed for a path, such as `GET, POST`; empty for an unknown path.
fn methods_of(path: &str) -> String {
    let pages = PAGES.iter().filter(|page| page.path == path).map(|_| "GET");
    let routes = ROUTES.iter().filter(|route| route.path == path).map(|route| route.method.as_str());
    pages.chain(routes).collect::<Vec<_>>().join(", ")
}

fn allow(path: &str) -> Option<(HeaderName, HeaderValue)> {
    HeaderValue::try_from(methods_of(path)).ok().map(|methods| (ALLOW, methods))
}

/// Reads the body of a POST. A GET has none.
async fn read_body(route: &Route, head: &Parts, body: Incoming) -> Result<Value, ApiError> {
    let received = tokio::time::timeout(BODY_TIME, Limited::new(body, CONTROL_BODY_LEN_MAX).collect());
    let body = match received.await {
        Ok(Ok(body)) => body.to_bytes(),
        Ok(Err(error)) if error.is::<LengthLimitError>() => {
            let cause = format!("the body is longer than {CONTROL_BODY_LEN_MAX} bytes");
            return Err(ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, Refusal::new(Code::TooLarge, cause)));
        }
        Ok(Err(error)) => return Err(ApiError::malformed(format!("the body: {error}"))),
        Err(_) => return Err(ApiError::malformed("timed out waiting for the request body")),
    };
    if route.method == Method::GET && !body.is_empty() {
        return Err(ApiError::malformed("a GET request takes no body: pass parameters in the query string"));
    }
    if route.method != Method::GET && head.uri.query().is_some_and(|query| !query.is_empty()) {
        return Err(ApiError::malformed("a POST request takes no query string: pass parameters in the body"));
    }
    if body.is_empty() {
        return Ok(json!({}));
    }
    let text = encoding::decode(&body)
        .map_err(|_| ApiError::malformed("the body is not JSON: it is not UTF-8 text"))?;
    match serde_json::from_str(&text) {
        Ok(object @ Value::Object(_)) => Ok(object),
        Ok(_) => Err(ApiError::malformed("the body is not a JSON object")),
        Err(error) => Err(ApiError::malformed(format!("the body is not JSON: {error}"))),
    }
}

fn refused(refusal: &ApiError, path: &str) -> Response<Full<Bytes>> {
    let mut response = respond(refusal.status, &refusal.body());
    let header = match refusal.status {
        StatusCode::UNAUTHORIZED => Some((WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"))),
        StatusCode::METHOD_NOT_ALLOWED => allow(path),
        _ => None,
    };
    response.headers_mut().extend(header);
    response
}

fn respond(status: StatusCode, value: &impl serde::Serialize) -> Response<Full<Bytes>> {
    // All map keys are strings, so this cannot fail.
    let body = serde_json::to_vec(value).unwrap_or_default();
    let mut response = Response::new(Full::new(body.into()));
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}

fn show(page: &Page, manager: &Manager) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(match page.content {
        Content::Fixed(text) => Bytes::from_static(text.as_bytes()),
        Content::Metrics => metrics::of(manager).into(),
    }));
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(page.content_type));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    headers.insert(REFERRER_POLICY, HeaderValue::from_static("no-referrer"));
    // The status page may hold the administrator's token, so it runs no inline script, contacts only this
    // server, and cannot be framed by another site.
    headers.insert(
        CONTENT_SECURITY_POLICY,
        HeaderValue::from_static(
            "default-src 'none'; script-src 'self'; style-src 'self'; img-src data:; connect-src 'self'; \
             base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
        ),
    );
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logged_request_has_no_secret() {
        for account in [json!({"user": "u", "secret": "hunter2"}), json!(["u", "hunter2", null])] {
            let request = json!({"target": "t", "mutual_chap": account, "set_chap": [account]});
            let logged = redacted(&request).to_string();
            assert!(logged.contains(r#""target":"t""#) && !logged.contains("hunter2"), "{logged}");
        }
    }
}
