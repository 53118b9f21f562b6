//! Restarts of the target while an external NBD server has, or has not, a write in flight.

use lunkeep_tests::loopback::own_address;
use lunkeep_tests::network::{Network, Side};

use super::hosts::{Cluster, ONE_CLIENT, delete_as_advised, listening_on, start_server};
use super::*;

fn nbdkit(folder: &Folder, options: &str) -> Daemon {
    start_server(foreign::command("nbdkit"), folder, options)
}

fn kill_during_write(folder: &Folder, url: &str) {
    Cluster::on(folder, url).other.target.kill();
}

fn refused(folder: &Folder) -> String {
    let error = PROGRAMS.target(["serve", &folder.name("lab.toml")]).expect_failure();
    assert!(error.contains("may still perform writes"), "{error}");
    error
}

/// Starts the target again. The second node fences the first, and writes and flushes the value 2.
fn fence_and_write(folder: &Folder) -> Probe {
    let target = Target::configured(PROGRAMS, &folder.file("lab.toml"), &[]);
    let mut probe = Probe::log_in(PROGRAMS, target, 1);
    // Both nodes have one name, whose writes count as lost if the NBD server has restarted.
    probe.attach_again(1);
    reserve_out(&mut probe.peer, PREEMPT_AND_ABORT, 2, 1);
    fs::write(folder.file("pass"), "").unwrap();
    assert_eq!((probe.write(0, 2), probe.flush(0)), (None, None));
    probe
}

fn release_write(folder: &Folder) {
    fs::remove_file(folder.file("hold")).unwrap();
}

fn first_byte(folder: &Folder) -> u8 {
    fs::read(folder.file("disk.raw")).unwrap()[0]
}

/// The target is refused while the server holds the write, and needs no help afterwards.
fn assert_start_waits_for_write(folder: &Folder) {
    refused(folder);
    release_write(folder);
    wait_until("the write lands", || first_byte(folder) == 1);
    fence_and_write(folder).stop();
    assert_eq!(first_byte(folder), 2);
}

#[test]
#[ignore = "system tier"]
fn start_waits_for_write_in_nbdkit_with_several_clients() {
    if foreign::available(&["nbdkit"]) {
        let folder = Folder::new();
        let _server = nbdkit(&folder, "-U nbd.sock");
        // Another client's connection outlasts the target's, and must not be waited for.
        let mut reader = std::os::unix::net::UnixStream::connect(folder.file("nbd.sock")).unwrap();
        std::io::Read::read_exact(&mut reader, &mut [0; 18]).unwrap();
        kill_during_write(&folder, &exports::url(&folder));
        assert_start_waits_for_write(&folder);
    }
}

/// Disables the wait, by deleting the record although the server was not restarted.
#[test]
#[ignore = "system tier"]
fn negative_control_write_lands_after_restart_and_fence_without_record() {
    if foreign::available(&["nbdkit"]) {
        let folder = Folder::new();
        let _server = nbdkit(&folder, "-U nbd.sock");
        kill_during_write(&folder, &exports::url(&folder));
        delete_as_advised(&refused(&folder));
        let mut probe = fence_and_write(&folder);
        release_write(&folder);
        wait_until("the old write replaces the new one", || probe.read(0) == Ok(1));
        probe.stop();
    }
}

/// It admits one client, but the next one before the requests of the last have completed.
#[test]
#[ignore = "system tier"]
fn start_waits_for_write_in_persistent_qemu_nbd() {
    if has_qemu() && foreign::available(&["nbdkit"]) {
        let folder = Folder::new();
        folder.write("disk.raw", vec![0; MIB]);
        let _storage = nbdkit(&folder, "-U storage.sock");
        let mut command = foreign::command("qemu-nbd");
        command.args(["-t", "-f", "raw", "--pid-file", "qemu.pid", "-k", &folder.name("nbd.sock")]);
        let _server =
            Daemon::start(command.arg("nbd+unix:///?socket=storage.sock").current_dir(folder.path()));
        wait_until("qemu-nbd listens", || folder.file("qemu.pid").exists());
        kill_during_write(&folder, &exports::url(&folder));
        assert_start_waits_for_write(&folder);
    }
}

