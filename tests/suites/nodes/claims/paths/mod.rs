//! Claims over two portal groups of a real target, with a relay on each path.

mod alua;
mod programs;

use std::net::SocketAddr;
use std::sync::mpsc;
use std::time::Duration;

use bytes::Bytes;
use lunkeep_common::name::Isid;
use lunkeep_common::scsi::Lun as LunNumber;
use lunkeep_common::scsi::persistent::Key;
use lunkeep_initiator::block::{BlockDevice, Cause, Io, IoError, LunConfig};
use lunkeep_initiator::cluster::claim::{
    Claimed, ClaimedConfig, EvictionProof, Evidence, Mode, NodeId, Phase,
};
use lunkeep_initiator::iscsi::commands::PersistentReadKeys;
use lunkeep_initiator::iscsi::engine::{Config, Identity};
use lunkeep_initiator::iscsi::session::Timing;
use lunkeep_tests::liar::{Liar, Lie};
use lunkeep_tests::process::TIMEOUT;
use lunkeep_tests::programs;
use lunkeep_tests::target::{Folder, Programs, Target};
use lunkeep_tests::valve_relay::{Valve, ValveRelay};
use tokio::runtime::Runtime;
use tokio::time::{sleep, timeout};

const PROGRAMS: Programs = programs!();
const IQN: &str = "iqn.2026-11.org.example:disk";
const EXCLUSIVE: Mode = Mode::Exclusive { fence_reads: true };
const MODES: [Mode; 2] = [EXCLUSIVE, Mode::Shared { incarnation: 1 }];

struct TwoGroups {
    folder: Folder,
    target: Target,
    portals: [SocketAddr; 2],
    relays: [ValveRelay; 2],
}

impl TwoGroups {
    fn new() -> Self {
        let folder = Folder::new();
        let portal = |group| format!("[[portal]]\nlisten = \"127.0.0.1:0\"\ngroup = {group}\n");
        let lun =
            format!("[[target]]\nname = \"{IQN}\"\n[[target.lun]]\npath = \"disk.raw\"\nsize = \"8M\"\n");
        let target =
            Target::configured(PROGRAMS, &folder.write("config.toml", portal(1) + &portal(2) + &lun), &[]);
        let portals = [0, 1]
            .map(|index| target.document()["portals"][index]["listen"].as_str().unwrap().parse().unwrap());
        Self { folder, target, portals, relays: portals.map(ValveRelay::to) }
    }

    fn relayed(&self) -> [SocketAddr; 2] {
        [self.relays[0].portal(), self.relays[1].portal()]
    }

    async fn open(&self, node: u8, mode: Mode, portals: &[SocketAddr]) -> Claimed {
        // Tests may share a process, so each needs a unique initiator port.
        let name = format!("iqn.2026-11.org.example:node{node}-{}", self.portals[0].port()).parse().unwrap();
        let mut engine = Config::new(Identity { name, isid: Isid([0x80, 0, 0, 0, 0, node]) }).unwrap();
        engine.timing = Timing { ping: Duration::from_secs(3), ..Timing::tight() };
        let portals: Vec<_> = portals.iter().map(|portal| portal.to_string().parse().unwrap()).collect();
        let lun = LunConfig::new(engine, Clone::clone(&portals[0]), IQN.parse().unwrap(), LunNumber(0));
        let (cluster, node) = (0x1ee7.try_into().unwrap(), NodeId::new(node.into()).unwrap());
        let config = ClaimedConfig::new(LunConfig { portals, ..lun }, cluster, node, mode);
        Claimed::open(ClaimedConfig { watch: Duration::from_millis(50), ..config }).await.unwrap()
    }

    fn sessions(&self) -> usize {
        PROGRAMS.ctl(&self.target, &["session", "list"])["sessions"].as_array().unwrap().len()
    }
}

fn with_two_groups(test: impl AsyncFnOnce(&TwoGroups)) {
    let setup = TwoGroups::new();
    Runtime::new()
        .unwrap()
        .block_on(async { timeout(TIMEOUT * 2, test(&setup)).await.expect("the test ends") });
    setup.target.stop();
}

