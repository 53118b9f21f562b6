//! Resizes, snapshots and reverts from any gateway.

use std::sync::atomic::Ordering;

use super::state::State;
use super::{GatewayError, GatewayLun, recovery};
use crate::ceph::{CephError, Client, Image};
use crate::device::AccessState;

impl GatewayLun {
    /// Runs `work`, which must do no I/O, on the image. Blocks.
    ///
    /// A standby opens the image as the `rbd` tool would, with a client of its own, and librbd passes the
    /// operation to the holder of the exclusive lock.
    pub(crate) fn maintain<T>(&self, work: impl FnOnce(&Image) -> Result<T, CephError>) -> Result<T, String> {
        let status = self.status();
        if status.access == AccessState::Active || status.owner.is_none() {
            return self.with_image(work);
        }
        let (config, block_len) = (&self.shared.config, self.shared.state().block_len);
        let client = Client::connect(&config.client, &config.image);
        let image =
            client.and_then(|client| client.attach_image(&self.shared.image_id, block_len, config.read_only));
        image.and_then(|image| work(&image)).map_err(|error| error.to_string())
    }

    /// Makes this gateway the owner, which alone can [revert](Self::revert). Blocks.
    pub(crate) fn take_over(&self) -> Result<(), String> {
        if self.status().access == AccessState::Active {
            Ok(())
        } else {
            self.move_to(self.shared.config.member())
        }
    }

    /// The snapshot of a revert that has not ended.
    pub(crate) fn reverting(&self) -> Option<String> {
        self.shared.state().reverting.clone()
    }

    /// Rolls the image back while the LUN's I/O is paused. Blocks.
    ///
    /// A rollback is not atomic. So it is recorded in the shared state, and no gateway does I/O until one has
    /// completed.
    pub(crate) fn revert(&self, snapshot: &str) -> Result<(), String> {
        let gate = &self.shared.gate;
        let (open, _token) = gate.enter().ok_or("another gateway has just taken the LUN; try again")?;
        let record = |snapshot: Option<&str>| {
            let change = |state: &mut State| {
                state.reverting = snapshot.map(str::to_owned);
                Ok(())
            };
            recovery::record_revert(&open.link.object.client, &self.shared.image_id, snapshot)?;
            open.link.update(change).map(drop)
        };
        // Set the flag first, since a record whose write reports failure may still have been stored.
        gate.is_reverting.store(true, Ordering::SeqCst);
        let reverted: Result<(), GatewayError> = record(Some(snapshot))
            .and_then(|()| Ok(open.image.roll_back(snapshot)?))
            .and_then(|()| record(None));
        gate.is_reverting.store(reverted.is_err(), Ordering::SeqCst);
        self.shared.coordinator.wake();
        reverted.map_err(|error| format!("{error}; the LUN refuses I/O until you repeat the command"))
    }
}
