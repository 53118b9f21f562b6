//! Scenarios that run our initiator against any target: our own, Debian's tgt, or the kernel's LIO.
//!
//! The table in `docs/reference/interoperability.md` that begins with "Scenario" lists what each target supports.
//! [`judge`] checks a target against its column: an unexpected pass fails too.

mod block;
mod reservations;

use std::fmt;
use std::net::SocketAddr;
use std::pin::Pin;

use lunkeep_common::name::IscsiName;
use lunkeep_common::scsi::Lun as LunNumber;
use lunkeep_initiator::block::{Lun, LunConfig};
use lunkeep_initiator::iscsi::commands::Operation;
use lunkeep_initiator::iscsi::engine::state::StateFolder;
use lunkeep_initiator::iscsi::engine::{Config, Error};

use super::foreign;
use super::target::{Folder, Programs};

/// Bytes at the beginning of a LUN that the scenarios use.
const SIZE: u64 = 16 << 20;

/// A scratch LUN of the target under test.
struct Peer {
    programs: Programs,
    url: String,
    portal: SocketAddr,
    target: IscsiName,
    lun: LunNumber,
    /// Holds the initiator's identity.
    folder: Folder,
}

/// The target reports that it does not support the scenario's feature.
struct Refused(String);

type Verdict = Result<(), Refused>;

type Scenario = for<'peer> fn(&'peer Peer) -> Pin<Box<dyn Future<Output = Verdict> + 'peer>>;

const SCENARIOS: &[(&str, Scenario)] = &[
    ("discovery", |peer| Box::pin(block::discovery(peer))),
    ("header and data digests", |peer| Box::pin(block::digests(peer))),
    ("reads and writes of any length", |peer| Box::pin(block::lengths(peer))),
    ("flush, FUA", |peer| Box::pin(block::durable(peer))),
    ("write zeroes", |peer| Box::pin(block::zeroes(peer))),
    ("UNMAP", |peer| Box::pin(block::unmap(peer))),
    ("COMPARE AND WRITE", |peer| Box::pin(block::compare(peer))),
    ("a dropped request is aborted", |peer| Box::pin(block::dropped(peer))),
    ("verified load through cuts", |peer| Box::pin(block::cuts(peer))),
    ("two paths, one of them lost under load", |peer| Box::pin(block::paths(peer))),
    ("`attach`, used by `qemu-io`", |peer| Box::pin(block::attach(peer))),
    ("register, reserve, conflict, release, clear", |peer| Box::pin(reservations::basic(peer))),
    ("a registration outlives its session", |peer| Box::pin(reservations::outlives(peer))),
    ("READ FULL STATUS", |peer| Box::pin(reservations::full_status(peer))),
    ("PREEMPT AND ABORT", |peer| Box::pin(reservations::preempt_and_abort(peer))),
];

/// Runs all scenarios on the LUN `iscsi://ADDRESS:PORT/TARGET/LUN`, and compares the results with `column` of
/// the scenario table in docs/reference/interoperability.md.
///
/// # Panics
/// If a scenario fails or contradicts the table.
#[track_caller]
pub fn judge(programs: Programs, column: &str, url: &str) {
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let told = column_of(&documentation(), column);
    let mut wrong = Vec::new();
    for (name, scenario) in SCENARIOS {
        eprintln!("{column}: {name}");
        // Each scenario gets a new identity, so that state left by earlier scenarios does not interfere.
        let verdict = runtime.block_on(scenario(&Peer::of(programs, url)));
        let expected = told.iter().find(|(row, _)| row == name).map(|(_, cell)| cell.as_str());
        let found = match &verdict {
            Ok(()) => "yes".to_owned(),
            Err(Refused(reason)) => format!("no: {reason}"),
        };
        if expected.is_none_or(|cell| cell.starts_with("yes") != verdict.is_ok()) {
            wrong.push(format!("{name}: {found}; the table says {expected:?}"));
        }
    }
    assert!(wrong.is_empty(), "docs/reference/interoperability.md, column {column:?}:\n{}", wrong.join("\n"));
}

