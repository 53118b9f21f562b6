//! Content outside the JSON API: the status page, metrics and the OpenAPI document.

use std::sync::LazyLock;

use bytes::Bytes;

use super::page::{Content, Page};
use super::{metrics, openapi};

static STATUS: LazyLock<Bytes> = LazyLock::new(|| Bytes::from_static(include_bytes!("status.html")));
static DESCRIPTION: LazyLock<Bytes> = LazyLock::new(|| openapi::document(PAGES).into());

/// All pages.
pub(super) static PAGES: &[Page] = &[
    Page {
        path: "/",
        summary: "The status page, for a browser",
        content_type: "text/html; charset=utf-8",
        content: Content::Public(&STATUS),
    },
    Page {
        path: "/metrics",
        summary: "Metrics in the text format of Prometheus",
        content_type: lunkeep_console::metrics::CONTENT_TYPE,
        content: Content::Private(metrics::of),
    },
    Page {
        path: "/openapi.json",
        summary: "This description",
        content_type: "application/json",
        content: Content::Public(&DESCRIPTION),
    },
];
