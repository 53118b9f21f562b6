//! NBD servers on hosts that lose power or are cut off, with a write in flight.

use std::net::SocketAddr;
use std::process::Command;

use lunkeep_tests::cut_relay::CutRelay;
use lunkeep_tests::loopback::own_address;
use lunkeep_tests::network::{Host, Network, Side};

use super::*;

pub(super) const ONE_CLIENT: &str = "--filter=limit";
const WAITING: &str = "fences fail while it may still perform writes";

/// An nbdkit that serves `disk.raw`. Its writes wait for as long as the file `hold` exists, unless `pass`
/// exists when they arrive.
pub(super) fn start_server(mut nbdkit: Command, folder: &Folder, options: &str) -> Daemon {
    drop(fs::remove_file(folder.file("pid")));
    nbdkit.args(["-f", "-P", "pid"]).args(options.split_whitespace()).args([
        "eval",
        "thread_model=echo parallel",
        "get_size=echo 1M",
        "flush=exit 0",
        "pread=dd if=disk.raw skip=$4 count=$3 iflag=skip_bytes,count_bytes status=none",
        "pwrite=cat >data$$; [ -e pass ] || { touch received; while [ -e hold ]; do sleep 0.05; done; }
                kill -0 $PPID && dd if=data$$ of=disk.raw seek=$4 oflag=seek_bytes conv=notrunc status=none",
    ]);
    let server = Daemon::start(nbdkit.current_dir(folder.path()));
    wait_until("nbdkit listens", || folder.file("pid").exists());
    server
}

pub(super) fn listening_on(address: SocketAddr, filter: &str) -> String {
    format!("-i {} -p {} {filter}", address.ip(), address.port())
}

/// Deletes the file that `message` tells the operator to delete.
pub(super) fn delete_as_advised(message: &str) {
    let (_, rest) = message.split_once("Restart the NBD server, then delete ").expect(message);
    fs::remove_file(rest.split([';', '\n']).next().unwrap()).unwrap();
}

fn start_on(host: &Host, folder: &Folder, address: SocketAddr) -> Daemon {
    start_server(host.command(foreign::find("nbdkit").unwrap()), folder, &listening_on(address, ONE_CLIENT))
}

/// Two nodes. The holder of the reservation has sent a write of ones, which waits in the NBD server.
pub(super) struct Cluster<'a> {
    folder: &'a Folder,
    pub(super) holder: Peer,
    pub(super) other: Probe,
}

impl<'a> Cluster<'a> {
    fn start(folder: &'a Folder, server: SocketAddr) -> Self {
        Self::on(folder, &format!("nbd://{server}/"))
    }

    pub(super) fn on(folder: &'a Folder, url: &str) -> Self {
        folder.write("disk.raw", vec![0; MIB]);
        folder.write("hold", "");
        let config = format!(
            "state = 'state'\n[limits]\ndrain_timeout = 1\nping_interval = 300\n[[portal]]\nlisten = '127.0.0.1:0'\n\
             [[target]]\nname = 'iqn.2026-11.org.example:t'\n[[target.lun]]\npath = '{url}'\n"
        );
        let target = Target::configured(PROGRAMS, &folder.write("lab.toml", config), &[]);
        let (mut holder, mut other) = (login(&target, 2), Probe::log_in(PROGRAMS, target, 1));
        reserve_out(&mut holder, REGISTER, 0, 1);
        reserve_out(&mut holder, RESERVE, 1, 0);
        reserve_out(&mut other.peer, REGISTER, 0, 2);
        send_write(&mut holder, 0, &[1; 4096]);
        wait_until("the server has the write", || folder.file("received").exists());
        Self { folder, holder, other }
    }

    /// Whether PREEMPT AND ABORT of the holder succeeds.
    fn fence(&mut self) -> bool {
        try_reserve_out(&mut self.other.peer, PREEMPT_AND_ABORT, 2, 1).status == 0
    }

    fn has_landed(&self) -> bool {
        fs::read(self.folder.file("disk.raw")).unwrap()[0] == 1
    }

    fn release_write(&self) {
        fs::remove_file(self.folder.file("hold")).unwrap();
    }

    /// Fences the holder, reopens the LUN, and checks that it has `byte` and can be written.
    fn recover(mut self, byte: u8) {
        assert!((0..30).any(|_| self.fence()));
        assert_eq!(self.has_landed(), byte == 1);
        self.other.reopen(0, &[]);
        assert_eq!(self.other.read(0), Ok(byte));
        assert_eq!((self.other.write(0, 2), self.other.flush(0), self.other.read(0)), (None, None, Ok(2)));
        drop(self.holder);
        self.other.stop();
    }
}

