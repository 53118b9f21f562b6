//! Checks that each module imports only from its own layer and the layers below.
//!
//! An import is `crate::x`, `lunkeep_common::x`, or a `super::…::x` that reaches the crate root, whether in a
//! `use` declaration (including `{…}` groups) or in any other path. The crate root (`lib.rs`, `main.rs`) may
//! import everything. The check would miss paths that a macro assembles, but the source has no such macros.

use std::collections::BTreeSet;

use super::source::{File, code_only};

/// The layers from the bottom up, as ARCHITECTURE.md shows them.
const LAYERS: [&[&str]; 13] = [
    &["serial", "name", "limits", "compare"],
    &["pdu", "text", "scsi"],
    &["login", "window"],
    &["session", "device", "claim", "membership", "lock", "image"],
    &["backend", "ceph", "reactor", "store", "telemetry"],
    &["lun", "gateway"],
    &["iscsi"],
    &["server", "engine"],
    &["settings"],
    &["volume", "import"],
    &["manager"],
    &["http"],
    &["cli", "daemon", "node"],
];

/// The layer of the state machines. Its modules must not import each other, because only the engine may
/// connect them.
const STATE_MACHINE_LAYER: usize = 3;

/// The layers of modules that ARCHITECTURE.md's table omits for brevity.
const UNLISTED: &[(&str, usize)] = &[
    ("api", 7),
    ("block", 7),
    ("budget", 0),
    ("claim_format", 1),
    ("claim_driver", 7),
    ("commands", 3),
    ("compat", 13),
    ("config", 0),
    ("conformance", 7),
    ("delivery", 3),
    ("embedded", 12),
    ("io", 3),
    ("keys", 3),
    ("lock_driver", 7),
    ("membership_driver", 7),
    ("nbd", 7),
    ("nbd_wire", 1),
    ("node_daemon", 12),
    ("random", 0),
    ("redirect", 3),
    ("redirect_driver", 7),
    ("supervisor", 4),
];

/// Module path prefixes in the initiator crate, and their replacements. Rewriting them makes the layer check
/// treat the submodules of grouping modules, such as `iscsi`, as top-level modules.
const GROUPED: [(&str, &str); 8] = [
    ("iscsi::", ""),
    ("cluster::", ""),
    ("block::io", "io"),
    ("block::delivery", "delivery"),
    ("claim::driver", "claim_driver"),
    ("lock::driver", "lock_driver"),
    ("membership::driver", "membership_driver"),
    ("redirect::driver", "redirect_driver"),
];

const CRATES: [&str; 3] = ["common", "target", "initiator"];

fn layer_of(module: &str) -> Option<usize> {
    let listed = LAYERS.iter().position(|layer| layer.contains(&module));
    listed.or_else(|| UNLISTED.iter().find(|(name, _)| *name == module).map(|(_, layer)| *layer))
}

/// A source file of one of the three crates.
pub(crate) struct SourceFile {
    pub(super) name: String,
    pub(super) krate: &'static str,
    /// Path of the module below the crate root; empty for the root itself.
    pub(super) module: Vec<String>,
    pub(super) code: String,
}

impl SourceFile {
    /// `None` for files that are not under a crate's `src`.
    pub(crate) fn of(file: &File) -> Option<Self> {
        if !file.is_rust() {
            return None;
        }
        Self::new(file.path.to_str()?, &file.text)
    }

    pub(super) fn new(name: &str, text: &str) -> Option<Self> {
        let (krate, path) = CRATES.iter().find_map(|krate| {
            let path = name.strip_prefix(krate)?.strip_prefix("/src/")?;
            Some((*krate, path))
        })?;
        let mut module: Vec<String> = path.strip_suffix(".rs")?.split('/').map(str::to_owned).collect();
        if matches!(module.last().map(String::as_str), Some("mod" | "lib" | "main")) {
            module.pop();
        }
        let mut code = code_only(text);
        if krate == "initiator" {
            let mut path = module.join("::") + "::";
            for (grouped, plain) in GROUPED {
                code = code.replace(&format!("crate::{grouped}"), &format!("crate::{plain}"));
                path =
                    path.strip_prefix(grouped).map_or_else(|| path.clone(), |rest| format!("{plain}{rest}"));
            }
            // Ignore imports through `compat`, which provides the API of version 0.1.0 and is exempt from the
            // layer rule.
            code = code.replace("crate::compat::", "");
            module =
                path.split("::").filter(|part| !["", "compat"].contains(part)).map(str::to_owned).collect();
        }
        Some(Self { name: name.to_owned(), krate, module, code })
    }
}

/// A file's reference to a top-level module.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Reference {
    krate: String,
    module: String,
    line: usize,
}

