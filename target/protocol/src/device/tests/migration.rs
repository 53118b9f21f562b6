//! QEMU's live migration of a guest whose logins share a port.

use lunkeep_common::scsi::persistent::{BasicList, Key, OutAction, ReservationType};

use super::*;
use crate::device::reservation::Record;
use crate::limits::REGISTRATIONS_MAX;

/// The logins. The first two have the guest's name.
const SOURCE: u64 = 2;
const DESTINATION: u64 = 3;
const RIVAL: u64 = 4;

const GUEST_KEY: u64 = 0xa;
const RIVAL_KEY: u64 = 0xb;

/// The type under which a registration is enough to write.
const REGISTRANTS_ONLY: u8 = ReservationType::WriteExclusiveRegistrantsOnly as u8;
const WRITE_EXCLUSIVE: u8 = ReservationType::WriteExclusive as u8;

/// QEMU registers with the first action up to 11.1, and with the second from 11.2.
const REGISTER_ACTIONS: [OutAction; 2] = [OutAction::Register, OutAction::RegisterAndIgnoreExistingKey];

fn out_cdb(action: OutAction, kind: u8) -> [u8; 16] {
    Cdb::PersistentReserveOut { action, scope: 0, kind, parameter_list_length: 24 }.encode().unwrap()
}

fn list(key: u64, service_action_key: u64) -> BasicList {
    BasicList { key: Key(key), service_action_key: Key(service_action_key), ..BasicList::default() }
}

/// A LUN on which the guest and its rival are registered.
struct Cluster {
    bench: Bench,
    shares_ports: bool,
}

impl Cluster {
    fn new() -> Self {
        Self::with_shared_ports(true)
    }

    fn with_shared_ports(shares_ports: bool) -> Self {
        let mut cluster = Self { bench: Bench::new(), shares_ports };
        cluster.log_in_guest(SOURCE);
        cluster.log_in(RIVAL, nexus(4));
        for (login, key) in [(SOURCE, GUEST_KEY), (RIVAL, RIVAL_KEY)] {
            let persistent = BasicList { activate_persist: true, ..list(0, key) };
            assert_eq!(cluster.send(login, OutAction::Register, 0, &persistent), Status::Good);
        }
        cluster
    }

    /// Logs in and takes the unit attentions, as QEMU does when it opens a disk.
    fn log_in(&mut self, login: u64, nexus: Nexus) {
        self.bench.unit.attach(NexusId(login), nexus);
        if self.shares_ports {
            self.bench.unit.share_port(NexusId(login));
        }
        self.attentions(login);
    }

    fn log_in_guest(&mut self, login: u64) {
        let mut guest = nexus(2);
        guest.initiator.isid.0[1] = login.try_into().unwrap();
        self.log_in(login, guest);
    }

    fn attentions(&mut self, login: u64) -> Vec<Asc> {
        self.bench.take_attentions(login.try_into().unwrap())
    }

    fn send(&mut self, login: u64, action: OutAction, kind: u8, list: &BasicList) -> Status {
        self.bench.nexus = NexusId(login);
        self.bench.run_out(&out_cdb(action, kind), &list.encode()).status
    }

    /// Starts a PERSISTENT RESERVE OUT and delivers its data.
    fn start(&mut self, login: u64, action: OutAction, kind: u8, list: &BasicList) -> (TaskId, Step) {
        let (task, _) = self.bench.begin_as(login, &out_cdb(action, kind), 24);
        (task, self.bench.unit.data_out(task, vec![Bytes::from(list.encode())]))
    }

    fn reserve(&mut self, login: u64, key: u64, kind: u8) {
        assert_eq!(self.send(login, OutAction::Reserve, kind, &list(key, 0)), Status::Good);
    }

    fn register_guest(&mut self, login: u64, action: OutAction) -> Status {
        self.send(login, action, 0, &list(0, GUEST_KEY))
    }

    fn preempt_own_key(&mut self, login: u64, kind: u8) -> Status {
        self.send(login, OutAction::Preempt, kind, &list(GUEST_KEY, GUEST_KEY))
    }

