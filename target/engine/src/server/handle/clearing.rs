//! Lets the operator remove a LUN's reservations.

use lunkeep_common::name::{InitiatorPort, IscsiName, Isid};
use lunkeep_common::scsi::Status;

use super::ServerHandle;
use crate::lun::reservations;
use crate::refusal::{Code, Refusal};
use crate::telemetry::events::current_user;

/// The audit trail and other gateways know the sender of a change by an iSCSI name. The operator's has this prefix.
const OPERATOR: &str = "iqn.2026-11.org.lunkeep:operator";

impl ServerHandle {
    /// Removes a LUN's reservation and all its registrations, which lifts every fence. With a `generation`, does so
    /// only if PRGENERATION still has that value.
    #[doc(hidden)]
    pub async fn clear_reservations(
        &self,
        target: &IscsiName,
        number: u16,
        generation: Option<u32>,
    ) -> Result<(), Refusal> {
        let unit = self.unit(target, number).map_err(|error| Refusal::new(Code::NotFound, error))?;
        let answered = reservations::clear(&unit, operator_port()?, generation);
        // A fence that is under way has one such time to drain and one to be stored, and then so has this change.
        let limit = 3 * self.drain_timeout();
        match tokio::time::timeout(limit, answered).await {
            Ok(Ok(Status::Good)) => Ok(()),
            Ok(Ok(Status::ReservationConflict)) => {
                let cause =
                    "the reservations have changed, so nothing was cleared; their holder may be alive";
                Err(Refusal::new(Code::Changed, cause).advise("check them again"))
            }
            Ok(Ok(_)) => Err(Refusal::new(Code::CannotSave, "the change could not be stored")
                .advise("repair the storage of the LUN's state, and try again")),
            Ok(Err(_)) | Err(_) => Err(Refusal::new(Code::NoResponse, "the change has not completed yet")
                .advise("check the reservations later")),
        }
    }
}

/// A port whose name ends with the user, since events call a port by the end of its name.
fn operator_port() -> Result<InitiatorPort, Refusal> {
    let mut name = OPERATOR.to_owned();
    if let Some(user) = current_user() {
        name.push(':');
        for letter in user.chars().take(100) {
            name.push(if letter.is_ascii_alphanumeric() || letter == '.' { letter } else { '-' });
        }
    }
    let name = IscsiName::foreign(&name).map_err(|error| Refusal::new(Code::InvalidRequest, error))?;
    Ok(InitiatorPort { name, isid: Isid([0; 6]) })
}
