//! `lunkeep-target image` as a process: exit codes and signals.

use std::os::unix::fs::FileExt as _;
use std::path::Path;

fn target(args: &[&str], path: &Path) -> lunkeep_tests::process::Outcome {
    let path = path.to_str().unwrap();
    lunkeep_tests::programs!().target(["image"].iter().chain(args).chain([&path]))
}

#[test]
fn check_uses_documented_exit_codes() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("a.vhd");
    target(&["create", "--size", "10M"], &path).expect_success();
    assert_eq!(target(&["check"], &path).code(), Some(0));
    let file = std::fs::File::options().read(true).write(true).open(&path).unwrap();
    let len = file.metadata().unwrap().len();
    let mut footer = [0; 512];
    file.read_exact_at(&mut footer, 0).unwrap();
    file.write_all_at(&footer, len + (1 << 20)).unwrap();
    assert_eq!(target(&["check"], &path).code(), Some(3));
    assert_eq!(target(&["check", "--repair"], &path).code(), Some(0));
    file.write_all_at(&[0, 0, 0, 1], 1536).unwrap();
    assert_eq!(target(&["check"], &path).code(), Some(2));
    assert_eq!(target(&["check", "--json"], &path).code(), Some(2));
    assert_eq!(target(&["check"], &folder.path().join("absent.vhd")).code(), Some(1));
    let foreign = folder.path().join("a.vmdk");
    std::fs::write(&foreign, b"KDMV\x01\0\0\0").unwrap();
    assert_eq!(target(&["check"], &foreign).code(), Some(63));
}

#[test]
fn commands_that_replace_image_preserve_its_symlink() {
    let folder = tempfile::tempdir().unwrap();
    let (store, link) = (folder.path().join("store"), folder.path().join("link.vhdx"));
    std::fs::create_dir(&store).unwrap();
    std::os::unix::fs::symlink("store/disk.vhdx", &link).unwrap();
    target(&["create", "--size", "10M"], &store.join("disk.vhdx")).expect_success();
    for change in [&["snapshot"][..], &["reset"], &["merge", "--replace"]] {
        target(change, &link).expect_success();
        assert!(link.is_symlink(), "{change:?}");
        target(&["check"], &link).expect_success();
    }
    assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), 2, "a file was created beside the symlink");
}

#[test]
fn info_json_describes_image() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("a.vhd");
    target(&["create", "--size", "1.5G", "--block-size", "512K"], &path).expect_success();
    let json: serde_json::Value =
        serde_json::from_str(&target(&["info", "--json"], &path).expect_success()).unwrap();
    for (name, value) in [
        ("format", "\"vhd\""),
        ("subformat", "\"dynamic\""),
        ("virtual_size", "1610612736"),
        ("block_size", "524288"),
        ("total_blocks", "3072"),
        ("allocated_blocks", "0"),
        ("logical_sector", "512"),
    ] {
        assert_eq!(json[name].to_string(), value, "{name}");
    }
}

#[test]
fn every_command_supports_json() {
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| folder.path().join(name);
    let run = |args: &[&str], file: &str| -> serde_json::Value {
        let args = [args, &["--json"]].concat();
        serde_json::from_str(&target(&args, &path(file)).expect_success()).unwrap()
    };
    let text = |path: &Path| path.to_str().unwrap().to_owned();
    let (base, child, copy) = (text(&path("a.vhdx")), text(&path("b.vhdx")), text(&path("c.vhd")));
    assert_eq!(run(&["create", "--size=8M"], "a.vhdx")["virtual_size"], 8 << 20);
    assert_eq!(run(&["create", "--parent", &base], "b.vhdx")["subformat"], "differencing");
    assert_eq!(run(&["info"], "b.vhdx")["chain"][0]["file"], text(&path("a.vhdx").canonicalize().unwrap()));
    assert_eq!(run(&["check"], "b.vhdx")["errors"], 0);
    assert_eq!(run(&["convert", &child], "c.vhd")["format"], "vhd");
    assert_eq!(run(&["map"], "c.vhd")[0]["data"], false);
    assert_eq!(run(&["compare", &child], "c.vhd")["equal"], true);
    assert_eq!(run(&["digest"], "c.vhd")["digest"], run(&["digest"], "b.vhdx")["digest"]);
    assert_eq!(run(&["measure", "--format=raw"], "c.vhd")["required"], 8 << 20);
    assert_eq!(run(&["resize", "--size=9M"], "c.vhd")["previous_virtual_size"], 8 << 20);
    assert!(run(&["compact"], "c.vhd")["file_size"].is_u64());
    assert_eq!(run(&["snapshot", "--name=x"], "b.vhdx")["snapshot"], text(&path("b.x.vhdx")));
    assert_eq!(run(&["reset"], "b.vhdx")["parent"], text(&path("b.x.vhdx").canonicalize().unwrap()));
    assert_eq!(run(&["rebase", "--parent", &base], "b.vhdx")["copied"], 0);
    assert_eq!(
        run(&["merge", "--break-children"], "b.vhdx")["merged"],
        text(&path("a.vhdx").canonicalize().unwrap())
    );
    assert_eq!(run(&["forget"], "a.vhdx")["forgotten"], serde_json::json!([]));
    std::fs::write(path("d.raw"), vec![1; 9 << 20]).unwrap();
    let differs = target(&["compare", "--json", &copy], &path("d.raw"));
    assert_eq!(differs.code(), Some(1));
    let document: serde_json::Value = serde_json::from_str(&differs.stdout).unwrap();
    assert_eq!((&document["equal"], &document["first_difference"]), (&false.into(), &0.into()));
}

