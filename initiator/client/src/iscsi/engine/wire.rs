//! A connection that carries PDUs: framing and digests on the way in, vectored writes on the way out.

use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::mem::MaybeUninit;

use bytes::{BufMut, BytesMut};
use lunkeep_common::pdu::{
    Bhs, DataIn, Digests, FrameError, FrameLimits, Framer, Header, Pdu, TargetPdu, WirePdu,
};
use rustix::io::Errno;
use rustix::net::{RecvFlags, recv};
use smallvec::SmallVec;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};

use super::error::LostCause;
use super::stall::Route;
use crate::iscsi::session::SessionError;

/// The receiving half.
#[derive(Debug)]
pub(super) struct Receiver {
    half: OwnedReadHalf,
    framer: Framer,
}

/// A received PDU.
#[derive(Debug)]
pub(super) enum Received {
    /// An intact PDU.
    Pdu(TargetPdu),
    /// An intact Data-In PDU, whose data is in the buffer given to [`Receiver::place`].
    DataIn(DataIn, BytesMut),
    /// The intact header of a PDU with a wrong data digest.
    Damaged(Box<Bhs>),
}

/// The sending half.
#[derive(Debug)]
pub(super) struct Sender {
    half: OwnedWriteHalf,
    digests: Digests,
    queue: VecDeque<WirePdu>,
    /// Bytes of the first queued PDU that have been written.
    sent_of_first: usize,
    len: usize,
}

/// Maximum PDUs per vectored write. At three slices each, this is far below the operating system's limit of
/// 1024 slices.
const PDUS_PER_WRITE: usize = 32;

/// A data segment is received directly into its destination buffer only if at least this many of its bytes
/// are still to arrive. Copying fewer bytes is cheaper than an extra receive call.
const PLACED_LEN_MIN: usize = 16 * 1024;

pub(super) fn split(stream: TcpStream) -> (Receiver, Sender) {
    let (read, write) = stream.into_split();
    let receiver = Receiver { half: read, framer: Framer::new(FrameLimits::default()) };
    let sender =
        Sender { half: write, digests: Digests::NONE, queue: VecDeque::new(), sent_of_first: 0, len: 0 };
    (receiver, sender)
}

impl Receiver {
    /// Applies the negotiated digests and limits to all PDUs that `take` has not returned yet.
    pub(super) fn enter_full_feature(&mut self, digests: Digests, limits: FrameLimits) {
        self.framer.set_digests(digests);
        self.framer.set_limits(limits);
    }

    /// Returns the next complete PDU, without waiting.
    pub(super) fn take(&mut self) -> Result<Option<Received>, SessionError> {
        let taken = match self.framer.next_placed() {
            Ok(Some((bhs, data))) => return Ok(Some(Received::DataIn(DataIn::decode(&bhs)?, data))),
            Ok(None) => self.framer.next_pdu(),
            Err(error) => Err(error),
        };
        match taken {
            Ok(Some(raw)) => Ok(Some(Received::Pdu(TargetPdu::decode(raw)?))),
            Ok(None) => Ok(None),
            Err(FrameError::DataDigest { bhs, .. }) => Ok(Some(Received::Damaged(bhs))),
            Err(error) => Err(error.into()),
        }
    }

    /// If a long PDU is partly received, calls `memory` for the destination buffer of its data. Call this
    /// after [`Receiver::take`] has returned `None`.
    pub(super) fn place(&mut self, memory: impl FnOnce(&Bhs) -> Option<BytesMut>) {
        self.framer.place(PLACED_LEN_MIN, memory);
    }

    /// Reads more bytes from the socket. Cancel-safe.
    pub(super) async fn fill(&mut self) -> Result<(), LostCause> {
        match self.half.read_buf(&mut self.framer.room()).await? {
            0 => Err(SessionError::Closed.into()),
            _ => Ok(()),
        }
    }

    /// Like [`Receiver::fill`], but returns `None` if no bytes have arrived. It asks the socket itself, since
    /// the runtime learns of new bytes only when it polls for events.
    pub(super) fn try_fill(&mut self) -> Option<Result<(), LostCause>> {
        let mut room = self.framer.room();
        let mut bytes = [MaybeUninit::uninit(); PLACED_LEN_MIN];
        let most = room.remaining_mut().min(bytes.len());
        match recv(self.half.as_ref(), &mut bytes[..most], RecvFlags::DONTWAIT) {
            Ok((_, 0)) => Some(Err(SessionError::Closed.into())),
            Ok(((received, _), _)) => {
                room.put_slice(received);
                Some(Ok(()))
            }
            Err(Errno::AGAIN | Errno::INTR) => None,
            Err(error) => Some(Err(io::Error::from(error).into())),
        }
    }

