//! One-line descriptions of PDUs for traces.

use bytes::Bytes;
use lunkeep_common::pdu::{
    BHS_LEN, Bhs, Header, InitiatorHeader, InitiatorPdu, RawPdu, ScsiCommand, TargetHeader, TargetPdu,
};
use lunkeep_common::scsi::Sense;
use lunkeep_common::scsi::opcode_table::{Lookup, MediumAccess, lookup};
use lunkeep_common::scsi::persistent::Key;

/// Describes a PDU, given without digests.
pub(crate) fn text(bytes: &Bytes, from_initiator: bool) -> String {
    let Some(raw) = raw(bytes) else { return "shorter than a header".into() };
    let description = if from_initiator {
        InitiatorPdu::decode(raw).map(|pdu| (pdu.header.name(), of_initiator(&pdu), pdu.data.len()))
    } else {
        TargetPdu::decode(raw).map(|pdu| (pdu.header.name(), of_target(&pdu), pdu.data.len()))
    };
    match description {
        Ok((name, words, 0)) => format!("{name}{words}"),
        Ok((name, words, data)) => format!("{name}{words}, data {data}"),
        Err(error) => format!("malformed: {error}"),
    }
}

/// Splits a PDU into BHS, AHS and data.
fn raw(bytes: &Bytes) -> Option<RawPdu> {
    let bhs: &Bhs = bytes.first_chunk()?;
    let [ahs_words, data @ ..] = [bhs[4], 0, bhs[5], bhs[6], bhs[7]];
    let ahs_end = BHS_LEN + usize::from(ahs_words) * 4;
    let data_end = ahs_end + usize::try_from(u32::from_be_bytes(data)).ok()?;
    if data_end > bytes.len() {
        return None;
    }
    Some(RawPdu { bhs: *bhs, ahs: bytes.slice(BHS_LEN..ahs_end), data: bytes.slice(ahs_end..data_end) })
}

fn of_initiator(pdu: &InitiatorPdu) -> String {
    match &pdu.header {
        InitiatorHeader::NopOut(own) => format!(" itt {:x} ttt {:x}", own.itt.0, own.ttt.0),
        InitiatorHeader::ScsiCommand(own) => {
            let immediate = if own.immediate { " immediate" } else { "" };
            format!(
                " itt {:x} cmdsn {}{immediate} LUN {}: {}, expects {}",
                own.itt.0,
                own.cmd_sn.0,
                own.lun,
                command(own, &pdu.data),
                own.expected_data_transfer_length
            )
        }
        InitiatorHeader::TaskManagementRequest(own) => {
            let task = own.referenced_task_tag.0;
            format!(" itt {:x} LUN {}: {:?}, task {task:x}", own.itt.0, own.lun, own.function)
        }
        InitiatorHeader::DataOut(own) => {
            format!(
                " itt {:x} ttt {:x} datasn {} offset {}",
                own.itt.0, own.ttt.0, own.data_sn.0, own.buffer_offset
            )
        }
        InitiatorHeader::TextRequest(own) => format!(" itt {:x}: {}", own.itt.0, keys(&pdu.data)),
        InitiatorHeader::LogoutRequest(own) => format!(" itt {:x}: {:?}", own.itt.0, own.reason),
        InitiatorHeader::SnackRequest(own) => {
            format!(" itt {:x}: {:?} from {}, {}", own.itt.0, own.kind, own.beg_run, own.run_length)
        }
        // Login requests need no details, because tracing starts only after login.
        InitiatorHeader::LoginRequest(_) => String::new(),
    }
}

fn of_target(pdu: &TargetPdu) -> String {
    match &pdu.header {
        TargetHeader::NopIn(own) => format!(" itt {:x} ttt {:x}", own.itt.0, own.ttt.0),
        TargetHeader::ScsiResponse(own) => {
            let sense = pdu.data.get(2..).and_then(Sense::decode).map(|sense| format!(", {sense}"));
            format!(" itt {:x}: {}{}", own.itt.0, own.status, sense.unwrap_or_default())
        }
        TargetHeader::TaskManagementResponse(own) => format!(" itt {:x}: {:?}", own.itt.0, own.response),
        TargetHeader::TextResponse(own) => format!(" itt {:x}: {}", own.itt.0, keys(&pdu.data)),
        TargetHeader::DataIn(own) => {
            let end = own.status.as_ref().map(|end| format!(": {}", end.status));
            format!(
                " itt {:x} datasn {} offset {}{}",
                own.itt.0,
                own.data_sn.0,
                own.buffer_offset,
                end.unwrap_or_default()
            )
        }
        TargetHeader::LogoutResponse(own) => format!(" itt {:x}: {:?}", own.itt.0, own.response),
        TargetHeader::R2t(own) => format!(
            " itt {:x} ttt {:x} offset {}, wants {}",
            own.itt.0, own.ttt.0, own.buffer_offset, own.desired_data_transfer_length
        ),
        TargetHeader::AsyncMessage(own) => {
            format!(" {:?} {} {} {}", own.event, own.parameter1, own.parameter2, own.parameter3)
        }
        TargetHeader::Reject(own) => format!(" {:?}", own.reason),
        TargetHeader::LoginResponse(_) => String::new(),
    }
}

