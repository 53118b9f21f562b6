//! `pr`: inspects and changes a LUN's persistent reservations.
//!
//! Each invocation opens its own session. Registrations belong to the initiator port, so invocations with the
//! same state directory and `--slot` use the same initiator name and ISID. A different `--slot` selects a
//! different ISID, and thus a different initiator port.

mod print;
pub(super) mod values;

use clap::{Args, Subcommand};
use lunkeep_common::scsi::persistent::{BasicList, Key, RegisterAndMoveList, ReservationType, TransportId};

use super::connection::ConnectionArguments;
use super::failure::Failure;
use super::url::{self, Url};
use crate::cli::argument::RedactingParser;
use crate::iscsi::commands::{
    CommandError, PersistentReadFullStatus, PersistentReadKeys, PersistentReadReservation,
    PersistentReportCapabilities, PersistentReserveOut,
};
use crate::iscsi::engine::Error;
use crate::iscsi::engine::retry::until_processed;

#[derive(Debug, Args)]
pub(super) struct Arguments {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// List the registered keys, one for each registration.
    Keys(Common),
    /// Show the reservation, the registrations and the device's capabilities.
    Status(Common),
    /// Register a key for this initiator, change it, or unregister (--key 0).
    Register(Register),
    /// Reserve the LUN. Requires a registration.
    Reserve(Hold),
    /// Release the reservation. Registrations are kept.
    Release(Hold),
    /// Remove all registrations with a given key, and take over their reservation.
    Preempt(Preempt),
    /// Clear the reservation and all registrations, including this initiator's.
    Clear(Clear),
    /// Register another initiator and move the reservation to it.
    Move(Move),
    /// Reserve a LUN whose target has lost its reservations (PERSISTENT RESERVATION INFORMATION LOST). This
    /// initiator becomes the only registrant.
    ReplaceLost(Replace),
}

#[derive(Debug, Args)]
struct Common {
    /// iscsi://[user[%password]@]host[:port]/target/lun
    #[arg(value_parser = RedactingParser(url::parse))]
    url: Url,
    #[command(flatten)]
    connection: ConnectionArguments,
}

#[derive(Debug, Args)]
struct Register {
    #[command(flatten)]
    common: Common,
    /// The new key; 0 unregisters.
    #[arg(long, value_name = "HEX", value_parser = values::key)]
    key: Key,
    /// The key that this initiator is registered with.
    #[arg(long, value_name = "HEX", value_parser = values::key, default_value = "0", conflicts_with = "ignore")]
    old_key: Key,
    /// Replace this initiator's current key, whatever it is (REGISTER AND IGNORE EXISTING KEY).
    #[arg(long)]
    ignore: bool,
    /// Keep registrations and the reservation across a power loss. Applies to the whole LUN; the most recent
    /// registration decides.
    #[arg(long)]
    aptpl: bool,
    /// Register on all target ports, not only that of the URL (ALL_TG_PT).
    #[arg(long)]
    all_target_ports: bool,
    /// Also register this initiator port (SPEC_I_PT); may be repeated.
    #[arg(long = "also-port", value_name = "NAME,i,0xISID", value_parser = TransportId::from_text, conflicts_with = "ignore")]
    also: Vec<TransportId>,
}

#[derive(Debug, Args)]
struct Hold {
    #[command(flatten)]
    common: Common,
    /// The key that this initiator is registered with.
    #[arg(long, value_name = "HEX", value_parser = values::key)]
    key: Key,
    #[arg(long = "type", value_name = "TYPE", value_parser = values::kind, help = values::TYPE_HELP)]
    kind: ReservationType,
}

#[derive(Debug, Args)]
struct Replace {
    #[command(flatten)]
    common: Common,
    /// The key to register this initiator with.
    #[arg(long, value_name = "HEX", value_parser = values::key)]
    key: Key,
    #[arg(long = "type", value_name = "TYPE", value_parser = values::kind, help = values::TYPE_HELP)]
    kind: ReservationType,
    /// Keep the registration and the reservation across a power loss.
    #[arg(long)]
    aptpl: bool,
}

#[derive(Debug, Args)]
struct Preempt {
    #[command(flatten)]
    hold: Hold,
    /// The key to preempt.
    #[arg(long, value_name = "HEX", value_parser = values::key)]
    victim: Key,
    /// Abort the preempted initiators' commands (PREEMPT AND ABORT). This is the default.
    #[arg(long)]
    abort: bool,
    /// Send PREEMPT, which lets the preempted initiators' outstanding writes complete.
    #[arg(long, conflicts_with = "abort")]
    no_abort: bool,
}

#[derive(Debug, Args)]
struct Clear {
    #[command(flatten)]
    common: Common,
    /// The key that this initiator is registered with.
    #[arg(long, value_name = "HEX", value_parser = values::key)]
    key: Key,
}

#[derive(Debug, Args)]
struct Move {
    #[command(flatten)]
    common: Common,
    /// The key that this initiator is registered with.
    #[arg(long, value_name = "HEX", value_parser = values::key)]
    key: Key,
    /// The key of the new holder.
    #[arg(long, value_name = "HEX", value_parser = values::key)]
    new_key: Key,
    /// The initiator port to move the reservation to.
    #[arg(long, value_name = "NAME,i,0xISID", value_parser = TransportId::from_text)]
    to: TransportId,
    /// RELATIVE TARGET PORT IDENTIFIER of the target port that the new holder uses; see `pr status`.
    #[arg(long, value_name = "N")]
    port: u16,
    /// Unregister this initiator.
    #[arg(long)]
    unregister: bool,
    /// Keep registrations and the reservation across a power loss.
    #[arg(long)]
    aptpl: bool,
}

