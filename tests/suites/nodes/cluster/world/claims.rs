//! Claims, releases and redirections of a simulated group's LUNs.

use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};

use lunkeep_initiator::cluster::keys::{ClaimKey, NodeId};
use lunkeep_initiator_node::node_daemon::policy::{ClaimRequest, Refusal};
use lunkeep_tests::simulation::MS;

use super::luns::{Disk, LunState, Session, bit};
use super::{Completion, Event, Without, World, host};

/// The longest time that one command of a claim takes.
const COMMAND: u64 = 40 * MS;

/// A claim that is under way.
pub(super) struct Attempt {
    session: Arc<Session>,
    result: Pin<Box<dyn Future<Output = Result<u32, Refusal>>>>,
    /// The highest epoch under which a resource had started when the attempt began.
    earlier_epoch: u32,
}

impl World {
    /// The numbers of a group's LUNs in a node's own file.
    pub(super) fn luns_of(&self, id: NodeId, number: usize) -> Vec<usize> {
        let luns = &self.nodes[&id].spec.groups[number].luns;
        luns.iter().map(|lun| lun.url.lun.number().unwrap().into()).collect()
    }

    fn change_luns(&self, id: NodeId, number: usize, change: impl Fn(&mut LunState)) {
        let mut luns = self.luns.lock();
        for lun in self.luns_of(id, number) {
            change(&mut luns[lun]);
        }
    }

    fn all_luns(&self, id: NodeId, number: usize, holds: impl Fn(&LunState) -> bool) -> bool {
        let luns = self.luns.lock();
        self.luns_of(id, number).into_iter().all(|lun| holds(&luns[lun]))
    }

    /// Whether a node owns or shares all LUNs of a group.
    pub(super) fn holds(&self, id: NodeId, number: usize) -> bool {
        self.all_luns(id, number, |lun| lun.owner() == Some(id) || lun.sharers & bit(id) != 0)
    }

    pub(super) fn begin_claim(&mut self, id: NodeId, number: usize, request: ClaimRequest) {
        let session = Arc::new(Session {
            luns: self.luns.clone(),
            cluster: self.spec.tag,
            node: id,
            is_shared: self.spec.groups[number].is_shared(),
            lease: self.nodes[&id].spec.lease(),
            confirms: self.without != Without::Confirmation,
            progress: Mutex::default(),
        });
        let luns = self.luns_of(id, number);
        let disks: Vec<_> = luns.iter().map(|&lun| Disk { session: session.clone(), lun }).collect();
        let identities: Vec<_> = luns.iter().map(|&lun| u32::try_from(lun).unwrap()).collect();
        let result = Box::pin(async move { request.run(disks, &identities).await });
        self.instance(id, number).attempt =
            Some(Attempt { session, result, earlier_epoch: self.epochs[number] });
        self.schedule_command(id, number);
    }

    fn schedule_command(&mut self, id: NodeId, group: usize) {
        self.sim.own(host(id), 0..COMMAND, Event::Completion { id, group, completion: Completion::Command });
    }

    /// Lets the next command of a claim take effect.
    pub(super) fn continue_claim(&mut self, id: NodeId, number: usize) {
        let mut attempt = self.instance(id, number).attempt.take().unwrap();
        attempt.session.progress.lock().unwrap().is_cut_off = self.failed_paths.contains(&(id, number));
        let won_before = attempt.session.progress.lock().unwrap().won.len();
        let steady = self.steady_owners(id, number);
        let polled = attempt.result.as_mut().poll(&mut Context::from_waker(Waker::noop()));
        self.check_owners_are_kept(id, number, &steady);
        match polled {
            Poll::Ready(result) => self.end_claim(id, number, &attempt, result),
            Poll::Pending => {
                let won = attempt.session.progress.lock().unwrap().won.len();
                let is_between_luns = won > won_before && won < self.luns_of(id, number).len();
                self.instance(id, number).attempt = Some(attempt);
                self.schedule_command(id, number);
                if is_between_luns && self.pauses_between_luns && self.sim.random.one_in(3) {
                    self.sim.found.count("paused between LUNs");
                    self.fail_daemon(id, false);
                    self.sim.at(500 * MS..6000 * MS, Event::Recover { id });
                }
            }
        }
    }

