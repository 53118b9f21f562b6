//! One connection in the transmission phase, with a thread that sends and one that receives.
//!
//! The connection is never reopened: the server may have lost writes, or may export another disk by then. If
//! the connection breaks, writes in flight fail only after the server has finished with them, because fencing
//! assumes that a completed write can no longer reach the disk. For the same reason requests have no timeout.

use std::collections::VecDeque;
use std::io::{self, BufReader, ErrorKind, IoSlice};
use std::net::Shutdown;
use std::sync::{Arc, mpsc};
use std::task::{Wake, Waker};
use std::thread;
use std::time::{Duration, Instant};

use bytes::Bytes;
use lunkeep_common::nbd_wire::{Command, Request};
use parking_lot::{Condvar, Mutex, MutexGuard};
use rustc_hash::FxHashMap;
use socket2::Socket;

use super::coalescing::Coalescing;
use super::handshake::{Export, violation};
use super::job::{Action, Done, Job, Next};
use super::reply::Header;
use super::{PROBE_INTERVAL, Server, WRITE_PAUSE};
use crate::backend::batch;
use crate::backend::request::Completer;
use crate::image::DiskError;
use crate::image::qemu::AllocatedClusters;
use crate::tasks;

/// Large enough for the replies to a queue of short reads. The data of longer reads bypasses this buffer.
const RECEIVE_BUFFER_LEN: usize = 64 << 10;
/// `UIO_MAXIOV`.
const SLICES_MAX: usize = 1024;
/// How long [`Connection::abort`] waits for the server to release its files.
const ABORT_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) struct Connection {
    socket: Socket,
    pub(super) export: Export,
    pub(super) server: Box<dyn Server>,
    state: Mutex<State>,
    /// Wakes the sender thread.
    has_work: Condvar,
    has_ended: Condvar,
}

#[derive(Default)]
struct State {
    queued: VecDeque<Job>,
    /// The jobs in flight by cookie, except the one whose reply is being read.
    sent: FxHashMap<u64, Job>,
    in_flight: usize,
    last_cookie: u64,
    /// Whether the last request that was sent [is exclusive](Job::is_exclusive).
    is_exclusive: bool,
    /// Whether a request has [freed qcow2 clusters](Job::frees_clusters) since the last barrier flush.
    has_freed: bool,
    /// `changes` counts the modifying requests that have completed without FUA. `flushed` counts how many of
    /// these have been flushed.
    changes: u64,
    flushed: u64,
    /// The value of `changes` after the last request whose effect may exist only in the NBD server's memory.
    last_volatile: u64,
    allocated: AllocatedClusters,
    /// The requests in flight that [remap](Job::remaps), and the value of `flushed` from which the file has the
    /// tables of those that have ended.
    remapping: usize,
    last_remap: u64,
    /// Whether writes are no longer safe. After a failed sync, a later sync may succeed although data was
    /// lost (fsync(2)).
    is_poisoned: bool,
    /// The pending disconnect request. It completes when `is_over` is set.
    closing: Option<Completer<()>>,
    /// The server has replied with NBD_ESHUTDOWN, so the client must disconnect, and should first wait for the
    /// requests in flight (NBD spec, "Terminating the transmission phase").
    is_shutting_down: bool,
    /// The reason why the connection ended. Once this is set, no more requests are sent.
    end: Option<String>,
    is_sender_waiting: bool,
    /// The connection has ended, and a server that this process started has exited. New jobs fail.
    is_over: bool,
    /// The backend has been dropped.
    is_aborted: bool,
}

impl State {
    /// Dequeues the next job, unless it must wait for the requests in flight to complete.
    fn next_job(&mut self, export: &Export) -> Option<Job> {
        if self.queued.front()?.stores_data() && self.has_freed {
            self.queued.push_front(Job::new(0, 0, Action::Flush { covers: 0, done: Done::Barrier }));
        }
        let job = self.queued.front()?;
        let is_exclusive = job.is_exclusive(export);
        if self.in_flight > 0 && (self.is_exclusive || is_exclusive) {
            return None;
        }
        let is_barrier = matches!(job.action, Action::Flush { done: Done::Barrier, .. });
        self.has_freed = (self.has_freed && !is_barrier) || job.frees_clusters(export);
        self.is_exclusive = is_exclusive;
        self.queued.pop_front()
    }

