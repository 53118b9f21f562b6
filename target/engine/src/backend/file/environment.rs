//! The host's randomness, boot ID and clock, for the image formats.

use std::io;
use std::time::{SystemTime, UNIX_EPOCH};

use lunkeep_host::boot;
use uuid::{Builder, Uuid};

use crate::image::Environment;

/// Randomness from the operating system, time from its clock.
#[derive(Clone, Copy, Debug, Default)]
pub struct HostEnvironment;

impl Environment for HostEnvironment {
    fn random_guid(&self) -> io::Result<Uuid> {
        let mut bytes = [0; 16];
        getrandom::fill(&mut bytes).map_err(|e| io::Error::other(format!("no random bytes: {e}")))?;
        Ok(Builder::from_random_bytes(bytes).into_uuid())
    }

    fn boot_id(&self) -> Uuid {
        boot::current().unwrap_or_default()
    }

    fn is_this_boot(&self, id: Uuid) -> bool {
        boot::ids().any(|known| known == id)
    }

    fn unix_time(&self) -> u64 {
        // A clock before 1970 is harmless: the formats use the time only as a creation stamp.
        SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs())
    }
}
