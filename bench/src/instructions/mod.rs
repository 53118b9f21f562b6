//! A fixed workload for `bench/run instructions`, which uses valgrind to count the target's instructions
//! per command.
//!
//! It covers the target's whole command path except sockets, threads and host files: framing, digests,
//! session, logical unit, reservations, image format and encoding. Only [`counted_target`] is counted, not
//! the initiator state machine that drives it. [`pieces`] has microbenchmarks.

mod pieces;

use std::hint::black_box;
use std::io::IoSlice;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use lunkeep_common::login::initiator_side::EstablishedLogin;
use lunkeep_common::login::{ConnectionParameters, Offer, SessionParameters};
use lunkeep_common::name::{Cid, InitiatorPort, Isid, PortalGroupTag, TargetPort, Tsih};
use lunkeep_common::pdu::{Digests, FrameLimits, Framer, TargetPdu, WirePdu};
use lunkeep_common::scsi::persistent::{Key, ReservationType};
use lunkeep_common::scsi::{Lun, Status};
use lunkeep_common::serial::{CmdSn, StatSn};
use lunkeep_common::text::address::DiscoveredTarget;
use lunkeep_initiator::iscsi::commands::{Operation, Read, Request, TestUnitReady, Write};
use lunkeep_initiator::iscsi::session::{Event as Outcome, FullFeature, Timing};
use lunkeep_target::device::reservation::{Record, Registration, Reservation};
use lunkeep_target::device::{
    Command, ExportPort, LogicalUnit, MediaOp, MediaReply, Nexus, NexusId, ReservationSetup, Step, TaskId,
};
use lunkeep_target::image::{Access, CreateOptions, Disk, Lineage, MemoryFile, raw, vhdx};
use lunkeep_target::session::{
    Directory, Event, NewConnection, SendTargets, Session, SessionKind, SessionSettings, TaskHandle,
    TaskNumbers, TaskResult,
};
use lunkeep_tests::random::Random;
use lunkeep_tests::test_environment::TestEnvironment;
use lunkeep_tests::unit;
use pieces::{PIECES, counted_target_piece};

const HELP: &str = "\
Usage: lunkeep-instructions LOAD COUNT | --list

Runs COUNT commands of a load, or a piece of the target COUNT times. Only of use under valgrind, which `bench/run instructions` starts.
";

const CID: Cid = Cid(0);
const BLOCK: u32 = 512;
const SIZE: u64 = 64 << 20;

/// Queue depth, which is also the number of commands per receive and per transmit.
const BATCH: usize = 8;

/// The image format.
#[derive(Clone, Copy)]
enum Medium {
    Raw,
    Vhdx,
}

/// The reservation state: none, or sixteen registrants as in a cluster.
#[derive(Clone, Copy)]
enum Reserved {
    No,
    ByAll,
}

struct Load {
    name: &'static str,
    writes: bool,
    bytes: u32,
    digests: bool,
    medium: Medium,
    reserved: Reserved,
}

const fn load(name: &'static str, writes: bool, bytes: u32) -> Load {
    Load { name, writes, bytes, digests: false, medium: Medium::Raw, reserved: Reserved::No }
}

const LOADS: [Load; 9] = [
    load("read-4k", false, 4096),
    Load { reserved: Reserved::ByAll, ..load("read-4k-reserved", false, 4096) },
    Load { digests: true, ..load("read-4k-digests", false, 4096) },
    Load { medium: Medium::Vhdx, ..load("read-4k-vhdx", false, 4096) },
    load("write-4k", true, 4096),
    Load { reserved: Reserved::ByAll, ..load("write-4k-reserved", true, 4096) },
    Load { medium: Medium::Vhdx, ..load("write-4k-vhdx", true, 4096) },
    load("read-128k", false, 128 << 10),
    load("write-128k", true, 128 << 10),
];

#[derive(Debug)]
struct Nobody;

impl Directory for Nobody {
    fn send_targets(&self, _: SendTargets<'_>) -> Vec<DiscoveredTarget> {
        Vec::new()
    }
}

struct Target {
    framer: Framer,
    session: Session,
    unit: LogicalUnit,
    disk: Arc<dyn Disk>,
    digests: Digests,
    now: Instant,
}

/// The counted code: processes the received bytes, and returns the encoded PDUs to send.
#[inline(never)]
fn counted_target(target: &mut Target, received: &[Bytes]) -> Vec<WirePdu> {
    for bytes in received {
        target.framer.push(bytes);
        while let Some(pdu) = target.framer.next_pdu().expect("our initiator sends sound PDUs") {
            target.session.handle_pdu(CID, pdu, target.now).expect("our initiator follows the rules");
            target.pump();
        }
    }
    let mut sent = Vec::new();
    while let Some(pdu) = target.session.poll_transmit(CID) {
        sent.push(pdu.encode(target.digests).expect("a PDU within the limits"));
    }
    sent
}

