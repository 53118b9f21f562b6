//! Reads and checks the secret files that a node needs.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use lunkeep_common::config::Problem;
use lunkeep_common::config::exposure::{self, Ids};
use lunkeep_common::text::shell;
use rustix::process::{getegid, geteuid};
use zeroize::Zeroizing;

use super::ClusterSettings;
use super::tables::File;
use crate::cluster::keys::NodeId;
use crate::iscsi::engine::secret::{SecretError, read_chap, read_whole};
use crate::limits::CLUSTER_SECRET_LEN_MIN;

#[derive(Debug, thiserror::Error)]
pub(crate) enum ClusterSecretError {
    #[error(transparent)]
    File(#[from] SecretError),
    #[error("the secret in {} has {} bytes; it needs at least {CLUSTER_SECRET_LEN_MIN}", .0.display(), .1)]
    Short(PathBuf, usize),
}

/// Reads the cluster secret, which is empty without a `secret_file`.
pub(crate) fn of_cluster(cluster: &ClusterSettings) -> Result<Zeroizing<Vec<u8>>, ClusterSecretError> {
    let Some(path) = &cluster.secret_file else { return Ok(Zeroizing::default()) };
    let bytes = read_whole(path)?;
    if bytes.len() < CLUSTER_SECRET_LEN_MIN {
        return Err(ClusterSecretError::Short(path.clone(), bytes.len()));
    }
    Ok(bytes)
}

/// Refuses a cluster without a secret, unless its file has an opt-out beside it. That is no key,
/// because nodes of 0.1.3 read the same file during an upgrade, and reject unknown keys.
pub(super) fn require(cluster: &ClusterSettings) -> Result<(), Problem> {
    let mut opt_out = cluster.file.as_os_str().to_owned();
    opt_out.push(".no-secret");
    if cluster.secret_file.is_some() || Path::new(&opt_out).exists() {
        return Ok(());
    }
    let help = format!(
        "{}; or, to upgrade a running cluster node by node: touch {}",
        how_to_create(&cluster.file.with_file_name("cluster.secret")),
        shell(&opt_out.to_string_lossy())
    );
    let message =
        "anyone could join a cluster without a secret; add `secret_file = \"cluster.secret\"` at the top";
    Err(Problem::new(None, message, help))
}

fn how_to_create(path: &Path) -> String {
    format!(
        "create one and copy it to every node: (umask 077; head -c 32 /dev/urandom | base64 > {})",
        shell(&path.to_string_lossy())
    )
}

/// Checks the secrets of the cluster, of the coordinators and of the groups that `node` may run.
pub(super) fn check(file: &File, cluster: &ClusterSettings, node: NodeId) -> Vec<Problem> {
    let directory = cluster.file.parent().unwrap_or(Path::new(""));
    let mut problems = Vec::new();
    if let (Some(at), Err(error)) = (&file.secret_file, of_cluster(cluster)) {
        let help = how_to_create(&directory.join(at.get_ref()));
        problems.push(Problem::new(Some(at.span()), error.to_string(), help));
    }
    let groups = file.group.iter().zip(&cluster.groups).filter(|(_, group)| group.nodes.contains(&node));
    let luns = groups.flat_map(|(table, _)| &table.lun).map(|lun| &lun.secret_file);
    for at in luns.chain(file.coordinator.iter().map(|lun| &lun.secret_file)).flatten() {
        if let Err(error) = read_chap(&directory.join(at.get_ref())) {
            let help = "its first line is the CHAP secret of `user`";
            problems.push(Problem::new(Some(at.span()), error.to_string(), help));
        }
    }
    problems
}

/// Returns a warning for each secret file that `node` needs and that other users can read, and for a cluster
/// that has no secret.
pub fn exposed(cluster: &ClusterSettings, node: NodeId) -> Vec<String> {
    let luns = cluster.groups_of(node).flat_map(|group| &group.luns).chain(&cluster.coordinators);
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
