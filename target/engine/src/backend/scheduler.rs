//! Decides which queued job gets a thread. Pure accounting: it starts no threads.
//!
//! A job on hung storage occupies its thread indefinitely. The number of running jobs is therefore limited
//! per LUN and per [`Group`], and each class of job must leave some threads free for the more urgent classes.

use std::collections::VecDeque;

use rustc_hash::FxHashMap;

use crate::limits::{GROUP_THREADS_MAX, GROUP_THREADS_SHARED, SHARED_THREADS, UNIT_THREADS};

/// Number of threads that the least urgent jobs must leave free for more urgent jobs.
pub(super) const SPARE_MAX: usize = 4;

/// The kind of work that a job does, which determines its urgency.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Class {
    /// I/O on a disk image.
    Data,
    /// Access to stored reservations and other LUN state. Fencing needs this even while image I/O hangs.
    State,
    /// Audit trails and status reports.
    Status,
}

/// Queues that use the same storage, and therefore stall at the same time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Group {
    pub(super) class: Class,
    pub(super) storage: u64,
}

#[derive(Default)]
struct GroupState {
    running: usize,
    /// The queues that have jobs, in round-robin order.
    waiting: VecDeque<u64>,
}

struct Queue<J> {
    group: Group,
    running: usize,
    jobs: VecDeque<J>,
}

/// The jobs of all LUNs. Queues and groups exist only while they have jobs.
pub(super) struct Scheduler<J> {
    queues: FxHashMap<u64, Queue<J>>,
    groups: FxHashMap<Group, GroupState>,
    /// The groups that have waiting jobs, in round-robin order.
    waiting: VecDeque<Group>,
    running: usize,
}

impl<J> Default for Scheduler<J> {
    fn default() -> Self {
        let (queues, groups, waiting) = Default::default();
        Self { queues, groups, waiting, running: 0 }
    }
}

impl<J> Scheduler<J> {
    pub(super) const fn running(&self) -> usize {
        self.running
    }

    /// Appends a job to queue `id`. If the queue already has waiting or running jobs, `group` is ignored.
    pub(super) fn push(&mut self, id: u64, group: Group, job: J) {
        let queue = self.queues.entry(id).or_insert(Queue { group, running: 0, jobs: VecDeque::new() });
        if queue.jobs.is_empty() {
            let state = self.groups.entry(queue.group).or_default();
            if state.waiting.is_empty() {
                self.waiting.push_back(queue.group);
            }
            state.waiting.push_back(id);
        }
        queue.jobs.push_back(job);
    }

    /// Whether a job could start if the pool had `threads` threads.
    pub(super) fn is_ready(&self, threads: usize) -> bool {
        self.find(threads).is_some()
    }

    /// Finds the next queue that may start a job. Returns the indices of its group and of the queue in their
    /// `waiting` lists.
    fn find(&self, threads: usize) -> Option<(usize, usize)> {
        self.waiting.iter().enumerate().find_map(|(at, group)| {
            let state = self.groups.get(group)?;
            let spare = match (group.class, state.running) {
                _ if self.running == 0 => 0,
                (Class::State, 0) => 0,
                (Class::Data | Class::Status, 0) => 2,
                _ => SPARE_MAX,
            };
            if self.running + spare >= threads || state.running >= GROUP_THREADS_MAX {
                return None;
            }
            let has_shared = state.running < GROUP_THREADS_SHARED && self.running < SHARED_THREADS;
            let may_run = |id: &u64| has_shared || self.queues[id].running < UNIT_THREADS;
            Some((at, state.waiting.iter().position(may_run)?))
        })
    }

    /// Dequeues the next job and counts it as running. Returns its queue ID and the job. When the job has
    /// ended, pass that ID to [`Scheduler::finish`].
    pub(super) fn pop(&mut self, threads: usize) -> Option<(u64, J)> {
        let (group_at, queue_at) = self.find(threads)?;
        let group = self.waiting.remove(group_at)?;
        let state = self.groups.get_mut(&group)?;
        let id = state.waiting.remove(queue_at)?;
        let queue = self.queues.get_mut(&id)?;
        let job = queue.jobs.pop_front()?;
        if !queue.jobs.is_empty() {
            state.waiting.push_back(id);
        }
        if !state.waiting.is_empty() {
            self.waiting.push_back(group);
        }
        queue.running += 1;
        state.running += 1;
        self.running += 1;
        Some((id, job))
    }

