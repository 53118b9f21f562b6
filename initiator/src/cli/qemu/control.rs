//! The actions `monitor` and `stop`.

use std::time::Duration;

use serde_json::json;
use tokio::time::{Instant, sleep, timeout};

use super::error::Error;
use super::guest::{Channel, Guest, NBD_NODE_PREFIX, RunFile};
use super::migration;
use super::qmp::{Qmp, RunState};
use crate::cli::output;

/// How often the power button is pressed. A guest ignores it until it has booted.
const BUTTON_INTERVAL: Duration = Duration::from_secs(3);
/// The pause between two checks for a QEMU that is starting or exiting.
const PROCESS_PAUSE: Duration = Duration::from_millis(10);
/// How long `monitor` waits for a QEMU that is starting, so that an ordinary start logs no error.
const START_PATIENCE: Duration = Duration::from_secs(2);

pub(super) async fn monitor(guest: &Guest) -> Result<(), Error> {
    let began = Instant::now();
    loop {
        match check(guest).await {
            Err(Error::NotRunning | Error::NotListening) if began.elapsed() < START_PATIENCE => {
                sleep(PROCESS_PAUSE).await;
            }
            result => return result,
        }
    }
}

async fn check(guest: &Guest) -> Result<(), Error> {
    let mut qmp = Qmp::connect(&guest.socket(Channel::Monitor)).await?;
    match qmp.run_state().await? {
        RunState::Inmigrate if !migration::query(&mut qmp).await?.is_listening_or_begun() => {
            Err(Error::NotListening)
        }
        // QEMU stays alive in these states, but the guest never runs again.
        RunState::GuestPanicked => Err(Error::Panicked),
        RunState::InternalError => Err(Error::Halted),
        _ => Ok(()),
    }
}

/// Returns when QEMU has exited.
pub(super) async fn stop(guest: &Guest, limit: Duration) -> Result<(), Error> {
    let Some(run_file) = RunFile::open(guest)? else { return Ok(()) };
    while run_file.is_supervised()? {
        match shut_down(guest, &run_file, limit).await {
            // QEMU is still starting, or is exiting.
            Ok(()) | Err(Error::NotRunning | Error::Closed) => sleep(PROCESS_PAUSE).await,
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

async fn shut_down(guest: &Guest, run_file: &RunFile, limit: Duration) -> Result<(), Error> {
    let began = Instant::now();
    let mut qmp = Qmp::connect(&guest.socket(Channel::Actions)).await?;
    loop {
        if qmp.run_state().await? != RunState::Running {
            disconnect_luns(&mut qmp).await?;
            break;
        }
        let remaining = limit.saturating_sub(began.elapsed());
        if remaining.is_zero() {
            let seconds = limit.as_secs_f64();
            output::line(format_args!(
                "the guest has not powered off within {seconds} s, so QEMU is quit. Let the guest react to \
                 its power button, or raise `stop_timeout`"
            ));
            break;
        }
        qmp.execute("system_powerdown").await?;
        if timeout(remaining.min(BUTTON_INTERVAL), closed(&mut qmp)).await.is_ok() {
            return Ok(());
        }
    }
    run_file.announce_quit()?;
    qmp.execute("quit").await?;
    closed(&mut qmp).await;
    Ok(())
}

/// QEMU flushes every disk as it quits, even if it has never run the guest or has sent it away. The LUNs belong
/// to another node then, so that flush must not reach them.
async fn disconnect_luns(qmp: &mut Qmp) -> Result<(), Error> {
    let connections = qmp.execute("query-yank").await?;
    let mut to_luns = Vec::new();
    for connection in connections.as_array().into_iter().flatten() {
        if connection["node-name"].as_str().is_some_and(|name| name.starts_with(NBD_NODE_PREFIX)) {
            to_luns.push(connection);
        }
    }
    qmp.execute_with("yank", json!({ "instances": to_luns })).await?;
    Ok(())
}

async fn closed(qmp: &mut Qmp) {
    while qmp.event().await.is_ok() {}
}