/// The standard's name of a status.
fn keys(data: &[u8]) -> String {
    String::from_utf8_lossy(data).trim_end_matches('\0').replace('\0', " ").escape_debug().to_string()
}

/// Describes a CDB: its name, its block range, and for PERSISTENT RESERVE OUT its keys.
fn command(command: &ScsiCommand, data: &[u8]) -> String {
    let cdb = &command.cdb;
    let Lookup::Found(info) = lookup(cdb[0], cdb[1] & 0x1f) else { return format!("unknown {cdb:02x?}") };
    let number =
        |from: usize, to: usize| cdb[from..to].iter().fold(0, |sum, &byte| sum << 8 | u64::from(byte));
    // The group code determines a CDB's length and field layout (SPC-4 §4.2.5.1).
    let place = match (info.access, cdb[0] >> 5) {
        (MediumAccess::None | MediumAccess::Erase, _) => None,
        (_, 0) => Some((number(1, 4) & 0x1f_ffff, number(4, 5))),
        (_, 1) => Some((number(2, 6), number(7, 9))),
        (_, 4) => Some((number(2, 10), number(10, 14))),
        (_, 5) => Some((number(2, 6), number(6, 10))),
        _ => None,
    };
    let mut text = info.name.to_owned();
    text.extend(place.map(|(lba, blocks)| format!(", block {lba}, count {blocks}")));
    if cdb[0] == 0x5f {
        let key = |at: usize| Some(Key(u64::from_be_bytes(*data.get(at..)?.first_chunk()?)));
        let kind = cdb[2] & 0x0f;
        text.push_str(&format!(", type {kind}"));
        if let (Some(own), Some(other)) = (key(0), key(8)) {
            text.push_str(&format!(", key {own}, service action key {other}"));
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pdu(parts: &[(usize, &[u8])], data: &[u8]) -> Bytes {
        let mut bytes = vec![0; BHS_LEN];
        parts.iter().for_each(|(at, part)| bytes[*at..*at + part.len()].copy_from_slice(part));
        bytes[7] = u8::try_from(data.len()).unwrap();
        bytes.extend(data);
        bytes.resize(bytes.len().next_multiple_of(4), 0);
        bytes.into()
    }

    #[test]
    fn command_text_shows_block_range_and_reservation_keys() {
        let write =
            pdu(&[(0, &[1, 0xa1]), (16, &[0, 0, 0, 9]), (32, &[0x2a, 0, 0, 0, 1, 0, 0, 0, 8, 0])], &[7; 5]);
        let description = text(&write, true);
        assert!(
            description.starts_with("SCSI Command itt 9 ")
                && description.contains("WRITE(10), block 256, count 8"),
            "{description}"
        );
        assert!(description.ends_with(", data 5"), "{description}");
        let mut list = [0; 24];
        (list[7], list[15]) = (0xb, 0xa);
        let preempt = pdu(&[(0, &[1, 0xa1]), (32, &[0x5f, 5, 5, 0, 0, 0, 0, 0, 24, 0])], &list);
        let description = text(&preempt, true);
        assert!(
            description.contains("type 5, key 0x000000000000000b, service action key 0x000000000000000a"),
            "{description}"
        );
    }

    #[test]
    fn malformed_pdus_are_labelled() {
        assert_eq!(text(&Bytes::from_static(&[1]), true), "shorter than a header");
        assert!(text(&pdu(&[(0, &[0x1f])], &[]), true).starts_with("malformed"));
        let mut long = pdu(&[(0, &[0])], &[]).to_vec();
        long[7] = 9;
        assert_eq!(text(&long.into(), true), "shorter than a header");
        for first in 0..=255u8 {
            for from_initiator in [true, false] {
                text(&pdu(&[(0, &[first, 0xff]), (32, &[0xff; 16])], &[0xff; 30]), from_initiator);
            }
        }
    }
}
