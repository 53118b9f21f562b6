//! `qemu`: the program behind a `qemu` resource. The node daemon runs each action as a process of its own.
//!
//! ```text
//! supervise     `run` and `incoming`: the parent of QEMU, which says why QEMU has ended
//! growth        tells the guest that a LUN has grown
//! migration     `migrate-to`, `migrate-cancel` and `migrate-from`
//! control       `monitor` and `stop`
//! command_line  the arguments that Lunkeep adds to the user's, and the action `check`
//! guest         the LUNs, and the files through which the actions find QEMU
//! qmp           a client of the QEMU Machine Protocol
//! ```
//!
//! Invariants:
//!
//! * A QEMU that receives a migration neither runs its guest nor writes or flushes a LUN before `migrate-from`.
//! * Nothing here gives up on a slow QEMU. It may be waiting for a paused LUN, or be suspended because the
//!   lease has expired. Only the daemon knows that, so the daemon enforces all timeouts.

mod command_line;
mod control;
mod error;
mod growth;
mod guest;
mod migration;
mod qmp;
mod supervise;

use std::time::Duration;

use clap::{Args, Subcommand};

use super::failure::Failure;
use error::Error;
use guest::Guest;
use supervise::Start;

#[derive(Debug, Args)]
pub(super) struct Arguments {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Boot the guest. Exit with 0 if it powers itself off, or if `stop` ends it.
    Run(Program),
    /// Like `run`, but receive the guest on LUNKEEP_MIGRATION_SOCKET, and keep it paused.
    Incoming(Program),
    /// Exit with 0 if PROGRAM exists, and has only options that QEMU knows and Lunkeep allows.
    Check(Program),
    /// Exit with 0 if QEMU is ready.
    Monitor,
    /// Shut the guest down.
    Stop {
        /// Quit QEMU if the guest has not powered off after this long.
        #[arg(long, value_name = "SECONDS", value_parser = parse_seconds)]
        timeout: Duration,
    },
    /// Send the guest to LUNKEEP_MIGRATION_SOCKET.
    MigrateTo,
    /// End a migration, and let the guest run here again.
    MigrateCancel,
    /// Resume the guest that has been received.
    MigrateFrom,
}

#[derive(Debug, Args)]
struct Program {
    /// QEMU and the user's arguments.
    #[arg(last = true, required = true, value_name = "PROGRAM")]
    words: Vec<String>,
}

impl Arguments {
    /// Whether the action lasts as long as QEMU does.
    pub(super) const fn supervises(&self) -> bool {
        matches!(self.action, Action::Run(_) | Action::Incoming(_))
    }
}

fn parse_seconds(text: &str) -> Result<Duration, String> {
    let seconds: f64 = text.parse().map_err(|_| "give a number of seconds, such as 120")?;
    Duration::try_from_secs_f64(seconds).map_err(|error| error.to_string())
}

pub(super) async fn run(arguments: &Arguments) -> Result<(), Failure> {
    Ok(perform(&arguments.action).await?)
}

async fn perform(action: &Action) -> Result<(), Error> {
    if let Action::Check(program) = action {
        return command_line::try_out(&program.words);
    }
    let guest = match Guest::from_environment() {
        Ok(guest) => guest,
        // The daemon also stops leftover resources while it exports no LUNs, and no QEMU runs without them.
        Err(_) if matches!(action, Action::Stop { .. }) => return Ok(()),
        Err(error) => return Err(error),
    };
    match action {
        Action::Run(program) => supervise::run(&guest, &program.words, &Start::Boot).await,
        Action::Incoming(program) => {
            let start = Start::Incoming { uri: migration::uri()? };
            supervise::run(&guest, &program.words, &start).await
        }
        Action::Check(_) => Ok(()),
        Action::Monitor => control::monitor(&guest).await,
        Action::Stop { timeout } => control::stop(&guest, *timeout).await,
        Action::MigrateTo => migration::send(&guest).await,
        Action::MigrateCancel => migration::cancel(&guest).await,
        Action::MigrateFrom => migration::resume_received(&guest).await,
    }
}
