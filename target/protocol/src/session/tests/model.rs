//! Nothing of a task reaches the initiator after the response of a function that covers it (RFC 7143
//! §11.5.1), however the device and the connections delay each other.

use std::collections::{BTreeMap, BTreeSet};

use lunkeep_common::login::TaskReporting;
use lunkeep_common::pdu::snack::SnackKind;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::*;

const LUNS: [Lun; 2] = [Lun(3 << 48), Lun(4 << 48)];

/// One direction of a connection, and what the initiator has received from it.
struct Link {
    cid: Cid,
    in_flight: VecDeque<TargetPdu>,
    exp_stat_sn: StatSn,
}

/// An initiator, its connections, and a device that has always finished a task when it is told to abort it.
struct World {
    peer: Peer,
    links: Vec<Link>,
    next_itt: u32,
    /// The commands whose status the initiator has not received, with their LUNs.
    open: BTreeMap<u32, Lun>,
    /// The unanswered functions, with the commands that they cover.
    functions: BTreeMap<u32, Vec<u32>>,
    /// The commands that an answered function has covered.
    ended: BTreeSet<u32>,
    device: Vec<Event>,
}

impl World {
    fn new(connections: u16, level: u8, reporting: TaskReporting) -> Self {
        let mut peer = Peer::new(SessionKind::Normal, |parameters, _, settings| {
            parameters.max_connections = connections;
            parameters.error_recovery_level = level;
            parameters.task_reporting = reporting;
            settings.queue_depth = 256;
        });
        let link = |cid| Link { cid: Cid(cid), in_flight: VecDeque::new(), exp_stat_sn: StatSn(100) };
        let links: Vec<_> = (CID.0..=connections).map(link).collect();
        for &Link { cid, exp_stat_sn: stat_sn, .. } in &links[1..] {
            let parameters = peer.session.connections[0].parameters.clone();
            let directory = Arc::new(Listing(1));
            peer.session.add_connection(NewConnection { cid, parameters, stat_sn, directory }, peer.now);
        }
        let (open, functions, ended) = Default::default();
        Self { peer, links, next_itt: 0, open, functions, ended, device: Vec::new() }
    }

    fn send(&mut self, at: usize, header: impl Header) {
        let mut bhs = header.to_bhs();
        bhs[28..32].copy_from_slice(&self.links[at].exp_stat_sn.0.to_be_bytes());
        let raw = RawPdu { bhs, ahs: Bytes::new(), data: Bytes::new() };
        self.peer.session.handle_pdu(self.links[at].cid, raw, self.peer.now).unwrap();
        self.device.extend(std::iter::from_fn(|| self.peer.session.poll_event()));
    }

    fn command(&mut self, at: usize, choice: usize) {
        self.next_itt += 1;
        let (lun, write, length) = (LUNS[choice % 2], choice.is_multiple_of(5), [0, 512, 4096][choice % 3]);
        let command = ScsiCommand { read: !write, write, lun, ..self.peer.command(self.next_itt, length) };
        self.open.insert(self.next_itt, lun);
        self.send(at, command);
    }

    fn manage(&mut self, at: usize, choice: usize) {
        use TaskManagementFunction as F;
        let function =
            [F::AbortTask, F::AbortTaskSet, F::ClearTaskSet, F::LogicalUnitReset, F::TargetWarmReset]
                [choice % 5];
        let Some(&named) = self.open.keys().nth(choice % self.open.len().max(1)) else { return };
        let is_covered = |&(&itt, &lun): &(&u32, &Lun)| match function {
            F::AbortTask => itt == named,
            _ => function == F::TargetWarmReset || lun == LUNS[0],
        };
        self.next_itt += 1;
        self.functions.insert(self.next_itt, self.open.iter().filter(is_covered).map(|it| *it.0).collect());
        let request = TaskManagementRequest {
            immediate: true,
            function,
            lun: LUNS[0],
            itt: InitiatorTaskTag(self.next_itt),
            referenced_task_tag: InitiatorTaskTag(named),
            cmd_sn: self.peer.cmd_sn,
            exp_stat_sn: StatSn(0),
            ref_cmd_sn: self.peer.cmd_sn,
            exp_data_sn: DataSn(0),
        };
        self.send(at, request);
    }

    /// Lets the device answer one event.
    fn work(&mut self, choice: usize) {
        if self.device.is_empty() {
            return;
        }
        match self.device.remove(choice % self.device.len()) {
            Event::Command(request) if request.expected_out > 0 => {
                self.peer.session.solicit(request.task, 512)
            }
            Event::Command(request) => self.peer.good(request.task, &vec![1; request.expected_in as usize]),
            Event::TaskManagement { cid, itt, .. } => {
                self.peer.session.task_management_done(cid, itt, TaskManagementResult::FunctionComplete);
            }
            other => panic!("{other:?}"),
        }
    }

    fn transmit(&mut self, at: usize) {
        let link = &mut self.links[at];
        link.in_flight.extend(self.peer.session.poll_transmit(link.cid));
    }

