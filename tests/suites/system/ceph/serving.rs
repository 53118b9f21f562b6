//! RBD LUNs in the configuration file, `serve --check` and `ctl`, and the errors of an unusable cluster.

use std::io::{Read as _, Write as _};
use std::net::TcpListener;
use std::os::unix::net::UnixStream;
use std::process::Command;

use lunkeep_tests::ceph::{Pool, USER};
use lunkeep_tests::process::{self, Outcome, TIMEOUT};
use lunkeep_tests::target::{Folder, Programs, Target};
use serde_json::{Value, json};

const PROGRAMS: Programs = lunkeep_tests::programs!();
const IQN: &str = "iqn.2026-11.org.example:rbd";
const OTHER_IQN: &str = "iqn.2026-11.org.example:other";
const BLOCK: usize = 4096;
const FILE_LUN: &str = "[[target.lun]]\npath = 'file.raw'\nsize = '1M'\n";

/// A configuration file in a directory of its own, which is also the working directory of the commands.
struct Site {
    folder: Folder,
    keys: String,
    variables: Vec<(&'static str, String)>,
}

impl Site {
    fn new(pool: &Pool, keys: &str) -> Self {
        Self::with_conf(&pool.conf(), keys)
    }

    fn with_conf(conf: &str, keys: &str) -> Self {
        let keys = format!("state = 'state'\nceph_conf = '{conf}'\nceph_id = '{USER}'\n{keys}\n");
        Self { folder: Folder::new(), keys, variables: Vec::new() }
    }

    /// Writes `serve.toml`, with the TOML text `tables` after the first target's name.
    fn configure(&self, tables: &str) {
        let head = format!("[[portal]]\nlisten = '127.0.0.1:0'\n[[target]]\nname = '{IQN}'\n");
        self.folder.write("serve.toml", [&self.keys, &head, tables].concat());
    }

    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(PROGRAMS.target);
        command.args(arguments).current_dir(self.folder.path()).envs(self.variables.iter().cloned());
        command.env_remove("CEPH_ARGS").env_remove("CEPH_KEYRING");
        command
    }

    fn run(&self, arguments: &[&str]) -> Outcome {
        process::run(&mut self.command(arguments), TIMEOUT * 2)
    }

    fn serve(&self, tables: &str) -> Target {
        self.configure(tables);
        Target::start(self.command(&["serve", "--json", "serve.toml"]))
    }

    fn ctl(&self, arguments: &[&str]) -> Outcome {
        self.run(&[&["ctl", "--socket", "state/control.sock"], arguments].concat())
    }

    #[track_caller]
    fn json(&self, arguments: &[&str]) -> Value {
        serde_json::from_str(&self.ctl(&[&["--json"], arguments].concat()).expect_success()).unwrap()
    }

    #[track_caller]
    fn write(&self, url: &str, byte: u8) {
        self.folder.write("block", [byte; BLOCK]);
        PROGRAMS.initiator(["write", url, "--input", &self.folder.name("block")]).expect_success();
    }

    #[track_caller]
    fn assert_holds(&self, url: &str, byte: u8) {
        let folder = Folder::new();
        let (output, length) = (folder.name("block"), BLOCK.to_string());
        PROGRAMS.initiator(["read", url, "--length", &length, "--output", &output]).expect_success();
        assert!(std::fs::read(output).unwrap() == [byte; BLOCK], "{url} does not hold {byte}");
    }

    #[track_caller]
    fn assert_no_rbd_file(&self) {
        for entry in std::fs::read_dir(self.folder.path()).unwrap() {
            let name = entry.unwrap().file_name();
            assert!(!name.to_string_lossy().contains("rbd:"), "{name:?}");
        }
    }
}

fn rbd_lun(pool: &Pool, image: &str, keys: &str) -> String {
    format!("[[target.lun]]\npath = '{}'\nsize = '4M'\n{keys}\n", pool.image(image))
}

fn url(target: &Target, number: u16) -> String {
    format!("iscsi://{}/{IQN}/{number}", target.portal())
}

#[track_caller]
fn assert_refused(outcome: Outcome, reason: &str) {
    let output = outcome.expect_failure();
    assert!(output.contains(reason), "{reason:?} is not in: {output}");
}

