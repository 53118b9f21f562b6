//! Debian's resource agents and PostgreSQL, which `tests/run` unpacks without installing them.

use std::path::PathBuf;

use crate::{foreign, report};

/// The unpacked package resource-agents.
#[derive(Debug)]
pub struct Agents(PathBuf);

impl Agents {
    /// Finds the package, or reports the test as skipped and returns `None`.
    #[must_use]
    pub fn find() -> Option<Self> {
        let agents = Self(foreign::root().join(".build/tools/resource-agents"));
        if !agents.tester().is_file() {
            report::skip("", "resource-agents not found; tests/run --system unpacks it");
            return None;
        }
        foreign::available(&["gawk", "fuser", "modprobe", "ip", "xmllint"]).then_some(agents)
    }

    /// The value of `OCF_ROOT`.
    #[must_use]
    pub fn ocf_root(&self) -> PathBuf {
        self.0.join("usr/lib/ocf")
    }

    /// The value of `HA_BIN`, where IPaddr2 looks for `send_arp` and `findif`.
    #[must_use]
    pub fn ha_bin(&self) -> PathBuf {
        self.0.join("usr/libexec/heartbeat")
    }

    /// The directory with the DTD of the agents' metadata.
    #[must_use]
    pub fn schemas(&self) -> PathBuf {
        self.0.join("usr/share/resource-agents")
    }

    /// The script `ocf-tester`.
    #[must_use]
    pub fn tester(&self) -> PathBuf {
        self.0.join("usr/sbin/ocf-tester")
    }
}

/// The directory with `postgres`, `initdb`, `pg_ctl` and `psql`; `None` if the test was reported as skipped.
///
/// The account `postgres` exists only where the package is installed, so tests run the server as `nobody`.
#[must_use]
pub fn postgresql_bin() -> Option<PathBuf> {
    let found = [PathBuf::from("/"), foreign::root().join(".build/tools/postgresql")]
        .map(|root| root.join("usr/lib/postgresql/15/bin"))
        .into_iter()
        .find(|folder| folder.join("postgres").is_file());
    if found.is_none() {
        report::skip("", "PostgreSQL 15 not found; tests/run --system unpacks it");
    }
    found
}
