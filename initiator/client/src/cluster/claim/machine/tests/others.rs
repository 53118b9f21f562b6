//! Other users of the LUN: other software, other clusters, and concurrent claimants.

use super::*;

const SHARED: ReservationType = ReservationType::WriteExclusiveAllRegistrants;
/// The reservation type that other cluster software uses.
const REGISTRANTS_ONLY: ReservationType = ReservationType::WriteExclusiveRegistrantsOnly;

impl Bench {
    /// A unit with these registrations and this reservation.
    fn used(registered: &[(u16, Key)], held: Option<(Option<u16>, ReservationType)>) -> Self {
        let unit = Unit { registered: registered.iter().copied().collect(), held, ..Unit::new() };
        Self { unit, ..Self::new() }
    }

    fn acquire(&mut self, machine: &mut Machine) -> Vec<Event> {
        machine.acquire().unwrap();
        self.run(machine)
    }

    fn take_over(&mut self, machine: &mut Machine, victim: Key) -> Vec<Event> {
        machine.take_over(&departed(victim)).unwrap();
        self.run(machine)
    }

    fn park(&mut self, machine: &mut Machine) {
        machine.park(None).unwrap();
        machine.drained();
        assert!(matches!(self.run(machine)[..], [Event::Drain, Event::Parked { .. }]));
    }

    /// Starts a claim attempt on each machine, and interleaves their commands until all have registered.
    fn register<const N: usize>(&mut self, mut machines: [&mut Machine; N]) {
        machines.iter_mut().for_each(|machine| machine.acquire().unwrap());
        while machines.iter().any(|machine| machine.step != Step::Probe) {
            for machine in &mut machines {
                let (id, command) = machine.poll_command().unwrap();
                let answer = self.unit.run(machine.config.node.number(), &command);
                machine.answer(id, answer);
            }
        }
    }
}

fn shared(node: u16) -> Machine {
    of_mode(node, Mode::Shared { incarnation: 5 })
}

fn busy(holder: Option<Key>) -> [Event; 1] {
    [Event::Failed(Failure::Busy { holder })]
}

#[test]
fn epoch_is_not_reused_after_other_software_held_the_lun() {
    let mut bench = Bench::new();
    bench.owner(1);
    bench.unit.registered = BTreeMap::from([(9, Key(0xabc))]);
    bench.unit.held = Some((Some(9), KIND));
    assert_eq!(bench.take_over(&mut machine(1), Key(0xabc)), [Event::Owned { epoch: 2 }]);
}

#[test]
fn exclusive_claim_fails_if_a_node_starts_sharing_the_lun_meanwhile() {
    let mut bench = Bench::new();
    let mut left = shared(1);
    bench.acquire(&mut left);
    bench.park(&mut left);
    let mut alone = machine(2);
    bench.register([&mut alone]);
    let mut shares = shared(3);
    assert_eq!(bench.acquire(&mut shares), [Event::Owned { epoch: 5 }]);
    assert_eq!(bench.run(&mut alone), busy(None));
    shares.watch();
    assert_eq!(bench.run(&mut shares), [Event::StillOurs]);
}

#[test]
fn only_one_of_two_racing_exclusive_claims_succeeds() {
    let mut bench = Bench::new();
    let mut left = shared(1);
    bench.acquire(&mut left);
    bench.park(&mut left);
    let mut two = [machine(2), machine(3)];
    bench.register(two.each_mut());
    let [first, second] = two.each_mut().map(|machine| bench.run(machine));
    assert!(matches!(first[..], [Event::Owned { .. }]), "{first:?}");
    assert!(matches!(second[..], [Event::Failed(_)]), "{second:?}");
}

#[test]
fn node_cannot_join_another_clusters_shared_claim() {
    let mut bench = Bench::new();
    let mut first = shared(1);
    bench.acquire(&mut first);
    let config = Config { cluster: NonZeroU16::new(8).unwrap(), ..shared(2).config };
    let mut second = Machine::new(config);
    assert_eq!(bench.acquire(&mut second), busy(first.key()));
    assert!(!bench.unit.registered.contains_key(&2), "a registered node could write");

    assert_eq!(bench.take_over(&mut second, first.key().unwrap()), [Event::Owned { epoch: 5 }]);
    first.watch();
    let events = bench.run(&mut first);
    assert!(matches!(events[..], [Event::Lost(_)]), "{events:?}");

    bench.park(&mut second);
    assert_eq!(bench.acquire(&mut shared(3)), [Event::Owned { epoch: 5 }], "a departed node blocks no claim");
}

