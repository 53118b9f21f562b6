//! The event loop that connects the machine to sockets, state file, coordinators and clock.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::{SocketAddr, UdpSocket as StdSocket};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::net::UdpSocket;
use tokio::runtime::Builder;
use tokio::sync::{broadcast, mpsc, oneshot, watch};
use tokio::time::sleep;

use super::addresses::{bind_udp, is_any_assigned};
use super::coordinators::Coordinators;
use super::state_file::StateFile;
use super::{Identities, MemberConfig, MemberError, Requests, Snapshot, now};
use crate::cluster::keys::NodeId;
use crate::cluster::membership::{Durable, Event, Incarnation, Machine, Verdict};
use crate::limits::{
    DATAGRAM_LEN_MAX, DATAGRAMS_WAITING_MAX, FOREIGN_NOTE_PAUSE, HEARTBEAT_MIN, MEMORY_PAUSE,
};
use crate::tasks;

type Received = (u8, SocketAddr, Bytes);

struct Task {
    machine: Machine,
    sockets: Vec<Arc<UdpSocket>>,
    addresses: BTreeMap<NodeId, Vec<SocketAddr>>,
    coordinators: Coordinators,
    /// Dropping this ends the race on the coordinators.
    racing: Option<oneshot::Sender<()>>,
    /// The epoch of the last proposal that was sent to the coordinators.
    asked: Option<u64>,
    /// The pause before a proposal is sent to them again.
    retry_pause: Duration,
    snapshot: watch::Sender<Snapshot>,
    events: broadcast::Sender<Event>,
    /// When a failed authentication was last logged.
    auth_warned_at: Option<Duration>,
    warned_of_recovery: bool,
}

/// Validates the configuration and starts the thread.
pub(super) fn start(
    config: MemberConfig,
    identities: &Identities,
    requests: watch::Receiver<Requests>,
    snapshot: watch::Sender<Snapshot>,
    events: broadcast::Sender<Event>,
) -> Result<Incarnation, MemberError> {
    let MemberConfig { config, secret, addresses, memory, coordinators: units } = config;
    config.check()?;
    if units.len() != usize::from(config.coordinators) {
        return Err(MemberError::Coordinators { units: units.len(), coordinators: config.coordinators });
    }
    for &node in config.nodes.keys() {
        let (of, networks) = (addresses.get(&node).map_or(0, Vec::len), config.networks);
        if of != usize::from(networks) {
            return Err(MemberError::Addresses { node, addresses: of, networks });
        }
    }
    let sockets = bind_all(addresses.get(&config.node).map_or(&[], Vec::as_slice))?;
    let coordinators = Coordinators::new(&config, units, identities);
    let retry_pause = config.timing.interval;
    let machine = Machine::new(config, secret, memory.before, now())?;
    let incarnation = machine.incarnation();
    let runtime = Builder::new_current_thread().enable_all().build().map_err(MemberError::Thread)?;
    let run = move || {
        runtime.block_on(async move {
            let sockets = sockets.into_iter().map(|socket| UdpSocket::from_std(socket).map(Arc::new));
            match sockets.collect() {
                Ok(sockets) => {
                    let task = Task {
                        machine,
                        sockets,
                        addresses,
                        coordinators,
                        racing: None,
                        asked: None,
                        retry_pause,
                        snapshot,
                        events,
                        auth_warned_at: None,
                        warned_of_recovery: false,
                    };
                    task.run(requests, memory).await;
                }
                Err(error) => tracing::error!(%error, "sockets for membership"),
            }
        });
    };
    std::thread::Builder::new().name("membership".into()).spawn(run).map_err(MemberError::Thread)?;
    Ok(incarnation)
}

/// Binds a socket to each of this node's addresses, of which the host must have at least one.
fn bind_all(addresses: &[SocketAddr]) -> Result<Vec<StdSocket>, MemberError> {
    if let Some(&address) = addresses.first()
        && !is_any_assigned(addresses).map_err(|source| MemberError::Bind { address, source })?
    {
        return Err(MemberError::Bind { address, source: ErrorKind::AddrNotAvailable.into() });
    }
    let mut sockets = Vec::new();
    for &address in addresses {
        sockets.push(bind_udp(address).map_err(|source| MemberError::Bind { address, source })?);
    }
    Ok(sockets)
}

