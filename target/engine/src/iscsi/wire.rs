//! A socket with its receive and transmit buffers.

use std::io;
use std::mem::MaybeUninit;
use std::time::Instant;

use bytes::{BufMut, Bytes};
use lunkeep_common::login::target_side::LoginOutcome;
use lunkeep_common::name::Cid;
use lunkeep_common::pdu::framer::READ_CHUNK;
use lunkeep_common::pdu::{Digests, FrameLimits, Framer};
use rustix::io::Errno;
use rustix::net::{RecvFlags, recv};

use super::trace::{Route, Tap};
use super::transmit::TransmitBuffer;
use crate::reactor::Socket;
use crate::session::Session;
use crate::topology::access::Caller;

/// Maximum bytes read by one busy poll: a command with an 8 KiB write.
const POLL_BYTES: usize = 48 + (8 << 10);

/// A connection's socket, buffers and digest settings.
#[derive(Debug)]
pub(super) struct Wire {
    pub(super) route: Route,
    pub(super) caller: Caller,
    pub(super) socket: Socket,
    pub(super) framer: Framer,
    pub(super) out: TransmitBuffer,
    pub(super) digests: Digests,
    /// The longest data segment so far, which bounds the size of the receive buffers.
    pub(super) longest_segment: usize,
}

impl Wire {
    /// Activates the digests and segment length negotiated at login.
    pub(super) fn enter_full_feature(&mut self, login: &LoginOutcome, session: &Session) {
        let parameters = &login.connection;
        self.digests = parameters.digests;
        self.framer.set_digests(self.digests);
        let data_segment_len = session.segment_len_max(parameters.max_recv_data_segment_length);
        self.framer.set_limits(FrameLimits { data_segment_len, ..FrameLimits::default() });
    }

    /// Copies `data` out of the receive buffer if that buffer may be more than four times as large. Otherwise
    /// a small segment would keep far more memory alive than the memory budget accounts for.
    pub(super) fn detach(&mut self, data: &mut Bytes) {
        self.longest_segment = self.longest_segment.max(data.len());
        if !data.is_empty() && data.len() * 4 < self.longest_segment + READ_CHUNK {
            *data = Bytes::copy_from_slice(data);
        }
    }

    /// Reads from the socket. Returns false if the peer closed the connection.
    pub(super) async fn read(&mut self) -> io::Result<bool> {
        Ok(self.socket.read(&mut self.framer.room()).await? > 0)
    }

    /// Spins on the socket until data arrives or `until`. Returns the bytes read, or `None` on timeout. This
    /// blocks the thread and bypasses the event loop.
    pub(super) fn poll_until(&mut self, until: Instant) -> io::Result<Option<usize>> {
        let mut room = self.framer.room();
        let mut bytes = [MaybeUninit::uninit(); POLL_BYTES];
        let most = room.remaining_mut().min(POLL_BYTES);
        loop {
            match recv(self.socket.stream(), &mut bytes[..most], RecvFlags::DONTWAIT) {
                Ok(((came, _), _)) => {
                    room.put_slice(came);
                    return Ok(Some(came.len()));
                }
                Err(Errno::AGAIN | Errno::INTR) if Instant::now() < until => std::hint::spin_loop(),
                Err(Errno::AGAIN | Errno::INTR) => return Ok(None),
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Writes until the queue is empty.
    pub(super) async fn flush(&mut self) -> io::Result<()> {
        loop {
            self.out.write_to(&self.socket)?;
            if self.out.is_empty() {
                return Ok(());
            }
            self.socket.writable().await;
        }
    }

    /// Moves the session's ready PDUs into the transmit buffer, until the buffer holds `most` bytes. Returns
    /// true if the session may have more PDUs.
    pub(super) fn fill(&mut self, session: &mut Session, tap: &Tap, cid: Cid, most: usize) -> bool {
        while self.out.len() < most {
            let Some(pdu) = session.poll_transmit(cid) else { return false };
            if tap.is_on() {
                tap.sent(cid, self.route, &pdu);
            }
            match pdu.encode(self.digests) {
                Ok(pdu) => self.out.push(pdu),
                // Only log this: the session never builds an unencodable PDU, and if it did, the peer would
                // time out and recover.
                Err(error) => tracing::error!(%error, "cannot encode a PDU"),
            }
        }
        true
    }
}
