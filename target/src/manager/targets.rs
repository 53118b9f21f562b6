//! Adds, removes and redirects targets, and ends their sessions.

use std::collections::BTreeMap;

use lunkeep_common::name::{IscsiName, PortalGroupTag};

use super::changes::{Change, Scope};
use super::connections::{all_ended, sessions_ended};
use super::gateway::known;
use super::inventory::DiskId;
use super::model;
use super::portals::listen_for;
use super::refusal::ApiError;
use super::requests::{authentication, free_number, iscsi_name, lun_settings, parsed, redirect};
use super::save::Saving;
use super::state::Manager;
use super::temporary::{self, Part, source_of};
use crate::server::config::PortalGroups;
use crate::server::{ChangeError, RemovedTarget};
use crate::settings::access::AccessLists as _;
use crate::settings::access::rules;
use crate::settings::model::{RULE_FLAGS, ServeSpec, needs_rule};
use crate::settings::name;
use crate::settings::spec::LunAddress;
use crate::settings::spec::{Credential, alias};
use crate::volume::lun::PreparedTarget;
use crate::volume::open::PendingLun;
use crate::volume::open::rbd::{Logins, hand_over};
use crate::volume::open::server_config::target_config;

impl Manager {
    pub(crate) async fn logout(&self, request: model::Logout) -> Result<model::SessionsEnded, ApiError> {
        let which = self.inventory.which(request.session, request.target.as_deref())?;
        all_ended(self.server.request_logout(&which, request.within).await)
    }

    pub(crate) async fn add_target(
        &self,
        request: model::AddTarget,
        saving: &Saving,
    ) -> Result<model::TargetChanged, ApiError> {
        let name = iscsi_name(&request.name)?;
        let sources = request.luns.iter().filter_map(|new| self.inventory.source(new));
        let change =
            self.changes.begin([Scope::Target(name.clone())].into_iter().chain(sources).collect())?;
        if self.inventory.has_target(&name) {
            return Err(ApiError::conflict(format!("target {name} exists already")));
        }
        if self.configuration.is_shared() && self.configuration.active().target(&name).is_some() {
            return Err(ApiError::conflict(format!(
                "the group still has target {name}; restart this gateway to serve it again, or remove it from all with `ctl save`"
            )));
        }
        let names = request.initiators.iter().map(|name| iscsi_name(name)).collect::<Result<_, _>>()?;
        let authentication = authentication(&request, self.configuration.active().allow_short_secrets)?;
        let networks = request.allow_from.iter().map(|text| parsed(text)).collect::<Result<_, _>>()?;
        let others = request.others.as_deref().map(parsed).transpose()?;
        let mut access = rules(authentication, names, networks, others);
        access.one_port_per_name = request.one_port_per_name;
        if let Some(portal) = self.configuration.active().network_portal().filter(|_| !access.has_rule()) {
            return Err(ApiError::conflict(needs_rule(Some(&name), portal, RULE_FLAGS)));
        }
        let login = request.login.clone().unwrap_or_default();
        login.check().map_err(ApiError::malformed)?;
        let notes: Vec<_> =
            access.credentials().filter_map(Credential::note).chain(name::note(&name)).collect();
        self.inventory.check_own_secrets([(Some(&name), &access)], &[])?;
        let portal_groups = match request.portal_groups.as_slice() {
            [] => PortalGroups::All,
            groups => PortalGroups::Only(groups.iter().copied().map(PortalGroupTag).collect()),
        };
        let redirect = request.redirect.as_ref().map(redirect).transpose()?;
        let alias = request.alias.as_deref().map(alias).transpose().map_err(ApiError::malformed)?;
        let mut opened: BTreeMap<u16, PendingLun> = BTreeMap::new();
        let options = request
            .luns
            .iter()
            .map(|new| Ok(lun_settings(new)?.map(|lun| lun.io()).unwrap_or_default()))
            .collect::<Result<Vec<_>, ApiError>>()?;
        let mut numbers = Vec::new();
        let logins = Logins::new(&access);
        let opening = async {
            for new in &request.luns {
                let number = free_number(new.number, |number| opened.contains_key(&number))?;
                if opened.contains_key(&number) {
                    return Err(ApiError::malformed(format!("LUN {number} appears twice")));
                }
                numbers.push(number);
                let lun = self.open((&name, &logins), number, new, &opened).await?;
                opened.insert(number, lun);
            }
            let disks = opened.iter().map(|(number, opened)| (*number, DiskId::of(opened.lun()))).collect();
            let advice =
                "Choose another number, or add the target without this LUN and use `lun add --force`";
            self.numbers.check_history(&name, &access, &disks, advice).await?;
            // Do file I/O before taking the `users` lock.
            self.keep_ports(&name, &portal_groups, opened.values().map(PendingLun::lun))?;
            let users = self.users.lock().await;
            // Check the secrets again under the lock, because another request may have added CHAP users.
            self.inventory.check_own_secrets([(Some(&name), &access)], &[]).map(|()| users)
        };
        let users = match opening.await {
            Ok(users) => users,
            Err(refusal) => {
                opened.into_values().for_each(PendingLun::give_up);
                return Err(refusal);
            }
        };
        let luns = BTreeMap::new();
        let target =
            PreparedTarget { name: name.clone(), alias, luns, access, login, portal_groups, redirect };
        self.serve_target(target, opened, Some((&change, saving))).await?;
        notes.iter().for_each(|note| tracing::warn!("{note}"));
        numbers
            .into_iter()
            .zip(options)
            .try_for_each(|(number, io)| self.inventory.limit_new(&name, number, io))?;
        drop((users, change));
        let undo = self.end_target(&name, Some(0));
        self.share(&[Part::Target(name.clone())], undo).await?;
        Ok(model::TargetChanged { name: request.name, sessions: model::SessionsEnded::default() })
    }

