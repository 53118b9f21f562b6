//! `lunkeep-target ctl`: inspects and reconfigures a running `serve` over its control socket.

mod access;
pub(super) mod client;
mod convert;
mod fault;
mod files;
mod gateway;
mod group;
mod list;
mod lun;
mod preview;
mod progress;
mod save;
mod session;
mod show;
mod snapshot;
mod stop;
mod table;
mod target;

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Subcommand};
use lunkeep_common::text::escape;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{Exit, output};
use crate::http::registry;
use crate::http::routes::{Kind, ROUTES};
use crate::manager::model;
use crate::manager::reservations::ClearReservations;
use crate::settings::control_socket;
use crate::store::StateLocation;
use client::{Client, Failure};

/// Inspect and reconfigure a running server.
#[derive(Debug, Args)]
#[command(after_help = "\
A LUN is named TARGET/NUMBER, or NUMBER if only one target is served. TARGET may be a unique end of its name, such as `lab` for iqn.2026-11.org.example:lab. A server that has a configuration file saves each change there before it answers. See docs/operating/luns.md.

Exit codes: 0 success, 1 refused or failed, 2 invalid command line, 4 cannot connect to the control socket.")]
pub(super) struct CtlArgs {
    #[command(flatten)]
    place: Place,

    /// Print the response as one line of JSON
    #[arg(long, global = true)]
    json: bool,

    /// Make all checks of a change, and show the disks, files and hosts that it would affect
    #[arg(long, global = true)]
    dry_run: bool,
    /// Do not save the change to the configuration file
    #[arg(long, global = true, conflicts_with = "save")]
    temporary: bool,

    /// Fail if the server has no configuration file to save the change in
    #[arg(long, global = true)]
    save: bool,

    /// Refresh at this interval in seconds and show changes (status, reservations, events and every list)
    #[arg(long, global = true, value_name = "SECONDS", num_args = 0..=1, default_missing_value = "2",
          value_parser = clap::value_parser!(u64).range(1..=3600))]
    watch: Option<u64>,

    #[command(subcommand)]
    command: Command,
}

/// Long-poll timeout for events and traced PDUs, in seconds.
const EVENTS_WAIT: u64 = 30;

/// Delay between attempts to reconnect to the server.
const RECONNECT_DELAY: Duration = Duration::from_secs(1);

/// Environment variable with the control socket.
const VARIABLE: &str = "LUNKEEP_CONTROL";

/// Where the control socket is.
#[derive(Debug, Args)]
pub(super) struct Place {
    /// Control socket path printed by `serve` [default: the environment variable LUNKEEP_CONTROL, or this user's only running server]
    #[arg(long, value_name = "PATH", global = true, conflicts_with_all = ["state", "image"])]
    socket: Option<PathBuf>,

    /// State directory given to `serve` with --state or `state`
    #[arg(long, value_name = "DIR", global = true, conflicts_with = "image")]
    state: Option<PathBuf>,

    /// First image given to `serve`; locates a server that has no state directory
    #[arg(long, value_name = "IMAGE", global = true)]
    image: Option<PathBuf>,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Show targets and LUNs with their health
    Status,
    Reservations(ReservationsArgs),
    Events(EventsArgs),
    Reload(ReloadArgs),
    /// Write all temporary changes to the server's configuration file
    Save,
    Drain(DrainArgs),
    /// Stop the server as SIGTERM does, and wait until it has ended
    Stop {
        /// Stop even if a deleted image has the only copy of its data
        #[arg(long)]
        force: bool,
    },
    /// LUNs: list, add, clone, detach, convert, remove, grow, limit, update, snapshot, reset, reopen, eject, insert
    #[command(subcommand)]
    Lun(lun::Command),
    /// Snapshots of all LUNs, or those of one target: create, list, revert, delete, cancel
    Snapshot(snapshot::SnapshotArgs),
    /// Targets: list, add, login, redirect, remove
    #[command(subcommand)]
    Target(target::Command),
    /// Initiators, addresses and CHAP accounts: show, allow, revoke, others, from, set-chap, remove-chap
    Access(access::AccessArgs),
    /// Sessions: list, connections, logout, kick, trace
    #[command(subcommand)]
    Session(session::Command),
    /// Gateways of RBD LUNs: list, move, drain
    #[command(subcommand)]
    Gateway(gateway::Command),
    /// The configuration that gateways share: show, apply
    #[command(subcommand)]
    Group(group::Command),
    /// Inject faults for testing, if `serve` allows it: delay, fail or drop commands, corrupt data, isolate nodes, simulate power loss
    #[command(subcommand)]
    Fault(fault::Command),
}

