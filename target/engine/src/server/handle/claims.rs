//! Checks whether an administrative change conflicts with the claims that cluster nodes hold on a LUN.

use lunkeep_common::claim_format::ClaimRecord;
use lunkeep_common::name::IscsiName;

use super::{ChangeError, ServerHandle};

use crate::lun::claims::renew_content;
use crate::refusal::{Code, Refusal, Remedy};

impl ServerHandle {
    /// The record of a cluster node's whole-disk claim on the LUN with this NAA designator, if the LUN's
    /// metadata area has such a record.
    #[doc(hidden)]
    pub fn whole_disk_record(&self, naa: &[u8]) -> Option<ClaimRecord> {
        let unit =
            self.shared.topology().units().find(|unit| unit.config.device.identity.naa == naa).cloned()?;
        unit.lock().whole_disk_record()
    }

    /// Checks that the LUN's content may be replaced now. The check does not interrupt running commands.
    #[doc(hidden)]
    pub fn may_replace_content(
        &self,
        target: &IscsiName,
        number: u16,
        force: bool,
    ) -> Result<(), ChangeError> {
        let unit = self.unit(target, number)?;
        if !force {
            self.refuse_writers_of(target, number, &unit)?;
        }
        let allowed = unit.lock().may_replace_content(force);
        allowed.map_err(|refusal| ChangeError::Unit { target: target.clone(), number, refusal })
    }

    /// Invalidates cluster nodes' claims on a LUN by giving the LUN a new content identifier. Blocks.
    #[doc(hidden)]
    pub fn end_claims(&self, target: &IscsiName, number: u16) -> Result<(), String> {
        let unit = self.unit(target, number).map_err(|error| error.to_string())?;
        renew_content(&unit).map_err(|error| error.to_string())
    }

    /// Refuses a resize while connected cluster nodes may be keeping claim metadata in the LUN's last MiB,
    /// because the resize would change that region's offset.
    #[doc(hidden)]
    pub fn check_resize(&self, target: &IscsiName, number: u16, size: u64) -> Result<(), Refusal> {
        let Ok(unit) = self.unit(target, number) else {
            return Ok(());
        };
        let device = unit.lock();
        if size == device.config().medium.size || !device.is_last_mib_in_use() {
            return Ok(());
        }
        let cause =
            "its claim keeps metadata in the last MiB, which a new size would move while nodes are connected";
        let migrate = ["lunkeep-initiator", "claim", "URL", "--migrate"];
        Err(Refusal::new(Code::Reserved, cause)
            .or(Remedy::command("switch to a whole-disk claim", &migrate))
            .advise("disconnect all initiators first"))
    }
}