#[test]
#[ignore = "system tier"]
fn rbd_lun_can_be_added_snapshotted_grown_and_removed_online() {
    let Some(pool) = Pool::shared() else { return };
    let (site, image) = (Site::new(&pool, ""), pool.image("a"));
    let target = site.serve(FILE_LUN);
    assert_eq!(site.json(&["lun", "add", &format!("{image},size=4M,cache=none")])["path"], *image);
    assert_refused(site.ctl(&["lun", "add", &image]), "given twice");

    site.write(&url(&target, 1), 1);
    assert_eq!(site.json(&["lun", "snapshot", "1"])["parent"], format!("{image}@1"));
    site.write(&url(&target, 1), 2);
    assert!(site.ctl(&["lun", "snapshot", "1"]).expect_success().contains(&format!("snapshot {image}@2")));
    site.json(&["lun", "snapshot", "1", "--name", "nightly"]);
    assert_refused(site.ctl(&["lun", "snapshot", "1", "--name", "nightly"]), "exists already");
    assert_refused(site.ctl(&["lun", "snapshot", "1", "--name", "a@b"]), "cannot be the name");
    site.write(&url(&target, 1), 3);

    for size in [8 << 20, 12 << 20] {
        assert_eq!(site.json(&["lun", "grow", "1", "+4M"])["size"], size);
    }
    assert_eq!(pool.rbd_json(&["info", &pool.spec("a")])["size"], 12 << 20);

    assert_eq!(site.json(&["lun", "remove", "1"])["closed"], true);
    assert_eq!(pool.rbd_json(&["lock", "ls", &pool.spec("a")]), json!([]));
    for (name, byte) in [("a@1", 1), ("a@nightly", 2), ("a", 3)] {
        assert!(pool.export(name)[..BLOCK] == [byte; BLOCK], "{name}");
    }
    site.json(&["target", "add", OTHER_IQN, "--disk", &format!("{image},ro")]);
    site.assert_holds(&format!("iscsi://{}/{OTHER_IQN}/0", target.portal()), 3);
    assert_refused(site.ctl(&["lun", "snapshot", &format!("{OTHER_IQN}/0")]), "read-only");
    site.json(&["target", "remove", OTHER_IQN]);
    site.assert_no_rbd_file();
    target.stop();
}

#[test]
#[ignore = "system tier"]
fn commands_and_options_for_image_files_are_refused_for_rbd() {
    let Some(pool) = Pool::shared() else { return };
    let (site, other) = (Site::new(&pool, ""), pool.image("b"));
    let target =
        site.serve(&format!("{}{FILE_LUN}removable = true\n", rbd_lun(&pool, "a", "cache = 'none'")));
    site.write(&url(&target, 0), 1);
    site.json(&["lun", "eject", "1"]);
    let refusals: [(&[&str], &str); 10] = [
        (&["reset", "0", "--force"], "snapshot revert"),
        (&["reopen", "0", "--force"], "is an RBD LUN"),
        (&["eject", "0"], "removable"),
        (&["insert", "0"], "removable"),
        (&["insert", "1", &other], "cannot be a removable medium"),
        (&["add", &other], "does not exist"),
        (&["add", &format!("{other},size=4M,removable")], "cannot be removable"),
        (&["add", &format!("{other},size=4M,format=vhdx")], "always raw"),
        (&["add", &format!("{other},size=4M,fixed")], "thin"),
        (&["add", "rbd:b.raw,size=4M"], "rbd:POOL/IMAGE"),
    ];
    for (arguments, reason) in refusals {
        assert_refused(site.ctl(&[&["lun"], arguments].concat()), reason);
    }
    site.json(&["target", "add", OTHER_IQN, "--disk", "other.raw,size=1M"]);
    let same_as = ["lun", "add", "--target", OTHER_IQN, "--same-as", &format!("{IQN}/0")];
    assert_refused(site.ctl(&same_as), "only one target");
    assert_refused(site.run(&["image", "create", "rbd:b.raw", "--size", "1M"]), "rbd create");

    site.assert_holds(&url(&target, 0), 1);
    assert_eq!(pool.rbd_json(&["ls", pool.name()]), json!(["a"]));
    site.assert_no_rbd_file();
    target.stop();
}