impl Target {
    fn pump(&mut self) {
        while let Some(event) = self.session.poll_event() {
            let (task, step) = match event {
                Event::Command(request) => {
                    let task = TaskId(request.task.0);
                    let command = Command {
                        nexus: NexusId(0),
                        task,
                        cdb: &request.cdb,
                        attribute: request.attribute,
                        expected_in: request.expected_in,
                        expected_out: request.expected_out,
                        knows_unit: request.knows_unit,
                        now_ms: 0,
                        luns: &[],
                    };
                    match (self.unit.begin(command), request.data) {
                        (Step::DataOut(wanted), Some(data)) => {
                            let step = self.unit.data_out(task, data);
                            self.session.took_data(request.task, wanted);
                            (task, step)
                        }
                        (step, _) => (task, step),
                    }
                }
                Event::DataOut { task, data, .. } => {
                    let task = TaskId(task.0);
                    (task, self.unit.data_out(task, data))
                }
                other => unreachable!("unexpected in this workload: {other:?}"),
            };
            self.carry_out(task, step);
        }
    }

    fn carry_out(&mut self, task: TaskId, step: Step) {
        match step {
            Step::DataOut(wanted) => self.session.solicit(TaskHandle(task.0), wanted),
            Step::Media(op) => {
                let reply = run(&*self.disk, op);
                let step = self.unit.media_done(task, Ok(reply));
                self.carry_out(task, step);
            }
            Step::Done(done) => {
                let result = TaskResult {
                    status: done.status,
                    sense: done.sense,
                    sense_format: done.sense_format,
                    data_in: done.data_in,
                };
                self.session.complete(TaskHandle(task.0), result);
            }
            other => unreachable!("unexpected in this workload: {other:?}"),
        }
    }
}

fn run(disk: &dyn Disk, op: MediaOp) -> MediaReply {
    match op {
        MediaOp::Read { offset, len } => {
            let mut data = vec![0; len as usize];
            disk.read_at(&mut data, offset).expect("memory can be read");
            MediaReply::Data(data.into())
        }
        MediaOp::Write { offset, data, .. } => {
            let slices: Vec<_> = data.iter().map(|part| IoSlice::new(part)).collect();
            disk.write_at(&slices, offset).expect("memory can be written");
            MediaReply::Done
        }
        other => unreachable!("unexpected in this workload: {other:?}"),
    }
}

/// An allocated disk in memory.
fn disk(medium: Medium) -> Arc<dyn Disk> {
    let (file, env) = (Arc::new(MemoryFile::default()), TestEnvironment::shared());
    let access = Access::ReadWrite;
    let disk = match medium {
        Medium::Raw => {
            raw::create(&*file, &CreateOptions::dynamic(SIZE), &*env).expect("a raw disk");
            raw::open(file, access, &env, &Lineage::default())
        }
        Medium::Vhdx => {
            vhdx::create(&*file, &CreateOptions::dynamic(SIZE), &*env).expect("a VHDX");
            vhdx::open(file, access, &env, &Lineage::default())
        }
    };
    let disk = disk.expect("cannot open the new disk");
    let data = vec![7; 1 << 20];
    for offset in (0..SIZE).step_by(data.len()) {
        disk.write_at(&[IoSlice::new(&data)], offset).expect("memory can be written");
    }
    disk
}

fn nexus(number: u8) -> Nexus {
    Nexus {
        initiator: InitiatorPort {
            name: format!("iqn.2026-11.org.example:node{number}").parse().expect("a name"),
            isid: Isid([0x80, 0, 0, 0, 0, number]),
        },
        target: target_port(),
        relative_target_port: 1,
    }
}

fn target_port() -> TargetPort {
    let name = "iqn.2026-11.org.example:disks".parse().expect("a name");
    TargetPort { name, portal_group: PortalGroupTag(1) }
}

fn record(reserved: Reserved) -> Record {
    let mut record = Record::default();
    if let Reserved::ByAll = reserved {
        for number in 0..16 {
            let registration = Registration { key: Key(u64::from(number) + 1), all_target_ports: false };
            record.registrations.insert(nexus(number), registration);
        }
        let kind = ReservationType::WriteExclusiveAllRegistrants;
        record.reservation = Some(Reservation::new(kind, &nexus(0)));
    }
    record
}