    fn begin_remap(&mut self, job: &mut Job, export: &Export) {
        let is_overwrite =
            |clusters| matches!(job.action, Action::Write { .. }) && self.allocated.contains(clusters);
        job.remaps = job.changes_data() && !job.clusters(export).is_some_and(is_overwrite);
        self.remapping += usize::from(job.remaps);
    }

    /// Must precede [`Self::count_change`]. If the request is not counted, a flush must cover the next one.
    fn end_remap(&mut self, job: &Job) {
        if job.remaps {
            (self.remapping, self.last_remap) = (self.remapping - 1, self.changes + 1);
        }
    }

    fn table_version(&self) -> Option<u64> {
        (self.remapping == 0 && self.last_remap <= self.flushed && self.end.is_none())
            .then_some(self.last_remap)
    }

    /// Counts a modifying request that has completed without FUA, and records whether the change could be
    /// lost if the NBD server were killed. Overwrites of allocated qcow2 clusters cannot: QEMU caches only
    /// metadata, and writes data to the page cache before it replies.
    fn count_change(&mut self, job: &Job, export: &Export) {
        self.changes += 1;
        let is_volatile = match (job.clusters(export), &job.action) {
            (Some(clusters), Action::Write { .. }) => self.allocated.insert(clusters),
            (clusters, _) => {
                clusters.into_iter().for_each(|clusters| self.allocated.remove(clusters));
                true
            }
        };
        if is_volatile {
            self.last_volatile = self.changes;
        }
    }

    /// Whether a background flush is due; checked after each write. Changes that may exist only in the
    /// server's memory are flushed at once. Overwrites of allocated clusters are flushed once no write is
    /// pending, so that the LUN can be reopened without an error if QEMU is later killed.
    fn needs_flush(&self) -> bool {
        let is_writing = || self.sent.values().chain(&self.queued).any(Job::changes_data);
        self.last_volatile > self.flushed || (self.changes > self.flushed && !is_writing())
    }
}

impl Wake for Connection {
    fn wake(self: Arc<Self>) {
        self.has_work.notify_one();
    }
}

impl io::Read for &Connection {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let len = (&self.socket).read(buffer)?;
        self.server.check(false).map(|()| len)
    }
}

impl Connection {
    pub(super) fn start(
        socket: Socket,
        export: Export,
        server: Box<dyn Server>,
        allocated: AllocatedClusters,
    ) -> io::Result<Arc<Self>> {
        let state = Mutex::new(State { allocated, ..State::default() });
        let (has_work, has_ended) = Default::default();
        let connection = Arc::new(Self { socket, export, server, state, has_work, has_ended });
        let (receiver, sender) = (connection.clone(), connection.clone());
        let (report, send_error) = mpsc::channel();
        tasks::spawn_thread("nbd-receive", move || receiver.receive(&send_error))?;
        let started =
            tasks::spawn_thread("nbd-send", move || drop(sender.send().map_err(|it| report.send(it))));
        started.inspect_err(|_| connection.abort())?;
        Ok(connection)
    }

    /// Whether a background flush is due.
    pub(super) fn needs_flush(&self) -> bool {
        self.state.lock().needs_flush()
    }

    /// A number that changes with the tables of a qcow2 image. `None` unless the file has the same tables as QEMU.
    pub(super) fn table_version(&self) -> Option<u64> {
        self.state.lock().table_version()
    }

    pub(super) fn is_poisoned(&self) -> bool {
        self.state.lock().is_poisoned
    }

    /// The reason why the connection ended, once new jobs fail.
    pub(super) fn failure(&self) -> Option<String> {
        let state = self.state.lock();
        state.end.clone().filter(|_| state.is_over)
    }

    /// Whether all completed writes are still in the server's cache or storage.
    pub(super) fn is_intact(&self) -> bool {
        let state = self.state.lock();
        !state.is_poisoned && (state.end.is_none() || state.changes == state.flushed)
    }

    pub(super) fn submit(self: &Arc<Self>, job: Job) {
        let mut state = self.state.lock();
        let is_flush = matches!(job.action, Action::Flush { .. });
        if state.is_poisoned && (is_flush || job.changes_data()) {
            drop(state);
            return job.fail_with(DiskError::Poisoned);
        }
        if state.is_poisoned && !self.server.survives_failed_write() {
            drop(state);
            return job.fail("a write has failed, and the LUN must be reopened");
        }
        if let Some(reason) = state.end.clone().filter(|_| state.is_over) {
            let is_clean = state.changes == state.flushed;
            drop(state);
            return if is_flush && is_clean { job.skip() } else { job.fail(&reason) };
        }
        state.queued.push_back(job);
        self.wake_sender(state);
    }

