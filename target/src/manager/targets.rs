//! Adds, removes and redirects targets, and ends their sessions.

use std::collections::BTreeMap;
use std::sync::Arc;

use lunkeep_common::name::{IscsiName, PortalGroupTag};

use super::changes::{Change, Scope};
use super::group::{LOCAL, UNDONE};
use super::model;
use super::refusal::ApiError;
use super::requests::{authentication, free_number, iscsi_name, lun_settings, parsed, redirect};
use super::state::{DiskId, Manager, ServedTarget};
use super::temporary::Temporary;
use crate::iscsi::sources::Sources;
use crate::iscsi::target::TargetSetup;
use crate::server::config::PortalGroups;
use crate::server::{ChangeError, LoggedOut, RemovedTarget};
use crate::settings::access::AccessRules;
use crate::settings::name;
use crate::settings::spec::{Credential, alias};
use crate::volume::lun::PreparedLun;
use crate::volume::prepare::OpenLun;
use crate::volume::rbd::{Logins, hand_over};

/// Part of the error message for a change that was applied, but whose affected sessions have not all closed.
/// `ctl` matches on this text.
pub(crate) const NOT_ENDED: &str = "sessions have not ended: they are waiting for I/O";

impl Manager {
    /// Asks initiators to log out.
    pub(crate) async fn logout(
        self: Arc<Self>,
        request: model::Logout,
    ) -> Result<model::SessionsEnded, ApiError> {
        let which = self.which(request.session, request.target.as_deref())?;
        all_ended(self.server.request_logout(&which, request.within).await)
    }

    /// Adds a target.
    pub(crate) async fn add_target(
        self: Arc<Self>,
        request: model::AddTarget,
    ) -> Result<model::TargetChanged, ApiError> {
        let name = iscsi_name(&request.name)?;
        let sources = request.luns.iter().filter_map(|new| self.source(new));
        let change =
            self.changes.begin([Scope::Target(name.clone())].into_iter().chain(sources).collect())?;
        if self.inventory().contains_key(&name) {
            return Err(ApiError::conflict(format!("target {name} exists already")));
        }
        if self.configuration.group.is_some() && self.configuration.active().target(&name).is_some() {
            return Err(ApiError::conflict(format!(
                "the group still has target {name}; restart this gateway to serve it again, or remove it from all with `ctl save`"
            )));
        }
        let names = request.initiators.iter().map(|name| iscsi_name(name)).collect::<Result<_, _>>()?;
        let authentication = authentication(&request, self.configuration.active().allow_short_secrets)?;
        let mut access = AccessRules::of_names(authentication, names);
        access.sources =
            Sources(request.allow_from.iter().map(|text| parsed(text)).collect::<Result<_, _>>()?);
        access.others = request.others.as_deref().map_or(Ok(access.others), parsed)?;
        let login = request.login.clone().unwrap_or_default();
        login.check().map_err(ApiError::malformed)?;
        let notes: Vec<_> =
            access.credentials().filter_map(Credential::note).chain(name::note(&name)).collect();
        self.check_own_secrets([(Some(&name), &access)], &[])?;
        let portal_groups = match request.portal_groups.as_slice() {
            [] => PortalGroups::All,
            groups => PortalGroups::Only(groups.iter().copied().map(PortalGroupTag).collect()),
        };
        let redirect = request.redirect.as_ref().map(redirect).transpose()?;
        let alias = request.alias.as_deref().map(alias).transpose().map_err(ApiError::malformed)?;
        let mut opened: BTreeMap<u16, OpenLun> = BTreeMap::new();
        let options = request
            .luns
            .iter()
            .map(|new| Ok(lun_settings(new)?.map(|lun| lun.io()).unwrap_or_default()))
            .collect::<Result<Vec<_>, ApiError>>()?;
        let (mut numbers, logins) = (Vec::new(), Logins::new(&access));
        for new in &request.luns {
            let number = free_number(new.number, |number| opened.contains_key(&number))?;
            if opened.contains_key(&number) {
                opened.into_values().for_each(OpenLun::give_up);
                return Err(ApiError::malformed(format!("LUN {number} appears twice")));
            }
            numbers.push(number);
            match self.open((&name, &logins), number, new, &opened).await {
                Ok(lun) => drop(opened.insert(number, lun)),
                Err(refusal) => {
                    opened.into_values().for_each(OpenLun::give_up);
                    return Err(refusal);
                }
            }
        }
        let disks = opened.iter().map(|(number, opened)| (*number, DiskId::of(opened.lun()))).collect();
        let advice = "Choose another number, or add the target without this LUN and use `lun add --force`";
        if let Err(refusal) = self.check_history(&name, &access, &disks, advice).await {
            opened.into_values().for_each(OpenLun::give_up);
            return Err(refusal);
        }
        let target = ServedTarget {
            name: name.clone(),
            alias,
            luns: BTreeMap::new(),
            access,
            login,
            portal_groups,
            redirect,
        };
        // Do file I/O before taking the `users` lock.
        let luns = opened.values().map(OpenLun::lun);
        let ports = self.keep_ports(&target.name, &target.portal_groups, luns);
        let users = self.users.lock().await;
        // Check the secrets again under the lock, because another request may have added CHAP users.
        if let Err(refusal) =
            ports.and_then(|()| self.check_own_secrets([(Some(&name), &target.access)], &[]))
        {
            opened.into_values().for_each(OpenLun::give_up);
            return Err(refusal);
        }
        self.serve_target(target, opened, Some(&change)).await?;
        notes.iter().for_each(|note| tracing::warn!("{note}"));
        self.configuration.additions().targets.insert(name.clone());
        numbers.into_iter().zip(options).try_for_each(|(number, io)| self.limit_new(&name, number, io))?;
        drop((users, change));
        let undo = async { self.end_target(&name, Some(0)).await.map_or(LOCAL, |_| UNDONE) };
        self.share(Temporary::TargetAdded(name.clone()), undo).await?;
        Ok(model::TargetChanged { name: request.name, sessions: model::SessionsEnded::default() })
    }

