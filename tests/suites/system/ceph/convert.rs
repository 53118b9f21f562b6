//! `image convert` and `image info` on RBD images, checked against Ceph's `rbd` tool, and connection errors.

use std::net::TcpListener;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::process::Command;

use lunkeep_tests::ceph::{Cluster, Pool};
use lunkeep_tests::process::{self, Daemon, Outcome, TIMEOUT};
use lunkeep_tests::target::{Folder, Programs};
use lunkeep_tests::{programs, report};
use rustix::process::Signal;
use serde_json::{Value, json};

const PROGRAMS: Programs = programs!();
const MIB: u64 = 1 << 20;

fn command(arguments: &[&str]) -> Command {
    let mut command = Command::new(PROGRAMS.target);
    command.arg("image").args(arguments).env_remove("CEPH_ARGS").env_remove("CEPH_KEYRING");
    command
}

fn image(ceph: &Cluster, arguments: &[&str]) -> Outcome {
    process::run(command(arguments).args(ceph.flags()), TIMEOUT * 2)
}

#[track_caller]
fn assert_fails(outcome: &Outcome, message: &str) {
    assert!(outcome.code() == Some(1) && outcome.stderr.contains(message), "expected {message:?}: {outcome}");
}

fn images(pool: &Pool) -> Value {
    pool.rbd_json(&["ls", pool.name()])
}

/// A raw image with data in the 4 MiB objects 0, 1 and 10, and written zeroes in object 5.
fn sparse(folder: &Folder) -> (String, Vec<u8>) {
    let path = folder.name("sparse.raw");
    let file = std::fs::File::create(&path).unwrap();
    let data: Vec<u8> = (1u32..=1 << 18).flat_map(u32::to_le_bytes).collect();
    for (offset, data) in
        [(0, &data[..512]), (4 * MIB - 4096, &data), (20 * MIB, &[0; 8192]), (40 * MIB, &data[..512])]
    {
        file.write_all_at(data, offset).unwrap();
    }
    let content = std::fs::read(&path).unwrap();
    (path, content)
}

#[test]
#[ignore = "system tier"]
fn vhdx_round_trips_through_rbd() {
    let Some(pool) = Pool::shared() else { return };
    let folder = Folder::new();
    let (raw, content) = sparse(&folder);
    let [vhdx, back, back_raw] = ["in.vhdx", "back.vhdx", "back.raw"].map(|name| folder.name(name));
    image(&pool, &["convert", &raw, &vhdx]).expect_success();
    let said = image(&pool, &["convert", "--json", &vhdx, &pool.image("a")]).expect_success();
    let expected =
        json!({ "file": pool.image("a"), "format": "rbd", "virtual_size": content.len(), "source": vhdx });
    assert_eq!(serde_json::from_str::<Value>(&said).unwrap(), expected);
    assert_eq!(images(&pool), json!(["a"]));
    assert!(pool.export("a") == content);
    let extents = pool.rbd_json(&["diff", "--whole-object", &pool.spec("a")]);
    let objects =
        extents.as_array().unwrap().iter().map(|extent| extent["offset"].as_u64().unwrap() / (4 * MIB));
    assert_eq!(objects.collect::<Vec<_>>(), [0, 1, 10]);

    pool.rbd(&["import", "--no-progress", &raw, &pool.spec("imported")]);
    image(&pool, &["convert", &pool.image("imported"), &back]).expect_success();
    PROGRAMS.target(["image", "compare", &raw, &back]).expect_success();

    pool.rbd(&["namespace", "create", &pool.spec("tenant")]);
    image(&pool, &["convert", &pool.image("a"), &pool.image("tenant/b")]).expect_success();
    assert!(pool.export("tenant/b") == content);
    image(&pool, &["convert", &pool.image("tenant/b"), &back_raw]).expect_success();
    assert!(std::fs::read(&back_raw).unwrap() == content);
    assert!(std::fs::metadata(&back_raw).unwrap().blocks() * 512 < 2 * MIB);
}

