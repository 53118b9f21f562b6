//! Changes the authentication, access lists and redirection of a running target.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use lunkeep_common::login::target_side::Authentication;
use lunkeep_common::name::IscsiName;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use super::{ChangeError, LoggedOut, Remaining, ServerHandle, answer_all, leave, resume_all};
use crate::device::Protection;
use crate::iscsi::session::SessionHandle;
use crate::iscsi::single_path::NamePattern;
use crate::lun::unit::{InterruptedCommands, Unit};
use crate::tasks;
use crate::telemetry::events::EventKind;
use crate::topology::Topology;
use crate::topology::access::{Caller, Grant};
use crate::topology::config::{AccessList, Redirect};
use crate::topology::sources::Sources;
use crate::topology::target::{LoginPolicy, Target};
use crate::topology::view::protections;

/// The settings of a target that can change at run time, apart from its LUNs.
#[derive(Clone, Debug)]
pub struct TargetSettings {
    /// TargetAlias.
    pub alias: Option<String>,
    /// The required authentication. Existing sessions must satisfy it too.
    pub authentication: Authentication,
    /// The allowed initiators and their LUN masks.
    pub access: AccessList,
    /// If set, new logins are redirected.
    pub redirect: Option<Redirect>,
}

/// What new access rules do to the sessions that are logged in.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SessionPolicy {
    /// A session gains and loses LUNs and write access in place. It is excluded if it is no longer admitted, or if
    /// its LUNs are renumbered. A new secret for its CHAP user does not affect it.
    Update,
    /// A session whose access would change is excluded. It keeps its LUNs, but gets no new ones.
    Keep,
    /// Like `Keep`, and excludes the sessions that logged in with a replaced secret. With `again`, also those
    /// that were dropped and have not ended.
    End { again: bool },
}

impl ServerHandle {
    /// Sets the authentication for new discovery sessions.
    pub fn set_discovery_authentication(&self, authentication: Authentication) {
        *self.shared.discovery_authentication.write() = authentication;
    }

    /// Sets the source addresses that may use discovery.
    #[doc(hidden)]
    pub fn set_discovery_sources(&self, sources: Sources) {
        *self.shared.discovery_sources.write() = sources;
    }

    /// Sets the name patterns of single-path initiators. Their future logins are redirected to the gateway
    /// that owns their LUNs.
    #[doc(hidden)]
    pub fn set_single_path(&self, initiators: Vec<NamePattern>) {
        *self.shared.single_path.write() = initiators;
    }

    /// Replaces a target's settings. A session is asked to log out if its initiator or credentials are no
    /// longer accepted or its LUN mask has changed, and is dropped if it does not comply. Other sessions are
    /// not affected. If `again` is set, also waits for sessions that an earlier call dropped.
    ///
    /// # Errors
    /// Fails if the target does not exist.
    pub async fn update_target(
        &self,
        name: &IscsiName,
        settings: TargetSettings,
        again: bool,
    ) -> Result<LoggedOut, ChangeError> {
        let TargetSettings { alias, authentication, access, redirect } = settings;
        let logins = LoginPolicy::new(authentication, access);
        let excluded = self.set_target(name, (alias, redirect), logins, SessionPolicy::End { again }).await?;
        self.shared.events.record(EventKind::Configuration, name, "", "target changed");
        Ok(self.end_excluded(excluded, None).await)
    }

    /// Replaces a target's settings. A restriction is complete only after [`Self::end_excluded`].
    #[doc(hidden)]
    pub async fn set_target(
        &self,
        name: &IscsiName,
        (alias, redirect): (Option<String>, Option<Redirect>),
        logins: LoginPolicy,
        policy: SessionPolicy,
    ) -> Result<Excluded, ChangeError> {
        let change_lock = self.shared.changes.lock().await;
        let (kept, sessions) = {
            let mut topology = self.shared.topology_mut();
            let target = topology.targets.get_mut(name).ok_or_else(|| ChangeError::NoTarget(name.clone()))?;
            let old = target.clone();
            *target = Arc::new(Target { alias, logins, redirect, ..Target::clone(target) });
            let target = target.clone();
            let sessions = self.sessions_of(name);
            // These belong to the LUN and not to the login, so they also apply to a session that keeps its grant.
            let (before, after) = (&old.logins.access, &target.logins.access);
            if before.read_only_luns != after.read_only_luns || before.offline_luns != after.offline_luns {
                for session in &sessions {
                    let grant = session.grant().clone();
                    for (unit, protection) in protections(&session.view.now().units, &grant, &target) {
                        self.protect(session, unit, protection);
                    }
                }
            }
            sessions.into_iter().partition::<Vec<_>, _>(|session| match policy {
                SessionPolicy::Update => {
                    self.regrant(&topology, session, &target) || readmit(session, &target)
                }
                SessionPolicy::Keep => readmit(session, &target),
                SessionPolicy::End { again } => {
                    readmit(session, &target)
                        && granted(session, &target, SessionHandle::satisfies).is_some()
                        && !(again && session.cancel.is_cancelled())
                }
            })
        };
        drop(change_lock);
        tracing::info!(target = %name, sessions = sessions.len(), "target changed");
        let draining = kept.iter().map(|session| Remaining(session.drains().clone())).collect();
        Ok(Excluded { sessions, draining })
    }

