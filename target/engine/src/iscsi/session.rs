//! A session at run time: its state machine behind a lock, its connections, and the LUNs that it sees.

use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::task::Wake;
use std::time::{Instant, SystemTime};

use lunkeep_common::login::ChapCredentials;
use lunkeep_common::login::target_side::{Authentication, LoginRefusal};
use lunkeep_common::name::{Cid, InitiatorPort, TargetPort, Tsih};
use lunkeep_common::pdu::{RawPdu, ScsiCommand};
use lunkeep_common::scsi::Lun;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, Semaphore, watch};
use tokio_util::sync::CancellationToken;

use super::logins::LoginSlot;
use super::single_path::Follower;
use super::trace::{Route, Standing, Tap};
use crate::budget::Account;
use crate::device::{AbortedTask, Completion, NexusId, TaskId};
use crate::faults::{ConnectionFaultState, Faults, InjectedConnectionFault};
use crate::limits::COPIES_PER_SESSION_MAX;
use crate::lun::executor::Executor;
use crate::lun::unit::LunView;
use crate::reactor::Reactor;
use crate::session::{NewConnection, Session, TaskHandle, TaskResult};
use crate::telemetry::counters::SessionCounters;
use crate::topology::access::Caller;
use crate::topology::access::Grant;
use crate::topology::known_disks::{Savers, Scans};
use crate::topology::view::View;

/// Notified when the memory budget grants a lease for the session's write data. The waker must not lock the
/// session, because it runs when memory is released, which happens under the session's lock.
#[derive(Debug, Default)]
pub(super) struct MemoryGranted(pub(super) Notify);

impl Wake for MemoryGranted {
    fn wake(self: Arc<Self>) {
        self.0.notify_one();
    }
}

/// The runtime state of a session.
#[derive(Debug)]
pub(crate) struct SessionHandle {
    pub(crate) nexus: NexusId,
    pub(crate) tsih: Tsih,
    /// The name and ISID that it logged in with.
    pub(crate) login: InitiatorPort,
    /// The port that its registrations belong to.
    pub(crate) initiator: InitiatorPort,
    /// `None` in a discovery session.
    pub(crate) target: Option<TargetPort>,
    pub(crate) view: View,
    pub(super) scans: Scans,
    grant: Mutex<Grant>,
    drains: Mutex<Vec<watch::Receiver<bool>>>,
    /// The distinct credentials that its connections logged in with. `None` means unauthenticated.
    credentials: Mutex<Vec<Option<ChapCredentials>>>,
    /// The source addresses of the session's connections, including those still logging in. Unlike `links`,
    /// this field may be locked while holding the topology lock.
    peers: Mutex<Vec<Weak<Peer>>>,
    machine: Mutex<Session>,
    links: Mutex<Vec<Arc<Link>>>,
    /// Serializes event processing across the session's connections.
    pumping: Mutex<()>,
    /// Cancelled to close all of the session's connections.
    pub(crate) cancel: CancellationToken,
    /// Becomes true once all tasks have ended and the nexus is detached from every LUN.
    pub(crate) closed: watch::Sender<bool>,
    pub(super) account: Arc<Account>,
    pub(super) memory_granted: Arc<MemoryGranted>,
    pub(super) executor: Executor,
    /// Limits the session's concurrent third-party copies.
    pub(crate) copies: Arc<Semaphore>,
    pub(crate) counters: Arc<SessionCounters>,
    pub(crate) faults: Arc<Faults>,
    pub(crate) tap: Arc<Tap>,
    pub(crate) origin: Origin,
    /// Number of logins that are about to join the session.
    pub(super) joining: AtomicUsize,
    /// Whether the target has asked the initiator to log out.
    pub(crate) is_evicted: AtomicBool,
    /// Whether the initiator has logged out without a request from the target.
    pub(crate) has_left: AtomicBool,
    pub(super) has_met_conflict: AtomicBool,
    /// Whether the log has explained its reservation conflicts.
    pub(super) is_conflict_explained: AtomicBool,
    /// Whether it has asked how claims are supported, as only Lunkeep's initiator does, which always answers pings.
    pub(super) answers_pings: AtomicBool,
    pub(super) follower: Follower,
    /// A discovery session's slot in the bounded set of such sessions, released on drop.
    _place: Option<LoginSlot>,
}

