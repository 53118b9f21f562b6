//! Shows and changes the access rules and login keys of a served target, and the access rules of discovery.

pub(crate) mod model;

use std::collections::{BTreeSet, HashSet};

use hyper::StatusCode;
use lunkeep_common::name::IscsiName;

use self::model::{
    AccessChanged, AccessQuery, Account, ChangeAccess, Initiator, LoginQuery, MappedLun, TargetLogin,
};
use super::change::{Origin, Proposal};
use super::locks::Scope;
use super::model::{Mode, Outcome, Preview};
use super::refusal::ApiError;
use super::requests::{iscsi_name, parsed, secret_file};
use super::state::Manager;
use crate::refusal::{Code, Remedy};
use crate::server::SessionPolicy;
use crate::settings::access::AccessLists as _;
use crate::settings::access::AccessRules;
use crate::settings::login::LoginKeys;
use crate::settings::model::ServeSpec;
use crate::settings::secret;
use crate::settings::spec::{Authentication, Credential, LunAddress};
use crate::topology::access::Ties;
use crate::topology::access::{Entry, Grant, Others, ReadOnly, Selector};
use crate::topology::config::LunMap;
use crate::topology::sources::Sources;

impl Manager {
    /// The numbers of a target's LUNs, including those that failed to open.
    fn lun_numbers(&self, name: &IscsiName) -> BTreeSet<u16> {
        self.configuration
            .running()
            .target(name)
            .map(|target| target.luns.keys().copied().collect())
            .unwrap_or_default()
    }

    /// The numbers of the LUNs that were added to a target but not saved.
    fn temporary_luns(&self, name: &IscsiName) -> Vec<u16> {
        let running = self.configuration.running();
        let saved = self.configuration.saved();
        let Some(target) = running.target(name) else { return Vec::new() };
        let saved_luns = saved.target(name).map(|target| &target.luns);
        let mut numbers = Vec::new();
        for (&number, source) in &target.luns {
            let lun = LunAddress { target: name.clone(), number };
            let path = |spec: &ServeSpec| spec.image(&lun).map(|image| image.path.clone());
            if saved_luns.and_then(|luns| luns.get(&number)) != Some(source) && path(&running) != path(&saved)
            {
                numbers.push(number);
            }
        }
        numbers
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
        mode: Mode,
    ) -> Result<Outcome<AccessChanged>, ApiError> {
        let target = self.subject(request.target.as_deref(), request.discovery)?;
        let sessions = match (request.end_sessions, request.keep_sessions) {
            (true, true) => {
                return Err(ApiError::malformed("specify at most one of `end_sessions` and `keep_sessions`"));
            }
            (true, false) => SessionPolicy::End { again: false },
            (false, true) => SessionPolicy::Keep,
            (false, false) => SessionPolicy::Update,
        };
        let lock = self.locks.begin(vec![target.clone().map_or(Scope::Configuration, Scope::Settings)])?;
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
                    && self.writes_file(mode)
                    && change_in(&self.configuration.saved()).is_some() =>
            {
                (old.clone(), Vec::new())
            }
            // The request may be retrying a revocation that this gateway has applied but others have not.
            // Check the other gateways first, since the error "there is no entry" would suggest that the
            // revocation is complete.
            Err(refusal) if !request.remove_initiators.is_empty() || !request.remove_chap.is_empty() => {
                drop(lock);
                if let Some(rollout) = &self.rollout {
                    rollout.await_latest().await?;
                }
                return Err(refusal);
            }
            changed => changed?,
        };
        let mut changed =
            AccessChanged { target: target.as_ref().map(ToString::to_string), notes, ..Default::default() };

