//! Heartbeats that compete with data for a slow link, and standbys that compete for a takeover.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use lunkeep_common::pdu::InitiatorHeader;
use lunkeep_initiator::{Disk, Options};
use lunkeep_tests::liar::{Liar, Lie};
use lunkeep_tests::process::{Daemon, TIMEOUT, run};
use lunkeep_tests::relay::{Passed, Relay};
use lunkeep_tests::report::{long_tier, table};
use lunkeep_tests::slow_relay::SlowRelay;
use tokio::task::JoinSet;

use super::standby_rig::{Rig, SIZE, events, wait_for};

const MIB: u64 = 1 << 20;

fn url(rig: &Rig, portal: SocketAddr) -> String {
    rig.target.url(0).replace(&rig.target.portal().to_string(), &portal.to_string())
}

/// Submits `total` bytes at once, in requests of `len`.
async fn transfer(disk: &Disk, writes: bool, len: u64, total: u64) {
    let requests: JoinSet<_> = (0..total / len)
        .map(|index| {
            let (disk, offset) = (disk.clone(), index * len % SIZE);
            async move {
                if writes {
                    disk.write(offset, vec![7; usize::try_from(len).unwrap()]).await
                } else {
                    disk.read(offset, len).await.map(drop)
                }
            }
        })
        .collect();
    requests.join_all().await.into_iter().for_each(Result::unwrap);
}

/// Checks that the owner keeps its claim while it saturates a slow link. Transferring 16 MiB takes 6.7 s,
/// longer than the standby's timeout plus its reconnection allowance.
async fn keeps_claim(writes: bool, len: u64) {
    let rig = Rig::new();
    let link = SlowRelay::to(rig.target.portal(), 20);
    let options = Options::new(&url(&rig, link.portal())).state_dir(rig.folder.file("owner")).node(1);
    let claim = options.heartbeat(true).path_timeout(TIMEOUT).acquire().await.unwrap();
    let standby = rig.start(2, &["--standby"]);
    assert_eq!(wait_for(&standby, "waiting")["replaceable"], true);
    transfer(&claim, writes, len, if long_tier() { 64 * MIB } else { 16 * MIB }).await;
    claim.flush().await.unwrap();
    assert!(events(&standby, "taking_over").is_empty(), "{standby}");
}

#[tokio::test(flavor = "multi_thread")]
async fn owner_keeps_claim_while_saturating_slow_link() {
    let loads = [(false, MIB), (true, MIB), (true, 128 << 10)];
    let runs: JoinSet<_> = loads.into_iter().map(|(writes, len)| keeps_claim(writes, len)).collect();
    runs.join_all().await;
}

/// Negative control: I/O to a LUN opened without a claim is not throttled, so on a slow link a reservation
/// command queues behind the read data.
#[tokio::test(flavor = "multi_thread")]
async fn unthrottled_reads_delay_reservation_commands_on_slow_link() {
    use lunkeep_initiator::block::{BlockDevice as _, Io, Lun, LunConfig};
    use lunkeep_initiator::iscsi::commands::PersistentReadKeys;
    use lunkeep_initiator::iscsi::engine::Config;
    use lunkeep_initiator::iscsi::engine::state::StateFolder;

    let rig = Rig::new();
    let link = SlowRelay::to(rig.target.portal(), 20);
    let slot = StateFolder::open(&rig.folder.file("plain")).unwrap().take_slot(None).unwrap();
    let url = lunkeep_common::text::url::parse(&url(&rig, link.portal())).unwrap();
    let engine = Config::new(slot.identity().clone()).unwrap();
    let lun = Lun::open(LunConfig::new(engine, url.portal, url.target, url.lun)).await.unwrap();
    let mut reads: JoinSet<_> =
        (0..16).map(|at| lun.submit(Io::Read { offset: at * MIB, len: MIB })).collect();
    reads.join_next().await.unwrap().unwrap().unwrap();
    let answered = tokio::time::timeout(Duration::from_secs(2), lun.run(&PersistentReadKeys)).await;
    assert!(answered.is_err(), "the link is not slow enough to test anything");
    assert_eq!(link.connections(), 1);
}

