//! Clones of golden images: `from=` and `ctl lun clone`.

use std::collections::BTreeSet;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::time::Instant;

use lunkeep_tests::mount::Mount;
use lunkeep_tests::{foreign, process, report};

use super::*;

const SIZE: u64 = 8 << 20;
/// A golden image holds [`MARK`] at LBA 0 and at this LBA.
const HIGH_LBA: u32 = 16_000;
const MARK: u8 = 0x5a;

fn image(arguments: &[&str]) {
    PROGRAMS.target([&["image"], arguments].concat()).expect_success();
}

fn raw_golden(path: &str, size: u64) {
    let file = std::fs::File::create(path).unwrap();
    file.set_len(size).unwrap();
    for block in [0, HIGH_LBA] {
        file.write_all_at(&[MARK; 512], u64::from(block) * 512).unwrap();
    }
}

/// `gold/g.raw`, `gold/g.vhd` and `gold/g.vhdx` with the same content, and an empty `vm/`.
fn goldens() -> Folder {
    let folder = Folder::new();
    ["gold", "vm"].iter().for_each(|name| std::fs::create_dir(folder.file(name)).unwrap());
    raw_golden(&folder.name("gold/g.raw"), SIZE);
    for name in ["gold/g.vhd", "gold/g.vhdx"] {
        image(&["convert", &folder.name("gold/g.raw"), &folder.name(name)]);
    }
    folder
}

fn config(folder: &Folder, luns: &[String]) -> std::path::PathBuf {
    let head = "[[portal]]\nlisten = '127.0.0.1:0'\n[[target]]\nname = 'iqn.2026-11.org.example:t'";
    let luns: Vec<_> = luns.iter().map(|keys| format!("{{ {keys} }}")).collect();
    folder.write("lab.toml", format!("{head}\nlun = [{}]\n", luns.join(", ")))
}

fn luns(target: &Target) -> Vec<Value> {
    PROGRAMS.ctl(target, &["status"])["targets"][0]["luns"].as_array().unwrap().clone()
}

fn distinct(luns: &[Value], field: &str) -> BTreeSet<String> {
    luns.iter().map(|lun| lun[field].to_string()).collect()
}

/// Checks that each of the first `count` LUNs has the golden image's data, and that LBA 1 is filled with the
/// LUN number plus one. If `write` is set, writes LBA 1 first.
fn verify(target: &Target, count: usize, write: bool) {
    let mut peer = Peer::login(target.portal(), &target.iqn(), 1);
    for lun in 0..u8::try_from(count).unwrap() {
        assert!(peer.is_ready(lun));
        if write {
            assert_eq!(peer.read_blocks(lun, 1, 1, 512).data, [0; 512], "LUN {lun}");
            assert_eq!(peer.write_blocks(lun, 1, &[lun + 1; 512], 512).status, 0);
        }
        assert_eq!(
            peer.read_blocks(lun, 0, 2, 512).data,
            [[MARK; 512], [lun + 1; 512]].concat(),
            "LUN {lun}"
        );
        assert_eq!(peer.read_blocks(lun, HIGH_LBA, 1, 512).data, [MARK; 512], "LUN {lun}");
    }
}

#[test]
fn clones_are_writable_and_independent() {
    check_clones_are_writable_and_independent(false);
}

#[test]
#[ignore = "system tier"]
fn clones_are_writable_and_independent_with_foreign_tools() {
    check_clones_are_writable_and_independent(true);
}

