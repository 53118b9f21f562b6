//! Opens a LUN without claiming (reserving) it. Used by both the library and the command line.
//!
//! An earlier claim may have left its reservation key registered for one of the ISIDs that ordinary sessions
//! use. This happens if the user chose the claim's ISID, or if Lunkeep 0.1.1 or older made the claim. A
//! session that picked the same ISID automatically would inherit the reservation, so this module detects the
//! registration and logs in again with another ISID.

use std::time::Duration;

use lunkeep_common::name::InitiatorPort;
use lunkeep_common::text::TargetAddress;
use lunkeep_common::text::url::Url;

use super::login::{Login, LoginError};
use crate::block::multipath::{Multipath, MultipathError, MultipathSettings};
use crate::block::{Lun, OpenError};
use crate::cluster::claim::driver::registered_by_claims;
use crate::iscsi::engine::{Config, Identity};

/// Why a LUN could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum PlainError {
    #[error(transparent)]
    Login(#[from] LoginError),
    #[error(transparent)]
    Open(#[from] OpenError),
    #[error(transparent)]
    Multipath(#[from] MultipathError),
}

impl Login {
    /// Opens a LUN over a single session. If `self.slot` is set, the session uses this node's ISID number
    /// `self.slot + index`. Otherwise a free ISID is chosen, and the resulting initiator port is returned
    /// too.
    pub async fn open_lun(
        mut self,
        url: &Url,
        portals: &[TargetAddress],
        index: u16,
        path_timeout: Duration,
    ) -> Result<(Lun, Option<InitiatorPort>), PlainError> {
        loop {
            let mut config = self.lun(url, index, path_timeout)?;
            config.portals.extend_from_slice(portals);
            let port = port(&config.engine);
            let lun = Lun::open(config).await?;
            if !self.skip_claimed(&lun, std::slice::from_ref(&port)).await {
                return Ok((lun, self.slot.is_none().then_some(port)));
            }
            lun.close().await;
        }
    }

    /// Opens a LUN over several paths. Each entry of `paths` has the path's URL and the `index` that selects
    /// its ISID, as in [`Self::open_lun`].
    pub async fn open_paths(
        mut self,
        paths: &[(Url, u16)],
        settings: MultipathSettings,
    ) -> Result<Multipath, PlainError> {
        self.registers |= settings.key.is_some();
        loop {
            let configs = paths.iter().map(|(url, index)| self.path(url, *index));
            let configs = configs.collect::<Result<Vec<_>, _>>()?;
            let ports: Vec<_> = configs.iter().map(|config| port(&config.engine)).collect();
            let multipath = Multipath::open(configs, settings).await?;
            // Reopen with other ISIDs if an earlier claim left one of these initiator ports registered. Skip
            // the check if the caller gave a reservation key, and so manages registrations itself.
            match multipath.lun().filter(|_| settings.key.is_none()) {
                Some(lun) if self.skip_claimed(&lun, &ports).await => multipath.close().await,
                _ => return Ok(multipath),
            }
        }
    }

    /// Checks whether an earlier claim left a reservation key registered for any of `ports`. If so, excludes
    /// those ports' ISIDs from automatic selection and returns true. Does nothing if the caller chose the
    /// ISID with `self.slot`.
    async fn skip_claimed(&mut self, lun: &Lun, ports: &[InitiatorPort]) -> bool {
        if self.slot.is_some() {
            return false;
        }
        let claimed = registered_by_claims(lun, ports).await;
        self.skipped.extend(&claimed);
        !claimed.is_empty()
    }
}

fn port(config: &Config) -> InitiatorPort {
    let Identity { name, isid } = config.identity.clone();
    InitiatorPort { name, isid }
}
