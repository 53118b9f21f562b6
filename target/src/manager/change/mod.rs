//! The one path that every change of the configuration takes, whether it comes from `ctl`, the status page,
//! `tgtadm`, a reload or a group of gateways.
//!
//! ```text
//! handler     builds a Proposal: an edit of the running configuration
//!   compare   the edit gives the wanted configuration, and the difference gives a Plan, whose objects are locked
//!   check     everything that can be known beforehand: rules, images, LUN numbers, losses, the file
//!             a dry run ends here, with a preview
//!   open      the new images; dropping them removes those that were created
//!   save      the file
//!   apply     the plan, step by step; each step updates the running configuration
//!   finish    unlock, wait for the sessions that must end, and store the change in the group
//! ```
//!
//! The file is written before the server changes, so a failed write changes nothing, and a kill leaves the old or
//! the new configuration. A restriction is applied first, since it must not depend on the file.

mod apply;
mod check;
mod describe;
mod images;
mod losses;
mod open;
mod preview;
mod save;
mod update;

use std::collections::BTreeSet;
use std::sync::Arc;

pub(super) use self::save::Recorder;
use lunkeep_common::name::IscsiName;

use self::apply::Progress;
use super::configuration::Edit;
use super::locks::{Lock, Scope};
use super::model::{Mode, Outcome, SessionsEnded};
use super::refusal::ApiError;
use super::state::Manager;
use crate::refusal::Code;
use crate::server::SessionPolicy;
use crate::settings::lun::LunSettings;
use crate::settings::model::{LunSource, ServeSpec};
use crate::settings::plan::Plan;
use crate::settings::spec::LunAddress;
use crate::volume::lun::FailedLuns;

/// What a handler asks for.
pub(super) struct Proposal<'a> {
    /// Turns the running configuration into the wanted one.
    pub(super) edit: &'a Edit<'a>,
    /// Gives the running configuration another description of what it serves, such as the new name of a renamed
    /// image. This needs no step in the plan.
    pub(super) restate: Option<&'a Edit<'a>>,
    pub(super) origin: Origin<'a>,
    pub(super) mode: Mode,
    /// Go on although something would be lost.
    pub(super) force: bool,
    /// A target whose access rules are put in force even if they stay the same, since it may still have sessions
    /// from before an earlier change.
    pub(super) renewed: Option<&'a IscsiName>,
    /// What new access rules do to sessions.
    pub(super) sessions: SessionPolicy,
    /// Seconds for initiators to log out.
    pub(super) within: Option<u16>,
}

/// Where a change comes from, which decides how it is made to last.
#[derive(Clone, Copy)]
pub(super) enum Origin<'a> {
    /// A request, which is applied as a whole or not at all. It has the edit for the saved configuration.
    Request(&'a Edit<'a>),
    /// The file or the group's configuration has become `loaded`, since `base` was saved. As much of it is applied
    /// as possible. `is_decided` says that another gateway has accepted what it takes away.
    Reload { base: &'a ServeSpec, loaded: &'a ServeSpec, is_decided: bool },
    /// A configured LUN that could not be opened is tried again.
    Retry(&'a LunAddress),
}

impl<'a> Proposal<'a> {
    /// A request that makes the same `edit` to the running and the saved configuration.
    pub(super) const fn new(edit: &'a Edit<'a>, mode: Mode) -> Self {
        Self {
            edit,
            restate: None,
            origin: Origin::Request(edit),
            mode,
            force: false,
            renewed: None,
            sessions: SessionPolicy::Update,
            within: None,
        }
    }
}

/// What a change has done, beyond its plan.
#[derive(Debug, Default)]
pub(super) struct Applied {
    /// How the sessions ended that had to.
    pub(super) sessions: SessionsEnded,
    /// The sessions that keep an access which the rules no longer give.
    pub(super) kept: usize,
    /// Whether the image of a removed LUN was closed.
    pub(super) has_closed: bool,
}

/// A change that is locked and checked.
pub(super) struct Change<'a> {
    manager: &'a Manager,
    proposal: Proposal<'a>,
    pub(super) lock: Lock<'a>,
    /// The running configuration from which the plan starts.
    old: Arc<ServeSpec>,
    wanted: ServeSpec,
    pub(super) plan: Plan,
    /// The optional LUNs that are left out of the plan, because they cannot be served.
    pub(super) broken: FailedLuns,
    /// Whether the configuration file would change. Known only if the file was checked.
    changes_file: bool,
}

impl Manager {
    /// Takes `proposal` through all steps. `lock` has the objects that the handler has looked at.
    pub(super) async fn change(
        &self,
        lock: Lock<'_>,
        proposal: Proposal<'_>,
    ) -> Result<Outcome<Applied>, ApiError> {
        let mut change = self.prepare(lock, proposal).await?;
        if change.proposal.mode.dry_run {
            return Ok(change.preview().into());
        }
        change.carry_out().await.map(Outcome::Done)
    }

