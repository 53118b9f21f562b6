//! Shows and changes the access rules and login keys of a served target, and the access rules of discovery.

pub(crate) mod model;
mod restriction;

use hyper::StatusCode;
use lunkeep_common::name::IscsiName;

use self::model::{
    AccessChanged, AccessQuery, Account, ChangeAccess, Initiator, LoginQuery, MappedLun, TargetLogin,
};
use super::changes::{BeginChangeError, Scope};
use super::connections::all_ended;
use super::gateway::rbd::check_group_logins;
use super::refusal::ApiError;
use super::requests::{iscsi_name, parsed, secret_file};
use super::save::Saving;
use super::state::Manager;
use crate::server::{Excluded, SessionPolicy};
use crate::settings::access::AccessLists as _;
use crate::settings::access::AccessRules;
use crate::settings::model::{ServeSpec, TargetSpec};
use crate::settings::plan::Plan;
use crate::settings::secret;
use crate::settings::spec::{Authentication, Credential, LunAddress};
use crate::topology::access::{Entry, Grant, Others, ReadOnly, Selector};
use crate::topology::config::LunMap;
use crate::topology::sources::Sources;
use crate::volume::open::server_config::login_policy;

impl Manager {
    /// Puts the settings of `spec` in force, apart from its LUNs and portal groups.
    pub(super) async fn set_target(
        &self,
        name: &IscsiName,
        spec: TargetSpec,
        sessions: SessionPolicy,
    ) -> Result<Excluded, ApiError> {
        let TargetSpec { alias, access, login, redirect, .. } = spec;
        let policy = login_policy(&access, &login, &self.configuration.active().settings)
            .map_err(ApiError::malformed)?;
        if self.history.extends_view(name, &access) {
            self.history.record_export(name, &access, self.inventory.luns_of(name)).await?;
        }
        self.numbers.remember();
        let excluded =
            self.server.set_target(name, (alias.clone(), redirect.clone()), policy, sessions).await?;
        if let Some(own) = self.inventory.targets().get_mut(name) {
            (own.alias, own.access, own.login, own.redirect) = (alias, access.clone(), login, redirect);
        }
        super::portals::listen_for(&self.server, &self.configuration.active(), &access).await;
        if sessions == SessionPolicy::Update {
            // Initiators that are logged in may have gained disks.
            self.server.known_disks_savers().save_one().await;
        }
        Ok(excluded)
    }

    /// Waits for other changes to a target's settings, and then changes them without being refused.
    pub(super) async fn follow_up(
        &self,
        name: &IscsiName,
        sessions: SessionPolicy,
        change: impl FnOnce(&mut TargetSpec),
    ) -> Result<Excluded, ApiError> {
        let _under_way = loop {
            match self.changes.begin(vec![Scope::Settings(name.clone())]) {
                Err(BeginChangeError::UnderWay(other)) => self.changes.over(&other).await,
                begun => break begun?,
            }
        };
        let mut spec = self.inventory.target_spec(name)?;
        change(&mut spec);
        self.set_target(name, spec, sessions).await
    }

    /// The numbers of a target's LUNs, including those that failed to open.
    fn lun_numbers(&self, target: &IscsiName) -> Vec<u16> {
        let failed = self.inventory.failed_luns().into_keys().filter(|lun| lun.target == *target);
        failed.map(|lun| lun.number).chain(self.inventory.luns_of(target).into_keys()).collect()
    }

    /// The numbers of the LUNs that were added to a target but not saved.
    fn temporary_luns(&self, target: &IscsiName) -> Vec<u16> {
        let mut luns = self.inventory.named_where(|lun| lun.target == *target);
        luns.retain(|own| self.configuration.additions().lun(&own.address(), &own.lun).is_some());
        luns.iter().map(|own| own.number).collect()
    }

    /// Removes the grants of a LUN that is no longer served.
    pub(super) async fn remove_grants(&self, lun: &LunAddress) -> Result<(), ApiError> {
        let remove = |access: &mut AccessRules| access.remove_lun(lun.number, &self.lun_numbers(&lun.target));
        let Ok(old) = self.inventory.access(Some(&lun.target)) else { return Ok(()) };
        let mut new = old.clone();
        remove(&mut new);
        if new != old {
            self.follow_up(&lun.target, SessionPolicy::Keep, |spec| remove(&mut spec.access)).await?;
        }
        Ok(())
    }

