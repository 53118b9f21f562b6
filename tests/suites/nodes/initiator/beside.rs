//! Several LUNs that share one session.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use lunkeep_common::scsi::Lun as Number;
use lunkeep_initiator::block::{BlockDevice, Cause, Event, Io, Lun, LunConfig, OpenError, Reaction};
use lunkeep_initiator::iscsi::engine::Config;
use lunkeep_initiator::iscsi::engine::state::StateFolder;
use lunkeep_initiator::iscsi::session::Timing;
use lunkeep_tests::load::{Load, event, verify};
use lunkeep_tests::programs;
use lunkeep_tests::random::seed;
use lunkeep_tests::report::test_name;
use lunkeep_tests::target::{Folder, Target};
use lunkeep_tests::valve_relay::{Valve, ValveRelay};
use tokio::runtime::Runtime;

use super::lun::write;

/// Size of each disk in bytes.
const SIZE: u64 = 2 << 20;

/// Starts a target with `disks` LUNs.
fn serve(folder: &Folder, disks: u16) -> Target {
    let disk =
        |number| ["--disk".to_owned(), format!("{},size={SIZE}", folder.name(&format!("{number}.raw")))];
    Target::serve(programs!(), (0..disks).flat_map(disk))
}

fn number(number: u16) -> Number {
    Number::from_number(number).unwrap()
}

/// Builds the settings for opening LUN 0 at `portal`. Locks this node's initiator port (ISID) with index 0
/// until the LUN is closed.
fn config(folder: &Folder, target: &Target, portal: std::net::SocketAddr) -> LunConfig {
    let slot = StateFolder::open(&folder.file("state")).unwrap().take_slot(Some(0)).unwrap();
    let mut engine = Config::new(slot.identity().clone()).unwrap();
    engine.timing = Timing::tight();
    let portal = portal.to_string().parse().unwrap();
    let mut config = LunConfig::new(engine, portal, target.iqn().parse().unwrap(), number(0));
    config.slot = Some(slot);
    config
}

#[test]
fn removed_lun_does_not_block_others() {
    let runtime = Runtime::new().unwrap();
    let folder = Folder::new();
    let target = serve(&folder, 3);
    runtime.block_on(async {
        let relay = ValveRelay::to(target.portal());
        let mut config = config(&folder, &target, relay.portal());
        config.limits.path = Duration::from_secs(2);
        let first = Lun::open(config).await.unwrap();
        let (second, third) =
            (first.beside(number(1)).await.unwrap(), first.beside(number(2)).await.unwrap());
        third.submit(write(0, vec![3; 512])).await.unwrap();
        // Flush before removing the LUN. Once added again, it reports a power-on unit attention, so the
        // initiator would consider an unflushed write lost.
        third.submit(Io::Flush).await.unwrap();
        programs!().ctl(&target, &["lun", "remove", "2", "--force"]);
        let error = third.submit(Io::Flush).await.unwrap_err();
        assert!(matches!(error.cause, Cause::Device { .. }), "{error}");
        // Log in again while LUN 2 is missing. The other LUNs must still work.
        let (mut events, mut back) = (second.events(), third.events());
        first.renew();
        event(&mut events, |event| matches!(event, Event::PathUp { .. })).await;
        for lun in [&first, &second] {
            lun.submit(write(0, vec![1; 512])).await.unwrap();
        }
        let error = third.submit(Io::Read { offset: 0, len: 512 }).await.unwrap_err();
        assert!(matches!(error.cause, Cause::Lost(_)) && error.to_string().contains("LUN 2"), "{error}");
        let (iqn, disk) = (target.iqn(), folder.name("2.raw"));
        programs!().ctl(&target, &["lun", "add", "--target", &iqn, "--number", "2", &disk]);
        event(&mut back, |event| matches!(event, Event::PathUp { .. })).await;
        assert_eq!(third.submit(Io::Read { offset: 0, len: 512 }).await.unwrap(), Bytes::from(vec![3; 512]));
        // Closing `first`, which opened the shared session, must not end the session for the other LUNs.
        first.close().await;
        second.submit(Io::Flush).await.unwrap();
        drop((first, second));
        third.submit(Io::Flush).await.unwrap();
        third.close().await;
    });
    target.stop();
}

