//! Configuration file errors, each with its line, column and suggested fix.

use std::borrow::Cow;
use std::fmt;
use std::ops::Range;

use super::printable::{escape, escape_lines};
use super::url_secrets::{mask, redact};

/// One error in a configuration file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// The byte range in the text, or `None` if the error is about something missing.
    pub at: Option<Range<usize>>,
    /// The error message.
    pub message: String,
    /// The suggested fix.
    pub help: String,
}

impl Problem {
    /// Creates a problem that refers to the byte range `at` of the file.
    pub fn new(at: Option<Range<usize>>, message: impl Into<String>, help: impl Into<String>) -> Self {
        Self { at, message: message.into(), help: help.into() }
    }
}

/// An invalid configuration file. `Display` lists all its problems.
#[derive(Clone, Debug)]
pub struct ConfigError {
    file: String,
    text: String,
    problems: Vec<Problem>,
}

impl ConfigError {
    /// Creates the error, sorting `problems` by position.
    #[must_use]
    pub fn new(file: &str, text: &str, mut problems: Vec<Problem>) -> Self {
        problems.sort_by_key(|problem| problem.at.as_ref().map_or(usize::MAX, |at| at.start));
        Self { file: file.into(), text: text.into(), problems }
    }

    /// The file could not be read at all.
    #[must_use]
    pub fn unreadable(file: String, reason: &str) -> Self {
        let problem = Problem::new(None, format!("cannot read the configuration: {reason}"), "");
        Self { file, text: String::new(), problems: vec![problem] }
    }
}

impl std::error::Error for ConfigError {}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (n, problem) in self.problems.iter().enumerate() {
            if n > 0 {
                f.write_str("\n\n")?;
            }
            show(f, &self.file, &self.text, problem)?;
        }
        Ok(())
    }
}

fn show(f: &mut fmt::Formatter<'_>, file: &str, text: &str, problem: &Problem) -> fmt::Result {
    let (file, message) = (escape(file), escape(&problem.message));
    let message = redact(&message);
    match &problem.at {
        None => write!(f, "{file}: {message}")?,
        Some(at) => {
            let before = text.get(..at.start).unwrap_or_default();
            let number = before.matches('\n').count() + 1;
            let start = before.rfind('\n').map_or(0, |n| n + 1);
            let line = text.get(start..).unwrap_or_default().lines().next().unwrap_or_default();
            let line = if may_continue_secret(text, at.start) { "...".into() } else { hide_secret(line) };
            let line = escape_lines(line);
            let column = before.get(start..).unwrap_or_default().chars().count() + 1;
            let room = line.chars().count().saturating_sub(column - 1).max(1);
            let length =
                text.get(at.clone()).unwrap_or_default().lines().next().unwrap_or_default().chars().count();
            let gutter = " ".repeat(number.to_string().len());
            // Keep tabs, so that the carets line up with the text.
            let indent: String =
                line.chars().take(column - 1).map(|c| if c == '\t' { '\t' } else { ' ' }).collect();
            let marks = "^".repeat(length.clamp(1, room));
            writeln!(f, "{file}:{number}:{column}: {message}")?;
            write!(f, "  {number} | {line}\n  {gutter} | {indent}{marks}")?;
        }
    }
    if !problem.help.is_empty() {
        write!(f, "\n  help: {}", redact(&escape(&problem.help)))?;
    }
    Ok(())
}

/// Redacts secrets from a line of the file.
fn hide_secret(line: &str) -> Cow<'_, str> {
    let line = match secret_value(line).and_then(|start| line.get(..start)) {
        Some(shown) => format!("{shown}...").into(),
        None => Cow::from(line),
    };
    // Replace each character of a URL secret with one `*`, so that the error's carets stay aligned.
    mask(&line, |secret| "*".repeat(secret.chars().count())).into()
}

/// Whether the line that contains `at` may belong to a secret that began on an earlier line. The text may be
/// invalid TOML, so this is a heuristic: it is true inside any multi-line string, and anywhere after a secret
/// whose value is a multi-line string or an array.
pub(super) fn may_continue_secret(text: &str, at: usize) -> bool {
    let before = text.get(..at).and_then(|before| before.rsplit_once('\n')).unwrap_or_default().0;
    let lines = || before.lines().map(str::trim).filter(|line| !line.starts_with('#'));
    let is_open = |quotes: &str| lines().map(|line| line.matches(quotes).count()).sum::<usize>() % 2 == 1;
    let continues = |line: &str| {
        let value = secret_value(line).and_then(|start| line.get(start..));
        value.is_some_and(|value| ["\"\"\"", "'''", "["].iter().any(|start| value.starts_with(start)))
    };
    is_open("\"\"\"") || is_open("'''") || lines().any(continues)
}

