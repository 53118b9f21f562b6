//! Configuration file errors, each with its line, column and suggested fix.

use std::borrow::Cow;
use std::fmt;
use std::ops::Range;

use super::key_path::KeyPath;
use super::nearest;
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

/// The valid TOML keys of one kind of configuration file, used to suggest fixes in error messages.
#[derive(Clone, Copy, Debug)]
pub struct Dictionary {
    /// Every table with its keys, in the order of the documentation.
    pub keys: &'static [(&'static str, &'static [&'static str])],
    /// Unsupported keys that users may try, such as those of other programs, each with advice on what to use
    /// instead.
    pub elsewhere: &'static [(&'static str, &'static str)],
    /// Aliases for TOML tables that accept the same keys. For each pair `(a, b)`, the prefix `a` of a table
    /// name is replaced with `b` before the table is looked up in `keys`.
    pub same_as: &'static [(&'static str, &'static str)],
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

    /// Creates the error from a toml or serde `message` about the bytes at `at`.
    #[must_use]
    pub fn toml(file: &str, text: &str, at: Option<Range<usize>>, message: &str, words: &Dictionary) -> Self {
        let at = at.filter(|at| text.get(at.clone()).is_some());
        Self::new(file, text, vec![explain(text, at, message, words)])
    }

    /// The problems, in the order of the file.
    #[must_use]
    pub fn problems(&self) -> &[Problem] {
        &self.problems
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
        (is_key && !value.is_empty()).then_some(line.len() - value.len())
    });
    values.min()
}

const SECRET_KEYS: [&str; 2] = ["secret", "password"];
/// Error messages hide the value of any TOML key whose name contains one of these strings.
const HIDDEN_KEYS: [&str; 3] = ["secret", "passw", "token"];

const NO_SECRET_HERE: &str = "secrets are not allowed in this file: use a separate file (`secret_file`) or an \
    environment variable (`secret_env`)";

/// The advice shown for a `secret` or `password` key, in every kind of configuration file.
const ELSEWHERE: [(&str, &str); 2] = [(SECRET_KEYS[0], NO_SECRET_HERE), (SECRET_KEYS[1], NO_SECRET_HERE)];

/// Rewrites a toml or serde error as a message with advice.
fn explain(text: &str, at: Option<Range<usize>>, message: &str, words: &Dictionary) -> Problem {
    // For a field missing from an inline table, the error points at the opening `{`. Step past the brace, so
    // that the message names the inline table rather than its parent.
    let is_inside = |at: usize| message.starts_with("missing field") && text[at..].starts_with('{');
    let start = at.as_ref().map(|at| at.start + usize::from(is_inside(at.start)));
    let KeyPath { table, key } = start.map(|start| KeyPath::at(text, start)).unwrap_or_default();
    let table = table.as_str();
    let place = if table.is_empty() { "at the top of the file".into() } else { format!("in [{table}]") };
    if let Some(key) = quoted(message, "unknown field `") {
        let keys = keys_of(table, words);
        let known = |key: &&str| keys.contains(key);
        let elsewhere =
            ELSEWHERE.iter().chain(words.elsewhere).find(|(other, _)| *other == key && !known(&key));
        let help = match (elsewhere, nearest::of(key, keys.iter().copied())) {
            (Some((_, help)), _) => (*help).to_owned(),
            (None, Some(near)) => format!("did you mean `{near}`? {}", list(keys)),
            (None, None) => list(keys),
        };
        return Problem::new(at, format!("unknown key `{key}` {place}"), help);
    }
    if let Some(key) = quoted(message, "missing field `") {
        return Problem::new(
            at,
            format!("key `{key}` is missing {place}"),
            format!("add a line `{key} = ...`"),
        );
    }
    let here = at.as_ref().and_then(|at| text.get(at.clone())).unwrap_or_default();
    if message.starts_with("duplicate key") {
        return Problem::new(at, format!("key `{here}` appears twice {place}"), "remove one of them");
    }
    let key = key.as_deref().filter(|_| start.is_some_and(|start| !may_continue_secret(text, start)));
    let wrong_type = at.as_ref().and_then(|at| match key {
        Some(key) => wrong_value_type(table, key, message, words),
        None => wrong_header(text, at.start, here, message),
    });
    if let Some((message, help)) = wrong_type {
        return Problem::new(at, message, help);
    }
    let message = redact(message).trim_end().replace('\n', ", ");
    let message = message.replace("expected u16", "expected a number from 0 to 65535");
    let message = message.replace("expected u32", "expected a number from 0 to 4294967295");
    let line = start.map_or("", |start| {
        text[text[..start].rfind('\n').map_or(0, |n| n + 1)..].lines().next().unwrap_or_default()
    });
    let help = syntax_help(&message, line, here, key.unwrap_or_default());
    let message = key.map_or(message.clone(), |key| format!("key `{key}`: {message}"));
    Problem::new(at, message, help)
}

