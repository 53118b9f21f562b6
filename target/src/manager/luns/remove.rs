//! `ctl lun remove`.

use crate::manager::change::{Applied, Origin, Proposal};
use crate::manager::locks::{Lock, Scope};
use crate::manager::model::{LunRemoved, Mode, Outcome, RemoveLun};
use crate::manager::refusal::ApiError;
use crate::manager::state::Manager;
use crate::settings::model::ServeSpec;
use crate::settings::spec::LunAddress;

impl Manager {
    pub(crate) async fn remove_lun(
        &self,
        request: RemoveLun,
        mode: Mode,
    ) -> Result<Outcome<LunRemoved>, ApiError> {
        let fingerprint = request.fingerprint.as_deref();
        let (address, lock) = if let Some(address) = self.inventory.failed_at(&request.lun) {
            self.refuse_unseen(&[], fingerprint)?;
            let lock = self.locks.begin(vec![Scope::Lun(address.clone())])?;
            (address, lock)
        } else {
            let named = self.inventory.named(&request.lun)?;
            let lock = self.locks.begin_removal(named.touched(), self.patience(mode))?;
            let named = self.inventory.still(named)?;
            self.refuse_unseen(std::slice::from_ref(&named), fingerprint)?;
            (named.address(), lock)
        };
        let removed = self.remove_locked(lock, &address, request.force, mode).await?;
        Ok(removed.map(|applied| LunRemoved { lun: address.to_string(), closed: applied.has_closed }))
    }

    pub(super) async fn remove_locked(
        &self,
        lock: Lock<'_>,
        lun: &LunAddress,
        force: bool,
        mode: Mode,
    ) -> Result<Outcome<Applied>, ApiError> {
        // The grants in force go when the LUN has gone, so that a slow removal does not lock the access rules.
        let serve = |spec: &mut ServeSpec| spec.remove_luns(&lun.target, &[lun.number]);
        let save = |spec: &mut ServeSpec| {
            serve(spec);
            spec.remove_grants(lun);
        };
        self.change(lock, Proposal { force, origin: Origin::Request(&save), ..Proposal::new(&serve, mode) })
            .await
    }
}
