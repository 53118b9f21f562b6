//! Probes a device's identity and capabilities with a sequence of commands, over any session.
//!
//! | Command | Purpose |
//! |---|---|
//! | TEST UNIT READY, until ready | the unit attentions of a new session |
//! | INQUIRY; pages 00h, 83h, B0h, B2h | device type, identity, limits, provisioning |
//! | READ CAPACITY(16), else (10) | size |
//! | MODE SENSE(6), page 08h | write cache, write protection, FUA |
//! | INQUIRY, page D4h | a Lunkeep target's cache identifier; last, so it is newer than any unit attention |
//!
//! If the device stays not ready, the probe reads only its identity and then fails.
//!
//! Optional commands that the device rejects leave defaults. For example, a device that does not report its
//! write cache is assumed to have a volatile one.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use bytes::Bytes;
use lunkeep_common::claim_format::ClaimSupport;
use lunkeep_common::scsi::cdb::Form;
use lunkeep_common::scsi::designator::{Association, Designator};
use lunkeep_common::scsi::inquiry::StandardInquiry;
use lunkeep_common::scsi::mode::{self, ModeHeader};
use lunkeep_common::scsi::vpd::{self, BlockLimits, LogicalBlockProvisioning};
use lunkeep_common::scsi::{Sense, SenseKey, Status};

use super::shape::Shape;
use super::verdict::Ended;
use crate::block::io::Geometry;
use crate::iscsi::commands::{
    CommandError, Completion, Inquiry, ModeSenseCaching, Operation, ReadCapacity10, ReadCapacity16, Request,
    TestUnitReady, VitalProductData,
};
use crate::limits::{CHUNK_LEN, TRIES_MAX, UNIT_ATTENTIONS_MAX, WRITE_SAME_LEN_MAX};

/// Base delay between retries while the device is busy or becoming ready.
const PAUSE: Duration = Duration::from_millis(20);

/// PERIPHERAL DEVICE TYPE of a CD-ROM drive, which is used as a read-only disk.
const CD_ROM: u8 = 0x05;

/// Why a device cannot be used.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ProbeError {
    /// A command that every disk must support has failed.
    #[error("{0}")]
    Command(#[from] CommandError),
    /// No logical unit exists at this LUN, or the logical unit is neither a disk nor a CD-ROM drive.
    #[error("{}: peripheral device type {kind:#04x}", if *kind == 0x1f { "no such LUN" } else { "not a disk or CD-ROM" })]
    NotADisk {
        /// PERIPHERAL DEVICE TYPE; 1Fh for no logical unit.
        kind: u8,
    },
    /// The capacity or block size is unsupported.
    #[error("unsupported geometry: {blocks} blocks of {block_len} bytes")]
    Size {
        /// Number of blocks.
        blocks: u64,
        /// Block size in bytes.
        block_len: u32,
    },
    /// The device does not become ready, or reports unit attentions endlessly.
    #[error("the device did not become ready: {0}")]
    NotReady(CommandError),
    /// A command repeatedly ended without a SCSI status, because it was lost or the target rejected it.
    #[error("{operation} was not answered by the device")]
    Unanswered {
        /// The command.
        operation: &'static str,
    },
}

impl ProbeError {
    /// Whether a probe command ended with RESERVATION CONFLICT.
    #[must_use]
    pub const fn is_conflict(&self) -> bool {
        matches!(self, Self::Command(error) if error.is_conflict())
    }

    /// Whether there is no logical unit (SPC-4 §6.6.2, SAM-5 §5.11).
    #[must_use]
    pub fn is_absence(&self) -> bool {
        match self {
            Self::NotADisk { kind } => *kind == 0x1f,
            Self::Command(error) => error.is_absence(),
            _ => false,
        }
    }
}