#[test]
#[ignore = "system tier"]
fn info_agrees_with_rbd_tool() {
    let Some(pool) = Pool::shared() else { return };
    pool.rbd(&["create", "--size", "10M", "--object-size", "1M", &pool.spec("a")]);
    pool.rbd(&["snap", "create", "--no-progress", &pool.spec("a@monday")]);
    let info = |user: &str| {
        let mut command = command(&["info", "--json", &pool.image("a")]);
        process::run(command.env("CEPH_CONF", pool.conf()).env("CEPH_ARGS", format!("--id {user}")), TIMEOUT)
    };
    let expected = json!({
        "file": pool.image("a"), "format": "rbd", "virtual_size": 10 * MIB, "block_size": MIB, "exclusive_lock": true, "lock_owner": null,
        "ids": { "image": pool.rbd_json(&["info", &pool.spec("a")])["id"] }, "snapshots": ["monday"],
    });
    assert_eq!(serde_json::from_str::<Value>(&info("lunkeep").expect_success()).unwrap(), expected);
    assert_fails(&info("nobody"), "cannot log in to Ceph as client.nobody");
    let text = image(&pool, &["info", &pool.image("a")]).expect_success();
    assert!(text.contains("10 MiB") && text.contains("monday"), "{text}");
}

#[test]
#[ignore = "system tier"]
fn invalid_conversions_change_nothing() {
    let Some(pool) = Pool::shared() else { return };
    let folder = Folder::new();
    let ((raw, _), out) = (sparse(&folder), folder.name("out.raw"));
    pool.rbd(&["create", "--size", "1000B", &pool.spec("odd")]);
    pool.rbd(&["create", "--size", "1M", &pool.spec("used")]);
    pool.rbd(&["lock", "add", &pool.spec("used"), "auto 1"]);
    for (arguments, message) in [
        (&[&raw, &*pool.image("odd")][..], "exists already"),
        (&[&raw, &*pool.image("odd"), "--force"], "--force does not apply"),
        (&[&raw, &*pool.image("new"), "--fixed"], "--fixed does not apply"),
        (&[&raw, &*pool.image("tenant/new")], "the namespace does not exist"),
        (&[&raw, "rbd:new"], "not of the form rbd:POOL/IMAGE"),
        (&[&*pool.image("odd"), &out], "not a whole number of sectors"),
        (&[&*pool.image("used"), &out], "is in use"),
        (&[&*pool.image("absent"), &out], "does not exist"),
    ] {
        assert_fails(&image(&pool, &[&["convert"], arguments].concat()), message);
    }
    assert_fails(
        &PROGRAMS.target(["image", "digest", &pool.image("odd")]),
        "only `image info` and `image convert`",
    );
    assert_eq!((images(&pool), pool.export("odd")), (json!(["odd", "used"]), vec![0; 1000]));
    assert!(!folder.file("out.raw").exists());
}

/// Starts a conversion to the image `new`, and suspends it while it copies.
fn suspended_conversion(pool: &Pool, raw: &str) -> Option<Daemon> {
    let daemon = Daemon::start(command(&["convert", raw, &pool.image("new")]).args(pool.flags()));
    let bytes_read = || {
        let io = std::fs::read_to_string(format!("/proc/{}/io", daemon.id())).ok()?;
        io.lines().next()?.strip_prefix("rchar: ")?.parse::<u64>().ok()
    };
    if bytes_read().is_none() {
        report::skip("", "the kernel has no /proc/PID/io");
        return None;
    }
    let copies = (0..120_000).any(|_| {
        std::thread::sleep(std::time::Duration::from_millis(1));
        bytes_read().is_some_and(|read| read > 4 * MIB)
    });
    assert!(copies, "{daemon}");
    daemon.signal(Signal::STOP);
    let names = images(pool);
    assert!(names[0].as_str().unwrap().starts_with("new.lunkeep-partial-") && names[1].is_null(), "{names}");
    Some(daemon)
}

