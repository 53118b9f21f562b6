//! LUNs on exports of nbdkit and of a `qemu-nbd` that the target did not start.

use super::*;
use lunkeep_tests::loopback::own_address;

/// Starts nbdkit in `folder`, on its socket `nbd.sock`.
fn nbdkit(folder: &Folder, arguments: &str) -> Daemon {
    ["nbd.sock", "nbdkit.pid"].iter().for_each(|name| drop(fs::remove_file(folder.file(name))));
    let mut command = foreign::command("nbdkit");
    command.args(["-f", "-U", "nbd.sock", "-P", "nbdkit.pid"]).args(arguments.split(' '));
    let daemon = Daemon::start(command.current_dir(folder.path()));
    wait_until("nbdkit listens", || folder.file("nbdkit.pid").exists());
    daemon
}

pub(super) fn url(folder: &Folder) -> String {
    format!("nbd+unix:///?socket={}", folder.name("nbd.sock"))
}

pub(super) fn serve(folder: &Folder, options: &str) -> Probe {
    Probe::serve_with(PROGRAMS, &[url(folder) + options], &["--state", &folder.name("state")])
}

#[test]
#[ignore = "system tier"]
fn requests_respect_server_limits() {
    if !foreign::available(&["nbdkit"]) {
        return;
    }
    for arguments in [
        "file disk.raw",
        "--no-sr file disk.raw",
        "--filter=blocksize-policy file disk.raw blocksize-maximum=32K blocksize-error-policy=error",
        "--filter=fua --filter=nozero --filter=noextents file disk.raw",
    ] {
        let (folder, mut model) = (Folder::new(), sample());
        let disk = folder.write("disk.raw", &model);
        let _server = nbdkit(&folder, arguments);
        let mut probe = serve(&folder, "");
        formats::exercise(&mut probe.peer, &mut model);
        probe.stop();
        assert!(fs::read(disk).unwrap() == model, "{arguments}");
    }
}

#[test]
#[ignore = "system tier"]
fn named_export_is_served_over_tcp() {
    if !has_qemu() {
        return;
    }
    let (folder, mut model) = (Folder::new(), sample());
    let disk = folder.write("disk.raw", &model);
    let address = own_address();
    let host = address.ip().to_string();
    let port = address.port().to_string();
    let mut command = foreign::command("qemu-nbd");
    command.args(["-t", "-b", &host, "-p", &port, "-x", "my disk", "-f", "raw"]).arg(&disk);
    let _server = Daemon::start(&mut command);
    wait_until("qemu-nbd listens", || std::net::TcpStream::connect(address).is_ok());
    let (url, state) = (format!("nbd://{address}"), ["--state", &folder.name("state")]);
    assert!(refusal(&[&["--disk", &url][..], &state].concat()).contains("has no export \"\""));
    let mut probe = Probe::serve_with(PROGRAMS, &[format!("{url}/my%20disk")], &state);
    formats::exercise(&mut probe.peer, &mut model);
    probe.stop();
    assert!(fs::read(disk).unwrap() == model);
}

#[test]
#[ignore = "system tier"]
fn fence_survives_restart_with_equivalent_url() {
    if !foreign::available(&["nbdkit"]) {
        return;
    }
    let folder = Folder::new();
    let _server = nbdkit(&folder, "memory 8M");
    let mut probe = serve(&folder, "");
    let naa = probe.target.document()["targets"][0]["luns"][0]["naa"].clone();
    reserve_out(&mut probe.peer, REGISTER, 0, 1);
    reserve_out(&mut probe.peer, RESERVE, 1, 0);
    let iqn = probe.target.iqn();
    let second = refusal(&["--disk", &url(&folder), "--state", &folder.name("state")]);
    assert!(second.contains("serves this export already"), "{second}");
    probe.target.kill();

    let config = format!(
        "state = 'state'\n[[portal]]\nlisten = '127.0.0.1:0'\n[[target]]\nname = '{iqn}'\n\
         [[target.lun]]\npath = 'nbd+unix://?socket=state/../nbd.sock'\n"
    );
    let mut probe =
        Probe::log_in(PROGRAMS, Target::configured(PROGRAMS, &folder.write("lab.toml", config), &[]), 1);
    assert_eq!(probe.target.document()["targets"][0]["luns"][0]["naa"], naa);
    assert_eq!(login(&probe.target, 2).write_blocks(0, 0, &[1; 512], 512).status, CONFLICT);
    probe.ctl(&["reload"]).expect_success();
    assert_eq!(probe.write(0, 1), None);
    probe.stop();
}

