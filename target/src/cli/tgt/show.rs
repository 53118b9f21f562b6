//! The output of `--op show`. Callers parse it, down to the indentation.

use std::collections::BTreeMap;

use super::access::{Account, Rules};
use super::admin::{Nop, Target};
use super::api::Connection;
use crate::manager::health;
use crate::manager::model;
use crate::settings::identity::TgtIdentity;

#[derive(Default)]
struct Lines(Vec<String>);

impl Lines {
    fn add(&mut self, depth: usize, text: impl AsRef<str>) {
        self.0.push("    ".repeat(depth) + text.as_ref());
    }

    fn accounts(&mut self, depth: usize, rules: &Rules) {
        rules.incoming.iter().for_each(|account| self.add(depth, &account.user));
        rules.outgoing.iter().for_each(|account| self.add(depth, format!("{} (outgoing)", account.user)));
    }
}

pub(super) fn system(offline: bool, debug: bool, discovery: &Rules) -> Vec<String> {
    let mut lines = Lines::default();
    lines.add(0, "System:");
    lines.add(1, format!("State: {}", state(offline)));
    lines.add(1, format!("debug: {}", if debug { "on" } else { "off" }));
    for (heading, items) in [
        ("LLDs:", &["iscsi: ready"][..]),
        ("Backing stores:", &["rdwr (bsoflags sync:direct)", "aio"]),
        ("Device types:", &["disk", "cd/dvd"]),
    ] {
        lines.add(0, heading);
        items.iter().for_each(|item| lines.add(1, item));
    }
    if !discovery.incoming.is_empty() {
        lines.add(1, "Account information:");
        lines.add(0, "");
        lines.accounts(1, discovery);
    }
    lines.add(0, "iSNS:");
    for item in ["iSNS=Off", "iSNSServerIP=", "iSNSServerPort=3205", "iSNSAccessControl=Off"] {
        lines.add(1, item);
    }
    lines.0
}

pub(super) fn drivers(targets: &BTreeMap<u32, Target>) -> Vec<String> {
    let mut lines = Lines::default();
    lines.add(0, "LLDs:");
    lines.add(1, "iscsi: ready");
    targets.iter().for_each(|(tid, target)| lines.add(2, format!("Target {tid}: {}", target.name)));
    lines.0
}

pub(super) fn portals(portals: &[String]) -> Vec<String> {
    portals.iter().map(|portal| format!("Portal: {portal},1")).collect()
}

pub(super) fn accounts(accounts: &[Account]) -> Vec<String> {
    let mut lines = Lines::default();
    if !accounts.is_empty() {
        lines.add(0, "Account list:");
    }
    accounts.iter().rev().for_each(|account| lines.add(1, &account.user));
    lines.0
}

pub(super) fn connections(target: &str, connections: &[Connection]) -> Vec<String> {
    let mut lines = Lines::default();
    for connection in connections.iter().filter(|connection| connection.is_to(target)) {
        lines.add(0, format!("Session: {}", connection.session));
        lines.add(1, format!("Connection: {}", connection.id));
        lines.add(2, format!("Initiator: {}", connection.initiator));
        lines.add(2, format!("IP Address: {}", connection.peer.ip().to_canonical()));
    }
    lines.0
}

pub(super) struct ShownTarget<'a> {
    pub(super) tid: u32,
    pub(super) target: &'a Target,
    pub(super) luns: &'a [health::Lun],
    /// The connections of all targets.
    pub(super) connections: &'a [Connection],
}

