//! `cluster`: queries a node daemon, and sends it commands.

mod check;
mod migrations;
mod sockets;

use std::fmt::Display;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Subcommand};
use serde::de::DeserializeOwned;
use tokio::io::{AsyncBufReadExt as _, BufReader, Lines};
use tokio::net::UnixStream;
use tokio::time::timeout;

use super::failure::{Exit, Failure};
use super::output;
use crate::limits::CONTROL_LIMIT;
use crate::node_daemon::control::{AdminCommand, Reply, Request};
use crate::node_daemon::journal::Entry;
use crate::node_daemon::status::{BLOCKED, GroupStatus, Status, UNKNOWN};
use crate::supervisor::send;
use migrations::Migrations;

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// Control socket of any node daemon that has quorum [default: that of the service, or the only one
    /// under the default state directory].
    #[arg(long, value_name = "PATH", env = "LUNKEEP_NODE_SOCKET", global = true)]
    socket: Option<PathBuf>,
    /// Find the node daemons of this machine from the cluster's configuration file, instead of `--socket`.
    #[arg(long, value_name = "FILE", global = true)]
    config: Option<PathBuf>,
    /// Print JSON.
    #[arg(long, global = true)]
    json: bool,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Show nodes, groups and resources.
    Status {
        /// Refresh after each change.
        #[arg(long)]
        watch: bool,
    },
    /// Check that every group would survive the loss of its owner, and that no node has a problem.
    ///
    /// Exits with 1 if not. Without `--move` it changes nothing.
    Check {
        /// Also move each running group to each of its other nodes, and back. Each move interrupts the group.
        /// Other commands take precedence, and an interrupted check puts the group back.
        #[arg(long = "move")]
        moves: bool,
        /// Seconds to wait for each move.
        #[arg(long, value_name = "SECONDS", default_value_t = 60, requires = "moves", value_parser = clap::value_parser!(u64).range(1..))]
        wait: u64,
    },
    /// Make this machine's node read its configuration file again, as SIGHUP does. Run it on every node.
    ///
    /// Groups and resources that have not changed keep running. A change that needs a restart is refused.
    Reload,
    /// Show the node's recent events.
    Events {
        /// Follow new events.
        #[arg(long)]
        watch: bool,
    },
    /// Move a group to a node. It stays there as long as that node can run it.
    ///
    /// A resource that can migrate keeps running. If its migration fails, the group stays where it is.
    Move {
        /// Group name.
        group: String,
        /// Node name.
        node: String,
        /// Stop and start resources that could migrate.
        #[arg(long)]
        cold: bool,
        #[command(flatten)]
        wait: Wait,
    },
    /// Stop a resource group on all nodes, and keep it stopped until `cluster start`.
    Stop {
        /// Group name.
        group: String,
        #[command(flatten)]
        wait: Wait,
    },
    /// Return a group to its configured placement: undo `move` and `stop`, clear its failure count, and retry a
    /// failed stop.
    Start {
        /// Group name.
        group: String,
        #[command(flatten)]
        wait: Wait,
    },
    /// Move all groups off a node, and start none there until `undrain`.
    Drain {
        /// Node name.
        node: String,
        /// Stop and start resources that could migrate.
        #[arg(long)]
        cold: bool,
        #[command(flatten)]
        wait: Wait,
    },
    /// Allow a node to run groups again.
    Undrain {
        /// Node name.
        node: String,
    },
    /// Let a group start although it may still be active on a node.
    ///
    /// Use this after a failed stop, or for a silent node that has another file. First make sure that no resource is
    /// active there, for example by powering the node off. Otherwise it will be active on two nodes.
    Unblock {
        /// Group name.
        group: String,
        /// Node name, or the ID of a node that is no longer in the file.
        node: String,
    },
}

#[derive(Debug, Args)]
struct Wait {
    /// Seconds to wait for the change to take effect; 0: do not wait. A live migration does not count.
    #[arg(long = "wait", value_name = "SECONDS", default_value_t = 60)]
    seconds: u64,
}

