//! Adds, removes and redirects targets.

use std::collections::BTreeMap;

use lunkeep_common::name::{IscsiName, PortalGroupTag};

use super::change::Proposal;
use super::locks::Scope;
use super::model::{
    AddTarget, Mode, Outcome, RedirectTarget, RemoveTarget, SessionsEnded, TargetChanged, TargetRedirected,
};
use super::refusal::ApiError;
use super::requests::{authentication, free_number, iscsi_name, parsed, redirect};
use super::state::Manager;
use crate::refusal::{Code, Remedy};
use crate::server::SessionPolicy;
use crate::server::config::PortalGroups;
use crate::settings::access::AccessLists as _;
use crate::settings::access::rules;
use crate::settings::model::ServeSpec;
use crate::settings::model::TargetSpec;
use crate::settings::name;
use crate::settings::spec::{Credential, alias};

impl Manager {
    pub(crate) async fn add_target(
        &self,
        request: AddTarget,
        mode: Mode,
    ) -> Result<Outcome<TargetChanged>, ApiError> {
        let name = iscsi_name(&request.name)?;
        let lock = self.locks.begin(vec![Scope::Target(name.clone())])?;
        if self.inventory.has_target(&name) {
            return Err(ApiError::conflict(Code::Exists, format!("target {name} exists already")));
        }
        if self.configuration.is_shared() && self.configuration.saved().target(&name).is_some() {
            return Err(ApiError::conflict(Code::Exists, format!("the group still has target {name}"))
                .advise("restart this gateway to serve it again")
                .or(Remedy::control("remove it from all", &["save"])));
        }
        let target = self.new_target(&name, &request)?;
        let edit = |spec: &mut ServeSpec| {
            spec.targets.retain(|own| own.name != target.name);
            spec.targets.push(target.clone());
        };
        let added =
            self.change(lock, Proposal { force: request.force, ..Proposal::new(&edit, mode) }).await?;
        Ok(added.map(|_| {
            for note in target.access.credentials().filter_map(Credential::note).chain(name::note(&name)) {
                tracing::warn!("{note}");
            }
            TargetChanged { name: request.name, sessions: SessionsEnded::default() }
        }))
    }

    fn new_target(&self, name: &IscsiName, request: &AddTarget) -> Result<TargetSpec, ApiError> {
        let names = request.initiators.iter().map(|name| iscsi_name(name)).collect::<Result<_, _>>()?;
        let authentication = authentication(request, self.configuration.running().allow_short_secrets)?;
        let networks = request.allow_from.iter().map(|text| parsed(text)).collect::<Result<_, _>>()?;
        let others = request.others.as_deref().map(parsed).transpose()?;
        let mut access = rules(authentication, names, networks, others);
        access.one_port_per_name = request.one_port_per_name;
        let login = request.login.clone().unwrap_or_default();
        login.check().map_err(ApiError::malformed)?;
        let portal_groups = match request.portal_groups.as_slice() {
            [] => PortalGroups::All,
            groups => PortalGroups::Only(groups.iter().copied().map(PortalGroupTag).collect()),
        };
        let mut target = TargetSpec {
            name: Some(name.clone()),
            alias: request.alias.as_deref().map(alias).transpose().map_err(ApiError::malformed)?,
            luns: BTreeMap::new(),
            access,
            login,
            portal_groups,
            redirect: request.redirect.as_ref().map(redirect).transpose()?,
        };
        for new in &request.luns {
            let number = free_number(new.number, |number| target.luns.contains_key(&number))?;
            if target.luns.contains_key(&number) {
                return Err(ApiError::malformed(format!("LUN {number} appears twice")));
            }
            self.addition(number, new)?.put(&mut target);
        }
        Ok(target)
    }

    /// Sets or clears the portal to which a target redirects logins.
    pub(crate) async fn redirect_target(
        &self,
        request: RedirectTarget,
        mode: Mode,
    ) -> Result<Outcome<TargetRedirected>, ApiError> {
        let name = self.inventory.target(Some(&request.name))?;
        let lock = self.locks.begin(vec![Scope::Settings(name.clone())])?;
        let redirect = request.redirect.as_ref().map(redirect).transpose()?;
        let edit = |spec: &mut ServeSpec| {
            if let Some(target) = spec.target_mut(&name) {
                target.redirect.clone_from(&redirect);
            }
        };
        let changed = self
            .change(lock, Proposal { sessions: SessionPolicy::Keep, ..Proposal::new(&edit, mode) })
            .await?;
        Ok(changed.map(|_| TargetRedirected { name: name::shown(&name).into(), redirect: request.redirect }))
    }

    pub(crate) async fn remove_target(
        &self,
        request: RemoveTarget,
        mode: Mode,
    ) -> Result<Outcome<TargetChanged>, ApiError> {
        let name = self.inventory.target(Some(&request.name))?;
        let lock = self.locks.begin_removal(self.inventory.touched(&name), self.patience(mode))?;
        let edit = |spec: &mut ServeSpec| spec.remove_target(&name);
        let proposal =
            Proposal { force: request.force, within: request.within, ..Proposal::new(&edit, mode) };
        let removed = self.change(lock, proposal).await?;
        Ok(removed
            .map(|applied| TargetChanged { name: name::shown(&name).into(), sessions: applied.sessions }))
    }
}
