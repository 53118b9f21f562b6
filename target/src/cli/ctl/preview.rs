//! The output of `ctl --dry-run`.

use crate::manager::model::{AffectedHost, Preview};

pub(super) fn show(preview: &Preview) -> String {
    let mut lines = vec!["Dry run: nothing was changed.".to_owned()];
    let mut section = |heading: &str, items: Vec<String>| {
        if !items.is_empty() {
            lines.push(format!("{heading}:"));
            lines.extend(items.iter().map(|item| format!("  {item}")));
        }
    };
    section("Changes", preview.changes.clone());
    section(
        "Disks",
        preview
            .disks
            .iter()
            .map(|disk| format!("{} ({}): {}", disk.lun, disk.path.display(), disk.effect))
            .collect(),
    );
    for (heading, paths) in [
        ("It would create", &preview.created),
        ("It would rewrite", &preview.modified),
        ("It would remove", &preview.removed),
    ] {
        section(heading, paths.iter().map(|path| path.display().to_string()).collect());
    }
    section("Logged-in hosts", preview.hosts.iter().map(host).collect());
    section("Notes", preview.notes.clone());
    if lines.len() == 1 {
        lines.push("It would affect nothing.".into());
    }
    lines.join("\n")
}

fn host(host: &AffectedHost) -> String {
    let mut facts = Vec::new();
    if !host.luns.is_empty() {
        facts.push(format!("LUN {}", host.luns.join(" ")));
    }
    if host.has_written {
        facts.push("has written".into());
    }
    if host.logged_out {
        facts.push("would be logged out".into());
    }
    format!("{}: {}", host.initiator, facts.join("; "))
}
