//! Tests the machine against a simple model of a logical unit.

mod others;

use std::collections::BTreeMap;
use std::num::NonZeroU16;

use lunkeep_common::name::{InitiatorPort, Isid};
use lunkeep_common::scsi::Asc;
use lunkeep_common::scsi::persistent::{
    Capabilities, FullStatus, Key, Registrant, ReservationType, TransportId,
};

use super::state::Step;
use super::*;

const KIND: ReservationType = ReservationType::ExclusiveAccess;
/// The simulated LUN identifies a nexus by its node number. This offset is added for the second target port.
const NEXT_PORT: u16 = 1000;
const OCCUPANT: &str = "a file system reaches into it";

fn id(node: u16) -> NodeId {
    NodeId::new(node).unwrap()
}

fn key(node: u16, kind: KeyKind, epoch: u32) -> Key {
    ClaimKey { cluster: NonZeroU16::new(7).unwrap(), node: id(node), kind, epoch }.key()
}

fn port(node: u16) -> InitiatorPort {
    let name = format!("iqn.2026-11.org.example:node{node}").parse().unwrap();
    InitiatorPort { name, isid: Isid([0x80, 0, 0, 0, 0, u8::try_from(node).unwrap()]) }
}

/// The value of `Unit::held` after `node` has reserved the unit.
fn holder(node: u16, kind: ReservationType) -> (Option<u16>, ReservationType) {
    ((!kind.is_all_registrants()).then_some(node), kind)
}

/// A logical unit that models the SPC-4 reservation rules that claims use.
#[derive(Default)]
struct Unit {
    registered: BTreeMap<u16, Key>,
    /// The reservation's holder and type. A holder of `None` means all registrants.
    held: Option<(Option<u16>, ReservationType)>,
    block: Vec<u8>,
    /// The unit has lost its reservation state.
    lost: bool,
    /// The LUN's last MiB holds data other than claim metadata.
    occupied: bool,
    resets: u32,
    flushes: u32,
    /// Injected results for the next commands.
    instead: Vec<Answer>,
    good_for_nobody: bool,
}

impl Unit {
    fn new() -> Self {
        Self { block: vec![0; 512], ..Self::default() }
    }

    fn status(&self) -> FullStatus {
        let holds = |node: u16| self.held.filter(|(holder, _)| holder.is_none_or(|holder| holder == node));
        let registrants = self.registered.iter().map(|(&node, &key)| Registrant {
            key,
            all_target_ports: false,
            holds: holds(node).map(|(_, kind)| kind),
            relative_target_port: 1 + node / NEXT_PORT,
            transport_id: TransportId::Port(port(node % NEXT_PORT)).into(),
        });
        FullStatus { generation: 0, registrants: registrants.collect() }
    }

