//! Buffers the PDUs of a session while a client traces it. Tracing starts after the login, so it never
//! records credentials.
//!
//! An untraced session pays one flag check per PDU. Memory is bounded ([`TRACE_LEN_MAX`], [`TRACES_MAX`]):
//! the oldest PDUs are dropped, which readers see as a gap in the numbers. A trace that is not polled expires
//! after `IDLE_TIMEOUT`.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime};

use bytes::{BufMut, Bytes, BytesMut};
use lunkeep_common::name::{Cid, Tsih};
use lunkeep_common::pdu::wire::padding;
use lunkeep_common::pdu::{Digests, RawPdu, TargetPdu};
use parking_lot::Mutex;
use tokio::sync::watch;

#[doc(inline)]
pub use crate::device::reservation::Relation;
use crate::device::reservation::Reservation;
use crate::limits::{TRACE_LEN_MAX, TRACES_MAX};
use crate::tasks;

/// Time without a poll after which a trace expires.
const IDLE_TIMEOUT: Duration = Duration::from_secs(90);

/// The two ends of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Route {
    /// The initiator's address.
    pub initiator: SocketAddr,
    /// The target's address.
    pub target: SocketAddr,
}

/// The reservation state of a command's LUN and sender when the command arrived.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Standing {
    /// The sender's relation to the reservation.
    pub relation: Relation,
    /// The reservation; `None` if there were only registrations.
    pub reservation: Option<Reservation>,
}

/// A traced PDU.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TracedPdu {
    /// Its sequence number in the trace.
    pub number: u64,
    /// The time of capture.
    pub time: SystemTime,
    /// True if the initiator sent it, false if the target did.
    pub from_initiator: bool,
    /// Its connection.
    pub cid: Cid,
    /// The addresses of the connection that carried the PDU.
    pub route: Route,
    /// The whole PDU, without digests.
    pub bytes: Bytes,
    /// Set for a SCSI command to a LUN that has registrations.
    pub standing: Option<Standing>,
}

/// The result of polling a trace.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Traced {
    /// The PDUs whose trace sequence numbers are higher than the one requested.
    pub pdus: Vec<TracedPdu>,
    /// The number of the latest PDU.
    pub last: u64,
    /// The session has ended, so no more PDUs will follow.
    pub ended: bool,
}

/// The limit on concurrent traces is reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{TRACES_MAX} sessions are traced already; a trace expires shortly after its last reader disconnects"
)]
pub struct TooManyTraces;

/// The capture point for a session's PDUs.
#[derive(Debug)]
pub(crate) struct Tap {
    on: AtomicBool,
    kept: Mutex<Kept>,
    last: watch::Sender<u64>,
}

#[derive(Debug, Default)]
struct Kept {
    pdus: VecDeque<TracedPdu>,
    len: usize,
}

impl Default for Tap {
    fn default() -> Self {
        Self { on: AtomicBool::new(false), kept: Mutex::default(), last: watch::Sender::new(0) }
    }
}

impl Tap {
    pub(crate) fn is_on(&self) -> bool {
        self.on.load(Ordering::Relaxed)
    }

    /// Records a PDU from the initiator.
    pub(crate) fn received(&self, cid: Cid, route: Route, pdu: &RawPdu, standing: Option<Standing>) {
        let mut bytes = BytesMut::with_capacity(pdu.bhs.len() + pdu.ahs.len() + pdu.data.len() + 3);
        for part in [&pdu.bhs[..], &pdu.ahs, &pdu.data] {
            bytes.put_slice(part);
        }
        bytes.put_bytes(0, padding(pdu.data.len()));
        self.keep(true, cid, route, bytes.freeze(), standing);
    }

    /// Records a PDU sent to the initiator.
    pub(crate) fn sent(&self, cid: Cid, route: Route, pdu: &TargetPdu) {
        // Skip a PDU that cannot be encoded, since it is never sent.
        if let Ok(pdu) = pdu.encode(Digests::NONE) {
            self.keep(false, cid, route, pdu.to_bytes(), None);
        }
    }

    fn keep(&self, from_initiator: bool, cid: Cid, route: Route, bytes: Bytes, standing: Option<Standing>) {
        let mut kept = self.kept.lock();
        if !self.is_on() {
            return;
        }
        let number = *self.last.borrow() + 1;
        kept.len += bytes.len();
        let time = SystemTime::now();
        kept.pdus.push_back(TracedPdu { number, time, from_initiator, cid, route, bytes, standing });
        while kept.len > TRACE_LEN_MAX && kept.pdus.len() > 1 {
            let gone = kept.pdus.pop_front().map_or(0, |gone| gone.bytes.len());
            kept.len -= gone;
        }
        self.last.send_replace(number);
    }

    fn end(&self) {
        let mut kept = self.kept.lock();
        self.on.store(false, Ordering::Relaxed);
        *kept = Kept::default();
    }
}

/// An active trace.
#[derive(Debug)]
struct Open {
    tsih: Tsih,
    tap: Arc<Tap>,
    /// Becomes true when the session has closed.
    closed: watch::Receiver<bool>,
    last_polled: Instant,
}

