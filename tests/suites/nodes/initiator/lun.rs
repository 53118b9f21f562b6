//! The block device interface of a LUN, against real targets.

use std::time::Duration;

use bytes::Bytes;
use lunkeep_common::scsi::Asc;
use lunkeep_initiator::block::multipath::{Multipath, MultipathError, MultipathSettings, PathConfig};
use lunkeep_initiator::block::{BlockDevice, Cause, Event, Io, Lun, LunConfig, OpenError, Outcome};
use lunkeep_initiator::iscsi::commands::{PersistentReadKeys, ReadCapacity16};
use lunkeep_initiator::iscsi::engine::Config;
use lunkeep_initiator::iscsi::engine::state::StateFolder;
use lunkeep_tests::programs;
use lunkeep_tests::random::{Random, seed};
use lunkeep_tests::report::test_name;
use lunkeep_tests::target::{Folder, Target};
use tokio::runtime::Runtime;

use super::fixture::{RemoteDisk, SIZE, Served, TargetMode, with_each_target};

pub(super) fn config(remote: &RemoteDisk) -> LunConfig {
    let slot = StateFolder::open(&remote.folder.file("state")).unwrap().take_slot(None).unwrap();
    let engine = Config::new(slot.identity().clone()).unwrap();
    let mut config = LunConfig::new(engine, remote.address(), remote.target_name(), remote.lun());
    config.slot = Some(slot);
    config
}

pub(super) fn write(offset: u64, data: impl Into<Bytes>) -> Io {
    Io::Write { offset, data: data.into(), force_unit_access: false }
}

fn random(len: usize, random: &mut Random) -> Bytes {
    let mut data = vec![0; len];
    random.fill(&mut data);
    data.into()
}

#[test]
#[ignore = "system tier"]
fn all_request_types_work() {
    let runtime = Runtime::new().unwrap();
    with_each_target(TargetMode::NoAuth, |remote| {
        runtime.block_on(async {
            let lun = Lun::open(config(remote)).await.unwrap();
            let geometry = lun.geometry();
            assert_eq!((geometry.size, geometry.block_len, geometry.read_only), (SIZE, 512, false));
            assert!(!geometry.identity.is_empty());
            let mut numbers = Random::new(seed(&test_name()));
            // Longer than one command's transfer limit, and aligned only to the block size.
            let long = random(5 * (1 << 20) + 3 * 512, &mut numbers);
            lun.submit(write(7 * 512, long.clone())).await.unwrap();
            let read = lun.submit(Io::Read { offset: 7 * 512, len: long.len() as u64 }).await.unwrap();
            assert!(read == long, "a long write read back wrong");
            lun.submit(Io::Write { offset: 0, data: long.slice(..512), force_unit_access: true })
                .await
                .unwrap();
            lun.submit(Io::Flush).await.unwrap();
            let len = 3 << 20;
            for (may_unmap, force_unit_access) in [(false, false), (true, false), (false, true)] {
                lun.submit(write(0, long.clone())).await.unwrap();
                let zeroes = Io::WriteZeroes { offset: 1024, len, may_unmap, force_unit_access };
                lun.submit(zeroes).await.unwrap();
                let read = lun.submit(Io::Read { offset: 0, len: 2048 + len }).await.unwrap();
                let end = 1024 + usize::try_from(len).unwrap();
                assert!(read[..1024] == long[..1024] && read[end..] == long[end..end + 1024]);
                assert!(read[1024..end].iter().all(|&byte| byte == 0));
            }
            if geometry.unmap {
                lun.submit(write(0, long.clone())).await.unwrap();
                lun.submit(Io::Unmap { ranges: vec![0..4096, 8192..1 << 20] }).await.unwrap();
                let read = lun.submit(Io::Read { offset: 4096, len: 4096 }).await.unwrap();
                assert!(read.iter().any(|&byte| byte != 0), "mapped data is kept");
            }
            if geometry.compare_and_write_len_max > 0 {
                let (old, new) = (long.slice(..512), long.slice(512..1024));
                lun.submit(write(0, old.clone())).await.unwrap();
                let swap = |expected: &Bytes, data: &Bytes| Io::CompareAndWrite {
                    offset: 0,
                    expected: expected.clone(),
                    data: data.clone(),
                };
                match lun.submit(swap(&old, &new)).await {
                    Ok(_) => {
                        let error = lun.submit(swap(&old, &new)).await.unwrap_err();
                        assert!(matches!(error.cause, Cause::Miscompare { .. }), "{error}");
                        assert_eq!(error.outcome, Outcome::NotDone);
                        assert_eq!(lun.submit(Io::Read { offset: 0, len: 512 }).await.unwrap(), new);
                    }
                    // Tolerate this error from tgt, which advertises a COMPARE AND WRITE limit but does not
                    // support the command.
                    Err(error) => {
                        assert!(matches!(error.cause, Cause::NotSupported), "{error}");
                        assert!(
                            matches!(remote.served, Served::Tgt(_)),
                            "Lunkeep must support COMPARE AND WRITE"
                        );
                    }
                }
            }
            lun.run(&ReadCapacity16).await.unwrap();
            lun.close().await;
            let error = lun.submit(Io::Flush).await.unwrap_err();
            assert!(matches!(error.cause, Cause::Closed), "{error}");
        });
    });
}

