//! How LUNs perform I/O: engine, limits, memory and size.

use lunkeep_common::name::IscsiName;

use super::{ChangeError, ServerHandle};
use crate::device::MediumChange;
use crate::lun::throttle::IoLimits;

/// How a LUN performs I/O.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct IoStatus {
    /// See [`Backend::engine`](crate::backend::Backend::engine).
    pub engine: &'static str,
    /// The current limits.
    pub limits: IoLimits,
}

/// The memory budget for data in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct MemoryStatus {
    /// Total bytes.
    pub budget: u64,
    /// Bytes in use.
    pub used: u64,
}

impl ServerHandle {
    /// The I/O engine and limits of a LUN.
    ///
    /// # Errors
    /// Fails if the target or the LUN does not exist.
    pub fn io_status(&self, target: &IscsiName, number: u16) -> Result<IoStatus, ChangeError> {
        let unit = self.unit(target, number)?;
        Ok(IoStatus { engine: unit.backend.engine(), limits: unit.throttle.limits() })
    }

    /// Sets the limits of a LUN, for every target that exports it. They apply at once, even to waiting
    /// commands.
    ///
    /// # Errors
    /// Fails if the target or the LUN does not exist.
    pub fn set_io_limits(
        &self,
        target: &IscsiName,
        number: u16,
        limits: IoLimits,
    ) -> Result<(), ChangeError> {
        let unit = self.unit(target, number)?;
        if unit.throttle.limits() != limits {
            unit.throttle.set(limits);
        }
        Ok(())
    }

    /// The memory budget and its use.
    #[must_use]
    pub fn memory(&self) -> MemoryStatus {
        MemoryStatus { budget: self.shared.budget.size(), used: self.shared.budget.used() }
    }

    /// Enlarges a LUN through [`Backend::resize`](crate::backend::Backend::resize), and reports the new
    /// capacity to its initiators.
    ///
    /// # Errors
    /// Returns [`ChangeError::Work`] if `size` is smaller than the LUN or not a whole number of blocks, if
    /// connected nodes keep claim metadata in its last MiB, or if the backend fails. Also fails if the LUN
    /// does not exist or is being erased or changed.
    pub async fn grow(&self, target: &IscsiName, number: u16, size: u64) -> Result<(), ChangeError> {
        let unit = self.unit(target, number)?;
        let refused = |reason| ChangeError::Work { target: target.clone(), number, reason };
        self.check_resize(target, number, size).map_err(|refusal| refused(refusal.to_string()))?;
        let backend = unit.backend.clone();
        let work = move |_: &dyn crate::image::Disk| {
            let (old, block) = (backend.geometry().size, backend.geometry().logical_block);
            if size < old || !size.is_multiple_of(block.into()) {
                return Err(format!("the new size must be at least {old} bytes and a multiple of {block}"));
            }
            backend.resize(size).wait().map_err(|error| error.to_string())
        };
        self.change_medium(target, number, MediumChange::Same, work).await
    }
}
