//! Changes the authentication, access lists and redirection of a running target.

use std::net::IpAddr;
use std::sync::{Arc, PoisonError};

use lunkeep_common::login::target_side::Authentication;
use lunkeep_common::name::IscsiName;

use super::{ChangeError, LoggedOut, ServerHandle};
use crate::iscsi::access::Grant;
use crate::iscsi::config::{AccessList, Redirect};
use crate::iscsi::session::SessionHandle;
use crate::iscsi::single_path::NamePattern;
use crate::iscsi::sources::Sources;
use crate::iscsi::target::{LoginPolicy, Target};
use crate::telemetry::events::EventKind;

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

impl ServerHandle {
    /// Sets the authentication for new discovery sessions.
    pub fn set_discovery_authentication(&self, authentication: Authentication) {
        let asked = self.shared.discovery_authentication.write();
        *asked.unwrap_or_else(PoisonError::into_inner) = authentication;
    }

    /// Sets the source addresses that may use discovery.
    #[doc(hidden)]
    pub fn set_discovery_sources(&self, sources: Sources) {
        *self.shared.discovery_sources.write().unwrap_or_else(PoisonError::into_inner) = sources;
    }

    /// Sets the name patterns of single-path initiators. Their future logins are redirected to the gateway
    /// that owns their LUNs.
    #[doc(hidden)]
    pub fn set_single_path(&self, initiators: Vec<NamePattern>) {
        *self.shared.single_path.write().unwrap_or_else(PoisonError::into_inner) = initiators;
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
        let excluded = self.set_target(name, (alias, redirect), logins, again).await?;
        Ok(self.end_excluded(excluded, None).await)
    }

    /// Replaces a target's settings, and returns the sessions that the new settings would refuse or treat
    /// differently. Those sessions keep their current LUNs, but get no new ones.
    #[doc(hidden)]
    pub async fn set_target(
        &self,
        name: &IscsiName,
        (alias, redirect): (Option<String>, Option<Redirect>),
        logins: LoginPolicy,
        again: bool,
    ) -> Result<Excluded, ChangeError> {
        let change_lock = self.shared.changes.lock().await;
        let mut sessions;
        {
            let mut topology = self.shared.topology_mut();
            let target = topology.targets.get_mut(name).ok_or_else(|| ChangeError::NoTarget(name.clone()))?;
            *target = Arc::new(Target { alias, logins, redirect, ..Target::clone(target) });
            sessions = self.sessions_of(name);
            sessions.retain(|session| !readmit(session, target) || again && session.cancel.is_cancelled());
        }
        drop(change_lock);
        tracing::info!(target = %name, sessions = sessions.len(), "target changed");
        self.shared.events.record(EventKind::Configuration, name, "", "target changed");
        Ok(Excluded(sessions))
    }

    #[doc(hidden)]
    pub async fn end_excluded(&self, excluded: Excluded, within: Option<u16>) -> LoggedOut {
        self.end_sessions(excluded.0, within).await
    }

    /// The initiator name, IP address and LUN permissions (`Grant`) of each session of a target.
    #[doc(hidden)]
    pub fn grants(&self, name: &IscsiName) -> Vec<(IscsiName, IpAddr, Grant)> {
        let sessions = self.sessions_of(name).into_iter();
        sessions.map(|own| (own.initiator.name.clone(), own.origin.peer.ip(), own.grant().clone())).collect()
    }
}

/// Sessions that a target's new settings would refuse, or admit with different access.
#[doc(hidden)]
pub struct Excluded(Vec<Arc<SessionHandle>>);

impl Excluded {
    pub const fn count(&self) -> usize {
        self.0.len()
    }
}

/// Updates a session's LUN permissions from the target's access rules. Returns whether the rules still admit
/// every connection of the session with the same permissions.
pub(super) fn readmit(session: &SessionHandle, target: &Target) -> bool {
    let mut peers = session.peers();
    if peers.is_empty() {
        peers.push(session.origin.peer.ip());
    }
    let mut own = session.grant();
    let admit = |peer| {
        let (grant, authentication) = target.logins.access.admit(&session.initiator.name, peer)?;
        (session.satisfies(authentication) && target.grants_agree(&own, grant)).then_some(grant)
    };
    let grants: Option<Vec<_>> = peers.into_iter().map(admit).collect();
    *own = match grants.as_deref() {
        Some([first, rest @ ..]) if rest.iter().all(|grant| grant == first) => Grant::clone(first),
        _ => own.limited_to(&target.units),
    };
    grants.is_some()
}