#[test]
fn at_most_one_of_two_racing_clusters_gets_a_shared_claim() {
    let mut bench = Bench::new();
    let config = Config { cluster: NonZeroU16::new(8).unwrap(), ..shared(2).config };
    let (mut first, mut second) = (shared(1), Machine::new(config));
    bench.register([&mut first, &mut second]);
    let ended = [bench.run(&mut first), bench.run(&mut second)];
    let owners = ended.iter().flatten().filter(|event| matches!(event, Event::Owned { .. })).count();
    assert!(owners <= 1, "{ended:?}");
}

#[test]
fn failed_claim_does_not_change_whether_lun_is_reserved() {
    let parked = key(2, KeyKind::Parked, 1);
    for mut bench in [Bench::new(), Bench::used(&[(2, parked)], Some(holder(2, KIND)))] {
        let (was_reserved, mut machine) =
            (bench.unit.held.is_some(), of_mode(1, Mode::Exclusive { fence_reads: true }));
        machine.acquire().unwrap();
        while let Some((id, command)) = machine.poll_command() {
            let answer = match command {
                Command::WriteRecord { .. } => Answer::Failed("no space".into()),
                _ => bench.unit.run(1, &command),
            };
            machine.answer(id, answer);
        }
        assert!(matches!(bench.run(&mut machine)[..], [Event::Failed(Failure::Command { .. })]));
        assert_eq!(bench.unit.held.is_some(), was_reserved);
    }
}

/// A key with a different layout prevents joining, unless the joining node itself left that key behind. In
/// that case the key is removed.
#[test]
fn nodes_with_different_disk_layouts_cannot_share_a_lun() {
    let mut whole_disk = KeyFlags::default();
    whole_disk.whole_disk = true;
    let sharer = ClaimKey::of(key(2, KeyKind::Shared, 3)).unwrap().key_with(whole_disk);
    for (node, joins) in [(1, true), (3, false)] {
        let leftover = key(node, KeyKind::Shared, 4);
        let mut bench = Bench::used(&[(2, sharer), (node + NEXT_PORT, leftover)], Some(holder(2, SHARED)));
        let mut machine = shared(1).at(port(1));
        machine.set_layout(DiskLayout::Auto);
        machine.set_target_port(1);
        let events = bench.acquire(&mut machine);
        assert_eq!(matches!(events[..], [Event::Owned { .. }]), joins, "{events:?}");
        assert_eq!(bench.unit.registered.values().all(|key| *key != leftover), joins);
    }
}

#[test]
fn takeover_in_shared_mode_preempts_all_keys_of_other_software() {
    let registered = [(7, Key(0xa1)), (8, Key(0xa2)), (9, Key(0xa3))];
    let mut bench = Bench::used(&registered, Some((Some(7), REGISTRANTS_ONLY)));
    let mut machine = shared(1);
    assert_eq!(bench.acquire(&mut machine), busy(Some(Key(0xa1))));
    assert_eq!(bench.take_over(&mut machine, Key(0xa1)), [Event::Owned { epoch: 5 }]);
    assert_eq!(bench.unit.registered, BTreeMap::from([(1, machine.key().unwrap())]));
    for victim in [Key(0xa2), Key(0xa3)] {
        let aborts =
            |sent: &Command| matches!(sent, Command::PreemptAndAbort { victim: of, .. } if *of == victim);
        assert!(bench.sent.iter().any(aborts), "a foreign key did not get PREEMPT AND ABORT");
    }
}

#[test]
fn foreign_all_registrants_reservation_requires_a_forced_claim() {
    let held = Some((None, ReservationType::ExclusiveAccessAllRegistrants));
    for mut machine in [machine(1), shared(1)] {
        let mut bench = Bench::used(&[(8, Key(0xa1)), (9, Key(0xa2))], held);
        assert_eq!(bench.acquire(&mut machine), busy(None));
        assert_eq!((bench.unit.held, bench.unit.registered.len()), (held, 2));
        let events = bench.take_over(&mut machine, Key(0));
        assert!(matches!(events[..], [Event::Owned { .. }]), "{events:?}");
        assert_eq!(bench.unit.registered, BTreeMap::from([(1, machine.key().unwrap())]));
        assert_eq!(bench.unit.held, Some(holder(1, machine.config.mode.kind())));
    }
}

#[test]
fn takeover_in_shared_mode_also_removes_foreign_registrations() {
    let mut bench = Bench::new();
    let dead = bench.owner(1).key().unwrap();
    bench.unit.registered.insert(9, Key(0xabc));
    let mut machine = shared(2);
    assert_eq!(bench.take_over(&mut machine, dead), [Event::Owned { epoch: 5 }]);
    assert_eq!(bench.unit.registered, BTreeMap::from([(2, machine.key().unwrap())]));
}

