//! The MMC commands that a CD-ROM has in addition to those of a disk. Its medium is a finished disc with one
//! session and one data track. [`configuration`] lists the features whose commands these are.

mod dvd;
pub(in super::super) mod sectors;

use lunkeep_common::scsi::opcode_table::{MediumAccess, Operation, OperationInfo};
use lunkeep_common::scsi::{Asc, Sense};

use super::super::config::{CD_BLOCK, LogicalUnitConfig};
use super::super::state::{MediumState, State};
use super::super::step::{Completion, NexusId};
use super::{Next, Outcome, PendingDataOut, data_in, extent};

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
/// The speed that the drive reports, in kB/s: 48 times that of an audio CD.
const SPEED: u16 = 48 * 176;

/// A CDB, padded with zeros if it is shorter.
pub(in super::super) type MmcCdb = [u8; 12];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in super::super) enum Mmc {
    ReadToc,
    GetConfiguration,
    GetEventStatusNotification,
    ReadDiscInformation,
    ReadTrackInformation,
    ReadBufferCapacity,
    ReadDvdStructure,
    GetPerformance,
    MechanismStatus,
    /// READ(12) with the Streaming bit, which is reserved for a disk.
    ReadStreaming,
    ReadCd,
    ReadCdMsf,
    /// SEEK(10) or SET READ AHEAD.
    Position,
    SetStreaming,
    /// A speed, a power condition or a persistent prevent, which matter only to a drive with a motor and a button.
    Mechanical,
}

impl Mmc {
    /// The command and its CDB, if it is one of these.
    pub(in super::super) fn parse(given: &[u8]) -> Option<(Self, MmcCdb)> {
        let cdb: MmcCdb = std::array::from_fn(|at| given.get(at).copied().unwrap_or(0));
        let command = match cdb[0] {
            0x1b if matches!(cdb[4] >> 4, 1..=3 | 5) => Self::Mechanical,
            0x1e if cdb[4] & 0x02 != 0 => Self::Mechanical,
            0x2b | 0xa7 => Self::Position,
            0x43 => Self::ReadToc,
            0x46 => Self::GetConfiguration,
            0x4a => Self::GetEventStatusNotification,
            0x51 => Self::ReadDiscInformation,
            0x52 => Self::ReadTrackInformation,
            0x5c => Self::ReadBufferCapacity,
            0xa8 if cdb[10] & 0x80 != 0 => Self::ReadStreaming,
            0xac => Self::GetPerformance,
            0xad => Self::ReadDvdStructure,
            0xb6 => Self::SetStreaming,
            0xb9 => Self::ReadCdMsf,
            0xbb => Self::Mechanical,
            0xbd => Self::MechanismStatus,
            0xbe => Self::ReadCd,
            _ => return None,
        };
        Some((command, cdb))
    }

    /// Whether the command leaves a unit attention pending.
    pub(in super::super) const fn passes_attention(self) -> bool {
        matches!(self, Self::GetConfiguration | Self::GetEventStatusNotification)
    }

    /// Whether the command concerns the drive, and so needs no medium.
    pub(in super::super) const fn is_for_drive(self) -> bool {
        self.passes_attention()
            || matches!(
                self,
                Self::GetPerformance | Self::MechanismStatus | Self::ReadBufferCapacity | Self::Mechanical
            )
    }

    pub(in super::super) fn run(
        self,
        cdb: MmcCdb,
        config: &LogicalUnitConfig,
        state: &mut State,
        nexus: NexusId,
    ) -> Outcome {
        let blocks = u32::try_from(config.medium.blocks()).unwrap_or(u32::MAX);
        let short = |at: usize| u16::from_be_bytes([cdb[at], cdb[at + 1]]);
        let long = |at: usize| u32::from(short(at)) << 16 | u32::from(short(at + 2));
        let is_loaded = state.medium != MediumState::Absent;
        let (data, allocation_length) = match self {
            Self::ReadToc => (toc(cdb, blocks)?, short(7)),
            Self::GetConfiguration => (configuration(cdb, is_loaded.then_some(blocks))?, short(7)),
            Self::GetEventStatusNotification => {
                // An event stays pending until the initiator has room for its descriptor.
                let take_event = || short(7) > 4 && state.media_events.remove(&nexus);
                (event_status(cdb, is_loaded, take_event)?, short(7))
            }
            Self::ReadDiscInformation => (disc_information(cdb)?, short(7)),
            Self::ReadTrackInformation => (track_information(cdb, blocks)?, short(7)),
            // A drive that does not write has no write buffer.
            Self::ReadBufferCapacity => (with_length(&[0; 10]), short(7)),
            Self::ReadDvdStructure => (dvd::structure(cdb, blocks)?, short(8)),
            Self::GetPerformance => {
                (performance(cdb, blocks)?, short(8).saturating_mul(16).saturating_add(8))
            }
            // The drive is idle, its door is closed, and it is no changer.
            Self::MechanismStatus => (vec![0; 8], short(8)),
            Self::ReadStreaming => return sectors::read(config, long(2), long(6), sectors::USER_DATA),
            Self::ReadCd => {
                return sectors::read(config, long(2), long(5) & 0x00ff_ffff, sectors::selected(cdb)?);
            }
            Self::ReadCdMsf => {
                let start = lba_of(cdb, 3)?;
                let count = lba_of(cdb, 6)?.checked_sub(start).ok_or(Sense::invalid_field_in_cdb(6, None))?;
                return sectors::read(config, start, count, sectors::selected(cdb)?);
            }
            Self::Position => return extent(&config.medium, long(2).into(), 1).map(|_| good()),
            Self::SetStreaming if short(9) != 0 => {
                return Ok(Next::DataOut { len: short(9).into(), of: PendingDataOut::Ignored });
            }
            Self::SetStreaming | Self::Mechanical => return Ok(good()),
        };
        Ok(Next::Done(data_in(data, allocation_length.into())))
    }
}

