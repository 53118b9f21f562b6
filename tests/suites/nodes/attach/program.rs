//! The command line, output and exit codes of `attach`.

use std::io::{Read as _, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::{UnixListener, UnixStream};
use std::time::Duration;

use lunkeep_common::nbd_wire::{Command, Request, option_request};
use lunkeep_tests::process::TIMEOUT;
use lunkeep_tests::target::{Folder, Target};
use lunkeep_tests::{foreign, programs};
use rustix::process::Signal;

use super::fixture::{Attached, SIZE, qemu_io, serve, tool};

#[test]
fn startup_json_describes_the_nbd_export() {
    let folder = Folder::new();
    let target = serve(&folder, "disk.raw");
    let attached = Attached::to(&folder, &target.url(0), &[]);
    let document = attached.document();
    assert_eq!(document["size"], SIZE);
    assert_eq!(document["block_length"], 512);
    assert_eq!(document["socket"], folder.name("nbd.sock").as_str());
    assert!(document["identity"].as_str().is_some_and(|name| name.starts_with("naa.")), "{document:#}");
    let mode = std::fs::metadata(attached.socket()).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
    attached.stop();
    target.stop();
}

#[test]
fn second_signal_ends_the_wait_for_a_pending_write() {
    let folder = Folder::new();
    let target = serve(&folder, "disk.raw");
    let mut attached = Attached::to(&folder, &target.url(0), &[]);
    let mut client = UnixStream::connect(attached.socket()).unwrap();
    client.set_read_timeout(Some(TIMEOUT)).unwrap();
    // Fixed newstyle without zeroes, and NBD_OPT_EXPORT_NAME.
    client.write_all(&[&[0, 0, 0, 3], &option_request(1, &[])[..]].concat()).unwrap();
    client.read_exact(&mut [0; 18 + 10]).unwrap();
    target.stop();
    // The refusal of the empty read shows that the write has been accepted.
    let request =
        |command, len: u32| Request { flags: 0, command, cookie: len.into(), offset: 0, len }.encode();
    client
        .write_all(&[&request(Command::Write, 512)[..], &[1; 512], &request(Command::Read, 0)].concat())
        .unwrap();
    client.read_exact(&mut [0; 16]).unwrap();
    let daemon = attached.daemon();
    daemon.signal(Signal::INT);
    daemon.wait_for_log("another signal exits at once");
    daemon.signal(Signal::INT);
    // The write itself fails only after a minute.
    assert_eq!(daemon.wait(Duration::from_secs(30)).and_then(|status| status.code()), Some(6), "{daemon}");
    assert_eq!(daemon.log().matches("stopped by a second signal").count(), 1, "{daemon}");
}

#[test]
#[ignore = "system tier"]
fn new_client_sees_grown_size() {
    if !foreign::available(&["nbdinfo"]) {
        return;
    }
    let folder = Folder::new();
    let target = serve(&folder, "disk.raw");
    let url = target.url(0);
    for (paths, size) in [(&[] as &[&str], 2 * SIZE), (&["--path", &url], 3 * SIZE)] {
        let attached = Attached::to(&folder, &url, paths);
        programs!().ctl(&target, &["lun", "grow", "0", &format!("{}M", size >> 20)]);
        let told = tool("nbdinfo", &["--size", &attached.uri()]).expect_success();
        assert_eq!(told.trim(), size.to_string());
        attached.stop();
    }
    target.stop();
}

#[test]
#[ignore = "system tier"]
fn several_luns_share_one_nbd_socket_and_iscsi_session() {
    let folder = Folder::new();
    let disks = ["a.raw", "b.raw", "c.raw"].map(|name| format!("{},size={SIZE}", folder.name(name)));
    let target = Target::serve(programs!(), disks.iter().flat_map(|disk| ["--disk", disk]));
    let attached = Attached::to(&folder, &target.url(0), &["--also-lun", "1", "--also-lun", "2"]);
    let also = attached.document()["also"].as_array().unwrap().clone();
    assert_eq!([&also[0]["export"], &also[1]["export"]], ["1", "2"]);
    assert_ne!(also[0]["identity"], also[1]["identity"]);
    let uris =
        [attached.uri(), also[0]["uri"].as_str().unwrap().into(), also[1]["uri"].as_str().unwrap().into()];
    let clients = foreign::available(&["qemu-io"]);
    if clients {
        for (at, uri) in uris.iter().enumerate() {
            qemu_io(uri, &[&format!("write -P {} 0 1M", at + 1)]);
        }
    }
    attached.stop();
    let (url, socket, state) = (target.url(0), folder.name("nbd.sock"), folder.name("initiator"));
    for (flags, culprit) in [
        (&["--also-lun", "0"][..], "open over this session"),
        (&["--also-lun", "1", "--export", "1"], "duplicate export name"),
        (&["--also-lun", "1", "--path", &url], "--path"),
        (&["--also-lun", "16384"], "open over this session"),
        (&["--also-lun", "65536"], "65535"),
    ] {
        let all = [&["attach", &url, "--socket", &socket, "--state", &state][..], flags].concat();
        let refused = programs!().initiator(all);
        assert!(refused.stderr.contains(culprit) && !refused.success(), "{culprit:?}: {refused}");
    }
    target.stop();
    for (at, name) in (1..).zip(["a.raw", "b.raw", "c.raw"]).filter(|_| clients) {
        let disk = std::fs::read(folder.file(name)).unwrap();
        assert!(disk[..1 << 20].iter().all(|byte| *byte == at), "{name}");
    }
}

#[test]
fn existing_nbd_socket_is_replaced_only_if_unused() {
    let folder = Folder::new();
    let target = serve(&folder, "disk.raw");
    let (socket, state) = (folder.name("nbd.sock"), folder.name("initiator"));
    drop(UnixListener::bind(&socket).unwrap());
    let attached = Attached::to(&folder, &target.url(0), &[]);
    let second = programs!().initiator(["attach", &target.url(0), "--socket", &socket, "--state", &state]);
    assert_eq!(second.code(), Some(1), "{second}");
    assert!(second.stderr.contains("a server is using this socket"), "{second}");
    attached.stop();
    target.stop();
}

#[test]
#[ignore = "system tier"]
fn attach_passes_nbd_uri_to_child_and_returns_its_exit_code() {
    let folder = Folder::new();
    let target = serve(&folder, "disk.raw");
    let (url, state) = (target.url(0), folder.name("initiator"));
    let run =
        |script: &str| programs!().initiator(["attach", &url, "--state", &state, "--", "sh", "-c", script]);
    let found = run("test -S \"$NBD_SOCKET\" && echo \"$NBD_URI\"; exit 7");
    assert_eq!(found.code(), Some(7), "{found}");
    assert!(found.stdout.starts_with("nbd+unix:///?socket=/"), "{found}");
    assert_eq!(run("kill -9 $$").code(), Some(137));
    assert_eq!(run("true").code(), Some(0));
    let absent = programs!().initiator(["attach", &url, "--state", &state, "--", "no-such-program"]);
    assert_eq!(absent.code(), Some(1), "{absent}");
    if foreign::available(&["qemu-io"]) {
        let written = run("qemu-io -f raw -c 'write -P 0x5a 1M 1M' \"$NBD_URI\"");
        assert!(written.success() && written.stdout.contains("wrote 1048576"), "{written}");
        target.kill();
        let disk = std::fs::read(folder.file("disk.raw")).unwrap();
        assert!(disk[1 << 20..2 << 20].iter().all(|byte| *byte == 0x5a), "flushed at the end");
    }
}

#[test]
#[ignore = "system tier"]
fn sigterm_flushes_and_exits() {
    if !foreign::available(&["qemu-io"]) {
        return;
    }
    let folder = Folder::new();
    let target = serve(&folder, "disk.raw");
    let mut attached = Attached::to(&folder, &target.url(0), &[]);
    qemu_io(&attached.uri(), &["write -P 0x77 0 1M"]);
    attached.daemon().signal(Signal::TERM);
    let status = attached.daemon().wait(TIMEOUT);
    assert_eq!(status.and_then(|status| status.code()), Some(0), "{}", attached.daemon());
    target.kill();
    assert!(std::fs::read(folder.file("disk.raw")).unwrap()[..1 << 20].iter().all(|byte| *byte == 0x77));
}

#[test]
fn attach_errors_name_the_cause() {
    let folder = Folder::new();
    let target = serve(&folder, "disk.raw");
    let (socket, state) = (folder.name("nbd.sock"), folder.name("initiator"));
    folder.write("file", "content");
    let (file, url) = (folder.name("file"), target.url(0));
    let absent = url.replace("/0", "/7");
    for (arguments, code, culprit) in [
        (&[url.as_str(), "--socket", &file][..], 1, "not a socket"),
        (&[&url], 2, "--socket"),
        (&[&absent, "--socket", &socket], 5, "LUN 7"),
        (&["iscsi://127.0.0.1:1/iqn.2026-11.org.example:a/0", "--socket", &socket], 3, "127.0.0.1:1"),
    ] {
        let outcome = programs!().initiator([&["attach", "--state", &state][..], arguments].concat());
        assert_eq!(outcome.code(), Some(code), "{outcome}");
        assert!(outcome.stderr.contains(culprit), "{culprit:?}: {outcome}");
    }
    assert!(!std::path::Path::new(&socket).exists());
    target.stop();
}