/// The offset in `line` of the first value whose TOML key contains one of `HIDDEN_KEYS`. The `=` after the
/// key is optional, because the line may be malformed.
fn secret_value(line: &str) -> Option<usize> {
    let lower = line.to_ascii_lowercase();
    let keys = HIDDEN_KEYS.iter().flat_map(|key| lower.match_indices(key));
    let values = keys.filter_map(|(at, key)| {
        let rest = line.get(at + key.len()..)?;
        let after = rest.trim_start_matches(|c: char| c.is_ascii_alphanumeric() || "_-".contains(c));
        let word = rest.strip_suffix(after)?;
        if word.ends_with("_file") || word.ends_with("_env") {
            return None;
        }
        let value =
            after.strip_prefix(['"', '\'']).unwrap_or(after).trim_start_matches([' ', '\t', '=', ':']);
        let between = after.strip_suffix(value)?;
        let is_key = between.contains(['=', ':'])
            || between.ends_with([' ', '\t']) && !value.starts_with(['}', ']', ',']);
        // CHAP accounts are tables. Anything else in their place may be a secret.
        let item = value.trim_start_matches(['[', ' ']);
        let is_harmless = key == "chap" && (!word.is_empty() || item.is_empty() || item.starts_with('{'));
        (is_key && !value.is_empty() && !is_harmless).then_some(line.len() - value.len())
    });
    values.min()
}

/// Error messages hide the value of any TOML key whose name contains one of these strings.
const HIDDEN_KEYS: [&str; 4] = ["secret", "passw", "token", "chap"];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn multi_line_secret_is_redacted_from_error_message() {
        for text in [
            "secret = \"\"\"\nhunter2\\q\n\"\"\"",
            "secret = \"\"\"a\\\"\"\"\nb\nhunter2=\\q\"\"\"",
            "passwords = [\n\"hunter2\\q\"]",
            "url = \"\"\"iscsi://u%\\\n  hunter2\\q@h/t/0\"\"\"",
        ] {
            let at = text.find("\\q").map(|at| at..at + 2);
            let shown = ConfigError::new("a\nb", text, vec![Problem::new(at, "bad escape", "")]).to_string();
            assert!(shown.starts_with("a\\nb:") && shown.contains("bad escape"), "{shown}");
            assert!(!shown.contains("hunter2"), "{shown}");
        }
    }

    #[test]
    fn secrets_are_redacted_from_displayed_config_lines() {
        for (line, shown) in [
            ("secret = 'hunter2'", "secret = ..."),
            (
                r#"{ secret_file = "x" }, { user = "b", secret = "hunter2" }"#,
                r#"{ secret_file = "x" }, { user = "b", secret = ..."#,
            ),
            (r#"user = "secretary", secret = "hunter2""#, r#"user = "secretary", secret = ..."#),
            (r#""secret" = "hunter2""#, r#""secret" = ..."#),
            (r#"'password'="hunter2", secret = "hunter3""#, "'password'=..."),
            ("chapSecret: hunter2", "chapSecret: ..."),
            ("secret hunter2", "secret ..."),
            ("token = 'hunter2'", "token = ..."),
            (
                "{ url = 'iscsi://me%hunter2@host/', secret = 'hunter2' }",
                "{ url = 'iscsi://me%*******@host/', secret = ...",
            ),
            ("secrets = ['hunter2']", "secrets = ..."),
            ("secret_key = 'hunter2'", "secret_key = ..."),
            ("passwd = 'hunter2'", "passwd = ..."),
            (r#""secret" 'hunter2'"#, r#""secret" ..."#),
            ("chap = [{ user = 'a' }, 5]", "chap = [{ user = 'a' }, 5]"),
            ("token_file = 'web.token', 5", "token_file = 'web.token', 5"),
            (r#"{ secret_file = "a.secret" }, 5"#, r#"{ secret_file = "a.secret" }, 5"#),
        ] {
            assert_eq!(hide_secret(line), shown);
        }
    }
}
