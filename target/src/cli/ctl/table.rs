//! `ctl status`: a table of LUNs for each target.

use super::show;
use crate::lun::health::State;
use crate::manager::health::{Lun, LunHealth, Status, Target};
use lunkeep_common::config::size;
use lunkeep_common::text::shell;

const HEADINGS: [&str; 10] =
    ["LUN", "HEALTH", "SIZE", "FORMAT", "OPTIONS", "I/O", "RESERVATION", "SERIAL", "NAA", "IMAGE"];

pub(super) fn status(status: &Status) -> String {
    let draining = if status.draining { ", draining (logins are refused)" } else { "" };
    let mut lines =
        vec![format!("Process {}, listening on {}{draining}", status.pid, status.portals.join(" "))];
    lines.extend(status.memory.as_ref().map(|memory| {
        format!(
            "Memory for data in flight: {} of {}",
            size::display(memory.used),
            size::display(memory.budget)
        )
    }));
    for space in &status.file_systems {
        lines.push(format!(
            "File system {}: {} of {} free; its thin disks may take {} more",
            space.path.display(),
            size::display(space.free),
            size::display(space.size),
            size::display(space.may_grow)
        ));
    }
    lines.extend(status.warnings.iter().map(|warning| format!("Warning: {warning}")));
    for target in &status.targets {
        lines.extend([String::new(), heading(target)]);
        if !target.luns.is_empty() {
            lines.push(aligned(HEADINGS, target.luns.iter().map(row)));
        }
        for lun in &target.luns {
            lines.extend(notes(lun));
            lines.extend(next_steps(status, target, lun));
        }
        let failed = target.failed_luns.iter();
        lines.extend(failed.map(|lun| format!("LUN {}: failed, not served: {}", lun.number, lun.reason)));
    }
    if !status.temporary.is_empty() {
        lines.extend([
            String::new(),
            "Temporary changes, lost when the server stops (see `ctl save`):".into(),
        ]);
        lines.extend(status.temporary.iter().map(|change| format!("  {change}")));
    }
    lines.join("\n")
}

fn heading(target: &Target) -> String {
    let alias = target.alias.as_ref().map(|alias| format!(" ({alias})")).unwrap_or_default();
    let plural = if target.sessions == 1 { "" } else { "s" };
    let mut line = format!("Target {}{alias}, {} session{plural}", target.name, target.sessions);
    line.extend(target.portal_groups.as_ref().map(|groups| format!(", portal groups {groups:?}")));
    line.extend(target.allow_from.as_ref().map(|all| format!(", logins from {}", all.join(" "))));
    line.extend(target.redirect.as_ref().map(|redirect| format!(", {}", show::redirect(redirect))));
    line
}

fn state(health: &LunHealth) -> &str {
    label(&health.state)
}

/// The display label of the health state `name`.
pub(super) fn label(name: &str) -> &str {
    State::ALL.into_iter().find(|state| state.name() == name).map_or(name, |state| state.label())
}

fn row(Lun { lun, device_type, health, io, .. }: &Lun) -> [String; HEADINGS.len()] {
    let options = [
        (!lun.medium).then(|| "ejected".to_owned()),
        device_type.as_ref().map(|name| format!("type={name}")),
        lun.read_only.then(|| "ro".into()),
        lun.thin.then(|| "thin".into()),
        lun.removable.then(|| "removable".into()),
        lun.write_through.then(|| "write_through".into()),
        (lun.block_size != 512 && device_type.is_none()).then(|| format!("block={}", lun.block_size)),
        (lun.chain > 1).then(|| format!("parents={}", lun.chain - 1)),
    ];
    let io = io.as_ref().map(|io| {
        [
            Some(io.engine.clone()),
            Some(format!("cache={}", io.cache)),
            io.iops.map(|iops| format!("iops={iops}")),
            io.bandwidth.map(|bytes| format!("bandwidth={}", size::display(bytes).replace(' ', ""))),
        ]
    });
    let reservation = [
        lun.reserved.then(|| "held".to_owned()),
        (lun.registrations > 0).then(|| format!("keys={}", lun.registrations)),
    ];
    let list = |items: &[Option<String>]| match items.iter().flatten().cloned().collect::<Vec<_>>() {
        items if items.is_empty() => "-".to_owned(),
        items => items.join(","),
    };
    [
        lun.number.to_string(),
        health.as_ref().map_or("-", state).to_owned(),
        size::display(lun.size),
        lun.format.clone(),
        list(&options),
        list(&io.unwrap_or_default()),
        list(&reservation),
        lun.serial.clone(),
        lun.naa.clone(),
        lun.path.display().to_string(),
    ]
}