    fn subject(&self, target: Option<&str>, discovery: bool) -> Result<Option<IscsiName>, ApiError> {
        match (target, discovery) {
            (Some(_), true) => Err(ApiError::malformed("specify at most one of `target` and `discovery`")),
            (None, true) => Ok(None),
            (target, false) => self.inventory.target(target).map(Some),
        }
    }

    pub(crate) async fn show_access(&self, request: AccessQuery) -> Result<model::AccessRules, ApiError> {
        let target = self.subject(request.target.as_deref(), request.discovery)?;
        let rules = self.inventory.access(target.as_ref())?;
        let (chap, mutual_chap) = accounts(&rules.authentication);
        Ok(model::AccessRules {
            target: target.map(|name| name.to_string()),
            allow_from: rules.sources.to_strings(),
            initiators: rules.entries.iter().map(|(selector, entry)| shown(selector, entry)).collect(),
            others: if request.discovery { Others::Allow } else { rules.others_in_force() }.name().into(),
            one_port_per_name: rules.one_port_per_name,
            chap,
            mutual_chap,
        })
    }

    pub(crate) async fn change_access(
        &self,
        request: ChangeAccess,
        saving: &Saving,
    ) -> Result<AccessChanged, ApiError> {
        let target = self.subject(request.target.as_deref(), request.discovery)?;
        let sessions = match (request.end_sessions, request.keep_sessions) {
            (true, true) => {
                return Err(ApiError::malformed("specify at most one of `end_sessions` and `keep_sessions`"));
            }
            (true, false) => SessionPolicy::End { again: false },
            (false, true) => SessionPolicy::Keep,
            (false, false) => SessionPolicy::Update,
        };
        let under_way =
            self.changes.begin(vec![target.clone().map_or(Scope::Configuration, Scope::Settings)])?;
        let old = self.inventory.access(target.as_ref())?;
        let change_in = |spec: &ServeSpec| {
            Some(self.changed(&spec.access(target.as_ref())?, target.as_ref(), &request).ok()?.0)
        };
        let (new, notes) = match self.changed(&old, target.as_ref(), &request) {
            // The request repeats a removal that is in force but was not saved.
            Err(refusal)
                if refusal.status == StatusCode::NOT_FOUND
                    && request.set_initiators.is_empty()
                    && request.set_chap.is_empty()
                    && request.mutual_chap.is_none()
                    && request.others.is_none()
                    && request.allow_from.is_none()
                    && request.one_port_per_name.is_none()
                    && self.writes_file(saving)
                    && change_in(&self.configuration.current()).is_some() =>
            {
                (old.clone(), Vec::new())
            }
            // The request may be retrying a revocation that this gateway has applied but others have not.
            // Check the other gateways first, since the error "there is no entry" would suggest that the
            // revocation is complete.
            Err(refusal) if !request.remove_initiators.is_empty() || !request.remove_chap.is_empty() => {
                drop(under_way);
                if let Some(rollout) = &self.rollout {
                    rollout.await_latest().await?;
                }
                return Err(refusal);
            }
            changed => changed?,
        };
        // Take the `users` lock only if the request adds CHAP secrets. Other operations hold that lock across
        // disk I/O, and a request that revokes access must not wait for them.
        let adds_secrets = !request.set_chap.is_empty()
            || request.mutual_chap.is_some()
            || request.set_initiators.iter().any(|entry| !entry.chap.is_empty());
        let users = if adds_secrets { Some(self.users.lock().await) } else { None };
        self.inventory.check_own_secrets([(target.as_ref(), &new)], &[])?;
        let mut changed =
            AccessChanged { target: target.as_ref().map(ToString::to_string), notes, ..Default::default() };
        let (is_restriction, wanted) = (restriction::is_within(&new, &old), new.clone());
        let unsaved = target.as_ref().map(|name| self.temporary_luns(name)).unwrap_or_default();
        let mut granted = request.set_initiators.iter().flat_map(|entry| entry.luns.iter().flatten());
        if let Some(own) = granted.find(|own| unsaved.contains(&own.lun)).filter(|_| self.writes_file(saving))
        {
            changed
                .notes
                .push(format!("LUN {} is temporary, and so is its grant; `ctl save` saves both", own.lun));
        }
        // Repeat the request on the saved rules, which lack any temporary changes.
        let edit = |spec: &mut ServeSpec| {
            let saved =
                change_in(spec).or_else(|| Some(spec.access(target.as_ref())?.updated(&old, &wanted)));
            let Some(mut rules) = saved else { return };
            // In the file, the number of a temporary LUN may stand for another disk.
            if let Some(own) = target.as_ref().and_then(|name| spec.target(name)) {
                rules.remove_unsaved_grants(&own.access, &unsaved, &Vec::from_iter(own.luns.keys().copied()));
            }
            spec.set_access(target.as_ref(), rules);
        };
        let Some(name) = target.clone() else {
            self.saved(saving, is_restriction, &edit, async {
                self.inventory.set_discovery(new);
                Ok(())
            })
            .await?;
            return Ok(changed);
        };
        check_group_logins(&self.inventory, &self.configuration, &Plan::default(), &name, &new)?;
        if !request.force {
            self.numbers.check_access(&name, &new).await?;
        }
        if let Some(rollout) = &self.rollout {
            if request.within.is_some() || request.keep_sessions || saving.temporary == Some(true) {
                return Err(ApiError::conflict(
                    "`within`, `keep_sessions` and `temporary` cannot be set for a group of gateways",
                ));
            }
            changed
                .notes
                .extend(rollout.share_access(&name, new, request.end_sessions, (under_way, users)).await?);
            let note = "each gateway has ended the sessions that this excludes; they are not counted";
            changed.notes.extend(request.end_sessions.then(|| note.into()));
            return Ok(changed);
        }
        let spec = TargetSpec { access: new, ..self.inventory.target_spec(&name)? };
        let mut excluded = None;
        let apply = async { self.set_target(&name, spec, sessions).await.map(|all| excluded = Some(all)) };
        let saved = self.saved(saving, is_restriction, &edit, apply).await;
        // A write that hangs must not block the next change, which may be another revocation.
        drop((users, under_way));
        let Some(excluded) = excluded else { return saved.map(|()| changed) };
        if request.keep_sessions {
            changed.kept = excluded.count();
            return saved.map(|()| changed);
        }
        let ended = all_ended(self.server.end_excluded(excluded, request.within).await);
        changed.sessions = saved.and(ended)?;
        Ok(changed)
    }

