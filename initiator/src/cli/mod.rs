//! The command line of `lunkeep-initiator`.
//!
//! Each command is a module with its arguments and a `run` function. Commands print through `output`, and
//! fail with a [`Failure`] that has one of the documented exit codes.

mod argument;
mod attach;
mod bench;
mod block_device;
mod claim;
mod cluster;
mod conformance;
mod connection;
mod copy;
mod demo;
mod device;
mod discover;
mod failure;
mod file;
mod generate;
mod info;
mod job;
mod lock;
mod node;
mod output;
mod place;
mod pr;
mod qemu;
mod read;
mod signals;
mod size;
mod temporary;
mod transfer;

mod write;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Parser, Subcommand};
use tracing_subscriber::EnvFilter;

pub use failure::{Exit, Failure};

use lunkeep_common::text::url;

/// Fails services over between nodes that share an iSCSI disk, and reads, writes and copies LUNs.
#[derive(Debug, Parser)]
#[command(name = "lunkeep-initiator", version = lunkeep_console::LONG_VERSION)]
#[command(max_term_width = 100, after_help = EXIT_CODES)]
pub struct Cli {
    #[command(subcommand)]
    command: Command,
}

const EXIT_CODES: &str = "\
Exit codes:
  0  success
  1  local failure (a file, the state directory, this machine), or the cluster did not complete the command
  2  invalid command line or configuration, or a state directory that `node` cannot use
  3  the portal or the node daemon is unreachable, timed out or is temporarily unavailable
  4  the target refused the login
  5  the device refused a command
  6  the session failed, or the cluster state is unknown; operations in flight may or may not have completed
  7  another initiator holds a reservation (RESERVATION CONFLICT)
  8  the target failed a conformance test
  9  a copy differs from its source (copy --verify)
  10  a claim was lost, and its command was stopped
  11  the lock is held by another node (lock --no-wait, lock --wait)

With `-- COMMAND`, `attach`, `claim` and `lock` exit with the exit code of COMMAND.

Environment: LUNKEEP_LOG sets the log level for standard error (error, warn, info, debug, trace).";

#[derive(Debug, Subcommand)]
enum Command {
    /// Demonstrate failover with a target and three nodes on this machine.
    Demo(demo::Arguments),
    /// Reserve (claim) a LUN for this node, and run a command while the claim is held.
    Claim(claim::Arguments),
    /// Run a cluster node, which hosts groups of LUNs and resources and takes them over from failed nodes.
    Node(node::Arguments),
    /// Show and manage a cluster.
    Cluster(cluster::Arguments),
    /// Run a command while holding a named lock on a shared LUN.
    Lock(lock::Arguments),
    /// Serve a LUN as a local block device, over the Network Block Device protocol.
    Attach(attach::Arguments),
    /// List the targets that a portal offers.
    Discover(discover::Arguments),
    /// Show the properties of a LUN and the negotiated session parameters.
    Info(info::Arguments),
    /// Show and change the persistent reservations of a LUN.
    Pr(pr::Arguments),
    /// Read a LUN into a file.
    Read(read::Arguments),
    /// Write a file to a LUN, and flush the LUN's cache.
    Write(write::Arguments),
    /// Copy between LUNs and files, and flush the destination.
    Copy(copy::Arguments),
    /// One node of the demonstration.
    #[command(hide = true)]
    DemoNode(demo::node::Arguments),
    /// Benchmark a LUN.
    Bench(bench::Arguments),
    /// Test a target for conformance to the standards.
    Conformance(conformance::Arguments),
    /// Generate manual pages and shell completions.
    #[command(hide = true)]
    Generate {
        #[command(subcommand)]
        what: generate::Artifact,
    },
    /// Watchdog process that kills the node daemon's resources if the daemon hangs or dies.
    #[command(hide = true)]
    Guard {
        /// The cgroup that the watchdog runs in.
        cgroup: Option<PathBuf>,
    },
    /// Subreaper that the watchdog starts for each program, to track its descendants.
    #[command(hide = true)]
    Warden,
    /// Supervisor that `attach`, `claim` and `lock` start for COMMAND.
    #[command(hide = true)]
    Supervise,
    /// Helper that provides a claimed LUN as a block device.
    #[command(hide = true)]
    Device(block_device::Arguments),
    /// Helper that runs, stops and migrates the guest of a `qemu` resource.
    #[command(hide = true)]
    Qemu(qemu::Arguments),
}

impl Command {
    /// Whether this subcommand serves other processes while it runs, and therefore must never block on
    /// writing its output.
    fn is_service(&self) -> bool {
        match self {
            Self::Attach(_) | Self::Device(_) | Self::Guard { .. } | Self::Warden | Self::Supervise => true,
            Self::Claim(arguments) => arguments.serves(),
            Self::Lock(arguments) => !arguments.list,
            Self::Node(arguments) => !arguments.check,
            Self::Qemu(arguments) => arguments.supervises(),
            _ => false,
        }
    }
}