pub(super) async fn run(arguments: &Arguments) -> Result<(), Failure> {
    let paths = match (&arguments.config, &arguments.socket) {
        (Some(config), _) => sockets::of_cluster(config)?,
        (None, Some(path)) => vec![path.clone()],
        (None, None) => vec![sockets::only()?],
    };
    let path = with_quorum(&paths).await;
    let (order, wait) = match &arguments.command {
        Command::Status { watch } => return status(&path, arguments.json, *watch).await,
        Command::Events { watch } => return events(&path, arguments.json, *watch).await,
        Command::Check { moves, wait } => {
            return check::run(&path, arguments.json, moves.then_some(*wait)).await;
        }
        Command::Reload => return reload(&paths, arguments.json).await,
        Command::Move { group, node, cold, wait } => {
            (AdminCommand::Move { group: group.clone(), node: node.clone(), cold: *cold }, wait.seconds)
        }
        Command::Stop { group, wait } => (AdminCommand::Stop { group: group.clone() }, wait.seconds),
        Command::Start { group, wait } => (AdminCommand::Start { group: group.clone() }, wait.seconds),
        Command::Drain { node, cold, wait } => {
            (AdminCommand::Drain { node: node.clone(), cold: *cold }, wait.seconds)
        }
        Command::Undrain { node } => (AdminCommand::Undrain { node: node.clone() }, 0),
        Command::Unblock { group, node } => {
            (AdminCommand::Unblock { group: group.clone(), node: node.clone() }, 0)
        }
    };
    submit(&path, &order, wait).await?;
    if arguments.json { status(&path, true, false).await } else { Ok(()) }
}

/// Chooses among the daemons of one cluster, and prefers one that has quorum.
async fn with_quorum(paths: &[PathBuf]) -> PathBuf {
    for path in paths.iter().filter(|_| paths.len() > 1) {
        if current(path).await.is_ok_and(|status| status.quorate) {
            return path.clone();
        }
    }
    paths.first().cloned().unwrap_or_default()
}

async fn current(path: &Path) -> Result<Status, Failure> {
    ask(path, &Request::Status).await?.prompt().await?.ok_or_else(|| silent(path))
}

/// Sends an admin command, and waits up to `wait` seconds for its effect.
async fn submit(path: &Path, order: &AdminCommand, wait: u64) -> Result<(), Failure> {
    request(path, &Request::Command(order.clone())).await?;
    if wait > 0 { settle(path, order, wait).await } else { Ok(()) }
}

/// Sends a request that the daemon accepts or refuses.
async fn request(path: &Path, request: &Request) -> Result<(), Failure> {
    let mut client = ask(path, request).await?;
    match client.prompt().await.and_then(|answer| answer.ok_or_else(|| silent(path))) {
        Ok(Reply::Done) => Ok(()),
        Ok(Reply::Refused(reason)) => Err(Failure::local(reason)),
        Err(failure) => {
            let failure = Failure { exit: Exit::Lost, ..failure };
            Err(failure.while_doing("the command may or may not have been accepted"))
        }
    }
}

async fn reload(paths: &[PathBuf], json: bool) -> Result<(), Failure> {
    let mut reloaded = Vec::new();
    for path in paths {
        request(path, &Request::Reload).await?;
        reloaded.push(current(path).await?);
    }
    let Some(last) = reloaded.last() else { return Ok(()) };
    if json {
        output::json(last);
        return Ok(());
    }
    let names: Vec<_> = reloaded.iter().map(|status| status.node.as_str()).collect();
    output::line(format_args!("reloaded {}", names.join(", ")));
    for node in
        last.nodes.iter().filter(|node| !node.same_configuration && !names.contains(&node.name.as_str()))
    {
        output::note(format_args!(
            "note: {} has another configuration; copy the file there, and reload it too",
            node.name
        ));
    }
    Ok(())
}

/// Waits up to `seconds` for the admin command `order` to take effect.
async fn settle(path: &Path, order: &AdminCommand, seconds: u64) -> Result<(), Failure> {
    let mut last = Failure { exit: Exit::Lost, message: "the node daemon stopped responding".into() };
    let (failure, when) = match reach(path, order, Duration::from_secs(seconds), &mut last).await {
        Ok(Outcome::Reached) => return Ok(()),
        Ok(Outcome::Failed(failure)) => return Err(failure),
        Ok(Outcome::Prevented) => (last, String::new()),
        Ok(Outcome::TimedOut) => (last, format!(" after {seconds} s")),
        Err(failure) => (Failure { exit: Exit::Lost, ..failure }, String::new()),
    };
    let what = if failure.exit == Exit::Lost { "not confirmed" } else { "not in effect" };
    Err(failure.while_doing(format_args!("the command was accepted, but is {what}{when}")))
}

