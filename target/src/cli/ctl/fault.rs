//! `ctl fault`.

use clap::{ArgGroup, Args, Subcommand};
use lunkeep_common::name::IscsiName;

use super::client::Failure;
use super::{CtlContext, show};
use crate::limits::FAULT_SECONDS_MAX;
use crate::manager::model;

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// List injected faults and how many commands each has affected
    List,
    /// Delay I/O operations. Fencing waits for delayed operations to complete, as it does for all I/O
    Delay {
        /// Delay in milliseconds
        #[arg(value_parser = clap::value_parser!(u64).range(1..=FAULT_SECONDS_MAX * 1000))]
        milliseconds: u64,
        #[command(flatten)]
        scope: Scope,
    },
    /// Fail commands with an error instead of executing them
    Error {
        /// KEY/ASC/ASCQ in hexadecimal, such as 3/11/00; or busy, task-set-full, reservation-conflict
        answer: String,
        #[command(flatten)]
        scope: Scope,
    },
    /// Drop commands without executing or answering them
    Drop(Scope),
    /// Execute commands without answering them
    LoseAnswer(Scope),
    /// Flip one bit in each selected block of reads and writes
    Corrupt(Scope),
    /// Silence an initiator's connections and logins, as a network partition does
    Isolate {
        /// Name of the initiator
        #[arg(value_name = "NAME", value_parser = IscsiName::foreign)]
        initiator: IscsiName,
        /// Only at this portal
        #[arg(long, value_name = "ADDR:PORT")]
        portal: Option<String>,
        /// Duration in seconds [default: until `fault heal`]
        #[arg(long = "for", value_name = "SECONDS", value_parser = clap::value_parser!(u64).range(1..=FAULT_SECONDS_MAX))]
        seconds: Option<u64>,
    },
    /// End an isolation
    Heal {
        /// Name of the initiator [default: all]
        #[arg(value_name = "NAME", value_parser = IscsiName::foreign)]
        initiator: Option<IscsiName>,
    },
    /// Remove a fault; delayed operations resume
    Remove {
        /// Fault number from `fault list` [default: all]
        fault: Option<u64>,
    },
    /// Establish a unit attention condition, reported on the next command of each session
    Attention {
        /// TARGET/NUMBER, or NUMBER if only one target is served
        lun: String,
        /// ASC/ASCQ in hexadecimal, such as 29/00
        code: String,
        /// For this initiator only
        #[arg(long, value_name = "NAME", value_parser = IscsiName::foreign)]
        initiator: Option<IscsiName>,
    },
    /// Drop the connections of a session without notice (I_T nexus loss)
    Disconnect(SessionArgs),
    /// Freeze the connections of a session: nothing is read or sent
    Freeze {
        #[command(flatten)]
        whose: SessionArgs,
        /// Duration in seconds
        #[arg(long = "for", value_name = "SECONDS", value_parser = clap::value_parser!(u64).range(1..=FAULT_SECONDS_MAX))]
        seconds: u64,
    },
    /// Simulate power loss: drop all sessions and reset all LUNs to their power-on state. LUNs with `volatile_cache` lose unflushed writes
    PowerCycle {
        /// Seconds until power returns
        #[arg(long = "for", value_name = "SECONDS", default_value_t = 0, value_parser = clap::value_parser!(u64).range(0..=3600))]
        seconds: u64,
        /// Keep only registrations made with APTPL, regardless of `force_aptpl`
        #[arg(long)]
        only_aptpl: bool,
        /// Lose each unflushed block with this probability [default: 1]
        #[arg(long, value_name = "0..1", value_parser = probability)]
        probability: Option<f64>,
        /// Decides which blocks are lost [default: 0]
        #[arg(long, value_name = "NUMBER", requires = "probability")]
        seed: Option<u64>,
    },
    /// Kill the server with SIGKILL; its service manager may restart it
    Kill,
}

