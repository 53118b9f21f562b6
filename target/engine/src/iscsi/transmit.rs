//! The transmit buffer, which sends ready PDUs together in one vectored write.

use std::collections::VecDeque;
use std::io::{self, IoSlice};

use lunkeep_common::pdu::WirePdu;

use crate::reactor::Socket;

/// PDUs per vectored write, at three slices each. Linux accepts 1024 slices, but more than a few dozen gain
/// nothing.
const PDUS_MAX: usize = 32;

/// An ordered queue of PDUs for one socket.
#[derive(Debug, Default)]
pub(super) struct TransmitBuffer {
    pdus: VecDeque<WirePdu>,
    /// Bytes of the first PDU already written.
    sent_of_first: usize,
    len: usize,
    /// The last write would have blocked.
    is_blocked: bool,
}

impl TransmitBuffer {
    pub(super) fn push(&mut self, pdu: WirePdu) {
        self.len += pdu.len();
        self.pdus.push_back(pdu);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.pdus.is_empty()
    }

    /// Bytes still to write.
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Writes until the buffer is empty or the socket would block. Returns true if a previously full socket
    /// accepted data, which shows that the peer has acknowledged some.
    pub(super) fn write_to(&mut self, socket: &Socket) -> io::Result<bool> {
        let was_blocked = std::mem::take(&mut self.is_blocked);
        let mut progressed = false;
        while !self.pdus.is_empty() {
            let written = {
                let mut slices: Vec<IoSlice<'_>> =
                    self.pdus.iter().take(PDUS_MAX).flat_map(WirePdu::slices).collect();
                let mut slices = slices.as_mut_slice();
                IoSlice::advance_slices(&mut slices, self.sent_of_first);
                socket.try_write(slices)
            };
            match written {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(written) => {
                    progressed = was_blocked;
                    self.advance(written);
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    self.is_blocked = true;
                    break;
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(progressed)
    }

    fn advance(&mut self, written: usize) {
        self.len -= written;
        self.sent_of_first += written;
        while let Some(first) = self.pdus.front()
            && first.len() <= self.sent_of_first
        {
            self.sent_of_first -= first.len();
            self.pdus.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use lunkeep_common::pdu::{Digests, InitiatorTaskTag, NopIn, TargetHeader, TargetPdu, TargetTransferTag};
    use lunkeep_common::scsi::Lun;
    use lunkeep_common::serial::{CmdSn, StatSn};

    fn pdu(data: Bytes) -> WirePdu {
        let header = NopIn {
            lun: Lun(0),
            itt: InitiatorTaskTag::RESERVED,
            ttt: TargetTransferTag(1),
            stat_sn: StatSn(1),
            exp_cmd_sn: CmdSn(1),
            max_cmd_sn: CmdSn(1),
        };
        TargetPdu::with_data(TargetHeader::NopIn(header), data).encode(Digests::NONE).unwrap()
    }

    #[test]
    fn unsent_bytes_stay_queued_after_partial_socket_write() {
        let mut buffer = TransmitBuffer::default();
        buffer.push(pdu(Bytes::from_static(b"abcd")));
        buffer.push(pdu(Bytes::new()));
        assert_eq!(buffer.len(), 100);
        buffer.advance(60);
        assert_eq!((buffer.len(), buffer.pdus.len(), buffer.sent_of_first), (40, 1, 8));
        buffer.advance(40);
        assert!(buffer.is_empty());
        assert_eq!((buffer.len(), buffer.sent_of_first), (0, 0));
    }
}
