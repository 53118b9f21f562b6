//! Parses the syntax of Perl's `Config::General` with the options that `tgt-admin` sets.
//!
//! Libraries for Apache's syntax differ from it in comments, `=` and the merging of blocks. Here-documents and
//! braces in `include` are rejected.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use crate::import::{require_utf8, text_of};
use crate::limits::{IMPORT_DEPTH_MAX, IMPORT_LEN_MAX};

/// The content of a file or block. Blocks of one kind and name are merged.
#[derive(Debug, Default)]
pub(super) struct Block {
    /// The `FILE:LINE` at which the block is first opened.
    pub(super) place: String,
    pub(super) options: Vec<Setting>,
    /// The nested blocks, by kind and name.
    pub(super) blocks: BTreeMap<(String, String), Block>,
}

#[derive(Clone, Debug)]
pub(super) struct Setting {
    pub(super) place: String,
    pub(super) key: String,
    pub(super) value: String,
}

impl Block {
    pub(super) fn all<'a>(&'a self, key: &'a str) -> impl Iterator<Item = &'a Setting> {
        self.options.iter().filter(move |option| option.key == key)
    }
}

/// Parses `text` and its includes. On failure, returns the location and reason of the first error.
pub(super) fn parse(path: &Path, text: &str) -> Result<Block, (String, String)> {
    let mut lexer = Lexer { files: BTreeSet::from([path.into()]), ..Lexer::default() };
    lexer.file(path, text, 0)?;
    let mut root = Block::default();
    fill(&mut root, &mut lexer.lines.into_iter(), 0)?;
    Ok(root)
}

#[derive(Default)]
struct Lexer {
    /// Each line's `FILE:LINE` and text, with comments removed and includes expanded.
    lines: Vec<(String, String)>,
    /// The files read so far, so that no file is included twice.
    files: BTreeSet<PathBuf>,
    bytes: u64,
}

impl Lexer {
    fn file(&mut self, path: &Path, text: &str, depth: usize) -> Result<(), (String, String)> {
        let (mut comment, mut continued) = (None, String::new());
        let text = text.replace("\r\n", "\n");
        for (number, line) in (1u64..).zip(text.split(['\n', '\r'])) {
            let place = format!("{}:{number}", path.display());
            let failed = |reason| (place.clone(), reason);
            // Concatenated files can have a byte order mark in the middle.
            let line = line.trim_start_matches('\u{feff}');
            let line =
                without_c_comment(line, &place, &mut comment).map_err(|reason| failed(reason.into()))?;
            let end = line.match_indices('#').map(|(at, _)| at).find(|at| !line[..*at].ends_with('\\'));
            let line = line[..end.unwrap_or(line.len())].trim_start();
            if let Some(start) = line.strip_suffix('\\').filter(|start| !start.ends_with('\\')) {
                continued.push_str(start);
                continue;
            }
            let line = (std::mem::take(&mut continued) + line).trim().to_owned();
            require_utf8(&line).map_err(|error| failed(error.to_string()))?;
            let (word, rest) = line.split_once(char::is_whitespace).unwrap_or((&line, ""));
            match &*word.to_ascii_lowercase() {
                "" => {}
                kind @ ("include" | "includeoptional") => {
                    let pattern = rest.trim().trim_matches(['"', '\'']);
                    for file in included(pattern, kind != "include").map_err(failed)? {
                        self.include(&file, &place, depth + 1)?;
                    }
                }
                _ => self.lines.push((place, line)),
            }
        }
        match comment {
            Some(place) => Err((place, "the comment has no end".into())),
            None if continued.is_empty() => Ok(()),
            None => Err((path.display().to_string(), "the last line ends with a backslash".into())),
        }
    }

    fn include(&mut self, path: &Path, place: &str, depth: usize) -> Result<(), (String, String)> {
        if !self.files.insert(path.into()) {
            return Ok(());
        }
        let failed =
            |reason: String| (place.to_owned(), format!("cannot include {}: {reason}", path.display()));
        let text = text_of(path).map_err(|error| failed(error.to_string()))?;
        self.bytes += text.len() as u64;
        if depth > IMPORT_DEPTH_MAX || self.bytes > IMPORT_LEN_MAX {
            return Err(failed("the included files are too large or nested too deeply".into()));
        }
        self.file(path, &text, depth)
    }
}