/// The source address and start time of a session.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Origin {
    /// The address of its first connection.
    pub(crate) peer: SocketAddr,
    pub(crate) since: SystemTime,
    /// See [`Caller::is_own_user`].
    pub(crate) is_own_user: bool,
}

impl Origin {
    pub(crate) const fn caller(&self) -> Caller {
        Caller { address: self.peer.ip(), is_own_user: self.is_own_user }
    }
}

/// The other end of a connection.
#[derive(Debug)]
pub struct Peer {
    pub address: SocketAddr,
    /// The address that it connected to.
    pub(crate) portal: SocketAddr,
    /// InitiatorAlias.
    pub alias: Option<String>,
    /// See [`Caller::is_own_user`].
    pub(crate) is_own_user: bool,
}

/// A handle through which other tasks signal a connection.
#[derive(Debug)]
pub(crate) struct Link {
    pub(crate) cid: Cid,
    /// Notified when there is something to send.
    pub(crate) wake: Notify,
    /// The transmit buffer is full. The connection is then not woken for new PDUs, which would only make it
    /// spin.
    pub(crate) is_full: AtomicBool,
    /// Cancelled to close the connection.
    pub(crate) cancel: CancellationToken,
    /// Becomes true once the connection is closed and its I/O has drained.
    pub(crate) closed: watch::Sender<bool>,
    /// The injected fault, if any.
    pub(crate) disturbed: ConnectionFaultState,
    /// The connection's peer. This is the strong reference behind the `Weak` in the session's `peers`.
    pub(crate) peer: Arc<Peer>,
}

/// The arguments of [`SessionHandle::new`].
pub(crate) struct NewSession {
    pub(crate) nexus: NexusId,
    pub(crate) tsih: Tsih,
    pub(crate) login: InitiatorPort,
    pub(crate) initiator: InitiatorPort,
    pub(crate) target: Option<TargetPort>,
    pub(crate) luns: LunView,
    pub(crate) savers: Arc<Savers>,
    pub(crate) grant: Grant,
    /// The credentials of its first connection.
    pub(crate) credentials: Option<ChapCredentials>,
    /// The source address of its first connection.
    pub(crate) peer: Weak<Peer>,
    pub(crate) machine: Session,
    /// The event loop of its first connection.
    pub(crate) reactor: Reactor,
    pub(crate) cancel: CancellationToken,
    /// For a discovery session, its entry in the bounded set of such sessions. The session is closed if a
    /// newer one evicts it.
    pub(crate) place: Option<LoginSlot>,
    pub(crate) account: Arc<Account>,
    pub(crate) counters: Arc<SessionCounters>,
    pub(crate) faults: Arc<Faults>,
    pub(crate) origin: Origin,
}

impl SessionHandle {
    pub(crate) fn new(mut new: NewSession) -> Self {
        let memory_granted = Arc::new(MemoryGranted::default());
        new.machine.set_account(new.account.clone(), memory_granted.clone().into());
        Self {
            nexus: new.nexus,
            tsih: new.tsih,
            login: new.login,
            initiator: new.initiator,
            target: new.target,
            view: View::new(new.luns),
            scans: Scans::new(new.savers),
            grant: Mutex::new(new.grant),
            drains: Mutex::default(),
            credentials: Mutex::new(vec![new.credentials]),
            peers: Mutex::new(vec![new.peer]),
            machine: Mutex::new(new.machine),
            links: Mutex::default(),
            pumping: Mutex::default(),
            cancel: new.cancel,
            closed: watch::Sender::new(false),
            account: new.account,
            memory_granted,
            executor: Executor::new(new.reactor),
            copies: Arc::new(Semaphore::new(COPIES_PER_SESSION_MAX.into())),
            counters: new.counters,
            faults: new.faults,
            tap: Arc::default(),
            origin: new.origin,
            joining: AtomicUsize::new(0),
            is_evicted: AtomicBool::new(false),
            has_left: AtomicBool::new(false),
            has_met_conflict: AtomicBool::new(false),
            is_conflict_explained: AtomicBool::new(false),
            answers_pings: AtomicBool::new(false),
            follower: Follower::default(),
            _place: new.place,
        }
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, Session> {
        self.machine.lock()
    }

    pub(crate) fn links(&self) -> MutexGuard<'_, Vec<Arc<Link>>> {
        self.links.lock()
    }

