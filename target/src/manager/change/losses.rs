//! The check that guards every loss. Without `force`, a change neither drops the only copy of some data, nor cuts off
//! a writing host that its request does not name.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use lunkeep_common::name::IscsiName;

use super::{Change, Origin};
use crate::backend::file::bounded::Call;
use crate::image::Disk as _;
use crate::lun::health::State;
use crate::manager::inventory::Named;
use crate::manager::refusal::ApiError;
use crate::manager::state::Manager;
use crate::refusal::{Code, Remedy};
use crate::server::{AccessForecast, SessionPolicy};
use crate::settings::access::AccessRules;
use crate::settings::spec::LunAddress;
use crate::topology::access::Others;
use crate::volume::open::server_config::login_policy;

/// The most hosts that a refusal names.
const NAMED_MAX: usize = 5;

impl Manager {
    /// Fails if closing one of `luns` would destroy what initiators have written. Blocks for a bounded time.
    pub(in crate::manager) fn refuse_only_copies(&self, luns: &[Named]) -> Result<(), ApiError> {
        let mut calls = Vec::new();
        for named in luns {
            let is_ejected =
                named.lun.properties().removable && !self.server.has_medium(&named.target, named.number);
            // A disk that was opened writable may have been written before it became read-only.
            let was_writable = named.lun.folder.is_authoritative() && named.lun.disk.medium_id() == 0;
            if named.lun.disk.geometry().read_only && !was_writable || is_ejected {
                continue;
            }
            // Removing a LUN is the way out if its storage hangs, so that must not delay it.
            let health = self.inventory.health_of(named)?;
            let lun = named.lun.clone();
            let parents = self.parents.clone();
            let call = (health.report().state != State::Stalled).then(|| {
                Call::start(&named.lun.path, named.lun.disk.storage(), move |_| lun.deleted_files(&parents))
            });
            calls.push((named, health, call));
        }
        let mut errors = Vec::new();
        for (named, health, call) in calls {
            let as_last_seen = || Vec::from_iter(health.finding().displaced.then(|| named.changed().path));
            let deleted = call.and_then(|call| call.wait().ok()).unwrap_or_else(as_last_seen);
            let Some(file) = deleted.first() else { continue };
            let cause = format!(
                "{} was deleted or replaced, so the data of LUN {} exists only while it is served",
                file.display(),
                named.name()
            );
            // Only a LUN's own image can be converted.
            let rescue = match named.lun.disk.medium_id() {
                0 => Remedy::rescue(&named.lun.path),
                _ => Remedy::advice("copy its data through an initiator"),
            };
            let error = ApiError::conflict(Code::OnlyCopy, cause).or(rescue);
            errors.push(named.refused(error.or(Remedy::force("discard it"))));
        }
        ApiError::refuse_all(errors)
    }
}

