//! Reads a LUN's registrations, even if they are too many for READ FULL STATUS.

use std::sync::Arc;

use lunkeep_common::name::IscsiName;
use lunkeep_common::scsi::persistent::Key;
use parking_lot::Mutex;

use crate::block::Lun;
use crate::cluster::claim::{Registrations, View};
use crate::iscsi::commands::{
    CommandError, PersistentReadFullStatus, PersistentReadKeys, PersistentReadReservation,
};
use crate::iscsi::engine::Error;
use crate::limits::{REGISTRATION_LOOKS_MAX, UNIT_ATTENTIONS_MAX};

/// The registrations that a claim has read last. Messages take the names of other nodes from here, because a
/// command of their own could delay a takeover.
#[derive(Clone, Debug, Default)]
pub(super) struct LastRead(Arc<Mutex<Option<Registrations>>>);

impl LastRead {
    pub(super) fn set(&self, registrations: Registrations) {
        *self.0.lock() = Some(registrations);
    }

    pub(super) fn name_of(&self, key: Key) -> Option<IscsiName> {
        self.0.lock().as_ref()?.name_of(key).cloned()
    }
}

/// Uses READ FULL STATUS, and falls back to READ KEYS and READ RESERVATION.
pub(super) async fn read(lun: &Lun) -> Result<Registrations, Error> {
    let too_many = match lun.run(&PersistentReadFullStatus).await {
        Err(error @ Error::Command { error: CommandError::Registrations { .. }, .. }) => error,
        status => return status.map(Registrations::Each),
    };
    for _ in 0..REGISTRATION_LOOKS_MAX {
        let keys = lun.run(&PersistentReadKeys).await?;
        if let Some(all) = Registrations::of_keys(keys, lun.run(&PersistentReadReservation).await?) {
            return Ok(all);
        }
    }
    Err(too_many)
}

/// Reads the LUN's reservation and registrations. Retries after a unit attention, which is also reported to
/// the claim's state machine.
///
/// # Errors
/// Fails if the session is lost, the target rejects PERSISTENT RESERVE IN, or unit attentions do not stop.
pub async fn look(lun: &Lun) -> Result<View, Error> {
    Ok(View::of(&read_past_attentions(lun).await?))
}

pub(super) async fn read_past_attentions(lun: &Lun) -> Result<Registrations, Error> {
    let mut tries = 0;
    loop {
        match read(lun).await {
            Err(Error::Command { error, .. })
                if error.is_attention_or_deferred() && tries < UNIT_ATTENTIONS_MAX =>
            {
                tries += 1;
            }
            read => return read,
        }
    }
}
