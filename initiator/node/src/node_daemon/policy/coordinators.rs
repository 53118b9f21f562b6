//! Which coordinators belong to this cluster, and which of them all its nodes use.

use std::collections::BTreeSet;

use super::{DesiredState, Report, Situation, Standing};
use crate::cluster::keys::NodeId;
use crate::node_daemon::settings::{ClusterSettings, LunSettings};

/// The numbers by which the cluster recognises its coordinators. A copy that runs beside it shares none.
///
/// The first stands for the nodes' addresses and the groups' LUNs, which remain when all nodes are reinstalled.
/// The others stand for the nodes' state directories, which remain when the configuration changes.
pub(crate) fn marks(cluster: &ClusterSettings, wishes: &DesiredState) -> Vec<u32> {
    let addresses = cluster.nodes.values().flat_map(|node| &node.addresses).map(ToString::to_string);
    let luns = cluster.groups.iter().flat_map(|group| &group.luns).map(LunSettings::checksum);
    let layout: BTreeSet<_> = addresses.chain(luns.map(|lun| lun.to_string())).collect();
    let layout = crc32c::crc32c(Vec::from_iter(layout).join(" ").as_bytes());
    let origins = wishes.origins().chain(wishes.former_origins());
    [layout].into_iter().chain(origins.map(|(_, origin)| origin.mark())).collect()
}

/// The coordinators of member `me` that another voter has replaced with other disks, each with that voter. They
/// must not break a tie, because the voter could win it on its own disks.
pub(crate) fn unshared<'a>(
    cluster: &'a ClusterSettings,
    situation: &'a Situation,
    me: NodeId,
) -> impl Iterator<Item = (usize, NodeId)> + 'a {
    let own = situation.members.get(&me).map_or(&[][..], |report| &report.coordinator_disks);
    let may_compete = move |(node, report): &(&NodeId, &Report)| {
        report.standing == Standing::Ready && cluster.nodes.get(node).is_some_and(|node| node.votes > 0)
    };
    let others = situation.members.iter().chain(&situation.departed).filter(may_compete);
    others.flat_map(move |(node, report)| {
        let theirs = &report.coordinator_disks;
        let pairs = own.iter().zip(theirs).enumerate();
        let replaced =
            pairs.filter(|(_, (ours, other))| ours.is_some() && other.is_some() && !theirs.contains(ours));
        replaced.map(|(index, _)| (index, *node))
    })
}