impl Change<'_> {
    pub(super) fn check_losses(&self) -> Result<(), ApiError> {
        if self.proposal.force || matches!(self.proposal.origin, Origin::Reload { is_decided: true, .. }) {
            return Ok(());
        }
        self.manager.refuse_only_copies(&self.closing_luns())?;
        // tgt takes a LUN from its initiators without asking, and cluster agents rely on that.
        if self.wanted.is_tgtd {
            return Ok(());
        }
        let withdrawn = self.withdrawn_luns();
        let targets: BTreeSet<_> =
            withdrawn.iter().map(|lun| &lun.target).chain(self.plan.changed_targets.keys()).collect();
        let errors = targets.into_iter().filter_map(|target| self.check_hosts(target, &withdrawn).err());
        ApiError::refuse_all(errors.collect())
    }

    /// The served LUNs that are removed or replaced.
    pub(super) fn leaving_luns(&self) -> Vec<Named> {
        let inventory = &self.manager.inventory;
        let of_targets = self.plan.removed_targets.iter().flat_map(|name| inventory.named_in(name));
        of_targets.chain(self.plan.removed_luns.iter().filter_map(|lun| inventory.at(lun).ok())).collect()
    }

    /// One LUN for each disk that loses all its LUNs.
    fn closing_luns(&self) -> Vec<Named> {
        let mut closing: BTreeMap<_, _> =
            self.leaving_luns().into_iter().map(|named| (named.lun.naa, named)).collect();
        if !closing.is_empty() {
            for (_, lun) in
                self.manager.inventory.luns().iter().filter(|(address, _)| self.plan.keeps(address))
            {
                closing.remove(&lun.naa);
            }
        }
        closing.into_values().collect()
    }

    /// The LUNs that nobody can write afterwards, whatever the access rules say.
    fn withdrawn_luns(&self) -> BTreeSet<LunAddress> {
        let inventory = &self.manager.inventory;
        let mut withdrawn: BTreeSet<_> = self.leaving_luns().iter().map(Named::address).collect();
        for (lun, _) in self.plan.updated_images().filter(|(_, image)| image.read_only) {
            if let Ok(named) = inventory.at(lun)
                && !named.lun.disk.geometry().read_only
            {
                withdrawn.extend(inventory.exports_of(&named));
            }
        }
        withdrawn
    }

    /// What the sessions of `target` have now, and would have under its new access rules.
    pub(super) fn forecast(&self, target: &IscsiName) -> Vec<AccessForecast> {
        let new =
            self.plan.changed_targets.get(target).filter(|_| self.proposal.sessions != SessionPolicy::Keep);
        let logins = new.and_then(|new| login_policy(&new.access, &new.login, &self.wanted.settings).ok());
        self.manager.server.forecast_access(target, logins)
    }

    fn check_hosts(&self, target: &IscsiName, withdrawn: &BTreeSet<LunAddress>) -> Result<(), ApiError> {
        let sessions = self.forecast(target);
        if sessions.is_empty() {
            return Ok(());
        }
        let old = self.old.access(Some(target)).unwrap_or_default();
        let new = self.plan.changed_targets.get(target).map_or(&old, |changed| &changed.access);
        // A session that the rules in force exclude was cut off by an earlier change.
        if *new == old && !withdrawn.iter().any(|lun| lun.target == *target) {
            return Ok(());
        }
        refuse_eviction(target, &sessions, &old, new)?;

        let luns = self.manager.inventory.luns_of(target);
        let mut hosts = BTreeSet::new();
        let mut written = BTreeSet::new();
        for session in &sessions {
            let is_named = is_named(session, &old, new);
            let then = if is_named { Some(&session.now) } else { session.then.as_ref() };
            let address = |number| LunAddress { target: target.clone(), number };
            let stays = |number: u16| {
                then.is_some_and(|then| then.get(&number) == Some(&true))
                    && !withdrawn.contains(&address(number))
            };
            for (&number, _) in
                session.now.iter().filter(|(number, is_writable)| **is_writable && !stays(**number))
            {
                let Some(lun) = luns.get(&number) else { continue };
                let has_other_number =
                    luns.iter().any(|(other, unit)| Arc::ptr_eq(unit, lun) && stays(*other));
                if !has_other_number
                    && self.manager.server.writers_of(target, number).contains(&session.initiator)
                {
                    hosts.insert(shown(session));
                    written.insert(number);
                }
            }
        }
        let Some(number) = written.first() else { return Ok(()) };
        let others =
            if written.len() > 1 { format!(" and {} more", written.len() - 1) } else { String::new() };
        let cause = format!(
            "this change would cut off a writing host: LUN {target}/{number}{others} was written by {}, still logged in",
            list(&hosts)
        );
        Err(ApiError::conflict(Code::HostsCutOff, cause)
            .advise("end its claim there")
            .advise("unmount it and log out")
            .or(Remedy::force("cut it off")))
    }
}

/// Fails if the first entry of a target would close it to hosts that are logged in. Nobody has asked for that, so it
/// does not matter whether they write.
fn refuse_eviction(
    target: &IscsiName,
    sessions: &[AccessForecast],
    old: &AccessRules,
    new: &AccessRules,
) -> Result<(), ApiError> {
    if old.others != Others::Unset || !old.entries.is_empty() || new.entries.is_empty() {
        return Ok(());
    }
    let evicted: Vec<_> =
        sessions.iter().filter(|session| session.then.is_none() && !is_named(session, old, new)).collect();
    if evicted.is_empty() {
        return Ok(());
    }
    let hosts = list(&evicted.iter().copied().map(shown).collect());
    let names: BTreeSet<_> = evicted.iter().map(|session| session.initiator.as_str()).collect();
    let mut command = vec!["access", "--target", target.as_str(), "allow", "--"];
    command.extend(names);
    let cause =
        format!("the first entry closes {target} to all others, and so would cut off {hosts}, now logged in");
    Err(ApiError::conflict(Code::HostsCutOff, cause)
        .or(Remedy::control("admit the hosts that are logged in first", &command))
        .or(Remedy::force("cut them off")))
}

/// Whether the change of the rules names the host of `session`: by an entry that applies to it, or by its CHAP user.
fn is_named(session: &AccessForecast, old: &AccessRules, new: &AccessRules) -> bool {
    let mut selectors = old.entries.keys().chain(new.entries.keys());
    let has_user = |rules: &AccessRules, name: &String| {
        rules
            .authentications()
            .any(|authentication| authentication.users().iter().any(|user| user.name == *name))
    };
    selectors.any(|selector| {
        selector.matches(&session.initiator, session.address)
            && old.entries.get(selector) != new.entries.get(selector)
    }) || session.users.iter().any(|user| has_user(old, user) && !has_user(new, user))
}

fn shown(session: &AccessForecast) -> String {
    session.node.clone().unwrap_or_else(|| session.initiator.to_string())
}

fn list(hosts: &BTreeSet<String>) -> String {
    let named: Vec<_> = hosts.iter().take(NAMED_MAX).map(String::as_str).collect();
    match hosts.len() - named.len() {
        0 => named.join(", "),
        more => format!("{} and {more} more", named.join(", ")),
    }
}
