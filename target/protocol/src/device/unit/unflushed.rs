//! Tracks the initiators that may have acknowledged writes in a volatile cache.
//!
//! The caller stores their names before it acknowledges such a write, so that it knows after a crash whose
//! writes were lost. Initiators are identified by name, because with multipath a flush covers writes on other
//! paths.

use std::collections::BTreeSet;

use lunkeep_common::name::IscsiName;
use rustc_hash::FxHashMap;

use super::LogicalUnit;
use crate::device::step::NexusId;
use crate::limits::NEXUSES_REMEMBERED_MAX;

/// The calls of [`LogicalUnit::tick_unflushed`] without a write after which an initiator is idle.
const IDLE_TICKS: u8 = 4;

/// The initiators whose acknowledged writes are not known to be durable.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Unflushed {
    /// Their writes may be in the cache.
    pub cached: BTreeSet<IscsiName>,
    /// Their writes may be lost, so their I/O fails.
    pub lost: BTreeSet<IscsiName>,
}

#[derive(Debug, Default)]
pub(super) struct CachedWriters {
    is_tracked: bool,
    /// The ticks since each initiator's last write.
    pub(super) idle: FxHashMap<IscsiName, u8>,
    /// Incremented for each name that is added.
    version: u64,
    recorded: u64,
}

impl LogicalUnit {
    /// Starts tracking, from the state that an earlier run has left. Call it before a nexus is attached.
    pub fn track_unflushed(&mut self, Unflushed { cached, lost }: Unflushed) {
        self.cached.is_tracked = true;
        self.cached.idle = cached.into_iter().map(|name| (name, 0)).collect();
        self.lost.initiators = lost;
    }

    /// Notes that the initiator begins a write into the cache. Returns false if too many others have done so,
    /// in which case the write must be made durable instead.
    pub(super) fn note_cached_write(&mut self, nexus: NexusId) -> bool {
        let Some(attached) = self.nexuses.get(&nexus).filter(|_| self.cached.is_tracked) else { return true };
        let name = &attached.nexus.initiator.name;
        if let Some(ticks) = self.cached.idle.get_mut(name) {
            *ticks = 0;
            return true;
        }
        if self.cached.idle.len() >= NEXUSES_REMEMBERED_MAX {
            return false;
        }
        self.cached.idle.insert(name.clone(), 0);
        self.cached.version += 1;
        true
    }

    /// The state to store, and its version.
    #[must_use]
    pub fn unflushed(&self) -> (Unflushed, u64) {
        let cached = self.cached.idle.keys().cloned().collect();
        (Unflushed { cached, lost: self.lost.initiators.clone() }, self.cached.version)
    }

    /// Reports that `version` is durable.
    pub const fn set_unflushed_recorded(&mut self, version: u64) {
        self.cached.recorded = version;
    }

    /// Whether a cached write may belong to an initiator whose name is not durable yet.
    #[must_use]
    pub const fn has_unrecorded_writer(&self) -> bool {
        self.cached.recorded != self.cached.version
    }

    /// Lets one tick pass, and returns whether an initiator is idle.
    pub fn tick_unflushed(&mut self) -> bool {
        self.cached.idle.values_mut().for_each(|ticks| *ticks = ticks.saturating_add(1));
        for (_, nexus, _) in self.tasks.changing() {
            let name = self.nexuses.get(&nexus).map(|attached| &attached.nexus.initiator.name);
            if let Some(ticks) = name.and_then(|name| self.cached.idle.get_mut(name)) {
                *ticks = 0;
            }
        }
        self.cached.idle.values().any(|ticks| *ticks >= IDLE_TICKS)
    }

    /// Forgets all initiators. A flush must have succeeded that began after the last write.
    pub fn forget_writers(&mut self) {
        self.cached.idle.clear();
    }

    /// Forgets the initiators that are still idle. A flush must have begun and succeeded since the last tick.
    pub fn forget_idle_writers(&mut self) {
        self.cached.idle.retain(|_, ticks| *ticks < IDLE_TICKS);
    }
}
