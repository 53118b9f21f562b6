//! The session API: concurrent tasks, initiator identities and session termination.

use bytes::Bytes;
use lunkeep_common::pdu::task_management::{TaskManagementFunction, TaskManagementResult};
use lunkeep_initiator::iscsi::engine::{Error, LostCause};
use lunkeep_initiator::iscsi::session::SessionError;
use lunkeep_tests::random::{Random, seed};
use lunkeep_tests::report::test_name;
use tokio::runtime::Runtime;

use super::fixture::{RemoteDisk, SIZE, Served, TargetMode, with_each_target};

#[test]
#[ignore = "system tier"]
fn concurrent_tasks_share_session() {
    const TASKS: u64 = 24;
    let runtime = Runtime::new().unwrap();
    with_each_target(TargetMode::NoAuth, |remote| {
        runtime.block_on(async {
            let (_slot, session) = remote.login().await;
            let lun = session.lun(remote.lun());
            lun.ready().await.unwrap();
            let seed = seed(&test_name());
            let tasks: Vec<_> = (0..TASKS)
                .map(|task| {
                    let lun = lun.clone();
                    tokio::spawn(async move {
                        let mut random = Random::new(seed ^ task);
                        // Each task uses its own block range.
                        let (first, room) = (task * (SIZE / 512 / TASKS), SIZE / 512 / TASKS);
                        for _ in 0..8 {
                            let blocks = 1 + random.below(room);
                            let lba = first + random.below(room - blocks + 1);
                            let mut data = vec![0; usize::try_from(blocks * 512).unwrap()];
                            random.fill(&mut data);
                            lun.write(lba, Bytes::from(data.clone()), 512).await.unwrap();
                            let read = lun.read(lba, u32::try_from(blocks).unwrap(), 512).await.unwrap();
                            assert!(read == data, "{blocks} blocks at {lba}");
                        }
                    })
                })
                .collect();
            for task in tasks {
                task.await.unwrap();
            }
            lun.flush().await.unwrap();
            drop(lun);
            session.logout().await.unwrap();
        });
    });
}

#[test]
fn isid_is_same_across_runs_but_differs_between_concurrent_runs() {
    let runtime = Runtime::new().unwrap();
    let remote = RemoteDisk::ours(TargetMode::NoAuth);
    let info = |remote: &RemoteDisk| -> serde_json::Value {
        serde_json::from_str(&remote.run(&["info", &remote.url, "--json"]).expect_success()).unwrap()
    };
    let first = info(&remote)["session"].clone();
    let again = info(&remote)["session"].clone();
    assert_eq!((&first["isid"], &first["initiator"]), (&again["isid"], &again["initiator"]));
    runtime.block_on(async {
        let (slot, session) = remote.login().await;
        assert_eq!(first["isid"], slot.identity().isid.to_string());
        let other = info(&remote)["session"].clone();
        assert_eq!((&other["initiator"], &other["slot"]), (&first["initiator"], &1.into()));
        assert_ne!(other["isid"], first["isid"]);
        session.lun(remote.lun()).ready().await.expect("the other process did not throw this session out");
        let taken = remote.run(&["info", &remote.url, "--slot", "0"]);
        assert!(taken.code() == Some(1) && taken.stderr.contains("slot 0"), "{taken}");
    });
}

#[test]
fn reinstatement_ends_old_session() {
    let runtime = Runtime::new().unwrap();
    let remote = RemoteDisk::ours(TargetMode::NoAuth);
    runtime.block_on(async {
        let (_slot, initiator) = remote.initiator();
        let old = initiator.login(&remote.address(), &remote.target_name()).await.unwrap();
        let new = initiator.login(&remote.address(), &remote.target_name()).await.unwrap();
        assert!(matches!(old.ended().await, Error::Lost { .. }));
        assert!(matches!(old.lun(remote.lun()).ready().await, Err(Error::Lost { .. })));
        new.lun(remote.lun()).ready().await.unwrap();
    });
}

#[test]
#[ignore = "system tier"]
fn lun_reset_completes() {
    let runtime = Runtime::new().unwrap();
    with_each_target(TargetMode::NoAuth, |remote| {
        runtime.block_on(async {
            let (_slot, session) = remote.login().await;
            let function = TaskManagementFunction::LogicalUnitReset;
            let result = session.manage(function, remote.lun()).await.unwrap();
            assert_eq!(result, TaskManagementResult::FunctionComplete);
            session.lun(remote.lun()).ready().await.unwrap();
        });
    });
}

#[test]
#[ignore = "system tier"]
fn logout_invalidates_handles() {
    let runtime = Runtime::new().unwrap();
    with_each_target(TargetMode::NoAuth, |remote| {
        runtime.block_on(async {
            let (_slot, session) = remote.login().await;
            let lun = session.lun(remote.lun());
            session.logout().await.unwrap();
            let Err(Error::Lost { cause: LostCause::Session(end), .. }) = lun.ready().await else {
                panic!("a command after the logout")
            };
            assert_eq!(end, SessionError::LoggedOut);
        });
    });
}

#[test]
fn target_kill_fails_inflight_commands() {
    let runtime = Runtime::new().unwrap();
    let remote = RemoteDisk::ours(TargetMode::NoAuth);
    runtime.block_on(async {
        let (_slot, session) = remote.login().await;
        let lun = session.lun(remote.lun());
        lun.ready().await.unwrap();
        let reader = tokio::spawn(async move {
            loop {
                lun.read(0, 2048, 512).await?;
            }
            #[expect(unreachable_code, reason = "it gives the block its type")]
            Ok::<(), Error>(())
        });
        let Served::Ours(target) = remote.served else { unreachable!("the target is not Lunkeep") };
        target.kill();
        let error = reader.await.unwrap().unwrap_err();
        assert!(matches!(error, Error::Lost { .. }), "{error}");
        assert!(error.to_string().contains(&remote.portal.to_string()), "{error}");
        assert!(matches!(session.ended().await, Error::Lost { .. }));
    });
}
