//! The block device interface of a LUN across network outages and target restarts.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use lunkeep_common::claim_format::ClaimSupport;
use lunkeep_common::login::{DigestPolicy, Offer};
use lunkeep_common::pdu::InitiatorHeader;
use lunkeep_common::pdu::task_management::TaskManagementFunction;
use lunkeep_common::scsi::Lun as LunNumber;
use lunkeep_initiator::block::{BlockDevice, Cause, Event, Io, Lun, LunConfig, Outcome};
use lunkeep_initiator::iscsi::commands::{Operation as _, TestUnitReady};
use lunkeep_initiator::iscsi::engine::{Config, Initiator};
use lunkeep_initiator::iscsi::session::Timing;
use lunkeep_tests::faulty_relay::{Faults, FaultyRelay, Without};
use lunkeep_tests::liar::{Liar, Lie};
use lunkeep_tests::load::{Load, event, verify};
use lunkeep_tests::programs;
use lunkeep_tests::random::{Random, seed};
use lunkeep_tests::relay::{Passed, Relay};
use lunkeep_tests::report::{long_tier, test_name};
use lunkeep_tests::target::Target;
use lunkeep_tests::valve_relay::{Valve, ValveRelay};
use rustix::process::Signal;
use tokio::runtime::Runtime;

use super::fixture::{RemoteDisk, SIZE, Served, TargetMode, with_each_target};
use super::lun::{config, write};

/// Timeout for expected events.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Starts a verified workload on the whole LUN.
fn load(lun: &Lun, seed: u64, restarts: bool) -> Load {
    Load::start(&device(lun), SIZE, seed, restarts)
}

fn device(lun: &Lun) -> Arc<dyn BlockDevice> {
    Arc::new(lun.clone())
}

fn config_via(remote: &RemoteDisk, portal: std::net::SocketAddr) -> LunConfig {
    let mut config = config(remote);
    config.portals = vec![portal.to_string().parse().unwrap()];
    config.engine.timing = Timing::tight();
    // These tests end many sessions in quick succession, so disable duplicate-identity detection.
    config.reconnect.short_sessions_max = 0;
    config
}

#[test]
#[ignore = "system tier"]
fn load_survives_disconnects_and_stalls() {
    let runtime = Runtime::new().unwrap();
    with_each_target(TargetMode::NoAuth, |remote| {
        runtime.block_on(async {
            let seed = seed(&test_name());
            let mut random = Random::new(seed);
            let relay = ValveRelay::to(remote.portal);
            let lun = Lun::open(config_via(remote, relay.portal())).await.unwrap();
            let mut events = lun.events();
            // tgt reports a possible restart (29h/00h) on every new session, so a flush after a reconnect
            // fails.
            let restarts = matches!(remote.served, Served::Tgt(_));
            let load = load(&lun, seed, restarts);
            for _ in 0..if long_tier() { 40 } else { 3 } {
                load.progress(40).await;
                let valve = if random.one_in(2) { Valve::Silent } else { Valve::Closed };
                relay.set(valve);
                event(&mut events, |event| matches!(event, Event::PathLost { .. })).await;
                relay.set(Valve::Open);
                event(&mut events, |event| matches!(event, Event::PathUp { .. })).await;
            }
            load.progress(40).await;
            let expected = load.end().await;
            verify(&lun, &expected).await;
            lun.close().await;
            assert!(relay.connections() > 3, "{} connections", relay.connections());
        });
    });
}

#[test]
#[ignore = "system tier"] // Too slow for the default tier; CI runs it.
fn load_survives_corrupted_pdus() {
    let runtime = Runtime::new().unwrap();
    for level in 0..=2 {
        let remote = RemoteDisk::ours(TargetMode::Recovery);
        runtime.block_on(async {
            let seed = seed(&test_name()) + u64::from(level);
            let faults = Faults { damage: 600, loss: 0, header: 800, cut: 500 };
            let relay = FaultyRelay::to(remote.portal, faults, Without::Nothing, seed);
            let open = || {
                let mut config = config_via(&remote, relay.portal());
                let digests = DigestPolicy::Require;
                let offer = Offer { header_digest: digests, data_digest: digests, ..Offer::initiator() };
                config.engine.offer = offer.validate().unwrap();
                config.engine = config.engine.with_recovery(1, level).unwrap();
                Lun::open(config)
            };
            // Retry, because the relay may also break the first login, which `Lun::open` does not repeat.
            let mut opened = open().await;
            for _ in 0..3 {
                if opened.is_err() {
                    opened = open().await;
                }
            }
            let lun = opened.unwrap();
            let load = load(&lun, seed, false);
            if long_tier() {
                load.lasts(Duration::from_secs(120)).await;
            } else {
                load.progress(600).await;
            }
            let done = load.done();
            let expected = load.end().await;
            relay.calm();
            verify(&lun, &expected).await;
            lun.close().await;
            let counts = relay.counts();
            let hits =
                [&counts.damaged, &counts.headers, &counts.cuts].map(|count| count.load(Ordering::SeqCst));
            println!("level {level}: {done} requests, {hits:?} damaged data segments, headers, cuts");
            assert!(hits.iter().sum::<u64>() > 0, "the relay injected no faults: {hits:?}");
        });
    }
}