    fn run(&mut self, node: u16, command: &Command) -> Answer {
        if !self.instead.is_empty() {
            return self.instead.remove(0);
        }
        let mine = self.registered.get(&node).copied();
        match command {
            Command::TestUnitReady => Answer::Good,
            Command::ReportCapabilities => Answer::Capabilities(Capabilities {
                replace_lost: false,
                compatible_handling: false,
                specify_initiator_ports: false,
                all_target_ports: false,
                persist_capable: true,
                persist_active: true,
                allow_commands: 0,
                types: ReservationType::ALL.to_vec(),
            }),
            Command::ReplaceLost { key, kind } if self.lost => {
                (self.lost, self.registered) = (false, BTreeMap::from([(node, *key)]));
                self.held = Some(holder(node, *kind));
                Answer::Good
            }
            Command::ReplaceLost { .. } => Answer::Failed("nothing is lost".into()),
            _ if self.lost => Answer::InformationLost,
            Command::ReadFullStatus => Answer::Status(Registrations::Each(self.status())),
            Command::RegisterAndIgnore { key } => {
                self.registered.insert(node, *key);
                Answer::Good
            }
            Command::ChangeKey { own, .. } if mine != Some(*own) => Answer::Conflict,
            Command::ChangeKey { new: Key(0), .. } => {
                self.registered.remove(&node);
                self.held =
                    self.held.filter(|(holder, _)| *holder != Some(node) && !self.registered.is_empty());
                Answer::Good
            }
            Command::ChangeKey { new, .. } => {
                self.registered.insert(node, *new);
                Answer::Good
            }
            Command::Reserve { own, kind }
                if mine != Some(*own) || self.held.is_some_and(|held| held != holder(node, *kind)) =>
            {
                Answer::Conflict
            }
            Command::Reserve { kind, .. } => {
                self.held = Some(holder(node, *kind));
                Answer::Good
            }
            Command::PreemptAndAbort { own, victim, kind } | Command::Preempt { own, victim, kind } => {
                self.preempt(node, *own, *victim, *kind)
            }
            Command::LogicalUnitReset => {
                self.resets += 1;
                Answer::Good
            }
            Command::ReadRecord
                if self.held.is_some_and(|(holder, kind)| {
                    let registrants = kind.admits_registrants() && mine.is_some();
                    !kind.admits_reads() && !registrants && holder != Some(node)
                }) =>
            {
                Answer::Conflict
            }
            Command::ReadRecord if self.occupied => Answer::Occupied { by: OCCUPANT.into() },
            Command::ReadRecord => Answer::Block(self.block.clone()),
            Command::WriteRecord { expected, .. } if *expected != self.block => Answer::Miscompare,
            Command::WriteRecord { new, .. } => {
                self.block = new.clone();
                Answer::Good
            }
            Command::Flush => {
                self.flushes += 1;
                Answer::Good
            }
        }
    }

    fn preempt(&mut self, node: u16, own: Key, victim: Key, kind: ReservationType) -> Answer {
        if self.registered.get(&node) != Some(&own) {
            return Answer::Conflict;
        }
        let all = matches!(self.held, Some((None, _))) && victim == Key(0);
        let hit: Vec<u16> =
            self.registered.iter().filter(|(_, key)| all || **key == victim).map(|(node, _)| *node).collect();
        if hit.is_empty() {
            return if self.good_for_nobody { Answer::Good } else { Answer::Conflict };
        }
        let takes =
            all || self.held.is_some_and(|(holder, _)| holder.is_some_and(|holder| hit.contains(&holder)));
        hit.iter().filter(|&&at| at != node).for_each(|at| {
            self.registered.remove(at);
        });
        if takes {
            self.held = Some(holder(node, kind));
        }
        Answer::Good
    }
}

struct Bench {
    unit: Unit,
    sent: Vec<Command>,
}

impl Bench {
    fn new() -> Self {
        Self { unit: Unit::new(), sent: Vec::new() }
    }

    /// Runs the machine until it has no more commands, and returns its events.
    fn run(&mut self, machine: &mut Machine) -> Vec<Event> {
        let node = machine.config.node.number();
        while let Some((id, command)) = machine.poll_command() {
            let answer = self.unit.run(node, &command);
            self.sent.push(command);
            machine.answer(id, answer);
        }
        std::iter::from_fn(|| machine.poll_event()).collect()
    }

    /// Runs the machine until a command matches `last`. Executes that command, but drops its response.
    fn lose_answer(&mut self, machine: &mut Machine, last: impl Fn(&Command) -> bool) {
        let node = machine.config.node.number();
        while let Some((id, command)) = machine.poll_command() {
            let answer = self.unit.run(node, &command);
            if last(&command) {
                machine.answer(id, Answer::Unknown);
                return;
            }
            machine.answer(id, answer);
        }
        panic!("the command never came");
    }

    fn owner(&mut self, node: u16) -> Machine {
        let mut machine = machine(node);
        machine.acquire().unwrap();
        let events = self.run(&mut machine);
        assert!(matches!(events[..], [Event::Owned { .. }]), "{events:?}");
        machine
    }
}

fn machine(node: u16) -> Machine {
    of_mode(node, Mode::Exclusive { fence_reads: true })
}

