//! Three initiators send random PERSISTENT RESERVE OUT commands to a real process, which is killed at random
//! points.
//!
//! The state after each restart must result from some serial order of the commands: every completed command
//! took effect as reported, each outstanding one did or did not, and nothing else changed. PRGENERATION is
//! included, to catch commands without a visible effect. The model is that of the target's unit tests.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use lunkeep_tests::random::Random;
use lunkeep_tests::target::{Folder, Target};
use lunkeep_tests::wire::{INITIATOR, opcode};
use lunkeep_tests::{programs, report};

use super::history::{Call, Outcome, State, is_linearizable};
use super::rules::{Model, ModelCommand, NODES};
use super::*;

/// Maximum commands per node in one run of the server. The commands of all nodes must fit in the
/// linearizability checker's 128-bit mask.
const COMMANDS_MAX: usize = 40;

const REGISTER_AND_MOVE: u8 = 7;

fn serve(folder: &Folder) -> Target {
    Target::serve(programs!(), ["--disk", &format!("{},size=16M", folder.name("disk.img"))])
}

fn login(target: &Target, node: u8) -> Peer {
    target.login(u16::from(node) + 1)
}

/// Reads the registrations, the reservation and PRGENERATION.
fn read_state(peer: &mut Peer) -> State {
    let generation = persistent_in(peer, 0, 0);
    assert_eq!(generation.status, GOOD, "{generation:?}");
    let generation = u32::from_be_bytes(generation.data[..4].try_into().unwrap());
    let mut model = Model::default();
    let kind = held(peer, 0).map(|(kind, _)| kind);
    model.held = kind.map(|kind| (kind, None));
    for (_, key, holds, _, name) in full_status(peer, 0) {
        let node = name.as_bytes().last().unwrap() - b'1';
        model.keys[usize::from(node)] = key;
        if let Some(kind) = kind.filter(|&kind| holds && kind < 7) {
            model.held = Some((kind, Some(node)));
        }
    }
    (model, generation)
}

/// Returns a random PERSISTENT RESERVE OUT command. Its keys come from a small set, so that it often
/// succeeds.
fn any_command(random: &mut Random, from: u8) -> ModelCommand {
    let action = [0, 0, 6, 6, 6, 1, 1, 2, 3, 4, 4, 5, 5, 7][pick(random, 14)];
    let kind = [1, 3, 5, 5, 6, 7, 8][pick(random, 7)];
    // Use few keys, so that two nodes often have the same key.
    let key = u64::try_from(pick(random, 4)).unwrap();
    let other = u64::try_from(pick(random, 4)).unwrap();
    let unregister = action == REGISTER_AND_MOVE && random.below(2) == 0;
    ModelCommand { from, action, kind, key, other, to: (from + 1) % NODES, unregister }
}

fn pick(random: &mut Random, below: u64) -> usize {
    usize::try_from(random.below(below)).unwrap()
}

/// CDB and parameter list.
fn encoded(ask: ModelCommand) -> ([u8; 10], Vec<u8>) {
    let (mut cdb, mut list) = basic(ask.action, ask.kind, ask.key, ask.other);
    if ask.action == REGISTER_AND_MOVE {
        let mut id = format!("{INITIATOR},i,0x80000000000{}", ask.to + 1).into_bytes();
        id.resize((id.len() + 1).next_multiple_of(4), 0);
        list.truncate(16);
        list.extend([0, u8::from(ask.unregister) << 1, 0, 1]);
        list.extend(u32::try_from(id.len() + 4).unwrap().to_be_bytes());
        list.extend([0x45, 0]);
        list.extend(u16::try_from(id.len()).unwrap().to_be_bytes());
        list.extend(id);
        cdb[8] = u8::try_from(list.len()).unwrap();
    }
    (cdb, list)
}

/// Sends one node's commands in sequence until the process dies.
fn node(mut peer: Peer, from: u8, clock: &AtomicUsize, mut random: Random) -> Vec<Call> {
    let mut calls = Vec::new();
    // The node's latest reservation key, which most commands must supply in order to succeed.
    let mut own = 0;
    while calls.len() < COMMANDS_MAX {
        let mut ask = any_command(&mut random, from);
        if random.below(4) > 0 {
            ask.key = own;
        }
        let (cdb, list) = encoded(ask);
        let sent = clock.fetch_add(1, Ordering::SeqCst);
        let frame = peer.command_frame(0, &cdb, 0xa1, u32::try_from(list.len()).unwrap()).data(list);
        peer.send(&frame);
        // A command aborted by another node gets no response, only a NOP-In that reopens the window.
        let answer = std::iter::from_fn(|| peer.receive()).find(|pdu| pdu.opcode() != opcode::NOP_IN);
        let Some(answer) = answer else {
            calls.push(Call { ask, sent, answered: None });
            return calls;
        };
        peer.exp_stat_sn = answer.word_at(24).wrapping_add(1);
        let sense = answer.data.get(2..).unwrap_or_default();
        let outcome = match (answer.bhs[3], sense.get(2).map(|key| key & 0xf)) {
            (GOOD, _) => Outcome::Good,
            (CONFLICT, _) => Outcome::Conflict,
            // A unit attention means that the command was not executed.
            (CHECK_CONDITION, Some(6)) => continue,
            (CHECK_CONDITION, Some(5)) => Outcome::Check(u16::from_be_bytes([sense[12], sense[13]])),
            other => panic!("{other:?}: {answer:02x?}"),
        };
        if outcome == Outcome::Good && matches!(ask.action, 0 | 6) {
            own = ask.other;
        }
        calls.push(Call { ask, sent, answered: Some((clock.fetch_add(1, Ordering::SeqCst), outcome)) });
    }
    calls
}

