//! Finds the secrets of iSCSI URLs in a message.
//!
//! libiscsi accepts `user%secret@`, `user:secret@` and `?target_password=secret`, after `iscsi://` or
//! `iser://`. A URL in an error message is usually malformed, so this module errs on the side of redacting
//! too much.

use std::ops::Range;

/// The URL prefixes to search for. They have only one slash, because path normalisation turns `//` into `/`.
const SCHEMES: [&str; 2] = ["iscsi:/", "iser:/"];

const TARGET_PASSWORD: &str = "target_password=";

/// `text` with `...` in place of the secrets of all iSCSI URLs in it.
#[must_use]
pub fn redact(text: &str) -> String {
    mask(text, |_| "...".into())
}

/// Truncates a command line argument at its first secret. The argument may be a URL with a wrong or missing
/// scheme.
#[must_use]
pub fn redact_argument(word: &str) -> String {
    let start = word.find("://").map_or(0, |at| at + 3);
    let is_url = start > 0 || word.contains(['@', '%']);
    let password = password(&word[start..]).filter(|_| is_url).map(|span| start + span.start);
    let first = password.into_iter().chain(secrets(word).first().map(|span| span.start)).min();
    first.map_or_else(|| word.to_owned(), |at| format!("{}...", &word[..at]))
}

/// Replaces each secret in `text` with the result of `replacement`.
pub(super) fn mask(text: &str, replacement: impl Fn(&str) -> String) -> String {
    let mut masked = String::with_capacity(text.len());
    for line in text.split_inclusive('\n') {
        let mut done = 0;
        for span in secrets(line.trim_end_matches('\n')) {
            if span.start >= done {
                masked.push_str(&line[done..span.start]);
                masked.push_str(&replacement(&line[span.clone()]));
            }
            done = done.max(span.end);
        }
        masked.push_str(&line[done..]);
    }
    masked
}

/// The byte ranges of the secrets, ordered by start. They may overlap.
fn secrets(line: &str) -> Vec<Range<usize>> {
    let lower = line.to_ascii_lowercase();
    // It is not known where a `target_password` value ends, so hide the rest of the line.
    let mut spans =
        Vec::from_iter(lower.find(TARGET_PASSWORD).map(|at| at + TARGET_PASSWORD.len()..line.len()));
    for (at, scheme) in SCHEMES.iter().flat_map(|scheme| lower.match_indices(scheme)) {
        let rest = line[at + scheme.len()..].trim_start_matches('/');
        let start = line.len() - rest.len();
        spans.extend(password(rest).map(|span| start + span.start..start + span.end));
    }
    spans.sort_by_key(|span| span.start);
    spans
}

/// Finds the password in `rest`, the text after a URL scheme. `rest` may continue past the end of the URL.
fn password(rest: &str) -> Option<Range<usize>> {
    // First handle a user name or password that contains a slash. Search only up to the next `iscsi://`,
    // which starts a different URL.
    let own = rest.split("iscsi://").next()?;
    let slashed = own.rsplit_once('@').filter(|(before, after)| before.contains('/') && after.contains('/'));
    if let Some(separator) = slashed.and_then(|(before, _)| before.find(['%', ':'])) {
        return Some(separator + 1..rest.rfind('@')?);
    }
    let authority = rest.split('/').next()?;
    // As in the URL parser, both the user and the password may contain an `@`.
    let (credentials, host) = authority.rsplit_once('@').unwrap_or(("", authority));
    // Do not redact the `[user[%password]@]` placeholder in a usage message.
    if credentials.starts_with('[') && credentials.ends_with(']') && host.starts_with(']') {
        return None;
    }
    let start = authority.find(['%', ':'])? + 1;
    let in_host = start > credentials.len();
    // A `:` or `%` in a bracketed IPv6 address does not start a password.
    if in_host && host.starts_with('[') {
        return None;
    }
    let word_end = rest[start..].find(char::is_whitespace).map_or(rest.len(), |len| start + len);
    let digits = rest[start..].bytes().take_while(u8::is_ascii_digit).count();
    let is_port = in_host
        && authority[..start].ends_with(':')
        && (1..=5).contains(&digits)
        && !rest[start + digits..].starts_with(char::is_alphanumeric)
        && !rest[start..word_end].contains('@');
    // Hide everything up to the last `@`, because a password may contain spaces, slashes and `@`.
    let end = rest.rfind('@').filter(|&at| at >= start).unwrap_or(word_end);
    (!is_port && start < end).then_some(start..end)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passwords_are_redacted_in_every_url_syntax() {
        for (text, shown) in [
            ("iscsi://u%hunter2@h/t/0: no", "iscsi://u%...@h/t/0: no"),
            ("iscsi://u:hunter2@h:3260/t/0", "iscsi://u:...@h:3260/t/0"),
            ("iscsi://me@corp%hunter2@h/t/0", "iscsi://me@corp%...@h/t/0"),
            ("iscsi://me@corp:hunter2/t/0", "iscsi://me@corp:..."),
            ("iscsi://[me]:1 hunter2@h/t/0", "iscsi://[me]:...@h/t/0"),
            ("ISER://u:hun ter/2@x@h/t/0\nnext", "ISER://u:...@h/t/0\nnext"),
            ("/srv/iscsi:/u:123/45@h/t/0", "/srv/iscsi:/u:...@h/t/0"),
            ("iscsi://corp/u%hunter2@h/t/0", "iscsi://corp/u%...@h/t/0"),
            ("iscsi://u:1/ hunter2@h/t/0", "iscsi://u:...@h/t/0"),
            ("iscsi://u:hunter2/t/0 is wrong", "iscsi://u:... is wrong"),
            (
                "iscsi://h/t/0?target_user=t&target_password=a b&c",
                "iscsi://h/t/0?target_user=t&target_password=...",
            ),
            ("iscsi://u%a@h/t/0?target_password=b@c", "iscsi://u%..."),
        ] {
            assert_eq!(redact(text), shown);
        }
        assert_eq!(redact_argument("u:hunter2@h"), "u:...");
        assert_eq!(redact_argument("icsi://u:hunter2/t/0"), "icsi://u:...");
    }

    #[test]
    fn text_without_secrets_is_unchanged() {
        for text in [
            "iscsi://h:3260/iqn.2026-11.org:a/0: 5% done",
            "iscsi://u@h:3260/iqn.2026-11.org:a/0",
            "iscsi://[fe80::1%eth0]:3260/iqn.2026-11.org:a/0",
            "iscsi://me@corp@[fe80::1%eth0]:3260/iqn.2026-11.org:a/0",
            "iscsi://[user[%password]@]host[:port]/target/lun",
            "iqn.2026-11.org:a",
        ] {
            assert_eq!((redact(text), redact_argument(text)), (text.to_owned(), text.to_owned()));
        }
    }

    proptest::proptest! {
        #[test]
        fn redaction_keeps_newlines_and_text_before_the_secret(text in "(iscsi://|iser:/|target_password=|[é@%:/ 1\n\\[])*") {
            assert_eq!(redact(&text).matches('\n').count(), text.matches('\n').count());
            assert!(text.starts_with(redact_argument(&text).trim_end_matches("...")));
        }
    }
}