    /// Ends the excluded sessions, and waits for the writes of other sessions to what they have lost. `remaining`
    /// counts the sessions of either kind whose I/O has not ended in time.
    #[doc(hidden)]
    pub async fn end_excluded(&self, excluded: Excluded, within: Option<u16>) -> LoggedOut {
        let deadline = Instant::now() + self.shared.settings.drain_timeout;
        let mut ended = self.end_sessions(excluded.sessions, within).await;
        for writes in excluded.draining {
            ended.remaining += usize::from(timeout_at(deadline, writes.ended()).await.is_err());
        }
        ended
    }

    /// The initiator name, origin and LUN permissions of each session of a target.
    #[doc(hidden)]
    pub fn grants(&self, name: &IscsiName) -> Vec<(IscsiName, Caller, Grant)> {
        let sessions = self.sessions_of(name).into_iter();
        sessions.map(|own| (own.initiator.name.clone(), own.origin.caller(), own.grant().clone())).collect()
    }

    /// What each session of a target has now, and would have under the rules `logins`. `None` stands for the
    /// present rules.
    #[doc(hidden)]
    pub fn forecast_access(&self, name: &IscsiName, logins: Option<LoginPolicy>) -> Vec<AccessForecast> {
        let sessions = self.sessions_of(name);
        let Some(old) = self.shared.topology().targets.get(name).cloned() else { return Vec::new() };
        let new = logins.map(|mut logins| {
            // This ends the sessions, but the same initiators log in again.
            logins.access.one_port_per_name = old.logins.access.one_port_per_name;
            Target { logins, ..Target::clone(&old) }
        });
        let mut forecasts = Vec::new();
        for session in sessions {
            let Some(port) = session.target.as_ref().filter(|_| !session.has_left.load(Ordering::Relaxed))
            else {
                continue;
            };
            let now = usable_luns(&old, &session.grant());
            let then = match &new {
                Some(new) => {
                    granted(&session, new, SessionHandle::has_users_of).map(|grant| usable_luns(new, &grant))
                }
                None => Some(now.clone()),
            };
            let alias = self.shared.events.ports.alias(&session.initiator, port);
            forecasts.push(AccessForecast {
                initiator: session.initiator.name.clone(),
                node: alias.map(|alias| alias.node),
                address: session.origin.peer.ip(),
                users: session.users(),
                now,
                then,
            });
        }
        forecasts
    }

    /// Gives a session the LUNs and write access that the target's rules grant it. Returns false, and changes
    /// nothing, if that takes a new login.
    fn regrant(&self, topology: &Topology, session: &Arc<SessionHandle>, target: &Target) -> bool {
        let Some(new) = granted(session, target, SessionHandle::has_users_of) else { return false };
        let (seen, units) = (session.view.now(), new.view(&target.units));
        if !seen.can_become(&units) {
            return false;
        }
        let old = std::mem::replace(&mut *session.grant(), new.clone());
        let mut lost = Vec::new();
        let kept = protections(&units, &new, target).into_iter();
        let kept = HashMap::<_, _>::from_iter(kept.map(|(unit, protects)| (Arc::as_ptr(unit), protects)));
        for (unit, before) in protections(&seen.units, &old, target) {
            match kept.get(&Arc::as_ptr(unit)) {
                None => {
                    lost.push((unit.clone(), unit.interrupt(|device| Ok(device.withdraw(&[session.nexus])))))
                }
                Some(&protection) if protection != before => self.protect(session, unit, protection),
                Some(_) => {}
            }
        }
        update_view(topology, session, target);
        for (unit, interrupted) in lost {
            let Ok(interrupted) = interrupted else { continue };
            drain(session, leave(self.shared.clone(), unit, vec![session.clone()], interrupted));
        }
        true
    }