fn of_mode(node: u16, mode: Mode) -> Machine {
    Machine::new(Config { cluster: NonZeroU16::new(7).unwrap(), node: id(node), mode, block_len: 512 })
}

fn departed(victim: Key) -> EvictionProof {
    EvictionProof::new(victim, Evidence::Operator { reason: "test".into() })
}

#[test]
fn claiming_a_free_lun_sends_commands_in_the_right_order() {
    let mut bench = Bench::new();
    let owner = bench.owner(1);
    let own = key(1, KeyKind::Exclusive, 1);
    assert_eq!(owner.key(), Some(own));
    assert!(owner.permits().permit().is_some());
    assert_eq!(bench.unit.held, Some((Some(1), KIND)));
    assert_eq!(ClaimRecord::decode(&bench.unit.block), Ok(Some(ClaimRecord { key: own, epoch: 1 })));
    let at = |wanted: fn(&Command) -> bool| bench.sent.iter().position(wanted).unwrap();
    let order = [
        at(|c| matches!(c, Command::RegisterAndIgnore { .. })),
        at(|c| matches!(c, Command::Reserve { .. })),
        at(|c| matches!(c, Command::LogicalUnitReset)),
        at(|c| matches!(c, Command::WriteRecord { .. })),
    ];
    assert!(order.is_sorted(), "{:?}", bench.sent);
}

#[test]
fn takeover_must_name_the_owners_exact_key() {
    let mut bench = Bench::new();
    let old = bench.owner(1).key().unwrap();
    let mut other = machine(2);
    other.acquire().unwrap();
    assert_eq!(bench.run(&mut other), [Event::Failed(Failure::Busy { holder: Some(old) })]);
    assert!(!bench.unit.registered.contains_key(&2), "a refused node is not registered");

    other.take_over(&departed(key(1, KeyKind::Exclusive, 99))).unwrap();
    assert_eq!(bench.run(&mut other), [Event::Failed(Failure::LostRace { now: Some(old) })]);

    other.take_over(&departed(old)).unwrap();
    assert_eq!(bench.run(&mut other), [Event::Owned { epoch: 2 }]);
    assert_eq!(bench.unit.registered, BTreeMap::from([(2, key(2, KeyKind::Exclusive, 2))]));
}

#[test]
fn claim_epoch_is_not_reused_after_the_reservation_is_cleared() {
    let mut bench = Bench::new();
    let mut owner = bench.owner(1);
    (bench.unit.registered, bench.unit.held) = (BTreeMap::new(), None);
    owner.conflict();
    assert_eq!(bench.owner(2).key(), Some(key(2, KeyKind::Exclusive, 2)));
}

#[test]
fn takeover_of_a_foreign_reservation_increments_the_epoch() {
    let mut bench = Bench::new();
    bench.owner(1);
    bench.unit.registered = BTreeMap::from([(9, Key(0xabc))]);
    bench.unit.held = Some((Some(9), ReservationType::WriteExclusive));
    let mut machine = machine(2);
    machine.take_over(&departed(Key(0xabc))).unwrap();
    assert_eq!(bench.run(&mut machine), [Event::Owned { epoch: 2 }]);
    assert_eq!(bench.unit.registered, BTreeMap::from([(2, key(2, KeyKind::Exclusive, 2))]));
}

#[test]
fn claim_is_acquired_despite_a_lost_scsi_response() {
    let lost: [fn(&Command) -> bool; 4] = [
        |c| matches!(c, Command::Reserve { .. }),
        |c| matches!(c, Command::LogicalUnitReset),
        |c| matches!(c, Command::WriteRecord { .. }),
        |c| matches!(c, Command::RegisterAndIgnore { .. }),
    ];
    for last in lost {
        let mut bench = Bench::new();
        let mut machine = machine(1);
        machine.acquire().unwrap();
        bench.lose_answer(&mut machine, last);
        assert!(machine.poll_command().is_none(), "a command was sent while disconnected");
        machine.connected();
        assert_eq!(bench.run(&mut machine), [Event::Owned { epoch: 1 }]);
        assert!(bench.unit.resets > 0);
        let unregisters = |c: &&Command| matches!(c, Command::ChangeKey { new: Key(0), .. });
        assert_eq!(bench.sent.iter().find(unregisters), None);
    }
}