/// Starts the server with the reservation state `before`, and kills it while the nodes send commands. Returns
/// those commands in order.
fn run_process(folder: &Folder, random: &mut Random, before: &State) -> Vec<Call> {
    let target = serve(folder);
    let peers: Vec<_> = (0..NODES).map(|node| login(&target, node)).collect();
    let (clock, delay) = (Arc::new(AtomicUsize::new(0)), Duration::from_micros(random.below(25_000)));
    let threads: Vec<_> = (0..NODES)
        .zip(peers)
        .map(|(from, mut peer)| {
            if from == 0 {
                assert_eq!(
                    read_state(&mut peer),
                    *before,
                    "the reservation state changed before the workload began"
                );
            }
            let (clock, random) = (clock.clone(), Random::new(random.below(u64::MAX)));
            std::thread::spawn(move || node(peer, from, &clock, random))
        })
        .collect();
    std::thread::sleep(delay);
    target.kill();
    let mut calls: Vec<Call> = threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect();
    calls.sort_by_key(|call| call.sent);
    calls
}

fn state_after(folder: &Folder) -> State {
    let target = serve(folder);
    let state = read_state(&mut login(&target, 0));
    target.kill();
    state
}

#[test]
fn reservation_state_is_linearizable_across_kills() {
    let rounds = if report::long_tier() { 1000 } else { 12 };
    let seed = lunkeep_tests::random::seed("whatever_three_initiators_did_before_a_kill");
    let mut random = Random::new(seed);
    let folder = Folder::new();
    let mut before = state_after(&folder);
    assert_eq!(before, (Model::default(), 0));
    let (mut answered, mut open, mut kept) = (0, 0, 0);
    for round in 0..rounds {
        let calls = run_process(&folder, &mut random, &before);
        let after = state_after(&folder);
        assert!(
            is_linearizable(&before, &calls, &after),
            "round {round}: from {before:?} to {after:?} by {calls:#?}"
        );
        let unanswered: Vec<_> = calls.iter().filter(|call| call.answered.is_none()).collect();
        answered += calls.len() - unanswered.len();
        open += unanswered.len();
        // Count the runs whose final state shows that a command took effect although it got no response.
        if !unanswered.is_empty() {
            let told: Vec<_> = calls.iter().filter(|call| call.answered.is_some()).cloned().collect();
            kept += usize::from(!is_linearizable(&before, &told, &after));
        }
        before = after;
    }
    assert!(answered > 0, "no command was ever answered");
    report::table(
        "kills of a reservation workload",
        &format!(
            "{rounds} kills: {answered} commands answered, {open} not, {kept} times one of these is in the record"
        ),
    );
}

/// The linearizability check must reject a state that lacks a completed command, or that includes a command
/// which was never sent.
#[test]
fn negative_control_detects_lost_and_spurious_commands() {
    let ask =
        |from, action, other| ModelCommand { from, action, kind: 5, key: 0, other, to: 0, unregister: false };
    let call = |sent, ask, answered| Call { ask, sent, answered };
    let good = |at| Some((at, Outcome::Good));
    let calls = [call(0, ask(0, 0, 1), good(1)), call(2, ask(1, 6, 2), good(3)), call(4, ask(2, 0, 3), None)];
    let state = |keys, generation| (Model { keys, held: None }, generation);
    let start = state([0, 0, 0], 0);
    assert!(is_linearizable(&start, &calls, &state([1, 2, 0], 2)), "an unanswered command may be lost");
    assert!(is_linearizable(&start, &calls, &state([1, 2, 3], 3)), "an unanswered command may take effect");
    assert!(!is_linearizable(&start, &calls, &state([1, 0, 0], 1)), "the checker missed a lost command");
    assert!(
        !is_linearizable(&start, &calls, &state([1, 2, 2], 3)),
        "the checker accepted a key that the node never sent"
    );
    assert!(
        !is_linearizable(&start, &calls, &state([1, 2, 0], 3)),
        "the checker missed an extra PRGENERATION increment"
    );
}
