//! A session that its caller drives directly.
//!
//! [`Session`](super::Session) runs in its own task and is reached through channels. This runs in the
//! caller's task instead, which saves two task switches per command. It suits callers that keep many commands
//! in flight, such as a load generator or a block device.
//!
//! A broken connection ends the session, except at error recovery level 2. Then [`Joiner`] logs in a
//! replacement, and the state machine reassigns the tasks to it.

use std::future::{Future, poll_fn};
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use lunkeep_common::name::Cid;
use lunkeep_common::pdu::task_management::TaskManagementFunction;
use lunkeep_common::scsi::Lun;
use lunkeep_common::text::TargetAddress;
use tokio::time::Instant;

use super::alarm::Alarm;
use super::busy_poll::BusyPoll;
use super::error::{Error, LostCause};
use super::joiner::Joiner;
use super::login::LoggedIn;
use super::pending::is_single_threaded;
use super::stall::{Route, Stall};
use super::wire::{Received, Receiver, Sender};
use crate::iscsi::commands::Request;
use crate::iscsi::session::{Event, FullFeature, Ticket};
use crate::limits::OUTPUT_LEN_MAX;

/// A session in the full feature phase, without a task of its own. It makes progress only in
/// [`Direct::turn`]. Dropping it closes its connections without a logout.
pub struct Direct {
    portal: TargetAddress,
    route: Option<Route>,
    machine: FullFeature,
    links: Vec<Link>,
    joiner: Joiner,
    alarm: Alarm,
    busy_poll: BusyPoll,
}

/// A connection.
struct Link {
    cid: Cid,
    receiver: Receiver,
    sender: Sender,
}

/// The event that ended a wait.
enum Wakeup {
    /// A connection sent or received data, or failed.
    Moved(usize, Result<(), LostCause>),
    /// The login of a further connection finished.
    Joined(Cid, Box<Result<LoggedIn, Error>>),
    /// The timer fired.
    Time,
}

impl std::fmt::Debug for Direct {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Direct").field("portal", &self.portal).field("machine", &self.machine).finish()
    }
}

impl Direct {
    pub(super) fn new(first: LoggedIn, machine: FullFeature, joiner: Joiner) -> Self {
        let LoggedIn { portal, cid, receiver, sender, .. } = first;
        let route = sender.route();
        let links = vec![Link { cid, receiver, sender }];
        Self {
            portal,
            route,
            machine,
            links,
            joiner,
            alarm: Alarm::default(),
            busy_poll: BusyPoll::default(),
        }
    }

    /// The session's portal, after redirections.
    #[must_use]
    pub const fn portal(&self) -> &TargetAddress {
        &self.portal
    }

    /// The session's state machine, for its negotiated parameters and queue capacity.
    #[must_use]
    pub const fn machine(&self) -> &FullFeature {
        &self.machine
    }

    pub(super) const fn machine_mut(&mut self) -> &mut FullFeature {
        &mut self.machine
    }

    /// Number of logged-in connections.
    #[must_use]
    pub fn connections(&self) -> usize {
        self.links.len()
    }

    /// Logs in the remaining negotiated connections, one at a time.
    ///
    /// # Errors
    /// Fails if any of the logins fails.
    pub(super) async fn connect_all(&mut self) -> Result<(), Error> {
        while self.links.len() < self.joiner.wanted() {
            let (cid, joined) = self.joiner.join_now(&self.machine).await;
            self.add(cid, joined?);
        }
        Ok(())
    }

    /// Queues a command. [`Direct::turn`] sends it once the command window has room.
    ///
    /// # Errors
    /// [`Error::Submit`] if the queue is full, the transfer is too long, or the session is logging out.
    pub fn submit(&mut self, lun: Lun, request: Request) -> Result<Ticket, Error> {
        self.submit_at(lun, request, now())
    }

    /// Like [`Direct::submit`], for a caller that already has the current time.
    pub(crate) fn submit_at(
        &mut self,
        lun: Lun,
        request: Request,
        now: std::time::Instant,
    ) -> Result<Ticket, Error> {
        Ok(self.machine.submit(lun, request, now)?)
    }

