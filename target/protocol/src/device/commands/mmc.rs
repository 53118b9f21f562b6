//! The MMC commands that a CD-ROM has in addition to those of a disk. Its medium is a finished disc with one
//! session and one data track.

use lunkeep_common::scsi::Sense;
use lunkeep_common::scsi::opcode_table::{MediumAccess, Operation, OperationInfo};

use super::super::config::{CD_BLOCK, MediumShape};
use super::super::state::{MediumState, State};
use super::super::step::NexusId;
use super::{Next, Outcome, data_in};

const FRAMES_PER_SECOND: u32 = 75;
/// The frames before LBA 0.
const PREGAP: u32 = 2 * FRAMES_PER_SECOND;
/// A medium with more blocks than an 80-minute CD is reported as a DVD.
const CD_BLOCKS_MAX: u32 = 80 * 60 * FRAMES_PER_SECOND;
const PROFILE_CD_ROM: u8 = 0x08;
const PROFILE_DVD_ROM: u8 = 0x10;
const LEAD_OUT: u8 = 0xaa;
/// A tray that can be ejected and locked, in the Removable Medium feature and the capabilities page.
const MECHANISM: u8 = 0x29;
/// The MM Capabilities and Mechanical Status mode page.
pub(super) const CAPABILITIES_PAGE: u8 = 0x2a;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in super::super) enum Mmc {
    ReadToc,
    GetConfiguration,
    GetEventStatusNotification,
    ReadDiscInformation,
    ReadTrackInformation,
}

impl Mmc {
    /// The command and its 10-byte CDB, if it is one of these.
    pub(in super::super) fn parse(cdb: &[u8]) -> Option<(Self, [u8; 10])> {
        let cdb: [u8; 10] = *cdb.first_chunk()?;
        let command = match cdb {
            [0x43, ..] => Self::ReadToc,
            [0x46, ..] => Self::GetConfiguration,
            [0x4a, ..] => Self::GetEventStatusNotification,
            [0x51, ..] => Self::ReadDiscInformation,
            [0x52, ..] => Self::ReadTrackInformation,
            _ => return None,
        };
        Some((command, cdb))
    }

    /// Whether the command describes the drive. It then needs no medium, and leaves a unit attention pending.
    pub(in super::super) const fn is_for_drive(self) -> bool {
        matches!(self, Self::GetConfiguration | Self::GetEventStatusNotification)
    }

    pub(in super::super) fn run(
        self,
        cdb: [u8; 10],
        medium: &MediumShape,
        state: &mut State,
        nexus: NexusId,
    ) -> Outcome {
        let blocks = u32::try_from(medium.blocks()).unwrap_or(u32::MAX);
        let allocation_length = u16::from_be_bytes([cdb[7], cdb[8]]);
        let is_loaded = state.medium != MediumState::Absent;
        let data = match self {
            Self::ReadToc => toc(cdb, blocks),
            Self::GetConfiguration => configuration(cdb, is_loaded.then_some(blocks)),
            Self::GetEventStatusNotification => {
                // An event stays pending until the initiator has room for its descriptor.
                event_status(cdb, is_loaded, || allocation_length > 4 && state.media_events.remove(&nexus))
            }
            Self::ReadDiscInformation => disc_information(cdb),
            Self::ReadTrackInformation => track_information(cdb, blocks),
        };
        Ok(Next::Done(data_in(data?, allocation_length.into())))
    }
}

/// Whether a CD-ROM has this command of a disk.
pub(super) fn shares(info: &OperationInfo) -> bool {
    const THIRD_PARTY_COPY: [u8; 2] = [0x83, 0x84];
    // The table of operation codes lacks the MMC commands. Initiators use GET CONFIGURATION instead.
    !matches!(info.operation, Operation::ReportSupportedOperationCodes | Operation::SanitizeExitFailureMode)
        && !matches!(info.access, MediumAccess::Write | MediumAccess::Erase)
        && !THIRD_PARTY_COPY.contains(&info.opcode)
}