#[test]
fn foreign_registration_prevents_claiming_unreserved_lun() {
    for mut machine in [machine(1), shared(1)] {
        let mut bench = Bench::used(&[(9, Key(0xabc))], None);
        assert_eq!(bench.acquire(&mut machine), busy(Some(Key(0xabc))));
        assert_eq!((bench.unit.held, bench.unit.registered.len()), (None, 1));
        let events = bench.take_over(&mut machine, Key(0xabc));
        assert!(matches!(events[..], [Event::Owned { .. }]), "{events:?}");
        assert_eq!(bench.unit.registered, BTreeMap::from([(1, machine.key().unwrap())]));

        let mut bench = Bench::used(&[(9, key(9, KeyKind::Exclusive, 1))], None);
        let events = bench.acquire(&mut Machine::new(machine.config));
        assert!(matches!(events[..], [Event::Owned { .. }]), "blocked by a peer's stale key: {events:?}");
    }
}

/// The foreign key happens to decode as the key of a claim that was given up (parked). It must still block a
/// claim, because the LUN is unreserved and a real parked claim keeps its reservation.
#[test]
fn foreign_key_blocks_claim_even_if_it_looks_unused() {
    let looks =
        ClaimKey { cluster: NonZeroU16::new(8).unwrap(), node: id(9), kind: KeyKind::Parked, epoch: 1 };
    for mut machine in [machine(1), shared(1)] {
        let mut bench = Bench::used(&[(9, looks.key())], None);
        assert_eq!(bench.acquire(&mut machine), busy(Some(looks.key())));
        assert_eq!((bench.unit.held, bench.unit.registered.len()), (None, 1));
        let events = bench.take_over(&mut machine, looks.key());
        assert!(matches!(events[..], [Event::Owned { .. }]), "{events:?}");
        assert_eq!(bench.unit.registered, BTreeMap::from([(1, machine.key().unwrap())]));

        let mut bench = Bench::used(&[(9, key(9, KeyKind::Parked, 1))], None);
        let events = bench.acquire(&mut Machine::new(machine.config));
        assert!(matches!(events[..], [Event::Owned { .. }]), "blocked by a peer's parked key: {events:?}");
    }
}

/// Node 2 takes the LUN over from node 1 in shared mode and gives it up. Node 3's takeover from node 1 must
/// then fail if it uses `EvictionProof::directly`, even though the LUN is free.
#[test]
fn takeover_detects_that_the_lun_was_shared_meanwhile() {
    let mut bench = Bench::new();
    let over = bench.owner(1).key().unwrap();
    let mut since = shared(2);
    assert_eq!(bench.take_over(&mut since, over), [Event::Owned { epoch: 5 }]);
    bench.park(&mut since);
    let mut late = machine(3);
    late.take_over(&departed(over).directly()).unwrap();
    let now = Some(key(2, KeyKind::Parked, 5));
    assert_eq!(bench.run(&mut late), [Event::Failed(Failure::LostRace { now })]);
    assert_eq!(bench.unit.held, Some((None, SHARED)));
    assert_eq!(bench.take_over(&mut late, over), [Event::Owned { epoch: 2 }], "plain takeover failed");
}

#[test]
fn windows_reservation_key_is_not_mistaken_for_a_claim_key() {
    // Use a Windows reservation key (ending in "MSFT") that also happens to decode as a claim key.
    for kind in [KeyKind::Parked, KeyKind::Exclusive] {
        let theirs = key(1, kind, u32::from_be_bytes(*b"MSFT"));
        for mut machine in [machine(1), shared(1)] {
            let mut bench = Bench::used(&[(9, theirs)], Some((Some(9), REGISTRANTS_ONLY)));
            assert_eq!(bench.acquire(&mut machine), busy(Some(theirs)));
            assert_eq!(bench.unit.registered, BTreeMap::from([(9, theirs)]));
        }
    }
}

#[test]
fn claim_fails_instead_of_overwriting_data_in_the_luns_last_mib() {
    let occupied = [Event::Failed(Failure::Occupied { by: OCCUPANT.into() })];
    for mut machine in [machine(1), shared(1)] {
        let theirs = [(9, Key(0xabc))];
        for (registered, held) in [(&[][..], None), (&theirs[..], Some((Some(9), REGISTRANTS_ONLY)))] {
            let mut bench = Bench::used(registered, held);
            bench.unit.occupied = true;
            assert_eq!(bench.take_over(&mut machine, Key(0xabc)), occupied);
            assert_eq!(bench.unit.registered, registered.iter().copied().collect());
            assert_eq!((bench.unit.held, bench.unit.resets), (held, 0));
        }
    }
    // Repeat with a reservation that blocks reads, so that the data is found only after the takeover.
    let mut bench = Bench::used(&[(9, Key(0xabc))], Some((Some(9), KIND)));
    bench.unit.occupied = true;
    assert_eq!(bench.take_over(&mut machine(1), Key(0xabc)), occupied);
    assert_eq!(bench.unit.block, vec![0; 512], "the claim overwrote data in the last MiB");
}

