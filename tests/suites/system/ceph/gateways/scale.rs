//! Gateways with many LUNs: what each LUN costs, and a takeover of all at once.

use std::fmt::Write as _;
use std::time::Instant;

use bytes::Bytes;
use lunkeep_common::name::Isid;
use lunkeep_common::scsi::Lun;
use lunkeep_initiator::iscsi::engine::{Config, Identity, Initiator, Session};
use lunkeep_tests::ceph::Pool;
use lunkeep_tests::report::table;
use lunkeep_tests::target::{Folder, Target};
use tokio::runtime::Runtime;

use super::group::{PROGRAMS, wait_for};
use super::operation::serve;

/// The names of the gateway's threads, which Linux cuts to 15 bytes.
fn thread_names(gateway: &mut Target) -> Vec<String> {
    let mut names = Vec::new();
    for task in std::fs::read_dir(format!("/proc/{}/task", gateway.daemon().id())).unwrap() {
        // A thread may have ended since the directory was read.
        if let Ok(name) = std::fs::read_to_string(task.unwrap().path().join("comm")) {
            names.push(name.trim_end().to_owned());
        }
    }
    names
}

#[test]
#[ignore = "system tier"] // It needs Ceph.
fn luns_share_the_network_threads_and_the_watchdog() {
    const LUNS: usize = 12;
    let Some(pool) = Pool::shared() else { return };
    let folder = Folder::new();
    let mut gateway = serve(&pool, &folder, "a", LUNS, "4M");
    let names = thread_names(&mut gateway);
    let count = |wanted| names.iter().filter(|name| *name == wanted).count();
    assert_eq!(count("msgr-worker-0"), 1, "{names:?}");
    assert!((1..LUNS).contains(&count("gateway-watchdo")), "{names:?}");
}

mod long {
    use super::*;

    const BLOCK_LEN: u32 = 512;

    fn log_in(runtime: &Runtime, gateway: &Target) -> Session {
        let name = "iqn.2026-11.org.example:host".parse().unwrap();
        let config = Config::new(Identity { name, isid: Isid([0x80, 0, 0, 0, 0, 1]) }).unwrap();
        let portal = gateway.portal().to_string().parse().unwrap();
        runtime.block_on(Initiator::new(config).login(&portal, &gateway.iqn().parse().unwrap())).unwrap()
    }

    fn block_of(lun: u16) -> Bytes {
        (lun + 1).to_be_bytes().repeat(BLOCK_LEN as usize / 2).into()
    }

    /// Fails gateway `a` while it owns all LUNs, and returns a line for the report.
    fn fail_over(pool: &Pool, luns: u16) -> String {
        let folder = Folder::new();
        let runtime = Runtime::new().unwrap();
        let mut a = serve(pool, &folder, "a", luns.into(), "4M");
        // A LUN stays on the only gateway through which an initiator uses it.
        let session = log_in(&runtime, &a);
        for number in 0..luns {
            let lun = session.lun(Lun::from_number(number).unwrap());
            runtime.block_on(lun.ready()).unwrap();
            runtime.block_on(lun.write(0, block_of(number), BLOCK_LEN)).unwrap();
        }
        let threads = thread_names(&mut a).len();
        let descriptors = std::fs::read_dir(format!("/proc/{}/fd", a.daemon().id())).unwrap().count();
        let memory = a.daemon().resident_memory() >> 20;
        println!("{luns} LUNs: {threads} threads, {descriptors} descriptors, {memory} MiB");

        let b = serve(pool, &folder, "b", luns.into(), "4M");
        let list = PROGRAMS.ctl(&b, &["gateway", "list"]);
        assert_eq!(list["gateways"][0]["luns"].as_array().unwrap().len(), usize::from(luns));
        let session = log_in(&runtime, &b);
        let killed_at = Instant::now();
        a.kill();
        for number in 0..luns {
            let lun = session.lun(Lun::from_number(number).unwrap());
            let read = || runtime.block_on(lun.read(0, 1, BLOCK_LEN)).ok();
            // The first command only collects a unit attention.
            let block = read().or_else(read).unwrap_or_else(|| wait_for("the LUN is served again", read));
            assert_eq!(block, block_of(number), "LUN {number}");
        }
        let seconds = killed_at.elapsed().as_secs_f64();
        format!("| {luns} | {threads} | {descriptors} | {memory} MiB | {seconds:.1} s |")
    }

    #[test]
    #[ignore = "long tier"] // It needs Ceph, and takes minutes.
    fn five_hundred_luns_fail_over() {
        let mut report = String::from("| LUNs | Threads | File descriptors | Memory | Takeover |\n");
        report += "|--:|--:|--:|--:|--:|\n";
        for luns in [10, 100, 500] {
            let Some(pool) = Pool::shared() else { return };
            writeln!(report, "{}", fail_over(&pool, luns)).unwrap();
        }
        table("gateway sizing", &report);
    }
}