    /// Waits for a PDU during the login, which uses no digests.
    pub(super) async fn receive(&mut self) -> Result<TargetPdu, LostCause> {
        loop {
            match self.take()? {
                Some(Received::Pdu(pdu)) => return Ok(pdu),
                Some(Received::DataIn(header, _)) => {
                    return Err(SessionError::UnexpectedPdu { name: header.name() }.into());
                }
                Some(Received::Damaged(bhs)) => {
                    return Err(SessionError::Unrecoverable { opcode: bhs[0] & 0x3f }.into());
                }
                None => self.fill().await?,
            }
        }
    }
}

impl Sender {
    pub(super) fn route(&self) -> Option<Route> {
        Route::of(self.half.as_ref())
    }

    pub(super) fn enter_full_feature(&mut self, digests: Digests) {
        self.digests = digests;
    }

    pub(super) fn push<H: Header>(&mut self, pdu: &Pdu<H>) -> Result<(), LostCause> {
        let wire = pdu.encode(self.digests)?;
        self.len += wire.len();
        self.queue.push_back(wire);
        Ok(())
    }

    /// Number of queued bytes.
    pub(super) const fn len(&self) -> usize {
        self.len
    }

    /// Writes as much as the socket accepts in one call. Cancel-safe.
    pub(super) async fn write(&mut self) -> Result<(), LostCause> {
        let mut slices = SmallVec::<IoSlice<'_>, 6>::new();
        for pdu in self.queue.iter().take(PDUS_PER_WRITE) {
            slices.extend(pdu.slices().into_iter().filter(|slice| !slice.is_empty()));
        }
        let mut unsent = slices.as_mut_slice();
        IoSlice::advance_slices(&mut unsent, self.sent_of_first);
        let written = self.half.write_vectored(unsent).await?;
        drop(slices);
        if written == 0 {
            return Err(io::Error::from(io::ErrorKind::WriteZero).into());
        }
        self.len -= written;
        self.sent_of_first += written;
        while let Some(first) = self.queue.front()
            && first.len() <= self.sent_of_first
        {
            self.sent_of_first -= first.len();
            self.queue.pop_front();
        }
        Ok(())
    }

    /// Writes all queued bytes.
    pub(super) async fn flush(&mut self) -> Result<(), LostCause> {
        while self.len > 0 {
            self.write().await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::net::{Ipv4Addr, TcpListener};
    use std::time::Duration;

    use lunkeep_common::pdu::BHS_LEN;
    use tokio::time::timeout;

    use super::*;

    const LIMIT: Duration = Duration::from_secs(60);

    async fn connect() -> (Receiver, Sender, std::net::TcpStream) {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let (receiver, sender) = split(TcpStream::connect(listener.local_addr().unwrap()).await.unwrap());
        (receiver, sender, listener.accept().unwrap().0)
    }

    /// Never lets the runtime poll for events.
    fn spin(receiver: &mut Receiver) -> Result<(), LostCause> {
        let until = std::time::Instant::now() + LIMIT;
        (0..)
            .take_while(|_| std::time::Instant::now() < until)
            .find_map(|_: u64| receiver.try_fill())
            .unwrap()
    }

    #[tokio::test]
    async fn waiting_receives_the_rest_of_a_pdu_that_polling_began() {
        let (mut receiver, _sender, mut peer) = connect().await;
        assert!(receiver.try_fill().is_none());
        // A NOP-In with 8 KiB of data.
        let mut pdu = vec![0; BHS_LEN];
        (pdu[0], pdu[1], pdu[6]) = (0x20, 0x80, 0x20);
        pdu.extend((0..=250).cycle().take(8192));
        peer.write_all(&pdu).unwrap();
        spin(&mut receiver).unwrap();
        assert!(receiver.take().unwrap().is_none());
        assert_eq!(timeout(LIMIT, receiver.receive()).await.unwrap().unwrap().data, pdu[BHS_LEN..]);
    }

    #[tokio::test]
    async fn polling_reports_the_end_of_a_connection_as_waiting_does() {
        for linger in [None, Some(Duration::ZERO)] {
            let ((mut polls, _one, first), (mut waits, _other, second)) = (connect().await, connect().await);
            for peer in [first, second] {
                socket2::SockRef::from(&peer).set_linger(linger).unwrap();
            }
            let (polled, waited) = (spin(&mut polls).unwrap_err(), waits.fill().await.unwrap_err());
            assert_eq!(polled.to_string(), waited.to_string());
        }
    }
}