/// Show registrations and reservation holders or their history, or clear them
#[derive(Debug, Args)]
struct ReservationsArgs {
    /// Show only this LUN [default: all LUNs with registrations]
    lun: Option<String>,
    /// Show recent changes from the audit trail
    #[arg(long, value_name = "ENTRIES", requires = "lun", num_args = 0..=1, default_missing_value = "100")]
    history: Option<usize>,
    /// Remove the LUN's reservation and all registrations, so that fenced nodes can write again. Without --force,
    /// it only names the registrants
    #[arg(long, requires = "lun", conflicts_with = "history")]
    clear: bool,
    /// Confirm --clear
    #[arg(long, requires = "clear")]
    force: bool,
}

/// Show recent events: sessions, reservation changes and configuration changes
#[derive(Debug, Args)]
struct EventsArgs {
    /// Show only events after this number
    #[arg(long, value_name = "NUMBER")]
    after: Option<u64>,
    /// Show only this many of the most recent entries
    #[arg(long, value_name = "EVENTS")]
    last: Option<usize>,
    /// Also show routine events, such as registrations and repeated logins, and the SCSI detail of each.
    /// `--json` always includes both
    #[arg(long)]
    all: bool,
}

/// Refuse new logins and ask initiators to log out, for maintenance
#[derive(Debug, Args)]
struct DrainArgs {
    /// Seconds to wait for initiators to log out [default: 2]
    #[arg(long, value_name = "SECONDS")]
    within: Option<u16>,
    /// Accept logins again
    #[arg(long, conflicts_with = "within")]
    off: bool,
}

/// Reload the configuration and apply only the differences, as SIGHUP does
#[derive(Debug, Args)]
struct ReloadArgs {
    /// Show changes without applying them
    #[arg(long)]
    check: bool,
    /// Go on even if a logged-in initiator has seen a different disk at a LUN number, a writing host is cut off, or
    /// the only copy of some data is dropped
    #[arg(long)]
    force: bool,
}

impl Place {
    pub(super) fn socket(&self) -> Result<PathBuf, Failure> {
        self.usual_socket().map(registry::locate)
    }

    fn usual_socket(&self) -> Result<PathBuf, Failure> {
        match (&self.socket, &self.state, &self.image) {
            (Some(socket), ..) => Ok(socket.clone()),
            (None, Some(state), _) => Ok(state.join(control_socket::NAME)),
            (None, None, Some(image)) => {
                let image =
                    image.canonicalize().map_err(|e| Failure::Usage(format!("{}: {e}", image.display())))?;
                Ok(StateLocation::BesideImage.folder_of(&image).join(control_socket::NAME))
            }
            (None, None, None) => match std::env::var_os(VARIABLE) {
                Some(socket) if socket.is_empty() => Err(Failure::Usage(format!(
                    "{VARIABLE} is empty, as for a server without a control socket; use --socket PATH"
                ))),
                Some(socket) => Ok(socket.into()),
                None => only_server(),
            },
        }
    }
}

/// The control socket of this user's only running server.
fn only_server() -> Result<PathBuf, Failure> {
    let problem = match registry::sockets().as_deref() {
        Ok([only]) => return Ok(only.clone()),
        Ok([]) => "no server of this user is running".into(),
        Ok(all) => {
            let all: Vec<_> = all.iter().map(|socket| socket.to_string_lossy()).collect();
            format!("this user runs {} servers ({})", all.len(), all.join(", "))
        }
        Err(error) => error.to_string(),
    };
    Err(Failure::Usage(format!(
        "no server specified, and {problem}: use --socket PATH, --state DIR or --image IMAGE, or set {VARIABLE}; `serve` \
         prints its control socket at startup"
    )))
}

/// The client and output options of a `ctl` command.
struct CtlContext {
    client: Client,
    json: bool,
    /// `--temporary` or `--save`.
    temporary: Option<bool>,
    dry_run: bool,
    watch: Option<Duration>,
}