    pub(super) fn finish(&mut self, id: u64) {
        let Some(queue) = self.queues.get_mut(&id) else { return };
        let group = queue.group;
        queue.running -= 1;
        self.running -= 1;
        if queue.running == 0 && queue.jobs.is_empty() {
            self.queues.remove(&id);
        }
        let Some(state) = self.groups.get_mut(&group) else { return };
        state.running -= 1;
        if state.running == 0 && state.waiting.is_empty() {
            self.groups.remove(&group);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn data(storage: u64) -> Group {
        Group { class: Class::Data, storage }
    }

    /// Simulates hung storage: adds `jobs` jobs that never end to each of `queues`. Returns how many start.
    fn hang(
        scheduler: &mut Scheduler<()>,
        threads: usize,
        group: Group,
        queues: std::ops::Range<u64>,
        jobs: usize,
    ) -> usize {
        queues.for_each(|id| (0..jobs).for_each(|_| scheduler.push(id, group, ())));
        std::iter::from_fn(|| scheduler.pop(threads)).count()
    }

    #[test]
    fn hung_device_cannot_exceed_its_thread_limit() {
        let scheduler = &mut Scheduler::default();
        assert_eq!(hang(scheduler, usize::MAX, data(1), 0..1000, 4), GROUP_THREADS_MAX);
        assert_eq!(hang(scheduler, usize::MAX, data(2), 1000..1001, 8), 8);
    }

    #[test]
    fn hung_lun_does_not_starve_other_luns_on_same_device() {
        let scheduler = &mut Scheduler::default();
        assert_eq!(hang(scheduler, usize::MAX, data(1), 0..1, 1000), GROUP_THREADS_SHARED);
        assert_eq!(hang(scheduler, usize::MAX, data(1), 1..2, 8), UNIT_THREADS);
    }

    /// The state of a LUN is on the storage of its image, and hangs with it.
    #[test]
    fn hung_state_leaves_threads_for_other_devices() {
        let scheduler = &mut Scheduler::default();
        assert_eq!(hang(scheduler, 10, Group { class: Class::State, storage: 1 }, 0..50, 1), 6);
        assert_eq!(hang(scheduler, 10, data(1), 50..100, 1), 1);
        assert_eq!(hang(scheduler, 10, data(2), 100..101, 1), 1);
    }

    /// Both I/O to other devices and access to stored LUN state must still get a thread.
    #[test]
    fn hung_device_leaves_threads_for_other_jobs() {
        let (scheduler, state) = (&mut Scheduler::default(), Group { class: Class::State, storage: 1 });
        assert_eq!(hang(scheduler, 10, data(1), 0..50, 4), 6);
        let others: usize = (2..9).map(|id| hang(scheduler, 10, data(id), 100 + id..101 + id, 4)).sum();
        assert_eq!(others, 2);
        assert_eq!(hang(scheduler, 10, state, 200..210, 1), 1);
        assert_eq!(hang(scheduler, 10, Group { storage: 2, ..state }, 300..301, 1), 1);
    }

    #[test]
    fn queues_run_round_robin_and_are_removed_when_empty() {
        let mut scheduler = Scheduler::default();
        for (id, storage) in [(1, 1), (1, 1), (1, 1), (2, 1), (3, 2)] {
            scheduler.push(id, data(storage), ());
        }
        let order = std::iter::from_fn(|| scheduler.pop(1).inspect(|(id, ())| scheduler.finish(*id)));
        assert_eq!(order.map(|(id, ())| id).collect::<Vec<_>>(), [1, 3, 2, 1, 1]);
        assert!(scheduler.queues.is_empty() && scheduler.groups.is_empty() && scheduler.running() == 0);
    }
}