/// The page from which Linux learns what the drive can do. None of its fields is changeable.
pub(super) fn capabilities_page(state: &State, changeable: bool) -> [u8; 22] {
    let mut page = [0; 22];
    page[..2].copy_from_slice(&[CAPABILITIES_PAGE, 20]);
    if !changeable {
        // Reads DVD-ROM, and writes nothing.
        page[2] = 0x08;
        page[6] = MECHANISM | u8::from(!state.preventing.is_empty()) << 1;
        // The maximum and the current speed: 48 times 176 kB/s.
        for at in [8, 14] {
            page[at..at + 2].copy_from_slice(&(48 * 176_u16).to_be_bytes());
        }
    }
    page
}

/// Prefixes `body` with its length in two bytes.
fn with_length(body: &[u8]) -> Vec<u8> {
    [&u16::try_from(body.len()).unwrap_or(u16::MAX).to_be_bytes(), body].concat()
}

/// READ TOC/PMA/ATIP: the formatted TOC and the multi-session information.
fn toc(cdb: [u8; 10], blocks: u32) -> Result<Vec<u8>, Sense> {
    let descriptor = |track: u8, lba: u32| {
        let address = if cdb[1] & 0x02 == 0 { lba.to_be_bytes() } else { msf(lba) };
        // ADR 1, and CONTROL 4: a data track.
        [[0, 0x14, track, 0], address].concat()
    };
    // Linux puts the format into the CONTROL byte, as SFF-8020 did (`sr_cd_check`).
    let format = if cdb[2] & 0x0f == 0 { cdb[9] >> 6 } else { cdb[2] & 0x0f };
    let descriptors = match (format, cdb[6]) {
        (0, 0 | 1) => [descriptor(1, 0), descriptor(LEAD_OUT, blocks)].concat(),
        (0, LEAD_OUT) => descriptor(LEAD_OUT, blocks),
        (0, _) => return Err(Sense::invalid_field_in_cdb(6, None)),
        (1, _) => descriptor(1, 0),
        _ => return Err(Sense::invalid_field_in_cdb(2, Some(3))),
    };
    // The first and the last track or session.
    Ok(with_length(&[&[1, 1], &descriptors[..]].concat()))
}

/// An address in minutes, seconds and frames, or the highest one if it does not fit.
fn msf(lba: u32) -> [u8; 4] {
    let frames = lba.saturating_add(PREGAP).min(256 * 60 * FRAMES_PER_SECOND - 1);
    let seconds = frames / FRAMES_PER_SECOND;
    [0, seconds / 60, seconds % 60, frames % FRAMES_PER_SECOND].map(|part| part.to_be_bytes()[3])
}

/// GET CONFIGURATION. `blocks` is `None` without a medium.
fn configuration(cdb: [u8; 10], blocks: Option<u32>) -> Result<Vec<u8>, Sense> {
    const CURRENT: u8 = 0x01;
    const ALWAYS: u8 = 0x02 | CURRENT;
    let (profile, blocking) = match blocks {
        None => (0, 0),
        Some(..=CD_BLOCKS_MAX) => (PROFILE_CD_ROM, 1),
        Some(_) => (PROFILE_DVD_ROM, 16),
    };
    let profiles = [PROFILE_DVD_ROM, PROFILE_CD_ROM].map(|it| [0, it, u8::from(it == profile), 0]);
    let random_readable = [CD_BLOCK.to_be_bytes(), [0, blocking, 1, 0]];
    let features: [(u16, u8, &[[u8; 4]]); 5] = [
        (0x0000, ALWAYS, &profiles),
        // Core: the physical interface is SCSI.
        (0x0001, ALWAYS, &[[0, 0, 0, 1]]),
        // Morphing: events are polled.
        (0x0002, ALWAYS, &[[0; 4]]),
        // Removable Medium.
        (0x0003, ALWAYS, &[[MECHANISM, 0, 0, 0]]),
        (0x0010, u8::from(blocks.is_some()), &random_readable),
    ];
    let first = u16::from_be_bytes([cdb[2], cdb[3]]);
    let mut body = vec![0, 0, 0, profile];
    for (code, flags, data) in features {
        let is_requested = match cdb[1] & 0x03 {
            0 => code >= first,
            1 => code >= first && flags & CURRENT != 0,
            2 => code == first,
            _ => return Err(Sense::invalid_field_in_cdb(1, Some(1))),
        };
        if is_requested {
            let data = data.as_flattened();
            body.extend(code.to_be_bytes());
            body.extend([flags, u8::try_from(data.len()).unwrap_or(u8::MAX)]);
            body.extend(data);
        }
    }
    // This length has four bytes.
    Ok([vec![0, 0], with_length(&body)].concat())
}