fn good() -> Next {
    Next::Done(Completion::good())
}

/// Whether a CD-ROM has this command of a disk.
pub(super) fn shares(info: &OperationInfo) -> bool {
    const THIRD_PARTY_COPY: [u8; 2] = [0x83, 0x84];
    // The table of operation codes lacks the MMC commands. Initiators use GET CONFIGURATION instead.
    !matches!(info.operation, Operation::ReportSupportedOperationCodes | Operation::SanitizeExitFailureMode)
        && !matches!(info.access, MediumAccess::Write | MediumAccess::Erase)
        && !THIRD_PARTY_COPY.contains(&info.opcode)
}

/// The mode pages that only a CD-ROM has. None of their fields is changeable.
pub(super) fn pages(state: &State) -> [Vec<u8>; 3] {
    // Power Condition, and Timeout and Protect: no timer is enabled.
    let unused = |code| [&[code, 10], &[0; 10][..]].concat();
    // From this page Linux learns what the drive can do: it reads every CD and DVD-ROM, and writes nothing.
    let mut capabilities = vec![0; 22];
    capabilities[..3].copy_from_slice(&[0x2a, 20, 0x0f]);
    capabilities[6] = MECHANISM | u8::from(!state.preventing.is_empty()) << 1;
    // The maximum and the current speed.
    for at in [8, 14] {
        capabilities[at..at + 2].copy_from_slice(&SPEED.to_be_bytes());
    }
    [unused(0x1a), unused(0x1d), capabilities]
}

/// Prefixes `body` with its length in two bytes.
fn with_length(body: &[u8]) -> Vec<u8> {
    [&u16::try_from(body.len()).unwrap_or(u16::MAX).to_be_bytes(), body].concat()
}

