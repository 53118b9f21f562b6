//! The request and progress types for FORMAT UNIT and SANITIZE.
//!
//! An erasure belongs to the logical unit, not to the task that started it, so task management cannot abort
//! it (SBC-3 §4.11.2). While it runs, commands that access the medium or the reservations are rejected, so no
//! local fence can complete. A fence from another gateway stops it if that fence excludes the nexus that
//! started it.
//!
//! An "erasing" marker is made durable first. If the process exits early, the LUN restarts in the
//! failed-erasure state.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU16, Ordering};

use bytes::Bytes;
use lunkeep_common::scsi::{Asc, Sense, SenseKey};

use super::nexus::Nexus;
use super::parameters::{EraseKind, SavedParameters};
use super::step::{NexusId, TaskId};

/// Pseudo task ID that represents a running FORMAT UNIT or SANITIZE in a fence's list of tasks to drain.
pub const ERASURE: TaskId = TaskId(u64::MAX);

/// Progress and cancellation flag of an erasure, shared between the logical unit and the erasing thread.
#[derive(Clone, Debug, Default)]
pub struct Progress(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    done: AtomicU16,
    stop: AtomicBool,
}

impl Progress {
    /// Records that `done` of `total` bytes are erased.
    pub fn set(&self, done: u64, total: u64) {
        let parts = u128::from(done) * 65536 / u128::from(total.max(1));
        self.0.done.store(u16::try_from(parts).unwrap_or(u16::MAX), Ordering::Relaxed);
    }

    /// Progress in units of 1/65536 (SPC-4 §4.5.2.4.4).
    #[must_use]
    pub fn get(&self) -> u16 {
        self.0.done.load(Ordering::Relaxed)
    }

    /// Cancels the erasure, which then counts as failed.
    pub fn stop(&self) {
        self.0.stop.store(true, Ordering::Relaxed);
    }

    /// Whether the erasure was cancelled.
    #[must_use]
    pub fn is_stopped(&self) -> bool {
        self.0.stop.load(Ordering::Relaxed)
    }
}

/// A pattern to overwrite the medium with.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OverwritePattern {
    /// One logical block.
    pub block: Bytes,
    /// Number of passes, at least one.
    pub passes: u8,
    /// Every second pass writes the complement; the last one writes the pattern itself when the number of
    /// passes is odd.
    pub invert: bool,
}

/// A FORMAT UNIT or SANITIZE operation. The caller must wait for the tasks in `drain`, persist `before`,
/// erase the medium and then persist `after`.
#[derive(Clone, Debug)]
pub struct Erase {
    /// Tasks whose I/O must finish first. No new writes are admitted until the erasure ends.
    pub drain: Vec<TaskId>,
    /// The overwrite pattern. With `None`, allocated blocks are zeroed and then deallocated.
    pub pattern: Option<OverwritePattern>,
    /// Receives progress updates.
    pub progress: Progress,
    /// Parameters to persist before erasing anything.
    pub before: SavedParameters,
    /// The currently persisted parameters. If saving `before` fails, restore these and erase nothing.
    pub old: SavedParameters,
    /// Parameters to persist once the erasure is complete and flushed.
    pub after: SavedParameters,
}

/// The erasure state, which determines whether other commands are accepted.
#[derive(Debug, Default)]
pub(super) enum EraseState {
    #[default]
    Idle,
    Running {
        kind: EraseKind,
        progress: Progress,
        /// The nexus that started the erasure.
        by: (NexusId, Arc<Nexus>),
        /// The FORMAT UNIT or SANITIZE task that awaits its response, and whether it has IMMED set.
        waiting: Option<(TaskId, bool)>,
    },
    Failed(EraseKind),
}

impl EraseState {
    /// The state when no erasure is running: failed if the "erasing" marker is set, otherwise idle.
    pub(super) fn from_saved(saved: &SavedParameters) -> Self {
        saved.erasing.map_or(Self::Idle, Self::Failed)
    }

    /// The sense data for commands that need the medium, or `None` if they are allowed.
    pub(super) fn refusal(&self) -> Option<Sense> {
        Some(match self {
            Self::Idle => return None,
            Self::Running { kind: EraseKind::Format, progress, .. } => {
                Sense::new(SenseKey::NotReady, Asc::FORMAT_IN_PROGRESS).with_progress(progress.get())
            }
            Self::Running { kind: EraseKind::Sanitize { .. }, progress, .. } => {
                Sense::new(SenseKey::NotReady, Asc::SANITIZE_IN_PROGRESS).with_progress(progress.get())
            }
            Self::Failed(EraseKind::Format) => Sense::new(SenseKey::MediumError, Asc::FORMAT_FAILED),
            Self::Failed(EraseKind::Sanitize { .. }) => {
                Sense::new(SenseKey::MediumError, Asc::SANITIZE_FAILED)
            }
        })
    }

    pub(super) const fn is_running(&self) -> bool {
        matches!(self, Self::Running { .. })
    }
}