/// The violations of the import direction in `files`.
pub(crate) fn violations(files: &[SourceFile]) -> Vec<String> {
    let mut found = Vec::new();
    let mut sideways = BTreeSet::new();
    for file in files {
        let Some(own) = file.module.first() else { continue };
        let Some(own_layer) = layer_of(own) else {
            found.push(format!(
                "{}: module `{own}` is in no layer; add it to ARCHITECTURE.md and to this test",
                file.name
            ));
            continue;
        };
        for reference in references(file) {
            let Reference { krate, module, line } = &reference;
            let at = format!("{}:{line}", file.name);
            // The console crate starts threads, so only the layers above the state machine layer may import
            // it.
            if krate == "console" && own_layer > STATE_MACHINE_LAYER {
                continue;
            }
            if krate != file.krate && krate != "common" {
                found.push(format!("{at}: `{}` must not import `lunkeep_{krate}`", file.krate));
                continue;
            }
            let Some(layer) = layer_of(module) else {
                found.push(format!(
                    "{at}: `{module}` is no module in a layer; name the module that defines it"
                ));
                continue;
            };
            if krate == file.krate && module == own {
                continue;
            }
            if layer > own_layer {
                found.push(format!(
                    "{at}: `{own}` (layer {own_layer}) imports `{module}` (layer {layer}): upwards"
                ));
            } else if layer == own_layer
                && layer == STATE_MACHINE_LAYER
                && krate == file.krate
                && !is_unlisted(module)
            {
                found.push(format!("{at}: `{own}` imports its neighbour `{module}` in layer {layer}"));
            } else if layer == own_layer && krate == file.krate {
                sideways.insert((file.krate, own.clone(), module.clone()));
            }
        }
    }
    for (krate, a, b) in &sideways {
        if a < b && sideways.contains(&(*krate, b.clone(), a.clone())) {
            found.push(format!("{krate}: `{a}` and `{b}` in one layer import each other"));
        }
    }
    found
}

fn is_unlisted(module: &str) -> bool {
    UNLISTED.iter().any(|(name, _)| *name == module)
}

/// The top-level modules that `file` refers to, in source order.
fn references(file: &SourceFile) -> Vec<Reference> {
    let tokens = tokens(&file.code);
    let word = |at: usize| tokens.get(at).map(|(_, token)| token.as_str());
    let mut found = Vec::new();
    let mut at = 0;
    while at < tokens.len() {
        let start = at;
        at += 1;
        if start > 0 && word(start - 1) == Some("::") {
            continue;
        }
        let (krate, mut path) = match word(start) {
            Some("crate") => (file.krate.to_owned(), start + 1),
            Some("super") => {
                let mut climbed = 1;
                let mut path = start + 1;
                while word(path) == Some("::") && word(path + 1) == Some("super") {
                    (climbed, path) = (climbed + 1, path + 2);
                }
                // Skip paths with too few `super`s to reach the crate root. A path in an inline module may
                // pass this test without reaching the root, so the loop below also checks that it names a
                // top-level module.
                if climbed < file.module.len() {
                    continue;
                }
                (file.krate.to_owned(), path)
            }
            Some(name) if name.starts_with("lunkeep_") => {
                (name.trim_start_matches("lunkeep_").to_owned(), start + 1)
            }
            _ => continue,
        };
        if word(path) != Some("::") {
            continue;
        }
        path += 1;
        let climbing = word(start) == Some("super");
        for (line, module) in first_segments(&tokens, path) {
            if !climbing || layer_of(&module).is_some() {
                found.push(Reference { krate: krate.clone(), module, line });
            }
        }
    }
    found
}

/// The first path components at `at`: one identifier, or those of a `{…}` group.
pub(super) fn first_segments(tokens: &[(usize, String)], at: usize) -> Vec<(usize, String)> {
    let Some((line, token)) = tokens.get(at) else { return Vec::new() };
    if token != "{" {
        return vec![(*line, token.clone())];
    }
    let (mut depth, mut heads, mut expects_head) = (0_usize, Vec::new(), false);
    for (line, token) in &tokens[at..] {
        match token.as_str() {
            "{" => {
                depth += 1;
                expects_head = depth == 1;
            }
            "}" => {
                depth -= 1;
                if depth == 0 {
                    break;
                }
            }
            "," => expects_head = depth == 1,
            _ if expects_head => {
                heads.push((*line, token.clone()));
                expects_head = false;
            }
            _ => {}
        }
    }
    heads
}