    fn wake_sender(self: &Arc<Self>, mut state: MutexGuard<'_, State>) {
        let has_work = !state.queued.is_empty() || state.closing.is_some() || state.is_shutting_down;
        if has_work && std::mem::take(&mut state.is_sender_waiting) {
            drop(state);
            batch::wake(Waker::from(self.clone()));
        }
    }

    /// Closes the connection once it is idle. `done` completes when it has ended.
    pub(super) fn disconnect(self: &Arc<Self>, done: Completer<()>) {
        let mut state = self.state.lock();
        if state.is_over {
            return done.complete(Ok(()));
        }
        state.closing = Some(done);
        self.wake_sender(state);
    }

    /// Closes the connection without a flush, and kills the server if this process started it.
    pub(super) fn abort(&self) {
        self.state.lock().is_aborted = true;
        self.server.kill();
        drop(self.socket.shutdown(Shutdown::Both));
        self.has_ended.wait_while_for(&mut self.state.lock(), |state| !state.is_over, ABORT_TIMEOUT);
    }

    fn send(&self) -> io::Result<()> {
        let mut out = Vec::new();
        while let Some((changes, writes)) = self.take_requests(&mut out) {
            let counted = self.server.count_writes(changes);
            if out.is_empty() {
                continue;
            }
            if let Err(error) =
                counted.and_then(|()| self.server.check(writes)).and_then(|()| self.send_all(&out))
            {
                // Close only the sending side. The receiver thread fails the jobs once the server has closed
                // its side too.
                drop(self.socket.shutdown(Shutdown::Write));
                return Err(error);
            }
            out.clear();
        }
        if self.state.lock().end.is_none() {
            let request = Request { flags: 0, command: Command::Disconnect, cookie: 0, offset: 0, len: 0 };
            drop(self.send_all(&[request.encode()]));
            drop(self.socket.shutdown(Shutdown::Both));
        }
        Ok(())
    }

    /// Waits up to [`WRITE_PAUSE`] for requests, and encodes them into `out`. Returns how many change data and
    /// whether any may cause the server to write to the image, or `None` if the connection is closing.
    fn take_requests(&self, out: &mut Vec<Bytes>) -> Option<(isize, bool)> {
        let mut state = self.state.lock();
        let (mut changes, mut writes, mut has_waited) = (0, false, false);
        while state.end.is_none() {
            while !state.is_shutting_down
                && state.in_flight < self.server.queue_depth()
                && let Some(mut job) = state.next_job(&self.export)
            {
                if let Action::Flush { covers, .. } = &mut job.action {
                    *covers = state.changes;
                    writes |= state.changes > state.flushed;
                }
                changes += isize::from(job.changes_data());
                state.last_cookie += 1;
                state.in_flight += 1;
                let cookie = state.last_cookie;
                job.encode(cookie, &self.export, out);
                state.begin_remap(&mut job, &self.export);
                state.sent.insert(cookie, job);
            }
            if !out.is_empty() || has_waited {
                return Some((changes, writes || changes > 0));
            }
            if (state.closing.is_some() || state.is_shutting_down) && state.in_flight == 0 {
                break;
            }
            state.is_sender_waiting = true;
            self.has_work.wait_for(&mut state, WRITE_PAUSE);
            has_waited = true;
        }
        None
    }

    fn send_all(&self, parts: &[Bytes]) -> io::Result<()> {
        for parts in parts.chunks(SLICES_MAX) {
            let mut slices: Vec<_> = parts.iter().map(|part| IoSlice::new(part)).collect();
            let mut rest = &mut slices[..];
            while !rest.is_empty() {
                match self.socket.send_vectored_with_flags(rest, libc::MSG_NOSIGNAL) {
                    Ok(sent) => IoSlice::advance_slices(&mut rest, sent),
                    Err(error) if error.kind() == ErrorKind::Interrupted => {}
                    Err(error) => return Err(error),
                }
            }
        }
        Ok(())
    }