fn documentation() -> String {
    std::fs::read_to_string(foreign::root().join("docs/reference/interoperability.md"))
        .expect("cannot read docs")
}

/// Returns each scenario in the table, with its cell in the column whose heading begins with `column`.
fn column_of(page: &str, column: &str) -> Vec<(String, String)> {
    let cells = |line: &str| -> Vec<String> {
        line.trim().trim_matches('|').split('|').map(|cell| cell.trim().to_owned()).collect()
    };
    let mut lines = page.lines().skip_while(|line| !line.starts_with("| Scenario |"));
    let heads = cells(lines.next().expect("the scenario table is missing"));
    let at = heads.iter().position(|head| head.starts_with(column)).expect("no such table column");
    let rows = lines.skip(1).take_while(|line| line.starts_with('|')).map(cells);
    rows.map(|row| (row[0].clone(), row[at].clone())).collect()
}

impl Peer {
    fn of(programs: Programs, url: &str) -> Self {
        let parts: Vec<&str> = url.strip_prefix("iscsi://").expect("an iSCSI URL").split('/').collect();
        let [portal, target, lun] = parts[..] else { panic!("{url}: expected portal, target and LUN") };
        let portal = if portal.contains(':') { portal.to_owned() } else { format!("{portal}:3260") };
        Self {
            programs,
            url: url.to_owned(),
            portal: portal.parse().expect("an address and a port"),
            target: target.parse().expect("a name"),
            lun: LunNumber::from_number(lun.parse().expect("a number")).expect("a LUN"),
            folder: Folder::new(),
        }
    }

    /// The configuration for opening the LUN through `portal`. `slot` selects the ISID, and thus the
    /// initiator port.
    fn config(&self, slot: u16, portal: SocketAddr) -> LunConfig {
        let state = StateFolder::open(&self.folder.file("state")).expect("a state folder");
        let slot = state.take_slot(Some(slot)).expect("a free slot");
        let engine = Config::new(slot.identity().clone()).expect("the usual offer");
        let portal = portal.to_string().parse().expect("a portal");
        let mut config = LunConfig::new(engine, portal, self.target.clone(), self.lun);
        config.slot = Some(slot);
        // Keep reconnecting after any number of short-lived sessions, because scenarios disconnect
        // repeatedly.
        config.reconnect.short_sessions_max = 0;
        config
    }

    async fn open(&self) -> Lun {
        Lun::open(self.config(0, self.portal)).await.expect("the LUN can be opened")
    }

    /// Opens the LUN as a second node with another initiator name.
    async fn open_elsewhere(&self) -> Lun {
        let mut config = self.config(1, self.portal);
        let name = &mut config.engine.identity.name;
        *name = format!("{name}-other").parse().expect("a name");
        Lun::open(config).await.expect("the LUN can be opened")
    }
}

/// Runs a command, retrying after unit attentions.
async fn order<O: Operation>(lun: &Lun, operation: &O) -> Result<O::Output, Error> {
    for _ in 0..16 {
        match lun.run(operation).await {
            Err(Error::Command { error, .. }) if error.is_attention_or_deferred() => {}
            other => return other,
        }
    }
    panic!("unit attentions do not end")
}

/// Converts "not supported" into [`Refused`], and panics on other errors.
fn supported<T>(result: Result<T, Error>) -> Result<T, Refused> {
    match result {
        Ok(value) => Ok(value),
        Err(Error::Command { error, .. }) if error.is_not_supported() => Err(Refused(error.to_string())),
        Err(error) => panic!("{error}"),
    }
}

impl fmt::Debug for Refused {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_lists_exactly_the_scenarios() {
        for column in ["Lunkeep", "tgt", "LIO"] {
            let rows = column_of(&documentation(), column);
            let known = rows.iter().all(|(_, cell)| ["yes", "no"].iter().any(|word| cell.starts_with(word)));
            assert!(known, "{column}: {rows:?}");
            let names: Vec<&str> = rows.iter().map(|(row, _)| row.as_str()).collect();
            assert_eq!(names, SCENARIOS.iter().map(|(name, _)| *name).collect::<Vec<_>>());
        }
    }
}
