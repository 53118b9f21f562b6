//! The initiators that have written to a LUN's content, and may therefore have it mounted or cached.
//!
//! An initiator counts by its node name, on all its paths. It stays listed when it loses its connections or the
//! server restarts, since it then resumes with the same file system. It is forgotten when it logs out or
//! ejects the medium, and when the content is replaced.
//!
//! The list is stored in the background, so no write waits for the state directory.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use lunkeep_common::name::IscsiName;
use lunkeep_common::scsi::opcode_table::{OpcodeSet, Operation};
use parking_lot::Mutex;

use crate::backend::pool::Pool;
use crate::device::{LogicalUnit, Step, TaskId};
use crate::image::Storage;
use crate::limits::KNOWN_NEXUSES_MAX;
use crate::store::ParameterStore;

/// The commands that change the medium. A third-party copy adds its initiator at each destination.
const WRITES: OpcodeSet = OpcodeSet::of(&[
    Operation::Write6,
    Operation::Write10,
    Operation::Write12,
    Operation::Write16,
    Operation::WriteAndVerify10,
    Operation::WriteAndVerify12,
    Operation::WriteAndVerify16,
    Operation::WriteSame10,
    Operation::WriteSame16,
    Operation::CompareAndWrite,
    Operation::OrWrite16,
    Operation::Unmap,
    Operation::FormatUnit,
    Operation::SanitizeOverwrite,
]);
const START_STOP_UNIT: u8 = Operation::StartStopUnit.info().opcode;
/// The name of `qemu-img`, `qemu-io` and every QEMU that has none of its own.
const QEMU: &str = "iqn.2008-11.org.linux-kvm";

#[derive(Debug)]
pub(crate) struct Writers {
    names: Mutex<BTreeSet<IscsiName>>,
    /// The names in `store`. Locked during a save, so that an older list never replaces a newer one.
    saved: Mutex<BTreeSet<IscsiName>>,
    /// Whether [`QEMU`] has lost a session since its last write. A logout may then be another program's.
    is_qemu_away: AtomicBool,
    store: Arc<dyn ParameterStore>,
    threads: Pool,
}

impl Writers {
    /// Blocks.
    pub(crate) fn load(store: Arc<dyn ParameterStore>, storage: Storage) -> Arc<Self> {
        let names = store.load_writers().unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot tell which initiators have written to the LUN");
            BTreeSet::new()
        });
        let saved = Mutex::new(names.clone());
        Arc::new(Self {
            names: Mutex::new(names),
            saved,
            is_qemu_away: true.into(),
            store,
            threads: Pool::for_state(storage),
        })
    }

    pub(crate) fn names(&self) -> BTreeSet<IscsiName> {
        self.names.lock().clone()
    }

    /// Takes note of a command that `device` has begun with `step`, and returns whether it is a write. The
    /// device must still be locked, so that a medium change cannot miss an admitted write.
    pub(crate) fn observe(
        self: &Arc<Self>,
        initiator: &IscsiName,
        device: &LogicalUnit,
        (task, cdb): (TaskId, &[u8]),
        step: &Step,
    ) -> bool {
        match cdb.first() {
            _ if matches!(step, Step::Done(_) | Step::Aborted) => {}
            Some(&opcode) if WRITES.contains(opcode) => {
                self.add(initiator);
                return true;
            }
            Some(&START_STOP_UNIT) if device.is_eject(task) => self.remove(initiator),
            _ => {}
        }
        false
    }

    pub(super) fn add(self: &Arc<Self>, initiator: &IscsiName) {
        self.set_away(initiator, false);
        let mut names = self.names.lock();
        if names.contains(initiator) {
            return;
        }
        // Initiators that never return must not fill the memory. One that does write is added again.
        if names.len() >= KNOWN_NEXUSES_MAX {
            names.pop_first();
        }
        names.insert(initiator.clone());
        drop(names);
        self.save();
    }

    pub(crate) fn set_away(&self, initiator: &IscsiName, is_away: bool) {
        if initiator.as_str() == QEMU {
            self.is_qemu_away.store(is_away, Ordering::Relaxed);
        }
    }

    pub(crate) fn log_out(self: &Arc<Self>, initiator: &IscsiName) {
        if initiator.as_str() != QEMU || !self.is_qemu_away.load(Ordering::Relaxed) {
            self.remove(initiator);
        }
    }

    fn remove(self: &Arc<Self>, initiator: &IscsiName) {
        if self.names.lock().remove(initiator) {
            self.save();
        }
    }

    pub(crate) fn clear(self: &Arc<Self>) {
        if !std::mem::take(&mut *self.names.lock()).is_empty() {
            self.save();
        }
    }

    fn save(self: &Arc<Self>) {
        let this = self.clone();
        self.threads.spawn(move || {
            let mut saved = this.saved.lock();
            let names = this.names();
            if names != *saved {
                match this.store.save_writers(&names) {
                    Ok(()) => *saved = names,
                    Err(error) => tracing::warn!(%error, "cannot record which initiators have written"),
                }
            }
        });
    }
}