/// Runs `test` after the connection has been closed under the write, by a relay in front of the server. Its
/// second argument restarts the server.
fn after_close(filter: &str, test: impl FnOnce(Cluster<'_>, &mut dyn FnMut())) {
    if !foreign::available(&["nbdkit"]) {
        return;
    }
    let (folder, address) = (Folder::new(), own_address());
    let start = || start_server(foreign::command("nbdkit"), &folder, &listening_on(address, filter));
    let mut server = start();
    let relay = CutRelay::to(address);
    let cluster = Cluster::start(&folder, relay.portal());
    relay.cut();
    relay.heal();
    test(cluster, &mut || {
        server.kill();
        server = start();
    });
}

#[test]
#[ignore = "system tier"]
fn fence_fails_until_write_of_closed_connection_has_landed() {
    after_close(ONE_CLIENT, |mut cluster, _| {
        cluster.other.await_health(0, "failed", WAITING);
        assert_eq!(sense(&cluster.other.peer.read_blocks(0, 64, 1, 512)), READ_ERROR);
        assert!(!cluster.fence() && !cluster.has_landed());
        cluster.release_write();
        cluster.recover(1);
    });
}

#[test]
#[ignore = "system tier"]
fn fence_fails_until_server_with_several_clients_is_restarted() {
    after_close("", |mut cluster, restart| {
        cluster.other.await_health(0, "failed", WAITING);
        assert!((0..3).all(|_| !cluster.fence()));
        restart();
        delete_as_advised(cluster.other.health(0)["reason"].as_str().unwrap());
        cluster.release_write();
        cluster.recover(0);
    });
}

/// Disables the wait, by deleting the record although the server was not restarted.
#[test]
#[ignore = "system tier"]
fn negative_control_write_of_closed_connection_lands_after_fence_without_record() {
    after_close("", |mut cluster, _| {
        cluster.other.await_health(0, "failed", WAITING);
        delete_as_advised(cluster.other.health(0)["reason"].as_str().unwrap());
        assert!((0..30).any(|_| cluster.fence()) && !cluster.has_landed());
        cluster.release_write();
        wait_until("the write lands", || cluster.has_landed());
        cluster.other.target.kill();
    });
}

#[test]
#[ignore = "system tier"]
fn lun_is_reopened_after_its_host_has_lost_power() {
    let Some(network) = foreign::available(&["nbdkit"]).then(Network::enter).flatten() else { return };
    let (folder, before, after) = (Folder::new(), network.host(1), network.host(2));
    let address = SocketAddr::from((before.address(Side::Storage), 10809));
    let mut server = start_on(&before, &folder, address);
    let cluster = Cluster::start(&folder, address);
    // The acknowledgement of the write may be delayed. Once it has arrived, only keepalive sends anything.
    wait_until("the write is acknowledged", || {
        let sockets = fs::read_to_string("/proc/thread-self/net/tcp").unwrap();
        sockets.contains(&format!(":{:04X} 01 00000000:", address.port()))
    });
    before.cut(Side::Storage);
    server.kill();
    cluster.release_write();

    // The second host stands for the first after its restart: it has the address, and knows no connection.
    let ip = foreign::find("ip").unwrap();
    let add = ["address", "add", &format!("{}/24", address.ip()), "dev", "storage"];
    run(after.command(&ip).args(add), TIMEOUT).expect_success();
    run(Command::new(ip).args(["neighbour", "flush", "all"]), TIMEOUT).expect_success();
    cluster.other.await_health(0, "failed", "reset by peer");
    let _server = start_on(&after, &folder, address);
    cluster.recover(0);
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long tier"]
    fn fence_fails_until_write_on_cut_off_host_has_landed() {
        let Some(network) = foreign::available(&["nbdkit"]).then(Network::enter).flatten() else { return };
        let (folder, host) = (Folder::new(), network.host(1));
        let address = SocketAddr::from((host.address(Side::Storage), 10809));
        let _server = start_on(&host, &folder, address);
        let mut cluster = Cluster::start(&folder, address);
        host.cut(Side::Storage);
        std::thread::sleep(Duration::from_secs(40));
        cluster.other.await_health(0, "failed", WAITING);
        assert!(!cluster.fence());
        host.heal(Side::Storage);
        assert!((0..5).all(|_| !cluster.fence()) && !cluster.has_landed());
        cluster.release_write();
        cluster.recover(1);
    }
}