/// GET EVENT STATUS NOTIFICATION, for the Media class. `take_event` says whether the medium has changed.
fn event_status(cdb: [u8; 10], is_loaded: bool, take_event: impl FnOnce() -> bool) -> Result<Vec<u8>, Sense> {
    const MEDIA: u8 = 4;
    const NO_EVENT_AVAILABLE: u8 = 0x80;
    const NO_CHANGE: u8 = 0;
    const NEW_MEDIA: u8 = 2;
    const MEDIA_REMOVAL: u8 = 3;
    // Only polling is supported.
    if cdb[1] & 0x01 == 0 {
        return Err(Sense::invalid_field_in_cdb(1, Some(0)));
    }
    if cdb[4] & 1 << MEDIA == 0 {
        return Ok(with_length(&[NO_EVENT_AVAILABLE, 1 << MEDIA]));
    }
    // Report only the last change: some kernels answer a removal with an eject, which would hit the new medium.
    let event = match (take_event(), is_loaded) {
        (false, _) => NO_CHANGE,
        (true, true) => NEW_MEDIA,
        (true, false) => MEDIA_REMOVAL,
    };
    // Never report an open tray. Linux would close it at the next `open`, and so undo the operator's eject.
    Ok(with_length(&[MEDIA, 1 << MEDIA, event, u8::from(is_loaded) << 1, 0, 0]))
}

/// READ DISC INFORMATION: the standard information.
fn disc_information(cdb: [u8; 10]) -> Result<Vec<u8>, Sense> {
    if cdb[1] & 0x07 != 0 {
        return Err(Sense::invalid_field_in_cdb(1, Some(2)));
    }
    let mut body = [0; 32];
    // The disc and its last session are complete. All track and session numbers are 1. Use is unrestricted.
    body[..6].copy_from_slice(&[0x0e, 1, 1, 1, 1, 0x20]);
    // A complete disc has no place for another lead-in or lead-out.
    body[14..22].fill(0xff);
    Ok(with_length(&body))
}

/// READ TRACK INFORMATION. Linux takes the capacity from it, because the TOC's MSF addresses end at 2.3 GB.
fn track_information(cdb: [u8; 10], blocks: u32) -> Result<Vec<u8>, Sense> {
    // The track is selected by one of its blocks, its number or its session.
    match (cdb[1] & 0x03, u32::from_be_bytes([cdb[2], cdb[3], cdb[4], cdb[5]])) {
        (0, lba) if lba < blocks => {}
        (1 | 2, 1) => {}
        (3, _) => return Err(Sense::invalid_field_in_cdb(1, Some(1))),
        _ => return Err(Sense::invalid_field_in_cdb(2, None)),
    }
    let mut body = [0; 34];
    // Track 1 of session 1 is a data track in mode 1, and starts at LBA 0.
    body[..5].copy_from_slice(&[1, 1, 0, 0x04, 0x01]);
    body[22..26].copy_from_slice(&blocks.to_be_bytes());
    Ok(with_length(&body))
}