    fn receive(self: Arc<Self>, send_error: &mpsc::Receiver<io::Error>) {
        let mut stream = BufReader::with_capacity(RECEIVE_BUFFER_LEN, &*self);
        let mut coalescing = Coalescing::new(Instant::now());
        let error = loop {
            match self.receive_reply(&mut stream) {
                Ok(len) => coalescing.count(len),
                Err(error) => break error,
            }
            if stream.buffer().is_empty() {
                let in_flight = self.state.lock().in_flight;
                coalescing.pause(Instant::now(), in_flight).into_iter().for_each(thread::sleep);
            }
        };
        self.end(&error, send_error);
    }

    /// Fails the remaining jobs, after the receiver has stopped with `error`.
    fn end(self: &Arc<Self>, error: &io::Error, send_error: &mpsc::Receiver<io::Error>) {
        let has_closed = error.kind() == ErrorKind::UnexpectedEof;
        let failed = |error: &io::Error| format!("the connection to the NBD server has failed: {error}");
        let mut state = self.state.lock();
        let mut reason = match has_closed {
            _ if state.is_shutting_down => "the NBD server is shutting down".to_owned(),
            true => "the NBD server has closed the connection".to_owned(),
            false => failed(error),
        };
        let is_orderly = has_closed && state.closing.is_some() && state.in_flight == 0;
        state.end = Some(reason.clone());
        drop(state);
        self.has_work.notify_one();

        drop(self.socket.shutdown(Shutdown::Write));
        let ended = self.server.wait(is_orderly);
        let drain_error = io::copy(&mut &self.socket, &mut io::sink()).err();
        // A socket reports its error only once. If the sender got it, the receiver saw an end of file.
        let send_error = send_error.recv().ok();
        let timeout = drain_error.iter().chain(&send_error).chain([error]).find(|error| is_timeout(error));
        reason = ended.err().or_else(|| timeout.map(failed)).unwrap_or(reason);

        let sent = std::mem::take(&mut self.state.lock().sent);
        let (writes, others): (Vec<_>, Vec<_>) = sent.into_values().partition(Job::changes_data);
        self.fail_new_jobs(&reason);
        others.into_iter().for_each(|job| job.fail(&reason));
        while !writes.is_empty()
            && let Err(advice) = self.server.finish(writes.len().cast_signed())
        {
            let mut state = self.state.lock();
            if state.is_aborted {
                break;
            }
            state.end = Some(format!("{reason}; fences fail while it may still perform writes. {advice}"));
            drop(state);
            thread::sleep(PROBE_INTERVAL);
        }
        self.state.lock().end = Some(reason.clone());
        writes.into_iter().for_each(|job| job.fail(&reason));
    }

    fn fail_new_jobs(self: &Arc<Self>, reason: &str) {
        let mut state = self.state.lock();
        (state.end, state.is_over) = (Some(reason.into()), true);
        let (queued, closing) = (std::mem::take(&mut state.queued), state.closing.take());
        drop(state);
        self.has_ended.notify_all();
        queued.into_iter().for_each(|job| self.submit(job));
        // Report success even if the server exited abnormally: a disconnect follows a successful flush, so no
        // data was lost.
        closing.into_iter().for_each(|closing| closing.complete(Ok(())));
    }

    /// Reads and handles one reply or reply chunk. Returns the length of the matching request.
    fn receive_reply(self: &Arc<Self>, stream: &mut impl io::Read) -> io::Result<u64> {
        let header = Header::read(stream)?;
        let cookie = header.cookie;
        let mut job =
            self.state.lock().sent.remove(&cookie).ok_or_else(|| violation("a reply to no request"))?;
        let (len, is_complete) = (job.len(), header.read_payload(stream, &mut job));
        if matches!(is_complete, Ok(true)) {
            self.complete(job);
        } else {
            self.state.lock().sent.insert(cookie, job);
        }
        is_complete.map(|_| len)
    }