#[test]
#[ignore = "system tier"]
fn start_waits_for_write_in_tcp_server_with_one_client() {
    if foreign::available(&["nbdkit"]) {
        let (folder, address) = (Folder::new(), own_address());
        let _server = nbdkit(&folder, &listening_on(address, ONE_CLIENT));
        kill_during_write(&folder, &format!("nbd://{address}/"));
        assert_start_waits_for_write(&folder);
    }
}

#[test]
#[ignore = "system tier"]
fn restart_of_local_tcp_server_is_noticed() {
    if foreign::available(&["nbdkit"]) {
        let (folder, address) = (Folder::new(), own_address());
        let mut server = nbdkit(&folder, &listening_on(address, ""));
        kill_during_write(&folder, &format!("nbd://{address}/"));
        refused(&folder);
        server.kill();
        release_write(&folder);
        let _server = nbdkit(&folder, &listening_on(address, ""));
        fence_and_write(&folder).stop();
    }
}

/// The relay closes its sockets while the server behind it still has the write.
#[test]
#[ignore = "system tier"] // It needs nbdkit.
fn end_of_a_forwarder_is_not_taken_for_that_of_its_server() {
    if foreign::available(&["nbdkit", "socat"]) {
        let folder = Folder::new();
        let _server = nbdkit(&folder, "-U far.sock");
        let mut socat = foreign::command("socat");
        socat.args(["UNIX-LISTEN:nbd.sock,fork", "UNIX-CONNECT:far.sock"]).current_dir(folder.path());
        let _forwarder = Daemon::start(&mut socat);
        wait_until("socat listens", || folder.file("nbd.sock").exists());
        kill_during_write(&folder, &exports::url(&folder));
        refused(&folder);
        assert_eq!(first_byte(&folder), 0);
        release_write(&folder);
    }
}

/// Nothing shows what a remote server with several clients has finished, so only the record decides.
#[test]
#[ignore = "system tier"]
fn remote_server_is_refused_only_after_a_kill_during_a_write() {
    let Some(network) = foreign::available(&["nbdkit"]).then(Network::enter).flatten() else { return };
    let (folder, host) = (Folder::new(), network.host(1));
    let address = (host.address(Side::Storage), 10809).into();
    let start =
        || start_server(host.command(foreign::find("nbdkit").unwrap()), &folder, &listening_on(address, ""));
    let mut server = start();
    kill_during_write(&folder, &format!("nbd://{address}/"));
    let error = refused(&folder);
    server.kill();
    release_write(&folder);
    let _server = start();
    delete_as_advised(&error);
    fence_and_write(&folder).target.kill();

    let serve = || Probe::log_in(PROGRAMS, Target::configured(PROGRAMS, &folder.file("lab.toml"), &[]), 1);
    let mut probe = serve();
    probe.attach_again(1);
    assert_eq!(probe.write(0, 3), None);
    // The record that a power cut would leave shows no write either, after a pause and after a stop.
    let record = error.trim_end().rsplit(' ').next().unwrap();
    let is_settled = || fs::read_to_string(record).unwrap().contains("\"none\"");
    wait_until("the pause is recorded", is_settled);
    assert_eq!(probe.write(0, 4), None);
    probe.stop();
    assert!(is_settled());
    serve().stop();
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long tier"]
    fn start_waits_for_write_that_outlasts_a_stop() {
        if foreign::available(&["nbdkit"]) {
            let folder = Folder::new();
            let _server = nbdkit(&folder, "-U nbd.sock");
            let Cluster { holder, other, .. } = Cluster::on(&folder, &exports::url(&folder));
            drop(holder);
            other.stop_with_failure();
            assert_start_waits_for_write(&folder);
        }
    }
}
