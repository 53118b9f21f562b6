//! Resizes and snapshots from any gateway.

use super::GatewayLun;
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
}