    /// Applies `request` to a copy of `old`. Returns the new access rules and any warnings.
    fn changed(
        &self,
        old: &AccessRules,
        target: Option<&IscsiName>,
        request: &ChangeAccess,
    ) -> Result<(AccessRules, Vec<String>), ApiError> {
        let (mut new, mut notes) = (old.clone(), Vec::new());
        let allow_short = self.configuration.active().allow_short_secrets;
        let names_entries = !request.set_initiators.is_empty() || !request.remove_initiators.is_empty();
        if target.is_none()
            && (names_entries || request.others.is_some() || request.one_port_per_name.is_some())
        {
            return Err(ApiError::malformed(
                "discovery has no list of initiators: each finds the targets that it may log in to",
            ));
        }
        new.others = request.others.as_deref().map_or(Ok(old.others), parsed)?;
        new.one_port_per_name = request.one_port_per_name.unwrap_or(old.one_port_per_name);
        if new.one_port_per_name != old.one_port_per_name {
            notes.push(
                "each initiator now has a new port, so those with a registration must register again".into(),
            );
        }
        if let Some(networks) = &request.allow_from {
            new.sources = Sources(networks.iter().map(|text| parsed(text)).collect::<Result<_, _>>()?);
        }
        for entry in &request.remove_initiators {
            let selector = selector(entry.name.as_deref(), &entry.from)?;
            let is_gone = match request.force {
                true => new.entries.remove(&selector).map(|_| true),
                false => new.revoke_all(&selector),
            };
            if !is_gone.ok_or_else(|| ApiError::absent(format!("there is no entry for {selector}")))? {
                notes.push(format!(
                    "the entry for {selector} stays, without a LUN, since another rule would admit it; --force deletes it"
                ));
            }
        }
        let numbers = target.map(|name| self.lun_numbers(name)).unwrap_or_default();
        for entry in &request.set_initiators {
            let selector = selector(entry.name.as_deref(), &entry.from)?;
            let users =
                entry.chap.iter().map(|user| credential(user, allow_short)).collect::<Result<_, _>>()?;
            let mutual = entry.mutual_chap.as_ref().map(|own| credential(own, allow_short)).transpose()?;
            let authentication = Some(Authentication::chap(users, mutual).map_err(ApiError::malformed)?);
            let authentication = authentication.filter(|own| *own != Authentication::None);
            notes.extend(selector.note());
            let entry = Entry { grant: grant(entry, &numbers)?, authentication };
            let dropped = new.entries.remove(&selector).and_then(|old| dropped_restriction(&old, &entry));
            if let Some(what) = dropped.filter(|_| !request.force) {
                return Err(ApiError::conflict(format!(
                    "the entry for {selector} would lose its {what}; repeat those options, or use --force"
                )));
            }
            if !old.entries.contains_key(&selector) {
                notes.extend(check_related(&new, &selector, &entry, request.force)?);
            }
            new.insert(selector, entry).map_err(ApiError::conflict)?;
        }
        if !request.set_initiators.is_empty() && new.others != Others::Deny {
            notes.push(format!(
                "initiators without an entry may log in, since `others` is {:?}",
                new.others.name()
            ));
        } else if request.others.is_none() && new.others == Others::Deny && old.others != Others::Deny {
            notes
                .push("initiators without an entry are now denied; `access others allow` admits them".into());
        }
        new.authentication = changed_accounts(&old.authentication, request, allow_short)?;
        if target.is_some() && old.has_rule() && !new.has_rule() {
            new.others = Others::Deny;
            notes.push(
                "that was the last rule, so nobody may log in; `access others allow` admits anyone".into(),
            );
        } else if new.authentication.users().is_empty()
            && !old.authentication.users().is_empty()
            && !request.force
        {
            return Err(ApiError::conflict(
                "without its last CHAP user, logins need no authentication; use --force for that",
            ));
        }
        for (selector, entry) in &new.entries {
            let mut users = entry.authentication.iter().flat_map(Authentication::users);
            if let Some(user) = users.find(|user| request.set_chap.iter().any(|set| set.user == user.name)) {
                notes.push(format!("the entry for {selector} keeps its own secret for {:?}", user.name));
            }
        }
        let added =
            new.credentials().filter(|credential| old.credentials().all(|other| other != *credential));
        notes.extend(added.filter_map(Credential::note));
        Ok((new, notes))
    }

