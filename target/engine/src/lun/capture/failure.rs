//! The first error of a capture, or of one of its LUNs.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio_util::sync::CancellationToken;

const MORE_ROOM: &str = "retry when hosts write less, or name a larger or faster place with --scratch";

/// Why a backup has ended, or has left out a LUN. The hosts' writes go on.
#[derive(Clone, Debug, thiserror::Error)]
pub enum CaptureError {
    #[error("the server is shutting down")]
    Stopped,
    #[error("LUN {lun} {what} during the backup; retry")]
    Changed { lun: String, what: &'static str },
    #[error("cannot read {disk}: {reason}")]
    Read { disk: String, reason: String },
    #[error("the old content of the blocks that hosts overwrite cannot be kept: {0}; {MORE_ROOM}")]
    Scratch(String),
    #[error("a write to LUN {0} waited {1:?} for the backup to copy the old blocks; {MORE_ROOM}")]
    Slow(String, Duration),
}

#[derive(Debug)]
pub(super) struct Failure {
    pub(super) is_set: CancellationToken,
    error: OnceLock<CaptureError>,
    /// For a LUN, the failure of the whole capture.
    whole: Option<Arc<Self>>,
}

impl Failure {
    pub(super) fn new(stop: &CancellationToken) -> Arc<Self> {
        Arc::new(Self { is_set: stop.child_token(), error: OnceLock::new(), whole: None })
    }

    /// The failure of one LUN. It is set with this one, but does not set it.
    pub(super) fn of_part(self: &Arc<Self>) -> Self {
        Self { is_set: self.is_set.child_token(), error: OnceLock::new(), whole: Some(self.clone()) }
    }

    pub(super) fn set(&self, error: CaptureError) {
        self.error.get_or_init(|| error);
        self.is_set.cancel();
    }

    pub(super) fn check(&self) -> Result<(), CaptureError> {
        if self.is_set.is_cancelled() { Err(self.error()) } else { Ok(()) }
    }

    pub(super) async fn wait(&self) -> CaptureError {
        self.is_set.cancelled().await;
        self.error()
    }

    pub(super) fn error(&self) -> CaptureError {
        let of_whole = || self.whole.as_ref().map_or(CaptureError::Stopped, |whole| whole.error());
        self.error.get().cloned().unwrap_or_else(of_whole)
    }
}
