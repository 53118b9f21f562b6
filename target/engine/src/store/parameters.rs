//! Stores a LUN's saved mode parameters, its identifying information, and whether an erase was in progress.

use std::fmt::Debug;
use std::path::PathBuf;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::error::StoreError;
use super::files::followed::FollowedFiles;
use super::record::{self, Record};
use crate::device::{EraseKind, ModeParameters, SavedParameters};

/// Stores the parameters of one logical unit.
pub trait ParameterStore: Debug + Send + Sync {
    /// Loads the saved parameters, or returns `None` if there are none.
    ///
    /// # Errors
    /// Fails if they are unreadable, damaged or from a newer version.
    fn load(&self) -> Result<Option<SavedParameters>, StoreError>;

    /// Replaces the saved parameters durably. Blocks.
    ///
    /// # Errors
    /// Fails if they cannot be written. Either the old or the new ones are then stored.
    fn save(&self, parameters: &SavedParameters) -> Result<(), StoreError>;
}

/// A parameter store in memory only.
#[derive(Debug, Default)]
pub struct MemoryParameters(Mutex<Option<SavedParameters>>);

impl ParameterStore for MemoryParameters {
    fn load(&self) -> Result<Option<SavedParameters>, StoreError> {
        Ok(self.0.lock().clone())
    }

    fn save(&self, parameters: &SavedParameters) -> Result<(), StoreError> {
        *self.0.lock() = Some(parameters.clone());
        Ok(())
    }
}

/// A parameter store in a file in the LUN's state directory.
#[derive(Debug)]
pub struct FileParameters {
    pub(super) files: FollowedFiles,
    pub(super) path: PathBuf,
}

impl FileParameters {
    /// Creates the store for `path`, without accessing the file.
    #[must_use]
    pub const fn new(path: PathBuf) -> Self {
        Self { files: FollowedFiles::FIXED, path }
    }
}

/// The content of the file in which [`FileParameters`] would store them.
pub(super) fn encode(parameters: &SavedParameters) -> std::io::Result<Vec<u8>> {
    record::encode(&Kept::from(parameters), 0)
}

impl ParameterStore for FileParameters {
    fn load(&self) -> Result<Option<SavedParameters>, StoreError> {
        Ok(record::load::<Kept>(&self.files, &self.path)?.map(SavedParameters::from))
    }

    fn save(&self, parameters: &SavedParameters) -> Result<(), StoreError> {
        record::save(&self.files, &self.path, &Kept::from(parameters))
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Kept {
    write_cache: bool,
    descriptor_sense: bool,
    software_write_protect: bool,
    task_aborted_status: bool,
    identifying: Vec<u8>,
    text: Vec<u8>,
    erasing: Option<KeptErase>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum KeptErase {
    Format,
    Sanitize { unrestricted_exit: bool },
}

impl Record for Kept {
    const KIND: &'static str = "lun parameters";
    const VERSION: u32 = 1;
}

impl From<&SavedParameters> for Kept {
    fn from(saved: &SavedParameters) -> Self {
        let mode = saved.mode;
        Self {
            write_cache: mode.write_cache,
            descriptor_sense: mode.descriptor_sense,
            software_write_protect: mode.software_write_protect,
            task_aborted_status: mode.task_aborted_status,
            identifying: saved.identifying.clone(),
            text: saved.text.clone(),
            erasing: saved.erasing.map(|kind| match kind {
                EraseKind::Format => KeptErase::Format,
                EraseKind::Sanitize { unrestricted_exit } => KeptErase::Sanitize { unrestricted_exit },
            }),
        }
    }
}

impl From<Kept> for SavedParameters {
    fn from(kept: Kept) -> Self {
        Self {
            mode: ModeParameters {
                write_cache: kept.write_cache,
                descriptor_sense: kept.descriptor_sense,
                software_write_protect: kept.software_write_protect,
                task_aborted_status: kept.task_aborted_status,
            },
            identifying: kept.identifying,
            text: kept.text,
            erasing: kept.erasing.map(|kind| match kind {
                KeptErase::Format => EraseKind::Format,
                KeptErase::Sanitize { unrestricted_exit } => EraseKind::Sanitize { unrestricted_exit },
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parameters_round_trip_and_detect_damage() {
        let folder = tempfile::tempdir().unwrap();
        let store = FileParameters::new(folder.path().join("parameters.json"));
        assert_eq!(store.load().unwrap(), None);
        let mode = ModeParameters {
            write_cache: false,
            descriptor_sense: true,
            software_write_protect: true,
            task_aborted_status: false,
        };
        let mut saved = SavedParameters::new(mode);
        saved.identifying = vec![0, 255, 7];
        saved.text = b"rack 4\0".to_vec();
        for erasing in [None, Some(EraseKind::Format), Some(EraseKind::Sanitize { unrestricted_exit: true })]
        {
            saved.erasing = erasing;
            store.save(&saved).unwrap();
            assert_eq!(store.load().unwrap(), Some(saved.clone()));
        }
        std::fs::write(folder.path().join("parameters.json"), "{}").unwrap();
        assert!(store.load().is_err());
    }
}
