//! Checks the direction of imports between the modules of one crate. The compiler checks it between crates.
//!
//! An import is `crate::x`, or a `super::…::x` that reaches the crate root, whether in a `use` declaration
//! (including `{…}` groups) or in any other path.

use super::source::{File, code_only};

/// Each crate's modules from the bottom up. A module imports only those before it.
const ORDER: [(&str, &str); 10] = [
    (
        "common",
        "limits serial compare config deviation disk_format file_key name scsi pdu text claim_format nbd_wire window login",
    ),
    (
        "host",
        "answer access descriptors mounts file_system boot peer instance replace replaced stable_file output_file",
    ),
    ("target/image", "limits image"),
    ("target/protocol", "limits budget device session"),
    (
        "target/engine",
        "limits refusal tasks reactor telemetry store backend lun faults topology iscsi server",
    ),
    ("target/volume", "limits ceph gateway settings volume"),
    ("target", "limits embedded import manager http cli"),
    (
        "initiator/client",
        "limits random tasks keys commands session io delivery claim lock membership redirect engine block nbd \
         claim_driver lock_driver membership_driver redirect_driver api",
    ),
    ("initiator/node", "supervisor node_daemon"),
    ("initiator", "conformance cli"),
];

/// Pairs of state machines that only the engine may connect.
const APART: [(&str, &str); 1] = [("session", "device")];

/// Path prefixes in `initiator/client`, and the names by which `ORDER` knows them.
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

/// A source file of a product crate.
pub(crate) struct SourceFile {
    pub(super) name: String,
    /// The crate's directory.
    pub(super) krate: &'static str,
    order: &'static str,
    /// Path of the module below the crate root; empty for the root itself.
    pub(super) module: Vec<String>,
    pub(super) code: String,
}

impl SourceFile {
    /// `None` for files that are not under a crate's `src`.
    pub(crate) fn of(file: &File) -> Option<Self> {
        Self::new(file.path.to_str()?, &file.text)
    }

    pub(super) fn new(name: &str, text: &str) -> Option<Self> {
        let (krate, order, path) = ORDER.iter().find_map(|&(krate, order)| {
            Some((krate, order, name.strip_prefix(krate)?.strip_prefix("/src/")?))
        })?;
        let mut module: Vec<String> = path.strip_suffix(".rs")?.split('/').map(str::to_owned).collect();
        if matches!(module.last().map(String::as_str), Some("mod" | "lib" | "main")) {
            module.pop();
        }
        let mut code = code_only(text);
        if krate == "initiator/client" {
            let mut path = module.join("::") + "::";
            for (grouped, plain) in GROUPED {
                code = code.replace(&format!("crate::{grouped}"), &format!("crate::{plain}"));
                path =
                    path.strip_prefix(grouped).map_or_else(|| path.clone(), |rest| format!("{plain}{rest}"));
            }
            module = path.split("::").filter(|part| !part.is_empty()).map(str::to_owned).collect();
        }
        Some(Self { name: name.to_owned(), krate, order, module, code })
    }

    fn rank(&self, module: &str) -> Option<usize> {
        self.order.split_whitespace().position(|name| name == module)
    }
}

/// The violations of the import direction in `files`.
pub(crate) fn violations(files: &[SourceFile]) -> Vec<String> {
    let mut found = Vec::new();
    for file in files {
        let Some(own) = file.module.first() else { continue };
        let Some(own_rank) = file.rank(own) else {
            found.push(format!("{}: add module `{own}` to ORDER in this test", file.name));
            continue;
        };
        for (line, module) in references(file) {
            let is_upward = file.rank(&module).is_some_and(|rank| rank > own_rank);
            if is_upward || APART.contains(&(own, &module)) {
                found.push(format!("{}:{line}: `{own}` must not import `{module}`", file.name));
            }
        }
    }
    found
}

/// The items of the crate root that `file` refers to, each with its line.
fn references(file: &SourceFile) -> Vec<(usize, String)> {
    let tokens = tokens(&file.code);
    let words: Vec<&str> = tokens.iter().map(|(_, word)| word.as_str()).collect();
    let relative = ["super", "::"].repeat(file.module.len());
    // In an inline module, one more `super` is needed.
    let nested = ["super", "::"].repeat(file.module.len() + 1);
    let mut found = Vec::new();
    for at in (0..words.len()).filter(|&at| at == 0 || words[at - 1] != "::") {
        let prefixes = [&["crate", "::"][..], &nested, &relative];
        if let Some(prefix) = prefixes.iter().find(|prefix| words[at..].starts_with(prefix)) {
            found.extend(first_segments(&tokens, at + prefix.len()));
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

#[cfg(test)]
mod tests {
    use super::{SourceFile, violations};

    fn check(name: &str, text: &str) -> Vec<String> {
        violations(&[SourceFile::new(name, text).unwrap()])
    }

    #[test]
    fn detects_upward_imports() {
        for text in [
            "use crate::server::Portal;",
            "use crate::{limits, server::Portal};",
            "use crate::{\n    limits::{self, A},\n    server,\n};",
            "fn f() -> crate::server::Portal { todo() }",
            "pub(crate) use crate :: server;",
            "use super::server;",
            "mod tests { use super::super::server::Portal; }",
        ] {
            assert_eq!(check("target/engine/src/lun/mod.rs", text).len(), 1, "{text}");
        }
        assert_eq!(check("target/engine/src/lun/health.rs", "use super::super::server::X;").len(), 1);
        assert_eq!(check("common/src/pdu/nop.rs", "use crate::login::Stage;").len(), 1);
        let machine = "initiator/client/src/cluster/claim/machine/mod.rs";
        assert_eq!(check(machine, "use crate::iscsi::engine::Session;").len(), 1);
    }

    #[test]
    fn detects_imports_between_state_machines() {
        assert_eq!(check("target/protocol/src/device/mod.rs", "use crate::session::Event;").len(), 1);
        assert_eq!(check("target/protocol/src/session/mod.rs", "use crate::device::Step;").len(), 1);
    }

    #[test]
    fn detects_unlisted_module() {
        let found = check("target/src/misc/mod.rs", "");
        assert!(found.len() == 1 && found[0].contains("`misc`"), "{found:?}");
    }

    #[test]
    fn allows_downward_and_local_imports() {
        let text = "use crate::lun::task::Task; use crate::limits; use crate::image; // crate::server\n\
                    const S: &str = \"crate::server\"; use std::sync::Arc; use self::x::{crate_like, y};";
        assert_eq!(check("target/engine/src/lun/mod.rs", text), [""; 0]);
    }
}