#[test]
fn restarted_owner_gets_new_epoch() {
    let mut bench = Bench::new();
    drop(bench.owner(1));
    assert_eq!(bench.owner(1).key(), Some(key(1, KeyKind::Exclusive, 2)));
    assert_eq!(bench.unit.resets, 2);
}

#[test]
fn write_permits_are_revoked_when_claim_is_lost_or_suspended() {
    type Trigger = fn(&mut Machine);
    let triggers: [(&str, Trigger, Phase); 6] = [
        ("conflict", Machine::conflict, Phase::Lost),
        ("preempted", |m| m.attention(Asc::RESERVATIONS_PREEMPTED), Phase::Lost),
        ("registration preempted", |m| m.attention(Asc::REGISTRATIONS_PREEMPTED), Phase::Lost),
        ("reset", |m| m.attention(Asc::BUS_DEVICE_RESET), Phase::Verifying),
        ("cleared", |m| m.attention(Asc::COMMANDS_CLEARED_BY_ANOTHER_INITIATOR), Phase::Verifying),
        ("session", Machine::disconnected, Phase::Verifying),
    ];
    for (name, trigger, phase) in triggers {
        let mut bench = Bench::new();
        let mut owner = bench.owner(1);
        let permit = owner.permits().permit().unwrap();
        trigger(&mut owner);
        assert!(!permit.is_live() && owner.permits().permit().is_none(), "{name}");
        assert_eq!(owner.phase(), phase, "{name}");
        let reported = owner.poll_event().unwrap();
        let lost = matches!(reported, Event::Lost(_));
        assert!(
            lost == (phase == Phase::Lost) && (lost || reported == Event::Suspended),
            "{name}: {reported:?}"
        );
    }
}

#[test]
fn capacity_change_does_not_suspend_the_claim() {
    let mut bench = Bench::new();
    let mut owner = bench.owner(1);
    owner.attention(Asc::CAPACITY_DATA_CHANGED);
    assert_eq!((owner.phase(), owner.poll_event()), (Phase::Owned, None));
}

#[test]
fn claim_resumes_after_reconnect_unless_it_was_preempted() {
    let mut bench = Bench::new();
    let mut owner = bench.owner(1);
    owner.disconnected();
    owner.connected();
    assert_eq!(bench.run(&mut owner), [Event::Suspended, Event::Resumed]);
    assert!(owner.permits().permit().is_some());

    owner.disconnected();
    let mut other = machine(2);
    other.take_over(&departed(owner.key().unwrap())).unwrap();
    assert_eq!(bench.run(&mut other), [Event::Owned { epoch: 2 }]);
    owner.connected();
    let by = Some(key(2, KeyKind::Exclusive, 2));
    assert_eq!(bench.run(&mut owner), [Event::Suspended, Event::Lost(Loss::Preempted { by })]);

    (bench.unit.registered, bench.unit.held) = (BTreeMap::new(), None);
    other.watch();
    assert_eq!(bench.run(&mut other), [Event::Lost(Loss::ReservationGone)]);
}

#[test]
fn lost_claim_never_reregisters() {
    let mut bench = Bench::new();
    let mut owner = bench.owner(1);
    (bench.unit.registered, bench.unit.held) = (BTreeMap::new(), None);
    bench.sent.clear();
    owner.disconnected();
    owner.connected();
    bench.run(&mut owner);
    owner.watch();
    owner.connected();
    bench.run(&mut owner);
    assert_eq!(owner.phase(), Phase::Lost);
    assert_eq!(bench.unit.registered, BTreeMap::new(), "{:?}", bench.sent);
}