    /// Sets or clears the portal to which a target redirects logins.
    pub(crate) async fn redirect_target(
        self: Arc<Self>,
        request: model::RedirectTarget,
    ) -> Result<model::TargetRedirected, ApiError> {
        let name = self.target(Some(&request.name))?;
        let _under_way = self.changes.begin(vec![Scope::Settings(name.clone())])?;
        let redirect = request.redirect.as_ref().map(redirect).transpose()?;
        self.server.redirect(&name, redirect.clone()).await?;
        if let Some(target) = self.inventory().get_mut(&name) {
            target.redirect = redirect;
        }
        Ok(model::TargetRedirected { name: request.name, redirect: request.redirect })
    }

    /// Stops serving a target.
    pub(crate) async fn remove_target(
        self: Arc<Self>,
        request: model::RemoveTarget,
    ) -> Result<model::TargetChanged, ApiError> {
        let name = self.target(Some(&request.name))?;
        let _under_way = self.changes.begin_removal(self.touched(&name), self.server.drain_timeout())?;
        let sessions = self.end_target(&name, request.within).await?;
        Ok(model::TargetChanged { name: request.name, sessions })
    }

    /// Ends the sessions of a target and closes its images.
    pub(crate) async fn end_target(
        &self,
        name: &IscsiName,
        within: Option<u16>,
    ) -> Result<model::SessionsEnded, ApiError> {
        hand_over(self.served_where(|lun| lun.target == *name).into_iter().map(|(_, lun)| lun).collect())
            .await;
        self.record_removal(name, self.served_luns(name).into_keys().collect()).await;
        match self.server.remove_target(name, within).await {
            Ok(RemovedTarget { sessions, last }) => {
                self.close_all(self.take_out(name, &last)).await?;
                Ok(sessions_ended(sessions))
            }
            Err(error) => {
                if let ChangeError::SessionsRemain { last, remaining, .. } = &error {
                    let luns = self.take_out(name, last).into_iter();
                    luns.for_each(|lun| drop(self.close_later(lun, remaining.clone())));
                }
                Err(error.into())
            }
        }
    }