#[test]
fn load_survives_target_kills() {
    run_load_across_restarts(true, |target| target.daemon().kill());
}

/// Stops and restarts the target cleanly, as an upgrade does. No flush may fail.
#[test]
fn load_survives_clean_restarts() {
    run_load_across_restarts(false, |target| {
        target.daemon().signal(Signal::TERM);
        let status = target.daemon().wait(TIMEOUT);
        assert_eq!(status.and_then(|status| status.code()), Some(0), "{}", target.log());
    });
}

/// Stops the target with `end`, and starts a new one behind the relay.
fn restart(remote: &mut RemoteDisk, end: impl Fn(&mut Target), relay: &ValveRelay) {
    let disk = remote.disk().to_str().unwrap().to_owned();
    let Served::Ours(old) = &mut remote.served else { unreachable!("the target is not Lunkeep") };
    end(old);
    let new = Target::serve(programs!(), ["--disk", &disk]);
    relay.lead_to(new.portal());
    let old = std::mem::replace(&mut remote.served, Served::Ours(new));
    let Served::Ours(old) = old else { unreachable!("the target is not Lunkeep") };
    old.kill();
}

/// Runs a workload while the target is repeatedly stopped with `end` and restarted. If `loses` is set,
/// flushes may report lost writes.
fn run_load_across_restarts(loses: bool, end: impl Fn(&mut Target)) {
    let runtime = Runtime::new().unwrap();
    let mut remote = RemoteDisk::ours(TargetMode::NoAuth);
    runtime.block_on(async {
        let seed = seed(&test_name());
        let relay = ValveRelay::to(remote.portal);
        let lun = Lun::open(config_via(&remote, relay.portal())).await.unwrap();
        let mut events = lun.events();
        let load = load(&lun, seed, loses);
        for _ in 0..if long_tier() { 20 } else { 2 } {
            load.progress(40).await;
            restart(&mut remote, &end, &relay);
            event(&mut events, |event| matches!(event, Event::PathUp { .. })).await;
        }
        load.progress(40).await;
        let expected = load.end().await;
        verify(&lun, &expected).await;
        lun.close().await;
    });
}

#[test]
fn flush_reports_cache_loss_even_if_first_reconnect_fails() {
    let runtime = Runtime::new().unwrap();
    let mut remote = RemoteDisk::ours(TargetMode::NoAuth);
    runtime.block_on(async {
        let valve = Arc::new(ValveRelay::to(remote.portal));
        let (armed, cut) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicBool::new(false)));
        let (mut told, network, waits, done) = (false, valve.clone(), armed.clone(), cut.clone());
        // Disconnect at the response that follows the power-on unit attention.
        let cuts = move |response: &mut Lie| {
            if std::mem::take(&mut told) {
                network.set(Valve::Closed);
                done.store(true, Ordering::SeqCst);
            }
            told = response.code() == Some((0x29, 0)) && waits.swap(false, Ordering::SeqCst);
        };
        let liar = Liar::to(valve.portal(), Box::new(|_| {}), Box::new(cuts));
        let lun = Lun::open(config_via(&remote, liar.portal())).await.unwrap();
        let mut events = lun.events();
        lun.submit(write(0, vec![1; 512])).await.unwrap();
        armed.store(true, Ordering::SeqCst);
        let image = remote.disk().to_str().unwrap().to_owned();
        let replace = |target: &mut Target| {
            target.daemon().kill();
            super::restarts::replace(&image);
        };
        restart(&mut remote, replace, &valve);
        let is_cut = async {
            while !cut.load(Ordering::SeqCst) {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        tokio::time::timeout(TIMEOUT, is_cut).await.expect("the initiator did not log in again");
        valve.set(Valve::Open);
        event(&mut events, |event| matches!(event, Event::PathUp { .. })).await;
        let error = lun.submit(Io::Flush).await.unwrap_err();
        assert!(matches!(error.cause, Cause::CacheLost), "{error}");
        lun.submit(Io::Flush).await.unwrap();
        lun.close().await;
    });
}

