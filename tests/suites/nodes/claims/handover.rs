//! `claim --wait --early`: an owner hands its LUNs to a successor.

use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use lunkeep_initiator::block::{Answer, BlockDevice, Io};
use lunkeep_tests::process::{Daemon, TIMEOUT, wait_until};
use lunkeep_tests::releases;
use rustix::process::Signal;
use serde_json::json;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::standby_rig::{PROGRAMS, Rig, connect, events, exit_code, wait_for};
use super::supervision::value;

const OWNER: &str = "--standby --grace 1";
const EARLY: &str = "--wait --early --grace 1";
const RESERVATION_CONFLICT: u8 = 0x18;

/// A `claim` on the LUNs of some rigs, whose command only sleeps.
struct Node {
    process: Daemon,
    sockets: Vec<String>,
}

impl Node {
    fn start(rigs: &[Rig], number: u32, flags: &str) -> Self {
        Self::start_program(PROGRAMS.initiator, rigs, number, flags)
    }

    fn start_program(program: &str, rigs: &[Rig], number: u32, flags: &str) -> Self {
        let sockets: Vec<_> = rigs.iter().map(|rig| rig.folder.name(&format!("{number}.sock"))).collect();
        let mut command = Command::new(program);
        command.arg("claim").args(rigs.iter().map(|rig| rig.target.url(0))).args(flags.split(' '));
        command.args(["--json", "--node", &number.to_string(), "--state"]);
        command.arg(rigs[0].folder.file(&format!("node{number}")));
        command.args(sockets.iter().flat_map(|socket| ["--socket", socket]));
        command.args(["--", "sh", "-c", "echo ready; exec sleep 600"]);
        Self { process: Daemon::start(&mut command), sockets }
    }

    fn standby(rigs: &[Rig], number: u32) -> Self {
        let standby = Self::start(rigs, number, OWNER);
        wait_for(&standby.process, "waiting");
        standby
    }

    /// Connects to a disk once the command runs.
    async fn disk(&self, index: usize) -> Disk {
        value(&self.process, "ready");
        Disk(connect(&json!({ "socket": self.sockets[index] })).await.unwrap())
    }

    #[track_caller]
    fn assert_exit(&mut self, code: i32) {
        assert_eq!(exit_code(&mut self.process), Some(code), "{}", self.process);
    }

    #[track_caller]
    fn assert_epoch(&self, epoch: u32) {
        assert_eq!(wait_for(&self.process, "claimed")["epoch"], epoch, "{}", self.process);
    }

    #[track_caller]
    fn assert_passed_over(&mut self) {
        self.assert_exit(10);
        assert!(events(&self.process, "claimed").is_empty(), "{}", self.process);
    }
}

/// The first block of a node's export.
struct Disk(Arc<dyn BlockDevice>);

impl Disk {
    async fn read(&self) -> u8 {
        timeout(TIMEOUT, self.0.submit(Io::Read { offset: 0, len: 512 })).await.unwrap().unwrap()[0]
    }

    fn submit_write(&self, byte: u8) -> Answer {
        self.0.submit(Io::Write { offset: 0, data: vec![byte; 512].into(), force_unit_access: false })
    }

    async fn write(&self, byte: u8) {
        timeout(TIMEOUT, self.submit_write(byte)).await.unwrap().unwrap();
    }

    async fn write_and_flush(&self, byte: u8) {
        self.write(byte).await;
        timeout(TIMEOUT, self.0.submit(Io::Flush)).await.unwrap().unwrap();
    }

    /// Starts a write that has to wait. The task returns whether it has succeeded.
    async fn start_write(&self, byte: u8) -> JoinHandle<bool> {
        let mut write = self.submit_write(byte);
        // The owner looks at the announcements several times meanwhile.
        let early = timeout(Duration::from_millis(1500), &mut write).await;
        assert!(early.is_err(), "the write did not wait: {early:?}");
        tokio::spawn(async { write.await.is_ok() })
    }
}

/// Whether an initiator without a registration can read the LUN.
fn stranger_reads(rig: &Rig) -> bool {
    const READ: [u8; 10] = [0x28, 0, 0, 0, 0, 0, 0, 0, 1, 0];
    let mut stranger = rig.target.login(1);
    // Skip unit attentions.
    let mut statuses = (0..8).map(|_| stranger.command_in(0, &READ, 512).status);
    statuses.find(|status| [0, RESERVATION_CONFLICT].contains(status)).unwrap() == 0
}

/// Starts node 1 as the owner, which writes 1 without a flush, and node 2 as its successor.
async fn start_pair(rigs: &[Rig]) -> [(Node, Disk); 2] {
    let owner = Node::start(rigs, 1, OWNER);
    let owned = owner.disk(0).await;
    owned.write(1).await;
    assert!(!stranger_reads(&rigs[0]));
    let successor = Node::start(rigs, 2, EARLY);
    let expected = successor.disk(0).await;
    assert_eq!(expected.read().await, 1);
    [(owner, owned), (successor, expected)]
}

