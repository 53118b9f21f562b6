//! The commands that would help a refused initiator, for the log and the status.

use std::sync::atomic::Ordering;
use std::time::Instant;

use lunkeep_common::login::chap::ChapError;
use lunkeep_common::login::target_side::{LoginRefusal, TargetLoginError};
use lunkeep_common::name::IscsiName;
use lunkeep_common::text::shell;

use super::session::SessionHandle;
use super::shared::Shared;
use crate::lun::unit::Unit;
use crate::topology::access::{Caller, Rules};
use crate::topology::sources::Sources;

/// Reports the first reservation conflict of a session. Lunkeep's own initiator expects conflicts, and explains them
/// to its user.
#[cold]
pub(super) fn report_conflict(session: &SessionHandle, unit: &Unit) {
    if let Some(target) = &session.target
        && !session.answers_pings.load(Ordering::Relaxed)
        && !session.has_met_conflict.swap(true, Ordering::Relaxed)
    {
        unit.keeper.reports.report_kept_out(&session.initiator, target);
    }
    explain_lost_port(session, unit);
}

/// Reports once that a session's reservation conflict is with the registration of its own earlier login.
fn explain_lost_port(session: &SessionHandle, unit: &Unit) {
    if let Some(target) = &session.target
        && !session.is_conflict_explained.load(Ordering::Relaxed)
        && unit.lock().has_lost_its_port(session.nexus)
        && let Some(left_out) = unit.failures.admit(Instant::now())
    {
        session.is_conflict_explained.store(true, Ordering::Relaxed);
        let cause =
            "reservation conflict: this initiator registered under another ISID, and must register again";
        let step = match session.view.now().is_tgtd() {
            true => "tgtadm --mode target --op update --tid TID --name OnePortPerName --value Yes".into(),
            false => format!("ctl access --target {} one-port-per-name on", shell(target.name.as_str())),
        };
        let advice = match session.initiator == session.login {
            true => format!(
                ". If its ISID changes at each login, as QEMU's does, first set one_port_per_name: {step}"
            ),
            false => String::new(),
        };
        tracing::warn!(lun = %unit.health.label(), initiator = %session.login, left_out, "{cause}{advice}");
    }
}

/// A suffix for the message about a refused login, with what would let the initiator in. It may be empty.
pub(super) fn for_refusal(
    shared: &Shared,
    error: &TargetLoginError,
    initiator: &IscsiName,
    caller: Caller,
) -> String {
    match error {
        TargetLoginError::Refused { refusal: LoginRefusal::AuthorizationFailure, target } => {
            to_admit(shared, target.as_ref(), initiator, caller)
        }
        TargetLoginError::Refused {
            refusal: LoginRefusal::NotFound | LoginRefusal::TargetRemoved, ..
        } => "; give the initiator a target name that a discovery lists, or remove this one from it".into(),
        TargetLoginError::Chap(ChapError::Denied { .. })
        | TargetLoginError::NoCommonMethod { .. }
        | TargetLoginError::AuthenticationSkipped => {
            "; give the initiator the CHAP user and secret that the access rules have for it".into()
        }
        _ => String::new(),
    }
}

/// How to admit an initiator to `target`, or to discovery. It is empty if the server has no control command.
pub(super) fn to_admit(
    shared: &Shared,
    target: Option<&IscsiName>,
    initiator: &IscsiName,
    caller: Caller,
) -> String {
    let Some(ctl) = shared.control_command.get() else { return String::new() };
    let peer = caller.address.to_canonical();
    let from = |sources: &Sources| format!("from {} {peer}", sources.to_strings().join(" "));
    let Some(target) = target else {
        let sources = shared.discovery_sources.read();
        return format!("; to admit it: {ctl} access --discovery {}", from(&sources));
    };
    let Some(rules) = shared.topology().targets.get(target).map(|own| own.logins.access.clone()) else {
        return String::new();
    };
    if !rules.has_rule() && peer.is_loopback() {
        let target = shell(target.as_str());
        return format!(
            "; it belongs to another user than the server's. To admit all users of this host, serve with \
             --allow-from {peer}, or run: {ctl} access --target {target} from {peer}"
        );
    }
    let mut steps = Vec::from_iter((!rules.sources.admits(peer)).then(|| from(&rules.sources)));
    let rules = Rules { sources: Sources::default(), others: rules.others_in_force(), ..rules };
    if rules.admit(initiator, caller).is_none() {
        // The peer chose the name, so it must be neither shell syntax nor an option.
        let name = shell(initiator.as_str());
        let name = if initiator.as_str().starts_with('-') { format!("-- {name}") } else { name };
        // A name that is tied to other addresses stays tied to addresses.
        let is_listed = rules.entries.keys().any(|selector| selector.name.as_ref() == Some(initiator));
        let from = if is_listed { format!(" --from {peer}") } else { String::new() };
        let has_chap = rules.entries.values().any(|entry| entry.authentication.is_some());
        let chap = if has_chap { " --chap-user USER --chap-secret-file FILE" } else { "" };
        steps.push(format!("allow{from}{chap} {name}"));
    }
    let command = |step: &String| format!("{ctl} access --target {} {step}", shell(target.as_str()));
    let commands: Vec<_> = steps.iter().map(command).collect();
    if commands.is_empty() { String::new() } else { format!("; to admit it: {}", commands.join(" && ")) }
}
