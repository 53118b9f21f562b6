//! Membership over real sockets, with coordinators on a real target.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::net::SocketAddr;
use std::num::NonZeroU16;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use lunkeep_common::name::Isid;
use lunkeep_common::scsi::Lun;
use lunkeep_initiator::cluster::keys::NodeId;
use lunkeep_initiator::cluster::membership::driver::{
    CoordinatorUnit, Member, MemberConfig, MemberError, Snapshot, StateFile,
};
use lunkeep_initiator::cluster::membership::{Config, QuorumBasis, Record, Secret, Timing};
use lunkeep_initiator::iscsi::engine::{Config as InitiatorConfig, Identity, Initiator};
use lunkeep_tests::liar::{Liar, Lie};
use lunkeep_tests::loopback::own_address;
use lunkeep_tests::programs;
use lunkeep_tests::target::{Folder, Programs, Target};

const PROGRAMS: Programs = programs!();
const TIMEOUT: Duration = Duration::from_secs(60);

fn id(number: u16) -> NodeId {
    NodeId::new(number).unwrap()
}

/// Two addresses for each node, as if there were two networks.
fn addresses(nodes: u16) -> BTreeMap<NodeId, Vec<SocketAddr>> {
    (1..=nodes).map(|number| (id(number), vec![own_address(), own_address()])).collect()
}

fn coordinator(target: &Target, portal: SocketAddr, node: u16) -> CoordinatorUnit {
    let name = format!("iqn.2026-11.org.example:node{node}").parse().unwrap();
    let identity = Identity { name, isid: Isid([0x80, 0, 0, 0, 0, 7]) };
    CoordinatorUnit {
        initiator: Initiator::new(InitiatorConfig::new(identity).unwrap()),
        portal: portal.to_string().parse().unwrap(),
        target: target.iqn().parse().unwrap(),
        lun: Lun(0),
    }
}

fn start(
    node: u16,
    addresses: &BTreeMap<NodeId, Vec<SocketAddr>>,
    folder: &Path,
    coordinators: Vec<CoordinatorUnit>,
) -> Member {
    try_start(node, addresses, folder, coordinators).unwrap()
}

fn try_start(
    node: u16,
    addresses: &BTreeMap<NodeId, Vec<SocketAddr>>,
    folder: &Path,
    coordinators: Vec<CoordinatorUnit>,
) -> Result<Member, MemberError> {
    let config = Config {
        cluster: NonZeroU16::MIN,
        node: id(node),
        nodes: addresses.keys().map(|&node| (node, 1)).collect(),
        networks: 2,
        coordinators: u8::try_from(coordinators.len()).unwrap(),
        timing: Timing::DEFAULT,
    };
    Member::start(MemberConfig {
        config,
        secret: Secret::new("test", b"secret"),
        addresses: addresses.clone(),
        memory: StateFile::open(&folder.join(format!("node{node}.json")), id(node)).unwrap(),
        coordinators,
    })
    .map(|(member, _)| member)
}

async fn wait(member: &Member, until: impl FnMut(&Snapshot) -> bool) {
    let mut snapshots = member.snapshots();
    let seen = tokio::time::timeout(TIMEOUT, snapshots.wait_for(until)).await;
    assert!(seen.is_ok(), "{:?}", member.snapshots().borrow());
}

fn has_members(snapshot: &Snapshot, nodes: &[u16]) -> bool {
    snapshot
        .view()
        .is_some_and(|view| view.members.keys().map(|node| node.number()).eq(nodes.iter().copied()))
}

#[tokio::test]
async fn nodes_join_exchange_states_and_leave() {
    let folder = tempfile::tempdir().unwrap();
    let addresses = addresses(3);
    let mut members: Vec<Member> =
        (1..=3).map(|node| start(node, &addresses, folder.path(), Vec::new())).collect();
    members[0].set_state(Bytes::from_static(b"hello")).unwrap();
    for member in &members {
        wait(member, |snapshot| has_members(snapshot, &[1, 2, 3])).await;
    }
    wait(&members[2], |snapshot| snapshot.states.get(&id(1)).is_some_and(|state| state.payload == "hello"))
        .await;
    drop(members.remove(0));
    wait(&members[0], |snapshot| has_members(snapshot, &[2, 3])).await;
    let again = start(1, &addresses, folder.path(), Vec::new());
    assert_eq!(again.incarnation().0, 2);
    wait(&again, |snapshot| has_members(snapshot, &[1, 2, 3])).await;
    members[0].leave().await;
    assert!(members[0].view().is_none());
    wait(&again, |snapshot| has_members(snapshot, &[1, 3])).await;
}