#[test]
#[ignore = "system tier"]
fn reload_applies_only_differences() {
    let Some(pool) = Pool::shared() else { return };
    let mut site = Site::new(&pool, "");
    let lun = |image, keys| rbd_lun(&pool, image, keys);
    let target = site.serve(&lun("a", ""));
    site.write(&url(&target, 0), 1);
    let lock = |image| pool.rbd_json(&["lock", "ls", &pool.spec(image)]);
    let before = lock("a");
    assert_eq!(before.as_array().unwrap().len(), 1);
    assert_eq!(site.ctl(&["reload"]).expect_success().trim(), "no changes");

    // Update the file to match the `ctl` change, and add one more LUN.
    site.json(&["lun", "add", &format!("{},size=4M,block=4096", pool.image("b"))]);
    site.configure(&[lun("a", ""), lun("b", ""), lun("c", "read_only = true")].concat());
    site.json(&["reload"]);
    site.assert_holds(&url(&target, 2), 0);
    site.configure(&[lun("a", ""), lun("b", ""), lun("c", "")].concat());
    site.json(&["reload"]);
    site.write(&url(&target, 2), 3);

    site.configure(&[lun("a", ""), lun("b", ""), lun("c", ""), lun("a", "")].concat());
    assert_refused(site.ctl(&["reload", "--check"]), "given twice");
    site.configure(&format!("{}[[target.lun]]\npath = '{}'\n", lun("a", ""), pool.image("missing")));
    assert_refused(site.ctl(&["reload", "--check"]), "does not exist");

    site.configure(&[lun("a", ""), lun("c", "")].concat());
    site.json(&["reload"]);
    site.assert_holds(&url(&target, 1), 3);
    assert_eq!((lock("a"), lock("b")), (before, json!([])));

    site.keys.push_str("gateway = 'a'\n");
    site.configure(&lun("a", ""));
    assert_refused(site.ctl(&["reload"]), "gateway requires a restart");
    site.assert_no_rbd_file();
    target.stop();
}

/// Each reload reopens the LUN, which shuts down a RADOS client just after its last notification. That must
/// not crash the target.
#[test]
#[ignore = "system tier"]
fn reopening_rbd_lun_repeatedly_does_not_crash_target() {
    let Some(pool) = Pool::shared() else { return };
    let site = Site::new(&pool, "");
    let luns =
        |read_only: bool| format!("{FILE_LUN}{}", rbd_lun(&pool, "a", &format!("read_only = {read_only}")));
    let target = site.serve(&luns(false));
    for round in 0..30 {
        site.configure(&luns(round % 2 == 0));
        site.json(&["reload"]);
    }
    target.stop();
}

#[test]
#[ignore = "system tier"]
fn lun_added_at_runtime_can_be_shared_with_another_gateway() {
    let Some(pool) = Pool::shared() else { return };
    let (a, b) = (Site::new(&pool, "gateway = 'a'"), Site::new(&pool, "gateway = 'b'"));
    let first = a.serve(FILE_LUN);
    // Use LUN 2, because the next test serves another image as LUN 1.
    a.json(&["lun", "add", "--number", "2", &format!("{},size=4M", pool.image("d"))]);
    a.write(&url(&first, 2), 1);
    let tables = format!("{FILE_LUN}{}", rbd_lun(&pool, "d", "number = 2"));
    let second = b.serve(&tables);
    let found = PROGRAMS.initiator(["discover", &second.portal().to_string()]).expect_success();
    assert!(found.contains(&first.portal().to_string()), "{found}");

    b.configure(&format!("{tables}[[target.initiator]]\nname = '{OTHER_IQN}'\n"));
    assert_refused(b.ctl(&["reload"]), "must be equal on all gateways");

    a.json(&["lun", "remove", "2"]);
    b.json(&["lun", "snapshot", "2"]);
    b.assert_holds(&url(&second, 2), 1);
    first.stop();
    second.stop();
}

#[test]
#[ignore = "system tier"]
fn configured_lun_identity_must_match_on_all_gateways() {
    const NAA: &str = "6001405abd0100000000000000000000";
    let Some(pool) = Pool::shared() else { return };
    let (a, b) = (Site::new(&pool, "gateway = 'a'"), Site::new(&pool, "gateway = 'b'"));
    let tables = |keys: &str| rbd_lun(&pool, "i", &format!("number = 7\n{keys}"));
    let chosen = tables(&format!("naa = '{NAA}'\nvendor = 'LIO-ORG'"));
    let first = a.serve(&chosen);
    b.configure(&tables("vendor = 'LIO-ORG'"));
    assert_refused(b.run(&["serve", "serve.toml"]), "naa is not set here");
    let second = b.serve(&chosen);
    for gateway in [first, second] {
        let info = PROGRAMS.initiator(["info", &url(&gateway, 7)]).expect_success();
        assert!(info.to_lowercase().contains(NAA) && info.contains("LIO-ORG"), "{info}");
        gateway.stop();
    }
}