#[test]
fn lun_stays_reserved_but_claimable_after_its_owner_leaves() {
    let mut bench = Bench::new();
    let mut owner = bench.owner(1);
    owner.park(None).unwrap();
    assert!(owner.permits().permit().is_none());
    assert_eq!(bench.run(&mut owner), [Event::Drain]);
    assert_eq!(bench.unit.flushes, 0, "flushed before the requests were drained");
    owner.drained();
    let parked = key(1, KeyKind::Parked, 1);
    assert_eq!(bench.run(&mut owner), [Event::Parked { key: parked }]);
    assert_eq!((bench.unit.flushes, bench.unit.held), (1, Some((Some(1), KIND))), "the unit stays reserved");

    assert_eq!(bench.owner(2).key(), Some(key(2, KeyKind::Exclusive, 2)));
}

#[test]
fn owner_keeps_its_claim_if_the_final_flush_fails() {
    let mut bench = Bench::new();
    let mut owner = bench.owner(1);
    owner.park(None).unwrap();
    bench.unit.instead = vec![Answer::Failed("WRITE ERROR".into())];
    owner.drained();
    let reason = "WRITE ERROR".to_owned();
    assert_eq!(bench.run(&mut owner), [Event::Drain, Event::NotParked { reason }, Event::Resumed]);
    assert_eq!(owner.phase(), Phase::Owned);
}

#[test]
fn giving_up_a_claim_succeeds_despite_a_lost_scsi_response() {
    for last in
        [(|c| matches!(c, Command::ChangeKey { .. })) as fn(&Command) -> bool, |c| *c == Command::Flush]
    {
        let mut bench = Bench::new();
        let mut owner = bench.owner(1);
        owner.park(None).unwrap();
        owner.drained();
        bench.lose_answer(&mut owner, last);
        owner.connected();
        let key = key(1, KeyKind::Parked, 1);
        assert_eq!(bench.run(&mut owner), [Event::Drain, Event::Parked { key }]);
    }
}

#[test]
fn claim_fails_if_its_metadata_block_holds_foreign_data() {
    let mut bench = Bench::new();
    bench.unit.block = vec![0xeb; 512];
    let mut machine = machine(1);
    machine.acquire().unwrap();
    assert_eq!(bench.run(&mut machine), [Event::Failed(Failure::Record(RecordError::Foreign))]);
    assert_eq!(bench.unit.block, vec![0xeb; 512]);
    assert_eq!((bench.unit.held, bench.unit.registered.len()), (None, 0));
}

#[test]
fn target_without_fencing_is_rejected() {
    let unfit = |answers: Vec<Answer>, good_for_nobody: bool| {
        let mut bench = Bench::new();
        bench.unit.good_for_nobody = good_for_nobody;
        let mut machine = machine(1);
        machine.acquire().unwrap();
        for answer in answers {
            let (id, command) = machine.poll_command().unwrap();
            let real = bench.unit.run(1, &command);
            machine.answer(id, if answer == Answer::Good { real } else { answer });
        }
        let events = bench.run(&mut machine);
        assert_eq!((bench.unit.held, bench.unit.registered.len()), (None, 0));
        match &events[..] {
            [Event::Failed(Failure::Unfit { reason })] => reason.clone(),
            other => panic!("{other:?}"),
        }
    };
    let good = |n: usize| vec![Answer::Good; n];
    let without = [good(1), vec![Answer::NotSupported]].concat();
    assert_eq!(unfit(without, false), "it does not report what its reservations can do");
    let without = [good(5), vec![Answer::NotSupported]].concat();
    assert_eq!(unfit(without, false), "it has no PREEMPT AND ABORT");
    assert_eq!(unfit(good(0), true), "it answers GOOD to PREEMPT AND ABORT with a key that nobody has");
}

#[test]
fn command_error_does_not_make_the_target_unfit() {
    let busy = (Answer::Failed("busy".into()), "busy");
    let rejected = (Answer::NotSupported, "the target rejected a claim command as unsupported");
    // The positions of REPORT CAPABILITIES, READ FULL STATUS and the PREEMPT AND ABORT probe.
    for (failing, (answer, reason)) in [(1, &busy), (2, &rejected), (5, &busy)] {
        let (mut bench, mut machine) = (Bench::new(), machine(1));
        machine.acquire().unwrap();
        for index in 0..=failing {
            let (id, command) = machine.poll_command().unwrap();
            let real = bench.unit.run(1, &command);
            machine.answer(id, if index == failing { answer.clone() } else { real });
        }
        assert_eq!(bench.run(&mut machine), [Event::Failed(Failure::Command { reason: (*reason).into() })]);
        assert_eq!((bench.unit.held, bench.unit.registered.len()), (None, 0));
    }
}