    /// Aborts a command. It ends as aborted once the target confirms that, unless it completes first.
    pub fn abort(&mut self, ticket: Ticket) {
        self.machine.abort(ticket, now());
    }

    /// Sends a task management function for a logical unit or the target. The response arrives as
    /// [`Event::Management`].
    ///
    /// # Errors
    /// [`Error::Submit`] if the session is logging out.
    pub fn manage(&mut self, function: TaskManagementFunction, lun: Lun) -> Result<Ticket, Error> {
        Ok(self.machine.manage(function, lun, now())?)
    }

    /// See [`FullFeature::leave_last_word`].
    pub const fn leave_last_word(&mut self) {
        self.machine.leave_last_word();
    }

    /// See [`FullFeature::start_pacing`].
    pub(crate) fn start_pacing(&mut self) {
        self.machine.start_pacing(now());
    }

    /// Rejects new commands, and logs out once the outstanding ones have ended. [`Event::LoggedOut`] follows.
    pub fn logout(&mut self) {
        self.machine.logout(now());
    }

    /// Returns the oldest pending event.
    pub fn poll_event(&mut self) -> Option<Event> {
        self.machine.poll_event()
    }

    /// Sends queued PDUs, and waits until more can be sent, data arrives or a timer fires. Drain all events
    /// before calling it again. Cancel-safe.
    ///
    /// # Errors
    /// [`Error::Lost`] if the session has ended.
    pub async fn turn(&mut self) -> Result<(), Error> {
        self.turn_until(None).await
    }

    /// Like [`Direct::turn`], but returns by `until` at the latest.
    pub(crate) async fn turn_until(&mut self, until: Option<std::time::Instant>) -> Result<(), Error> {
        self.step(until).await.map_err(|cause| self.lost(cause))
    }

    /// The error of this session, which `cause` has ended. It adds what the session knows about a timeout.
    pub(crate) fn lost(&self, mut cause: LostCause) -> Error {
        if cause.is_timeout()
            && let Some(transfer) = self.machine.stalled_transfer()
            && let Some(route) = self.route
        {
            let stall = Arc::new(Stall { transfer, route });
            cause = LostCause::Stalled { timeout: Arc::new(cause), stall };
        }
        Error::Lost { portal: self.portal.clone(), cause }
    }

    pub(super) async fn step(&mut self, until: Option<std::time::Instant>) -> Result<(), LostCause> {
        self.joiner.start_due_login(&self.machine, self.links.len(), now)?;
        self.fill()?;
        let sends = self.links.iter().any(|link| link.sender.len() > 0);
        let polls =
            sends && self.machine.task_count() == 1 && is_single_threaded() && self.busy_poll.is_due();
        let busy_poll = polls.then_some(&mut self.busy_poll);
        // Choose receive buffers as late as possible. By now the caller may have dropped the data of its last
        // read, so that buffer can be reused while it is still in the CPU cache.
        for link in &mut self.links {
            link.receiver.place(|bhs| self.machine.place(bhs));
        }
        let joins = self.joiner.poll_time(&self.machine, self.links.len());
        let times = [self.machine.poll_time(), joins, until];
        self.alarm.set(times.into_iter().flatten().min());
        let wakeup = tokio::select! {
            biased;
            (at, moved) = moved(&mut self.links, busy_poll) => Wakeup::Moved(at, moved),
            (cid, joined) = self.joiner.joined() => Wakeup::Joined(cid, joined),
            () = self.alarm.fired() => Wakeup::Time,
        };
        match wakeup {
            Wakeup::Moved(at, moved) => {
                let taken = match moved {
                    Ok(()) => self.take(at),
                    Err(cause) => Err(cause),
                };
                if let Err(cause) = taken {
                    self.lose(at, cause)?;
                }
            }
            Wakeup::Joined(cid, joined) => match *joined {
                Ok(logged_in) => self.add(cid, logged_in),
                Err(error) => self.joiner.failed(error, &self.machine, now())?,
            },
            Wakeup::Time => self.machine.handle_time(now())?,
        }
        self.close_lost_connections();
        Ok(())
    }