impl CtlContext {
    /// Prints a response, as JSON or formatted by `show`.
    fn print<A: DeserializeOwned>(
        &self,
        value: serde_json::Value,
        show: impl FnOnce(&A) -> String,
    ) -> Result<(), Failure> {
        if self.json {
            output::line(value);
        } else {
            output::line(show(&serde_json::from_value(printable(value))?));
        }
        Ok(())
    }

    /// Prints the response to a GET, once or with `--watch` whenever it changes.
    fn get<A: DeserializeOwned>(&self, path: &str, show: impl Fn(&A) -> String) -> Result<(), Failure> {
        let Some(pause) = self.watch else { return self.print(self.fetch(path)?, show) };
        let mut last = None;
        let mut value: serde_json::Value = self.fetch(path)?;
        loop {
            if last.as_ref() != Some(&value) {
                if self.json {
                    output::line(&value);
                } else {
                    output::screen(show(&serde_json::from_value(printable(value.clone()))?));
                }
                last = Some(value);
            }
            std::thread::sleep(pause);
            value = self.fetch_again(path, path)?;
        }
    }

    /// Sends a GET and returns the response without printing it.
    fn fetch<A: DeserializeOwned>(&self, path: &str) -> Result<A, Failure> {
        self.refuse_save()?;
        self.refuse_dry_run()?;
        self.client.get(path)
    }

    /// Like [`CtlContext::fetch`], but retries while the server is down, as `--watch` requires. The retries
    /// request the URL path `restarted` instead of `path`.
    fn fetch_again<A: DeserializeOwned>(&self, path: &str, restarted: &str) -> Result<A, Failure> {
        let mut answer = self.fetch(path);
        if answer.as_ref().is_err_and(Failure::is_server_down) {
            output::note("lost the connection to the server; retrying");
            while answer.as_ref().is_err_and(Failure::is_server_down) {
                std::thread::sleep(RECONNECT_DELAY);
                answer = self.fetch(restarted);
            }
        }
        answer
    }

    /// Prints the recent events. With `--watch`, keeps polling for new events and printing them.
    fn events(&self, &EventsArgs { after, last, all }: &EventsArgs) -> Result<(), Failure> {
        let mut path = format!("/v1/events?after={}", after.unwrap_or(0));
        // The server's limit would count the routine events too.
        path.extend(last.filter(|_| all || self.json).map(|last| format!("&limit={last}")));
        if self.watch.is_none() {
            return self.get(&path, |events| match show::events(events, all, last) {
                lines if lines.is_empty() => "nothing happened".into(),
                lines => lines.join("\n"),
            });
        }
        let mut answer: model::Events = self.fetch(&path)?;
        let mut limit = last;
        let mut newest: Option<model::Event> = None;
        loop {
            // A server that has restarted may have kept the events that were printed already.
            if let Some(newest) = &newest {
                answer.events.retain(|event| event.number > newest.number || event.time > newest.time);
            }
            newest = answer.events.last().cloned().or(newest);
            if self.json {
                for event in &answer.events {
                    output::line(serde_json::to_string(event)?);
                }
            } else {
                show::events(&answer, all, limit.take()).into_iter().for_each(output::row);
            }
            // After a server restart, fetch all events, because their numbers may have started over.
            let path = format!("/v1/events?after={}&wait={EVENTS_WAIT}", answer.last);
            answer = self.fetch_again(&path, "/v1/events")?;
        }
    }

    /// Rejects `--watch`.
    fn once(&self) -> Result<(), Failure> {
        match self.watch {
            None => Ok(()),
            Some(_) => Err(Failure::Usage(
                "--watch works only with status, reservations, events and the list commands".into(),
            )),
        }
    }

    /// Sends a change that is not part of the configuration.
    fn post<A: DeserializeOwned>(
        &self,
        path: &str,
        request: &impl Serialize,
        show: impl FnOnce(&A) -> String,
    ) -> Result<(), Failure> {
        self.refuse_save()?;
        self.send(path, serde_json::to_value(request)?, show)
    }