fn check_clones_are_writable_and_independent(uses_tools: bool) {
    let folder = goldens();
    image(&["create", "--parent", &folder.name("gold/g.vhdx"), &folder.name("gold/child.vhdx")]);
    // Each case: the clone, its golden image, extra configuration keys, and the expected image chain length.
    let mut cases = vec![
        ("a.vhdx", "g.vhdx", "", 2),
        ("b.vhd", "g.vhd", "", 2),
        ("c.vhdx", "child.vhdx", ", size = '16M'", 3),
        ("d.vhd", "g.vhd", ", size = '16M'", 1),
        ("e.vhdx", "g.vhdx", ", size = '8M', fixed = true", 1),
        ("f.raw", "g.raw", "", 1),
        ("g.raw", "g.vhdx", "", 1),
        ("h.vhdx", "g.raw", "", 1),
    ];
    if uses_tools && foreign::available_for("qcow2", &["qemu-img"]) {
        let convert = ["convert", "-O", "qcow2", &folder.name("gold/g.raw"), &folder.name("gold/cloud.img")];
        process::run(foreign::command("qemu-img").args(convert), TIMEOUT).expect_success();
        cases.push(("i.vhdx", "cloud.img", ", from_format = 'qcow2'", 1));
    }
    let content =
        || ["g.raw", "g.vhd", "g.vhdx"].map(|name| std::fs::read(folder.file("gold").join(name)).unwrap());
    let before = content();
    let keys =
        cases.iter().map(|(path, from, more, _)| format!("path = 'vm/{path}', from = 'gold/{from}'{more}"));
    let config = config(&folder, &keys.collect::<Vec<_>>());
    PROGRAMS.target(["serve", "--check", config.to_str().unwrap()]).expect_success();
    assert_eq!(std::fs::read_dir(folder.file("vm")).unwrap().count(), 0, "`--check` created files");
    for first in [true, false] {
        let target = Target::configured(PROGRAMS, &config, &[]);
        for (lun, (path, _, more, chain)) in luns(&target).iter().zip(&cases) {
            assert_eq!(lun["chain"], *chain, "{path}");
            assert_eq!(lun["size"], if more.contains("16M") { 2 * SIZE } else { SIZE }, "{path}");
        }
        verify(&target, cases.len(), first);
        target.stop();
    }
    assert!(content() == before);
    // Without the `from` option, a clone whose parent is in another directory is refused.
    let alone = ["serve", "--check", "--disk", &folder.name("vm/a.vhdx")];
    assert!(PROGRAMS.refused(&alone, 1).contains("--parent-dir"));
}

#[test]
fn ctl_and_reload_can_create_clones() {
    let folder = goldens();
    let mut keys = vec!["path = 'vm/a.raw', from = 'gold/g.raw'".to_owned()];
    let target = Target::configured(PROGRAMS, &config(&folder, &keys), &[]);
    keys.push("path = 'vm/b.vhd', from = 'gold/g.vhd'".into());
    config(&folder, &keys);
    PROGRAMS.ctl(&target, &["reload"]);
    let [golden, clone, new] = ["gold/g.vhdx", "vm/c.vhdx", "vm/new.vhdx"].map(|name| folder.name(name));
    PROGRAMS.ctl(&target, &["lun", "clone", &golden, &clone]);
    PROGRAMS.ctl(&target, &["lun", "add", &format!("{},from={golden}", folder.name("vm/d.vhdx"))]);
    verify(&target, 4, true);
    PROGRAMS.ctl(&target, &["lun", "reset", "2"]);
    PROGRAMS.ctl(&target, &["lun", "snapshot", "3"]);
    for (from, to, reason) in [
        (&golden, clone.clone(), "exists already"),
        (&clone, new.clone(), "in use"),
        (&folder.name("gold/none.vhdx"), new.clone(), "none.vhdx"),
        (&golden, format!("{new},size=4M"), "at least"),
        (&golden, format!("{new},block=4096"), "blocks of 512"),
    ] {
        let error = PROGRAMS.ctl_refused(&target, &["lun", "clone", from, &to]);
        assert!(error.contains(reason) && !Path::new(&new).exists(), "{error}");
    }
    assert!(
        PROGRAMS.ctl_refused(&target, &["lun", "add", &golden]).contains("parent"),
        "clones depend on it"
    );
    target.stop();
}

