//! Formats the server's responses as text.

use crate::manager::luns::limit::LunLimits;
use crate::manager::model;
use crate::manager::reservations::ReservationsCleared;
use crate::settings::paths::is_rbd;
use crate::volume::create::child::parent_has_moved;
use lunkeep_common::config::size;

pub(super) fn redirect(redirect: &model::Redirect) -> String {
    let how = if redirect.permanent { "permanently" } else { "temporarily" };
    format!("redirected {how} to {}", redirect.to)
}

pub(super) fn redirected(target: &model::TargetRedirected) -> String {
    let what = target.redirect.as_ref().map_or_else(|| "no longer redirected".into(), redirect);
    format!("{}: {what}", target.name)
}

pub(super) fn sessions(sessions: &model::Sessions) -> String {
    if sessions.sessions.is_empty() {
        return "no sessions".into();
    }
    let lines = sessions.sessions.iter().map(|session| {
        let luns: Vec<String> = session.luns.iter().map(ToString::to_string).collect();
        let name = match (&session.group, &session.node) {
            (Some(group), Some(node)) => format!("{group} on {node}  "),
            (None, Some(node)) => format!("{node}  "),
            (_, None) => String::new(),
        };
        let relay = session.relays_for.as_ref().map(|owner| format!("relays for {owner}  ")).unwrap_or_default();
        let fenced = if session.fenced { "fenced  " } else { "" };
        format!(
            "{}  {name}{relay}{fenced}{} isid {} from {} since {}  {}  connections {}, commands {} (failed {}, in flight {}), read {}, written {}, LUNs {}",
            session.session,
            session.initiator,
            session.isid,
            session.peer,
            session.since,
            session.target.as_deref().unwrap_or("discovery"),
            session.connections,
            session.commands,
            session.failed,
            session.tasks,
            size::display(session.bytes_read),
            size::display(session.bytes_written),
            if luns.is_empty() { "none".into() } else { luns.join(" ") }
        )
    });
    lines.collect::<Vec<_>>().join("\n")
}

/// Formats a changed LUN; `became` describes the change.
pub(super) fn lun_changed(became: &'static str) -> impl FnOnce(&model::LunChanged) -> String {
    move |changed| {
        format!("{}: {became}: {}, {}", changed.lun, changed.path.display(), size::display(changed.size))
    }
}

pub(super) fn limits(limits: &LunLimits) -> String {
    let iops = limits.iops.map_or("off".into(), |iops| iops.to_string());
    let bandwidth = limits.bandwidth.map_or("off".into(), |bytes| size::display(bytes) + "/s");
    format!("{}: IOPS limit {iops}, bandwidth limit {bandwidth}", limits.lun)
}

pub(super) fn lun_removed(removed: &model::LunRemoved) -> String {
    let image = if removed.closed {
        "its image is closed"
    } else {
        "its image stays open because another LUN exports it"
    };
    format!("{}: removed; {image}", removed.lun)
}

pub(super) fn snapshot(snapshot: &model::Snapshot) -> String {
    if is_rbd(&snapshot.path) {
        return format!("{}: created the snapshot {}", snapshot.lun, snapshot.parent.display());
    }
    format!(
        "{}: served from {}, now a differencing disk\n{}: snapshot of the previous state; do not modify it{}",
        snapshot.lun,
        snapshot.path.display(),
        snapshot.parent.display(),
        parent_has_moved(&snapshot.children, &snapshot.parent)
    )
}

pub(super) fn ended(ended: &model::SessionsEnded) -> String {
    format!("sessions logged out {}, dropped {}", ended.obeyed, ended.dropped)
}

pub(super) fn reloaded(reloaded: &model::Reloaded) -> String {
    let parts = [("removed", &reloaded.removed), ("changed", &reloaded.changed), ("added", &reloaded.added)];
    let mut lines: Vec<String> = parts
        .iter()
        .flat_map(|(what, names)| names.iter().map(move |name| format!("{what}: {name}")))
        .collect();
    if lines.is_empty() {
        lines.push("no changes".into());
    } else if !reloaded.done {
        lines.push("nothing was changed yet".into());
    }
    lines.extend(reloaded.notes.iter().map(|note| format!("note: {note}")));
    lines.join("\n")
}

pub(super) fn reservations(reservations: &model::Reservations) -> String {
    if reservations.luns.is_empty() {
        return "no registrations".into();
    }
    let mut lines = Vec::new();
    for lun in &reservations.luns {
        let held = match (&lun.type_name, &lun.holder) {
            _ if lun.lost => "LOST: initiators must replace it (REPLACE LOST RESERVATION)".into(),
            (Some(kind), Some(holder)) => format!("{kind}, held by {holder}"),
            _ => "no reservation".into(),
        };
        lines.push(format!("{}  generation {}: {held}", lun.lun, lun.generation));
        lines.extend(lun.claim.as_ref().map(|own| format!("  {}", claim(own))));
        lines.extend(lun.registrations.iter().map(|own| {
            let flags = [(own.holds, ", holds"), (!own.logged_in, ", not logged in")];
            let flags: String = flags.iter().filter(|(on, _)| *on).map(|(_, text)| *text).collect();
            let node = own.node.as_ref().map(|node| format!("{node}  ")).unwrap_or_default();
            format!(
                "  {node}{} isid {} key {} at {}{flags}",
                own.initiator, own.isid, own.key, own.target_port
            )
        }));
    }
    lines.join("\n")
}

