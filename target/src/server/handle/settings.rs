//! Changes the authentication, access lists and redirection of a running target.

use std::sync::{Arc, PoisonError};

use lunkeep_common::login::target_side::Authentication;
use lunkeep_common::name::IscsiName;

use super::{ChangeError, LoggedOut, ServerHandle};
use crate::iscsi::config::{AccessList, Redirect};
use crate::iscsi::single_path::NamePattern;
use crate::iscsi::sources::Sources;
use crate::iscsi::target::Target;
use crate::lun::unit::LunView;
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
    pub(crate) fn set_discovery_sources(&self, sources: Sources) {
        *self.shared.discovery_sources.write().unwrap_or_else(PoisonError::into_inner) = sources;
    }

    /// Sets the initiators that follow their LUNs between gateways, from their next login on.
    pub(crate) fn set_single_path(&self, initiators: Vec<NamePattern>) {
        *self.shared.single_path.write().unwrap_or_else(PoisonError::into_inner) = initiators;
    }

    /// The source addresses that may log in to a target.
    pub(crate) fn sources(&self, name: &IscsiName) -> Sources {
        self.shared.topology().targets.get(name).map(|target| target.sources.clone()).unwrap_or_default()
    }

    /// Replaces a target's settings. A session is asked to log out, and is otherwise dropped, if its
    /// initiator or credentials are no longer accepted or its LUN mask has changed. Other sessions are not
    /// affected. With `again`, this also waits for sessions that an earlier call dropped.
    ///
    /// # Errors
    /// Fails if the target does not exist.
    pub async fn update_target(
        &self,
        name: &IscsiName,
        settings: TargetSettings,
        again: bool,
    ) -> Result<LoggedOut, ChangeError> {
        self.update_restricted_target(name, settings, None, again).await
    }

    /// As [`Self::update_target`]. New `sources` also end the sessions that have a connection from elsewhere.
    pub(crate) async fn update_restricted_target(
        &self,
        name: &IscsiName,
        settings: TargetSettings,
        sources: Option<Sources>,
        again: bool,
    ) -> Result<LoggedOut, ChangeError> {
        let change_lock = self.shared.changes.lock().await;
        let sessions: Vec<_> = {
            let mut topology = self.shared.topology_mut();
            let target = topology.targets.get_mut(name).ok_or_else(|| ChangeError::NoTarget(name.clone()))?;
            let before = target.clone();
            let TargetSettings { alias, authentication, access, redirect } = settings;
            let sources = sources.unwrap_or_else(|| before.sources.clone());
            *target = Arc::new(Target {
                alias,
                authentication,
                access,
                sources,
                redirect,
                ..Target::clone(&before)
            });
            let now = target.clone();
            let sessions = self.sessions_of(name).into_iter();
            sessions
                .filter(|session| {
                    let initiator = &session.initiator.name;
                    again && session.cancel.is_cancelled()
                        || !now.admits(initiator)
                        || !session.is_from(&now.sources)
                        || !session.satisfies(&now.authentication)
                        || !same(&before.view(initiator), &now.view(initiator))
                })
                .collect()
        };
        drop(change_lock);
        tracing::info!(target = %name, sessions = sessions.len(), "target changed");
        self.shared.events.tell(EventKind::Configuration, name, "", "target changed");
        Ok(self.end_sessions(sessions, None).await)
    }
}

fn same(one: &LunView, other: &LunView) -> bool {
    one.len() == other.len() && one.iter().zip(other).all(|((n, a), (m, b))| n == m && Arc::ptr_eq(a, b))
}
