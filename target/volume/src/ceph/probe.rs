//! Confirms the results that librbd may have produced without asking an OSD.
//!
//! The blocklist stops only requests that reach an OSD. librbd answers reads and discards of absent objects,
//! and block status, from its copy of the object map, which is outdated once another client has taken over.
//! It also reads a removed image as zeros.
//!
//! A probe is a read of the image's header. A client that takes over fetches the OSD map with our blocklist
//! entry before it opens the image, so from then on the header's OSD rejects us. If a probe sent during a
//! command succeeds, no new owner can have changed the image before the command began.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

use super::{Client, Image};
use crate::backend::pool::Pool;
use crate::backend::{Backend as _, BackendError, Request};
use crate::image::DiskError;

/// Checks that this client has not been fenced from an image, by reading the image's header (a probe). Probes
/// run one at a time. A successful probe confirms the results of all I/O requests that began before it.
pub(crate) struct Probe {
    client: Client,
    image: Arc<Image>,
    /// Whether this client holds the exclusive lock. If so, `rbd rm` cannot remove the image without
    /// blocklisting this client.
    locked: bool,
    /// Whether the image is writable although this client does not hold the exclusive lock. If our header
    /// watch expires, the image can then be migrated or removed while the OSDs still serve its old objects.
    /// So every I/O result needs a probe, even if it came from an OSD.
    unprotected: bool,
    /// The sequence numbers of the last probe sent and of the last successful probe.
    sent: AtomicU64,
    passed: AtomicU64,
    turn: tokio::sync::Mutex<()>,
    threads: Pool,
}

impl std::fmt::Debug for Probe {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Probe").field("image", &self.image).finish_non_exhaustive()
    }
}

impl Probe {
    pub(crate) fn new(client: Client, image: Arc<Image>, locked: bool) -> Self {
        Self {
            client,
            unprotected: !locked && !image.geometry().read_only,
            image,
            locked,
            sent: AtomicU64::new(0),
            passed: AtomicU64::new(0),
            turn: tokio::sync::Mutex::new(()),
            threads: Pool::new(),
        }
    }

    /// Whether all of `data` provably came from primary OSDs, so that the read needs no probe. Each stripe
    /// unit must contain a non-zero byte, because librbd can produce zeros without contacting an OSD.
    pub(crate) fn is_from_osds(&self, offset: u64, data: &[u8]) -> bool {
        let Some(unit) = self.image.uncached_stripe_unit() else { return false };
        let len = |bytes: u64| usize::try_from(bytes).unwrap_or(usize::MAX);
        let (first, rest) = data.split_at(data.len().min(len(unit.get() - offset % unit)));
        std::iter::once(first).chain(rest.chunks(len(unit.get()))).all(has_data)
    }

    /// Whether to send the fencing probe concurrently with each read, because every read will need a probe
    /// anyway.
    pub(crate) fn probes_with_every_read(&self) -> bool {
        self.locked && self.image.uncached_stripe_unit().is_none()
    }

    /// Awaits `request`, and validates its result with a probe unless `is_proven` shows that it came from an
    /// OSD. With `at_once`, a probe runs concurrently with the request. The outer error means that the probe
    /// failed, so the result may be stale.
    pub(crate) async fn confirm<T: Unpin>(
        &self,
        request: Request<T>,
        at_once: bool,
        is_proven: impl FnOnce(&T) -> bool,
    ) -> Result<Result<T, BackendError>, BackendError> {
        let before = self.sent.load(SeqCst);
        let result = if at_once {
            let (result, probed) = futures_util::future::join(request, self.pass_after(before)).await;
            probed?;
            result
        } else {
            request.await
        };
        if self.unprotected || !result.as_ref().is_ok_and(is_proven) {
            // If this client does not hold the exclusive lock, require a probe sent after the request
            // completed, because the image could have been removed since an earlier probe.
            self.pass_after(if self.locked { before } else { self.sent.load(SeqCst) }).await?;
        }
        Ok(result)
    }

    /// Waits until a probe with a sequence number above `number` has succeeded, sending one if necessary.
    async fn pass_after(&self, number: u64) -> Result<(), BackendError> {
        if self.passed.load(SeqCst) > number {
            return Ok(());
        }
        let _turn = self.turn.lock().await;
        if self.passed.load(SeqCst) > number {
            return Ok(());
        }
        let own = self.sent.fetch_add(1, SeqCst) + 1;
        let (client, image, locked) = (self.client.clone(), self.image.clone(), self.locked);
        let probe = move || {
            // Ignoring an error is safe: until the image's options are reread successfully, every read is
            // confirmed by a probe.
            drop(image.recheck_options());
            if locked { client.read_header(&image.id()) } else { client.check_image(&image.id()) }
        };
        self.threads.run(move || probe().map_err(|error| DiskError::Read(error.into()))).await?;
        self.passed.store(own, SeqCst);
        Ok(())
    }
}

fn has_data(bytes: &[u8]) -> bool {
    static ZEROS: [u8; 4096] = [0; 4096];
    bytes.chunks(ZEROS.len()).any(|chunk| !ZEROS.starts_with(chunk))
}