impl Task {
    async fn run(mut self, mut requests: watch::Receiver<Requests>, memory: StateFile) {
        let (inbox, mut received) = mpsc::channel(DATAGRAMS_WAITING_MAX);
        for (network, socket) in (0..).zip(&self.sockets) {
            tasks::spawn(receive(network, Arc::clone(socket), inbox.clone()));
        }
        let (store_tx, store_rx) = mpsc::unbounded_channel();
        let (stored_tx, mut stored) = mpsc::unbounded_channel();
        tasks::spawn(write_state_file(Arc::new(memory), store_rx, stored_tx));
        let (verdict_tx, mut verdicts) = mpsc::unbounded_channel();
        let (coordinators, mut snapshots) = (self.coordinators.clone(), self.snapshot.subscribe());
        tasks::spawn(async move {
            // Log in only after the check for duplicate nodes. If this machine is a clone, its login would
            // close the original node's session.
            if snapshots.wait_for(|snapshot| snapshot.unique == Some(Ok(()))).await.is_ok() {
                coordinators.keep_sessions().await;
            }
        });
        loop {
            self.machine.vouch(requests.borrow().keepalive_until);
            self.run_outputs(&store_tx, &verdict_tx);
            let due = self.machine.poll_timeout().saturating_sub(now());
            tokio::select! {
                Some(first) = received.recv() => {
                    self.handle_datagram(&first);
                    while let Ok(next) = received.try_recv() {
                        self.handle_datagram(&next);
                    }
                    if self.machine.poll_timeout() <= now() {
                        self.machine.handle_timeout(now());
                        self.publish(false, true);
                    }
                }
                () = sleep(due) => {
                    self.machine.handle_timeout(now());
                    self.publish(false, true);
                }
                Some(durable) = stored.recv() => self.machine.stored(now(), durable),
                Some(verdict) = verdicts.recv() => self.raced(verdict),
                changed = requests.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    let requests = requests.borrow_and_update().clone();
                    self.apply(requests);
                }
            }
        }
    }

    fn handle_datagram(&mut self, (network, from, datagram): &Received) {
        let foreign = self.machine.handle_datagram(now(), *network, datagram);
        if let (Some(reply), Some(socket)) =
            (self.machine.poll_reply(), self.sockets.get(usize::from(*network)))
        {
            drop(socket.try_send_to(&reply, *from));
        }
        if foreign && self.auth_warned_at.is_none_or(|at| at + FOREIGN_NOTE_PAUSE <= now()) {
            self.auth_warned_at = Some(now());
            tracing::warn!(
                "ignoring the node at {from}: authentication failed; compare `cluster` and `secret_file` on both nodes"
            );
        }
    }

    fn raced(&mut self, verdict: Verdict) {
        self.machine.raced(now(), verdict);
        let used = verdict.newest > 0;
        if used && self.machine.is_recovering() && !std::mem::replace(&mut self.warned_of_recovery, true) {
            tracing::warn!(
                "this node is new or has lost its state, so it waits for other nodes with half of the votes; \
                 if they are gone for good, make sure that they are off and zero the first block of each \
                 coordinator"
            );
        }
    }

    fn apply(&mut self, requests: Requests) {
        // Ignore the result, because `Member::set_state` has already checked the state's length.
        let _ = requests.state.is_none_or(|state| self.machine.set_state(now(), state));
        if requests.leaving {
            self.machine.leave(now());
        }
    }

    /// Carries out the machine's outputs.
    fn run_outputs(
        &mut self,
        store_tx: &mpsc::UnboundedSender<Durable>,
        verdict_tx: &mpsc::UnboundedSender<Verdict>,
    ) {
        while let Some(durable) = self.machine.poll_store() {
            let _ = store_tx.send(durable);
        }
        while let Some(transmit) = self.machine.poll_transmit() {
            let network = usize::from(transmit.network);
            let to = self.addresses.get(&transmit.to).and_then(|addresses| addresses.get(network));
            if let (Some(&to), Some(socket)) = (to, self.sockets.get(network)) {
                // A failed send is just packet loss, which the protocol tolerates.
                drop(socket.try_send_to(&transmit.datagram, to));
            }
        }
        while let Some(proposal) = self.machine.poll_race() {
            let (racing, superseded) = oneshot::channel();
            self.racing = Some(racing);
            let (coordinators, verdict_tx) = (self.coordinators.clone(), verdict_tx.clone());
            // The machine repeats a lost tie-break at once, and a coordinator may refuse at once.
            let is_retry = self.asked.replace(proposal.epoch) == Some(proposal.epoch);
            let pause = if is_retry { self.retry_pause } else { Duration::ZERO };
            tasks::spawn(async move {
                let _ = verdict_tx.send(coordinators.ask(proposal, pause, superseded).await);
            });
        }
        let mut news = Vec::new();
        while let Some(event) = self.machine.poll_event() {
            news.push(event);
        }
        self.snapshot.send_if_modified(|snapshot| {
            for event in &news {
                match event {
                    Event::State(state) => drop(snapshot.states.insert(state.node, state.clone())),
                    Event::View(view) => self.coordinators.winners.lock().note_view(view.epoch),
                    Event::Suspected(node) => self.coordinators.winners.lock().forget(*node),
                    Event::Usurped { known } => snapshot.unique = Some(Err(*known)),
                    _ => {}
                }
            }
            false
        });
        self.publish(!news.is_empty(), false);
        for event in news {
            drop(self.events.send(event));
        }
    }

    /// Updates the published `Snapshot`. Wakes its watchers only if there are new events (`news`) or rivals, or
    /// for the changes that `Member::leave` and `Member::check_unique` wait for.
    fn publish(&self, news: bool, peers: bool) {
        self.snapshot.send_if_modified(|snapshot| {
            let until = self.machine.view_until().unwrap_or(Duration::ZERO);
            let view = self.machine.view(now());
            if snapshot.view.as_deref() != view {
                snapshot.view = view.cloned().map(Arc::new);
            }
            let left = self.machine.has_left();
            let outsiders = (self.machine.excluded(), self.machine.rivals());
            let mut changed = news || left != snapshot.left || outsiders.1 != snapshot.rivals;
            (snapshot.excluded, snapshot.rivals) = outsiders;
            if snapshot.unique.is_none() && self.machine.is_unique() {
                (snapshot.unique, changed) = (Some(Ok(())), true);
            }
            if !self.machine.farewells().eq(&snapshot.farewells) {
                snapshot.farewells = self.machine.farewells().cloned().collect();
                changed = true;
            }
            (snapshot.until, snapshot.left) = (until, left);
            if news || peers {
                snapshot.peers = self.machine.peers();
                snapshot.winners.clone_from(self.coordinators.winners.lock().nodes());
            }
            changed
        });
    }
}

