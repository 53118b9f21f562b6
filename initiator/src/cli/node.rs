//! `node`, the node daemon, and `guard`, the watchdog process that it starts for each group.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use serde_json::json;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

use super::failure::{Exit, Failure};
use super::output;
use super::signals::Signals;
use crate::cluster::keys::NodeId;
use crate::node_daemon::daemon::{self, control_socket};
use crate::node_daemon::settings::{ClusterSettings, PathLost};
use crate::node_daemon::{guard, preflight, settings};
use crate::tasks;

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// Cluster configuration, the same on all nodes (docs/reference/cluster-configuration.md).
    #[arg(value_name = "FILE")]
    config: PathBuf,
    /// Name of this node in the configuration [default: the host name].
    #[arg(long, value_name = "NODE")]
    name: Option<String>,
    /// Directory for this node's identity, event log and control socket [default: CLUSTER/NODE under the
    /// configured `state` directory, or under $XDG_STATE_HOME/lunkeep/node].
    #[arg(long, value_name = "DIR")]
    state: Option<PathBuf>,
    /// Check the configuration for this node, print a summary and exit. Use `--name` to check it for another node.
    #[arg(long)]
    pub(super) check: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

pub(super) async fn run(arguments: &Arguments) -> Result<ExitCode, Failure> {
    // Listen at once, so that a reload during the start does not kill the daemon.
    let hangups = hangups()?;
    let (cluster, node) = match settings::load(&arguments.config, arguments.name.as_deref()) {
        Ok(loaded) => loaded,
        Err(error) => {
            output::error_lines(&error);
            return Ok(Failure::from(error).exit.into());
        }
    };
    for note in settings::secrets::exposed(&cluster, node) {
        output::note(format_args!("note: {note}"));
    }
    let folder = arguments.state.clone().or_else(|| state_directory(&cluster, node));
    let folder =
        folder.ok_or_else(|| Failure::usage("neither XDG_STATE_HOME nor HOME is set; use --state DIR"))?;
    let notes = preflight::check(&cluster, node, &folder, arguments.check && arguments.name.is_some())?;
    if arguments.check {
        for note in notes {
            output::note(format_args!("note: {note}"));
        }
        let findings = preflight::check_resources(&cluster, node);
        findings.notes.iter().for_each(|note| output::note(format_args!("note: {note}")));
        if !findings.errors.is_empty() {
            findings.errors.iter().for_each(output::error);
            return Ok(Exit::Usage.into());
        }
        show(arguments, &cluster, node);
        return Ok(Exit::Success.into());
    }
    let mut signals = Signals::listen_as_daemon()?;
    let (end, ends) = mpsc::channel(2);
    tasks::spawn(async move {
        loop {
            signals.next().await;
            // Stop forwarding signals once the daemon has exited.
            if end.send(()).await.is_err() {
                return;
            }
        }
    });
    output::note(format_args!(
        "node {} of {}; lunkeep-initiator cluster --socket {} status",
        cluster.name_of(node),
        cluster.name,
        control_socket(&folder).display()
    ));
    daemon::serve(cluster, node, folder, ends, hangups).await?;
    Ok(Exit::Success.into())
}

/// Gets a message for each SIGHUP.
fn hangups() -> Result<mpsc::Receiver<()>, Failure> {
    let mut signal =
        signal(SignalKind::hangup()).map_err(|error| Failure::local(format!("no signals: {error}")))?;
    let (hangup, hangups) = mpsc::channel(1);
    tasks::spawn(async move { while signal.recv().await.is_some() && hangup.send(()).await.is_ok() {} });
    Ok(hangups)
}

/// Runs the watchdog process, outside the tokio runtime that other subcommands use.
pub(super) fn run_guard(cgroup: Option<PathBuf>) -> Result<ExitCode, Failure> {
    guard::main(cgroup).map_err(|error| Failure::local(format!("the watchdog failed: {error}")))?;
    Ok(Exit::Success.into())
}

/// Runs the subreaper process, outside the tokio runtime that other subcommands use.
pub(super) fn run_subreaper() -> Result<ExitCode, Failure> {
    guard::run_subreaper()
        .map_err(|error| Failure::local(format!("the subreaper of a program failed: {error}")))?;
    Ok(Exit::Success.into())
}

/// The default parent of the nodes' state directories.
pub(super) fn default_folder() -> Option<PathBuf> {
    let from = |variable, tail: &str| {
        let folder = std::env::var_os(variable).map(PathBuf::from).filter(|path| path.is_absolute());
        folder.map(|path| path.join(tail))
    };
    from("XDG_STATE_HOME", "lunkeep/node").or_else(|| from("HOME", ".local/state/lunkeep/node"))
}

/// The state directory of a node that runs without `--state`.
pub(super) fn state_directory(cluster: &ClusterSettings, node: NodeId) -> Option<PathBuf> {
    Some(cluster.state.clone().or_else(default_folder)?.join(&cluster.name).join(cluster.name_of(node)))
}

fn show(arguments: &Arguments, cluster: &ClusterSettings, me: NodeId) {
    let groups = cluster.groups.iter().map(|group| {
        let nodes = group.nodes.iter().map(|node| cluster.name_of(*node)).collect::<Vec<_>>();
        (group, nodes)
    });
    if arguments.json {
        let groups: Vec<_> = groups
            .map(|(group, nodes)| {
                let resources: Vec<_> = group.resources.iter().map(|resource| &resource.name).collect();
                json!({ "name": group.name, "nodes": nodes, "luns": group.luns.len(), "resources": resources })
            })
            .collect();
        let names: Vec<_> = cluster.nodes.values().map(|node| &node.name).collect();
        let me = cluster.name_of(me);
        return output::json(
            &json!({ "cluster": cluster.name, "node": me, "nodes": names, "groups": groups }),
        );
    }
    output::line(format_args!("{}: valid for node {}", arguments.config.display(), cluster.name_of(me)));
    let votes: u32 = cluster.nodes.values().map(|node| u32::from(node.votes)).sum();
    if cluster.coordinators.is_empty() && cluster.nodes.len() > 1 && votes.is_multiple_of(2) {
        output::line(
            "  if the cluster splits evenly, neither half has quorum; add a `[[coordinator]]`, a small dedicated LUN, as a tie-breaker",
        );
    }
    for (group, nodes) in groups {
        let resources: Vec<_> = group.resources.iter().map(|resource| resource.name.as_str()).collect();
        let without_path = match group.path_lost {
            _ if group.is_shared() => "leaves it to the other nodes",
            PathLost::Redirect => "redirects I/O through another node",
            PathLost::Move => "hands it over to another node",
        };
        output::line(format_args!(
            "  {}: on {}; starts {}; a node without a path {without_path}",
            group.name,
            nodes.join(", "),
            resources.join(", ")
        ));
    }
}