#[test]
fn invalid_requests_to_add_lun_to_session_are_refused() {
    let runtime = Runtime::new().unwrap();
    let folder = Folder::new();
    let target = serve(&folder, 2);
    runtime.block_on(async {
        let lun = Lun::open(config(&folder, &target, target.portal())).await.unwrap();
        let error = lun.beside(number(0)).await.unwrap_err();
        assert!(matches!(error, OpenError::LunInUse { .. }), "{error}");
        let error = lun.beside(number(7)).await.unwrap_err();
        assert!(matches!(error, OpenError::Probe { .. }), "{error}");
        lun.submit(Io::Flush).await.unwrap();
        lun.close().await;
        let error = lun.beside(number(1)).await.unwrap_err();
        assert!(matches!(error, OpenError::Engine(_)), "{error}");
        drop(lun);
        // A LUN with a `policy` callback, such as a claimed LUN, cannot share its session with other LUNs.
        let mut claimed = config(&folder, &target, target.portal());
        claimed.policy = Some(Box::new(|_| Reaction::GoOn));
        let claimed = Lun::open(claimed).await.unwrap();
        let error = claimed.beside(number(1)).await.unwrap_err();
        assert!(matches!(error, OpenError::Alone { .. }), "{error}");
        claimed.close().await;
    });
    target.stop();
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long tier"]
    fn hundred_luns_on_one_session_survive_reconnects() {
        let runtime = Runtime::new().unwrap();
        let folder = Folder::new();
        let target = serve(&folder, 100);
        runtime.block_on(async {
            let relay = ValveRelay::to(target.portal());
            let mut luns = vec![Lun::open(config(&folder, &target, relay.portal())).await.unwrap()];
            for lun in 1..100 {
                luns.push(luns[0].beside(number(lun)).await.unwrap());
            }
            assert_eq!(
                programs!().ctl(&target, &["session", "list"])["sessions"].as_array().unwrap().len(),
                1
            );
            let mut events: Vec<_> = luns.iter().map(BlockDevice::events).collect();
            let (loaded, others) = luns.split_at(3);
            let loads: Vec<_> = (0..)
                .zip(loaded)
                .map(|(at, lun)| {
                    let device: Arc<dyn BlockDevice> = Arc::new(lun.clone());
                    Load::start(&device, SIZE, seed(&test_name()) + at, false)
                })
                .collect();
            for (round, valve) in [(1, Valve::Silent), (2, Valve::Closed)] {
                for load in &loads {
                    load.progress(20).await;
                }
                relay.set(valve);
                for events in &mut events {
                    event(events, |event| matches!(event, Event::PathLost { .. })).await;
                }
                let content = |at: u8| Bytes::from(vec![at ^ round << 7; 4096]);
                let writes: Vec<_> =
                    (0..).zip(others).map(|(at, lun)| lun.submit(write(4096, content(at)))).collect();
                relay.set(Valve::Open);
                for answer in writes {
                    answer.await.unwrap();
                }
                for (at, lun) in (0..).zip(others) {
                    let read = lun.submit(Io::Read { offset: 4096, len: 4096 }).await.unwrap();
                    assert!(read == content(at), "LUN {} returned the wrong data", at + 3);
                }
            }
            for (load, lun) in loads.into_iter().zip(loaded) {
                verify(lun, &load.end().await).await;
            }
            for lun in &luns {
                lun.close().await;
            }
            assert!(
                programs!().ctl(&target, &["session", "list"])["sessions"].as_array().unwrap().is_empty()
            );
            // Open a LUN again, to check that closing the last LUN made the session's ISID available for reuse.
            Lun::open(config(&folder, &target, relay.portal())).await.unwrap().close().await;
        });
        target.stop();
    }
}
