//! Reads and checks the secret files that a node needs.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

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
        let help = format!(
            "create one and copy it to every node: (umask 077; head -c 32 /dev/urandom | base64 > {})",
            path.display()
        );
        note(at, of_cluster(&path).map(drop), &help);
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

/// Returns a warning for each secret file that `node` needs and that other users can read.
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
    files.into_iter().filter_map(note).collect()
}
