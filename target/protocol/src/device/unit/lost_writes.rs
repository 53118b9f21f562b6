//! Fails the I/O of initiators whose acknowledged writes were lost, until they attach the disk again.
//!
//! Linux, Windows and QEMU neither resend such writes nor notice their loss, so a later flush would vouch for
//! data that is gone. One error is not enough, because they retry it, also on another path.

use std::collections::BTreeSet;

use lunkeep_common::claim_format::ClaimSupport;
use lunkeep_common::name::{InitiatorPort, IscsiName, Isid};
use lunkeep_common::scsi::{Asc, Sense, SenseKey};
use rustc_hash::FxHashMap;

use super::LogicalUnit;
use crate::device::media::MediaOp;
use crate::device::scan::{self, INQUIRY, Scan};
use crate::device::step::NexusId;
use crate::limits::NEXUSES_REMEMBERED_MAX;

/// Linux neither retries a HARDWARE ERROR nor fails the path for it (`scsi_check_sense`).
const LOST: Sense = Sense::new(SenseKey::HardwareError, Asc::WRITE_ERROR);

#[derive(Debug, Default)]
pub(super) struct LostWrites {
    pub(super) initiators: BTreeSet<IscsiName>,
    /// The attached nexuses of those initiators, and any that have not attached the disk since their name was
    /// cleared by another program.
    pub(super) paths: FxHashMap<NexusId, Path>,
}

/// What a nexus has shown about the attachment that it belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Path {
    Linux(Scan),
    /// Other initiators ask for both the type and the size when they attach a disk, and not when they
    /// reconnect.
    Other {
        knows_type: bool,
        knows_size: bool,
    },
    /// It has read the cache identifier. Lunkeep's initiator then replays its writes, or reports their loss.
    Informed,
    /// It continues the attachment whose writes were lost.
    Stale {
        was_refused: bool,
    },
}

impl Path {
    const STALE: Self = Self::Stale { was_refused: false };

    fn after(self, isid: Isid, cdb: &[u8]) -> Self {
        match (self, cdb) {
            (Self::Linux(Scan::Done), _) => self,
            (Self::Linux(scan), _) => match scan.advance(isid, cdb).0 {
                Scan::Stale => Self::STALE,
                scan => Self::Linux(scan),
            },
            (_, [INQUIRY, 1, ClaimSupport::PAGE, ..]) if !scan::is_linux(isid) => Self::Informed,
            (Self::Other { knows_type, knows_size }, _) => Self::Other {
                knows_type: knows_type || matches!(cdb, [INQUIRY, 0, ..]),
                knows_size: knows_size || scan::reads_capacity(cdb),
            },
            _ => self,
        }
    }

    const fn is_new(self) -> bool {
        matches!(self, Self::Linux(Scan::Done) | Self::Other { knows_type: true, knows_size: true })
    }

    const fn is_stale(self) -> bool {
        matches!(self, Self::Stale { .. })
    }
}

impl LostWrites {
    pub(super) fn attach(&mut self, id: NexusId, port: &InitiatorPort) {
        if self.initiators.contains(&port.name) {
            let other = Path::Other { knows_type: false, knows_size: false };
            self.paths.insert(id, if scan::is_linux(port.isid) { Path::Linux(Scan::Pending) } else { other });
        }
    }

    /// Takes note of a command that has arrived.
    pub(super) fn observe(&mut self, id: NexusId, isid: Isid, cdb: &[u8]) {
        if let Some(path) = self.paths.get_mut(&id).filter(|_| !crate::device::reports_luns(cdb)) {
            *path = path.after(isid, cdb);
        }
    }
}

impl LogicalUnit {
    /// Records that the cache was lost. With `is_content_lost` so were flushed writes, which affects every
    /// initiator that is logged in.
    pub fn lose_unflushed_writes(&mut self, is_content_lost: bool) {
        let mut affected: BTreeSet<_> = self.cached.idle.drain().map(|(name, _)| name).collect();
        for (id, attached) in &self.nexuses {
            let name = &attached.nexus.initiator.name;
            if is_content_lost || affected.contains(name) {
                affected.insert(name.clone());
                self.lost.paths.insert(*id, Path::STALE);
            }
        }
        self.lost.initiators.append(&mut affected);
    }