    pub(super) fn pumping(&self) -> MutexGuard<'_, ()> {
        self.pumping.lock()
    }

    /// Records the credentials of a joining connection.
    pub(crate) fn add_credentials(&self, proof: Option<ChapCredentials>) {
        let mut credentials = self.credentials.lock();
        if !credentials.contains(&proof) {
            credentials.push(proof);
        }
    }

    /// Whether the credentials of all its connections satisfy this policy.
    pub(crate) fn satisfies(&self, authentication: &Authentication) -> bool {
        self.credentials.lock().iter().all(|proof| authentication.accepts(proof.as_ref()))
    }

    /// Like [`Self::satisfies`], but a user's secret may have changed since the login.
    pub(crate) fn has_users_of(&self, authentication: &Authentication) -> bool {
        let Authentication::Chap(policy) = authentication else { return true };
        let is_user = |proof: &ChapCredentials| policy.accounts.iter().any(|own| own.name == proof.name);
        self.credentials.lock().iter().all(|proof| proof.as_ref().is_some_and(is_user))
    }

    /// One flag for each LUN that the session has lost or may no longer write. It becomes true when the
    /// session's earlier writes to that LUN have ended.
    pub(crate) fn drains(&self) -> MutexGuard<'_, Vec<watch::Receiver<bool>>> {
        let mut drains = self.drains.lock();
        drains.retain(|ended| !*ended.borrow());
        drains
    }

    /// Records the source address of a joining connection, for as long as `peer` is alive.
    pub(crate) fn add_peer(&self, peer: &Arc<Peer>) {
        let mut peers = self.peers.lock();
        peers.retain(|peer| peer.strong_count() > 0);
        peers.push(Arc::downgrade(peer));
    }

    /// The source addresses of its current and joining connections.
    pub(crate) fn peers(&self) -> Vec<IpAddr> {
        let peers = self.peers.lock();
        peers.iter().filter_map(Weak::upgrade).map(|peer| peer.address.ip()).collect()
    }

    /// Where its connections come from.
    pub(crate) fn callers(&self) -> Vec<Caller> {
        let peers = self.peers.lock();
        let open = peers.iter().filter_map(Weak::upgrade);
        open.map(|peer| Caller { address: peer.address.ip(), is_own_user: peer.is_own_user }).collect()
    }

    /// The CHAP users as which its connections have logged in.
    pub(crate) fn users(&self) -> Vec<String> {
        self.credentials.lock().iter().flatten().map(|user| user.name.clone()).collect()
    }

    /// The LUNs and rights of the session. Change them only under the topology lock.
    pub(crate) fn grant(&self) -> MutexGuard<'_, Grant> {
        self.grant.lock()
    }

    /// Number of logged-in connections.
    pub(crate) fn connections(&self) -> usize {
        self.links().len()
    }

    /// The connection with this CID.
    pub(crate) fn link(&self, cid: Cid) -> Option<Arc<Link>> {
        self.links().iter().find(|link| link.cid == cid).cloned()
    }

    /// Adds a connection.
    ///
    /// # Errors
    /// Returns the login status to send if the session is closing, is at MaxConnections, or already has this
    /// CID.
    pub(crate) fn connect(
        &self,
        connection: NewConnection,
        peer: Arc<Peer>,
    ) -> Result<Arc<Link>, LoginRefusal> {
        let mut links = self.links();
        let mut machine = self.lock();
        if machine.is_ending() {
            return Err(LoginRefusal::SessionDoesNotExist);
        }
        if !machine.admits(connection.cid) || machine.has_connection(connection.cid) {
            return Err(LoginRefusal::TooManyConnections);
        }
        Ok(self.add(&mut links, &mut machine, connection, peer))
    }

    /// Adds the leading connection of a new session.
    pub(crate) fn lead(&self, connection: NewConnection, peer: Arc<Peer>) -> Arc<Link> {
        let mut links = self.links();
        self.add(&mut links, &mut self.lock(), connection, peer)
    }

    fn add(
        &self,
        links: &mut Vec<Arc<Link>>,
        machine: &mut Session,
        connection: NewConnection,
        peer: Arc<Peer>,
    ) -> Arc<Link> {
        let link = Arc::new(Link {
            cid: connection.cid,
            wake: Notify::new(),
            is_full: AtomicBool::new(false),
            cancel: self.cancel.child_token(),
            closed: watch::Sender::new(false),
            disturbed: ConnectionFaultState::default(),
            peer,
        });
        machine.add_connection(connection, Instant::now());
        links.push(link.clone());
        link
    }

    /// Wakes the connections that have something to send.
    pub(crate) fn wake(&self) {
        let links = self.links();
        if let [only] = links.as_slice() {
            return only.wake.notify_one();
        }
        drop(links);
        let ready: Vec<_> = self.lock().ready().collect();
        let sends = |link: &&Arc<Link>| ready.contains(&link.cid) && !link.is_full.load(Ordering::Acquire);
        self.links().iter().filter(sends).for_each(|link| link.wake.notify_one());
    }

    /// Records a received PDU in the session's trace.
    pub(crate) fn trace_received(&self, cid: Cid, route: Route, pdu: &RawPdu) {
        let is_command = pdu.bhs[0] & 0x3f == ScsiCommand::OPCODE;
        let lun = Lun(pdu.bhs[8..16].iter().fold(0, |sum, &byte| sum << 8 | u64::from(byte)));
        let standing = || {
            let unit = self.view.now().resolve(lun)?.clone();
            let (relation, reservation) = unit.lock().standing(self.nexus)?;
            Some(Standing { relation, reservation })
        };
        self.tap.received(cid, route, pdu, if is_command { standing() } else { None });
    }

    /// Injects a fault into every connection.
    pub(crate) fn disturb(&self, disturbance: InjectedConnectionFault) {
        for link in self.links().iter() {
            link.disturbed.set(disturbance);
            link.wake.notify_one();
        }
    }

    /// Calls `wake` if the session has several connections.
    pub(crate) fn wake_others(&self) {
        if self.links().len() > 1 {
            self.wake();
        }
    }

    /// Completes a task and wakes its connection.
    pub(crate) fn complete(&self, task: TaskId, completion: Completion) {
        self.complete_all([(task, completion)]);
    }

    /// Completes tasks in order, and wakes their connections.
    pub(super) fn complete_all(&self, completions: impl IntoIterator<Item = (TaskId, Completion)>) {
        let mut machine = None;
        for (task, completion) in completions {
            if self.faults.are_armed() {
                // The fault rules are never locked under the session's lock.
                machine = None;
                if self.faults.loses_answer(task) {
                    self.lock().abort_task(TaskHandle(task.0));
                    continue;
                }
            }
            let Completion { status, sense, sense_format, data_in } = self.follower.filter(completion);
            tracing::trace!(task = task.0, ?status, "command answered");
            self.counters.answered(status, data_in.len());
            let result = TaskResult { status, sense, sense_format, data_in };
            machine.get_or_insert_with(|| self.lock()).complete(TaskHandle(task.0), result);
        }
        drop(machine);
        self.wake();
    }

    /// Removes an aborted task without a response, or completes it with `aborted.status` if that is set (TASK
    /// ABORTED, with TAS = 1).
    pub(super) fn drop_task(&self, aborted: &AbortedTask) {
        let handle = TaskHandle(aborted.task.0);
        match aborted.status {
            None => self.lock().abort_task(handle),
            Some(status) => self.lock().complete(handle, TaskResult::without_data(status)),
        }
        self.wake();
    }
}
