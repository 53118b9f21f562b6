//! Ties a reservation store to one image file.

use std::sync::Arc;

use super::claims::{ClaimStore, ImageId};
use super::lun_state::{LunStateError, LunStateStore, Version};

use super::attachments::AttachmentStore;
use crate::device::reservation::Record;

/// The store of a `tgtd` LUN. Initiators identify such a LUN by target ID and LUN number, so a replaced file
/// must count as another disk.
#[derive(Debug)]
pub struct MediumState {
    pub store: Arc<dyn LunStateStore>,
    pub file: ImageId,
}

impl LunStateStore for MediumState {
    fn is_shared(&self) -> bool {
        false
    }

    fn load(&self) -> Result<(Record, Version), LunStateError> {
        self.store.load()
    }

    fn compare_and_swap(&self, expected: Version, record: &Record) -> Result<Version, LunStateError> {
        self.store.compare_and_swap(expected, record)
    }

    fn compare_and_swap_if(
        &self,
        expected: Version,
        record: &Record,
        wanted: &dyn Fn() -> bool,
    ) -> Result<Option<Version>, LunStateError> {
        self.store.compare_and_swap_if(expected, record, wanted)
    }

    fn claims(&self) -> Option<&dyn ClaimStore> {
        self.store.claims()
    }

    fn attachments(&self) -> Option<&AttachmentStore> {
        self.store.attachments()
    }

    fn medium(&self) -> Option<u64> {
        Some(self.file.inode.rotate_left(32) ^ self.file.born.unwrap_or(0))
    }
}