    fn fence_guest(&mut self, kind: u8) {
        let status = self.send(RIVAL, OutAction::PreemptAndAbort, kind, &list(RIVAL_KEY, GUEST_KEY));
        assert_eq!(status, Status::Good);
    }

    fn read_keys(&mut self, login: u64) {
        self.bench.nexus = NexusId(login);
        good(self.bench.run(&[0x5e, 0, 0, 0, 0, 0, 0, 0, 136, 0]));
    }

    fn write(&mut self, login: u64) -> Status {
        self.bench.nexus = NexusId(login);
        self.bench.run_out(&write_cdb(Form::Ten, 0, 1), &[7; 512]).status
    }

    /// The record without PRGENERATION, which every successful command advances.
    fn record(&self) -> Record {
        Record { generation: 0, ..self.bench.unit.reservation_record().clone() }
    }

    /// Migrates the guest and back. No command may fail, change the record or raise a unit attention.
    fn assert_migrates(&mut self, action: OutAction, kind: u8) {
        let before = self.record();
        for (from, to) in [(SOURCE, DESTINATION), (DESTINATION, SOURCE)] {
            self.log_in_guest(to);
            assert_eq!(self.register_guest(to, action), Status::Good);
            assert_eq!(self.record(), before);
            assert_eq!(self.preempt_own_key(to, kind), Status::Good);
            assert_eq!(self.record(), before);
            for login in [from, to, RIVAL] {
                assert_eq!(self.attentions(login), []);
            }
            self.bench.unit.detach(NexusId(from));
        }
    }

    /// Sends the commands of a migration whatever their results, and expects the guest to stay fenced.
    fn assert_stays_fenced(&mut self, login: u64, action: OutAction, kind: u8) {
        let before = self.record();
        self.attentions(login);
        assert_eq!(self.register_guest(login, action), Status::ReservationConflict);
        assert_eq!(self.preempt_own_key(login, kind), Status::ReservationConflict);
        assert_eq!(self.register_guest(login, action), Status::ReservationConflict);
        assert_eq!(self.write(login), Status::ReservationConflict);
        assert_eq!(self.record(), before);
    }
}

/// Each way of registering, with each reservation type.
fn variants() -> Vec<(OutAction, u8)> {
    let mut variants = Vec::new();
    for action in REGISTER_ACTIONS {
        for kind in ReservationType::ALL {
            variants.push((action, kind as u8));
        }
    }
    variants
}

#[test]
fn holder_migrates_and_returns() {
    for (action, kind) in variants() {
        let mut cluster = Cluster::new();
        cluster.reserve(SOURCE, GUEST_KEY, kind);
        cluster.assert_migrates(action, kind);
        assert_eq!(cluster.write(SOURCE), Status::Good);
    }
}

#[test]
fn guest_that_is_only_registered_migrates_and_returns() {
    for (action, kind) in variants() {
        let mut cluster = Cluster::new();
        cluster.assert_migrates(action, WRITE_EXCLUSIVE);
        cluster.reserve(RIVAL, RIVAL_KEY, kind);
        cluster.assert_migrates(action, 0);
        cluster.assert_migrates(action, WRITE_EXCLUSIVE);
    }
}

#[test]
fn reservation_that_qemu_does_not_know_keeps_its_type() {
    for (action, kind) in variants() {
        let mut cluster = Cluster::new();
        cluster.reserve(SOURCE, GUEST_KEY, kind);
        cluster.assert_migrates(action, 0);
        cluster.assert_migrates(action, WRITE_EXCLUSIVE);
    }
}

#[test]
fn holder_can_still_change_the_type() {
    let mut cluster = Cluster::new();
    cluster.reserve(SOURCE, GUEST_KEY, REGISTRANTS_ONLY);
    cluster.assert_migrates(OutAction::Register, REGISTRANTS_ONLY);
    assert_eq!(cluster.preempt_own_key(SOURCE, WRITE_EXCLUSIVE), Status::Good);
    assert_eq!(cluster.attentions(RIVAL), [Asc::RESERVATIONS_RELEASED]);
    assert_eq!(cluster.write(RIVAL), Status::ReservationConflict);
}