#[test]
fn flush_fails_if_concurrent_command_gets_power_on_attention() {
    let runtime = Runtime::new().unwrap();
    let remote = RemoteDisk::ours(TargetMode::NoAuth);
    runtime.block_on(async {
        let valve = Arc::new(ValveRelay::to(remote.portal));
        let (armed, flushed) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicBool::new(false)));
        let (waits, is_flushed, gate) = (armed.clone(), flushed.clone(), valve.clone());
        let detect_flush = move |request: &mut Lie| {
            if request.cdb.is_some_and(|cdb| matches!(cdb[0], 0x35 | 0x91)) {
                flushed.store(true, Ordering::SeqCst);
            }
        };
        // Answer the initiator's TEST UNIT READY with a power-on unit attention while a flush is in flight.
        // The relay delays both responses and delivers them together.
        let inject_attention = move |response: &mut Lie| {
            if response.cdb.is_some_and(|cdb| cdb[..3] == [0x12, 1, ClaimSupport::PAGE]) {
                // Zero the write cache identifier in this vendor VPD page. If the initiator saw it unchanged,
                // it would conclude that no writes were lost.
                response.data.iter_mut().skip(4).for_each(|byte| *byte = 0);
            }
            let asked = response.status().is_some() && response.cdb.is_some_and(|cdb| cdb[0] == 0);
            if asked && waits.swap(false, Ordering::SeqCst) {
                let since = Instant::now();
                while !is_flushed.load(Ordering::SeqCst) && since.elapsed() < TIMEOUT {
                    std::thread::sleep(Duration::from_millis(1));
                }
                gate.set(Valve::Silent);
                let gate = gate.clone();
                std::thread::spawn(move || {
                    std::thread::sleep(Duration::from_millis(200));
                    gate.set(Valve::Open);
                });
                response.set_status(2);
                response.data = vec![0, 18, 0x70, 0, 6, 0, 0, 0, 0, 10, 0, 0, 0, 0, 0x29, 0, 0, 0, 0, 0];
            }
        };
        let liar = Liar::to(remote.portal, Box::new(detect_flush), Box::new(inject_attention));
        valve.lead_to(liar.portal());
        let lun = Lun::open(config_via(&remote, valve.portal())).await.unwrap();
        lun.submit(write(0, vec![1; 512])).await.unwrap();
        armed.store(true, Ordering::SeqCst);
        // Flush once the relay holds that response. A flush that is answered before it rightly succeeds.
        let flush = async {
            while armed.load(Ordering::SeqCst) {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            lun.submit(Io::Flush).await
        };
        let ((), flush) = tokio::join!(lun.refresh(), tokio::time::timeout(TIMEOUT, flush));
        let error = flush.expect("TEST UNIT READY or the flush was not answered").unwrap_err();
        assert!(matches!(error.cause, Cause::CacheLost), "{error}");
        lun.close().await;
    });
}

#[test]
fn read_fails_immediately_after_medium_is_ejected() {
    let runtime = Runtime::new().unwrap();
    let remote = RemoteDisk::ours(TargetMode::NoAuth);
    let disk = |name| format!("{},size=1M", remote.folder.name(name));
    ctl(&remote, &["lun", "add", "--number", "1", &format!("{},removable", disk("medium.raw"))]);
    runtime.block_on(async {
        let lun = Lun::open(LunConfig { lun: LunNumber::from_number(1).unwrap(), ..config(&remote) })
            .await
            .unwrap();
        ctl(&remote, &["lun", "add", "--number", "2", &disk("other.raw")]);
        ctl(&remote, &["lun", "eject", "1"]);
        let asked = async {
            let read = lun.submit(Io::Read { offset: 0, len: 512 }).await.unwrap_err();
            (read, lun.run(&TestUnitReady).await)
        };
        let (read, ready) =
            tokio::time::timeout(TIMEOUT / 4, asked).await.expect("commands hung without a medium");
        assert!(matches!(read.cause, Cause::Device { .. }), "{read}");
        assert!(ready.is_err());
        lun.close().await;
    });
}