#[test]
#[ignore = "system tier"]
fn lun_masks_must_match_in_group() {
    let Some(pool) = Pool::shared() else { return };
    let (a, b) = (Site::new(&pool, "gateway = 'a'"), Site::new(&pool, "gateway = 'b'"));
    let tables = |mask: &str| {
        format!("{FILE_LUN}{}[[target.initiator]]\nname = '{OTHER_IQN}'\n{mask}\n", rbd_lun(&pool, "d", ""))
    };
    let first = a.serve(&tables("luns = [0]"));
    b.configure(&tables(""));
    assert_refused(b.run(&["serve", "serve.toml"]), "conflicts with gateway a");
    a.configure(&tables("luns = [0, 1]"));
    assert_refused(a.ctl(&["reload"]), "must be equal on all gateways");
    // Check the stored LUN masking attribute against a fixture. Its format must not change, because gateways
    // of other releases compare it with their own.
    let object = format!("lunkeep.lun.{}", pool.rbd_json(&["info", &pool.spec("d")])["id"].as_str().unwrap());
    let stored = pool.run("rados", &["-p", pool.name(), "getxattr", &object, "masks.a"]).expect_success();
    assert_eq!(stored.trim(), include_str!("../../../../fixtures/gateway-masks-1.json").trim());

    // Gateways may have different LUN masks, as long as the masks have the same effect on the shared LUN.
    first.stop();
    let first = a.serve(&tables("luns = [1]"));
    b.serve(&tables("")).stop();
    a.configure(&tables("luns = [0, 1]"));
    a.json(&["reload"]);
    first.stop();
}

#[test]
#[ignore = "system tier"]
fn serve_check_validates_config_and_creates_nothing() {
    let Some(pool) = Pool::shared() else { return };
    let (site, lun) = (Site::new(&pool, ""), rbd_lun(&pool, "a", ""));
    let run = |tables: &str, flags: &[&str]| {
        site.configure(tables);
        site.run(&[&["serve", "serve.toml"], flags].concat())
    };
    run(&lun, &["--check"]).expect_success();
    assert_refused(run(&lun.replace("size = '4M'", ""), &["--check"]), "does not exist");
    assert_refused(run(&lun, &["--check", "--ceph-id", "nobody"]), "client.nobody");
    let same_as = format!("{lun}[[target]]\nname = '{OTHER_IQN}'\n[[target.lun]]\nsame_as = '{IQN}/0'\n");
    let serials = ["a", "b"].map(|image| rbd_lun(&pool, image, "serial = 'X'")).concat();
    for flags in [&["--check"][..], &[]] {
        assert_refused(run(&lun.repeat(2), flags), "given twice");
        assert_refused(run(&serials, flags), "same serial number");
        assert_refused(run(&same_as, flags), "only one target");
    }
    assert_eq!(pool.rbd_json(&["ls", pool.name()]), json!([]));
    assert_eq!(std::fs::read_dir(site.folder.path()).unwrap().count(), 1);
}

/// `ctl lun add`, `serve --check` and `serve` all fail with `reason`, and a file LUN keeps working.
fn assert_unusable(site: &Site, image: &str, reason: &str) {
    let target = site.serve(FILE_LUN);
    std::thread::scope(|scope| {
        let adding = scope.spawn(|| site.ctl(&["lun", "add", &format!("{image},size=4M")]));
        site.write(&target.url(0), 1);
        assert_refused(adding.join().unwrap(), reason);
    });
    site.assert_holds(&target.url(0), 1);
    target.stop();
    site.configure(&format!("[[target.lun]]\npath = '{image}'\nsize = '4M'\n"));
    assert_refused(site.run(&["serve", "serve.toml", "--check"]), reason);
    assert_refused(site.run(&["serve", "serve.toml"]), reason);
    site.assert_no_rbd_file();
}

/// A well-formed keyring whose key is all zeros.
fn wrong_keyring() -> String {
    format!("[client.{USER}]\nkey = AQAAAAAAAAAAABAA{}==\n", "A".repeat(22))
}