        let unsaved = target.as_ref().map(|name| self.temporary_luns(name)).unwrap_or_default();
        let mut granted = request.set_initiators.iter().flat_map(|entry| entry.luns.iter().flatten());
        if let Some(own) = granted.find(|own| unsaved.contains(&own.lun)).filter(|_| self.writes_file(mode)) {
            changed
                .notes
                .push(format!("LUN {} is temporary, and so is its grant; `ctl save` saves both", own.lun));
        }
        // Repeat the request on the saved rules, which lack any temporary changes.
        let save = |spec: &mut ServeSpec| {
            let saved = change_in(spec).or_else(|| Some(spec.access(target.as_ref())?.updated(&old, &new)));
            let Some(mut rules) = saved else { return };
            // In the file, the number of a temporary LUN may stand for another disk.
            if let Some(own) = target.as_ref().and_then(|name| spec.target(name)) {
                rules.remove_unsaved_grants(&own.access, &unsaved, &Vec::from_iter(own.luns.keys().copied()));
            }
            spec.set_access(target.as_ref(), rules);
        };
        let serve = |spec: &mut ServeSpec| spec.set_access(target.as_ref(), new.clone());
        let proposal = Proposal {
            origin: Origin::Request(&save),
            force: request.force,
            renewed: target.as_ref(),
            sessions,
            within: request.within,
            ..Proposal::new(&serve, mode)
        };
        let shared = self.rollout.as_ref().zip(target.as_ref());
        if shared.is_some()
            && (request.within.is_some() || request.keep_sessions || mode.temporary == Some(true))
        {
            let cause = "`within`, `keep_sessions` and `temporary` cannot be set for a group of gateways";
            return Err(ApiError::conflict(Code::Unsupported, cause));
        }
        let mut change = self.prepare(lock, proposal).await?;
        if mode.dry_run {
            return Ok(Preview { notes: changed.notes, ..change.preview() }.into());
        }
        // Every gateway of a group, this one too, applies the rules once they are stored.
        if let Some((rollout, name)) = shared {
            changed
                .notes
                .extend(rollout.share_access(name, new.clone(), request.end_sessions, change).await?);
            let note = "each gateway has ended the sessions that this excludes; they are not counted";
            changed.notes.extend(request.end_sessions.then(|| note.into()));
            return Ok(Outcome::Done(changed));
        }
        let applied = change.carry_out().await?;
        Ok(Outcome::Done(AccessChanged { sessions: applied.sessions, kept: applied.kept, ..changed }))
    }

    /// Applies `request` to a copy of `old`. Returns the new access rules and any warnings.
    fn changed(
        &self,
        old: &AccessRules,
        target: Option<&IscsiName>,
        request: &ChangeAccess,
    ) -> Result<(AccessRules, Vec<String>), ApiError> {
        let (mut new, mut notes) = (old.clone(), Vec::new());
        let allow_short = self.configuration.running().allow_short_secrets;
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
        let mut ties = Ties::of(&new);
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
                return Err(widens(format!("the entry for {selector} would lose its {what}")));
            }
            if !old.entries.contains_key(&selector) {
                notes.extend(check_related(&new, &selector, &entry, request.force)?);
            }
            new.insert(&mut ties, selector, entry).map_err(ApiError::invalid)?;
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
            let cause = "without its last CHAP user, logins need no authentication";
            return Err(ApiError::conflict(Code::AccessWidened, cause).or(Remedy::force("allow that")));
        }
        for (selector, entry) in &new.entries {
            let mut users = entry.authentication.iter().flat_map(Authentication::users);
            if let Some(user) = users.find(|user| request.set_chap.iter().any(|set| set.user == user.name)) {
                notes.push(format!("the entry for {selector} keeps its own secret for {:?}", user.name));
            }
        }
        let known: HashSet<_> = old.credentials().map(|own| (&own.name, own.secret.bytes())).collect();
        let added = new.credentials().filter(|own| !known.contains(&(&own.name, own.secret.bytes())));
        notes.extend(added.filter_map(Credential::note));
        Ok((new, notes))
    }

    pub(crate) async fn show_login(&self, request: LoginQuery) -> Result<TargetLogin, ApiError> {
        let name = self.inventory.target(request.target.as_deref())?;
        let login = self.login_of(&name)?.in_force(&self.configuration.running().settings.offer);
        Ok(TargetLogin { target: Some(name.to_string()), login: login.map_err(ApiError::failed)? })
    }

    fn login_of(&self, name: &IscsiName) -> Result<LoginKeys, ApiError> {
        let login = self.configuration.running().target(name).map(|target| target.login.clone());
        login.ok_or_else(|| ApiError::absent(format!("there is no target {name}")))
    }

    /// Changes a target's login keys. Existing sessions keep the values that they negotiated.
    pub(crate) async fn change_login(
        &self,
        request: TargetLogin,
        mode: Mode,
    ) -> Result<Outcome<TargetLogin>, ApiError> {
        let name = self.inventory.target(request.target.as_deref())?;
        let lock = self.locks.begin(vec![Scope::Settings(name.clone())])?;
        let keys = self.login_of(&name)?.changed_by(&request.login).map_err(ApiError::malformed)?;
        let edit = |spec: &mut ServeSpec| {
            let Some(own) = spec.target_mut(&name) else { return };
            own.login = own.login.changed_by(&request.login).unwrap_or_else(|_| keys.clone());
        };
        let changed = self
            .change(lock, Proposal { sessions: SessionPolicy::Keep, ..Proposal::new(&edit, mode) })
            .await?;
        let shown = self.show_login(LoginQuery { target: Some(name.to_string()) }).await?;
        Ok(changed.map(|_| shown))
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
            return Err(widens(format!("the new entry lacks the {what} of the entry for {other}")));
        }
        notes.extend(is_namesake.then(|| format!("the entry for {other} stays in force too")));
    }
    Ok(notes)
}

fn widens(cause: String) -> ApiError {
    ApiError::conflict(Code::AccessWidened, cause)
        .advise("repeat those options")
        .or(Remedy::force("drop them"))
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
fn grant(entry: &Initiator, numbers: &BTreeSet<u16>) -> Result<Grant, ApiError> {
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
    grant.check_read_only(exists).map_err(ApiError::invalid)?;
    match grant.map_problems(exists).first() {
        Some((what, help)) => Err(ApiError::invalid(what).advise(help)),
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
    Authentication::chap(users, mutual).map_err(ApiError::invalid)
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