/// The next action of a probe.
#[derive(Debug)]
pub enum ProbeStep {
    /// Send this command.
    Send(&'static str, Request),
    /// Wait until this time.
    Wait(Instant),
    /// The probe succeeded.
    Done(Box<Shape>),
    /// The probe failed.
    Failed(ProbeError),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ProbeCommand {
    Ready,
    Inquiry,
    Page(u8),
    Capacity16,
    Capacity10,
    Caching,
}

/// A probe in progress. It has at most one command in flight.
#[derive(Debug)]
pub struct Probe {
    commands: VecDeque<ProbeCommand>,
    tries: u32,
    wait: Option<Instant>,
    news: Vec<Sense>,
    failed: Option<ProbeError>,
    /// The NOT READY error of a device that will not become ready by itself.
    not_ready: Option<CommandError>,
    found: Found,
    /// The device properties to assume if READ CAPACITY fails with RESERVATION CONFLICT. If this is `None`,
    /// the conflict makes the probe fail.
    assumed: Option<Shape>,
    hidden: bool,
}

#[derive(Debug, Default)]
struct Found {
    identity: String,
    designator: String,
    limits: BlockLimits,
    unmap: bool,
    write_same: bool,
    reads_zero: bool,
    blocks: u64,
    block_len: u32,
    physical_exponent: u8,
    is_cd: bool,
    read_only: bool,
    force_unit_access: bool,
    write_through: bool,
    support: Option<ClaimSupport>,
}

impl Default for Probe {
    fn default() -> Self {
        Self::new()
    }
}

impl Probe {
    /// Creates a probe.
    #[must_use]
    pub fn new() -> Self {
        let commands = [
            ProbeCommand::Ready,
            ProbeCommand::Inquiry,
            ProbeCommand::Page(vpd::SUPPORTED_PAGES),
            ProbeCommand::Capacity16,
            ProbeCommand::Caching,
        ];
        Self {
            commands: commands.into(),
            tries: 0,
            wait: None,
            news: Vec::new(),
            failed: None,
            not_ready: None,
            found: Found::default(),
            assumed: None,
            hidden: false,
        }
    }

    /// Creates a probe that returns `assumed` if READ CAPACITY fails with RESERVATION CONFLICT. Under an
    /// Exclusive Access reservation, LIO accepts READ CAPACITY only from the reservation holder. Other nodes
    /// must still be able to open the LUN, to identify the holder or to take over the reservation.
    pub(crate) fn assuming(assumed: Option<Shape>) -> Self {
        Self { assumed, ..Self::new() }
    }

    /// Returns placeholder properties for a device of unknown capacity. The size is zero, so all reads and
    /// writes are out of range.
    pub(crate) fn unknown_shape() -> Shape {
        Self { found: Found { block_len: 512, ..Found::default() }, ..Self::new() }.shape()
    }

    /// Returns the next action.
    pub fn poll(&mut self, now: Instant) -> ProbeStep {
        if let Some(error) = self.failed.take() {
            return ProbeStep::Failed(error);
        }
        if let Some(at) = self.wait.filter(|&at| at > now) {
            return ProbeStep::Wait(at);
        }
        self.wait = None;
        let Some(&command) = self.commands.front() else { return ProbeStep::Done(Box::new(self.shape())) };
        match command.request() {
            Ok((name, request)) => ProbeStep::Send(name, request),
            Err(error) => ProbeStep::Failed(error.into()),
        }
    }

    /// The device's [`Geometry::identity`], or an empty string until it has been read.
    #[must_use]
    pub fn identity(&self) -> &str {
        &self.found.identity
    }

    /// The logical unit's globally unique NAA designator (VPD page 83h), or [`Self::identity`] if it has
    /// none. Locally assigned NAA designators can collide: the Linux `tgt` target derives them from the
    /// target and LUN numbers alone.
    pub(crate) fn designator(&self) -> &str {
        &self.found.designator
    }

    /// The cache and content identifiers of a Lunkeep target, once the probe has succeeded.
    pub(crate) const fn support(&self) -> Option<ClaimSupport> {
        self.found.support
    }

    /// When [`Probe::poll`] will have a command to send, or `None` if there is no delay.
    #[must_use]
    pub const fn wait(&self) -> Option<Instant> {
        self.wait
    }

    /// Takes the unit attentions and deferred errors seen since the last call, oldest first.
    pub fn take_sense(&mut self) -> Vec<Sense> {
        std::mem::take(&mut self.news)
    }

    /// Handles the result of the current command.
    pub fn handle(&mut self, ended: Ended, now: Instant) {
        let Some(&command) = self.commands.front() else { return };
        let Ended::Completed(completion) = ended else {
            self.tries += 1;
            if self.tries > TRIES_MAX {
                self.failed = Some(ProbeError::Unanswered { operation: command.name() });
            }
            return;
        };
        let (status, sense) = (completion.status, completion.decoded_sense());
        if status == Status::CheckCondition && self.retry_on_sense(command, sense.as_ref(), now)
            || matches!(status, Status::Busy | Status::TaskSetFull)
                && self.retry_later(command, status, None, now)
        {
            return;
        }
        self.tries = 0;
        self.commands.pop_front();
        if let Err(error) = self.take(command, completion) {
            self.failed = Some(error);
        }
        if self.commands.front() == Some(&ProbeCommand::Capacity16) {
            self.failed = self.failed.take().or(self.not_ready.take().map(Into::into));
        }
    }

    /// Handles sense data that reports a transient condition by retrying the command, up to a limit. Returns
    /// whether the sense data was handled.
    fn retry_on_sense(&mut self, command: ProbeCommand, sense: Option<&Sense>, now: Instant) -> bool {
        match sense {
            Some(sense) if sense.is_attention_or_deferred() => {
                self.news.push(sense.clone());
                self.tries += 1;
                if self.tries > UNIT_ATTENTIONS_MAX {
                    let (status, sense) = (Status::CheckCondition, Some(sense.clone()));
                    let error = CommandError::Status { operation: command.name(), status, sense };
                    self.failed = Some(ProbeError::NotReady(error));
                }
                true
            }
            Some(sense)
                if sense.key == SenseKey::NotReady
                    && command == ProbeCommand::Ready
                    && sense.asc.code == 0x04 =>
            {
                let transient = [0x01, 0x04, 0x0a, 0x1b].contains(&sense.asc.qualifier);
                transient && self.retry_later(command, Status::CheckCondition, Some(sense.clone()), now)
            }
            _ => false,
        }
    }

    fn retry_later(
        &mut self,
        command: ProbeCommand,
        status: Status,
        sense: Option<Sense>,
        now: Instant,
    ) -> bool {
        self.tries += 1;
        self.wait = Some(now + PAUSE.saturating_mul(self.tries));
        if self.tries > TRIES_MAX {
            let error = CommandError::Status { operation: command.name(), status, sense };
            self.failed = Some(ProbeError::NotReady(error));
        }
        true
    }

    fn take(&mut self, command: ProbeCommand, completion: Completion) -> Result<(), ProbeError> {
        let found = &mut self.found;
        let optional = |page| VitalProductData(page).finish(completion.clone()).ok();
        match command {
            ProbeCommand::Ready | ProbeCommand::Capacity16 | ProbeCommand::Capacity10
                if completion.status == Status::ReservationConflict && self.assumed.is_some() =>
            {
                self.hidden |= command != ProbeCommand::Ready;
            }
            ProbeCommand::Ready => {
                let not_ready =
                    completion.decoded_sense().is_some_and(|sense| sense.key == SenseKey::NotReady);
                match TestUnitReady.finish(completion) {
                    Err(error) if not_ready => self.not_ready = Some(error),
                    finished => finished?,
                }
            }
            ProbeCommand::Inquiry => {
                let inquiry: StandardInquiry = Inquiry.finish(completion)?;
                let kind = inquiry.peripheral.device_type();
                found.is_cd = kind == CD_ROM;
                if kind != 0 && !found.is_cd {
                    return Err(ProbeError::NotADisk { kind });
                }
            }
            ProbeCommand::Page(vpd::SUPPORTED_PAGES) => {
                let pages = optional(vpd::SUPPORTED_PAGES).unwrap_or_default();
                let wanted = [vpd::DEVICE_IDENTIFICATION, vpd::BLOCK_LIMITS, vpd::LOGICAL_BLOCK_PROVISIONING];
                for page in wanted.into_iter().rev().filter(|page| pages.contains(page)) {
                    self.commands.push_front(ProbeCommand::Page(page));
                }
                if pages.contains(&ClaimSupport::PAGE) {
                    self.commands.push_back(ProbeCommand::Page(ClaimSupport::PAGE));
                }
            }
            ProbeCommand::Page(page) => found.page(page, optional(page)),
            ProbeCommand::Capacity16 => match ReadCapacity16.finish(completion) {
                Ok(capacity) => found.capacity(&capacity)?,
                Err(error) if error.is_not_supported() => self.commands.push_front(ProbeCommand::Capacity10),
                Err(error) => return Err(error.into()),
            },
            ProbeCommand::Capacity10 => found.capacity(&ReadCapacity10.finish(completion)?)?,
            ProbeCommand::Caching => found.caching(&completion),
        }
        Ok(())
    }

    fn shape(&self) -> Shape {
        let found = &self.found;
        if let Some(mut assumed) = self.assumed.clone().filter(|_| self.hidden) {
            assumed.geometry.identity.clone_from(&found.identity);
            return assumed;
        }
        let block = u64::from(found.block_len.max(1));
        let limit = |stated: u32, len: u64| {
            let ours = u32::try_from(len / block).unwrap_or(u32::MAX);
            if stated == 0 { ours } else { stated.min(ours) }
        };
        let limits = &found.limits;
        let blocks_max = limit(limits.max_transfer, CHUNK_LEN.into()).max(1);
        let write_same = u32::try_from(limits.max_write_same).unwrap_or(u32::MAX);
        let geometry = Geometry {
            size: found.blocks * block,
            block_len: found.block_len,
            physical_block_len: found.block_len << found.physical_exponent.min(8),
            transfer_len_max: u64::from(blocks_max) * block,
            read_only: found.read_only || found.is_cd,
            unmap: found.unmap && limits.max_unmap_blocks > 0 && limits.max_unmap_descriptors > 0,
            unmapped_reads_zero: found.reads_zero,
            compare_and_write_len_max: u32::from(limits.max_compare_and_write) * found.block_len,
            volatile_cache: !found.write_through && !found.is_cd,
            identity: found.identity.clone(),
        };
        Shape {
            blocks_max,
            unmap_blocks_max: limits.max_unmap_blocks,
            unmap_descriptors_max: limits.max_unmap_descriptors,
            write_same: block <= u64::from(CHUNK_LEN),
            write_same_unmap: found.write_same && found.reads_zero,
            write_same_blocks_max: limit(write_same, WRITE_SAME_LEN_MAX).max(1),
            force_unit_access: found.force_unit_access,
            is_cd: found.is_cd,
            geometry,
        }
    }
}

impl Found {
    fn page(&mut self, page: u8, body: Option<Bytes>) {
        let Some(body) = body else { return };
        match page {
            vpd::DEVICE_IDENTIFICATION => {
                let names = designators(&body);
                self.identity = names.first().cloned().unwrap_or_default();
                // Prefer a globally unique NAA designator. NAA 3h is locally assigned (SPC-4 §7.8.6.6.3).
                let global = names.iter().find(|name| name.starts_with("naa.") && !name.starts_with("naa.3"));
                self.designator.clone_from(global.unwrap_or(&self.identity));
            }
            ClaimSupport::PAGE => self.support = ClaimSupport::decode(&body),
            vpd::BLOCK_LIMITS => self.limits = BlockLimits::decode(&body).unwrap_or_default(),
            _ => {
                if let Some(page) = LogicalBlockProvisioning::decode(&body) {
                    (self.unmap, self.write_same) = (page.unmap, page.write_same_16);
                    self.reads_zero |= page.reads_zero;
                }
            }
        }
    }

    fn capacity(&mut self, capacity: &lunkeep_common::scsi::capacity::Capacity) -> Result<(), ProbeError> {
        let (blocks, block_len) = (capacity.last_lba + 1, capacity.block_len);
        let fits = blocks.checked_mul(block_len.into()).is_some();
        if !fits || !block_len.is_power_of_two() || !(512..=65_536).contains(&block_len) {
            return Err(ProbeError::Size { blocks, block_len });
        }
        (self.blocks, self.block_len) = (blocks, block_len);
        self.physical_exponent = capacity.physical_exponent;
        self.reads_zero |= capacity.reads_zero;
        Ok(())
    }

    fn caching(&mut self, completion: &Completion) {
        if completion.status != Status::Good {
            return;
        }
        let Some((header, pages)) = ModeHeader::decode(Form::Six, &completion.data) else { return };
        (self.read_only, self.force_unit_access) = (header.write_protected, header.dpo_fua);
        let mut caching = mode::pages(pages).filter(|(page, subpage, _)| (*page, *subpage) == (0x08, 0));
        // WCE (SBC-3 §6.4.5).
        let enabled = |page: &[u8]| page.get(2).is_none_or(|byte| byte & 0x04 != 0);
        self.write_through = caching.next().is_some_and(|(_, _, page)| !enabled(page));
    }
}

/// The logical unit's designators: NAA, then EUI-64, then T10 (SPC-4 §7.8.6).
pub(crate) fn designators(body: &[u8]) -> Vec<String> {
    let hex = |bytes: &[u8]| data_encoding::HEXLOWER.encode(bytes);
    let names = vpd::decode_designations(body);
    let units = names.into_iter().filter(|name| name.association == Association::LogicalUnit);
    let ranked = units.filter_map(|name| match name.designator {
        Designator::Naa(bytes) => Some((0, format!("naa.{}", hex(&bytes)))),
        Designator::Other { kind: 2, bytes } => Some((1, format!("eui.{}", hex(&bytes)))),
        Designator::T10VendorId { vendor, identifier } => {
            let identifier = String::from_utf8_lossy(&identifier);
            Some((2, format!("t10.{vendor} {}", identifier.trim_end_matches(['\0', ' ']))))
        }
        _ => None,
    });
    let mut ranked: Vec<_> = ranked.collect();
    ranked.sort_by_key(|(rank, _)| *rank);
    ranked.into_iter().map(|(_, name)| name).collect()
}

impl ProbeCommand {
    const fn name(self) -> &'static str {
        match self {
            Self::Ready => "TEST UNIT READY",
            Self::Inquiry => "INQUIRY",
            Self::Page(_) => "INQUIRY (vital product data)",
            Self::Capacity16 => "READ CAPACITY(16)",
            Self::Capacity10 => "READ CAPACITY(10)",
            Self::Caching => "MODE SENSE(6)",
        }
    }

    fn request(self) -> Result<(&'static str, Request), CommandError> {
        let request = match self {
            Self::Ready => TestUnitReady.request(),
            Self::Inquiry => Inquiry.request(),
            Self::Page(page) => VitalProductData(page).request(),
            Self::Capacity16 => ReadCapacity16.request(),
            Self::Capacity10 => ReadCapacity10.request(),
            Self::Caching => ModeSenseCaching.request(),
        };
        Ok((self.name(), request?))
    }
}