fn both(load: &Load) -> (Target, FullFeature) {
    let digests = Digests { header: load.digests, data: load.digests };
    let parameters = SessionParameters {
        initial_r2t: false,
        immediate_data: true,
        first_burst_length: 64 << 10,
        max_burst_length: 256 << 10,
        ..SessionParameters::default()
    };
    let connection = ConnectionParameters {
        digests,
        max_recv_data_segment_length: 64 << 10,
        peer_max_recv_data_segment_length: 64 << 10,
    };
    let settings = SessionSettings {
        queue_depth: 32,
        solicited_bytes_max: 8 << 20,
        ping_interval: Duration::from_secs(600),
        ping_timeout: Duration::from_secs(600),
        recovery_interval: Duration::from_secs(600),
    };
    let (now, cmd_sn, stat_sn) = (Instant::now(), CmdSn(1), StatSn(1));
    let offer = Offer::target().validate().expect("the usual offer");
    let numbers = TaskNumbers::default();
    let mut session = Session::new(SessionKind::Normal, parameters.clone(), offer, settings, cmd_sn, numbers);
    let directory = Arc::new(Nobody);
    session
        .add_connection(NewConnection { cid: CID, parameters: connection.clone(), stat_sn, directory }, now);
    let login = EstablishedLogin {
        tsih: Tsih(1),
        session: Some(parameters),
        connection,
        portal_group: None,
        target_alias: None,
        cmd_sn,
        exp_stat_sn: stat_sn,
        exp_cmd_sn: session.window().exp_cmd_sn(),
        max_cmd_sn: session.window().max_cmd_sn(),
    };
    let initiator = FullFeature::new(&login, CID, Timing::default(), now);
    let disk = disk(load.medium);
    let device = unit::device(&*disk, vec![0x60; 16], "1".into());
    let port = ExportPort { target: target_port(), relative: 1 };
    let setup =
        ReservationSetup { ports: vec![port], record: record(load.reserved), ..ReservationSetup::default() };
    let mut unit = LogicalUnit::new(device).expect("a sound shape").with_reservations(setup);
    unit.attach(NexusId(0), nexus(0));
    let limits = FrameLimits { data_segment_len: 64 << 10, ..FrameLimits::default() };
    let mut framer = Framer::new(limits);
    framer.set_digests(digests);
    (Target { framer, session, unit, disk, digests, now }, initiator)
}

/// Executes `requests`, and returns how many completed with GOOD.
fn exchange(target: &mut Target, initiator: &mut FullFeature, requests: Vec<Request>) -> usize {
    let (now, mut open, mut good) = (target.now, requests.len(), 0);
    for request in requests {
        initiator.submit(Lun(0), request, now).expect("within the command limit");
    }
    while open > 0 {
        let mut sent = Vec::new();
        while let Some(pdu) = initiator.poll_pdu(CID) {
            sent.push(pdu.encode(target.digests).expect("a PDU within the limits").to_bytes());
        }
        let answers = black_box(counted_target(target, &sent));
        let mut framer = Framer::new(FrameLimits { data_segment_len: 64 << 10, ..FrameLimits::default() });
        framer.set_digests(target.digests);
        for answer in answers {
            answer.slices().iter().for_each(|part| framer.push(part));
            while let Some(pdu) = framer.next_pdu().expect("sound PDUs") {
                let pdu = TargetPdu::decode(pdu).expect("a PDU of a target");
                initiator.handle_pdu(CID, pdu, now).expect("the target violated the protocol");
            }
        }
        while let Some(outcome) = initiator.poll_event() {
            if let Outcome::Command { result, .. } = outcome {
                open -= 1;
                good += usize::from(result.is_ok_and(|done| done.status == Status::Good));
            }
        }
    }
    good
}

fn work(load: &Load, count: usize) {
    let (mut target, mut initiator) = both(load);
    let mut random = Random::new(1);
    let data = Bytes::from(vec![9; load.bytes as usize]);
    let blocks = load.bytes / BLOCK;
    // Consume the power-on unit attention.
    for _ in 0..2 {
        exchange(&mut target, &mut initiator, vec![TestUnitReady.request().expect("a command")]);
    }
    let mut left = count;
    while left > 0 {
        let batch = left.min(BATCH);
        let request = |_| {
            let lba = random.below(SIZE / u64::from(load.bytes)) * u64::from(blocks);
            let request = if load.writes {
                Write { lba, data: data.clone(), block_len: BLOCK, force_unit_access: false }.request()
            } else {
                Read { lba, blocks, block_len: BLOCK, force_unit_access: false }.request()
            };
            request.expect("a command")
        };
        let requests = (0..batch).map(request).collect();
        assert_eq!(exchange(&mut target, &mut initiator, requests), batch, "{} must succeed", load.name);
        left -= batch;
    }
}

pub(crate) fn main(words: Vec<String>) -> ExitCode {
    let words: Vec<_> = words.iter().map(String::as_str).collect();
    match words.as_slice() {
        ["--list"] => {
            let names = LOADS.iter().map(|load| load.name).chain(PIECES.iter().map(|(name, _)| *name));
            names.for_each(|name| println!("{name}"));
        }
        [name, count] => {
            let load = LOADS.iter().find(|load| load.name == *name);
            let piece = PIECES.iter().find(|(piece, _)| piece == name);
            match (load, piece, count.parse()) {
                (Some(load), _, Ok(count)) => work(load, count),
                (None, Some((_, make)), Ok(count)) => {
                    let mut piece = make();
                    (0..count).for_each(|_| counted_target_piece(&mut piece));
                }
                _ => {
                    eprint!("{HELP}");
                    return ExitCode::from(2);
                }
            }
        }
        _ => {
            eprint!("{HELP}");
            return ExitCode::from(2);
        }
    }
    ExitCode::SUCCESS
}