/// Identifiers, `::` and single other characters, each with its line (from 1).
pub(super) fn tokens(code: &str) -> Vec<(usize, String)> {
    let mut found: Vec<(usize, String)> = Vec::new();
    for (line, text) in code.lines().enumerate() {
        let mut rest = text.trim_start();
        while let Some(first) = rest.chars().next() {
            let end = if first.is_alphanumeric() || first == '_' {
                rest.find(|c: char| !c.is_alphanumeric() && c != '_').unwrap_or(rest.len())
            } else if rest.starts_with("::") {
                2
            } else {
                first.len_utf8()
            };
            found.push((line + 1, rest[..end].to_owned()));
            rest = rest[end..].trim_start();
        }
    }
    found
}

/// Differences between the table of ARCHITECTURE.md (`N  module, module   what`) and the layers that are
/// enforced.
pub(crate) fn table_violations(page: &str) -> Vec<String> {
    let mut shown: Vec<(usize, BTreeSet<&str>)> = Vec::new();
    for line in page.lines() {
        let Some((number, rest)) = line.split_at_checked(3) else { continue };
        let Ok(layer) = number.trim_end().parse::<usize>() else { continue };
        let names = rest.split("  ").next().unwrap_or_default();
        shown.push((layer, names.split(',').map(str::trim).collect()));
    }
    let enforced: Vec<(usize, BTreeSet<&str>)> = LAYERS
        .iter()
        .enumerate()
        .rev()
        .map(|(layer, names)| (layer, names.iter().copied().collect()))
        .collect();
    if shown == enforced {
        Vec::new()
    } else {
        vec![format!("ARCHITECTURE.md shows {shown:?}\nthis test enforces {enforced:?}")]
    }
}

#[cfg(test)]
mod tests {
    use super::{SourceFile, table_violations, violations};

    fn check(files: &[(&str, &str)]) -> Vec<String> {
        let files: Vec<_> = files.iter().map(|(name, text)| SourceFile::new(name, text).unwrap()).collect();
        violations(&files)
    }

    #[test]
    fn detects_upward_imports() {
        for text in [
            "use crate::engine::Portal;",
            "use crate::{limits, engine::Portal};",
            "use crate::{\n    limits::{self, A},\n    engine,\n};",
            "fn f() -> crate::engine::Portal { todo() }",
            "pub(crate) use crate :: engine;",
            "use super::engine;",
            "use super::super::engine::Portal;",
            "mod tests { use crate::daemon::Config; }",
            "use crate::Reexported;",
        ] {
            assert_eq!(check(&[("target/src/session/mod.rs", text)]).len(), 1, "{text}");
        }
        assert_eq!(check(&[("target/src/device/inquiry.rs", "use super::super::engine::X;")]).len(), 1);
        assert_eq!(check(&[("common/src/pdu/nop.rs", "use crate::login::Stage;")]).len(), 1);
    }

    #[test]
    fn detects_imports_between_state_machines() {
        assert_eq!(check(&[("target/src/device/mod.rs", "use crate::session::Event;")]).len(), 1);
        assert_eq!(check(&[("target/src/device/mod.rs", "use crate::image::Disk;")]).len(), 1);
        assert_eq!(check(&[("target/src/session/mod.rs", "use crate::device::Step;")]).len(), 1);
    }

    #[test]
    fn detects_imports_between_crates() {
        assert_eq!(check(&[("initiator/src/engine/mod.rs", "use lunkeep_target::limits::X;")]).len(), 1);
        assert_eq!(check(&[("target/src/cli.rs", "use lunkeep_initiator::limits;")]).len(), 1);
        assert_eq!(check(&[("common/src/login/mod.rs", "use lunkeep_target::limits;")]).len(), 1);
        assert!(
            check(&[("target/src/session/mod.rs", "use lunkeep_common::{pdu::Pdu, login, window};")])
                .is_empty()
        );
    }

    #[test]
    fn detects_mutual_imports() {
        let one_way = ("target/src/backend/mod.rs", "use crate::store::Identity;");
        assert!(check(&[one_way]).is_empty());
        assert_eq!(check(&[one_way, ("target/src/store/mod.rs", "use crate::backend::X;")]).len(), 1);
    }

    #[test]
    fn detects_module_without_layer() {
        let found = check(&[("target/src/misc/mod.rs", "")]);
        assert!(found.len() == 1 && found[0].contains("`misc`"), "{found:?}");
    }

    #[test]
    fn allows_downward_and_local_imports() {
        let text = "use crate::session::task::Task; use crate::limits; use super::task; // crate::engine\n\
                    const S: &str = \"crate::engine\"; use std::sync::Arc; use self::x::{crate_like, y};";
        assert!(
            check(&[("target/src/session/mod.rs", text), ("target/src/lib.rs", "pub use crate::engine::X;")])
                .is_empty()
        );
    }

    #[test]
    fn detects_outdated_layer_table_in_architecture_md() {
        let page = "5  cli, daemon, node              policy\n4  engine, store                  tokio\n";
        assert_eq!(table_violations(page).len(), 1);
    }
}
