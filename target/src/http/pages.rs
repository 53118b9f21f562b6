//! The resources outside the JSON API: the status page, metrics and the OpenAPI document.

/// A resource served by GET.
pub(super) struct Page {
    pub(super) path: &'static str,
    /// Summary for the OpenAPI document.
    #[cfg(test)]
    pub(super) summary: &'static str,
    pub(super) content_type: &'static str,
    pub(super) content: Content,
}

pub(super) enum Content {
    Status,
    Metrics,
    OpenApi,
}

impl Page {
    /// Whether the page is served over TCP without a token, because it reveals nothing about this server.
    pub(super) fn is_public(&self) -> bool {
        matches!(self.content, Content::Status | Content::OpenApi)
    }
}

pub(super) static PAGES: &[Page] = &[
    Page {
        path: "/",
        #[cfg(test)]
        summary: "The status page, for a browser",
        content_type: "text/html; charset=utf-8",
        content: Content::Status,
    },
    Page {
        path: "/metrics",
        #[cfg(test)]
        summary: "Metrics in the text format of Prometheus",
        content_type: lunkeep_console::metrics::CONTENT_TYPE,
        content: Content::Metrics,
    },
    Page {
        path: "/openapi.json",
        #[cfg(test)]
        summary: "This description",
        content_type: "application/json",
        content: Content::OpenApi,
    },
];