/// Runs `lunkeep-initiator` with the process's arguments. An invalid command line exits with [`Exit::Usage`].
pub fn main() -> ExitCode {
    let cli = match Cli::try_parse().map_err(argument::without_secrets) {
        Ok(cli) => cli,
        Err(error) => {
            let exit = if error.use_stderr() { Exit::Usage } else { Exit::Success };
            lunkeep_console::usage(error);
            return exit.into();
        }
    };
    let _console = cli.command.is_service().then(lunkeep_console::detach);
    start_log();
    match run(cli.command) {
        Ok(code) if code == ExitCode::SUCCESS && output::is_lost() => Exit::Failure.into(),
        Ok(code) => code,
        Err(failure) => {
            output::error(&failure);
            failure.exit.into()
        }
    }
}

fn start_log() {
    let default = || EnvFilter::new(format!("warn,{}=info", crate::node_daemon::journal::LOG_TARGET));
    let chosen = std::env::var("LUNKEEP_LOG").ok().and_then(|filter| {
        let filter = lunkeep_console::log::complete_filter(&filter, "lunkeep_initiator", &["client", "node"]);
        EnvFilter::try_new(filter).ok()
    });
    let filter = chosen.unwrap_or_else(default);
    // This fails only if an embedding program has already set up logging.
    drop(lunkeep_console::log::start(filter, true));
}

fn run(command: Command) -> Result<ExitCode, Failure> {
    let mut builder = match command {
        Command::Guard { cgroup } => return node::run_guard(cgroup),
        Command::Warden => return node::run_subreaper(),
        Command::Supervise => return job::run_supervisor(),
        // The benchmark's sessions never wait for each other, so a second thread would only add context
        // switches.
        Command::Bench(_) => tokio::runtime::Builder::new_current_thread(),
        // A migrating guest is paused while these processes start and exit, and threads would prolong that.
        Command::Qemu(_) => tokio::runtime::Builder::new_current_thread(),
        _ => tokio::runtime::Builder::new_multi_thread(),
    };
    // An export and its session pass each batch back and forth, which costs a wake-up between threads.
    let exports = matches!(command, Command::Attach(_) | Command::Claim(_) | Command::Lock(_));
    let runtime = builder
        .worker_threads(if exports { 1 } else { 2 })
        .enable_all()
        .build()
        .map_err(|error| Failure::local(format!("cannot start: {error}")))?;
    let result = runtime.block_on(async {
        let done = match command {
            Command::Attach(arguments) => return attach::run(&arguments).await,
            Command::Lock(arguments) => return lock::run(&arguments).await,
            Command::Claim(arguments) => return claim::run(&arguments).await,
            Command::Demo(arguments) => return demo::run(&arguments).await,
            Command::DemoNode(arguments) => return demo::node::run(&arguments).await,
            Command::Discover(arguments) => discover::run(&arguments).await,
            Command::Device(arguments) => block_device::run(&arguments).await,
            Command::Qemu(arguments) => qemu::run(&arguments).await,
            Command::Info(arguments) => info::run(&arguments).await,
            Command::Conformance(arguments) => conformance::run(&arguments).await,
            Command::Pr(arguments) => pr::run(&arguments).await,
            Command::Read(arguments) => read::run(&arguments).await,
            Command::Write(arguments) => write::run(&arguments).await,
            Command::Copy(arguments) => copy::run(&arguments).await,
            Command::Bench(arguments) => bench::run(&arguments).await,
            Command::Cluster(arguments) => cluster::run(&arguments).await,
            Command::Node(arguments) => return node::run(&arguments).await,
            Command::Generate { what } => generate::run(&what),
            Command::Guard { cgroup } => return node::run_guard(cgroup),
            Command::Warden => return node::run_subreaper(),
            Command::Supervise => return job::run_supervisor(),
        };
        done.map(|()| Exit::Success.into())
    });
    if exports {
        // Dropping the runtime would wait for a name lookup that a signal has abandoned.
        runtime.shutdown_timeout(std::time::Duration::from_secs(1));
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    #[test]
    fn clap_definition_is_valid() {
        Cli::command().debug_assert();
    }

    #[test]
    fn usage_errors_hide_passwords() {
        let url = "iscsi://me%hunter2@host/iqn.2026-11.org:a/0";
        for words in [
            &["info", url, url][..],
            &["info", "iscsi://me%hunter2/iqn.2026-11.org:a/0"],
            &["info", "iscsi://me%a/hunter2@host/iqn.2026-11.org:a/x"],
            &["discover", "iscsi://me%hunter2@host:x"],
            &["discover", "me%hunter2@host?target_password=hunter2"],
            &["discover", "me%hunter2@host"],
            &["claim", url, "--portal", "me%hunter2@host", "--status"],
        ] {
            let line = [&["lunkeep-initiator"], words].concat();
            let error = Cli::try_parse_from(line).map_err(argument::without_secrets).unwrap_err().to_string();
            assert!(error.contains("me%...") && !error.contains("hunter2"), "{words:?}: {error}");
        }
    }

    #[test]
    fn help_lists_every_exit_code() {
        let help = Cli::command().render_long_help().to_string();
        for exit in Exit::ALL {
            assert!(help.contains(&format!("\n  {}  ", exit as u8)), "{exit:?}");
        }
    }
}