#[test]
#[ignore = "system tier"]
fn fence_survives_moving_socket_and_state_directory() {
    if !foreign::available(&["nbdkit"]) {
        return;
    }
    let (before, after) = (Folder::new(), Folder::new());
    let _server = nbdkit(&before, "memory 8M");
    let mut probe = serve(&before, "");
    reserve_out(&mut probe.peer, REGISTER, 0, 1);
    reserve_out(&mut probe.peer, RESERVE, 1, 0);
    probe.stop();
    // Pin the name of the state directory, a hash of the URL, because later releases must find it.
    let url = "nbd+unix:///?socket=nbd.sock";
    let name = &lunkeep_tests::content::sha256(&before.write("url", url))[..32];
    assert!(before.file(&format!("state/nbd/{name}.lunkeep/identity.json")).exists());

    fs::rename(before.file("state"), after.file("state")).unwrap();
    fs::rename(before.file("nbd.sock"), after.file("nbd.sock")).unwrap();
    std::os::unix::fs::symlink("nbd.sock", after.file("link")).unwrap();
    let url = format!("nbd+unix:///?socket={}", after.name("link"));
    let assert_fenced = || {
        let probe =
            Probe::serve_with(PROGRAMS, std::slice::from_ref(&url), &["--state", &after.name("state")]);
        assert_eq!(login(&probe.target, 2).write_blocks(0, 0, &[1; 512], 512).status, CONFLICT);
        probe.stop();
    };
    assert_fenced();
    fs::rename(after.file("nbd.sock"), after.file("new.sock")).unwrap();
    fs::remove_file(after.file("link")).unwrap();
    std::os::unix::fs::symlink("new.sock", after.file("link")).unwrap();
    assert_fenced();
}

#[test]
#[ignore = "system tier"]
fn export_is_added_saved_and_removed() {
    if !foreign::available(&["nbdkit"]) {
        return;
    }
    let folder = Folder::new();
    let _server = nbdkit(&folder, "memory 8M");
    let config = "state = 'state'\n[[portal]]\nlisten = '127.0.0.1:0'\n[[target]]\nname = 'iqn.2026-11.org.example:t'\n";
    let config = folder.write("lab.toml", config);
    let mut probe = Probe::log_in(PROGRAMS, Target::configured(PROGRAMS, &config, &[]), 0);
    probe.ctl(&["lun", "add", &url(&folder), "--save"]).expect_success();
    probe.ctl(&["lun", "add", &url(&folder)]).expect_failure();
    probe.ctl(&["reload"]).expect_success();
    clear_attentions(&mut probe.peer, 0);
    assert_eq!(probe.write(0, 5), None);
    for command in
        ["lun snapshot 0", "lun reset 0", "lun grow 0 16M", "snapshot create one", "lun clone 0 a.vhdx"]
    {
        let error = probe.ctl(&command.split(' ').collect::<Vec<_>>()).expect_failure();
        assert!(error.contains("NBD export") && error.contains(" lun convert "), "{command}: {error}");
    }
    probe.ctl(&["lun", "remove", "0", "--force"]).expect_success();
    probe.ctl(&["lun", "add", &url(&folder)]).expect_success();
    probe.stop();
    let mut probe = Probe::log_in(PROGRAMS, Target::configured(PROGRAMS, &config, &[]), 1);
    assert_eq!(probe.read(0), Ok(5));
    probe.stop();
}

#[test]
#[ignore = "system tier"]
fn lun_fails_until_reopened_after_nbd_server_dies() {
    if !foreign::available(&["nbdkit"]) {
        return;
    }
    let folder = Folder::new();
    let mut server = nbdkit(&folder, "memory 8M");
    let mut probe = serve(&folder, "");
    assert_eq!((probe.write(0, 1), probe.flush(0)), (None, None));
    server.kill();
    probe.await_health(0, "failed", "the NBD server has closed the connection");
    assert!(probe.ctl(&["lun", "reopen", "0"]).expect_failure().contains("cannot connect"));
    // The new server has none of the data, so the LUN must not reconnect by itself.
    let _server = nbdkit(&folder, "memory 8M");
    assert_eq!(probe.read(0), Err(READ_ERROR));
    probe.reopen(0, &[]);
    assert_eq!(probe.read(0), Ok(0));
    probe.stop();
}