#[test]
fn another_key_still_conflicts_with_the_registration() {
    let mut cluster = Cluster::new();
    assert_eq!(cluster.send(SOURCE, OutAction::Register, 0, &list(0, 0xc)), Status::ReservationConflict);
}

#[test]
fn guest_migrates_between_two_names_and_returns() {
    let mut cluster = Cluster::new();
    cluster.reserve(SOURCE, GUEST_KEY, WRITE_EXCLUSIVE);
    cluster.log_in(DESTINATION, nexus(3));
    for (from, to) in [(SOURCE, DESTINATION), (DESTINATION, SOURCE)] {
        cluster.read_keys(to);
        assert_eq!(cluster.register_guest(to, OutAction::Register), Status::Good);
        assert_eq!(cluster.preempt_own_key(to, WRITE_EXCLUSIVE), Status::Good);
        assert_eq!(cluster.attentions(from), [Asc::REGISTRATIONS_PREEMPTED]);
        assert_eq!(cluster.write(from), Status::ReservationConflict);
        assert_eq!(cluster.write(to), Status::Good);
    }
}

#[test]
fn guest_that_was_fenced_before_its_migration_stays_fenced() {
    for (action, kind) in variants() {
        let mut cluster = Cluster::new();
        cluster.reserve(SOURCE, GUEST_KEY, kind);
        cluster.bench.unit.detach(NexusId(SOURCE));
        cluster.fence_guest(kind);
        cluster.log_in_guest(SOURCE);
        cluster.read_keys(SOURCE);
        cluster.log_in_guest(DESTINATION);
        cluster.assert_stays_fenced(DESTINATION, action, kind);
        // The source tries to take the reservation back from the failed destination.
        cluster.assert_stays_fenced(SOURCE, action, kind);
    }
}

#[test]
fn guest_that_is_fenced_between_any_two_commands_stays_fenced() {
    for (action, kind) in variants() {
        for commands_before_fence in 0..=2 {
            let mut cluster = Cluster::new();
            cluster.reserve(SOURCE, GUEST_KEY, kind);
            cluster.log_in_guest(DESTINATION);
            cluster.read_keys(DESTINATION);
            if commands_before_fence >= 1 {
                assert_eq!(cluster.register_guest(DESTINATION, action), Status::Good);
            }
            if commands_before_fence >= 2 {
                assert_eq!(cluster.preempt_own_key(DESTINATION, kind), Status::Good);
            }
            cluster.fence_guest(kind);
            cluster.assert_stays_fenced(DESTINATION, action, kind);
        }
    }
}

#[test]
fn registration_that_waited_for_the_fence_is_refused() {
    for action in REGISTER_ACTIONS {
        let mut cluster = Cluster::new();
        cluster.reserve(SOURCE, GUEST_KEY, REGISTRANTS_ONLY);
        cluster.log_in_guest(DESTINATION);
        let fence = list(RIVAL_KEY, GUEST_KEY);
        let (fence_task, step) = cluster.start(RIVAL, OutAction::Preempt, REGISTRANTS_ONLY, &fence);
        assert!(matches!(step, Step::Record(_)), "{step:?}");
        // The fence is not in force yet, so the destination still finds its key.
        cluster.read_keys(DESTINATION);
        let (_, step) = cluster.start(DESTINATION, action, 0, &list(0, GUEST_KEY));
        assert!(matches!(step, Step::Waiting), "{step:?}");
        let step = cluster.bench.unit.recorded(fence_task, Ok(())).remove(1).step;
        assert!(matches!(&step, Step::Done(done) if done.status == Status::ReservationConflict), "{step:?}");
    }
}

#[test]
fn fenced_guest_stays_fenced_through_another_target_port() {
    let mut cluster = Cluster::new();
    cluster.reserve(SOURCE, GUEST_KEY, REGISTRANTS_ONLY);
    cluster.fence_guest(REGISTRANTS_ONLY);
    let mut destination = nexus(2);
    destination.target.portal_group = PortalGroupTag(2);
    destination.relative_target_port = 2;
    cluster.log_in(DESTINATION, destination);
    cluster.assert_stays_fenced(DESTINATION, OutAction::Register, REGISTRANTS_ONLY);
}