/// Passes the disks along a line of nodes while two standbys wait.
async fn hand_over_repeatedly(rigs: &[Rig], times: u8) {
    let mut owner = Node::start(rigs, 1, OWNER);
    for index in 0..rigs.len() {
        owner.disk(index).await.write_and_flush(1).await;
    }
    let standbys = [101, 102].map(|number| Node::standby(rigs, number));
    for number in 2..2 + times {
        let successor = Node::start(rigs, number.into(), EARLY);
        for index in 0..rigs.len() {
            assert_eq!(successor.disk(index).await.read().await, number - 1);
        }
        assert!(events(&owner.process, "handed_over").is_empty(), "{}", owner.process);
        for index in (0..rigs.len()).rev() {
            successor.disk(index).await.write_and_flush(number).await;
        }
        successor.assert_epoch(number.into());
        assert_eq!(wait_for(&owner.process, "handed_over")["node"], number);
        owner.assert_exit(0);
        assert!(rigs.iter().all(|rig| rig.image()[0] == number && !stranger_reads(rig)));
        owner = successor;
    }
    for Node { process, .. } in &standbys {
        assert!(events(process, "claimed").is_empty(), "{process}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn first_write_gets_the_lun_past_the_standbys() {
    hand_over_repeatedly(&[Rig::new()], 4).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn first_write_gets_both_luns_past_the_standbys() {
    hand_over_repeatedly(&[Rig::new(), Rig::new()], 3).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn owner_hands_over_at_its_exit_and_the_new_owner_fails_over() {
    let rigs = [Rig::new()];
    let [(mut owner, _owned), (mut successor, expected)] = start_pair(&rigs).await;
    let standby = Node::standby(&rigs, 3);
    let write = expected.start_write(2).await;
    assert_eq!(rigs[0].image()[0], 1);
    owner.process.signal(Signal::TERM);
    owner.assert_exit(143);
    successor.assert_epoch(2);
    assert!(write.await.unwrap());

    successor.process.signal(Signal::STOP);
    standby.assert_epoch(3);
    assert_eq!(standby.disk(0).await.read().await, 2);
    successor.process.signal(Signal::CONT);
    successor.assert_exit(10);
}

#[tokio::test(flavor = "multi_thread")]
async fn owner_that_writes_after_the_request_dismisses_the_successor() {
    let rigs = [Rig::new()];
    let [(owner, owned), (mut successor, expected)] = start_pair(&rigs).await;
    let write = expected.start_write(2).await;
    owned.write_and_flush(3).await;
    successor.assert_passed_over();
    assert!(!write.await.unwrap());
    wait_until("reads are blocked again", || !stranger_reads(&rigs[0]));
    assert_eq!(owned.read().await, 3);

    // The dismissal does not keep the same node from trying again.
    let again = Node::start(&rigs, 2, EARLY);
    again.disk(0).await.write(4).await;
    assert_eq!(wait_for(&owner.process, "handed_over")["node"], 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn reads_are_blocked_again_when_the_successor_withdraws() {
    let rigs = [Rig::new()];
    let [(_owner, owned), (mut successor, _expected)] = start_pair(&rigs).await;
    assert!(stranger_reads(&rigs[0]));
    successor.process.signal(Signal::TERM);
    successor.assert_exit(143);
    wait_until("reads are blocked again", || !stranger_reads(&rigs[0]));
    owned.write_and_flush(3).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn forced_claim_on_one_lun_ends_the_successor() {
    let rigs = [Rig::new(), Rig::new()];
    let [_owner, (mut successor, expected)] = start_pair(&rigs).await;
    let write = expected.start_write(2).await;
    rigs[1].run(3, &["--force", "--", "true"]).expect_success();
    successor.assert_passed_over();
    assert!(!write.await.unwrap());
    assert_eq!(rigs[0].image()[0], 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn successor_that_sleeps_through_a_third_owner_writes_nothing() {
    let rigs = [Rig::new()];
    let [(mut owner, _owned), (mut successor, expected)] = start_pair(&rigs).await;
    let mut third = Node::standby(&rigs, 3);
    let write = expected.start_write(2).await;
    successor.process.signal(Signal::STOP);
    owner.process.signal(Signal::TERM);
    wait_for(&owner.process, "handed_over");
    third.disk(0).await.write_and_flush(3).await;
    third.process.signal(Signal::TERM);
    third.assert_exit(143);
    owner.assert_exit(143);

    successor.process.signal(Signal::CONT);
    successor.assert_passed_over();
    assert!(!write.await.unwrap());
    assert_eq!(rigs[0].image()[0], 3);
    assert_eq!(rigs[0].status()["state"], "parked");
}

#[tokio::test(flavor = "multi_thread")]
async fn owner_parks_if_its_successor_has_died() {
    let rigs = [Rig::new()];
    let [(mut owner, _owned), (mut successor, _expected)] = start_pair(&rigs).await;
    successor.process.kill();
    owner.process.signal(Signal::TERM);
    owner.assert_exit(143);
    assert_eq!(events(&owner.process, "left").len(), 1, "{}", owner.process);
    assert_eq!(rigs[0].status()["state"], "parked");
    assert!(!stranger_reads(&rigs[0]));
    rigs[0].run(3, &["--", "true"]).expect_success();
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "long tier"]
    async fn owner_of_release_0_2_0_is_succeeded_when_it_parks() {
        let Some(released) = releases::programs("0.2.0") else { return };
        let rigs = [Rig::new()];
        let mut owner = Node::start_program(released.initiator, &rigs, 1, OWNER);
        let owned = owner.disk(0).await;
        let successor = Node::start(&rigs, 2, EARLY);
        let expected = successor.disk(0).await;
        owned.write_and_flush(1).await;
        let write = expected.start_write(2).await;
        owner.process.signal(Signal::TERM);
        owner.assert_exit(143);
        successor.assert_epoch(2);
        assert!(write.await.unwrap());
        assert_eq!(expected.read().await, 2);
    }
}
