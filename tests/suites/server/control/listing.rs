//! `lun list`, `target list`, the snapshot tree, and the events of snapshots.

use serde_json::json;

use super::*;

fn text(target: &Target, line: &str) -> String {
    let socket = target.socket();
    PROGRAMS.target(["ctl", "--socket", socket].into_iter().chain(line.split(' '))).expect_success()
}

fn start(folder: &Folder) -> Target {
    Target::serve(PROGRAMS, ["--disk", &format!("{},size=64M", folder.name("a.vhdx"))])
}

#[test]
fn list_commands_show_disk_usage_and_clones() {
    let folder = Folder::new();
    let target = start(&folder);
    let mut peer = target.login(1);
    assert_eq!(peer.write_blocks(0, 0, &vec![1; 8 << 20], 512).status, 0);
    PROGRAMS.ctl(&target, &["lun", "clone", "0", &folder.name("b.vhdx")]);
    PROGRAMS.ctl(&target, &["lun", "clone", "0", "--snapshot", "for-b", &folder.name("c.vhdx")]);
    std::fs::copy(folder.file("a.for-b.vhdx"), folder.file("a.other.vhdx")).unwrap();
    let missing =
        PROGRAMS.ctl_refused(&target, &["lun", "clone", "0", "--snapshot", "other", &folder.name("d.vhdx")]);
    assert!(missing.contains("has no snapshot other"), "{missing}");
    PROGRAMS.ctl_refused(&target, &["lun", "clone", "0", &folder.name("missing/d.vhdx")]);
    assert_eq!(PROGRAMS.ctl(&target, &["snapshot", "list"])["snapshots"].as_array().unwrap().len(), 1);
    assert!(peer.is_ready(2));
    assert_eq!(peer.read_blocks(2, 0, 1, 512).data, [1; 512]);

    let list = PROGRAMS.ctl(&target, &["lun", "list"]);
    let bytes = |lun: usize, field: &str| list["luns"][lun][field].as_u64().unwrap();
    assert!(bytes(0, "snapshot_usage") >= 8 << 20 && bytes(0, "disk_usage") < 8 << 20, "{list:#}");
    assert_eq!((bytes(1, "snapshot_usage"), &list["luns"][0]["golden"]), (0, &Value::Null));
    let clones = [1, 2].map(|number| format!("{}/{number}", target.iqn()));
    assert_eq!(list["golden_images"], json!([{ "path": list["luns"][1]["golden"], "clones": clones }]));
    assert!(text(&target, "lun list").contains("a.for-b.vhdx:\n"));
    let own = &PROGRAMS.ctl(&target, &["target", "list"])["targets"][0];
    assert_eq!([&own["luns"], &own["sessions"], &own["size"]], [3, 1, 192 << 20]);
    assert!(own["disk_usage"].as_u64().unwrap() >= 8 << 20);
    let info = PROGRAMS.target(["image", "info", &folder.name("a.for-b.vhdx")]).expect_success();
    assert_eq!(info.matches("child:").count(), 3, "{info}");
}

#[test]
fn snapshots_are_listed_as_tree_and_emit_events() {
    let folder = Folder::new();
    let target = start(&folder);
    for line in ["create base", "create left", "revert base", "create right", "revert left", "create leaf"] {
        text(&target, &format!("snapshot {line}"));
    }
    let list = text(&target, "snapshot list");
    let names: Vec<_> = list.lines().skip(1).map(|line| line[..8].trim_end()).collect();
    assert_eq!(names, ["base", "  left", "    leaf", "  right"]);
    text(&target, "snapshot delete right");
    let events = text(&target, "events");
    for event in ["snapshot base created", "reverted to snapshot left", "snapshot right deleted"] {
        assert!(events.contains(event), "{event}: {events}");
    }
}