#[test]
fn node_needs_one_of_its_addresses_but_not_all() {
    let folder = tempfile::tempdir().unwrap();
    // No host has these addresses (RFC 5737). A node without peers sends nothing.
    let mut addresses = addresses(1);
    addresses.get_mut(&id(1)).unwrap()[0] = "203.0.113.2:7410".parse().unwrap();
    start(1, &addresses, folder.path(), Vec::new());

    let folder = tempfile::tempdir().unwrap();
    addresses.get_mut(&id(1)).unwrap()[1] = "203.0.113.1:7410".parse().unwrap();
    let refusal = try_start(1, &addresses, folder.path(), Vec::new()).unwrap_err();
    assert!(matches!(refusal, MemberError::Bind { .. }), "{refusal}");
}

#[tokio::test(flavor = "multi_thread")]
async fn surviving_node_wins_tie_break_on_coordinator() {
    survivor_wins(|portal| portal).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn tie_break_works_on_coordinator_without_fua() {
    survivor_wins(|portal| Liar::without_fua(portal).0.portal()).await;
}

/// Starts a relay that discards the first attempt to write each tie-break record to the coordinator LUN, like
/// a disk that restarts and loses its cache.
fn losing_first_write(portal: SocketAddr) -> SocketAddr {
    let mut lost = Vec::new();
    let requests = move |pdu: &mut Lie| {
        if pdu.opcode() == 1 && pdu.cdb.is_some_and(|cdb| cdb[0] == 0x89) {
            // The data of COMPARE AND WRITE is the expected block followed by the new one.
            let (expected, new) = pdu.data.split_at_mut(512);
            if *new != lost[..] {
                lost = new.to_vec();
                new.copy_from_slice(expected);
            }
        }
    };
    Liar::to(Liar::without_fua(portal).0.portal(), Box::new(requests), Box::new(|_| {})).portal()
}

#[tokio::test(flavor = "multi_thread")]
async fn tie_break_succeeds_if_coordinator_lun_loses_first_write() {
    survivor_wins(losing_first_write).await;
}

async fn survivor_wins(through: fn(SocketAddr) -> SocketAddr) {
    let folder = Folder::new();
    let disk = folder.file("coordinator.raw");
    std::fs::File::create(&disk).unwrap().set_len(1 << 20).unwrap();
    let target = Target::serve(PROGRAMS, ["--disk", disk.to_str().unwrap()]);
    let portal = through(target.portal());
    let coordinator = |node| coordinator(&target, portal, node);
    let addresses = addresses(2);
    let state_dir = tempfile::tempdir().unwrap();
    let one = start(1, &addresses, state_dir.path(), vec![coordinator(1)]);
    let two = start(2, &addresses, state_dir.path(), vec![coordinator(2)]);
    wait(&two, |snapshot| has_members(snapshot, &[1, 2])).await;
    // Stop node 1. Node 2 must win the tie-break, even though the coordinator LUN may still list node 1,
    // which started first, as the only member.
    drop(one);
    wait(&two, |snapshot| has_members(snapshot, &[2])).await;
    assert_eq!(two.view().unwrap().grounds, QuorumBasis::Coordinators { won: 1, of: 1 });
    let record = Record::decode(&std::fs::read(&disk).unwrap()[..512]).unwrap();
    assert_eq!(record.map(|record| record.nodes), Some([id(2)].into()));
    let one = start(1, &addresses, state_dir.path(), vec![coordinator(1)]);
    wait(&one, |snapshot| has_members(snapshot, &[1, 2])).await;
    drop((one, two));
    target.stop();
}

/// Also checks that the node wins the tie-break once the member list on the coordinator LUN has been erased.
#[tokio::test(flavor = "multi_thread")]
async fn node_that_lost_its_state_file_cannot_win_tie_break() {
    let folder = Folder::new();
    let disk = folder.file("coordinator.raw");
    let record = Record { cluster: NonZeroU16::MIN, epoch: 1 << 20, nodes: [id(1), id(2)].into() };
    std::fs::write(&disk, record.encode(1 << 20)).unwrap();
    let target = Target::serve(PROGRAMS, ["--disk", disk.to_str().unwrap()]);
    let one = start(1, &addresses(2), folder.path(), vec![coordinator(&target, target.portal(), 1)]);
    // Wait long enough for a tie-break, which the node must not win: the coordinator LUN lists it as a
    // member, but it has lost its state file.
    tokio::time::sleep(Timing::DEFAULT.limit() * 4).await;
    assert_eq!(one.view(), None);
    std::fs::File::options().write(true).open(&disk).unwrap().write_all(&[0; 512]).unwrap();
    wait(&one, |snapshot| has_members(snapshot, &[1])).await;
}