/// The lines below the table, for details that are too long for a column.
fn notes(Lun { lun, health, gateway, reservations_lost, lost_writes, summary, .. }: &Lun) -> Vec<String> {
    let problem = health.as_ref().and_then(|health| {
        let refused = match (health.reads_refused, health.writes_refused && !lun.read_only) {
            (true, _) => "; all I/O is refused",
            (false, true) => "; writes are refused",
            (false, false) => "",
        };
        let what = match &health.since {
            None => "warning".to_owned(),
            Some(since) => format!("{} since {since}", state(health)),
        };
        Some(format!("{what}: {}{refused}", health.reason.as_ref()?))
    });
    let notes = [
        problem,
        reservations_lost
            .then(|| "its reservations are lost; all I/O is refused until `pr replace-lost`".into()),
        (!lost_writes.is_empty()).then(|| {
            format!(
                "reverted or unflushed writes of {} may be lost; its I/O fails until that host has unmounted the disk, \
                 logged out of all paths and logged in again, or until `ctl lun clear-loss`",
                lost_writes.join(", ")
            )
        }),
        gateway.as_ref().map(|gateway| match &gateway.owner {
            Some(owner) => format!("owned by gateway {owner}, {} here", gateway.access),
            None => format!("no owner is known, {} here", gateway.access),
        }),
summary.clone(),
        gateway
            .as_ref()
            .filter(|gateway| gateway.reservations_pending)
            .map(|_| "a reservation change is not yet enforced by all gateways".into()),
        lun.claim.as_ref().filter(|_| summary.is_none()).map(show::claim),
        lun.erasing.map(|part| format!("being erased, {:.0}% done", part * 100.0)),
    ];
    notes.into_iter().flatten().map(|note| format!("LUN {}: {note}", lun.number)).collect()
}

/// What the server advises for the problems of a LUN.
fn next_steps(status: &Status, target: &Target, lun: &Lun) -> Vec<String> {
    let address = format!("{}/{}", target.name, lun.number);
    let mut lines = Vec::new();
    for problem in status.problems.iter().filter(|problem| problem.lun.as_ref() == Some(&address)) {
        lines.extend(problem.advice.as_ref().map(|advice| format!("  {advice}")));
    }
    if lun.reservations_lost || lun.timeline.last().is_some_and(|now| now.gone) {
        lines.push(format!("  to clear it: ctl reservations {} --clear", shell(&address)));
    }
    lines
}

pub(super) fn aligned<const N: usize>(
    headings: [&str; N],
    rows: impl Iterator<Item = [String; N]>,
) -> String {
    let rows: Vec<_> = [headings.map(String::from)].into_iter().chain(rows).collect();
    let width = |column: usize| rows.iter().map(|row| row[column].chars().count()).max().unwrap_or(0);
    let widths: [usize; N] = std::array::from_fn(width);
    let line = |row: &[String; N]| {
        let cells: Vec<_> = row.iter().zip(widths).map(|(cell, width)| format!("{cell:width$}")).collect();
        cells.join("  ").trim_end().to_owned()
    };
    rows.iter().map(line).collect::<Vec<_>>().join("\n")
}
