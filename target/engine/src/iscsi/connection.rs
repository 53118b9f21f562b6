//! One TCP connection: login, then full feature phase until either side ends it.

use std::future::ready;
use std::io;
use std::net::SocketAddr;
use std::ops::ControlFlow;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use lunkeep_common::name::{Cid, PortalGroupTag};
use lunkeep_common::pdu::{Digests, FrameError, FrameLimits, Framer};
use socket2::{SockRef, TcpKeepalive};
use tokio::net::TcpStream;
use tokio::task::yield_now;
use tokio::time::Sleep;
use tracing::Instrument;

use super::busy_poll::{BusyPoll, Next};
use super::login::{self, Established, LoginFailure};
use super::logins::LoginSlot;
use super::session::{Link, SessionHandle};
use super::shared::Shared;
use super::trace::Route;
use super::transmit::TransmitBuffer;
use super::wire::Wire;
use super::{dispatch, lifecycle, local_user};
use crate::faults::{InjectedConnectionFault, InjectedDelay};
use crate::reactor::Socket;
use crate::session::{ConnectionFault, SessionSettings};
use crate::topology::access::Caller;

/// Size limit of the transmit buffer, enough for several maximum bursts. Further responses stay in the
/// session, where they can still be aborted.
const TRANSMIT_HIGH_WATER: usize = 4 << 20;

/// Time limit for sending a connection's last PDUs, such as a logout response or a Reject.
const FLUSH_TIME: Duration = Duration::from_secs(2);

/// Limit of each time that the kernel gets for detecting a dead host. It refuses much longer ones.
const PROBE_TIME_MAX: Duration = Duration::from_hours(1);