    /// Prints the response to a POST, which after `--dry-run` is a preview.
    fn send<A: DeserializeOwned>(
        &self,
        path: &str,
        mut request: serde_json::Value,
        show: impl FnOnce(&A) -> String,
    ) -> Result<(), Failure> {
        self.once()?;
        if !self.dry_run {
            return self.print(self.client.post(path, &request)?, show);
        }
        if !ROUTES.iter().any(|route| route.path == path && route.kind != Kind::Plain) {
            self.refuse_dry_run()?;
        }
        request["dry_run"] = true.into();
        self.print(self.client.post(path, &request)?, preview::show)
    }

    fn refuse_dry_run(&self) -> Result<(), Failure> {
        if self.dry_run {
            return Err(Failure::Usage(
                "--dry-run works only with changes, apart from `fault` and `snapshot cancel`".into(),
            ));
        }
        Ok(())
    }
}

/// Runs a `ctl` command.
#[must_use]
pub(super) fn run(args: &CtlArgs) -> Exit {
    let done = args.place.socket().and_then(|socket| {
        let watch = args.watch.map(Duration::from_secs);
        let temporary = (args.temporary || args.save).then_some(args.temporary);
        let Place { socket: named, state, image } = &args.place;
        let mut client = Client::new(socket);
        client.is_default = named.is_none() && state.is_none() && image.is_none();
        let context = CtlContext { client, json: args.json, temporary, dry_run: args.dry_run, watch };
        match &args.command {
            Command::Status => context.get("/v1/status", table::status),
            Command::Reservations(ReservationsArgs { lun: Some(lun), clear: true, force, .. }) => {
                let request = ClearReservations { lun: lun.clone(), generation: None, force: *force };
                context.post("/v1/reservations/clear", &request, show::reservations_cleared)
            }
            Command::Reservations(ReservationsArgs { lun: Some(lun), history: Some(limit), .. }) => {
                let path = format!("/v1/reservations/history?lun={}&limit={limit}", escaped(lun));
                context.get::<model::History>(&path, show::history)
            }
            Command::Reservations(ReservationsArgs { lun, .. }) => {
                let asked = lun.as_deref().map(|lun| format!("?lun={}", escaped(lun)));
                let path = format!("/v1/reservations{}", asked.unwrap_or_default());
                context.get::<model::Reservations>(&path, show::reservations)
            }
            Command::Events(args) => context.events(args),
            Command::Drain(DrainArgs { within, off }) => {
                context.post("/v1/drain", &model::Drain { off: *off, within: *within }, show::drained)
            }
            Command::Reload(ReloadArgs { check, force }) => {
                context.post("/v1/reload", &model::Reload { check: *check, force: *force }, show::reloaded)
            }
            Command::Stop { force } => stop::run(&context, *force),
            Command::Save => save::all(&context),
            Command::Lun(command) => lun::run(&context, command),
            Command::Snapshot(args) => snapshot::run(&context, args),
            Command::Target(command) => target::run(&context, command),
            Command::Access(args) => access::run(&context, args),
            Command::Session(command) => session::run(&context, command),
            Command::Gateway(command) => gateway::run(&context, command),
            Command::Group(command) => group::run(&context, command),
            Command::Fault(command) => fault::run(&context, command),
        }
    });
    done.map_or_else(|failure| failure.report(), |()| Exit::Success)
}

/// Escapes the control characters in every string of a response, before it is laid out in lines and columns.
fn printable(value: serde_json::Value) -> serde_json::Value {
    use serde_json::Value;
    match value {
        Value::String(text) => escape(text).into(),
        Value::Array(items) => items.into_iter().map(printable).collect(),
        Value::Object(members) => members.into_iter().map(|(name, value)| (name, printable(value))).collect(),
        other => other,
    }
}

/// Appends a `target` query parameter to the URL `path`, if a target is given.
fn of_target(path: &str, target: Option<&str>) -> String {
    target.map_or(path.into(), |target| format!("{path}?target={}", escaped(target)))
}

/// Percent-encodes a name for a query string.
fn escaped(text: &str) -> String {
    const ESCAPED: &AsciiSet =
        &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b':').remove(b'/');
    utf8_percent_encode(text, ESCAPED).to_string()
}

/// Makes a path absolute, since the server has another working directory.
fn absolute(path: &Path) -> Result<PathBuf, Failure> {
    std::path::absolute(path).map_err(|error| Failure::Usage(format!("{}: {error}", path.display())))
}