    pub(crate) async fn show_login(&self, request: LoginQuery) -> Result<TargetLogin, ApiError> {
        let name = self.inventory.target(request.target.as_deref())?;
        let login =
            self.inventory.target_spec(&name)?.login.in_force(&self.configuration.active().settings.offer);
        Ok(TargetLogin { target: Some(name.to_string()), login: login.map_err(ApiError::failed)? })
    }

    /// Changes a target's login keys. Existing sessions keep the values that they negotiated.
    pub(crate) async fn change_login(
        &self,
        request: TargetLogin,
        saving: &Saving,
    ) -> Result<TargetLogin, ApiError> {
        let name = self.inventory.target(request.target.as_deref())?;
        let _under_way = self.changes.begin(vec![Scope::Settings(name.clone())])?;
        let mut spec = self.inventory.target_spec(&name)?;
        spec.login = spec.login.changed_by(&request.login).map_err(ApiError::malformed)?;
        let keys = spec.login.clone();
        let edit = |spec: &mut ServeSpec| {
            let Some(own) = spec.target_mut(&name) else { return };
            own.login = own.login.changed_by(&request.login).unwrap_or_else(|_| keys.clone());
        };
        self.saved(saving, false, &edit, self.set_target(&name, spec, SessionPolicy::Keep)).await?;
        self.show_login(LoginQuery { target: Some(name.to_string()) }).await
    }
}

/// Refuses a new `entry` that would bypass what restricts the same initiator in other entries. Returns notes
/// on those with its name.
fn check_related(
    rules: &AccessRules,
    selector: &Selector,
    entry: &Entry<Authentication>,
    force: bool,
) -> Result<Vec<String>, ApiError> {
    let mut notes = Vec::new();
    for (other, theirs) in rules.related(selector) {
        let is_namesake = other.name.is_some();
        // A named host may well get more LUNs than its network.
        let dropped = dropped_restriction(theirs, entry)
            .filter(|_| is_namesake || theirs.authentication.is_some() && entry.authentication.is_none());
        let is_untied = is_namesake && selector.from.is_empty();
        if let Some(what) = dropped.or(is_untied.then_some("addresses")).filter(|_| !force) {
            return Err(ApiError::conflict(format!(
                "the new entry lacks the {what} of the entry for {other}; repeat those options, or use --force"
            )));
        }
        notes.extend(is_namesake.then(|| format!("the entry for {other} stays in force too")));
    }
    Ok(notes)
}