    /// Removes a target from the inventory, and returns its LUNs with the given numbers.
    fn take_out(&self, name: &IscsiName, numbers: &[u16]) -> Vec<Arc<PreparedLun>> {
        self.failed().retain(|lun, _| lun.target != *name);
        let taken = self.inventory().remove(name);
        let luns = taken.into_iter().flat_map(|target| target.luns);
        luns.filter(|(number, _)| numbers.contains(number)).map(|(_, lun)| lun).collect()
    }

    /// Starts serving a new target with its opened LUNs. Fails if a concurrent removal has invalidated this
    /// operation (`change`). [`Self::keep_ports`] must have been called. On failure the LUNs are closed.
    pub(crate) async fn serve_target(
        &self,
        mut target: ServedTarget,
        opened: BTreeMap<u16, OpenLun>,
        change: Option<&Change<'_>>,
    ) -> Result<(), ApiError> {
        target.luns = opened.iter().map(|(number, lun)| (*number, lun.lun().clone())).collect();
        let name = target.name.clone();
        let adding = async {
            target.luns.iter().try_for_each(|(number, lun)| self.record_export(&name, *number, lun))?;
            self.read_known_disks(&name, &target.luns).await;
            self.record_active(&name, &target.access, target.luns.clone()).await?;
            let _one_at_a_time = self.additions.lock().await;
            change.map_or(Ok(()), Change::check_still_valid)?;
            for (number, lun) in &opened {
                self.refuse_duplicate_identity(&name, *number, lun)?;
            }
            let ServedTarget { alias, luns, portal_groups, redirect, .. } = target.clone();
            let luns = luns.iter().map(|(number, lun)| lun.setup(*number)).collect();
            let logins = self.login_policy(&target.access, &target.login)?;
            let setup = TargetSetup { name: name.clone(), alias, luns, logins, portal_groups, redirect };
            self.server.serve_target(setup).await?;
            self.inventory().insert(name, target);
            self.monitor.wake();
            Ok::<_, ApiError>(())
        };
        let added = adding.await;
        if added.is_err() {
            opened.into_values().for_each(OpenLun::give_up);
        }
        added
    }

    /// Checks that no mutual CHAP secret would equal a user's secret once the `new` rules are in force and the
    /// targets in `gone` are removed. Rules without a target are those of discovery.
    pub(crate) fn check_own_secrets<'a>(
        &self,
        new: impl IntoIterator<Item = (Option<&'a IscsiName>, &'a AccessRules)>,
        gone: &[IscsiName],
    ) -> Result<(), ApiError> {
        let discovery = self.discovery().clone();
        let inventory = self.inventory();
        let stay = inventory.iter().filter(|(name, _)| !gone.contains(name));
        let mut rules: BTreeMap<_, _> = stay.map(|(name, target)| (Some(name), &target.access)).collect();
        rules.insert(None, &discovery);
        for (name, access) in new {
            rules.insert(name, access);
        }
        let all = || rules.values().flat_map(|access| access.authentications());
        all().try_for_each(|one| one.check_own_secret(all())).map_err(ApiError::conflict)
    }
}

/// Converts a logout result to an API response, for a request that must close all affected sessions.
///
/// # Errors
/// Fails if sessions remain: their I/O in flight can still reach a medium.
pub(crate) fn all_ended(ended: LoggedOut) -> Result<model::SessionsEnded, ApiError> {
    match ended.remaining {
        0 => Ok(sessions_ended(ended)),
        remaining => Err(ApiError::failed(format!("{remaining} {NOT_ENDED}"))),
    }
}

pub(crate) fn sessions_ended(ended: LoggedOut) -> model::SessionsEnded {
    let LoggedOut { obeyed, dropped, remaining } = ended;
    model::SessionsEnded { obeyed, dropped, remaining }
}