/// Writes `stamp` to a block, without a flush.
async fn write(node: &Claimed, block: u64, stamp: u64) -> Result<Bytes, IoError> {
    let data = stamp.to_be_bytes().repeat(64).into();
    node.submit(Io::Write { offset: block * 512, data, force_unit_access: false }).await
}

async fn stamp(node: &Claimed, block: u64) -> u64 {
    let data = node.submit(Io::Read { offset: block * 512, len: 512 }).await.unwrap();
    u64::from_be_bytes(data[..8].try_into().unwrap())
}

fn key(node: &Claimed) -> Key {
    node.status().borrow().key.unwrap()
}

/// One key for each registered nexus.
async fn registrations(node: &Claimed) -> Vec<Key> {
    loop {
        if let Ok(read) = node.lun().run(&PersistentReadKeys).await {
            return read.keys;
        }
        sleep(Duration::from_millis(10)).await;
    }
}

fn group(node: &Claimed) -> Option<u16> {
    Some(node.lun().session()?.portal_group?.0)
}

async fn until(mut holds: impl FnMut() -> bool) {
    while !holds() {
        sleep(Duration::from_millis(10)).await;
    }
}

/// Makes `rival` fence `victim`. In shared mode, `rival` must already hold a claim.
async fn fence(rival: &Claimed, mode: Mode, victim: Key) {
    let departure = EvictionProof::new(victim, Evidence::Operator { reason: "a test".into() });
    if mode == EXCLUSIVE {
        rival.take_over(departure).await.unwrap();
    } else {
        rival.fence(departure).await.unwrap();
    }
}

async fn rival(setup: &TwoGroups, mode: Mode) -> Claimed {
    let rival = setup.open(2, mode, &setup.portals[..1]).await;
    if mode != EXCLUSIVE {
        rival.acquire().await.unwrap();
    }
    rival
}

#[test]
fn delayed_write_on_old_path_is_not_applied_after_failover() {
    for mode in MODES {
        with_two_groups(async |setup| {
            let node = setup.open(1, mode, &setup.relayed()).await;
            node.acquire().await.unwrap();
            let own = key(&node);
            write(&node, 0, 1).await.unwrap();

            setup.relays[0].set(Valve::Silent);
            write(&node, 0, 2).await.unwrap();
            write(&node, 0, 3).await.unwrap();
            assert_eq!((group(&node), registrations(&node).await), (Some(2), vec![own]));
            node.submit(Io::Flush).await.expect("both groups have the same cache");

            // The old session ends once the target has received the data that the relay held back.
            setup.relays[0].set(Valve::Open);
            until(|| setup.sessions() == 1).await;
            assert_eq!(stamp(&node, 0).await, 3);

            // Fail back to the first path, whose nexus still has REGISTRATIONS PREEMPTED pending.
            setup.relays[1].set(Valve::Closed);
            write(&node, 0, 4).await.unwrap();
            assert_eq!((group(&node), registrations(&node).await), (Some(1), vec![own]));

            setup.relays[1].set(Valve::Open);
            setup.relays[0].set(Valve::Closed);
            node.park().await.unwrap();
            let next = setup.open(2, EXCLUSIVE, &setup.portals[..1]).await;
            next.acquire().await.unwrap();
            assert_eq!(stamp(&next, 0).await, 4);
        });
    }
}

#[test]
fn node_fenced_during_path_failover_cannot_write() {
    for mode in MODES {
        with_two_groups(async |setup| {
            let ((reached, reaches), (release, released)) = (mpsc::channel(), mpsc::channel::<()>());
            let delay = move |pdu: &mut Lie| {
                if let (1, Some([0x5f, ..])) = (pdu.opcode(), pdu.cdb) {
                    let _ = (reached.send(()), released.recv());
                }
            };
            let second = Liar::to(setup.portals[1], Box::new(delay), Box::new(|_| {}));
            let node = setup.open(1, mode, &[setup.relays[0].portal(), second.portal()]).await;
            node.acquire().await.unwrap();
            let (own, rival) = (key(&node), rival(setup, mode).await);

            setup.relays[0].set(Valve::Closed);
            until(|| reaches.try_recv().is_ok()).await;
            fence(&rival, mode, own).await;
            write(&rival, 0, 2).await.unwrap();
            drop(release);

            let error = write(&node, 0, 1).await.unwrap_err();
            assert!(matches!(error.cause, Cause::ClaimLost(_)), "{error}");
            assert_eq!((stamp(&rival, 0).await, registrations(&rival).await), (2, vec![key(&rival)]));
        });
    }
}

