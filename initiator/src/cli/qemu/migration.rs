//! The steps of a live migration. The daemon carries the stream, and hands the LUNs over between [`send`] and
//! [`resume_received`]. The guest is paused meanwhile, so neither of them may linger.

use std::time::Duration;

use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::json;
use tokio::time::{sleep, timeout};

use super::error::Error;
use super::guest::{Channel, Guest, variable};
use super::qmp::{Qmp, RunState};
use crate::cli::output;

const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// The pause between two checks for a change of state that is imminent, and for which QEMU has no event.
const SETTLE_PAUSE: Duration = Duration::from_millis(1);
/// In bytes per second. QEMU has no value for "unlimited", and its default is 128 MiB/s.
const UNLIMITED_BANDWIDTH: u64 = 1 << 50;

/// QEMU's `MigrationStatus`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum Phase {
    #[default]
    None,
    Completed,
    Failed,
    Cancelled,
    #[serde(other)]
    InProgress,
}

/// The answer to `query-migrate`.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) struct Migration {
    #[serde(default)]
    status: Phase,
    ram: Option<Memory>,
    /// In milliseconds.
    #[serde(default)]
    downtime: u64,
    error_desc: Option<String>,
    socket_address: Option<IgnoredAny>,
}

/// In bytes.
#[derive(Debug, Deserialize)]
struct Memory {
    total: u64,
    remaining: u64,
}

impl Migration {
    pub(super) fn is_in_progress(&self) -> bool {
        self.status == Phase::InProgress
    }

    pub(super) fn is_listening_or_begun(&self) -> bool {
        self.socket_address.is_some() || self.status != Phase::None
    }
}

pub(super) async fn query(qmp: &mut Qmp) -> Result<Migration, Error> {
    Ok(serde_json::from_value(qmp.execute("query-migrate").await?)?)
}

/// The address of this node's end of the daemon's tunnel.
pub(super) fn uri() -> Result<String, Error> {
    Ok(format!("unix:{}", variable("LUNKEEP_MIGRATION_SOCKET")?))
}

async fn enable(qmp: &mut Qmp, names: &[&str]) -> Result<(), Error> {
    let mut capabilities = Vec::new();
    for name in names {
        capabilities.push(json!({ "capability": name, "state": true }));
    }
    qmp.execute_with("migrate-set-capabilities", json!({ "capabilities": capabilities })).await?;
    Ok(())
}

/// Makes a QEMU that was started with `-incoming defer` listen.
pub(super) async fn listen(qmp: &mut Qmp, uri: &str) -> Result<(), Error> {
    // Without `late-block-activate`, QEMU before 10.0 takes its disks into use before they are handed over.
    enable(qmp, &["return-path", "late-block-activate"]).await?;
    qmp.execute_with("migrate-incoming", json!({ "uri": uri })).await?;
    Ok(())
}

/// The action `migrate-to`.
pub(super) async fn send(guest: &Guest) -> Result<(), Error> {
    let uri = uri()?;
    let mut qmp = Qmp::connect(&guest.socket(Channel::Actions)).await?;
    // With `return-path`, a migration completes only once the destination has loaded the guest.
    enable(&mut qmp, &["events", "return-path", "auto-converge"]).await?;
    qmp.execute_with("migrate-set-parameters", json!({ "max-bandwidth": UNLIMITED_BANDWIDTH })).await?;
    qmp.execute_with("migrate", json!({ "uri": uri })).await?;
    loop {
        match timeout(PROGRESS_INTERVAL, ended(&mut qmp)).await {
            Ok(result) => break result?,
            Err(_) => report_progress(&mut qmp).await?,
        }
    }
    let migration = settled(&mut qmp).await?;
    match migration.status {
        Phase::Completed => {
            output::line(format_args!("migrated, with a downtime of {} ms in QEMU", migration.downtime));
            Ok(())
        }
        Phase::Cancelled => Err(Error::MigrationCancelled),
        _ => {
            let unexplained = || "the destination did not accept it".to_owned();
            Err(Error::MigrationFailed(migration.error_desc.unwrap_or_else(unexplained)))
        }
    }
}

/// Waits for the event that ends a migration. Cancel-safe.
async fn ended(qmp: &mut Qmp) -> Result<(), Error> {
    loop {
        let event = qmp.event().await?;
        if event.name == "MIGRATION" && Phase::deserialize(&event.data["status"])? != Phase::InProgress {
            return Ok(());
        }
    }
}

async fn report_progress(qmp: &mut Qmp) -> Result<(), Error> {
    if let Some(memory) = query(qmp).await?.ram {
        // QEMU's `transferred` would count pages that are sent again, and hardly count empty ones.
        let sent = memory.total.saturating_sub(memory.remaining) >> 20;
        let total = memory.total >> 20;
        output::line(format_args!("{sent} MiB of {total} MiB of memory sent"));
    }
    Ok(())
}

/// Waits until no migration is in progress, and returns the result of the last one. QEMU announces the end
/// before it has computed the downtime and decided whether the guest runs on.
async fn settled(qmp: &mut Qmp) -> Result<Migration, Error> {
    while query(qmp).await?.is_in_progress() || qmp.run_state().await? == RunState::FinishMigrate {
        sleep(SETTLE_PAUSE).await;
    }
    query(qmp).await
}

/// The action `migrate-cancel`.
pub(super) async fn cancel(guest: &Guest) -> Result<(), Error> {
    let mut qmp = Qmp::connect(&guest.socket(Channel::Actions)).await?;
    // On a destination, `cont` would start the guest as soon as it has arrived.
    if qmp.run_state().await? == RunState::Inmigrate {
        return Err(Error::GuestElsewhere);
    }
    qmp.execute("migrate_cancel").await?;
    settled(&mut qmp).await?;
    // This does nothing if the guest already runs.
    qmp.execute("cont").await?;
    Ok(())
}

/// The action `migrate-from`.
pub(super) async fn resume_received(guest: &Guest) -> Result<(), Error> {
    let mut qmp = Qmp::connect(&guest.socket(Channel::Actions)).await?;
    loop {
        match qmp.run_state().await? {
            // The source waits for the destination's confirmation, so this is rare and brief.
            RunState::Inmigrate => sleep(SETTLE_PAUSE).await,
            RunState::FinishMigrate | RunState::Postmigrate => return Err(Error::GuestElsewhere),
            _ => break,
        }
    }
    qmp.execute("cont").await?;
    Ok(())
}