#[test]
fn snapshot_command_reports_child_images_that_it_invalidates() {
    for format in ["vhdx", "vhd"] {
        let folder = tempfile::tempdir().unwrap();
        let path = |name: &str| folder.path().join(format!("{name}.{format}"));
        target(&["create", "--size=8M"], &path("disk")).expect_success();
        target(&["create", "--parent", path("disk").to_str().unwrap()], &path("child")).expect_success();
        let digest = || target(&["digest"], &path("child"));
        let before = digest().expect_success();
        let made: serde_json::Value = serde_json::from_str(
            &target(&["snapshot", "--json", "--break-children"], &path("disk")).expect_success(),
        )
        .unwrap();
        assert_eq!(made["children"], serde_json::json!([path("child")]), "{format}");
        assert!(digest().expect_failure().contains("is not the parent"));
        let parent = format!("--parent={}", path("disk.1").display());
        target(&["rebase", "--unsafe", &parent], &path("child")).expect_success();
        assert_eq!(digest().expect_success(), before);
        let again = target(&["snapshot"], &path("disk")).expect_success();
        assert!(!again.contains("rebase"), "{again}");
    }
}

#[test]
#[ignore = "system tier"]
fn merge_with_replace_flag_is_refused_across_file_systems() {
    use std::os::unix::fs::MetadataExt as _;
    let (folder, elsewhere) = (tempfile::tempdir().unwrap(), lunkeep_tests::scratch::folder());
    let device = |folder: &Path| folder.metadata().unwrap().dev();
    if device(folder.path()) == device(elsewhere.path()) {
        lunkeep_tests::report::skip("", "all folders for temporary files are on one file system");
        return;
    }
    let (base, child) = (elsewhere.path().join("base.vhdx"), folder.path().join("child.vhdx"));
    target(&["create", "--size=10M"], &base).expect_success();
    target(&["create", "--parent", base.to_str().unwrap()], &child).expect_success();
    let before = (std::fs::read(&base).unwrap(), std::fs::read(&child).unwrap());
    let dir = ["--parent-dir", elsewhere.path().to_str().unwrap()];
    let refused = target(&[&["merge", "--replace"], &dir[..]].concat(), &child).expect_failure();
    assert!(refused.contains("another file system") && refused.contains("without --replace"), "{refused}");
    assert!((std::fs::read(&base).unwrap(), std::fs::read(&child).unwrap()) == before);
    target(&[&["merge"], &dir[..]].concat(), &child).expect_success();
}

/// Checks the child's virtual disk ID and parent locator (MS-VHDX 2.6.1.2 and 2.6.2.6.3).
#[test]
fn vhdx_child_records_id_and_relative_path() {
    let folder = tempfile::tempdir().unwrap();
    let (disk, child) = (folder.path().join("a.vhdx"), folder.path().join("b.vhdx"));
    let info = |path: &Path| -> serde_json::Value {
        serde_json::from_str(&target(&["info", "--json"], path).expect_success()).unwrap()
    };
    target(&["create", "--size", "10M"], &disk).expect_success();
    let id = info(&disk)["ids"]["virtual disk"].as_str().unwrap().to_owned();
    for (command, path, parent) in [
        (&["snapshot"][..], &disk, ".\\a.1.vhdx"),
        (&["reset"], &disk, ".\\a.1.vhdx"),
        (&["create", "--parent", disk.to_str().unwrap()], &child, ".\\a.vhdx"),
    ] {
        target(command, path).expect_success();
        let info = info(path);
        assert_eq!(info["ids"]["virtual disk"], id, "{command:?}");
        assert_eq!(info["parent"]["names"], serde_json::json!([parent]), "{command:?}");
    }
}