    fn complete(self: &Arc<Self>, job: Job) {
        if job.changes_data() {
            // A record that still shows the write is safe.
            drop(self.server.count_writes(-1));
        }
        let mut state = self.state.lock();
        state.end_remap(&job);
        let (has_failed, syncs) = (job.error.is_some(), job.syncs(&self.export));
        // After a failed sync, the success of a concurrent sync does not prove that the data is durable.
        let is_void = state.is_poisoned && syncs;
        match job.action {
            _ if has_failed => {
                job.clusters(&self.export).into_iter().for_each(|clusters| state.allocated.remove(clusters));
                state.is_poisoned |= syncs || (job.changes_data() && !self.server.survives_failed_write());
            }
            Action::Flush { covers, .. } if !is_void => state.flushed = state.flushed.max(covers),
            _ if job.changes_data() && !syncs => state.count_change(&job, &self.export),
            _ => {}
        }
        state.in_flight -= 1;
        state.is_shutting_down |= job.reports_shutdown();
        let queued = if has_failed { std::mem::take(&mut state.queued) } else { VecDeque::new() };
        self.wake_sender(state);
        if has_failed {
            // This failure may have set `is_poisoned`. Pass the queued jobs through `submit` again, which
            // then rejects writes and flushes.
            queued.into_iter().for_each(|job| self.submit(job));
            return job.fail_as_replied();
        }
        if is_void {
            return job.fail_with(DiskError::Poisoned);
        }
        match job.advance(&self.export) {
            Next::Nothing => {}
            Next::Send(job) => self.submit(*job),
            Next::Disconnect(done) => self.disconnect(done),
        }
    }
}

/// Whether TCP has given up on the connection. It reports ETIMEDOUT, or the last ICMP error.
fn is_timeout(error: &io::Error) -> bool {
    error.raw_os_error().is_some()
        && !matches!(error.kind(), ErrorKind::ConnectionReset | ErrorKind::BrokenPipe)
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLUSTER: u32 = 64 << 10;
    const QCOW2: Export = Export {
        size: 1 << 30,
        flags: 0,
        min_block: 512,
        preferred_block: 4096,
        max_payload: 1 << 20,
        allocation: None,
        reads_whole: true,
        cluster: Some(CLUSTER),
    };

    fn write() -> Action {
        Action::Write { data: VecDeque::new(), fua: false, done: Done::Barrier }
    }

    /// Simulates a flush followed by `action` on `cluster`. Returns whether another flush is then due.
    fn complete(state: &mut State, export: &Export, cluster: u64, action: Action) -> bool {
        let mut job = Job::new(cluster * u64::from(CLUSTER), CLUSTER.into(), action);
        job.encode(0, export, &mut Vec::new());
        state.flushed = state.changes;
        state.count_change(&job, export);
        state.needs_flush()
    }

    /// Allocating writes, trims and zeroing make a flush due at once, as does any write to an export that is
    /// not known to be qcow2.
    #[test]
    fn qcow2_overwrite_does_not_trigger_an_immediate_flush() {
        let mut export = QCOW2;
        let mut state = State { queued: [Job::new(0, 512, write())].into(), ..State::default() };
        assert_eq!(
            [1, 1, 2].map(|cluster| complete(&mut state, &export, cluster, write())),
            [true, false, true]
        );
        for action in
            [Action::Trim { done: Done::Barrier }, Action::Zero { may_unmap: false, done: Done::Barrier }]
        {
            let due = [action, write(), write()].map(|action| complete(&mut state, &export, 1, action));
            assert_eq!(due, [true, true, false]);
        }
        let waiting = std::mem::take(&mut state.queued);
        assert!(state.needs_flush());
        (state.queued, export.cluster) = (waiting, None);
        assert!(complete(&mut state, &export, 1, write()), "another server may cache anything");
    }

    #[test]
    fn tables_have_no_version_from_a_remapping_request_until_its_flush() {
        let mut state = State::default();
        // The version while the request is in flight, after its reply, and after a flush.
        let mut versions = |action, succeeds| {
            let mut job = Job::new(0, CLUSTER.into(), action);
            job.encode(0, &QCOW2, &mut Vec::new());
            state.begin_remap(&mut job, &QCOW2);
            let in_flight = state.table_version();
            state.end_remap(&job);
            if succeeds {
                state.count_change(&job, &QCOW2);
            }
            let answered = state.table_version();
            state.flushed = state.changes;
            [in_flight, answered, state.table_version()]
        };
        assert_eq!(versions(write(), true), [None, None, Some(1)]);
        assert_eq!(versions(write(), true), [Some(1); 3], "an overwrite");
        assert_eq!(versions(Action::Trim { done: Done::Barrier }, true), [None, None, Some(3)]);
        assert_eq!(versions(write(), false), [None; 3]);
        assert_eq!(versions(write(), true), [None, None, Some(4)]);
    }
}