    fn protect(&self, session: &SessionHandle, unit: &Arc<Unit>, protection: Protection) {
        let interrupted = unit.interrupt(|device| Ok(device.set_protection(session.nexus, protection)));
        let Ok(InterruptedCommands { refused, finishing, resumed, .. }) = interrupted else { return };
        if refused.is_empty() && finishing.is_empty() && resumed.is_empty() {
            return;
        }
        let shared = self.shared.clone();
        let answer = unit.lock().refusal_under(protection);
        drain(session, async move {
            answer_all(&shared, &refused, &answer);
            resume_all(resumed);
            for left in finishing {
                // Ignore the error, which means that the logical unit was dropped along with the task.
                let _ = left.await;
            }
        });
    }
}

/// What a change of the access rules would do to one session.
#[doc(hidden)]
#[derive(Debug)]
pub struct AccessForecast {
    pub initiator: IscsiName,
    /// The node name in its InitiatorAlias.
    pub node: Option<String>,
    pub address: IpAddr,
    /// The CHAP users as which its connections have logged in.
    pub users: Vec<String>,
    /// The LUNs that it sees, by their numbers in the target, and whether it may write each.
    pub now: BTreeMap<u16, bool>,
    /// The same after the change. `None` if the session would not be admitted.
    pub then: Option<BTreeMap<u16, bool>>,
}

/// See [`AccessForecast::now`].
fn usable_luns(target: &Target, grant: &Grant) -> BTreeMap<u16, bool> {
    let numbers: BTreeMap<u16, u16> = target.units.keys().map(|number| (*number, *number)).collect();
    let mut usable = BTreeMap::new();
    for (seen, number) in grant.view(&numbers) {
        usable
            .insert(number, !grant.protects(seen) && !target.logins.access.read_only_luns.contains(&number));
    }
    usable
}

/// What is left to do after a change of a target's settings.
#[doc(hidden)]
pub struct Excluded {
    /// The sessions to end.
    sessions: Vec<Arc<SessionHandle>>,
    /// The writes to wait for, for each session that stays.
    draining: Vec<Remaining>,
}

impl Excluded {
    pub const fn count(&self) -> usize {
        self.sessions.len()
    }

    /// Only the writes to wait for.
    #[must_use]
    pub fn without_sessions(self) -> Self {
        Self { sessions: Vec::new(), ..self }
    }
}

/// Shows a session the LUNs of `target` that its grant allows.
pub(super) fn update_view(topology: &Topology, session: &SessionHandle, target: &Target) {
    let Some(port) = &session.target else { return };
    let nexus = topology.nexus(&session.initiator, port);
    let grant = session.grant().clone();
    session.view.change(session.nexus, &nexus, session.login.isid, &grant, target);
}

/// Runs `writes` in the background, so that every later change of the access rules waits for it too.
fn drain(session: &SessionHandle, writes: impl Future<Output = ()> + Send + 'static) {
    let (ended, remaining) = watch::channel(false);
    session.drains().push(remaining);
    tasks::spawn(async move {
        writes.await;
        ended.send_replace(true);
    });
}

/// What the target's rules grant a session. `None` unless they admit all its connections to the same LUNs,
/// as the same port.
fn granted(
    session: &SessionHandle,
    target: &Target,
    is_authenticated: fn(&SessionHandle, &Authentication) -> bool,
) -> Option<Grant> {
    if target.logins.access.port_of(&session.login) != session.initiator {
        return None;
    }
    let mut peers = session.callers();
    if peers.is_empty() {
        peers.push(session.origin.caller());
    }
    let admit = |peer| {
        let (grant, authentication) = target.logins.access.admit(&session.initiator.name, peer)?;
        is_authenticated(session, authentication).then_some(grant)
    };
    let grants: Vec<_> = peers.into_iter().map(admit).collect::<Option<_>>()?;
    let first = *grants.first()?;
    if grants.iter().all(|grant| *grant == first) {
        return Some(first.clone());
    }
    grants.iter().all(|grant| target.grants_agree(first, grant)).then(|| first.limited_to(&target.units))
}

/// Returns whether the target's rules admit a session to the LUNs that it has, with the same write protection.
/// If not, it gets no new LUNs.
pub(super) fn readmit(session: &SessionHandle, target: &Target) -> bool {
    let new = granted(session, target, SessionHandle::has_users_of);
    let mut own = session.grant();
    let new = new.filter(|new| target.grants_agree(&own, new));
    let is_admitted = new.is_some();
    *own = new.unwrap_or_else(|| own.limited_to(&target.units));
    is_admitted
}
