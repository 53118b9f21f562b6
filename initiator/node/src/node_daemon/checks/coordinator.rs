//! Checks that a coordinator could break a tie. It has a session of its own, so that it never delays a
//! tie-break, and it only reads.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;

use super::{CHECK_INTERVAL, CHECK_LIMIT};
use crate::cluster::keys::NodeId;
use crate::cluster::membership::Record;
use crate::cluster::membership::driver::{CoordinatorUnit, Identities};
use crate::iscsi::commands::{ModeSenseCaching, PersistentReadReservation};
use crate::iscsi::engine::{Error, Session};
use crate::node_daemon::settings::{ClusterSettings, LunSettings};

/// The Block Limits VPD page, and the offset of MAXIMUM COMPARE AND WRITE LENGTH in its body (SBC-3 §6.6.3).
const BLOCK_LIMITS: u8 = 0xb0;
const COMPARE_AND_WRITE_LEN_AT: usize = 1;

pub(super) struct Coordinator {
    cluster: Arc<ClusterSettings>,
    me: NodeId,
    spec: LunSettings,
    unit: CoordinatorUnit,
    index: usize,
    identities: Identities,
    session: Option<Session>,
    /// Whether the last check found a record without this node or its marks.
    is_unlisted: bool,
}

impl Coordinator {
    pub(super) fn new(
        cluster: Arc<ClusterSettings>,
        me: NodeId,
        spec: LunSettings,
        unit: CoordinatorUnit,
        (index, identities): (usize, Identities),
    ) -> Self {
        Self { cluster, me, spec, unit, index, identities, session: None, is_unlisted: false }
    }

    /// The time until the next check. A joining node is listed within a few heartbeats.
    pub(super) fn pause(&self) -> Duration {
        if self.is_unlisted { self.cluster.heartbeat.min(CHECK_INTERVAL) } else { CHECK_INTERVAL }
    }

    /// Returns the cause and the remedy if the coordinator is unusable.
    pub(super) async fn check(&mut self) -> Option<String> {
        self.is_unlisted = false;
        let attempts = async {
            let had_session = self.session.is_some();
            match self.inspect().await {
                // The target may have restarted since the last check.
                Err(error) if had_session && error.is_transient() => {
                    self.session = None;
                    self.inspect().await
                }
                result => result,
            }
        };
        let problem = match timeout(CHECK_LIMIT, attempts).await {
            Ok(Ok(problem)) => problem?,
            Ok(Err(Error::Command { error, .. })) if error.is_absence() => {
                "the target has no such LUN; add it, or correct the coordinator's `url`".to_owned()
            }
            Ok(Err(Error::Command { error, .. })) => format!("{error}; check the LUN at the target"),
            Ok(Err(error)) => {
                self.session = None;
                format!("{error}; check the target and the coordinator's `url`")
            }
            Err(_) => {
                self.session = None;
                "it does not answer; check the target and the network".to_owned()
            }
        };
        Some(format!("coordinator {}: {problem}", self.spec.address()))
    }

    /// Returns what is wrong with a LUN that answers.
    async fn inspect(&mut self) -> Result<Option<String>, Error> {
        let CoordinatorUnit { initiator, portal, target, lun } = &self.unit;
        let lun = match &self.session {
            Some(session) => session.lun(*lun),
            None => self.session.insert(initiator.login(portal, target).await?).lun(*lun),
        };
        lun.ready().await?;
        // A coordinator needs none of the next three commands, so a target may refuse them.
        if lun.run(&PersistentReadReservation).await.is_ok_and(|reservation| reservation.held.is_some()) {
            let arguments = self.spec.arguments();
            return Ok(Some(format!(
                "it is reserved; if it holds no data, free it with `lunkeep-initiator claim {arguments} --release --force`"
            )));
        }
        if lun.run(&ModeSenseCaching).await.is_ok_and(|header| header.write_protected) {
            return Ok(Some("it is read-only; serve it writable".to_owned()));
        }
        let limits = lun.vital_product_data(BLOCK_LIMITS).await;
        if limits.is_ok_and(|page| page.get(COMPARE_AND_WRITE_LEN_AT) == Some(&0)) {
            return Ok(Some("it lacks COMPARE AND WRITE; use a LUN of another target".to_owned()));
        }
        let block_len = lun.read_capacity().await?.block_len;
        let is_ours = |record: &Record| {
            record.cluster == self.cluster.tag
                && record.nodes.iter().any(|node| self.cluster.nodes.contains_key(node))
        };
        let block = lun.read(0, 1, block_len).await?;
        let content = match Record::decode(&block) {
            Ok(None) => return Ok(None),
            Ok(Some(record)) if is_ours(&record) && self.identities.is_foreign(self.index, &block) => {
                self.is_unlisted = true;
                let problem = "it serves another cluster with the same name, or nodes that this one has not met; \
                     start the other nodes if any is off, and give a copy its own coordinator. If the cluster that \
                     used it is gone for good, zero its first block";
                return Ok(Some(problem.to_owned()));
            }
            Ok(Some(record)) if is_ours(&record) => {
                let votes = self.cluster.nodes.get(&self.me).is_some_and(|node| node.votes > 0);
                self.is_unlisted = votes && !record.nodes.contains(&self.me);
                let problem = "it does not list this node yet; start the other nodes if any is off, or let their \
                     heartbeats through";
                return Ok(self.is_unlisted.then(|| problem.to_owned()));
            }
            Ok(_) => "it belongs to another cluster",
            Err(_) => "it holds other data",
        };
        Ok(Some(format!("{content}; use another LUN, or zero its first block if nothing needs it")))
    }
}
