//! Text rules: forbidden content, file length and module documentation.

use super::source::code_only;

/// Maximum length of a source file, in lines.
const MAX_LINES: usize = 800;

/// Markers of unfinished code and leftover debugging.
const UNFINISHED: &[&str] = &["todo!", "unimplemented!", "dbg!"];

/// Prefixes of machine-specific paths. They are split into pieces, since this file is searched too.
const MACHINE_PATHS: &[&str] =
    &[concat!("/wo", "rk/"), concat!("/ro", "ot/"), concat!("/ho", "me/"), concat!("/tmp/", "wt")];

pub(crate) fn unfinished_violations(name: &str, text: &str) -> Vec<String> {
    let code = code_only(text);
    let mut found = Vec::new();
    for (number, line) in code.lines().enumerate() {
        for word in UNFINISHED {
            let ends_word = |at: usize| line[..at].ends_with(|c: char| c.is_alphanumeric() || c == '_');
            if line.match_indices(word).any(|(at, _)| !ends_word(at)) {
                found.push(format!("{name}:{}: {word}", number + 1));
            }
        }
    }
    found
}

/// An ignored test must name its tier. `tests/run` tells the two apart by the module `long`, which therefore
/// holds the tests of the long tier and no others.
pub(crate) fn tier_violations(name: &str, text: &str) -> Vec<String> {
    let mut found = Vec::new();
    let mut end_of_long = None;
    let mut needs_mark = false;
    let code = code_only(text);
    for (number, (line, code)) in text.lines().zip(code.lines()).enumerate() {
        let is_long = end_of_long.is_some();
        let mark = if is_long { "#[ignore = \"long tier\"]" } else { "#[ignore = \"system tier\"]" };
        if (needs_mark || code.contains("#[ignore")) && !line.contains(mark) {
            found.push(format!("{name}:{}: expected {mark}", number + 1));
        }
        needs_mark = is_long && (code.contains("#[test]") || code.contains("#[tokio::test"));
        if code.ends_with("mod long {") {
            let indent = code.len() - code.trim_start().len();
            end_of_long = Some(format!("{}}}", " ".repeat(indent)));
        } else if end_of_long.as_deref() == Some(code) {
            end_of_long = None;
        }
    }
    found
}

pub(crate) fn machine_path_violations(name: &str, text: &str) -> Vec<String> {
    let mut found = Vec::new();
    for (number, line) in text.lines().enumerate() {
        for path in MACHINE_PATHS {
            // Allow a match directly after a directory name, because it is then part of a relative path.
            let relative =
                |at: usize| line[..at].ends_with(|c: char| c.is_alphanumeric() || "_-.)}".contains(c));
            if line.match_indices(path).any(|(at, _)| !relative(at)) {
                found.push(format!("{name}:{}: a path of one machine: {path}", number + 1));
            }
        }
    }
    found
}

pub(crate) fn length_violations(name: &str, text: &str) -> Vec<String> {
    let lines = text.lines().count();
    (lines > MAX_LINES).then(|| format!("{name}: {lines} lines, at most {MAX_LINES}")).into_iter().collect()
}

/// Every module must begin with a `//!` comment; a shebang line may precede it.
pub(crate) fn module_doc_violations(name: &str, text: &str) -> Vec<String> {
    let first = text.lines().find(|line| !line.trim().is_empty() && !line.starts_with("#!"));
    let documented = first.is_some_and(|line| line.starts_with("//!"));
    (!documented)
        .then(|| format!("{name}: begins without a `//!` line that says what it is"))
        .into_iter()
        .collect()
}

#[test]
fn detects_unfinished_code() {
    let bad = [
        concat!("fn f() { to", "do!() }"),
        concat!("x\nd", "bg!(x);"),
        concat!("std::unimple", "mented!(\"later\")"),
    ];
    for text in bad {
        assert_eq!(unfinished_violations("f.rs", text).len(), 1, "{text}");
    }
    assert!(unfinished_violations("f.rs", "// todo!()\nlet s = \"dbg!\"; my_dbg!(s);").is_empty());
}

#[test]
fn detects_tests_in_the_wrong_tier() {
    let system = "#[test]\n#[ignore = \"system tier\"]\nfn f() {}\n";
    let long = "#[test]\n#[ignore = \"long tier\"]\nfn f() {}\n";
    let in_module = |test: &str| format!("mod long {{\n{test}}}\n");
    assert!(tier_violations("f.rs", &(in_module(long) + system)).is_empty());
    for text in [long.into(), in_module(system), in_module("#[test]\nfn f() {}\n"), "#[ignore]".into()] {
        assert_eq!(tier_violations("f.rs", &text).len(), 1, "{text}");
    }
}

#[test]
fn detects_machine_specific_paths() {
    let bad = [
        concat!("cd /wo", "rk/x"),
        concat!("\"/ho", "me/someone\""),
        concat!("// see /ro", "ot/.cargo"),
        concat!("/tmp/", "wt/a"),
    ];
    for text in bad {
        assert_eq!(machine_path_violations("f", text).len(), 1, "{text}");
    }
    assert!(
        machine_path_violations("f", concat!("tests/wo", "rk/x, $top/ho", "memade, ./ro", "ot/x")).is_empty()
    );
}

#[test]
fn detects_long_files() {
    assert_eq!(length_violations("f.rs", &"\n".repeat(MAX_LINES + 1)).len(), 1);
    assert!(length_violations("f.rs", &"\n".repeat(MAX_LINES)).is_empty());
}

#[test]
fn detects_missing_module_doc() {
    assert_eq!(module_doc_violations("f.rs", "use std::fmt;\n//! Late.").len(), 1);
    assert_eq!(module_doc_violations("f.rs", "").len(), 1);
    assert!(module_doc_violations("f.rs", "\n//! What it is.\n").is_empty());
}