pub(super) fn reservations_cleared(cleared: &ReservationsCleared) -> String {
    let mut line = format!("{}: cleared; any admitted host can use the disk", cleared.lun);
    if !cleared.registrants.is_empty() {
        line += &format!("\nremoved the registrations of {}", cleared.registrants.join(", "));
    }
    line
}

pub(super) fn history(history: &model::History) -> String {
    if history.entries.is_empty() {
        return format!("{}: no reservation changes recorded", history.lun);
    }
    let lines = history.entries.iter().map(|entry| {
        format!(
            "{}  {} by {} isid {} key {} -> {}: {}; generation {}, registrations {}, removed {}, aborted {}, holder {}",
            entry.time,
            entry.action,
            entry.initiator,
            entry.isid,
            entry.key,
            entry.service_action_key,
            entry.outcome,
            entry.generation,
            entry.registrations,
            entry.removed,
            entry.aborted_commands,
            entry.holder.as_deref().unwrap_or("nobody")
        )
    });
    lines.collect::<Vec<_>>().join("\n")
}

/// Lists the last `limit` events. Routine ones are included only with `all`.
pub(super) fn events(events: &model::Events, all: bool, limit: Option<usize>) -> Vec<String> {
    let shown = events.events.iter().filter(|event| all || !event.routine);
    let mut lines: Vec<_> = shown.map(|own| event(own, all)).collect();
    lines.drain(..lines.len().saturating_sub(limit.unwrap_or(usize::MAX)));
    lines
}

fn event(event: &model::Event, with_detail: bool) -> String {
    let summary = event.summary.as_deref().unwrap_or_default();
    let more = if with_detail { detail(event) } else { event.subject.clone() };
    let more = if more.is_empty() { more } else { format!("  [{more}]") };
    format!("{:>6}  {}  {summary}{more}", event.number, event.time)
}

fn detail(event: &model::Event) -> String {
    let is_repeated = event.summary.as_ref().is_some_and(|summary| summary.contains(&event.text));
    let mut parts = Vec::new();
    if !is_repeated {
        parts.push(event.text.clone());
    }
    if !event.subject.is_empty() {
        parts.push(event.subject.clone());
    }
    if !event.initiator.is_empty() {
        parts.push(format!("by {}", event.initiator));
    }
    let mut line = parts.join("  ");
    if event.ownership {
        line.push_str(&format!("; holder now {}", event.holder.as_deref().unwrap_or("nobody")));
    }
    line
}

pub(super) fn faults(faults: &model::Faults) -> String {
    let mut lines: Vec<String> = faults.faults.iter().map(fault).collect();
    if lines.is_empty() {
        lines.push("no active faults".into());
    }
    if !faults.allowed {
        lines.push("fault injection is disabled: `serve` was started without --allow-faults".into());
    }
    lines.join("\n")
}

pub(super) fn fault(fault: &model::Fault) -> String {
    let mut line = format!("{}  {}", fault.fault, fault.effect);
    let scope = [
        (" for ", &fault.operation),
        (" on LUN ", &fault.lun),
        (" of ", &fault.initiator),
        (" at portal ", &fault.portal),
        (", blocks ", &fault.blocks),
    ];
    for (name, value) in scope {
        line.extend(value.iter().map(|value| format!("{name}{value}")));
    }
    line.extend(fault.session.map(|session| format!(", session {session}")));
    line.extend(fault.probability.map(|probability| format!(", probability {probability}")));
    line.extend(fault.seed.map(|seed| format!(", seed {seed}")));
    if fault.after > 0 {
        line.push_str(&format!(", after {}", fault.after));
    }
    line.extend(fault.times.map(|times| format!(", at most {times}")));
    line.extend(fault.seconds.map(|seconds| format!(", for {seconds} s")));
    line + &format!("; met by {}{}", fault.met, if fault.over { ", over" } else { "" })
}

/// A PDU of a trace.
pub(super) fn pdu(pdu: &model::TracedPdu) -> String {
    let arrow = if pdu.from_initiator { "->" } else { "<-" };
    let reservation = pdu.reservation.as_ref().map(|text| format!("  [{text}]")).unwrap_or_default();
    format!("{} {arrow} {}  {}{reservation}", pdu.time, pdu.connection, pdu.text)
}

/// Formats the number of sessions that a fault affected.
pub(super) fn hit(hit: &model::SessionsHit) -> String {
    format!("done; sessions {}", hit.sessions)
}

/// Formats which cluster node has claimed a LUN, and in which epoch.
pub(super) fn claim(claim: &model::Claim) -> String {
    let ended = if claim.in_force { "" } else { ", inactive" };
    format!("claimed by node {}, epoch {}{ended}", claim.node, claim.epoch)
}

pub(super) fn drained(drained: &model::Drained) -> String {
    let now = if drained.draining { "draining: logins are refused" } else { "logins are accepted" };
    format!("{now}; {}", ended(&drained.sessions))
}
