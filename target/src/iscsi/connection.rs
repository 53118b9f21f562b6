//! One TCP connection: login, then full feature phase until either side ends it.

use std::future::ready;
use std::io;
use std::net::SocketAddr;
use std::ops::ControlFlow;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use lunkeep_common::name::Cid;
use lunkeep_common::pdu::{Digests, FrameError, FrameLimits, Framer};
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio::task::yield_now;
use tokio::time::Sleep;
use tracing::Instrument;

use super::busy_poll::{BusyPoll, Next};
use super::faults::Disturbance;
use super::login::{self, Established, LoginFailure};
use super::logins::LoginPlace;
use super::session::{Link, SessionHandle};
use super::shared::Shared;
use super::trace::Route;
use super::transmit::TransmitBuffer;
use super::wire::Wire;
use super::{dispatch, lifecycle};
use crate::session::ConnectionFault;

/// Bytes that are taken from the session for a slow reader, several answers of the longest burst. What else is ready waits there, where it can
/// still be aborted.
const TRANSMIT_HIGH_WATER: usize = 4 << 20;

/// Time that the last PDUs of a connection (a logout response, a reject) have to leave.
const FLUSH_TIME: Duration = Duration::from_secs(2);

/// Why a connection ended before its time.
#[derive(Debug, thiserror::Error)]
enum ConnectionError {
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("malformed PDU: {0}")]
    Frame(#[from] FrameError),
    #[error("protocol violation: {0}")]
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

/// Logs a connection in, and then serves it to its end.
pub(crate) async fn serve(
    shared: Arc<Shared>,
    portal: usize,
    stream: TcpStream,
    peer: SocketAddr,
    place: LoginPlace,
) {
    tracing::debug!(%peer, "connection accepted");
    match log_in(&shared, portal, stream, peer, place).await {
        Ok(Some(connection)) => connection.serve().await,
        Ok(None) => report(&shared, peer, Ok(())),
        Err(error) => report(&shared, peer, Err(error)),
    }
}

/// Says how a connection ended.
fn report(shared: &Shared, peer: SocketAddr, outcome: Result<(), ConnectionError>) {
    match outcome {
        Ok(()) => tracing::debug!(%peer, "connection closed"),
        Err(error) => {
            shared.counters.connections_failed.fetch_add(1, Ordering::Relaxed);
            if let Some(left_out) = shared.failures.admit(Instant::now()) {
                tracing::warn!(%peer, %error, left_out, "connection ended");
            }
        }
    }
}

/// The connection once it is in the full feature phase; `None` when the peer closed it in good order before, or the server ends.
async fn log_in(
    shared: &Arc<Shared>,
    portal: usize,
    stream: TcpStream,
    peer: SocketAddr,
    place: LoginPlace,
) -> Result<Option<Connection>, ConnectionError> {
    stream.set_nodelay(true)?;
    let route = Route { initiator: peer, target: stream.local_addr()? };
    let mut wire = Wire {
        route,
        stream,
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
    // It makes the session and returns at once, or waits before there is one: either is safe to give up here.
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
    wire.enter_full_feature(&login);
    Ok(Some(Connection {
        shared: shared.clone(),
        session,
        link,
        wire,
        timer: Box::pin(tokio::time::sleep(FLUSH_TIME)),
        busy_poll: BusyPoll::default(),
    }))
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
    /// Serves it until either side ends it.
    async fn serve(mut self) {
        let (tsih, cid, initiator) = (self.session.tsih.0, self.link.cid.0, &self.session.initiator);
        let span = tracing::debug_span!("session", tsih, cid, %initiator);
        let outcome = self.full_feature().instrument(span).await;
        self.end(outcome).await;
    }

    /// Ends with `Ok` after a logout, when the peer closes, and at shutdown.
    async fn full_feature(&mut self) -> Result<(), ConnectionError> {
        loop {
            self.receive().await?;
            if self.answer().await?.is_break() {
                return Ok(());
            }
        }
    }

    /// Takes the PDUs that have arrived, and carries them out.
    async fn receive(&mut self) -> Result<(), ConnectionError> {
        let Self { shared, session, link, wire, .. } = self;
        while let Some(disturbance) = link.disturbed.now() {
            let Disturbance::Silent(until) = disturbance else { return Err(ConnectionError::Cut) };
            tokio::select! {
                () = link.cancel.cancelled() => break,
                () = link.wake.notified() => {}
                () = tokio::time::sleep_until(until.into()) => {}
            }
        }
        let received = receive(session, link.cid, wire);
        while dispatch::pump(session, shared) {
            // Every event is carried out even if the socket has failed; `answer` meets that error again.
            wire.fill(&mut session.lock(), &session.tap, link.cid, TRANSMIT_HIGH_WATER);
            if wire.out.write_to(&wire.stream).unwrap_or(false) {
                session.lock().handle_progress(link.cid, Instant::now());
            }
        }
        received
    }

    /// Sends what is ready and waits until there is something to do; breaks off when the connection is over.
    async fn answer(&mut self) -> Result<ControlFlow<()>, ConnectionError> {
        let Self { shared, session, link, wire, timer, busy_poll } = self;
        let cid = link.cid;
        // Who woke us until here, this task itself among them, finds what it brought in the queue that is filled next, or among the events.
        tokio::select! { biased; () = link.wake.notified() => {} () = ready(()) => {} }
        let (more, has_events, reads, finished, busy, deadline) = {
            let mut machine = session.lock();
            let more = wire.fill(&mut machine, &session.tap, cid, TRANSMIT_HIGH_WATER);
            let busy = machine.task_count() > 0;
            let reads = !more || machine.takes_requests(cid);
            let deadline = machine.poll_timeout(cid, Instant::now());
            (more, machine.has_events(), reads, machine.is_finished(cid), busy, deadline)
        };
        if wire.out.write_to(&wire.stream)? {
            session.lock().handle_progress(cid, Instant::now());
        }
        link.is_full.store(wire.out.len() >= TRANSMIT_HIGH_WATER, Ordering::Release);
        session.wake_others();
        if finished && wire.out.is_empty() {
            return Ok(ControlFlow::Break(()));
        }
        let is_idle = !busy && wire.out.is_empty() && wire.framer.buffered() == 0;
        let next = busy_poll.next(&shared.turns, is_idle, Instant::now());
        if let Next::Poll(until) = next {
            let came = wire.poll_until(until)?;
            busy_poll.polled(came.is_some());
            match came {
                Some(0) => return Ok(ControlFlow::Break(())),
                Some(_) => return Ok(ControlFlow::Continue(())),
                None => {}
            }
        }
        // Reset only to an earlier deadline: a spurious expiry costs less than moving the timer with every command.
        let deadline = deadline.unwrap_or_else(|| Instant::now() + FLUSH_TIME).into();
        if timer.is_elapsed() || deadline < timer.deadline() {
            timer.as_mut().reset(deadline);
        }
        let Wire { stream, framer, out, .. } = &mut *wire;
        let (mut receiver, sender) = stream.split();
        tokio::select! {
            biased;
            () = link.cancel.cancelled() => {
                if link.disturbed.now() == Some(Disturbance::Cut) {
                    return Err(ConnectionError::Cut);
                }
                if session.cancel.is_cancelled() && !session.lock().is_ending() {
                    session.lock().announce_drop(cid);
                }
                return Ok(ControlFlow::Break(()));
            }
            () = session.memory_granted.0.notified() => session.lock().handle_memory(),
            ready = sender.writable(), if !out.is_empty() => ready?,
            // A read that does not fill its buffer has emptied the socket, and tokio then knows without another one.
            read = async { receiver.read_buf(&mut framer.room()).await }, if reads => {
                if read? == 0 {
                    return Ok(ControlFlow::Break(()));
                }
            }
            () = link.wake.notified() => {}
            // The socket took the whole queue at once, so nothing will tell that it can take the rest.
            // Nor will anything tell of the events once more.
            () = yield_now(), if next == Next::Yield || has_events || more && out.is_empty() => {}
            () = &mut *timer => {
                wire.framer.relax();
                session.lock().handle_timeout(cid, Instant::now())?;
            }
        }
        Ok(ControlFlow::Continue(()))
    }

    /// Tells the peer of the end where that is possible, and takes what the connection had off the session.
    async fn end(self, mut outcome: Result<(), ConnectionError>) {
        let Self { shared, session, link, mut wire, .. } = self;
        if matches!(outcome, Err(ConnectionError::Frame(_) | ConnectionError::Fault(_))) {
            session.lock().announce_connection_drop(link.cid);
            session.wake_others();
        }
        if matches!(outcome, Err(ConnectionError::Io(_))) && session.lock().has_logged_out(link.cid) {
            // Who has logged out may close before it has read the answer, as open-iscsi does after discovery.
            outcome = Ok(());
        }
        if matches!(outcome, Err(ConnectionError::Cut)) {
            // The peer gets a reset, and nothing that was on its way.
            let _ = socket2::SockRef::from(&wire.stream).set_linger(Some(Duration::ZERO));
        } else {
            // What is queued explains the end to the peer; a peer that does not read must not hold us.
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

/// Hands every whole PDU that has arrived to the session. What follows is still to be carried out, also after an error.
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