    /// Compares and checks, and changes nothing.
    pub(super) async fn prepare<'a>(
        &'a self,
        lock: Lock<'a>,
        proposal: Proposal<'a>,
    ) -> Result<Change<'a>, ApiError> {
        let mut change = self.compare(lock, proposal).await?;
        change.check().await?;
        Ok(change)
    }

    /// Makes the plan, and locks what it touches.
    async fn compare<'a>(&'a self, lock: Lock<'a>, proposal: Proposal<'a>) -> Result<Change<'a>, ApiError> {
        let mut locked = BTreeSet::new();
        loop {
            let running = self.configuration.running();
            let mut old = running.clone();
            if let Some(restate) = proposal.restate {
                restate(Arc::make_mut(&mut old));
            }
            let mut wanted = ServeSpec::clone(&running);
            (proposal.edit)(&mut wanted);
            let plan = self.plan(&old, &wanted, &proposal)?;

            let mut scopes = self.scopes_of(&plan, proposal.origin);
            scopes.extend(images::scopes_of(&plan).await?);
            scopes.retain(|scope| locked.insert(scope.clone()));
            let was_locked = scopes.is_empty();
            lock.extend(scopes)?;
            // Otherwise another change has ended in between, and may have touched the same objects.
            if was_locked || Arc::ptr_eq(&running, &self.configuration.running()) {
                let broken = FailedLuns::new();
                return Ok(Change {
                    manager: self,
                    proposal,
                    lock,
                    old,
                    wanted,
                    plan,
                    broken,
                    changes_file: false,
                });
            }
        }
    }

    fn plan(&self, old: &ServeSpec, wanted: &ServeSpec, proposal: &Proposal<'_>) -> Result<Plan, ApiError> {
        let may_update = |lun: &LunAddress, settings: &LunSettings| {
            self.inventory.at(lun).is_ok_and(|named| self.may_update(&named, settings).is_ok())
        };
        let mut plan = Plan::between(old, wanted, &may_update).map_err(|keys| {
            let cause = format!("changing {} requires a restart of the server", keys.join(", "));
            ApiError::conflict(Code::NeedsRestart, cause)
        })?;
        let mut renewed = BTreeSet::from_iter(proposal.renewed.cloned());
        match proposal.origin {
            Origin::Request(_) => {}
            Origin::Retry(lun) => {
                let source = wanted.lun(lun).filter(|_| self.inventory.failed().contains_key(lun));
                plan.added_luns.extend(source.map(|source| (lun.clone(), source.clone())));
            }
            // A reload tries again to end the sessions that an earlier one has excluded.
            Origin::Reload { .. } => renewed.extend(self.configuration.unsettled().iter().cloned()),
        }
        for name in renewed {
            if let Some(target) = wanted.target(&name).filter(|_| old.target(&name).is_some()) {
                plan.changed_targets.insert(name, target.without_luns());
            }
        }
        Ok(plan)
    }

    /// The targets and LUNs that `plan` touches.
    fn scopes_of(&self, plan: &Plan, origin: Origin<'_>) -> Vec<Scope> {
        let mut scopes = Vec::new();
        for name in &plan.removed_targets {
            scopes.extend(self.inventory.touched(name));
        }
        scopes.extend(plan.added_targets.keys().cloned().map(Scope::Target));
        scopes.extend(plan.changed_targets.keys().cloned().map(Scope::Settings));
        for lun in plan.removed_luns.iter().chain(plan.added_luns.keys()).chain(plan.updated_luns.keys()) {
            scopes.push(Scope::Lun(lun.clone()));
            scopes.extend(self.inventory.at(lun).ok().map(|named| named.unit()));
        }
        for source in plan.added_luns.values() {
            if let LunSource::SameAs(origin) = source {
                scopes.extend(self.inventory.at(origin).ok().map(|named| named.unit()));
            }
        }
        if let Origin::Retry(lun) = origin {
            scopes.push(Scope::Lun(lun.clone()));
        }
        scopes
    }
}

impl Change<'_> {
    const fn is_reload(&self) -> bool {
        matches!(self.proposal.origin, Origin::Reload { .. })
    }

    /// Opens, saves, applies and finishes. After a client error, nothing has changed.
    pub(super) async fn carry_out(&mut self) -> Result<Applied, ApiError> {
        let mut opened = self.open().await?;
        // The lock keeps another change from adding a user with the secret that was checked. A revocation must not
        // wait for it, because it is held across disk I/O.
        let users = if self.adds_secrets() { Some(self.manager.users.lock().await) } else { None };
        self.check_secrets()?;
        self.lock.check_still_valid()?;

        let mut progress = Progress::default();
        let applied = self.save_and_apply(&mut opened, &mut progress).await;
        drop(opened);
        drop(users);
        // A write that hangs must not block the next change, which may be a revocation.
        self.lock.narrow(Vec::new());
        let ended = self.end_sessions(&mut progress).await;
        applied.and(ended)?;
        self.share().await?;
        progress.into_result()
    }
}
