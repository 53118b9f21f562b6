//! Detects that another process has overwritten an ejected medium. Its image stays open, so that an initiator
//! can load it again, but the cached metadata must not be used with other content.

use std::fs::File;
use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::image::FileState;

/// What has happened to a medium's file since it was ejected.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum SinceEject {
    /// An initiator has ejected it, or this process has written it since.
    #[default]
    Unknown,
    Unchanged,
    Overwritten,
}

/// The last known state of an ejected file.
#[derive(Debug, Default)]
pub(crate) struct EjectedFile(Mutex<Record>);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Record {
    #[default]
    None,
    /// `version` counts this process's writes.
    Flushed {
        file: FileState,
        version: u64,
    },
    Overwritten,
}

impl EjectedFile {
    fn lock(&self) -> MutexGuard<'_, Record> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records the state of the flushed `file`. `version` is the write counter's present value. Blocks.
    pub(crate) fn record(&self, file: &File, version: u64) {
        if let Ok(file) = FileState::of(file) {
            self.update(Record::Flushed { file, version });
        }
    }

    /// Compares `file` with the recorded state. `version` reads the write counter. Blocks.
    pub(crate) fn compare(&self, file: Option<&File>, version: impl Fn() -> Option<u64>) -> SinceEject {
        let record = *self.lock();
        let (before, written) = match record {
            Record::None => return SinceEject::Unknown,
            Record::Overwritten => return SinceEject::Overwritten,
            Record::Flushed { file, version } => (file, version),
        };
        // Read the counter last, so that it covers every write that has changed the file.
        let now = file.and_then(|file| FileState::of(file).ok()).filter(|_| version() == Some(written));
        let mut current = self.lock();
        match now {
            Some(now) if now == before => SinceEject::Unchanged,
            Some(_) if [record, Record::Overwritten].contains(&current) => {
                *current = Record::Overwritten;
                SinceEject::Overwritten
            }
            _ => SinceEject::Unknown,
        }
    }

    pub(crate) fn set_overwritten(&self) {
        self.update(Record::Overwritten);
    }

    /// Ends the comparisons, because the medium is loaded again.
    pub(crate) fn set_loaded(&self) {
        self.update(Record::None);
    }

    /// Also forgets an overwrite, because another image is open now.
    pub(super) fn reset(&self) {
        *self.lock() = Record::None;
    }

    fn update(&self, new: Record) {
        let mut record = self.lock();
        if *record != Record::Overwritten {
            *record = new;
        }
    }
}