/// A session's PDU capture buffer, and a flag that is set when the session closes.
type Source = (Arc<Tap>, watch::Receiver<bool>);

/// The active traces. They outlive their sessions, so that readers see the last PDUs.
#[derive(Debug, Default)]
pub(crate) struct Traces(Mutex<Vec<Open>>);

impl Traces {
    /// Returns the session's active trace, or starts one on the session that `find` returns.
    fn of(
        self: &Arc<Self>,
        tsih: Tsih,
        find: impl FnOnce() -> Option<Source>,
    ) -> Result<Option<Source>, TooManyTraces> {
        let mut open = self.0.lock();
        if let Some(own) = open.iter_mut().find(|open| open.tsih == tsih) {
            own.last_polled = Instant::now();
            return Ok(Some((own.tap.clone(), own.closed.clone())));
        }
        let Some((tap, closed)) = find() else { return Ok(None) };
        if open.len() >= TRACES_MAX {
            return Err(TooManyTraces);
        }
        open.push(Open { tsih, tap: tap.clone(), closed: closed.clone(), last_polled: Instant::now() });
        drop(open);
        tap.on.store(true, Ordering::Relaxed);
        let traces = self.clone();
        tasks::spawn(async move {
            while traces.is_wanted(tsih) {
                tokio::time::sleep(IDLE_TIMEOUT / 3).await;
            }
        });
        Ok(Some((tap, closed)))
    }

    /// Whether a client still polls the session's trace. Stops the trace if it has been idle too long.
    fn is_wanted(&self, tsih: Tsih) -> bool {
        let mut open = self.0.lock();
        let Some(at) = open.iter().position(|open| open.tsih == tsih) else { return false };
        let wanted = open.get(at).is_some_and(|own| own.last_polled.elapsed() < IDLE_TIMEOUT);
        if !wanted {
            open.swap_remove(at).tap.end();
        }
        wanted
    }

    /// Returns the PDUs after number `after`, waiting up to `wait` for one. Returns `None` if there is no
    /// such session.
    ///
    /// # Errors
    /// Fails if this would start a trace beyond [`TRACES_MAX`].
    pub(crate) async fn poll(
        self: &Arc<Self>,
        tsih: Tsih,
        after: u64,
        wait: Duration,
        find: impl FnOnce() -> Option<Source>,
    ) -> Result<Option<Traced>, TooManyTraces> {
        let Some((tap, mut closed)) = self.of(tsih, find)? else { return Ok(None) };
        let mut last = tap.last.subscribe();
        tokio::select! {
            // A dropped sender also ends the wait.
            _ = last.wait_for(|&last| last > after) => {}
            _ = closed.wait_for(|&closed| closed) => {}
            () = tokio::time::sleep(wait) => {}
        }
        // Read `closed` before the buffer, so that a result with `ended` set includes the session's last
        // PDUs.
        let ended = *closed.borrow();
        let kept = tap.kept.lock();
        let pdus = kept.pdus.iter().filter(|pdu| pdu.number > after).cloned().collect();
        Ok(Some(Traced { pdus, last: *tap.last.borrow(), ended }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ping() -> RawPdu {
        RawPdu { bhs: [0; 48], ahs: Bytes::new(), data: Bytes::from(vec![0; 1 << 20]) }
    }

    #[tokio::test]
    async fn trace_buffer_drops_oldest_pdus() {
        let (traces, tap) = (Arc::new(Traces::default()), Arc::new(Tap::default()));
        let address = "127.0.0.1:1".parse().unwrap();
        let route = Route { initiator: address, target: address };
        tap.received(Cid(0), route, &ping(), None);
        let (end, closed) = watch::channel(false);
        let poll = async |after| {
            let found = || Some((tap.clone(), closed.clone()));
            traces.poll(Tsih(1), after, Duration::ZERO, found).await.unwrap().unwrap()
        };
        assert_eq!(poll(0).await, Traced::default(), "a PDU was captured before tracing began");
        let count = (TRACE_LEN_MAX >> 20) as u64 + 3;
        for _ in 0..count {
            tap.received(Cid(0), route, &ping(), None);
        }
        let found = poll(0).await;
        let numbers: Vec<_> = found.pdus.iter().map(|pdu| pdu.number).collect();
        assert!(numbers[0] > 1 && numbers.len() * (1 << 20) <= TRACE_LEN_MAX, "{numbers:?}");
        assert_eq!((numbers.last(), found.ended), (Some(&count), false));
        end.send_replace(true);
        assert_eq!(poll(count).await, Traced { pdus: vec![], last: count, ended: true });
        for other in 2..=TRACES_MAX {
            let found = || Some((Arc::default(), closed.clone()));
            traces.poll(Tsih(u16::try_from(other).unwrap()), 0, Duration::ZERO, found).await.unwrap();
        }
        let found = || Some((Arc::default(), closed.clone()));
        assert_eq!(traces.poll(Tsih(99), 0, Duration::ZERO, found).await, Err(TooManyTraces));
        assert_eq!(
            traces.poll(Tsih(1), 0, Duration::ZERO, || None).await.map(|found| found.is_some()),
            Ok(true)
        );
    }
}