/// Runs `lunkeep-target ctl` against the target.
fn ctl(remote: &RemoteDisk, arguments: &[&str]) {
    let Served::Ours(target) = &remote.served else { unreachable!("the target is not Lunkeep") };
    programs!().ctl(target, arguments);
}

#[test]
fn writes_fail_after_another_disk_takes_the_lun_number() {
    let runtime = Runtime::new().unwrap();
    let remote = RemoteDisk::ours(TargetMode::NoAuth);
    let other = remote.disk().with_file_name("other.raw");
    runtime.block_on(async {
        let lun = Lun::open(config(&remote)).await.unwrap();
        let mut events = lun.events();
        lun.submit(write(0, vec![1; 512])).await.unwrap();
        ctl(&remote, &["lun", "remove", "0", "--force"]);
        ctl(&remote, &["lun", "add", "--force", "--number", "0", &format!("{},size=1M", other.display())]);
        let error = lun.submit(write(0, vec![2; 512])).await.unwrap_err();
        assert!(error.to_string().contains("no I/O is sent"), "{error}");
        event(&mut events, |event| matches!(event, Event::Dead { .. })).await;
        assert!(lun.execute("a command", TestUnitReady.request().unwrap()).await.is_err());
        lun.close().await;
    });
    assert!(std::fs::read(other).unwrap().iter().all(|byte| *byte == 0));
}

#[test]
fn command_times_out_while_lun_identity_cannot_be_checked() {
    let runtime = Runtime::new().unwrap();
    let remote = RemoteDisk::ours(TargetMode::NoAuth);
    runtime.block_on(async {
        let (busy, refused) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicBool::new(false)));
        let (is_busy, was_refused) = (busy.clone(), refused.clone());
        // Answer TEST UNIT READY with BUSY, because the initiator's LUN identity check starts with that
        // command.
        let refuses = move |response: &mut Lie| {
            let asked = response.status().is_some() && response.cdb.is_some_and(|cdb| cdb[0] == 0);
            if asked && is_busy.load(Ordering::SeqCst) {
                response.set_status(8);
                was_refused.store(true, Ordering::SeqCst);
            }
        };
        let liar = Liar::to(remote.portal, Box::new(|_| {}), Box::new(refuses));
        let mut config = config_via(&remote, liar.portal());
        config.engine.timing.command = Duration::from_secs(2);
        let lun = Lun::open(config).await.unwrap();
        busy.store(true, Ordering::SeqCst);
        // After REPORTED LUNS DATA HAS CHANGED the initiator must identify the LUN again.
        ctl(
            &remote,
            &["lun", "add", "--number", "1", &format!("{},size=1M", remote.folder.name("other.raw"))],
        );
        let read = lun.submit(Io::Read { offset: 0, len: 512 });
        let is_refused = async {
            while !refused.load(Ordering::SeqCst) {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        tokio::time::timeout(TIMEOUT, is_refused)
            .await
            .expect("the initiator did not recheck the LUN's identity");
        let answer = tokio::time::timeout(TIMEOUT / 4, lun.run(&TestUnitReady)).await;
        let error = answer.expect("the command hung instead of timing out").unwrap_err();
        assert!(error.to_string().contains("identify the LUN"), "{error}");
        busy.store(false, Ordering::SeqCst);
        read.await.unwrap();
        lun.close().await;
    });
}

#[test]
fn flush_reports_lost_writes_after_image_is_reset_to_snapshot() {
    let runtime = Runtime::new().unwrap();
    let remote = RemoteDisk::ours(TargetMode::NoAuth);
    ctl(&remote, &["lun", "add", "--number", "1", &format!("{},size=8M", remote.folder.name("disk.vhdx"))]);
    ctl(&remote, &["lun", "snapshot", "1"]);
    runtime.block_on(async {
        let lun = Lun::open(LunConfig { lun: LunNumber::from_number(1).unwrap(), ..config(&remote) })
            .await
            .unwrap();
        lun.submit(write(0, vec![1; 512])).await.unwrap();
        // Each of these three commands raises a unit attention. The initiator must notice the last, for
        // `lun reset`, although two others precede it.
        ctl(
            &remote,
            &["lun", "add", "--number", "2", &format!("{},size=1M", remote.folder.name("other.raw"))],
        );
        ctl(&remote, &["lun", "grow", "1", "16M"]);
        ctl(&remote, &["lun", "reset", "1", "--force"]);
        let error = lun.submit(Io::Flush).await.unwrap_err();
        assert!(matches!(error.cause, Cause::CacheLost), "{error}");
        lun.submit(Io::Flush).await.unwrap();
        lun.close().await;
    });
}