impl Action {
    const fn common(&self) -> &Common {
        match self {
            Self::Keys(common) | Self::Status(common) => common,
            Self::Register(register) => &register.common,
            Self::Reserve(hold) | Self::Release(hold) => &hold.common,
            Self::Preempt(preempt) => &preempt.hold.common,
            Self::Clear(clear) => &clear.common,
            Self::Move(moved) => &moved.common,
            Self::ReplaceLost(replace) => &replace.common,
        }
    }

    /// The PERSISTENT RESERVE OUT command to send, or `None` for a query.
    fn command(&self) -> Option<PersistentReserveOut> {
        let with = |key: Key| BasicList { key, ..BasicList::default() };
        Some(match self {
            Self::Keys(_) | Self::Status(_) => return None,
            Self::Register(register) => {
                let list = BasicList {
                    key: register.old_key,
                    service_action_key: register.key,
                    initiator_ports: (!register.also.is_empty()).then(|| register.also.clone()),
                    all_target_ports: register.all_target_ports,
                    activate_persist: register.aptpl,
                };
                if register.ignore {
                    PersistentReserveOut::RegisterAndIgnoreExistingKey(list)
                } else {
                    PersistentReserveOut::Register(list)
                }
            }
            Self::Reserve(hold) => PersistentReserveOut::Reserve(with(hold.key), hold.kind),
            Self::Release(hold) => PersistentReserveOut::Release(with(hold.key), hold.kind),
            Self::Preempt(Preempt { hold, victim, abort, no_abort }) => {
                let list = BasicList { service_action_key: *victim, ..with(hold.key) };
                if *abort || !no_abort {
                    PersistentReserveOut::PreemptAndAbort(list, hold.kind)
                } else {
                    PersistentReserveOut::Preempt(list, hold.kind)
                }
            }
            Self::Clear(clear) => PersistentReserveOut::Clear(with(clear.key)),
            Self::ReplaceLost(replace) => {
                let list = BasicList {
                    service_action_key: replace.key,
                    activate_persist: replace.aptpl,
                    ..BasicList::default()
                };
                PersistentReserveOut::ReplaceLostReservation(list, replace.kind)
            }
            Self::Move(moved) => PersistentReserveOut::RegisterAndMove(RegisterAndMoveList {
                key: moved.key,
                service_action_key: moved.new_key,
                unregister: moved.unregister,
                activate_persist: moved.aptpl,
                relative_target_port: moved.port,
                transport_id: moved.to.clone(),
            }),
        })
    }

    /// Adds advice to an unsupported PREEMPT AND ABORT, and to a REGISTER conflict. That means that `--old-key` does not match the current key (SPC-4
    /// §5.13.7). An unregistered initiator's key is zero.
    fn explain(&self, error: Error) -> Failure {
        let conflict = matches!(&error, Error::Command { error, .. } if error.is_conflict());
        let is_lacking = matches!(&error, Error::Command { error, .. } if error.is_not_supported());
        let (refusal, failure) = (error.to_string(), Failure::from(error));
        if is_lacking && matches!(self.command(), Some(PersistentReserveOut::PreemptAndAbort(..))) {
            let advice = "the target lacks it, as tgt does; with --no-abort, the victim's running writes may still land";
            return Failure { message: format!("{refusal}: {advice}"), ..failure };
        }
        let Self::Register(Register { ignore: false, old_key, .. }) = self else { return failure };
        if !conflict {
            return failure;
        }
        let advice = if *old_key == Key(0) {
            "this initiator is registered already; give its key with --old-key (pr status shows it), or replace it with --ignore"
        } else {
            "this initiator is not registered with the key given in --old-key; see `pr status`, or use --ignore"
        };
        Failure { message: format!("{refusal}: {advice}"), ..failure }
    }
}

pub(super) async fn run(arguments: &Arguments) -> Result<(), Failure> {
    let common = arguments.action.common();
    let (node, lun) = match arguments.action.command() {
        Some(_) => common.connection.open_to_register(&common.url).await?,
        None => common.connection.open(&common.url).await?,
    };
    let json = common.connection.json;
    match (&arguments.action, arguments.action.command()) {
        (_, Some(command)) => {
            until_processed(|| lun.run(&command)).await.map_err(|error| arguments.action.explain(error))?;
            print::done(json, &command, &node);
        }
        (Action::Keys(_), None) => {
            print::keys(json, &until_processed(|| lun.run(&PersistentReadKeys)).await?);
        }
        (_, None) => {
            let full = optional(until_processed(|| lun.run(&PersistentReadFullStatus)).await)?;
            let keys = until_processed(|| lun.run(&PersistentReadKeys)).await?;
            let held = until_processed(|| lun.run(&PersistentReadReservation)).await?;
            let capabilities = optional(until_processed(|| lun.run(&PersistentReportCapabilities)).await)?;
            print::status(json, &keys, held, full.as_ref(), capabilities.as_ref());
        }
    }
    Ok(lun.session().clone().logout().await?)
}

/// Maps an optional query to `None` if it is unsupported or its result exceeds the allocation length.
fn optional<T>(result: Result<T, Error>) -> Result<Option<T>, Failure> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(Error::Command { error: CommandError::Registrations { .. }, .. }) => Ok(None),
        Err(Error::Command { error, .. }) if error.is_not_supported() => Ok(None),
        Err(error) => Err(error.into()),
    }
}