#[test]
fn takeover_during_path_failover_is_safe() {
    const BLOCKS: u64 = 8;
    for (round, mode) in (0..6).zip(MODES.into_iter().cycle()) {
        with_two_groups(async |setup| {
            let node = setup.open(1, mode, &setup.relayed()).await;
            node.acquire().await.unwrap();
            let (own, rival) = (key(&node), rival(setup, mode).await);
            let writers: Vec<_> = (0..BLOCKS)
                .map(|block| {
                    let node = node.clone();
                    tokio::spawn(async move {
                        let mut acknowledged = 0;
                        while write(&node, block, acknowledged + 1).await.is_ok() {
                            acknowledged += 1;
                        }
                        acknowledged
                    })
                })
                .collect();
            for cut in 0..3 {
                write(&node, BLOCKS, 1).await.unwrap();
                setup.relays[1 - cut % 2].set(Valve::Open);
                setup.relays[cut % 2].set(Valve::Closed);
            }
            sleep(Duration::from_millis(round * 4)).await;
            fence(&rival, mode, own).await;
            let mut at_fence = Vec::new();
            for block in 0..BLOCKS {
                at_fence.push(stamp(&rival, block).await);
            }
            for ((block, writer), at_fence) in (0..).zip(writers).zip(at_fence) {
                let acknowledged = writer.await.unwrap();
                assert!((acknowledged..=acknowledged + 1).contains(&at_fence), "{acknowledged}, {at_fence}");
                assert_eq!(stamp(&rival, block).await, at_fence);
            }
            until(|| node.status().borrow().phase == Phase::Lost).await;
        });
    }
}

#[test]
fn restarted_node_removes_its_key_from_old_portal_group() {
    for [before, after] in [[EXCLUSIVE; 2], [1, 2].map(|incarnation| Mode::Shared { incarnation })] {
        with_two_groups(async |setup| {
            let first = setup.open(1, before, &setup.portals[..1]).await;
            assert_eq!(first.acquire().await.unwrap(), 1);
            first.close().await;
            let second = setup.open(1, after, &setup.portals[1..]).await;
            assert_eq!(second.acquire().await.unwrap(), 2);
            write(&second, 0, 1).await.unwrap();
            assert_eq!(registrations(&second).await, [key(&second)]);
        });
    }
}

/// The second path reports a different cache identifier, as if the target had lost its write cache. With an
/// exclusive claim the node must replay its unflushed writes; with a shared claim the flush must fail.
#[test]
fn cache_loss_during_path_failover_is_detected() {
    for mode in MODES {
        with_two_groups(async |setup| {
            let other_cache = |pdu: &mut Lie| {
                if let (0x25, Some([0x12, 1, 0xd4, ..])) = (pdu.opcode(), pdu.cdb) {
                    pdu.data[20] ^= 1;
                }
            };
            let second = Liar::to(setup.portals[1], Box::new(|_| {}), Box::new(other_cache));
            let node = setup.open(1, mode, &[setup.relays[0].portal(), second.portal()]).await;
            node.acquire().await.unwrap();
            write(&node, 0, 1).await.unwrap();
            let image = std::fs::File::options().write(true).open(setup.folder.file("disk.raw")).unwrap();
            std::os::unix::fs::FileExt::write_all_at(&image, &[0; 512], 0).unwrap();
            setup.relays[0].set(Valve::Closed);
            match node.submit(Io::Flush).await {
                Ok(_) => assert_eq!((mode, stamp(&node, 0).await), (EXCLUSIVE, 1)),
                Err(error) => {
                    assert!(mode != EXCLUSIVE && matches!(error.cause, Cause::CacheLost), "{error}")
                }
            }
        });
    }
}
