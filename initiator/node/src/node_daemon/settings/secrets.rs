//! Reads and checks the secret files that a node needs.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use crate::supervisor::quoted;
use lunkeep_common::config::Problem;
use lunkeep_common::config::exposure::{self, Ids};
use rustix::process::{getegid, geteuid};
use zeroize::Zeroizing;

use super::ClusterSettings;
use super::tables::{At, File};
use crate::cluster::keys::NodeId;
use crate::iscsi::engine::secret;
use crate::limits::CLUSTER_SECRET_LEN_MIN;

/// Reads the cluster secret.
///
/// # Errors
/// Fails if the file is unreadable or the secret too short.
pub fn of_cluster(path: &Path) -> Result<Zeroizing<Vec<u8>>, String> {
    let bytes = secret::whole(path)?;
    if bytes.len() < CLUSTER_SECRET_LEN_MIN {
        return Err(format!(
            "the secret in {} has {} bytes; it needs at least {CLUSTER_SECRET_LEN_MIN}",
            path.display(),
            bytes.len()
        ));
    }
    Ok(bytes)
}

/// Refuses a cluster without a secret, unless its file `config` has an opt-out beside it. That is no key,
/// because nodes of 0.1.3 read the same file during an upgrade, and reject unknown keys.
pub(super) fn require(cluster: &ClusterSettings, config: &Path) -> Result<(), Problem> {
    let mut opt_out = config.as_os_str().to_owned();
    opt_out.push(".no-secret");
    if cluster.secret_file.is_some() || Path::new(&opt_out).exists() {
        return Ok(());
    }
    let help = format!(
        "{}; or, to upgrade a running cluster node by node: touch {}",
        how_to_create(&config.with_file_name("cluster.secret")),
        quoted(&opt_out.to_string_lossy())
    );
    let message =
        "anyone could join a cluster without a secret; add `secret_file = \"cluster.secret\"` at the top";
    Err(Problem::new(None, message, help))
}

fn how_to_create(path: &Path) -> String {
    format!(
        "create one and copy it to every node: (umask 077; head -c 32 /dev/urandom | base64 > {})",
        quoted(&path.to_string_lossy())
    )
}

/// Checks the secrets of the cluster, of the coordinators and of the groups that `node` may run.
pub(super) fn check(file: &File, directory: &Path, cluster: &ClusterSettings, node: NodeId) -> Vec<Problem> {
    let mut problems = Vec::new();
    let mut note = |at: &At<String>, checked: Result<(), String>, help: &str| {
        if let Err(error) = checked {
            problems.push(Problem::new(Some(at.span()), error, help));
        }
    };
    if let Some(at) = &file.secret_file {
        let path = directory.join(at.get_ref());
        note(at, of_cluster(&path).map(drop), &how_to_create(&path));
    }
    let groups = file.group.iter().zip(&cluster.groups).filter(|(_, group)| group.nodes.contains(&node));
    let luns = groups.flat_map(|(table, _)| &table.lun).map(|lun| &lun.secret_file);
    for at in luns.chain(file.coordinator.iter().map(|lun| &lun.secret_file)).flatten() {
        note(
            at,
            secret::chap(&directory.join(at.get_ref())).map(drop),
            "its first line is the CHAP secret of `user`",
        );
    }
    problems
}

/// Returns a warning for each secret file that `node` needs and that other users can read, and for a cluster
/// that has no secret.
pub fn exposed(cluster: &ClusterSettings, node: NodeId) -> Vec<String> {
    let groups = cluster.groups.iter().filter(|group| group.nodes.contains(&node));
    let luns = groups.flat_map(|group| &group.luns).chain(&cluster.coordinators);
    let files: BTreeSet<&PathBuf> =
        luns.filter_map(|lun| lun.secret_file.as_ref()).chain(&cluster.secret_file).collect();
    let process = Ids { user: geteuid().as_raw(), group: getegid().as_raw() };
    let note = |path: &PathBuf| {
        let file = path.metadata().ok()?;
        let owner = Ids { user: file.uid(), group: file.gid() };
        exposure::note(&path.display().to_string(), file.mode(), owner, process)
    };
    let no_secret = "the cluster has no `secret_file`, so anyone can join it and stop its groups";
    let no_secret = cluster.secret_file.is_none().then(|| no_secret.to_owned());
    files.into_iter().filter_map(note).chain(no_secret).collect()
}