impl ShownTarget<'_> {
    pub(super) fn lines(&self, nop: Nop) -> Vec<String> {
        let (target, mut lines) = (self.target, Lines::default());
        lines.add(0, format!("Target {}: {}", self.tid, target.name));
        lines.add(1, "System information:");
        lines.add(2, "Driver: iscsi");
        lines.add(2, format!("State: {}", state(target.offline.is_some())));
        if nop.interval != 0 {
            lines.add(2, format!("Nop interval: {}", nop.interval));
            lines.add(2, format!("Nop count: {}", nop.count));
        }
        lines.add(1, "I_T nexus information:");
        let mut session = None;
        for connection in self.connections.iter().filter(|connection| connection.is_to(&target.name)) {
            if session.replace(connection.session) != Some(connection.session) {
                let alias = connection.initiator_alias.as_deref().unwrap_or("none");
                lines.add(2, format!("I_T nexus: {}", connection.session));
                lines.add(3, format!("Initiator: {} alias: {alias}", connection.initiator));
            }
            lines.add(3, format!("Connection: {}", connection.id));
            lines.add(4, format!("IP Address: {}", connection.peer.ip().to_canonical()));
        }
        lines.add(1, "LUN information:");
        let luns: BTreeMap<_, _> = self.luns.iter().map(|served| (served.lun.number, &served.lun)).collect();
        if !luns.contains_key(&0) {
            self.lun(&mut lines, None);
        }
        luns.into_values().for_each(|lun| self.lun(&mut lines, Some(lun)));
        lines.add(1, "Account information:");
        lines.accounts(2, &target.rules);
        lines.add(1, "ACL information:");
        target.rules.addresses.iter().chain(&target.rules.names).for_each(|rule| lines.add(2, rule));
        lines.0
    }

    /// Appends the description of a LUN. `None` stands for tgt's controller at LUN 0, which is not served but
    /// which scripts expect in the output.
    fn lun(&self, lines: &mut Lines, lun: Option<&model::Lun>) {
        let unit = lun
            .and_then(|lun| self.target.units.get(&lun.number).filter(|unit| unit.is(lun.number, &lun.path)));
        let controller = TgtIdentity::new(self.tid, 0);
        let (id, serial, path) = match (lun, unit) {
            (_, Some(unit)) => (
                &unit.parameters.identity.scsi_id,
                &unit.parameters.identity.scsi_sn,
                unit.backing.path.clone().unwrap_or_else(|| "None".into()),
            ),
            (Some(lun), None) => (&lun.naa, &lun.serial, lun.path.display().to_string()),
            (None, None) => (&controller.scsi_id, &controller.scsi_sn, "None".into()),
        };
        let flag = |get: fn(&model::Lun) -> bool| if lun.is_some_and(get) { "Yes" } else { "No" };
        let (size, block) = lun.map_or((0, 1), |lun| (lun.size, lun.block_size));
        let (size, block) = match unit.filter(|unit| unit.backing.path.is_none()) {
            Some(empty) => (0, if empty.parameters.is_cd() { 1 } else { block }),
            None => (size, block),
        };
        let kind = unit.and_then(|unit| unit.backing.kind.as_deref()).unwrap_or("rdwr");
        let is_cd = unit.is_some_and(|unit| unit.parameters.is_cd());
        let (device, kind) = if is_cd { ("cd/dvd", "mmc") } else { ("disk", kind) };
        let flags = unit.and_then(|unit| unit.backing.flags.as_deref()).unwrap_or_default();
        let flags = Vec::from_iter(["sync", "direct"].into_iter().filter(|flag| flags.contains(flag)));
        lines.add(2, format!("LUN: {}", lun.map_or(0, |lun| lun.number)));
        for (label, value) in [
            ("Type", if lun.is_some() { device } else { "controller" }),
            ("SCSI ID", id),
            ("SCSI SN", serial),
            ("Size", &format!("{} MB, Block size: {block}", megabytes(size))),
            ("Online", if lun.is_none_or(|lun| lun.medium) { "Yes" } else { "No" }),
            ("Removable media", flag(|lun| lun.removable)),
            ("Prevent removal", "No"),
            ("Readonly", flag(|lun| lun.read_only)),
            ("SWP", "No"),
            ("Thin-provisioning", flag(|lun| lun.thin)),
            ("Backing store type", if lun.is_some() { kind } else { "null" }),
            ("Backing store path", &path),
            ("Backing store flags", &flags.join(":")),
        ] {
            lines.add(3, format!("{label}: {value}"));
        }
    }
}

const fn state(offline: bool) -> &'static str {
    if offline { "offline" } else { "ready" }
}

/// Decimal megabytes, rounded to the nearest.
const fn megabytes(bytes: u64) -> u64 {
    bytes.saturating_add(500_000) / 1_000_000
}