#[test]
fn only_a_forced_claim_succeeds_after_target_lost_its_reservations() {
    for shares in [false, true] {
        let mut bench = Bench::new();
        let mut owner = bench.owner(1);
        let old = owner.key().unwrap();
        bench.unit.lost = true;
        owner.watch();
        assert_eq!(bench.run(&mut owner), [Event::Lost(Loss::ReservationGone)]);

        let mut next = if shares { shared(2) } else { machine(2) };
        assert_eq!(bench.acquire(&mut next), [Event::Failed(Failure::InformationLost)]);
        assert_eq!(
            bench.take_over(&mut next, old),
            [Event::Failed(Failure::InformationLost)],
            "a takeover from a single node must not replace the lost reservation"
        );
        assert!(bench.unit.lost);
        let (resets, epoch) = (bench.unit.resets, if shares { 5 } else { 2 });
        assert_eq!(bench.take_over(&mut next, Key(0)), [Event::Owned { epoch }]);
        assert_eq!(bench.unit.registered, BTreeMap::from([(2, next.key().unwrap())]));
        assert!(bench.unit.resets > resets);
    }
}

/// A cluster of two nodes whose ISIDs start with `seed`.
fn peers(seed: u8) -> Peers {
    let origin = |node| {
        let isid = Isid([0x80, seed, 0, 0, 0, 0]);
        (id(node), Some(Origin::of(&InitiatorPort { isid, ..port(node) })))
    };
    let peers = Peers::default();
    peers.learn([1, 2].map(origin).into());
    peers
}

#[test]
fn cloned_cluster_cannot_claim_the_original_clusters_lun() {
    let units = [
        (KeyKind::Exclusive, Some(1), KIND),
        (KeyKind::Parked, Some(1), KIND),
        (KeyKind::Shared, None, SHARED),
        (KeyKind::Parked, None, SHARED),
    ];
    // Claim as a node of the original cluster, of a cloned cluster, and of a clone that knows no peers yet.
    for (peers, is_copy) in [(peers(0), false), (peers(1), true), (Peers::default(), true)] {
        for (kind, holder, reservation) in units {
            for machine in [machine(2), shared(2)] {
                let theirs = key(1, kind, 3);
                let mut bench = Bench::used(&[(1, theirs)], Some((holder, reservation)));
                let events = bench.acquire(&mut machine.at(port(2)).among(Some(peers.clone())));
                let is_reported =
                    matches!(&events[..], [Event::Failed(Failure::Namesake(by))] if by.key == theirs);
                assert_eq!(is_reported, is_copy, "{kind:?}: {events:?}");
                assert!(!is_copy || bench.unit.registered == BTreeMap::from([(1, theirs)]), "{kind:?}");
            }
        }
    }
}

#[test]
fn key_left_by_the_cli_is_not_mistaken_for_another_clusters_key() {
    let left = ClaimKey {
        node: NodeId::of_name(&port(9).name),
        ..ClaimKey::of(key(9, KeyKind::Parked, 3)).unwrap()
    };
    let mut bench = Bench::used(&[(9, left.key())], Some((Some(9), KIND)));
    let mut machine = machine(1).among(Some(peers(0)));
    assert_eq!(bench.acquire(&mut machine), [Event::Owned { epoch: 4 }]);
}

/// This applies only if `lunkeep-initiator claim` used the default cluster tag and node number, and has given
/// the LUN up.
#[test]
fn any_cluster_can_claim_a_lun_last_used_by_the_cli() {
    use crate::cluster::claim::DEFAULT_CLUSTER;
    let node = NodeId::of_name(&port(9).name);
    let offered = ClaimKey { cluster: DEFAULT_CLUSTER, node, kind: KeyKind::Parked, epoch: 3 };
    let takes = |theirs: Key, peers| {
        let mut bench = Bench::used(&[(9, theirs)], Some((Some(9), KIND)));
        let events = bench.acquire(&mut machine(1).among(peers));
        assert!(events == [Event::Owned { epoch: 4 }] || events == busy(Some(theirs)), "{events:?}");
        events != busy(Some(theirs))
    };
    assert!(takes(offered.key(), Some(peers(0))));
    assert!(!takes(offered.key(), None), "a claimant with no list of peers took the LUN");
    for refused in [
        ClaimKey { kind: KeyKind::Exclusive, ..offered }.key(),
        ClaimKey { cluster: 0xbeef.try_into().unwrap(), ..offered }.key(),
        ClaimKey { node: id(1), ..offered }.key(),
    ] {
        assert!(!takes(refused, Some(peers(0))), "{refused}");
    }
}

