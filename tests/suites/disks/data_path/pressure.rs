//! A shortage of memory, threads or file descriptors may slow a healthy LUN down, but must never fail its
//! commands. Needs root and QEMU.

use std::fs;
use std::os::unix::fs::chown;
use std::os::unix::process::CommandExt as _;
use std::time::Duration;

use lunkeep_tests::mount::Mount;
use lunkeep_tests::wire::{opcode, rw10};
use lunkeep_tests::{foreign, process};

use super::*;

const GOOD: u8 = 0;

/// Number of LUNs that create the pressure. QEMU uses one more, LUN 0.
const OTHERS: u8 = 100;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Pressure {
    /// Writes throttled by a bandwidth limit queue up more data than the memory budget allows.
    Limit,
    /// All LUNs except LUN 0 hang with full queues.
    Hung,
    /// As `Hung`, but RLIMIT_NPROC allows fewer threads than there are LUNs.
    HungWithFewTasks,
    /// All LUNs except LUN 0 are under load, and the server has few file descriptors left.
    FewDescriptors,
}

fn serve(folder: &Folder, host: &Mount, pressure: Pressure) -> Target {
    // RLIMIT_NPROC counts all processes of a user, so run as a user that has no other processes.
    let user = 40_000 + std::process::id() % 20_000;
    let program = folder.file("lunkeep-target");
    fs::hard_link(PROGRAMS.target, &program)
        .or_else(|_| fs::copy(PROGRAMS.target, &program).map(drop))
        .unwrap();
    for path in [folder.path(), Path::new(host.path())] {
        chown(path, Some(user), Some(user)).unwrap();
    }
    let mut command = foreign::command("prlimit");
    command.arg(match pressure {
        Pressure::HungWithFewTasks => "--nproc=40",
        Pressure::FewDescriptors => "--nofile=300",
        Pressure::Limit | Pressure::Hung => "--core=0",
    });
    command.uid(user).gid(user).env("LUNKEEP_RUNTIME_DIR", "").env("TOKIO_WORKER_THREADS", "2").arg(program);
    command.args(["serve", "--json", "--listen", "127.0.0.1:0", "--memory-budget", "256M"]);
    let limit = if pressure == Pressure::Limit { ",bandwidth=400M" } else { "" };
    command.args([
        "--state",
        &folder.name("state"),
        "--disk",
        &format!("{},size=8M{limit}", folder.name("0.raw")),
    ]);
    for lun in 1..=OTHERS {
        command.args(["--disk", &format!("{},size=1M", host.name(&format!("{lun}.raw")))]);
    }
    Target::start(command)
}

/// Sends writes of 64 KiB to the other LUNs, as far as the window allows, and returns their number.
fn fill_window(peer: &mut Peer) -> u32 {
    let count = peer.open_slots();
    for lun in (1..=OTHERS).cycle().take(count as usize) {
        let write = peer.command_frame(lun, &rw10(0x2a, 0, 128), 0xa1, 64 << 10).data(vec![7; 64 << 10]);
        peer.send(&write);
    }
    count
}