/// Strips C-style comments from `line`. `open` holds the place where an unfinished comment began. A
/// multi-line comment must begin at the start of a line.
fn without_c_comment(line: &str, place: &str, open: &mut Option<String>) -> Result<String, &'static str> {
    let within = line.split_once("/*").and_then(|(before, rest)| Some((before, rest.rsplit_once("*/")?.1)));
    let rest = match (within, line.rsplit_once("*/")) {
        (Some((before, after)), _) => [before.trim_end(), after.trim_start()].concat(),
        _ if line.trim_start().starts_with("/*") => {
            *open = Some(place.into());
            String::new()
        }
        (None, Some((_, after))) => {
            open.take().ok_or("`*/` ends no comment, and tgt-admin would drop the text before it")?;
            after.into()
        }
        (None, None) => line.into(),
    };
    Ok(if open.is_some() { String::new() } else { rest })
}

/// The files that an `include` names: a single file, the files in a directory, or the matches of a glob.
fn included(pattern: &str, is_optional: bool) -> Result<Vec<PathBuf>, String> {
    let path = Path::new(pattern);
    if pattern.contains(['{', '\\']) {
        return Err("braces and backslashes in `include` are not supported".into());
    }
    let (pattern, hides_dot_files) = match pattern {
        _ if pattern.contains(['*', '?', '[']) => (pattern.to_owned(), true),
        _ if path.is_dir() => (format!("{pattern}/*"), false),
        _ if path.is_file() => return Ok(vec![path.into()]),
        _ if is_optional => return Ok(Vec::new()),
        _ => return Err(format!("there is no file {pattern:?} to include")),
    };
    let options =
        glob::MatchOptions { require_literal_leading_dot: hides_dot_files, ..glob::MatchOptions::new() };
    let found = glob::glob_with(&pattern, options).map_err(|error| format!("{pattern}: {error}"))?;
    let found: Vec<_> = found.collect::<Result<_, _>>().map_err(|error| error.to_string())?;
    // Fail if a relative pattern matches nothing. The import may be running in the wrong directory, and the
    // files that it would skip may hold access rules.
    if found.is_empty() && path.is_relative() {
        return Err(format!("{pattern:?} matches no file from this directory; write an absolute path"));
    }
    Ok(found.into_iter().filter(|path| path.is_file()).collect())
}

/// Parses `lines` into `block`, up to the block's closing tag.
fn fill(
    block: &mut Block,
    lines: &mut impl Iterator<Item = (String, String)>,
    depth: usize,
) -> Result<(), (String, String)> {
    while let Some((place, line)) = lines.next() {
        let Some(tag) = line.strip_prefix('<') else {
            let (key, rest) =
                line.split_at(line.find(|c: char| c == '=' || c.is_whitespace()).unwrap_or(line.len()));
            let value = rest.trim_start().strip_prefix('=').unwrap_or(rest).trim_start();
            if value.starts_with("<<") {
                return Err((place, "here-documents are not supported".into()));
            }
            let unescape = |text: String, c| text.replace(&format!("\\{c}"), &format!("{c}"));
            let value = ['#', '$', '"', '\\'].into_iter().fold(unquoted(value).to_owned(), unescape);
            block.options.push(Setting { place, key: key.into(), value });
            continue;
        };
        let Some(tag) = tag.strip_suffix('>') else {
            return Err((place, "the line must end with `>`".into()));
        };
        if tag.starts_with('/') {
            return if depth == 0 { Err((place, "it ends no block".into())) } else { Ok(()) };
        }
        if depth >= IMPORT_DEPTH_MAX {
            return Err((place, "blocks are nested too deeply; an end such as </target> is missing".into()));
        }
        let (kind, name) = tag.split_once(char::is_whitespace).unwrap_or((tag, ""));
        let key = (kind.into(), unquoted(name.trim().trim_end_matches('/')).into());
        let inner = block.blocks.entry(key).or_insert_with(|| Block { place, ..Block::default() });
        if !tag.ends_with('/') {
            fill(inner, lines, depth + 1)?;
        }
    }
    if depth == 0 { Ok(()) } else { Err((block.place.clone(), "the block has no end".into())) }
}

fn unquoted(text: &str) -> &str {
    text.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')).unwrap_or(text)
}
