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
    /// The media type of the body.
    pub content_type: &'static str,
    /// The body.
    pub content: Content,
}

/// The source of a page's body.
#[derive(Clone, Copy, Debug)]
pub(super) enum Content {
    /// A body that reveals nothing about this server, and so needs no token. It is built only once, since
    /// unauthenticated clients can request it at any rate.
    Public(&'static LazyLock<Bytes>),
    /// A body that requires the bearer token, and is built for each request.
    Private(fn(&Manager) -> String),
}

impl Page {
    /// Whether the page is served over TCP without a token.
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