fn qemu_sees_no_error(pressure: Pressure) {
    let folder = Folder::new();
    if !foreign::available(&["qemu-img", "prlimit"]) {
        return;
    }
    let Some(host) = Mount::ext4(&folder, &folder.name("device")) else { return };
    let target = serve(&folder, &host, pressure);
    let login = |isid| {
        let mut peer = Peer::login(target.portal(), &target.iqn(), isid);
        assert!((0..=OTHERS).all(|lun| peer.is_ready(lun)));
        peer
    };
    let mut peers: Vec<_> = (1..=4).map(login).collect();
    let frozen = matches!(pressure, Pressure::Hung | Pressure::HungWithFewTasks).then(|| host.freeze());
    let sent: Vec<_> = peers.iter_mut().map(fill_window).collect();

    let bench = |()| {
        let mut command = foreign::command("qemu-img");
        command.args([
            "bench",
            "-f",
            "raw",
            "-w",
            "-d",
            "128",
            "-s",
            "256k",
            "-c",
            "160",
            "--flush-interval=128",
        ]);
        process::run(command.arg(target.url(0)), Duration::from_secs(120))
    };
    std::thread::scope(|scope| {
        let clients = if pressure == Pressure::Limit { 6 } else { 2 };
        for client in (0..clients).map(|_| scope.spawn(|| bench(()))).collect::<Vec<_>>() {
            let outcome = client.join().unwrap();
            // Check that QEMU got no TASK SET FULL or BUSY status: it logs a retry for each.
            assert!(outcome.success() && !outcome.stderr.contains("retry"), "{outcome}");
        }
    });
    let mut late = Peer::login(target.portal(), &target.iqn(), 9);
    let key = [[0; 8], [1; 8], [0; 8]].concat();
    assert!(late.is_ready(0));
    assert_eq!(late.command_out(0, &[0x5f, 0, 0, 0, 0, 0, 0, 0, 24, 0], &key).status, GOOD, "REGISTER");
    PROGRAMS.ctl(&target, &["status"]);

    drop(frozen);
    for (peer, count) in peers.iter_mut().zip(sent) {
        (0..count).for_each(|_| assert_eq!(peer.expect(opcode::SCSI_RESPONSE).bhs[3], GOOD));
    }
    let advice = match pressure {
        Pressure::HungWithFewTasks => "the limit of 40 tasks can slow down I/O; raise it to 256",
        Pressure::FewDescriptors => "raise the limit of open files to 2048",
        Pressure::Limit | Pressure::Hung => "",
    };
    target.wait_for_log(advice);
    drop((peers, late));
    target.stop();
}

macro_rules! pressures {
    ($($name:ident: $pressure:ident),*) => {$(
        #[test]
        #[ignore = "system tier"]
        fn $name() {
            qemu_sees_no_error(Pressure::$pressure);
        }
    )*};
}

pressures!(limit: Limit, hung: Hung, hung_with_few_tasks: HungWithFewTasks, few_descriptors: FewDescriptors);

#[test]
fn startup_error_suggests_raising_open_file_limit() {
    let folder = Folder::new();
    let disks =
        (0..30).flat_map(|lun| ["--disk".into(), format!("{},size=1M", folder.name(&format!("{lun}.raw")))]);
    let mut command = foreign::command("prlimit");
    command.args(["--nofile=40", PROGRAMS.target, "serve", "--listen", "127.0.0.1:0"]).args(disks);
    let error = process::run(&mut command, TIMEOUT).expect_failure();
    assert!(error.contains("raise the limit of open files to 2048"), "{error}");
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long tier"]
    fn server_uses_fewer_threads_than_luns() {
        let folder = Folder::new();
        let Some(host) = Mount::tmpfs(&folder, "64M") else { return };
        let disks = (0..250)
            .flat_map(|lun| ["--disk".into(), format!("{},size=1M", host.name(&format!("{lun}.raw")))]);
        let mut target = Target::serve(PROGRAMS, disks);
        let mut peer = Peer::login(target.portal(), &target.iqn(), 1);
        assert!((0..250).all(|lun| peer.is_ready(lun)));
        for luns in [0..125, 125..250] {
            for cdb in [rw10(0x2a, 0, 8), rw10(0x35, 0, 0)] {
                let data = vec![1; if cdb[0] == 0x2a { 4096 } else { 0 }];
                for lun in luns.clone() {
                    let command = peer.command_frame(lun, &cdb, 0xa1, data.len().try_into().unwrap());
                    peer.send(&command.data(data.clone()));
                }
                luns.clone().for_each(|_| assert_eq!(peer.expect(opcode::SCSI_RESPONSE).bhs[3], GOOD));
            }
        }
        let threads = fs::read_dir(format!("/proc/{}/task", target.daemon().id())).unwrap().count();
        assert!(threads < 150, "{threads} threads");
        drop(peer);
        target.stop();
    }
}