/// How the wait for an admin command has ended.
enum Outcome {
    Reached,
    /// A resource that failed to stop or to start keeps the command from taking effect.
    Prevented,
    Failed(Failure),
    TimedOut,
}

/// Watches the cluster status until the admin command `order` has taken effect, for at most `limit`. Stores the
/// latest reason for waiting in `last`.
async fn reach(
    path: &Path,
    order: &AdminCommand,
    limit: Duration,
    last: &mut Failure,
) -> Result<Outcome, Failure> {
    let mut migrations = Migrations::new(order, limit);
    let Ok(client) = timeout(limit, ask(path, &Request::Watch)).await else { return Ok(Outcome::TimedOut) };
    let mut client = client?;
    let mut is_noted = false;
    let mut revision = None;
    loop {
        let Ok(answer) = timeout(migrations.time_left(), client.answer()).await else {
            return Ok(migrations.failure().map_or(Outcome::TimedOut, Outcome::Failed));
        };
        let Some(status) = answer? else { return Err(silent(path)) };
        migrations.follow(&status);
        if migrations.failure().is_some() {
            continue;
        }
        let Some(open) = open(order, &status) else { return Ok(Outcome::Reached) };
        if let AdminCommand::Move { group, .. } = order
            && let Some(current) = status.group(group).and_then(|group| group.revision)
            && *revision.get_or_insert(current) != current
        {
            return Ok(Outcome::Failed(Failure::local(format!("another command has placed {group} since"))));
        }
        *last = open;
        if let AdminCommand::Move { group, node, .. } | AdminCommand::Try { group, node, .. } = order
            && let Some(group) = status.group(group)
            && group.nodes.iter().any(|share| share.name == *node && share.fitness == "failed")
        {
            return Ok(Outcome::Prevented);
        }
        if let AdminCommand::Try { group, node, revision } = order
            && (status.is_drained(node)
                || status.group(group).is_some_and(|group| group.is_placed_since(*revision)))
        {
            return Ok(Outcome::Prevented);
        }
        let group =
            unsettled(order, &status).filter(|group| status.quorate && group.blockers().next().is_some());
        match (order, group) {
            (AdminCommand::Start { group }, Some(_)) => {
                if !std::mem::replace(&mut is_noted, true) {
                    output::note(format_args!(
                        "note: {group} is blocked; waiting for another attempt to stop it"
                    ));
                }
            }
            // The group failed to stop on one node, but other nodes are still stopping it, so keep waiting.
            (AdminCommand::Stop { .. }, Some(group)) if group.state != BLOCKED => {}
            (_, Some(_)) => return Ok(Outcome::Prevented),
            (_, None) => {}
        }
    }
}

/// Returns an error that explains why the admin command has not taken effect in `status`, or `None` if it
/// has. [`Exit::Lost`] means that the outcome is unknown.
fn open(order: &AdminCommand, status: &Status) -> Option<Failure> {
    if !status.quorate {
        let message = format!("{} has lost quorum and knows only its own state", status.node);
        return Some(Failure { exit: Exit::Lost, message });
    }
    let group = unsettled(order, status)?;
    if let Some(reason) = group.explain_block() {
        return Some(Failure::local(reason));
    }
    let is_open = |name: &&str| match order {
        AdminCommand::Drain { node, .. } => name == node,
        _ => group.state == UNKNOWN,
    };
    let silent: Vec<_> = group.doubtful().filter(is_open).collect();
    if silent.is_empty() {
        return Some(Failure::local(describe(group)));
    }
    let message = format!("{} may be on {}, which does not respond", group.name, silent.join(" or "));
    Some(Failure { exit: Exit::Lost, message })
}