#[test]
#[ignore = "system tier"]
fn failed_reopen_neither_invents_nor_hides_a_loss_of_writes() {
    if !foreign::available(&["nbdkit"]) {
        return;
    }
    let folder = Folder::new();
    // This server fails every flush that follows a write.
    let never_flushes = "eval get_size=echo\t8M pread=head\t-c$3\t/dev/zero \
                         pwrite=cat>$tmpdir/written flush=test\t!\t-e\t$tmpdir/written";
    let mut server = nbdkit(&folder, "memory 8M");
    let mut probe = serve(&folder, "");
    // The second round shows that the clean close of the first one is forgotten.
    for (flush, next, flush_after) in [(None, never_flushes, None), (WRITE_ERROR, "memory 8M", WRITES_LOST)] {
        assert_eq!((probe.write(0, 1), probe.flush(0)), (None, flush));
        server.kill();
        wait_until("the LUN has failed", || probe.health(0)["state"] == "failed");
        for _ in 0..2 {
            assert!(probe.ctl(&["lun", "reopen", "0"]).expect_failure().contains("cannot connect"));
        }
        server = nbdkit(&folder, next);
        probe.reopen(0, &[]);
        assert_eq!(probe.flush(0), flush_after);
    }
    probe.stop();
}

/// nbdkit answers with NBD_ESHUTDOWN after SIGTERM, and exits when its clients have disconnected.
#[test]
#[ignore = "system tier"]
fn nbdkit_can_shut_down() {
    if !foreign::available(&["nbdkit"]) {
        return;
    }
    let folder = Folder::new();
    let mut server = nbdkit(&folder, "memory 8M");
    let mut probe = serve(&folder, "");
    server.signal(Signal::TERM);
    wait_until("a read fails", || probe.read(0).is_err());
    assert!(server.wait(TIMEOUT).is_some());
    let _server = nbdkit(&folder, "memory 8M");
    probe.reopen(0, &[]);
    probe.stop();
}

#[test]
#[ignore = "system tier"]
fn read_only_export_is_refused_without_ro_option() {
    if !foreign::available(&["nbdkit"]) {
        return;
    }
    let folder = Folder::new();
    folder.write("disk.raw", sample());
    let _server = nbdkit(&folder, "-r file disk.raw");
    assert!(
        refusal(&["--disk", &url(&folder), "--state", &folder.name("state")]).contains("add the option ro")
    );
    let mut probe = serve(&folder, ",ro");
    assert!(read_all(&mut probe.peer, 8 * MIB) == sample());
    probe.stop();
}

#[test]
#[ignore = "system tier"]
fn optional_lun_can_be_opened_once_its_nbd_server_starts() {
    if !foreign::available(&["nbdkit"]) {
        return;
    }
    let folder = Folder::new();
    let config = "state = 'state'\n[[portal]]\nlisten = '127.0.0.1:0'\n[[target]]\nname = 'iqn.2026-11.org.example:t'\n";
    let mut probe =
        Probe::log_in(PROGRAMS, Target::configured(PROGRAMS, &folder.write("lab.toml", config), &[]), 0);
    folder.write("lab.toml", format!("{config}[[target.lun]]\noptional = true\npath = '{}'\n", url(&folder)));
    probe.ctl(&["reload"]).expect_success();
    let _server = nbdkit(&folder, "--filter=limit memory 8M limit=1");
    probe.reopen(0, &[]);
    // Reopen repeatedly to provoke a race: the server allows only one connection, and may not yet have
    // noticed that the previous connection closed.
    for _ in 0..10 {
        probe.reopen(0, &["--force"]);
        assert_eq!((probe.write(0, 1), probe.flush(0)), (None, None));
    }
    probe.stop();
}

#[test]
#[ignore = "system tier"]
fn reservation_survives_moving_state_directory() {
    if !foreign::available(&["nbdkit"]) {
        return;
    }
    let (folder, elsewhere) = (Folder::new(), Folder::new());
    let _server = nbdkit(&folder, "memory 8M");
    let start = |state: &str| Target::serve(PROGRAMS, ["--state", state, "--disk", &url(&folder)]);
    let target = start(&folder.name("state"));
    let mut holder = login(&target, 1);
    reserve_out(&mut holder, REGISTER, 0, 1);
    reserve_out(&mut holder, RESERVE, 1, 0);
    drop(holder);
    target.stop();
    fs::rename(folder.file("state"), elsewhere.file("state")).unwrap();
    let target = start(&elsewhere.name("state"));
    assert_eq!(login(&target, 2).write_blocks(0, 0, &[7; 512], 512).status, CONFLICT);
}