    /// Lets the initiator receive one PDU. It acknowledges statuses only with its next request, and a write
    /// counts as answered by its R2T.
    fn receive(&mut self, at: usize) {
        let Some(pdu) = self.links[at].in_flight.pop_front() else { return };
        let (itt, stat_sn, is_last) = match &pdu.header {
            TargetHeader::DataIn(it) => (it.itt, it.status.map(|_| it.stat_sn), it.status.is_some()),
            TargetHeader::R2t(it) => (it.itt, None, true),
            TargetHeader::ScsiResponse(it) => (it.itt, Some(it.stat_sn), true),
            TargetHeader::TaskManagementResponse(it) => {
                self.ended.extend(self.functions.remove(&it.itt.0).unwrap());
                self.open.retain(|itt, _| !self.ended.contains(itt));
                (it.itt, Some(it.stat_sn), false)
            }
            TargetHeader::NopIn(it) => {
                let (itt, cmd_sn) = (InitiatorTaskTag::RESERVED, self.peer.cmd_sn);
                let exp_stat_sn = StatSn(0);
                return self.send(
                    at,
                    NopOut { immediate: true, lun: Lun(0), itt, ttt: it.ttt, cmd_sn, exp_stat_sn },
                );
            }
            other => panic!("{other:?}"),
        };
        assert!(!self.ended.contains(&itt.0), "this followed the response: {:?}", pdu.header);
        if is_last {
            self.open.remove(&itt.0);
        }
        if let Some(stat_sn) = stat_sn {
            self.links[at].exp_stat_sn = stat_sn.next();
        }
    }

    /// Runs until nothing is left to do without a timeout.
    fn settle(&mut self) {
        loop {
            self.work(0);
            (0..self.links.len()).for_each(|at| self.transmit(at));
            if self.device.is_empty() && self.links.iter().all(|link| link.in_flight.is_empty()) {
                return;
            }
            (0..self.links.len()).for_each(|at| self.receive(at));
        }
    }

    /// Lets a second pass.
    fn tick(&mut self) {
        self.peer.now += Duration::from_secs(1);
        let Peer { session, now, .. } = &mut self.peer;
        for link in &self.links {
            if session.poll_timeout(link.cid, *now).is_some_and(|due| due <= *now) {
                session.handle_timeout(link.cid, *now).unwrap();
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 400,
        rng_seed: RngSeed::Fixed(7143),
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn covered_tasks_are_answered_first_or_never_and_all_others_are_answered(
        connections in 1..=3_u16,
        level in 0..=2_u8,
        reporting in prop::sample::select(&[TaskReporting::Rfc3720, TaskReporting::ResponseFence][..]),
        steps in prop::collection::vec((0..16_u8, 0..6_usize, 0..210_usize), 0..120),
    ) {
        let mut world = World::new(connections, level, reporting);
        for (step, at, choice) in steps {
            let at = at % world.links.len();
            match step {
                0..3 => world.command(at, choice),
                3 => world.manage(at, choice),
                4..8 => world.work(choice),
                8..13 => world.transmit(at),
                _ => world.receive(at),
            }
        }
        world.settle();
        for _ in 0..20 {
            world.tick();
            world.settle();
        }
        prop_assert!(world.open.is_empty() && world.functions.is_empty(), "{:?}", (world.open, world.functions));
    }
}

#[test]
fn retransmitted_data_does_not_follow_the_response() {
    let mut world = World::new(1, 1, TaskReporting::Rfc3720);
    world.command(0, 2);
    world.work(0);
    (0..5).for_each(|_| world.transmit(0));
    let (itt, ttt) = (InitiatorTaskTag(1), TargetTransferTag::RESERVED);
    let (kind, exp_stat_sn) = (SnackKind::DataOrR2t, StatSn(0));
    world.send(0, SnackRequest { kind, lun: Lun(0), itt, ttt, exp_stat_sn, beg_run: 0, run_length: 0 });
    world.manage(0, 0);
    world.settle();
    assert_eq!(world.ended, [1].into());
}

#[test]
fn queued_status_precedes_the_response() {
    let mut peer = Peer::normal();
    let task = peer.read(1, 512);
    peer.session.complete(task, TaskResult::check_condition(Sense::unit_attention(Asc::POWER_ON_RESET)));
    peer.manage(TaskManagementFunction::AbortTaskSet, 50, u32::MAX);
    peer.session.task_management_done(CID, InitiatorTaskTag(50), TaskManagementResult::FunctionComplete);
    let sent: Vec<_> = peer.sent().into_iter().map(|pdu| pdu.header).collect();
    assert!(
        matches!(sent[..], [TargetHeader::ScsiResponse(_), TargetHeader::TaskManagementResponse(_)]),
        "{sent:?}"
    );
}

#[test]
fn fence_does_not_wait_for_a_connection_that_is_lost_or_logs_out() {
    for logs_out in [false, true] {
        let mut world = World::new(2, 0, TaskReporting::Rfc3720);
        world.command(0, 2);
        world.manage(0, 1);
        world.work(1);
        let silent = world.links[1].cid;
        if logs_out {
            let (itt, cmd_sn) = (InitiatorTaskTag(99), world.peer.cmd_sn);
            let (reason, exp_stat_sn) = (LogoutReason::CloseConnection, StatSn(0));
            world.send(1, LogoutRequest { immediate: true, reason, itt, cid: silent, cmd_sn, exp_stat_sn });
            world.device.pop();
        }
        world.links.pop();
        world.settle();
        assert_eq!(world.functions.is_empty(), logs_out);
        world.peer.session.remove_connection(silent, world.peer.now);
        world.settle();
        assert_eq!(world.ended, [1].into());
    }
}