#[test]
fn invalid_requests_are_rejected() {
    let runtime = Runtime::new().unwrap();
    let remote = RemoteDisk::ours(TargetMode::NoAuth);
    runtime.block_on(async {
        let lun = Lun::open(config(&remote)).await.unwrap();
        for (io, reason) in [
            (Io::Read { offset: 1, len: 512 }, "not aligned"),
            (Io::Read { offset: 0, len: 100 }, "not aligned"),
            (Io::Read { offset: SIZE, len: 512 }, "beyond"),
            (write(SIZE - 512, vec![0; 1024]), "beyond"),
            (Io::Read { offset: u64::MAX - 511, len: 512 }, "beyond"),
            (Io::CompareAndWrite { offset: 0, expected: vec![0; 512].into(), data: Bytes::new() }, "length"),
            (Io::Unmap { ranges: vec![0..512, SIZE..SIZE + 512] }, "beyond"),
        ] {
            let error = lun.submit(io).await.unwrap_err();
            assert!(matches!(error.cause, Cause::Request(_)), "{error}");
            assert!(error.to_string().contains(reason), "{error}");
            assert_eq!(error.outcome, Outcome::NotDone);
        }
        assert!(lun.submit(Io::Read { offset: 0, len: 0 }).await.unwrap().is_empty());
        lun.close().await;
    });
}

#[test]
#[ignore = "system tier"]
fn concurrent_requests_keep_their_data() {
    let runtime = Runtime::new().unwrap();
    with_each_target(TargetMode::NoAuth, |remote| {
        runtime.block_on(async {
            let lun = Lun::open(config(remote)).await.unwrap();
            let mut numbers = Random::new(seed(&test_name()));
            // Submit more requests than fit in the target's command window and the initiator's queue.
            let blocks: Vec<Bytes> = (0..2000).map(|_| random(512, &mut numbers)).collect();
            let writes: Vec<_> = blocks
                .iter()
                .enumerate()
                .map(|(at, data)| lun.submit(write(at as u64 * 512, data.clone())))
                .collect();
            for answer in writes {
                answer.await.unwrap();
            }
            let reads: Vec<_> = (0..blocks.len() as u64)
                .map(|at| lun.submit(Io::Read { offset: at * 512, len: 512 }))
                .collect();
            for (answer, data) in reads.into_iter().zip(&blocks) {
                assert_eq!(answer.await.unwrap(), data);
            }
            lun.close().await;
        });
    });
}

#[test]
fn duplicate_initiator_port_is_refused() {
    let runtime = Runtime::new().unwrap();
    let remote = RemoteDisk::ours(TargetMode::NoAuth);
    runtime.block_on(async {
        let first = config(&remote);
        let engine = first.engine.clone();
        let first = Lun::open(first).await.unwrap();
        let second = LunConfig::new(engine, remote.address(), remote.target_name(), remote.lun());
        let error = Lun::open(second).await.unwrap_err();
        assert!(matches!(error, OpenError::PortInUse { .. }), "{error}");
        first.submit(Io::Flush).await.unwrap();
        first.close().await;
    });
}

#[test]
fn open_fails_if_lun_does_not_have_expected_naa() {
    let runtime = Runtime::new().unwrap();
    let remote = RemoteDisk::ours(TargetMode::NoAuth);
    runtime.block_on(async {
        let mut wanted = config(&remote);
        wanted.identity = Some("naa.0123".into());
        let error = Lun::open(wanted).await.unwrap_err();
        assert!(matches!(error, OpenError::Identity { .. }), "{error}");
    });
}

/// tgt lists a locally assigned NAA first, which is the same on all servers.
#[test]
fn multipath_rejects_disks_that_share_only_a_local_naa() {
    let folder = Folder::new();
    let serve = |name: &str, last: char| {
        let (path, naa) = (folder.name(name), format!("6{}{last}", "0".repeat(30)));
        let disk = format!("{path},size=1M,naa=3000000100000001,second_naa={naa}");
        Target::serve(programs!(), ["--disk", &disk])
    };
    let (first, same, other) = (serve("a.raw", '1'), serve("b.raw", '1'), serve("c.raw", '2'));
    let state = StateFolder::open(&folder.file("state")).unwrap();
    let open = async |targets: [&Target; 2]| {
        let paths = targets.map(|target| {
            let slot = state.take_slot(None).unwrap();
            PathConfig {
                engine: Config::new(slot.identity().clone()).unwrap(),
                slot: Some(slot),
                portal: target.portal().to_string().parse().unwrap(),
                target: target.iqn().parse().unwrap(),
                lun: lunkeep_common::scsi::Lun::from_number(0).unwrap(),
            }
        });
        Multipath::open(paths.into(), MultipathSettings::default()).await
    };
    Runtime::new().unwrap().block_on(async {
        let joined = open([&first, &same]).await.unwrap();
        assert_eq!(joined.geometry().identity, "naa.3000000100000001");
        joined.close().await;
        let error = open([&first, &other]).await.unwrap_err();
        assert!(matches!(error, MultipathError::Identity(_)), "{error}");
    });
}

#[test]
fn unit_attention_emits_event_without_failing_write() {
    let runtime = Runtime::new().unwrap();
    let remote = RemoteDisk::ours(TargetMode::NoAuth);
    runtime.block_on(async {
        let lun = Lun::open(config(&remote)).await.unwrap();
        let mut events = lun.events();
        let keys = lun.run(&PersistentReadKeys).await.unwrap();
        assert!(keys.keys.is_empty());
        // Another initiator resets the LUN.
        let (_slot, session) = remote.login().await;
        let function = lunkeep_common::pdu::task_management::TaskManagementFunction::LogicalUnitReset;
        session.lun(remote.lun()).ready().await.unwrap();
        session.manage(function, remote.lun()).await.unwrap();
        lun.submit(write(0, vec![1; 512])).await.expect("the unit attention is not the caller's business");
        let event = tokio::time::timeout(Duration::from_secs(30), events.recv()).await.unwrap().unwrap();
        assert!(
            matches!(event, Event::UnitAttention { asc } if asc == Asc::BUS_DEVICE_RESET || asc.code == 0x29),
            "{event:?}"
        );
        lun.close().await;
    });
}