/// Finds a resource group that has not yet reached the state that the admin command requests.
fn unsettled<'a>(order: &AdminCommand, status: &'a Status) -> Option<&'a GroupStatus> {
    let is = |name: &str, state: &str, node: Option<&str>| {
        let there = |group: &GroupStatus| node.is_none_or(|node| group.node.as_deref() == Some(node));
        status.group(name).filter(|group| group.state != state || !there(group))
    };
    match order {
        AdminCommand::Move { group, node, .. } | AdminCommand::Try { group, node, .. } => {
            is(group, "online", Some(node))
        }
        AdminCommand::Stop { group } => is(group, "down", None),
        AdminCommand::Start { group } => is(group, "online", None),
        AdminCommand::Drain { node, .. } => {
            let elsewhere = |group: &GroupStatus| {
                group.nodes.iter().any(|share| share.fitness == "able" && share.name != *node)
            };
            let is_free = |group: &GroupStatus| {
                group.nodes.iter().all(|share| share.name != *node || share.state == "away")
            };
            let settled = |group: &GroupStatus| match group.state.as_str() {
                "offline" => !elsewhere(group),
                state => ["online", "down", BLOCKED, UNKNOWN].contains(&state),
            };
            status.groups.iter().find(|group| !is_free(group) || !settled(group))
        }
        AdminCommand::Undrain { .. } | AdminCommand::Unblock { .. } | AdminCommand::Return { .. } => None,
    }
}

fn describe(group: &GroupStatus) -> String {
    let node = group.node.as_ref().map(|node| format!(" on {node}")).unwrap_or_default();
    let troubles = group.nodes.iter().filter(|share| share.fitness != "able").map(|share| {
        let trouble = share.trouble.as_ref().map(|trouble| format!(" ({trouble})")).unwrap_or_default();
        format!("; {}: {}{trouble}", share.name, share.fitness)
    });
    let stopping = group.resources.iter().find(|resource| resource.state == "stopping").map(|resource| {
        format!(
            "; {} may take until its `stop_timeout`, so watch `cluster status`, or give a longer --wait",
            resource.name
        )
    });
    format!(
        "{} is {}{node}{}{}",
        group.name,
        group.state,
        troubles.collect::<String>(),
        stopping.unwrap_or_default()
    )
}

async fn status(path: &Path, json: bool, watch: bool) -> Result<(), Failure> {
    let question = if watch { Request::Watch } else { Request::Status };
    let mut client = ask(path, &question).await?;
    let mut next = Some(client.prompt::<Status>().await?.ok_or_else(|| silent(path))?);
    while let Some(status) = next {
        match (json, watch) {
            // One line per update, so that a script can read them.
            (true, true) => output::line(serde_json::to_string(&status).unwrap_or_default()),
            (true, false) => output::json(&status),
            (false, _) => show(&status),
        }
        next = if watch { client.answer().await? } else { None };
    }
    Ok(())
}

fn show(status: &Status) {
    let there = status.nodes.iter().filter(|node| node.state != "absent").count();
    let view = match (status.quorate, status.view) {
        (true, Some(view)) => format!("{there} of {} nodes, view {view}", status.nodes.len()),
        _ => "no quorum: only local state is known".to_owned(),
    };
    output::line(format_args!("{}, as {} sees it: {view}", status.cluster, status.node));
    let mut rows = vec![["NODE", "STATE"].map(str::to_owned)];
    for node in &status.nodes {
        let drained = if node.drained { ", drained" } else { "" };
        let differs = if node.same_configuration { "" } else { ", configuration differs" };
        let state = if node.is_excluded() { "excluded" } else { &node.state };
        let cgroups = if node.cgroups { ", with cgroups" } else { "" };
        rows.push([node.name.clone(), format!("{state}{drained}{differs}{cgroups}")]);
    }
    table(&rows);
    let mut rows = vec![["GROUP", "STATE", "NODE", "RESOURCES"].map(str::to_owned)];
    for group in &status.groups {
        let resources =
            group.resources.iter().map(|resource| format!("{} {}", resource.name, resource.state));
        let through = group.through.as_ref().map(|node| format!(" through {node}")).unwrap_or_default();
        let holders: Vec<&str> = group.holders().collect();
        let node = match &holders[..] {
            [] if group.state == UNKNOWN => group.doubtful().collect::<Vec<_>>().join(" or "),
            [] => group.node.clone().unwrap_or_else(|| "-".to_owned()),
            holders => format!("{}{through}", holders.join(", ")),
        };
        let mut last = resources.collect::<Vec<_>>().join(", ");
        for share in group.nodes.iter().filter(|share| share.trouble.is_some()) {
            last += &format!("; {}: {}", share.name, share.trouble.as_deref().unwrap_or_default());
        }
        if let Some(migration) = &group.migration {
            last += &format!("; {migration}");
        } else if let Some(failure) = &group.migration_failure {
            last += &format!("; its last migration has failed ({failure})");
        }
        rows.push([group.name.clone(), group.state.clone(), node, last]);
    }
    table(&rows);
    status.groups.iter().filter_map(GroupStatus::explain_block).for_each(output::line);
    check::show_findings(status);
}