#[test]
fn claim_attempt_fails_after_too_many_lost_sessions() {
    let mut machine = machine(1);
    machine.acquire().unwrap();
    for _ in 0..=crate::limits::CLAIM_SESSIONS_MAX {
        machine.disconnected();
        machine.connected();
    }
    let times = crate::limits::CLAIM_SESSIONS_MAX + 1;
    assert_eq!(machine.poll_event(), Some(Event::Failed(Failure::Sessions { times })));
    assert_eq!(machine.phase(), Phase::Idle);
}

#[test]
fn endless_unit_attentions_fail_the_claim_attempt() {
    let mut bench = Bench::new();
    bench.unit.instead = vec![Answer::Attention(Asc::POWER_ON); 5];
    assert_eq!(bench.owner(1).phase(), Phase::Owned);

    let mut bench = Bench::new();
    bench.unit.instead = vec![Answer::Attention(Asc::POWER_ON); 64];
    let mut machine = machine(1);
    machine.acquire().unwrap();
    let events = bench.run(&mut machine);
    assert!(matches!(events[..], [Event::Failed(Failure::Command { .. })]), "{events:?}");
}

#[test]
fn node_can_fence_another_node_that_shares_the_lun() {
    let mut bench = Bench::new();
    let mut first = of_mode(1, Mode::Shared { incarnation: 10 });
    let mut second = of_mode(2, Mode::Shared { incarnation: 20 });
    first.acquire().unwrap();
    assert_eq!(bench.run(&mut first), [Event::Owned { epoch: 10 }]);
    let resets = bench.unit.resets;
    second.acquire().unwrap();
    assert_eq!(bench.run(&mut second), [Event::Owned { epoch: 20 }]);
    assert_eq!(bench.unit.resets, resets, "a joining node reset the LUN");

    let victim = second.key().unwrap();
    first.fence(&departed(victim)).unwrap();
    assert_eq!(bench.run(&mut first), [Event::Fenced { victim }]);
    second.watch();
    let events = bench.run(&mut second);
    assert!(matches!(events[..], [Event::Lost(Loss::Preempted { .. })]), "{events:?}");

    let mut exclusive = machine(3);
    exclusive.acquire().unwrap();
    assert_eq!(bench.run(&mut exclusive), [Event::Failed(Failure::Busy { holder: None })]);
}

#[test]
fn shared_lun_can_be_claimed_exclusively_after_all_nodes_leave() {
    let mut bench = Bench::new();
    for node in [1, 2] {
        let mut shared = of_mode(node, Mode::Shared { incarnation: 1 });
        shared.acquire().unwrap();
        bench.run(&mut shared);
        shared.park(None).unwrap();
        shared.drained();
        bench.run(&mut shared);
    }
    assert_eq!(bench.unit.held, Some((None, ReservationType::WriteExclusiveAllRegistrants)));
    assert_eq!(bench.owner(3).key(), Some(key(3, KeyKind::Exclusive, 1)));
    assert_eq!(bench.unit.registered.len(), 1);
}

#[test]
fn joining_a_shared_lun_removes_keys_of_nodes_that_left() {
    let mut bench = Bench::new();
    let mut stays = of_mode(1, Mode::Shared { incarnation: 1 });
    stays.acquire().unwrap();
    bench.run(&mut stays);
    for node in 2..9 {
        let mut shared = of_mode(node, Mode::Shared { incarnation: 1 });
        shared.acquire().unwrap();
        assert_eq!(bench.run(&mut shared), [Event::Owned { epoch: 1 }]);
        let registered: Vec<u16> = bench.unit.registered.keys().copied().collect();
        assert_eq!(registered, [1, node]);
        shared.park(None).unwrap();
        shared.drained();
        bench.run(&mut shared);
        assert!(bench.unit.held.is_some());
    }
    stays.watch();
    assert_eq!(bench.run(&mut stays), [Event::StillOurs]);
}

