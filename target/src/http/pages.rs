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
    /// Text that is built into the program.
    Fixed(&'static str),
    Metrics,
}

impl Page {
    /// Whether the page is served over TCP without a token, because it reveals nothing about this server.
    pub(super) fn is_public(&self) -> bool {
        matches!(self.content, Content::Fixed(_))
    }
}

pub(super) static PAGES: &[Page] = &[
    Page {
        path: "/",
        #[cfg(test)]
        summary: "The status page, for a browser",
        content_type: "text/html; charset=utf-8",
        content: Content::Fixed(include_str!("status/index.html")),
    },
    Page {
        path: "/status.css",
        #[cfg(test)]
        summary: "The status page's style sheet",
        content_type: "text/css; charset=utf-8",
        content: Content::Fixed(include_str!("status/style.css")),
    },
    Page {
        path: "/status.js",
        #[cfg(test)]
        summary: "The status page's script",
        content_type: "text/javascript; charset=utf-8",
        content: Content::Fixed(concat!(
            include_str!("status/display.js"),
            include_str!("status/client.js"),
            include_str!("status/focus.js"),
            include_str!("status/filter.js"),
            include_str!("status/selection.js"),
            include_str!("status/problems.js"),
            include_str!("status/notices.js"),
            include_str!("status/remedies.js"),
            include_str!("status/fields.js"),
            include_str!("status/additions.js"),
            include_str!("status/convert.js"),
            include_str!("status/reservations.js"),
            include_str!("status/controls.js"),
            include_str!("status/dialog.js"),
            include_str!("status/space.js"),
            include_str!("status/storage.js"),
            include_str!("status/sessions.js"),
            include_str!("status/charts.js"),
            include_str!("status/timeline.js"),
            include_str!("status/events.js"),
            include_str!("status/main.js"),
        )),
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
        content: Content::Fixed(include_str!("../../testdata/openapi.json")),
    },
];