#[test]
#[ignore = "system tier"]
fn interrupted_clone_is_never_served() {
    let folder = goldens();
    let clone = folder.name("vm/a.raw");
    let disk = format!("{clone},from={}", folder.name("gold/g.vhdx"));
    if !foreign::available(&["strace"]) {
        return;
    }
    // Kill the server at its second write, which copies block `HIGH_LBA` to the clone.
    let mut command = foreign::command("strace");
    command.args(["-f", "-o", "/dev/null", "-e", "inject=pwrite64,pwritev,pwritev2:signal=KILL:when=2"]);
    command.args([PROGRAMS.target, "serve", "--listen", "127.0.0.1:0", "--disk", &disk]);
    let killed = process::run(&mut command, TIMEOUT);
    let left: Vec<_> =
        std::fs::read_dir(folder.file("vm")).unwrap().map(|entry| entry.unwrap().path()).collect();
    let [half] = &left[..] else { panic!("{left:?}: {killed}") };
    let half = std::fs::read(half).unwrap();
    assert_eq!((half[0], half[HIGH_LBA as usize * 512]), (MARK, 0), "killed midway");
    assert!(!Path::new(&clone).exists());
    let target = Target::serve(PROGRAMS, ["--disk", &disk]);
    verify(&target, 1, true);
    target.stop();
}

#[test]
#[ignore = "system tier"]
fn raw_clone_reflinks_on_xfs() {
    let folder = Folder::new();
    let backing = folder.name("xfs.img");
    std::fs::File::create(&backing).unwrap().set_len(320 << 20).unwrap();
    if !foreign::available(&["mkfs.xfs"]) {
        return;
    }
    process::run(foreign::command("mkfs.xfs").args(["-q", "-m", "reflink=1", &backing]), TIMEOUT)
        .expect_success();
    let Some(mount) = Mount::new(folder.file("xfs"), &["-o", "loop", &backing]) else { return };
    let [golden, clone] = ["g.raw", "a.raw"].map(|name| mount.name(name));
    raw_golden(&golden, SIZE);
    // Write zeros to the golden image, to distinguish a reflink from a copy: the zeroed range is allocated in
    // a reflink, but is a hole in a copy.
    std::fs::File::options()
        .write(true)
        .open(&golden)
        .unwrap()
        .write_all_at(&vec![0; 4 << 20], 4096)
        .unwrap();
    let target = Target::serve(PROGRAMS, ["--disk", &format!("{clone},from={golden},size=16M")]);
    assert!(std::fs::metadata(&clone).unwrap().blocks() * 512 >= 4 << 20);
    assert_eq!(luns(&target)[0]["size"], 2 * SIZE);
    verify(&target, 1, true);
    target.stop();
    assert_eq!(std::fs::read(&golden).unwrap()[512], 0);
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long tier"]
    fn fifty_clones_survive_restart() {
        let folder = Folder::new();
        raw_golden(&folder.name("g.raw"), 10 << 30);
        image(&["convert", &folder.name("g.raw"), &folder.name("g.vhdx")]);
        let keys: Vec<_> = (0..50).map(|number| format!("path = '{number}.vhdx', from = 'g.vhdx'")).collect();
        let config = config(&folder, &keys);
        let start = Instant::now();
        let target = Target::configured(PROGRAMS, &config, &[]);
        report::table(
            "clones",
            &format!("50 clones of a 10 GiB VHDX were served after {:.2?}", start.elapsed()),
        );
        let before = luns(&target);
        assert_eq!((distinct(&before, "naa").len(), distinct(&before, "serial").len()), (50, 50));
        assert!(before.iter().all(|lun| lun["size"] == 10u64 << 30 && lun["chain"] == 2));
        verify(&target, 50, true);
        target.stop();
        let target = Target::configured(PROGRAMS, &config, &[]);
        assert_eq!(distinct(&luns(&target), "naa"), distinct(&before, "naa"));
        verify(&target, 50, false);
        target.stop();
    }
}