#[test]
fn joining_a_shared_lun_fails_if_fenced_during_key_cleanup() {
    let mut bench = Bench::new();
    let mut first = of_mode(1, Mode::Shared { incarnation: 10 });
    let mut left = of_mode(2, Mode::Shared { incarnation: 20 });
    for machine in [&mut first, &mut left] {
        machine.acquire().unwrap();
        bench.run(machine);
    }
    left.park(None).unwrap();
    left.drained();
    bench.run(&mut left);
    let mut third = of_mode(3, Mode::Shared { incarnation: 30 });
    third.acquire().unwrap();
    while third.step != Step::Purge {
        let (id, command) = third.poll_command().unwrap();
        let answer = bench.unit.run(3, &command);
        third.answer(id, answer);
    }
    first.fence(&departed(third.key().unwrap())).unwrap();
    bench.run(&mut first);
    assert_eq!(bench.run(&mut third), [Event::Failed(Failure::LostRace { now: None })]);
}

#[test]
fn exclusive_takeover_of_shared_lun_removes_all_other_keys() {
    let mut bench = Bench::new();
    for node in [1, 2] {
        let mut shared = of_mode(node, Mode::Shared { incarnation: 1 });
        shared.acquire().unwrap();
        bench.run(&mut shared);
    }
    let mut exclusive = machine(3);
    exclusive.take_over(&departed(Key(0))).unwrap();
    assert_eq!(bench.run(&mut exclusive), [Event::Owned { epoch: 1 }]);
    assert_eq!(bench.unit.registered, BTreeMap::from([(3, key(3, KeyKind::Exclusive, 1))]));
}

/// Node 2 takes the LUN over from node 1 and gives it up. Node 3's takeover from node 1 must then fail if it
/// uses `EvictionProof::directly`, even though the LUN is free.
#[test]
fn takeover_detects_that_another_node_owned_the_lun_meanwhile() {
    let mut bench = Bench::new();
    let mut first = bench.owner(1);
    let over = first.key().unwrap();
    first.park(None).unwrap();
    first.drained();
    bench.run(&mut first);
    let mut second = machine(2);
    second.take_over(&departed(over).directly()).unwrap();
    assert_eq!(bench.run(&mut second), [Event::Owned { epoch: 2 }], "the first takeover must succeed");
    second.park(None).unwrap();
    second.drained();
    bench.run(&mut second);

    let mut late = machine(3);
    late.take_over(&departed(over).directly()).unwrap();
    let now = Some(key(2, KeyKind::Parked, 2));
    assert_eq!(bench.run(&mut late), [Event::Failed(Failure::LostRace { now })]);
    late.take_over(&departed(over)).unwrap();
    assert_eq!(bench.run(&mut late), [Event::Owned { epoch: 3 }], "a plain takeover must succeed");
}

#[test]
fn operations_invalid_for_the_claims_state_are_rejected() {
    let mut bench = Bench::new();
    let mut owner = bench.owner(1);
    assert_eq!(owner.acquire(), Err(Phase::Owned));
    assert_eq!(
        owner.fence(&departed(Key(1))),
        Err(Phase::Owned),
        "an exclusive claim has no other holder to fence"
    );
    assert_eq!(machine(2).park(None), Err(Phase::Idle));
}

#[test]
fn response_from_before_a_reconnect_is_ignored() {
    let mut machine = machine(1);
    machine.acquire().unwrap();
    let (old, _) = machine.poll_command().unwrap();
    machine.disconnected();
    machine.connected();
    machine.answer(old, Answer::Good);
    let (new, command) = machine.poll_command().unwrap();
    assert!(new > old && command == Command::TestUnitReady);
}

