//! An encoder for the Prometheus text format, version 0.0.4. Every metric name gets the prefix `lunkeep_`.

use std::fmt::{Display, Write as _};

/// The HTTP content type of the format.
pub const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// A page of metrics. All samples of a metric must directly follow its [`head`](Self::head).
#[derive(Debug, Default)]
pub struct Text(String);

// Writing to a `String` does not fail.
impl Text {
    /// Begins a metric. `kind` is `gauge`, `counter` or `histogram`.
    pub fn head(&mut self, name: &str, kind: &str, about: &str) {
        let _ = writeln!(self.0, "# HELP lunkeep_{name} {about}\n# TYPE lunkeep_{name} {kind}");
    }

    /// Adds a metric that has one sample without labels.
    pub fn single(&mut self, name: &str, kind: &str, about: &str, value: impl Display) {
        self.head(name, kind, about);
        self.value(name, &[], value);
    }

    /// Adds a sample.
    pub fn value(&mut self, name: &str, labels: &[(&str, &str)], value: impl Display) {
        let escaped = |text: &str| text.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
        let labels: Vec<String> =
            labels.iter().map(|(name, value)| format!("{name}=\"{}\"", escaped(value))).collect();
        let labels = if labels.is_empty() { String::new() } else { format!("{{{}}}", labels.join(",")) };
        let _ = writeln!(self.0, "lunkeep_{name}{labels} {value}");
    }

    /// Adds the metrics that both programs have: the version, and the lines that the log has dropped.
    pub fn process(&mut self) {
        self.head("build_info", "gauge", "The version and commit of the program.");
        let labels = [("version", env!("CARGO_PKG_VERSION")), ("commit", crate::COMMIT.unwrap_or_default())];
        self.value("build_info", &labels, 1);
        let about = "Log lines dropped because standard error was blocked.";
        self.single("log_lines_dropped_total", "counter", about, crate::dropped_lines());
    }

    /// The encoded page.
    #[must_use]
    pub fn finish(self) -> String {
        self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_are_escaped() {
        let mut text = Text::default();
        text.value("a", &[("path", "a\\b\"c\nd")], 1);
        assert_eq!(text.finish(), "lunkeep_a{path=\"a\\\\b\\\"c\\nd\"} 1\n");
    }
}