/// Why a connection ended abnormally.
#[derive(Debug, thiserror::Error)]
enum ConnectionError {
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("malformed PDU: {0}")]
    Frame(#[from] FrameError),
    #[error("{0}")]
    Fault(#[from] ConnectionFault),
    #[error("login failed: {0}")]
    Login(#[from] LoginFailure),
    #[error("no login within {0:?}")]
    LoginTimeout(Duration),
    #[error("login not finished when too many newer connections arrived")]
    Displaced,
    #[error("dropped by an injected fault")]
    Cut,
}

/// Logs a connection in, and serves it until it closes.
pub(crate) async fn serve(
    shared: Arc<Shared>,
    portal: PortalGroupTag,
    stream: TcpStream,
    peer: SocketAddr,
    place: LoginSlot,
) {
    tracing::debug!(%peer, "connection accepted");
    let caller = match stream.local_addr() {
        Ok(portal) => local_user::caller(peer, portal).await,
        Err(error) => return report(&shared, peer, Err(error.into())),
    };
    let socket = match stream.into_std().and_then(|stream| shared.reactors.register(stream)) {
        Ok(socket) => socket,
        Err(error) => return report(&shared, peer, Err(error.into())),
    };
    let reactor = socket.reactor().clone();
    let serve = async move {
        match log_in(&shared, portal, socket, peer, caller, place).await {
            Ok(Some(connection)) => connection.serve().await,
            Ok(None) => report(&shared, peer, Ok(())),
            Err(error) => report(&shared, peer, Err(error)),
        }
    };
    reactor.run(serve).await;
}

/// Logs and counts the end of a connection.
fn report(shared: &Shared, peer: SocketAddr, outcome: Result<(), ConnectionError>) {
    match outcome {
        Ok(()) => tracing::debug!(%peer, "connection closed"),
        Err(error) => {
            shared.counters.connections_failed.fetch_add(1, Ordering::Relaxed);
            if let Some(left_out) = shared.failures.admit(Instant::now()) {
                // The error comes last, because it may end with a command to paste.
                tracing::warn!(%peer, left_out, %error, "connection ended");
            }
        }
    }
}

/// Runs the login phase. Returns `None` if the peer closed the connection without a request, or on shutdown.
async fn log_in(
    shared: &Arc<Shared>,
    portal: PortalGroupTag,
    socket: Socket,
    peer: SocketAddr,
    caller: Caller,
    place: LoginSlot,
) -> Result<Option<Connection>, ConnectionError> {
    socket.stream().set_nodelay(true)?;
    detect_dead_host(&socket, &shared.settings.session)?;
    let route = Route { initiator: peer, target: socket.stream().local_addr()? };
    let mut wire = Wire {
        route,
        caller,
        socket,
        framer: Framer::new(FrameLimits::default()),
        out: TransmitBuffer::default(),
        digests: Digests::NONE,
        longest_segment: 0,
    };
    let limit = shared.settings.login_timeout;
    let login = tokio::time::timeout(limit, login::log_in(shared, portal, &mut wire));
    let completed = tokio::select! {
        () = shared.stop.cancelled() => return Ok(None),
        () = place.displaced() => return Err(ConnectionError::Displaced),
        login = login => login.map_err(|_| ConnectionError::LoginTimeout(limit))??,
    };
    let Some(completed) = completed else { return Ok(None) };
    // `establish` is cancel-safe: it awaits only before it creates the session.
    let established = tokio::select! {
        () = shared.stop.cancelled() => return Ok(None),
        () = place.displaced() => return Err(ConnectionError::Displaced),
        established = login::establish(shared, &mut wire, completed, peer) => established,
    };
    drop(place);
    let Established { session, link, login } = match established {
        Ok(established) => established,
        Err(failure) => {
            let _ = tokio::time::timeout(FLUSH_TIME, wire.flush()).await;
            return Err(failure.into());
        }
    };
    if session.target.is_some() {
        shared.sessions.savers.save_one().await;
    }
    wire.enter_full_feature(&login, &session.lock());
    Ok(Some(Connection {
        shared: shared.clone(),
        session,
        link,
        wire,
        timer: Box::pin(tokio::time::sleep(FLUSH_TIME)),
        busy_poll: BusyPoll::default(),
    }))
}

/// Makes the kernel fail the connection when the peer's TCP stack has acknowledged nothing, or its receive
/// window has stayed closed, for both ping times together (tcp(7)). An idle program need not answer for that.
fn detect_dead_host(socket: &Socket, settings: &SessionSettings) -> io::Result<()> {
    let second = Duration::from_secs(1);
    let idle = settings.ping_interval.clamp(second, PROBE_TIME_MAX);
    let timeout = settings.ping_timeout.clamp(second, PROBE_TIME_MAX);
    let socket = SockRef::from(socket.stream());
    socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(idle).with_interval(second.max(timeout / 3)))?;
    socket.set_tcp_user_timeout(Some(idle + timeout))
}

/// A connection in the full feature phase.
#[derive(Debug)]
struct Connection {
    shared: Arc<Shared>,
    session: Arc<SessionHandle>,
    link: Arc<Link>,
    wire: Wire,
    timer: Pin<Box<Sleep>>,
    busy_poll: BusyPoll,
}

impl Connection {
    /// Serves the connection until either side closes it.
    async fn serve(mut self) {
        let (tsih, cid, initiator) = (self.session.tsih.0, self.link.cid.0, &self.session.initiator);
        let span = tracing::debug_span!("session", tsih, cid, %initiator);
        let outcome = self.full_feature().instrument(span).await;
        self.end(outcome).await;
    }

    /// Runs the full feature phase. Returns `Ok` after a logout, when the peer closes, and at shutdown.
    async fn full_feature(&mut self) -> Result<(), ConnectionError> {
        loop {
            self.receive().await?;
            if self.respond().await?.is_break() {
                return Ok(());
            }
        }
    }

    /// Processes the PDUs that have arrived.
    async fn receive(&mut self) -> Result<(), ConnectionError> {
        let Self { shared, session, link, wire, .. } = self;
        loop {
            let silence = match link.disturbed.now() {
                Some(InjectedConnectionFault::Cut) => return Err(ConnectionError::Cut),
                Some(InjectedConnectionFault::Silent(until)) => Some(InjectedDelay::until(until)),
                None => session.faults.isolation(&session.initiator.name, wire.route.target),
            };
            let Some(silence) = silence else { break };
            tokio::select! {
                // The connection was cancelled during an injected freeze. Return now, so that a command that
                // was read just after the freeze began does not run.
                () = link.cancel.cancelled() => return Ok(()),
                () = link.wake.notified() => {}
                () = Box::pin(silence.over()) => {}
            }
        }
        let received = receive(session, link.cid, wire);
        let (serial, deviations) = {
            let mut machine = session.lock();
            (machine.take_serial(), machine.take_deviations())
        };
        if let Some(is_serial) = serial {
            wire.socket.record_commands(is_serial);
        }
        shared.log_deviations(&session.initiator.name, deviations);
        dispatch::pump(session, shared);
        received
    }

    /// Sends the ready PDUs and waits for more work. Returns `Break` when the connection should close.
    async fn respond(&mut self) -> Result<ControlFlow<()>, ConnectionError> {
        let Self { shared, session, link, wire, timer, busy_poll } = self;
        let cid = link.cid;
        // Discard any pending wake-up, because the send queue and the session's events are checked next
        // anyway.
        tokio::select! { biased; () = link.wake.notified() => {} () = ready(()) => {} }
        let (more, has_events, reads, finished, busy, deadline) = {
            let mut machine = session.lock();
            let more = wire.fill(&mut machine, &session.tap, cid, TRANSMIT_HIGH_WATER);
            let busy = machine.task_count() > 0;
            let reads = !more || machine.takes_requests(cid);
            let deadline = machine.poll_timeout(cid, Instant::now());
            (more, machine.has_events(), reads, machine.is_finished(cid), busy, deadline)
        };
        if wire.out.write_to(&wire.socket)? {
            session.lock().handle_progress(cid, Instant::now());
        }
        link.is_full.store(wire.out.len() >= TRANSMIT_HIGH_WATER, Ordering::Release);
        session.wake_others();
        if finished && wire.out.is_empty() {
            return Ok(ControlFlow::Break(()));
        }
        let is_idle = !busy && wire.out.is_empty() && wire.framer.buffered() == 0;
        let next = busy_poll.next(&shared.activity, is_idle, Instant::now());
        // Do not busy-poll a cancelled connection: finding data would skip the `select!` below, which is the
        // only place that handles cancellation.
        if let Next::Poll(until) = next
            && !link.cancel.is_cancelled()
        {
            let received = wire.poll_until(until)?;
            busy_poll.polled(received.is_some());
            match received {
                Some(0) => return Ok(ControlFlow::Break(())),
                Some(_) => return Ok(ControlFlow::Continue(())),
                None => {}
            }
        }
        // Reset a running timer only if the new deadline is earlier: a spurious expiry costs less than a
        // reset for every command.
        let deadline = deadline.unwrap_or_else(|| Instant::now() + FLUSH_TIME).into();
        if timer.is_elapsed() || deadline < timer.deadline() {
            timer.as_mut().reset(deadline);
        }
        let Wire { socket, framer, out, .. } = &mut *wire;
        tokio::select! {
            biased;
            () = link.cancel.cancelled() => {
                if link.disturbed.now() == Some(InjectedConnectionFault::Cut) {
                    return Err(ConnectionError::Cut);
                }
                if session.cancel.is_cancelled() && !session.lock().is_ending() {
                    session.lock().announce_drop(cid);
                }
                return Ok(ControlFlow::Break(()));
            }
            () = session.memory_granted.0.notified() => session.lock().handle_memory(),
            () = socket.writable(), if !out.is_empty() => {}
            read = async { socket.read(&mut framer.room()).await }, if reads => {
                if read? == 0 {
                    return Ok(ControlFlow::Break(()));
                }
            }
            () = link.wake.notified() => {}
            // Yield instead of sleeping if events are pending, or if the transmit buffer is empty and the
            // session has more PDUs. Nothing would wake this task in those cases.
            () = yield_now(), if next == Next::Yield || has_events || more && out.is_empty() => {}
            () = &mut *timer => {
                wire.framer.relax();
                let mut machine = session.lock();
                if session.answers_pings.load(Ordering::Relaxed) {
                    machine.ping_when_idle();
                }
                machine.handle_timeout(cid, Instant::now())?;
            }
        }
        Ok(ControlFlow::Continue(()))
    }

    /// Notifies the peer if possible, and removes the connection from its session.
    async fn end(self, mut outcome: Result<(), ConnectionError>) {
        let Self { shared, session, link, mut wire, .. } = self;
        if matches!(outcome, Err(ConnectionError::Frame(_) | ConnectionError::Fault(_))) {
            session.lock().announce_connection_drop(link.cid);
            session.wake_others();
        }
        if matches!(outcome, Err(ConnectionError::Io(_)))
            && (session.target.is_none() || session.lock().has_logged_out(link.cid))
        {
            // Ignore socket errors after a logout or in a discovery session. An initiator may close before it
            // reads the logout response, and open-iscsi ends discovery with a TCP reset and no logout.
            outcome = Ok(());
        }
        if matches!(outcome, Err(ConnectionError::Cut)) {
            // Send a TCP reset and discard unsent data.
            let _ = SockRef::from(wire.socket.stream()).set_linger(Some(Duration::ZERO));
        } else {
            // Send the queued PDUs, which tell the peer why the connection is closing. Use a timeout, in case
            // the peer has stopped reading.
            let _ = tokio::time::timeout(FLUSH_TIME, flush_session(&mut wire, &session, link.cid)).await;
        }
        let peer = wire.route.initiator;
        drop(wire);
        lifecycle::disconnect(&session, &shared, &link).await;
        report(&shared, peer, outcome);
    }
}

/// Sends everything that the session has ready for a connection.
async fn flush_session(wire: &mut Wire, session: &SessionHandle, cid: Cid) -> io::Result<()> {
    loop {
        wire.fill(&mut session.lock(), &session.tap, cid, TRANSMIT_HIGH_WATER);
        if wire.out.is_empty() {
            return Ok(());
        }
        wire.flush().await?;
    }
}

/// Passes every complete PDU to the session. The caller must process the resulting events, even after an
/// error.
fn receive(session: &Arc<SessionHandle>, cid: Cid, wire: &mut Wire) -> Result<(), ConnectionError> {
    let now = Instant::now();
    loop {
        let framed = wire.framer.next_pdu();
        match framed {
            Ok(None) => return Ok(()),
            Ok(Some(mut pdu)) => {
                wire.detach(&mut pdu.data);
                if session.tap.is_on() {
                    session.trace_received(cid, wire.route, &pdu);
                }
                session.lock().handle_pdu(cid, pdu, now)?;
            }
            Err(FrameError::DataDigest { bhs, .. }) => {
                session.lock().handle_data_digest_error(cid, *bhs, now)?;
            }
            Err(error) => {
                session.lock().handle_frame_error(cid, &error);
                return Err(error.into());
            }
        }
    }
}