/// READ TOC/PMA/ATIP: the formatted TOC, the multi-session information and, of a CD, the raw TOC.
fn toc(cdb: MmcCdb, blocks: u32) -> Result<Vec<u8>, Sense> {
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
        (2, 0 | 1) if blocks <= CD_BLOCKS_MAX => {
            // The first and the last track, the lead-out, and the start of track 1, all in session 1.
            let points = [(0xa0, [0, 1, 0, 0]), (0xa1, [0, 1, 0, 0]), (0xa2, msf(blocks)), (1, msf(0))];
            points.map(|(point, address)| [&[1, 0x14, 0, point, 0, 0, 0], &address[..]].concat()).concat()
        }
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

/// The block whose address in minutes, seconds and frames starts at byte `at`.
fn lba_of(cdb: MmcCdb, at: usize) -> Result<u32, Sense> {
    let [minutes, seconds, frames] = [0, 1, 2].map(|index| u32::from(cdb[at + index]));
    let lba = ((minutes * 60 + seconds) * FRAMES_PER_SECOND + frames).checked_sub(PREGAP);
    lba.ok_or(Sense::illegal_request(Asc::LBA_OUT_OF_RANGE))
}

/// GET PERFORMANCE, whatever number of descriptors the initiator takes.
fn performance(cdb: MmcCdb, blocks: u32) -> Result<Vec<u8>, Sense> {
    const WRITE_SPEEDS: u8 = 3;
    let (is_write, wants_exceptions) = (cdb[1] & 0x04 != 0, cdb[1] & 0x03 != 0);
    let speed = u32::from(SPEED);
    let words = match cdb[10] {
        // One speed from the first block to the last.
        0 if !is_write && !wants_exceptions => vec![20, 0, 0, speed, blocks - 1, speed],
        0 => vec![4, u32::from(is_write) << 25 | u32::from(wants_exceptions) << 24],
        WRITE_SPEEDS => vec![4, 0],
        _ => return Err(Sense::invalid_field_in_cdb(10, None)),
    };
    Ok(words.into_iter().flat_map(u32::to_be_bytes).collect())
}

/// GET CONFIGURATION, with the features that the two profiles require. `blocks` is `None` without a medium.
fn configuration(cdb: MmcCdb, blocks: Option<u32>) -> Result<Vec<u8>, Sense> {
    const CURRENT: u8 = 0x01;
    const ALWAYS: u8 = 0x02 | CURRENT;
    let (profile, blocking) = match blocks {
        None => (0, 0),
        Some(..=CD_BLOCKS_MAX) => (PROFILE_CD_ROM, 1),
        Some(_) => (PROFILE_DVD_ROM, 16),
    };
    let profiles = [PROFILE_DVD_ROM, PROFILE_CD_ROM].map(|it| [0, it, u8::from(it == profile), 0]);
    let random_readable = [CD_BLOCK.to_be_bytes(), [0, blocking, 1, 0]];
    let features: [(u16, u8, &[[u8; 4]]); 11] = [
        (0x0000, ALWAYS, &profiles),
        // Core: the physical interface is SCSI.
        (0x0001, ALWAYS, &[[0, 0, 0, 1]]),
        // Morphing: events are polled.
        (0x0002, ALWAYS, &[[0; 4]]),
        // Removable Medium.
        (0x0003, ALWAYS, &[[MECHANISM, 0, 0, 0]]),
        (0x0010, u8::from(blocks.is_some()), &random_readable),
        // Multi-Read, and CD Read without C2 pointers or CD-Text.
        (0x001d, u8::from(profile == PROFILE_CD_ROM), &[]),
        (0x001e, u8::from(profile == PROFILE_CD_ROM), &[[0; 4]]),
        // DVD Read.
        (0x001f, u8::from(profile == PROFILE_DVD_ROM), &[]),
        // Power Management, Timeout, and Real Time Streaming.
        (0x0100, ALWAYS, &[]),
        (0x0105, ALWAYS, &[]),
        (0x0107, u8::from(blocks.is_some()), &[]),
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

/// GET EVENT STATUS NOTIFICATION. Only the Media class has events: `take_event` says whether the medium has changed.
fn event_status(cdb: MmcCdb, is_loaded: bool, take_event: impl FnOnce() -> bool) -> Result<Vec<u8>, Sense> {
    const OPERATIONAL_CHANGE: u8 = 1;
    const POWER: u8 = 2;
    const MEDIA: u8 = 4;
    const CLASSES: u8 = 1 << OPERATIONAL_CHANGE | 1 << POWER | 1 << MEDIA;
    const ACTIVE: u8 = 1;
    const NO_EVENT_AVAILABLE: u8 = 0x80;
    const NO_CHANGE: u8 = 0;
    const NEW_MEDIA: u8 = 2;
    const MEDIA_REMOVAL: u8 = 3;
    // Only polling is supported.
    if cdb[1] & 0x01 == 0 {
        return Err(Sense::invalid_field_in_cdb(1, Some(0)));
    }
    match [MEDIA, OPERATIONAL_CHANGE, POWER].into_iter().find(|class| cdb[4] & 1 << class != 0) {
        Some(MEDIA) => {}
        Some(POWER) => return Ok(with_length(&[POWER, CLASSES, NO_CHANGE, ACTIVE, 0, 0])),
        Some(class) => return Ok(with_length(&[class, CLASSES, NO_CHANGE, 0, 0, 0])),
        None => return Ok(with_length(&[NO_EVENT_AVAILABLE, CLASSES])),
    }
    // Report only the last change: some kernels answer a removal with an eject, which would hit the new medium.
    let event = match (take_event(), is_loaded) {
        (false, _) => NO_CHANGE,
        (true, true) => NEW_MEDIA,
        (true, false) => MEDIA_REMOVAL,
    };
    // Never report an open tray. Linux would close it at the next `open`, and so undo the operator's eject.
    Ok(with_length(&[MEDIA, CLASSES, event, u8::from(is_loaded) << 1, 0, 0]))
}

/// READ DISC INFORMATION: the standard information.
fn disc_information(cdb: MmcCdb) -> Result<Vec<u8>, Sense> {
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
fn track_information(cdb: MmcCdb, blocks: u32) -> Result<Vec<u8>, Sense> {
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