#[test]
#[ignore = "system tier"]
fn partial_copy_has_temporary_name() {
    let Some(pool) = Pool::shared() else { return };
    let folder = Folder::new();
    let raw = folder.write("full.raw", vec![7; 128 << 20]).display().to_string();
    let fails = |mut daemon: Daemon, message| {
        daemon.signal(Signal::CONT);
        assert_eq!(daemon.wait(TIMEOUT * 2).and_then(|status| status.code()), Some(1), "{daemon}");
        daemon.wait_for_log(message);
    };
    let Some(daemon) = suspended_conversion(&pool, &raw) else { return };
    daemon.signal(Signal::INT);
    fails(daemon, "interrupted");
    assert_eq!(images(&pool), json!([]));

    let daemon = suspended_conversion(&pool, &raw).unwrap();
    pool.rbd(&["create", "--size", "512B", &pool.spec("new")]);
    fails(daemon, "exists already");
    assert_eq!((images(&pool), pool.export("new")), (json!(["new"]), vec![0; 512]));
}

#[test]
#[ignore = "system tier"]
fn connection_errors_name_the_cause() {
    let Some(ceph) = Cluster::shared() else { return };
    let (folder, conf) = (Folder::new(), ceph.conf());
    let file = |name, text: String| folder.write(name, text).display().to_string();
    let wrong_key = file("wrong", format!("[client.admin]\nkey = AQAAAAAAAAAAABAA{}==\n", "A".repeat(22)));
    let (garbage, absent) = (file("garbage", "[not\na keyring".into()), folder.name("absent"));
    let no_key = file(
        "no-key.conf",
        format!("{}\n[client]\nkeyring = {absent}\n", std::fs::read_to_string(&conf).unwrap()),
    );
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let monitor = format!("v2:{}", silent.local_addr().unwrap());
    let unreachable = file("silent.conf", format!("[global]\nmon_host = {monitor}\nkeyring = {wrong_key}\n"));
    for (arguments, message) in [
        (&["--ceph-conf", &absent][..], format!("cannot read the Ceph configuration {absent}: No such file")),
        (&["--ceph-conf", &garbage], format!("cannot read the Ceph configuration {garbage}")),
        (
            &["--ceph-conf", &conf, "--ceph-keyring", &absent],
            format!("cannot read the Ceph keyring {absent}"),
        ),
        (&["--ceph-conf", &no_key], "no Ceph keyring for client.admin".into()),
        (
            &["--ceph-conf", &conf, "--ceph-keyring", &wrong_key],
            format!("the key in {wrong_key} is missing or wrong"),
        ),
        (
            &["--ceph-conf", &conf, "--ceph-keyring", &garbage],
            format!("the key in {garbage} is missing or wrong"),
        ),
        (&["--ceph-conf", &conf], "the Ceph pool \"absent\" does not exist".into()),
        (&["--ceph-conf", &unreachable], format!("no Ceph monitor answers at {monitor}")),
    ] {
        assert_fails(&process::run(command(&["info", "rbd:absent/a"]).args(arguments), TIMEOUT), &message);
    }
}

#[test]
fn unloadable_librados_affects_only_rbd_images() {
    let folder = Folder::new();
    // Shadow librados with an empty file. The dynamic loader stops at the first match, even if it is invalid.
    folder.write("librados.so.2", "");
    let (raw, conf) = (folder.write("a.raw", [0; 512]), folder.name("absent.conf"));
    let info = |image: &str| {
        process::run(
            command(&["info", image, "--ceph-conf", &conf]).env("LD_LIBRARY_PATH", folder.path()),
            TIMEOUT,
        )
    };
    info(raw.to_str().unwrap()).expect_success();
    let outcome = info("rbd:pool/a");
    assert_fails(&outcome, "cannot load librados.so.2");
    assert_fails(&outcome, "apt install librbd1");
}