/// Returns the number of PERSISTENT RESERVE OUT commands, and how many of them start a takeover attempt.
/// REGISTER is not counted, because heartbeats use it.
fn reservation_commands(relay: &Relay) -> (usize, usize) {
    const REGISTER_AND_IGNORE: u8 = 6;
    let actions = relay.passed().into_iter().filter_map(|pdu| match pdu {
        Passed::Request(InitiatorHeader::ScsiCommand(command)) if command.cdb[0] == 0x5f => {
            Some(command.cdb[1] & 0x1f).filter(|&action| action != 0)
        }
        _ => None,
    });
    let actions: Vec<_> = actions.collect();
    (actions.len(), actions.iter().filter(|&&action| action == REGISTER_AND_IGNORE).count())
}

#[test]
fn at_most_half_of_standbys_attempt_takeover() {
    const STANDBYS: usize = 32;
    let rig = Rig::new();
    let relay = Relay::to(rig.target.portal());
    let mut owner = rig.start(100, &["--standby"]);
    wait_for(&owner, "claimed");
    let start = |node| {
        let socket = rig.folder.name(&format!("{node}.sock"));
        let flags = ["--standby", "--json", "--socket", &socket];
        Daemon::start(&mut rig.command(&url(&rig, relay.portal()), node, &flags))
    };
    let standbys: Vec<_> = (1..).take(STANDBYS).map(start).collect();
    standbys.iter().for_each(|standby| drop(wait_for(standby, "waiting")));
    // Let all standbys see heartbeats, so that their timeouts expire together.
    std::thread::sleep(Duration::from_secs(1));
    owner.kill();
    for standby in &standbys {
        standby.wait_for_output(|lines| lines.iter().any(|line| line.contains("\"epoch\":2")).then_some(()));
    }
    let (commands, attempts) = reservation_commands(&relay);
    let result =
        format!("{attempts} of {STANDBYS} standbys attempted the takeover, with {commands} commands");
    table("standby-contention", &result);
    assert!((1..=STANDBYS / 2).contains(&attempts), "{result}");
}

/// Answers the fencing probe, which is the first PREEMPT AND ABORT, with this sense. Returns the URL, and the
/// number of probes. A fault of the target would not do: it could hit a heartbeat, which has the same opcode.
fn fail_first_probe(rig: &Rig, key: u8, code: u8) -> (String, Arc<AtomicUsize>) {
    const PREEMPT_AND_ABORT: [u8; 2] = [0x5f, 0x05];
    let probes = Arc::new(AtomicUsize::new(0));
    let counter = probes.clone();
    let responses = move |pdu: &mut Lie| {
        let is_probe = pdu.status().is_some() && pdu.cdb.is_some_and(|cdb| cdb[..2] == PREEMPT_AND_ABORT);
        if is_probe && counter.fetch_add(1, Ordering::SeqCst) == 0 {
            pdu.set_sense(key, code);
        }
    };
    let liar = Liar::to(rig.target.portal(), Box::new(|_| {}), Box::new(responses));
    (url(rig, liar.portal()), probes)
}

#[test]
fn standby_retries_an_aborted_fencing_probe() {
    let rig = Rig::new();
    let (url, probes) = fail_first_probe(&rig, 0x0b, 0x00);
    let flags = ["--standby", "--json", "--socket", &rig.folder.name("1.sock")];
    let standby = Daemon::start(&mut rig.command(&url, 1, &flags));
    assert_eq!(wait_for(&standby, "claimed")["epoch"], 1);
    assert_eq!(probes.load(Ordering::SeqCst), 2);
}

#[test]
fn standby_exits_if_the_fencing_probe_is_an_illegal_request() {
    let rig = Rig::new();
    let (url, _) = fail_first_probe(&rig, 0x05, 0x26);
    let outcome = run(&mut rig.command(&url, 1, &["--standby", "--", "true"]), TIMEOUT);
    assert!(!outcome.success());
    let output = outcome.stdout + &outcome.stderr;
    assert!(output.contains("it has no PREEMPT AND ABORT"), "{output}");
}