/// Suggests a fix for syntax errors caused by typographic characters, Windows paths or unquoted sizes.
fn syntax_help(message: &str, line: &str, here: &str, key: &str) -> &'static str {
    let is_size = ["size", "bandwidth", "session_memory", "memory_budget"].contains(&key);
    if here.contains(['\u{201c}', '\u{201d}', '\u{201e}', '\u{2018}', '\u{2019}']) {
        "replace the typographic quotes with straight ones (\")"
    } else if message.contains("escaped value") || message.contains("unicode value") {
        "a backslash starts an escape between double quotes; use single quotes, and / in paths"
    } else if line.contains('\u{a0}') {
        "this line has a no-break space (U+00A0); replace it with an ordinary one"
    } else if is_size {
        "write a size in quotes and with a unit, such as \"10G\""
    } else {
        ""
    }
}

/// Returns an error message and advice if the file has `[table]` where `[[table]]` is required, or vice
/// versa. serde reports this mistake only as a type error.
fn wrong_header(text: &str, at: usize, here: &str, message: &str) -> Option<(String, String)> {
    if !message.starts_with("invalid type: map") {
        return None;
    }
    let name = here.trim_matches(['[', ']']).trim();
    if here.starts_with("[[") {
        return Some((
            format!("only one [{name}] is allowed"),
            format!("write [{name}], with single brackets"),
        ));
    }
    if here.starts_with('[') {
        let help = format!("write [[{name}]], with double brackets");
        return Some((format!("[{name}] is an array of tables, even with a single entry"), help));
    }
    let in_header = text.get(..at)?.rsplit('\n').next()?.trim_start().starts_with('[');
    in_header.then(|| (format!("this table must follow a [[{name}]]"), format!("begin with [[{name}]]")))
}

/// The error message and suggested fix for a value of the wrong type: a table where a list is expected, or
/// any other value where a table is expected.
fn wrong_value_type(table: &str, key: &str, message: &str, words: &Dictionary) -> Option<(String, String)> {
    let (found, expected) = message.strip_prefix("invalid type: ")?.split_once(", expected ")?;
    if (found, expected) == ("map", "a sequence") {
        return Some((format!("key `{key}` is a list"), format!("write {key} = [{{ ... }}]")));
    }
    if !expected.starts_with("struct ") {
        return None;
    }
    let keys = keys_of(format!("{table}.{key}").trim_start_matches('.'), words);
    let keys: Vec<_> = keys.iter().map(|key| format!("`{key}`")).collect();
    let help = format!("write them between {{ and }}: {}", keys.join(", "));
    Some((format!("key `{key}` is a table"), help))
}

fn list(keys: &[&str]) -> String {
    let keys: Vec<_> = keys.iter().map(|key| format!("`{key}`")).collect();
    format!("Valid keys are {}", keys.join(", "))
}

/// Returns the part of `message` between the substring `start` and the next backtick.
fn quoted<'a>(message: &'a str, start: &str) -> Option<&'a str> {
    message.split_once(start)?.1.split_once('`').map(|(word, _)| word)
}

fn keys_of(table: &str, words: &Dictionary) -> &'static [&'static str] {
    let other = words.same_as.iter().find_map(|(here, there)| Some((there, table.strip_prefix(here)?)));
    let table = other.map_or(table.to_owned(), |(there, rest)| format!("{there}{rest}"));
    words.keys.iter().find(|(name, _)| *name == table).map_or(&[], |(_, keys)| keys)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn multi_line_secret_is_redacted_from_error_message() {
        let words = Dictionary { keys: &[], elsewhere: &[], same_as: &[] };
        for text in [
            "secret = \"\"\"\nhunter2\\q\n\"\"\"",
            "secret = \"\"\"a\\\"\"\"\nb\nhunter2=\\q\"\"\"",
            "passwords = [\n\"hunter2\\q\"]",
            "url = \"\"\"iscsi://u%\\\n  hunter2\\q@h/t/0\"\"\"",
        ] {
            let at = text.find("\\q").map(|at| at..at + 2);
            let shown = ConfigError::toml("a\nb", text, at, "bad escape", &words).to_string();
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
            ("token_file = 'web.token', 5", "token_file = 'web.token', 5"),
            (r#"{ secret_file = "a.secret" }, 5"#, r#"{ secret_file = "a.secret" }, 5"#),
        ] {
            assert_eq!(hide_secret(line), shown);
        }
    }
}