#[test]
fn requests_time_out_during_network_outage() {
    let runtime = Runtime::new().unwrap();
    let remote = RemoteDisk::ours(TargetMode::NoAuth);
    runtime.block_on(async {
        let relay = ValveRelay::to(remote.portal);
        let mut config = config_via(&remote, relay.portal());
        config.limits.path = Duration::from_secs(2);
        let lun = Lun::open(config).await.unwrap();
        let mut events = lun.events();
        relay.set(Valve::Silent);
        let under_way = lun.submit(write(0, vec![1; 512]));
        event(&mut events, |event| matches!(event, Event::PathLost { .. })).await;
        let error = tokio::time::timeout(TIMEOUT, under_way).await.unwrap().unwrap_err();
        assert!(matches!(error.cause, Cause::Lost(_)), "{error}");
        assert_eq!(error.outcome, Outcome::Unknown, "wrong outcome for a sent write: {error}");
        let error = lun.submit(write(0, vec![2; 512])).await.unwrap_err();
        assert_eq!(error.outcome, Outcome::NotDone, "wrong outcome for an unsent write: {error}");
        relay.set(Valve::Open);
        event(&mut events, |event| matches!(event, Event::PathUp { .. })).await;
        lun.submit(write(0, vec![3; 512])).await.unwrap();
        assert_eq!(lun.submit(Io::Read { offset: 0, len: 512 }).await.unwrap(), Bytes::from(vec![3; 512]));
        lun.close().await;
    });
}

#[test]
fn dropping_request_future_sends_abort_task() {
    let runtime = Runtime::new().unwrap();
    let remote = RemoteDisk::ours(TargetMode::NoAuth);
    runtime.block_on(async {
        let valve = ValveRelay::to(remote.portal);
        let notes = Relay::to(valve.portal());
        let mut config = config_via(&remote, notes.portal());
        config.engine.timing = Timing::default();
        let lun = Lun::open(config).await.unwrap();
        // Hold back the response until the request has been dropped.
        valve.set(Valve::Silent);
        let dropped = lun.submit(write(0, vec![1; 512]));
        let sent = |wanted: fn(&InitiatorHeader) -> bool| {
            notes.passed().iter().any(|passed| matches!(passed, Passed::Request(header) if wanted(header)))
        };
        let until = async |wanted: fn(&InitiatorHeader) -> bool| {
            let seen = async {
                while !sent(wanted) {
                    tokio::time::sleep(Duration::from_millis(1)).await;
                }
            };
            tokio::time::timeout(TIMEOUT, seen).await.expect("the expected PDU was not sent");
        };
        until(|header| matches!(header, InitiatorHeader::ScsiCommand(command) if command.cdb[0] == 0x8a))
            .await;
        drop(dropped);
        let newer = lun.submit(write(0, vec![2; 512]));
        until(|header| {
            matches!(header, InitiatorHeader::TaskManagementRequest(request)
                if request.function == TaskManagementFunction::AbortTask)
        })
        .await;
        valve.set(Valve::Open);
        newer.await.unwrap();
        assert_eq!(lun.submit(Io::Read { offset: 0, len: 512 }).await.unwrap(), Bytes::from(vec![2; 512]));
        lun.close().await;
    });
}

#[test]
fn lun_fails_if_another_initiator_uses_same_name_and_isid() {
    let runtime = Runtime::new().unwrap();
    let remote = RemoteDisk::ours(TargetMode::NoAuth);
    runtime.block_on(async {
        let config = config(&remote);
        let other = Initiator::new(Config::new(config.engine.identity.clone()).unwrap());
        let lun = Lun::open(config).await.unwrap();
        let mut events = lun.events();
        let (portal, target) = (remote.address(), remote.target_name());
        let duplicate_logins = tokio::spawn(async move {
            loop {
                let Ok(session) = other.login(&portal, &target).await else { continue };
                // Wait until `lun` logs in with the same name and ISID, which ends this session. Then log in
                // again.
                session.ended().await;
            }
        });
        let dead = event(&mut events, |event| matches!(event, Event::Dead { .. })).await;
        assert!(format!("{dead:?}").contains("another machine"), "{dead:?}");
        let error = lun.submit(Io::Flush).await.unwrap_err();
        assert!(error.to_string().contains("another machine"), "{error}");
        duplicate_logins.abort();
        lun.close().await;
    });
}