    /// Sets or clears the portal to which a target redirects logins.
    pub(crate) async fn redirect_target(
        &self,
        request: model::RedirectTarget,
        saving: &Saving,
    ) -> Result<model::TargetRedirected, ApiError> {
        let name = self.inventory.target(Some(&request.name))?;
        let _under_way = self.changes.begin(vec![Scope::Settings(name.clone())])?;
        let redirect = request.redirect.as_ref().map(redirect).transpose()?;
        let edit = |spec: &mut ServeSpec| {
            spec.target_mut(&name).into_iter().for_each(|it| it.redirect.clone_from(&redirect))
        };
        self.saved(saving, false, &edit, async { Ok(self.server.redirect(&name, redirect.clone()).await?) })
            .await?;
        if let Some(target) = self.inventory.targets().get_mut(&name) {
            target.redirect = redirect;
        }
        Ok(model::TargetRedirected { name: name::shown(&name).into(), redirect: request.redirect })
    }

    pub(crate) async fn remove_target(
        &self,
        request: model::RemoveTarget,
        saving: &Saving,
    ) -> Result<model::TargetChanged, ApiError> {
        let name = self.inventory.target(Some(&request.name))?;
        let _under_way =
            self.changes.begin_removal(self.inventory.touched(&name), self.server.drain_timeout())?;
        let edit = |spec: &mut ServeSpec| {
            for number in spec.target(&name).map(|own| own.luns.clone()).unwrap_or_default().into_keys() {
                temporary::remove_lun(spec, &LunAddress { target: name.clone(), number });
            }
            spec.targets.retain(|own| own.name.as_ref() != Some(&name));
        };
        let sessions = self.saved(saving, false, &edit, self.end_target(&name, request.within)).await?;
        Ok(model::TargetChanged { name: name::shown(&name).into(), sessions })
    }

    /// Ends the sessions of a target and closes its images.
    pub(crate) async fn end_target(
        &self,
        name: &IscsiName,
        within: Option<u16>,
    ) -> Result<model::SessionsEnded, ApiError> {
        hand_over(self.inventory.luns_of(name).into_values().collect()).await;
        self.history.record_removal(name, self.inventory.luns_of(name).into_keys().collect()).await;
        match self.server.remove_target(name, within).await {
            Ok(RemovedTarget { sessions, last }) => {
                self.leaving.close_all(self.inventory.take_out(name, &last)).await?;
                Ok(sessions_ended(sessions))
            }
            Err(error) => {
                if let ChangeError::SessionsRemain { last, remaining, .. } = &error {
                    let luns = self.inventory.take_out(name, last).into_iter();
                    luns.for_each(|lun| drop(self.leaving.close(lun, remaining.clone())));
                }
                Err(error.into())
            }
        }
    }

    /// Starts serving a new target with its opened LUNs. Fails if a concurrent removal has invalidated the
    /// `request`. [`Self::keep_ports`] must have been called. On failure the LUNs are closed.
    pub(crate) async fn serve_target(
        &self,
        mut target: PreparedTarget,
        opened: BTreeMap<u16, PendingLun>,
        request: Option<(&Change<'_>, &Saving)>,
    ) -> Result<(), ApiError> {
        target.luns = opened.iter().map(|(number, lun)| (*number, lun.lun().clone())).collect();
        let name = target.name.clone();
        let adding = async {
            target.luns.iter().for_each(|(number, lun)| drop(lun.keep_number(&name, *number)));
            known::learn_disks(&self.server, &self.configuration.active(), &name, &target.luns).await;
            self.history.record_export(&name, &target.access, target.luns.clone()).await?;
            let _one_at_a_time = self.additions.lock().await;
            request.map_or(Ok(()), |(change, _)| change.check_still_valid())?;
            for (number, lun) in &opened {
                self.refuse_duplicate_identity(&name, *number, lun)?;
            }
            let served =
                target_config(&target, &self.configuration.active().settings).map_err(ApiError::malformed)?;
            let (config, mut new) = (self.configuration.current(), target.spec());
            for (&number, lun) in &target.luns {
                let address = LunAddress { target: name.clone(), number };
                new.luns.insert(
                    number,
                    source_of(&self.inventory, &self.configuration, &config, (&address, lun)),
                );
            }
            let edit = |spec: &mut ServeSpec| {
                spec.targets.retain(|own| own.name != new.name);
                spec.targets.push(new.clone());
            };
            let unsaved = Saving::new(Some(true));
            let saving = request.map_or(&unsaved, |(_, saving)| saving);
            self.saved(saving, false, &edit, async { Ok(self.server.add_target(served).await?) }).await?;
            listen_for(&self.server, &self.configuration.active(), &target.access).await;
            self.inventory.targets().insert(name.clone(), target);
            for number in opened.keys() {
                self.monitor.watch(LunAddress { target: name.clone(), number: *number });
            }
            Ok::<_, ApiError>(())
        };
        let added = adding.await;
        if added.is_err() {
            opened.into_values().for_each(PendingLun::give_up);
        }
        added
    }
}
