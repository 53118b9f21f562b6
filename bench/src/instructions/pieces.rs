//! Microbenchmarks of the data path and the login.

use std::hint::black_box;

use bytes::Bytes;
use lunkeep_common::login::{Negotiation, Offer};
use lunkeep_common::pdu::scsi_command::TaskAttribute;
use lunkeep_common::pdu::scsi_response::{Residual, ServiceResponse};
use lunkeep_common::pdu::{
    Digests, Framer, InitiatorHeader, InitiatorPdu, InitiatorTaskTag, ScsiCommand, ScsiResponse,
    TargetHeader, TargetPdu,
};
use lunkeep_common::scsi::opcode_table::ReservationRule;
use lunkeep_common::scsi::{Lun, Status};
use lunkeep_common::serial::{CmdSn, DataSn, StatSn};
use lunkeep_common::text::{Pairs, Phase, Role};
use lunkeep_target::device::reservation::passes;

use super::{Medium, Reserved, SIZE, disk, nexus, record};

/// One iteration of a microbenchmark.
type Work = Box<dyn FnMut()>;

/// Sets up a microbenchmark.
type Make = fn() -> Work;

/// The microbenchmarks, by name.
pub(super) const PIECES: [(&str, Make); 5] = [
    ("piece-frame-and-decode", frame_and_decode),
    ("piece-encode", encode),
    ("piece-negotiation", negotiation),
    ("piece-reservation-check", reservation_check),
    ("piece-bat-lookup", bat_lookup),
];

/// The counted function. `bench/run instructions` looks for this name.
#[inline(never)]
pub(super) fn counted_target_piece(work: &mut Work) {
    work();
}

/// Frames and decodes a SCSI Command with 4 KiB of immediate data.
fn frame_and_decode() -> Work {
    let mut cdb = [0; 16];
    (cdb[0], cdb[8]) = (0x2a, 8);
    let command = ScsiCommand {
        immediate: false,
        is_final: true,
        read: false,
        write: true,
        attribute: TaskAttribute::Simple,
        lun: Lun(0),
        itt: InitiatorTaskTag(1),
        expected_data_transfer_length: 4096,
        cmd_sn: CmdSn(1),
        exp_stat_sn: StatSn(1),
        cdb,
    };
    let pdu = InitiatorPdu::with_data(InitiatorHeader::ScsiCommand(command), Bytes::from(vec![1; 4096]));
    let wire = pdu.encode(Digests::NONE).expect("a PDU within the limits").to_bytes();
    let mut framer = Framer::default();
    Box::new(move || {
        framer.push(&wire);
        let raw = framer.next_pdu().expect("a sound PDU").expect("a whole PDU");
        black_box(InitiatorPdu::decode(raw).expect("a sound PDU"));
    })
}

/// Encodes a SCSI Response.
fn encode() -> Work {
    let response = ScsiResponse {
        residual: Residual::None,
        bidirectional_residual: Residual::None,
        response: ServiceResponse::CommandCompleted,
        status: Status::Good,
        itt: InitiatorTaskTag(1),
        snack_tag: 0,
        stat_sn: StatSn(1),
        exp_cmd_sn: CmdSn(2),
        max_cmd_sn: CmdSn(33),
        exp_data_sn: DataSn(0),
    };
    let pdu = TargetPdu::new(TargetHeader::ScsiResponse(response));
    Box::new(move || {
        black_box(black_box(&pdu).encode(Digests::NONE).expect("a PDU within the limits"));
    })
}

/// Parses and negotiates the operational keys of a login.
fn negotiation() -> Work {
    let offer = Offer::target().validate().expect("the usual offer");
    let text = b"HeaderDigest=CRC32C,None\0DataDigest=None\0MaxRecvDataSegmentLength=262144\0InitialR2T=No\0\
        ImmediateData=Yes\0MaxBurstLength=16776192\0FirstBurstLength=262144\0DefaultTime2Wait=2\0\
        DefaultTime2Retain=0\0MaxOutstandingR2T=1\0MaxConnections=1\0ErrorRecoveryLevel=0\0DataPDUInOrder=Yes\0\
        DataSequenceInOrder=Yes\0";
    Box::new(move || {
        let mut negotiation = Negotiation::new(Role::Target, offer.clone());
        let pairs = Pairs::decode(black_box(text)).expect("sound pairs");
        black_box(negotiation.receive(Phase::Operational, &pairs).expect("sound values"));
        black_box(negotiation.finish().expect("the login ends"));
    })
}

/// Checks a registrant's write access, with sixteen registrants.
fn reservation_check() -> Work {
    let (record, nexus) = (record(Reserved::ByAll), nexus(7));
    let kind = record.reservation.as_ref().expect("a reservation").kind;
    Box::new(move || {
        let relation = black_box(&record).relation(black_box(&nexus));
        assert!(passes(ReservationRule::Write, false, kind, relation));
    })
}

/// Looks up a block in a VHDX's block allocation table.
fn bat_lookup() -> Work {
    let disk = disk(Medium::Vhdx);
    let mut offset = 0;
    Box::new(move || {
        offset = (offset + (5 << 20)) % SIZE;
        black_box(disk.block_status(offset, 4096).expect("a sound image"));
    })
}