#[test]
fn lun_can_be_shared_after_its_exclusive_owner_leaves() {
    let mut bench = Bench::new();
    let mut owner = bench.owner(1);
    owner.park(None).unwrap();
    owner.drained();
    bench.run(&mut owner);
    for node in [1, 2, 3] {
        let mut shared = of_mode(node, Mode::Shared { incarnation: 5 });
        shared.acquire().unwrap();
        assert_eq!(bench.run(&mut shared), [Event::Owned { epoch: 5 }], "node {node}");
    }
    assert_eq!(bench.unit.held, Some((None, ReservationType::WriteExclusiveAllRegistrants)));
}

#[test]
fn restarted_exclusive_owner_can_claim_in_shared_mode() {
    let mut bench = Bench::new();
    drop(bench.owner(1));
    let mut shared = of_mode(1, Mode::Shared { incarnation: 5 });
    shared.acquire().unwrap();
    assert_eq!(bench.run(&mut shared), [Event::Owned { epoch: 5 }]);
    let mut other = of_mode(2, Mode::Shared { incarnation: 6 });
    other.acquire().unwrap();
    assert_eq!(bench.run(&mut other), [Event::Owned { epoch: 6 }]);
}

#[test]
fn shared_claim_fails_while_lun_has_an_exclusive_owner() {
    let mut bench = Bench::new();
    let holder = bench.owner(1).key();
    let mut shared = of_mode(2, Mode::Shared { incarnation: 5 });
    shared.acquire().unwrap();
    assert_eq!(bench.run(&mut shared), [Event::Failed(Failure::Busy { holder })]);
}

/// Lets two state machines race to claim the LUN. They use different initiator ports, but the same node
/// number and so the same key. The first wins. Returns the second's events and the number of LUN resets.
fn race_with_same_node_id(knows_port: bool) -> (Vec<Event>, u32) {
    let mut bench = Bench::new();
    let number = |at: u16| if knows_port { machine(7).at(port(at)) } else { machine(7) };
    let (mut first, mut second) = (number(1), number(2));
    let step = |bench: &mut Bench, machine: &mut Machine, at: u16| {
        let Some((id, command)) = machine.poll_command() else { return false };
        let answer = bench.unit.run(at, &command);
        machine.answer(id, answer);
        true
    };
    first.acquire().unwrap();
    second.acquire().unwrap();
    while second.step != Step::Win && step(&mut bench, &mut second, 2) {}
    while step(&mut bench, &mut first, 1) {}
    assert_eq!(first.phase(), Phase::Owned);
    // The second machine loses its session, and reads the reservation again.
    second.disconnected();
    second.connected();
    while step(&mut bench, &mut second, 2) {}
    (std::iter::from_fn(|| second.poll_event()).collect(), bench.unit.resets)
}

#[test]
fn reservation_with_same_key_on_another_port_is_not_treated_as_ours() {
    let (events, resets) = race_with_same_node_id(true);
    assert!(matches!(events[..], [Event::Failed(_)]) && resets == 1, "{events:?}");
    assert_eq!(
        race_with_same_node_id(false).1,
        2,
        "control: without the port check, both nodes must reset the LUN"
    );
}

#[test]
fn node_fenced_while_joining_does_not_register_again() {
    for fenced in [false, true] {
        let mut bench = Bench::new();
        let mut first = of_mode(1, Mode::Shared { incarnation: 10 });
        first.acquire().unwrap();
        bench.run(&mut first);
        let mut second = of_mode(2, Mode::Shared { incarnation: 20 });
        second.acquire().unwrap();
        bench.lose_answer(&mut second, |command| matches!(command, Command::RegisterAndIgnore { .. }));
        if fenced {
            first.fence(&departed(second.key().unwrap())).unwrap();
            bench.run(&mut first);
        }
        second.connected();
        let events = bench.run(&mut second);
        assert_eq!(
            events,
            [if fenced {
                Event::Failed(Failure::LostRace { now: None })
            } else {
                Event::Owned { epoch: 20 }
            }]
        );
    }
}
