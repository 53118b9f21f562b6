//! Checks a unit's health before its I/O, and records the outcome there.

use std::io;
use std::panic::AssertUnwindSafe;
use std::sync::atomic::Ordering;

use futures_util::FutureExt as _;

use super::admission;
use super::error::RequestError;
use super::health::{InFlight, Io};
use super::unit::Unit;
use crate::image::DiskError;

/// Runs `work` unless the unit's health blocks this kind of I/O, and records the outcome in the health state.
pub(super) async fn monitored<T, F: Future<Output = Result<T, RequestError>>>(
    unit: &Unit,
    io: Option<Io>,
    work: impl FnOnce() -> F,
    proves_health: impl FnOnce(&T) -> bool,
) -> Result<T, RequestError> {
    let _in_flight = enter(unit, io)?;
    // Catch panics: a command that never completes would block its nexus, every fence and the shutdown.
    let result = match AssertUnwindSafe(work()).catch_unwind().await {
        Ok(result) => result.map_err(|error| admission::map_ownership_loss(unit, error)),
        Err(_) => Err(RequestError::Panicked),
    };
    observe(unit, io, result, proves_health)
}

/// Counts I/O as in flight, unless the unit's health blocks it.
pub(super) fn enter(unit: &Unit, io: Option<Io>) -> Result<Option<InFlight>, RequestError> {
    // After a panic the metadata may be inconsistent, so only reads are safe.
    if io != Some(Io::Read) && unit.defective.load(Ordering::Acquire) {
        return Err(RequestError::Panicked);
    }
    Ok(io.map(|io| unit.health.admit(io)).transpose()?)
}

/// Records the outcome of I/O in the unit's health state.
pub(super) fn observe<T>(
    unit: &Unit,
    io: Option<Io>,
    result: Result<T, RequestError>,
    proves_health: impl FnOnce(&T) -> bool,
) -> Result<T, RequestError> {
    match (&result, io) {
        (Ok(reply), Some(io)) if proves_health(reply) => unit.health.observe(io, Ok(())),
        (Err(RequestError::Disk(error)), Some(io)) => unit.health.observe(io, Err(error)),
        (Err(RequestError::Panicked), _) => {
            unit.defective.store(true, Ordering::Release);
            let error = DiskError::Write(io::Error::other("internal error (panic); see the log"));
            unit.health.observe(Io::Write, Err(&error));
        }
        _ => {}
    }
    result
}
