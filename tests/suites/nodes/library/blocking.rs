//! The blocking API, and the asynchronous one without a working runtime.

use std::os::unix::fs::FileExt as _;
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use lunkeep_initiator::blocking::{Claim, Disk, Standby, Stop};
use lunkeep_initiator::{Error, ErrorKind};
use lunkeep_tests::process::{TIMEOUT, wait_until};
use tokio::runtime::Builder;

use crate::library::Lab;

const SHORT: Duration = Duration::from_millis(100);

#[test]
fn heartbeats_go_on_while_the_program_does_nothing_or_only_fails() {
    let lab = Lab::start();
    let claim = Standby::open(lab.node(1)).unwrap().wait().unwrap();
    for is_calling in [false, true] {
        claim.write_all_at(b"a", 0).unwrap();
        for _ in 0..3 {
            let lease = claim.lease();
            let start = std::time::Instant::now();
            while claim.lease() <= lease {
                assert!(start.elapsed() < TIMEOUT, "no heartbeat");
                if is_calling {
                    claim.write_zeroes(u64::MAX, 1).unwrap_err();
                } else {
                    thread::sleep(Duration::from_millis(10));
                }
            }
        }
    }
}

#[test]
fn dropping_the_last_handle_logs_out() {
    let lab = Lab::start();
    let claim = Claim::acquire(lab.node(1)).unwrap();
    let disk = claim.disks()[0].clone();
    drop(claim);
    disk.write_all_at(b"a", 0).unwrap();
    assert_eq!(lab.target.server().sessions().len(), 1);
    drop(disk);
    wait_until("the session has ended", || lab.target.server().sessions().is_empty());
}

#[tokio::test]
async fn blocking_calls_work_within_a_runtime() {
    let lab = Lab::start();
    let disk = Disk::open(lab.node(1)).unwrap();
    disk.write_all_at(b"task", 1).unwrap();
    let read = tokio::task::spawn_blocking(move || {
        let mut data = [0; 4];
        disk.read_exact_at(&mut data, 1).map(|()| data)
    });
    assert_eq!(&read.await.unwrap().unwrap(), b"task");
}

#[test]
fn asynchronous_call_without_a_runtime_says_so() {
    let lab = Lab::start();
    let options = lab.node(1);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let standby = runtime.block_on(options.standby()).unwrap();
    let claim = runtime.block_on(lab.node(2).acquire()).unwrap();
    for result in [
        pollster::block_on(options.open()).map(drop),
        pollster::block_on(options.acquire()).map(drop),
        pollster::block_on(options.succeed()).map(drop),
        pollster::block_on(options.discover()).map(drop),
        pollster::block_on(options.session()).map(drop),
        pollster::block_on(standby.wait()).map(drop),
        pollster::block_on(claim.peers()).map(drop),
        pollster::block_on(claim.park()),
    ] {
        let error = result.unwrap_err();
        assert!(error.kind() == ErrorKind::Local && error.to_string().contains("runtime"), "{error:?}");
    }
}

#[test]
fn status_stops_saying_owned_while_the_runtime_is_idle_or_gone() {
    for drops_runtime in [false, true] {
        let lab = Lab::start();
        let runtime = Builder::new_current_thread().enable_all().build().unwrap();
        let claim = runtime.block_on(lab.node(1).heartbeat(true).acquire()).unwrap();
        let _idle = (!drops_runtime).then_some(runtime);
        wait_until("the status follows the lease", || {
            let status = claim.status().borrow().clone();
            !status.owned && !status.leased
        });
    }
}

/// A copy of the status stands for a receiver that no thread has updated yet, as after SIGSTOP.
#[test]
fn status_that_nobody_updates_still_knows_when_its_lease_ends() {
    let lab = Lab::start();
    let claim = Standby::open(lab.node(1)).unwrap().wait().unwrap();
    let mut status = claim.status().borrow().clone();
    wait_until("the node owns the disk", || {
        status = claim.status().borrow().clone();
        status.is_owned_now()
    });
    wait_until("that lease has ended", || !status.is_owned_now());
}

#[test]
fn daemon_stands_by_again_after_a_fence_and_finishes_its_work_at_shutdown() {
    let lab = Lab::start();
    let stop = Stop::new();
    let (started, starts) = mpsc::channel();
    let standby = Standby::open(lab.node(1)).unwrap();
    let daemon_stop = stop.clone();
    let daemon = thread::spawn(move || {
        standby.run(&daemon_stop, move |claim| {
            started.send(claim.epoch()).unwrap();
            while !claim.wait_for_stop(TIMEOUT) {}
            claim.write_all_at(&claim.epoch().to_le_bytes(), 0)
        })
    });
    assert_eq!(starts.recv_timeout(TIMEOUT), Ok(1));
    let owner = Claim::acquire(lab.node(2)).unwrap_err().owner().unwrap();
    Claim::take_over(lab.node(2), owner).unwrap().park().unwrap();
    assert_eq!(starts.recv_timeout(TIMEOUT), Ok(3));
    stop.request();
    daemon.join().unwrap().unwrap();

    let mut last_word = [0; 4];
    Claim::acquire(lab.node(2)).unwrap().read_exact_at(&mut last_word, 0).unwrap();
    assert_eq!(u32::from_le_bytes(last_word), 3);
}

#[test]
fn service_that_hangs_is_replaced_and_does_not_hold_up_the_daemon() {
    for (hangs_at_shutdown, kind) in [(false, ErrorKind::ClaimLost), (true, ErrorKind::TimedOut)] {
        let lab = Lab::start();
        let stop = Stop::new();
        let service_stop = stop.clone();
        let (_lock, deadlock) = mpsc::channel::<()>();
        let standby = Standby::open(lab.node(1).stop_timeout(SHORT)).unwrap();
        let result = standby.run(&stop, move |claim| {
            if hangs_at_shutdown {
                service_stop.request();
            } else {
                claim.report_healthy(SHORT);
            }
            deadlock.recv().unwrap_err();
            Ok(())
        });
        assert_eq!(result.map_err(|error: Error| error.kind()), Err(kind));
        assert_eq!(Standby::open(lab.node(2)).unwrap().wait().unwrap().epoch(), 2);
    }
}

#[test]
fn daemon_stands_by_again_when_its_write_outlasts_an_outage() {
    let mut lab = Lab::start();
    let (report, reports) = mpsc::channel();
    let standby = Standby::open(lab.node(1).path_timeout(10 * SHORT)).unwrap();
    let stop = Stop::new();
    let daemon_stop = stop.clone();
    let daemon = thread::spawn(move || {
        standby.run(&daemon_stop, move |claim| {
            report.send("started").unwrap();
            let mut written = Ok(());
            while written.is_ok() && !claim.is_stopping() {
                written = claim.write_durable_at(&[1; 512], 0);
            }
            report.send("ended").unwrap();
            written
        })
    });
    assert_eq!(reports.recv_timeout(TIMEOUT), Ok("started"));
    for _ in 0..2 {
        lab.target.stop().unwrap();
        assert_eq!(reports.recv_timeout(TIMEOUT), Ok("ended"));
        lab.target.restart().unwrap();
        assert_eq!(reports.recv_timeout(TIMEOUT), Ok("started"));
    }
    stop.request();
    daemon.join().unwrap().unwrap();
}

#[test]
fn crash_test_can_cut_the_power_many_times_in_a_row() {
    let lab = Lab::start();
    let disk = Disk::open(lab.node(1)).unwrap();
    for round in 0..20 {
        lab.target.cut_power().unwrap();
        disk.write_durable_at(&[round; 512], 0).unwrap();
    }
}
