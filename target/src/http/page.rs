//! A resource outside the JSON API.

use std::sync::LazyLock;

use bytes::Bytes;

use crate::manager::state::Manager;

/// A resource served by GET.
#[derive(Clone, Copy, Debug)]
pub(super) struct Page {
    /// Path.
    pub path: &'static str,
    /// Summary for the OpenAPI document.
    pub summary: &'static str,
    /// Its media type.
    pub content_type: &'static str,
    /// The body.
    pub content: Content,
}

/// The source of a page's body.
#[derive(Clone, Copy, Debug)]
pub(super) enum Content {
    /// Reveals nothing about this server, so it needs no token. Built once, since unauthenticated clients can
    /// request it at any rate.
    Public(&'static LazyLock<Bytes>),
    /// Needs the token, and is built for each request.
    Private(fn(&Manager) -> String),
}

impl Page {
    /// Whether it is served over TCP without a token.
    pub(super) const fn is_public(&self) -> bool {
        matches!(self.content, Content::Public(_))
    }

    /// The current body.
    pub(super) fn bytes(&self, manager: &Manager) -> Bytes {
        match self.content {
            Content::Public(bytes) => LazyLock::force(bytes).clone(),
            Content::Private(make) => make(manager).into(),
        }
    }
}
