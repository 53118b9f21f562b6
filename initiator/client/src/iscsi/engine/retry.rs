//! Repeats a command that the device did not process because of a unit attention, a deferred error or a busy
//! state.
//!
//! A session does not retry these conditions itself, because the claim code must see them.

use std::future::Future;
use std::time::Duration;

use tracing::info;

use super::Error;
use crate::limits::UNIT_ATTENTIONS_MAX;

/// Delay before retrying on a busy device.
const PAUSE: Duration = Duration::from_millis(100);

/// Runs a command, with a limited number of retries after a unit attention, a deferred error or a busy
/// status.
pub async fn until_processed<T, F>(mut command: impl FnMut() -> F) -> Result<T, Error>
where
    F: Future<Output = Result<T, Error>>,
{
    for _ in 0..UNIT_ATTENTIONS_MAX {
        match command().await {
            Err(Error::Command { error, .. }) if error.is_attention_or_deferred() => {
                info!(%error, "repeating the command")
            }
            Err(Error::Command { error, .. }) if error.is_busy() => tokio::time::sleep(PAUSE).await,
            other => return other,
        }
    }
    command().await
}