    fn end_claim(&mut self, id: NodeId, number: usize, attempt: &Attempt, result: Result<u32, Refusal>) {
        let now = self.sim.clock(host(id));
        let has_quorum = self.view_of(id).is_some();
        let group = &mut self.nodes.get_mut(&id).unwrap().groups[number];
        let epoch = match result {
            Ok(epoch) => epoch,
            Err(refusal) => return group.refused(now, &refusal),
        };
        if self.without != Without::RecordedLease {
            group.fenced_lease(attempt.session.progress.lock().unwrap().fenced_lease);
        }
        group.claimed(now, epoch, has_quorum || self.without == Without::MembershipCheck);
        self.claims[number] += 1;
        let instance = self.instance(id, number);
        instance.epoch = epoch;
        instance.is_steady = has_quorum;
        if !attempt.session.is_shared && epoch <= attempt.earlier_epoch {
            let state = self.state(number);
            self.sim.wrong(format!(
                "epoch: {id}: g{number} gets {epoch} after {}\n{state}",
                attempt.earlier_epoch
            ));
        }
    }

    pub(super) fn release(&mut self, id: NodeId, number: usize) {
        if !self.failed_paths.contains(&(id, number)) {
            self.change_luns(id, number, |lun| {
                lun.parked |= lun.holder() == Some(id);
                lun.sharers &= !bit(id);
            });
        }
        let now = self.sim.clock(host(id));
        self.group(id, number).released(now, "");
        if let Some(helper) = self.instance(id, number).helper.take() {
            self.recall(helper, number);
        }
    }

    pub(super) fn fence(&mut self, id: NodeId, number: usize, victim: NodeId) {
        if self.failed_paths.contains(&(id, number)) {
            self.group(id, number).not_fenced(victim);
        } else {
            self.change_luns(id, number, |lun| lun.sharers &= !bit(victim));
        }
    }

    /// A node that has requested a shared claim for group `number` and does not hold it yet.
    pub(crate) fn joining(&self, number: usize) -> Option<NodeId> {
        let is_joining = |id: &NodeId| !self.nodes[id].groups[number].is_away() && !self.holds(*id, number);
        self.ids().into_iter().find(is_joining).filter(|_| self.spec.groups[number].is_shared())
    }

    /// Whether a node can reach a group's LUNs, directly or through a helper. Switches back to the direct path
    /// when that works.
    pub(super) fn can_reach(&mut self, id: NodeId, number: usize) -> bool {
        let directly = !self.failed_paths.contains(&(id, number));
        let Some(helper) = self.instance(id, number).helper else { return directly };
        if directly && self.holds(id, number) {
            let epoch = self.pass_on(id, number, id);
            self.sim.found.count("returned");
            self.instance(id, number).helper = None;
            self.group(id, number).redirected(None, Some(epoch));
            self.recall(helper, number);
            return true;
        }
        directly || self.can_help(id, number, helper) && self.instance(helper, number).proxy_for == Some(id)
    }

    fn can_help(&self, owner: NodeId, number: usize, helper: NodeId) -> bool {
        self.is_healthy(helper)
            && !self.failed_paths.contains(&(helper, number))
            && self.luns_of(helper, number) == self.luns_of(owner, number)
    }

    /// Lets `holder` claim the LUNs for their `owner`, and returns the new epoch of the first.
    fn pass_on(&self, owner: NodeId, number: usize, holder: NodeId) -> u32 {
        self.change_luns(owner, number, |lun| {
            lun.key = lun.key.map(|key| ClaimKey { node: holder, epoch: key.epoch + 1, ..key });
            lun.proxied_owner = (holder != owner).then_some(owner);
            lun.parked = false;
        });
        self.luns.lock()[self.luns_of(owner, number)[0]].epoch()
    }

    /// If node `id` is a helper that forwards the owner's I/O for group `number`, makes it give up that role
    /// and its claim.
    pub(super) fn recall(&mut self, id: NodeId, number: usize) {
        if self.instance(id, number).proxy_for.take().is_some() {
            self.group(id, number).lent(None);
            self.change_luns(id, number, |lun| {
                lun.parked |= lun.proxied_owner.is_some() && lun.holder() == Some(id)
            });
        }
    }

    pub(super) fn redirect(&mut self, id: NodeId, number: usize, helper: NodeId) {
        let now = self.sim.clock(host(id));
        let is_free =
            self.group(helper, number).is_away() || self.instance(helper, number).proxy_for == Some(id);
        let was_last_owner = self.all_luns(id, number, |lun| lun.proxied_owner.or(lun.holder()) == Some(id));
        if !is_free || !was_last_owner || !self.can_help(id, number, helper) {
            return self.group(id, number).not_redirected(now, "no help");
        }
        if let Some(before) = self.instance(id, number).helper {
            self.recall(before, number);
        }
        let epoch = self.pass_on(id, number, helper);
        self.sim.found.count("redirected");
        self.instance(helper, number).proxy_for = Some(id);
        self.group(helper, number).lent(Some(id));
        self.instance(id, number).helper = Some(helper);
        self.group(id, number).redirected(Some(helper), Some(epoch));
        self.group(id, number).confirmed(now);
    }
}