/// Names the first kind of restriction that the entry `old` has and its replacement `new` lacks.
fn dropped_restriction(old: &Entry<Authentication>, new: &Entry<Authentication>) -> Option<&'static str> {
    let restrictions = |Entry { grant, authentication }: &Entry<Authentication>| {
        let is_protected = !matches!(&grant.read_only, ReadOnly::Luns(numbers) if numbers.is_empty());
        [authentication.is_some(), grant.luns.is_some(), is_protected]
    };
    let mut before = restrictions(old);
    // An entry without a LUN is a revocation, which any grant may replace.
    before[1] &= old.grant.luns != Some(LunMap::new());
    let dropped = before.into_iter().zip(restrictions(new)).position(|(old, new)| old && !new)?;
    ["CHAP users", "LUN mask", "write protection"].get(dropped).copied()
}

fn selector(name: Option<&str>, from: &[String]) -> Result<Selector, ApiError> {
    if name.is_none() && from.is_empty() {
        return Err(ApiError::malformed(
            "an entry needs `name` or `from`; `others` applies to everyone else",
        ));
    }
    let from = from.iter().map(|text| parsed(text)).collect::<Result<_, _>>()?;
    Ok(Selector { name: name.map(iscsi_name).transpose()?, from })
}

/// Builds the `Grant` for an access entry, and validates it against the target's LUN `numbers`.
fn grant(entry: &Initiator, numbers: &[u16]) -> Result<Grant, ApiError> {
    let luns: Option<LunMap> =
        entry.luns.as_ref().map(|all| all.iter().map(|own| (own.number, own.lun)).collect());
    if luns.as_ref().map(LunMap::len) != entry.luns.as_ref().map(Vec::len) {
        return Err(ApiError::malformed("a number appears twice in `luns`"));
    }
    let read_only = match entry.read_only {
        true => ReadOnly::All,
        false => ReadOnly::Luns(entry.read_only_luns.iter().copied().collect()),
    };
    let (grant, exists) = (Grant { luns, read_only }, |number| numbers.contains(&number));
    grant.check_read_only(exists).map_err(ApiError::conflict)?;
    match grant.map_problems(exists).first() {
        Some((what, help)) => Err(ApiError::conflict(format!("{what}; {help}"))),
        None => Ok(grant),
    }
}

fn credential(account: &Account, allow_short: bool) -> Result<Credential, ApiError> {
    let secret = match (&account.secret, &account.secret_file) {
        (Some(text), None) => secret::text(text, allow_short).map_err(ApiError::malformed)?,
        (None, Some(path)) => secret_file(path, allow_short)?,
        _ => return Err(ApiError::malformed("specify exactly one of `secret` and `secret_file`")),
    };
    Credential::new(&account.user, secret).map_err(ApiError::malformed)
}

fn changed_accounts(
    old: &Authentication,
    request: &ChangeAccess,
    allow_short: bool,
) -> Result<Authentication, ApiError> {
    let mut users = old.users().to_vec();
    for name in &request.remove_chap {
        let at = users.iter().position(|user| user.name == *name);
        users.remove(at.ok_or_else(|| ApiError::absent(format!("there is no CHAP user {name:?}")))?);
    }
    for account in &request.set_chap {
        let new = credential(account, allow_short)?;
        if let Some(same) = users.iter_mut().find(|user| **user == new) {
            *same = new;
        } else {
            users.retain(|user| user.name != new.name);
            users.push(new);
        }
    }
    let mutual = match &request.mutual_chap {
        Some(account) => Some(credential(account, allow_short)?),
        None => old.mutual().filter(|_| !request.remove_mutual_chap).cloned(),
    };
    Authentication::chap(users, mutual).map_err(ApiError::conflict)
}

/// The users and the mutual credential, without secrets.
fn accounts(own: &Authentication) -> (Vec<Account>, Option<Account>) {
    let account = |credential: &Credential| Account { user: credential.name.clone(), ..Account::default() };
    (own.users().iter().map(account).collect(), own.mutual().map(account))
}

fn shown(selector: &Selector, Entry { grant, authentication }: &Entry<Authentication>) -> Initiator {
    let (chap, mutual_chap) = authentication.as_ref().map(accounts).unwrap_or_default();
    let mapped = |map: &LunMap| map.iter().map(|(&number, &lun)| MappedLun { number, lun }).collect();
    Initiator {
        name: selector.name.as_ref().map(|name| name.as_given().into()),
        from: selector.from.iter().map(ToString::to_string).collect(),
        luns: grant.luns.as_ref().map(mapped),
        read_only: grant.read_only == ReadOnly::All,
        read_only_luns: match &grant.read_only {
            ReadOnly::All => Vec::new(),
            ReadOnly::Luns(numbers) => numbers.iter().copied().collect(),
        },
        chap,
        mutual_chap,
    }
}