#[test]
fn unloadable_library_is_reported() {
    let mut site = Site::with_conf("missing.conf", "");
    // This empty file shadows the installed library.
    site.folder.write("librados.so.2", "");
    site.variables.push(("LD_LIBRARY_PATH", site.folder.name("")));
    assert_unusable(&site, "rbd:pool/a", "cannot load librados.so.2");
}

#[test]
#[ignore = "system tier"]
fn wrong_cephx_key_is_reported() {
    let Some(pool) = Pool::shared() else { return };
    let site = Site::new(&pool, "ceph_keyring = 'keyring'");
    site.folder.write("keyring", wrong_keyring());
    assert_unusable(&site, &pool.image("a"), "keyring is missing or wrong");
}

#[test]
#[ignore = "system tier"]
fn missing_pool_is_reported() {
    let Some(pool) = Pool::shared() else { return };
    let name = format!("{}-missing", pool.name());
    assert_unusable(
        &Site::new(&pool, ""),
        &format!("rbd:{name}/a"),
        &format!("pool {name:?} does not exist"),
    );
}

#[test]
#[ignore = "system tier"]
fn rbd_lun_is_backed_up_from_a_snapshot_that_is_then_removed() {
    let Some(pool) = Pool::shared() else { return };
    let site = Site::new(&pool, "");
    let target = site.serve(&[FILE_LUN, &rbd_lun(&pool, "a", "")].concat());
    let has_snapshot = || pool.rbd_json(&["snap", "ls", &pool.spec("a")]) != json!([]);
    let create = ["backup", "create", "--socket", "state/control.sock", "dir"];
    site.write(&url(&target, 1), 1);
    site.run(&create).expect_success();
    process::wait_until("the snapshot is removed", || !has_snapshot());

    // A client that captures the LUNs, and ends without reading them.
    let series = std::fs::read_to_string(site.folder.file("dir/lunkeep-backups.json")).unwrap();
    let series: Value = series.split_once('\n').unwrap().1.parse().unwrap();
    let capture = |target: &Target| {
        let (mut stream, body) =
            (UnixStream::connect(target.socket()).unwrap(), json!({"series": series["series"]}).to_string());
        let head = "POST /v1/backups/capture HTTP/1.1\r\nConnection: upgrade\r\nUpgrade: lunkeep-backup/1";
        write!(stream, "{head}\r\nContent-Length: {}\r\n\r\n{body}", body.len()).unwrap();
        assert!(stream.read(&mut [0; 1024]).unwrap() > 0);
        stream.write_all(&[&[0; 16][..], b"\x07\"Begin\""].concat()).unwrap();
        assert!(stream.read(&mut [0; 1]).unwrap() > 0 && has_snapshot());
        stream
    };
    drop(capture(&target));
    process::wait_until("the snapshot is removed", || !has_snapshot());
    target.stop();

    // What a killed gateway leaves.
    let left = format!("{}@lunkeep-backup-{}-0", pool.spec("a"), series["series"].as_str().unwrap());
    pool.rbd(&["snap", "create", &left]);
    let target = site.serve(&[FILE_LUN, &rbd_lun(&pool, "a", "")].concat());
    site.write(&url(&target, 1), 2);
    site.run(&create).expect_success();
    process::wait_until("both snapshots are removed", || !has_snapshot());
    target.stop();
    for (number, byte) in [("1", 1), ("2", 2)] {
        site.run(&["backup", "restore", "dir", "--backup", number, "--to", number, "--clear-reservations"])
            .expect_success();
        let copy = Target::start(site.command(&["serve", "--json", &format!("{number}/lab.toml")]));
        site.assert_holds(&url(&copy, 1), byte);
        copy.stop();
    }
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long tier"]
    fn unresponsive_monitor_is_reported() {
        // The `rbd` tool depends on librados, so its presence implies the library.
        if !lunkeep_tests::foreign::available(&["rbd"]) {
            return;
        }
        let silent = TcpListener::bind("127.0.0.1:0").unwrap();
        let monitor = format!("v2:{}", silent.local_addr().unwrap());
        let site = Site::with_conf("ceph.conf", "ceph_keyring = 'keyring'");
        site.folder.write("ceph.conf", format!("[global]\nmon_host = {monitor}\n"));
        site.folder.write("keyring", wrong_keyring());
        assert_unusable(&site, "rbd:pool/a", &format!("no Ceph monitor answers at {monitor}"));
    }
}