#[test]
fn fenced_guest_rejoins_once_it_has_read_the_keys() {
    let mut cluster = Cluster::new();
    cluster.reserve(SOURCE, GUEST_KEY, REGISTRANTS_ONLY);
    cluster.fence_guest(REGISTRANTS_ONLY);
    cluster.assert_stays_fenced(SOURCE, OutAction::Register, REGISTRANTS_ONLY);
    cluster.read_keys(SOURCE);
    assert_eq!(cluster.register_guest(SOURCE, OutAction::Register), Status::Good);
    assert_eq!(cluster.write(SOURCE), Status::Good);
    cluster.assert_migrates(OutAction::Register, WRITE_EXCLUSIVE);
}

#[test]
fn clear_ends_the_fence() {
    let mut cluster = Cluster::new();
    cluster.fence_guest(0);
    assert_eq!(cluster.send(RIVAL, OutAction::Clear, 0, &list(RIVAL_KEY, 0)), Status::Good);
    cluster.log_in_guest(DESTINATION);
    assert_eq!(cluster.register_guest(DESTINATION, OutAction::Register), Status::Good);
}

#[test]
fn registration_that_cannot_be_a_migration_needs_no_read() {
    let mut linux = nexus(2);
    linux.initiator.isid = Isid([0x00, 0x02, 0x3d, 0, 0, 1]);
    let cases = [
        (nexus(2), list(0, 0xc)),
        (nexus(2), BasicList { activate_persist: true, ..list(0, GUEST_KEY) }),
        (linux, list(0, GUEST_KEY)),
    ];
    for (nexus, registration) in cases {
        let mut cluster = Cluster::new();
        cluster.fence_guest(0);
        cluster.log_in(DESTINATION, nexus);
        assert_eq!(cluster.send(DESTINATION, OutAction::Register, 0, &registration), Status::Good);
    }
}

#[test]
fn only_the_latest_preempted_keys_are_remembered() {
    let mut cluster = Cluster::new();
    cluster.fence_guest(0);
    for key in (0x100..).take(REGISTRATIONS_MAX) {
        cluster.attentions(SOURCE);
        assert_eq!(cluster.send(SOURCE, OutAction::Register, 0, &list(0, key)), Status::Good);
        assert_eq!(cluster.send(RIVAL, OutAction::Preempt, 0, &list(RIVAL_KEY, key)), Status::Good);
    }
    cluster.attentions(SOURCE);
    assert_eq!(cluster.send(SOURCE, OutAction::Register, 0, &list(0, 0x100)), Status::ReservationConflict);
    assert_eq!(cluster.register_guest(SOURCE, OutAction::Register), Status::Good);
}

#[test]
fn negative_control_migration_lifts_the_fence_of_a_port_that_is_not_shared() {
    for action in REGISTER_ACTIONS {
        let mut cluster = Cluster::with_shared_ports(false);
        cluster.reserve(SOURCE, GUEST_KEY, REGISTRANTS_ONLY);
        cluster.fence_guest(REGISTRANTS_ONLY);
        cluster.log_in_guest(DESTINATION);
        assert_eq!(cluster.register_guest(DESTINATION, action), Status::Good);
        assert_eq!(cluster.write(DESTINATION), Status::Good);
    }
}

#[test]
fn port_that_is_not_shared_follows_the_standard() {
    let mut cluster = Cluster::with_shared_ports(false);
    assert_eq!(cluster.register_guest(SOURCE, OutAction::Register), Status::ReservationConflict);
    assert_eq!(cluster.preempt_own_key(SOURCE, 0), Status::Good);
    assert_eq!(cluster.record().registrations.len(), 1);
    assert_eq!(cluster.register_guest(SOURCE, OutAction::Register), Status::Good);
    cluster.fence_guest(0);
    cluster.attentions(SOURCE);
    assert_eq!(cluster.register_guest(SOURCE, OutAction::Register), Status::Good);
}