/// Selects the commands that a fault affects; all by default.
#[derive(Debug, Args)]
pub(super) struct Scope {
    /// Only commands for this LUN: TARGET/NUMBER, or NUMBER if only one target is served
    #[arg(long, value_name = "LUN")]
    lun: Option<String>,
    /// Only commands from this initiator
    #[arg(long, value_name = "NAME", value_parser = IscsiName::foreign)]
    initiator: Option<IscsiName>,
    /// read, write, flush, reservation, other, or an operation code such as 0x2a
    #[arg(long, value_name = "KIND")]
    operation: Option<String>,
    /// Only commands that address these logical blocks
    #[arg(long, value_name = "FIRST[-LAST]")]
    blocks: Option<String>,
    /// Only commands that arrive at this portal
    #[arg(long, value_name = "ADDR:PORT")]
    portal: Option<String>,
    /// Only commands of this session from `session list`
    #[arg(long, value_name = "NUMBER")]
    session: Option<u16>,
    /// Affect each matching command with this probability
    #[arg(long, value_name = "0..1", value_parser = probability)]
    probability: Option<f64>,
    /// Decides which commands and bits are affected [default: 0]
    #[arg(long, value_name = "NUMBER")]
    seed: Option<u64>,
    /// Skip this many matching commands first
    #[arg(long, value_name = "COMMANDS")]
    after: Option<u32>,
    /// Affect at most this many commands
    #[arg(long, value_name = "COMMANDS", value_parser = clap::value_parser!(u32).range(1..))]
    times: Option<u32>,
    /// Duration in seconds
    #[arg(long = "for", value_name = "SECONDS", value_parser = clap::value_parser!(u64).range(1..=FAULT_SECONDS_MAX))]
    seconds: Option<u64>,
}

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("sessions").args(["session", "target"]).required(true))]
pub(super) struct SessionArgs {
    /// Session number from `session list`
    session: Option<u16>,
    /// All sessions of this target
    #[arg(long, value_name = "NAME", value_parser = IscsiName::foreign)]
    target: Option<IscsiName>,
}

fn probability(text: &str) -> Result<f64, &'static str> {
    text.parse().ok().filter(|value| (0.0..=1.0).contains(value)).ok_or("expected a number from 0 to 1")
}

impl Scope {
    fn fault(&self, effect: &str) -> model::AddFault {
        model::AddFault {
            effect: effect.to_owned(),
            milliseconds: None,
            answer: None,
            lun: self.lun.clone(),
            initiator: self.initiator.as_ref().map(ToString::to_string),
            operation: self.operation.clone(),
            blocks: self.blocks.clone(),
            portal: self.portal.clone(),
            session: self.session,
            probability: self.probability,
            seed: self.seed,
            after: self.after,
            times: self.times,
            seconds: self.seconds,
        }
    }
}

pub(super) fn run(context: &CtlContext, command: &Command) -> Result<(), Failure> {
    let add = |fault: &model::AddFault| context.post("/v1/faults", fault, show::fault);
    let target = |whose: &SessionArgs| whose.target.as_ref().map(ToString::to_string);
    let removed = |removed: &model::FaultsRemoved| format!("faults removed: {}", removed.removed);
    match command {
        Command::List => context.get("/v1/faults", show::faults),
        Command::Delay { milliseconds, scope } => {
            add(&model::AddFault { milliseconds: Some(*milliseconds), ..scope.fault("delay") })
        }
        Command::Error { answer, scope } => {
            add(&model::AddFault { answer: Some(answer.clone()), ..scope.fault("error") })
        }
        Command::Drop(scope) => add(&scope.fault("drop")),
        Command::LoseAnswer(scope) => add(&scope.fault("lose-answer")),
        Command::Corrupt(scope) => add(&scope.fault("corrupt")),
        Command::Isolate { initiator, portal, seconds } => add(&model::AddFault {
            effect: "isolate".into(),
            initiator: Some(initiator.to_string()),
            portal: portal.clone(),
            seconds: *seconds,
            ..model::AddFault::default()
        }),
        Command::Heal { initiator } => {
            let request = model::Heal { initiator: initiator.as_ref().map(ToString::to_string) };
            context.post("/v1/faults/heal", &request, removed)
        }
        Command::Remove { fault } => {
            context.post("/v1/faults/remove", &model::RemoveFaults { fault: *fault }, removed)
        }
        Command::Attention { lun, code, initiator } => {
            let initiator = initiator.as_ref().map(ToString::to_string);
            let request = model::ForceAttention { lun: lun.clone(), code: code.clone(), initiator };
            context.post("/v1/faults/attention", &request, show::hit)
        }
        Command::Disconnect(whose) => {
            let request = model::WhichSessions { session: whose.session, target: target(whose) };
            context.post("/v1/faults/disconnect", &request, show::hit)
        }
        Command::Freeze { whose, seconds } => {
            let request =
                model::FreezeSessions { session: whose.session, target: target(whose), seconds: *seconds };
            context.post("/v1/faults/freeze", &request, show::hit)
        }
        &Command::PowerCycle { seconds, only_aptpl, probability, seed } => {
            let request = model::PowerCycle { seconds: Some(seconds), only_aptpl, probability, seed };
            context.post("/v1/faults/power-cycle", &request, |cut: &model::PowerCycled| {
                format!("done; sessions {}, lost blocks {}", cut.sessions, cut.lost_blocks)
            })
        }
        Command::Kill => {
            let killed = |_: &model::Nothing| "killed".to_owned();
            match context.post("/v1/faults/kill", &model::Nothing {}, killed) {
                Err(Failure::Cut { .. }) => context.print(serde_json::json!({}), killed),
                other => other,
            }
        }
    }
}