#[test]
fn low_priority_claim_fails_if_another_node_registered_first() {
    let parked = key(1, KeyKind::Parked, 3);
    for (defers, epoch, wins) in [(true, 4, false), (false, 4, true), (true, 3, true)] {
        let mut bench =
            Bench::used(&[(1, parked), (3, key(3, KeyKind::Exclusive, epoch))], Some((Some(1), KIND)));
        let mut machine = machine(2);
        machine.acquire().unwrap();
        if defers {
            machine.defer_to_contenders();
        }
        let lost = Event::Failed(Failure::LostRace { now: Some(parked) });
        assert_eq!(bench.run(&mut machine), [if wins { Event::Owned { epoch: 4 } } else { lost }]);
        assert_eq!(bench.sent.iter().any(|sent| matches!(sent, Command::RegisterAndIgnore { .. })), wins);
    }
}

#[test]
fn claim_with_duplicate_node_id_fails_without_registering() {
    let theirs = key(7, KeyKind::Exclusive, 3);
    let mut bench = Bench::used(&[(1, theirs)], Some((Some(1), KIND)));
    assert_eq!(bench.acquire(&mut machine(7).at(port(7))), busy(Some(theirs)));
    let registers = |sent: &Command| matches!(sent, Command::RegisterAndIgnore { .. });
    assert!(!bench.sent.iter().any(registers), "the failed claim registered a key");
}

#[test]
fn fence_requested_during_another_fence_gets_its_own_preemption() {
    let victims = [key(2, KeyKind::Shared, 1), key(3, KeyKind::Shared, 1)];
    let mut bench = Bench::used(&[(2, victims[0])], Some((None, SHARED)));
    let mut node = of_mode(1, Mode::Shared { incarnation: 1 });
    bench.acquire(&mut node);
    node.fence(&departed(victims[0])).unwrap();
    let (id, preempt) = node.poll_command().unwrap();
    node.answer(id, bench.unit.run(1, &preempt));
    let (id, read_status) = node.poll_command().unwrap();
    let delayed = bench.unit.run(1, &read_status);

    bench.unit.registered.insert(3, victims[1]);
    node.fence(&departed(victims[1])).unwrap();
    node.answer(id, delayed);
    assert_eq!(bench.run(&mut node), victims.map(|victim| Event::Fenced { victim }));
    assert_eq!(Vec::from_iter(bench.unit.registered.keys()), [&1]);
}

#[test]
fn pending_fence_does_not_outlast_its_claim() {
    let other = key(2, KeyKind::Shared, 1);
    let mut bench = Bench::used(&[(2, other)], Some((None, SHARED)));
    let mut node = of_mode(1, Mode::Shared { incarnation: 1 });
    bench.acquire(&mut node);
    node.fence(&departed(other)).unwrap();
    bench.park(&mut node);
    node.set_incarnation(2);
    bench.acquire(&mut node);
    node.watch();
    assert_eq!(bench.run(&mut node), [Event::StillOurs]);
}

#[test]
fn conflicting_layouts_are_reported_and_resolved_by_forced_claim() {
    let whole_disk = ClaimKey::of(key(3, KeyKind::Shared, 1)).unwrap().key_with(KeyFlags::new(true, false));
    let mut bench = Bench::used(&[(2, key(2, KeyKind::Shared, 1)), (3, whole_disk)], Some((None, SHARED)));
    let (mut shared, mut forced) = (of_mode(1, Mode::Shared { incarnation: 1 }), machine(4));
    shared.set_layout(DiskLayout::Auto);
    forced.set_layout(DiskLayout::Auto);
    let events = bench.acquire(&mut shared);
    let [Event::Failed(failure)] = &events[..] else { panic!("{events:?}") };
    assert!(failure.to_string().contains("--force"), "{failure}");

    assert_eq!(bench.take_over(&mut forced, Key(0)), [Event::Owned { epoch: 1 }]);
    bench.park(&mut forced);
    shared.set_incarnation(2);
    assert_eq!(bench.acquire(&mut shared), [Event::Owned { epoch: 2 }]);
}