    /// Encodes pending PDUs, round-robin over the connections to share the load.
    fn fill(&mut self) -> Result<(), LostCause> {
        loop {
            let mut idle = true;
            for link in &mut self.links {
                if link.sender.len() < OUTPUT_LEN_MAX
                    && let Some(pdu) = self.machine.poll_pdu(link.cid)
                {
                    link.sender.push(&pdu)?;
                    idle = false;
                }
            }
            if idle {
                return Ok(());
            }
        }
    }

    /// Passes a connection's complete PDUs to the state machine.
    fn take(&mut self, at: usize) -> Result<(), LostCause> {
        let Some(link) = self.links.get_mut(at) else { return Ok(()) };
        // Read the clock once per batch.
        let now = now();
        self.machine.handle_bytes(link.cid, now);
        while let Some(received) = link.receiver.take()? {
            match received {
                Received::Pdu(pdu) => self.machine.handle_pdu(link.cid, pdu, now)?,
                Received::DataIn(header, data) => {
                    self.machine.handle_data_in(link.cid, &header, data, now)?;
                }
                Received::Damaged(bhs) => self.machine.handle_damaged(link.cid, &bhs, now)?,
            }
        }
        Ok(())
    }

    fn add(&mut self, cid: Cid, logged_in: LoggedIn) {
        let LoggedIn { established, receiver, sender, .. } = logged_in;
        self.machine.add_connection(&established, cid, now());
        self.links.push(Link { cid, receiver, sender });
        self.joiner.succeeded();
    }

    /// Handles an error on a connection. Fails if the error ends the session.
    fn lose(&mut self, at: usize, cause: LostCause) -> Result<(), LostCause> {
        let Some(link) = self.links.get(at).filter(|_| cause.affects_one_connection()) else {
            return Err(cause);
        };
        if self.machine.lose_connection(link.cid, now()).is_err() {
            return Err(cause);
        }
        tracing::info!(portal = %self.portal, cid = link.cid.0, %cause, "connection lost");
        self.joiner.note(cause);
        Ok(())
    }

    /// Drops the sockets of connections that the state machine counts as lost.
    fn close_lost_connections(&mut self) {
        let (before, machine) = (self.links.len(), &self.machine);
        self.links.retain(|link| machine.connection_state(link.cid).is_open());
        if self.links.len() < before {
            self.joiner.lost(machine, now());
        }
    }
}

/// Waits until a connection has received data, or has freed space in a full send queue. Cancel-safe.
async fn moved(links: &mut [Link], busy_poll: Option<&mut BusyPoll>) -> (usize, Result<(), LostCause>) {
    if let Some(busy_poll) = busy_poll {
        if let Poll::Ready(moved) = poll_fn(|context| Poll::Ready(poll_links(links, context))).await {
            return moved;
        }
        let attempt =
            || links.iter_mut().enumerate().find_map(|(at, link)| Some((at, link.receiver.try_fill()?)));
        if let Some(moved) = busy_poll.run(attempt).await {
            return moved;
        }
    }
    poll_fn(|context| poll_links(links, context)).await
}

/// Sends what the sockets accept, and receives from the first that has data.
fn poll_links(links: &mut [Link], context: &mut Context<'_>) -> Poll<(usize, Result<(), LostCause>)> {
    for (at, link) in links.iter_mut().enumerate() {
        while link.sender.len() > 0 {
            let more = link.sender.len() >= OUTPUT_LEN_MAX;
            match pin!(link.sender.write()).poll(context) {
                // No further PDUs are waiting to be encoded, so there is no need to wake the caller.
                Poll::Ready(Ok(())) if !more => {}
                Poll::Ready(written) => return Poll::Ready((at, written)),
                Poll::Pending => break,
            }
        }
        if let Poll::Ready(filled) = pin!(link.receiver.fill()).poll(context) {
            return Poll::Ready((at, filled));
        }
    }
    Poll::Pending
}

/// The current time on tokio's clock, which all timers of the engine use.
pub(super) fn now() -> std::time::Instant {
    Instant::now().into_std()
}