async fn receive(network: u8, socket: Arc<UdpSocket>, inbox: mpsc::Sender<Received>) {
    let mut buffer = vec![0; DATAGRAM_LEN_MAX];
    loop {
        let Ok((len, from)) = socket.recv_from(&mut buffer).await else {
            // Retry after a pause. The cause may be an ICMP error for an earlier datagram, or a down
            // interface.
            sleep(HEARTBEAT_MIN).await;
            continue;
        };
        let datagram = Bytes::copy_from_slice(buffer.get(..len).unwrap_or_default());
        if let Err(mpsc::error::TrySendError::Closed(_)) = inbox.try_send((network, from, datagram)) {
            return;
        }
    }
}

/// Writes each update from `records` to the state file in turn, and retries until the write succeeds.
async fn write_state_file(
    memory: Arc<StateFile>,
    mut records: mpsc::UnboundedReceiver<Durable>,
    done: mpsc::UnboundedSender<Durable>,
) {
    while let Some(durable) = records.recv().await {
        loop {
            let writer = Arc::clone(&memory);
            let written = tokio::task::spawn_blocking(move || writer.store(durable)).await;
            match written {
                Ok(Ok(())) => break,
                Ok(Err(error)) => {
                    tracing::error!(%error, "the node cannot join until its state file can be written")
                }
                Err(_) => return,
            }
            sleep(MEMORY_PAUSE).await;
        }
        if done.send(durable).is_err() {
            return;
        }
    }
}
