//! The node's Prometheus metrics and their HTTP listener. The number of series depends only on the
//! configuration.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use hyper::header::{ALLOW, CONTENT_TYPE, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use lunkeep_console::metrics::{self, Text};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{sleep, timeout};

use super::journal::Journal;
use super::policy::{Eligibility, EventKind, ResourceState};
use super::status::{BLOCKED, GroupStatus, NodeStatus, Readiness, ShareStatus, Status, UNKNOWN};
use crate::limits::{CONTROL_CLIENTS_MAX, CONTROL_LIMIT};

/// Pause after `accept` has failed, for example for lack of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Limit of a connection's buffer, and so of a request header.
const BUFFER_LEN: usize = 16 << 10;

const GROUP_STATES: [&str; 8] =
    ["online", "starting", "stopping", "claiming", "offline", "down", BLOCKED, UNKNOWN];

const GROUP_EVENTS: [EventKind; 8] = [
    EventKind::Claimed,
    EventKind::Refused,
    EventKind::Suspended,
    EventKind::Lost,
    EventKind::WritesLost,
    EventKind::Killed,
    EventKind::GivenUp,
    EventKind::Blocked,
];

/// The data sources of the metrics.
#[derive(Clone)]
pub(super) struct Metrics {
    pub(super) status: watch::Receiver<Status>,
    pub(super) journal: Arc<Journal>,
}

impl Metrics {
    /// Answers `GET /metrics`. At the connection limit the oldest connection is closed, so idle clients
    /// cannot keep a scraper out.
    pub(super) async fn serve(self, listener: TcpListener) {
        let mut tasks = JoinSet::new();
        let mut open: VecDeque<AbortHandle> = VecDeque::new();
        loop {
            let Ok((stream, _)) = listener.accept().await else {
                sleep(ACCEPT_PAUSE).await;
                continue;
            };
            while tasks.try_join_next().is_some() {}
            open.retain(|task| !task.is_finished());
            if open.len() >= CONTROL_CLIENTS_MAX
                && let Some(oldest) = open.pop_front()
            {
                oldest.abort();
            }
            open.push_back(tasks.spawn(self.clone().connection(stream)));
        }
    }

    /// Serves one request and closes the connection, so that a single timeout covers clients that are slow to
    /// send or to read.
    async fn connection(self, stream: TcpStream) {
        let service = service_fn(move |request| ready(Ok::<_, Infallible>(self.respond(&request))));
        let mut http = http1::Builder::new();
        let connection =
            http.keep_alive(false).max_buf_size(BUFFER_LEN).serve_connection(TokioIo::new(stream), service);
        if let Ok(Err(error)) = timeout(CONTROL_LIMIT, connection).await {
            tracing::debug!(%error, "metrics connection failed");
        }
    }

    fn respond<B>(&self, request: &Request<B>) -> Response<String> {
        let (status, body) = match (request.uri().path(), request.method()) {
            ("/metrics", &Method::GET | &Method::HEAD) => (StatusCode::OK, self.page()),
            ("/metrics", _) => (StatusCode::METHOD_NOT_ALLOWED, "/metrics takes GET\n".to_owned()),
            _ => (StatusCode::NOT_FOUND, "only /metrics exists\n".to_owned()),
        };
        let mut response = Response::new(body);
        *response.status_mut() = status;
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(metrics::CONTENT_TYPE));
        if status == StatusCode::METHOD_NOT_ALLOWED {
            response.headers_mut().insert(ALLOW, HeaderValue::from_static("GET, HEAD"));
        }
        response
    }

    fn page(&self) -> String {
        let status = self.status.borrow().clone();
        let mut text = Text::default();
        text.process();
        nodes(&mut text, &status);
        groups(&mut text, &status);
        counters(&mut text, &status, &self.journal);
        text.finish()
    }
}

fn nodes(text: &mut Text, status: &Status) {
    text.head("cluster_info", "gauge", "The cluster and the node that reports.");
    text.value("cluster_info", &[("cluster", &status.cluster), ("node", &status.node)], 1);
    text.single("cluster_quorum", "gauge", "1 while this node has quorum.", u8::from(status.quorate));
    let mut each = |name: &str, about: &str, holds: fn(&NodeStatus) -> bool| {
        text.head(name, "gauge", about);
        for node in &status.nodes {
            text.value(name, &[("node", &node.name)], u8::from(holds(node)));
        }
    };
    each("node_up", "1 while the node is a member.", |node| node.state != "absent");
    each("node_ready", "1 while the node is a member and passes all its checks.", |node| {
        node.state != "absent" && node.problems.is_empty()
    });
    each("node_drained", "1 while the node is drained.", |node| node.drained);
    each("node_configuration_differs", "1 while the node has another configuration.", |node| {
        !node.same_configuration
    });
}

fn groups(text: &mut Text, status: &Status) {
    text.head("group_state", "gauge", "1 for the state that the group is in, 0 for the others.");
    for group in &status.groups {
        for state in GROUP_STATES {
            let labels = [("group", group.name.as_str()), ("state", state)];
            text.value("group_state", &labels, u8::from(group.state == state));
        }
    }
    text.head("group_failover_ready", "gauge", "1 while the group would survive the loss of its owner.");
    for group in &status.groups {
        let is_ready = group.failover.state == Readiness::Ready;
        text.value("group_failover_ready", &[("group", &group.name)], u8::from(is_ready));
    }
    let mut each = |name: &str, about: &str, holds: &dyn Fn(&GroupStatus, &ShareStatus) -> bool| {
        text.head(name, "gauge", about);
        for group in &status.groups {
            for node in &group.nodes {
                text.value(
                    name,
                    &[("group", &group.name), ("node", &node.name)],
                    u8::from(holds(group, node)),
                );
            }
        }
    };
    each("group_active", "1 while the node holds the group.", &|group, node| {
        group.holders().any(|name| name == node.name)
    });
    each("group_blocked", "1 while a failed stop on the node blocks the group.", &|_, node| {
        node.state == BLOCKED
    });
    each("group_eligible", "1 while the node could run the group.", &|_, node| {
        node.fitness == Eligibility::Able.name() && !status.is_drained(&node.name)
    });
    text.head("resource_running", "gauge", "1 while the resource runs on the group's node.");
    for group in &status.groups {
        for resource in &group.resources {
            let labels = [("group", group.name.as_str()), ("resource", &resource.name)];
            text.value(
                "resource_running",
                &labels,
                u8::from(resource.state == ResourceState::Running.name()),
            );
        }
    }
}

/// Writes all counters, even if they are zero, because Prometheus sees no increase in a series that begins
/// with 1.
fn counters(text: &mut Text, status: &Status, journal: &Journal) {
    text.head("group_events_total", "counter", "Events of the group on this node.");
    for group in &status.groups {
        for event in GROUP_EVENTS {
            let labels = [("group", group.name.as_str()), ("event", &event.to_string())];
            text.value("group_events_total", &labels, journal.count(event, &group.name, None));
        }
    }
    text.head("resource_failures_total", "counter", "Failures of the resource on this node.");
    for group in &status.groups {
        for resource in &group.resources {
            let labels = [("group", group.name.as_str()), ("resource", &resource.name)];
            let count = journal.count(EventKind::Failed, &group.name, Some(&resource.name));
            text.value("resource_failures_total", &labels, count);
        }
    }
}