fn table<const N: usize>(rows: &[[String; N]]) {
    let width = |column: usize| rows.iter().map(|row| row[column].chars().count()).max().unwrap_or(0);
    for row in rows {
        // The last column may be too wide to pad.
        let padded =
            row[..N - 1].iter().enumerate().map(|(column, cell)| format!("{cell:<0$}  ", width(column)));
        output::line((padded.collect::<String>() + &row[N - 1]).trim_end());
    }
}

async fn events(path: &Path, json: bool, watch: bool) -> Result<(), Failure> {
    let mut client = ask(path, &Request::Events { follow: watch }).await?;
    let mut next = client.prompt().await?;
    while let Some(record) = next {
        if json {
            output::line(serde_json::to_string(&record).unwrap_or_default());
        } else {
            show_event(record);
        }
        next = if watch { client.answer().await? } else { client.prompt().await? };
    }
    Ok(())
}

fn show_event(record: Entry) {
    let day = record.time / 1000 % 86400;
    let (hour, minute, second) = (day / 3600, day / 60 % 60, day % 60);
    let about = [record.group, record.resource].into_iter().flatten().collect::<Vec<_>>().join("/");
    let line = format!(
        "{hour:02}:{minute:02}:{second:02}.{:03} {} {} {about} {}",
        record.time % 1000,
        record.node,
        record.event,
        record.detail
    );
    output::line(line.trim_end());
}

struct Client {
    path: PathBuf,
    lines: Lines<BufReader<UnixStream>>,
}

impl Client {
    async fn answer<T: DeserializeOwned>(&mut self) -> Result<Option<T>, Failure> {
        let Some(line) = self.lines.next_line().await.map_err(|error| no_answer(&self.path, error))? else {
            return Ok(None);
        };
        match serde_json::from_str(&line) {
            Ok(answer) => Ok(Some(answer)),
            Err(error) => match serde_json::from_str(&line) {
                Ok(Reply::Refused(reason)) => Err(Failure::local(reason)),
                _ => {
                    Err(no_answer(&self.path, format!("incompatible response from the node daemon: {error}")))
                }
            },
        }
    }

    /// Reads a response with a timeout. Use it for requests that a healthy daemon answers immediately.
    async fn prompt<T: DeserializeOwned>(&mut self) -> Result<Option<T>, Failure> {
        let limit = 2 * CONTROL_LIMIT;
        let stuck = format!("the node daemon did not respond within {} s; try another node", limit.as_secs());
        timeout(limit, self.answer()).await.unwrap_or_else(|_| Err(no_answer(&self.path, stuck)))
    }
}

async fn ask(path: &Path, request: &Request) -> Result<Client, Failure> {
    let connect = async {
        let mut stream = UnixStream::connect(path).await?;
        send(&mut stream, request).await?;
        Ok(Client { path: path.to_owned(), lines: BufReader::new(stream).lines() })
    };
    let timed_out = |_| Err(io::Error::other("the connection timed out"));
    timeout(CONTROL_LIMIT, connect).await.unwrap_or_else(timed_out).map_err(|error| Failure {
        exit: Exit::Unreachable,
        message: format!("cannot connect to a node daemon at {}: {error}", path.display()),
    })
}

fn no_answer(path: &Path, cause: impl Display) -> Failure {
    Failure { exit: Exit::Unreachable, message: format!("{}: {cause}", path.display()) }
}

fn silent(path: &Path) -> Failure {
    no_answer(path, "the node daemon closed the connection without responding")
}

#[cfg(test)]
mod tests;
