//! The output of `ctl lun list` and `ctl target list`.

use lunkeep_common::config::size;

use super::table::{aligned, label};
use crate::manager::status::listing::{ListedLun, ListedTarget, LunList, TargetList};

fn bytes(count: Option<u64>) -> String {
    count.map_or("-".into(), size::display)
}

pub(super) fn luns(LunList { luns, golden_images }: &LunList) -> String {
    if luns.is_empty() {
        return "No LUNs.".into();
    }
    let row = |lun: &ListedLun| {
        let state = [
            Some(label(&lun.state).to_owned()),
            lun.read_only.then(|| "ro".into()),
            lun.golden.is_some().then(|| "clone".into()),
            lun.progress.map(|done| format!("copying,{:.0}%", done * 100.0)),
        ];
        [
            format!("{}/{}", lun.target, lun.number),
            state.into_iter().flatten().collect::<Vec<_>>().join(","),
            bytes(lun.size),
            bytes(lun.disk_usage),
            bytes(lun.snapshot_usage.filter(|bytes| *bytes > 0)),
            lun.path.display().to_string(),
        ]
    };
    let headings = ["LUN", "STATE", "SIZE", "USED", "SNAPSHOTS", "IMAGE"];
    let mut lines = vec![aligned(headings, luns.iter().map(row))];
    for golden in golden_images {
        lines.extend([String::new(), format!("Clones of {}:", golden.path.display())]);
        lines.extend(golden.clones.iter().map(|clone| format!("  {clone}")));
    }
    lines.join("\n")
}

pub(super) fn targets(TargetList { targets }: &TargetList) -> String {
    let row = |ListedTarget { name, alias, sessions, luns, size, disk_usage }: &ListedTarget| {
        let (size, used) = (size::display(*size), size::display(*disk_usage));
        [name.clone(), luns.to_string(), size, used, sessions.to_string(), alias.clone().unwrap_or_default()]
    };
    aligned(["TARGET", "LUNS", "SIZE", "USED", "SESSIONS", "ALIAS"], targets.iter().map(row))
}
