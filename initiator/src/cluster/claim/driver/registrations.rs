//! Who is registered with a LUN, also where they are more than READ FULL STATUS can tell of.

use crate::block::Lun;
use crate::cluster::claim::{Registrations, View};
use crate::iscsi::commands::{
    CommandError, PersistentReadFullStatus, PersistentReadKeys, PersistentReadReservation,
};
use crate::iscsi::engine::Error;
use crate::limits::{REGISTRATION_LOOKS_MAX, UNIT_ATTENTIONS_MAX};

/// READ FULL STATUS, or READ KEYS and READ RESERVATION in its place.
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

/// Who holds the LUN and who is registered, past unit attentions; the requests and the claim are told of them.
///
/// # Errors
/// [`Error`].
pub async fn look(lun: &Lun) -> Result<View, Error> {
    let mut tries = 0;
    loop {
        match read(lun).await {
            Err(Error::Command { error, .. }) if error.is_news() && tries < UNIT_ATTENTIONS_MAX => {
                tries += 1;
            }
            read => return read.map(|read| View::of(&read)),
        }
    }
}