    /// Records that the content is about to be replaced under an initiator that is away, and may return with
    /// the old content mounted. Returns false if its I/O is refused already.
    pub fn discard_writes_of(&mut self, initiator: &IscsiName) -> bool {
        if self.lost.initiators.contains(initiator) {
            return false;
        }
        // Initiators that never return must not fill the record.
        if self.lost.initiators.len() >= NEXUSES_REMEMBERED_MAX {
            self.lost.initiators.pop_first();
        }
        let own = self.nexuses.iter().filter(|(_, it)| it.nexus.initiator.name == *initiator);
        self.lost.paths.extend(own.map(|(id, _)| (*id, Path::STALE)));
        self.lost.initiators.insert(initiator.clone())
    }

    /// Reports that the session of a nexus that was just attached replaces one that had the disk open.
    pub fn resume_attachment(&mut self, id: NexusId) {
        self.lost.paths.entry(id).and_modify(|path| *path = Path::STALE);
    }

    /// Reports that the initiator logs the nexus out of its own accord. If that is its last path and it has
    /// seen the error, it has detached the disk. Linux may have a path that is down, and must scan the LUN.
    pub fn log_out(&mut self, id: NexusId) {
        if self.lost.paths.get(&id) == Some(&Path::Stale { was_refused: true })
            && let Some(port) = self.port_of(id).filter(|port| !scan::is_linux(port.isid))
            && self.lost_paths_of(&port.name).count() == 1
        {
            self.clear_lost_writes(&port.name);
        }
    }

    /// Lets the initiator use the disk again.
    pub fn clear_lost_writes(&mut self, initiator: &IscsiName) {
        let nexuses = &self.nexuses;
        self.lost
            .paths
            .retain(|id, _| nexuses.get(id).is_some_and(|it| it.nexus.initiator.name != *initiator));
        self.lost.initiators.remove(initiator);
    }

    /// The initiators whose I/O is refused because their writes were lost.
    #[must_use]
    pub const fn lost_writers(&self) -> &BTreeSet<IscsiName> {
        &self.lost.initiators
    }

    /// Returns the sense data with which to refuse an access to the medium.
    pub(super) fn check_lost_writes(&mut self, id: NexusId, op: &MediaOp) -> Option<Sense> {
        let path = *self.lost.paths.get(&id)?;
        let InitiatorPort { name, isid } = self.port_of(id)?;
        // A path that is added to the old attachment is scanned too, so all old paths must have gone.
        let has_stale_path = self.lost_paths_of(&name).any(Path::is_stale);
        // All QEMUs and QEMU's tools share a name by default, so such a session vouches only for itself. But it
        // cannot be recognized after a reconnect, so the name is cleared once it writes, as the disk's new user.
        let is_alone = scan::is_random(isid);
        if is_alone && path.is_new() {
            if !has_stale_path && (op.is_cached_write() || matches!(op, MediaOp::Write { .. })) {
                self.lost.paths.remove(&id);
                self.lost.initiators.remove(&name);
            }
            return None;
        }
        let is_attached = !is_alone && self.lost_paths_of(&name).any(Path::is_new);
        if !has_stale_path && (path == Path::Informed || is_attached) {
            self.clear_lost_writes(&name);
            return None;
        }
        // A boot loader such as iPXE asks only for the size, and then reads.
        let is_read = matches!(op, MediaOp::Read { .. });
        let is_booting = is_read && !has_stale_path && matches!(path, Path::Other { knows_size: true, .. });
        if is_booting || path == Path::Informed {
            return None;
        }
        self.lost.paths.insert(id, Path::Stale { was_refused: true });
        self.lost.initiators.insert(name);
        Some(LOST)
    }

    fn port_of(&self, id: NexusId) -> Option<InitiatorPort> {
        let attached = self.nexuses.get(&id)?;
        Some(InitiatorPort { name: attached.nexus.initiator.name.clone(), isid: attached.isid })
    }

    fn lost_paths_of(&self, name: &IscsiName) -> impl Iterator<Item = Path> {
        let is_own = move |id| self.nexuses.get(id).is_some_and(|it| it.nexus.initiator.name == *name);
        self.lost.paths.iter().filter(move |(id, _)| is_own(*id)).map(|(_, path)| *path)
    }
}
