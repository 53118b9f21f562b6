//! Accounts for write data in the server's memory budget.
//!
//! Solicited data is throttled by delaying the R2T, and unsolicited data through the command window
//! (`window`). Immediate commands are outside that window. An immediate command whose data exceeds the budget
//! ends with TASK SET FULL (SAM-5 §5.3.1), and the initiator retries it.

use std::sync::Arc;
use std::task::{Context, Waker};

use bytes::Bytes;
use lunkeep_common::limits::DATA_SEGMENT_LEN_DEFAULT;
use lunkeep_common::pdu::{InitiatorHeader, InitiatorPdu, ScsiCommand};
use lunkeep_common::scsi::opcode_table::{OpcodeSet, Operation};

use crate::budget::{Account, Lease};
use crate::limits::RESERVATION_LIST_LEN_MAX;

/// A session's account in the server's memory budget, and the waker to call when a memory lease is granted.
#[derive(Debug)]
pub(super) struct Memory {
    pub(super) account: Arc<Account>,
    pub(super) waker: Waker,
}

/// Whether the data that came with a request is kept.
#[derive(Debug)]
pub(super) enum Admission {
    Kept(Option<Lease>),
    /// The data was dropped.
    Refused,
}

impl Memory {
    /// Accounts for the data of `pdu` and for the unsolicited data that it announces, or drops the data.
    /// `is_promised` says whether the command window has reserved a first burst for each slot.
    pub(super) fn admit(
        &self,
        pdu: &mut InitiatorPdu,
        first_burst_length: u32,
        is_promised: bool,
    ) -> Admission {
        let bytes = match &pdu.header {
            InitiatorHeader::ScsiCommand(command)
                if is_exempt(command) && pdu.data.len() <= RESERVATION_LIST_LEN_MAX as usize =>
            {
                return Admission::Kept(None);
            }
            InitiatorHeader::ScsiCommand(command) if !command.is_final => {
                let announced = command.expected_data_transfer_length.min(first_burst_length);
                pdu.data.len().max(announced as usize)
            }
            InitiatorHeader::ScsiCommand(_) => pdu.data.len(),
            _ if pdu.data.len() <= DATA_SEGMENT_LEN_DEFAULT as usize => return Admission::Kept(None),
            _ => pdu.data.len(),
        };
        if bytes == 0 {
            return Admission::Kept(None);
        }
        if matches!(&pdu.header, InitiatorHeader::ScsiCommand(command) if !command.immediate)
            && is_promised
            && bytes <= first_burst_length as usize
        {
            return Admission::Kept(Some(self.account.take_promised(bytes as u64)));
        }
        let lease = self.account.try_take(bytes as u64);
        if lease.is_none() {
            pdu.data = Bytes::new();
            return Admission::Refused;
        }
        Admission::Kept(lease)
    }

    pub(super) fn is_granted(&self, lease: &mut Lease) -> bool {
        lease.poll_granted(&Context::from_waker(&self.waker)).is_ready()
    }
}

/// Whether a command is exempt from the memory budget. PERSISTENT RESERVE OUT is exempt, so that a node can
/// be fenced even if I/O has exhausted the budget.
pub(super) fn is_exempt(command: &ScsiCommand) -> bool {
    const RESERVE_OUT: OpcodeSet = OpcodeSet::of(&[Operation::PersistentReserveOutRegister]);
    RESERVE_OUT.contains(command.cdb[0]) && command.expected_data_transfer_length <= RESERVATION_LIST_LEN_MAX
}

/// The shares of the server's memory budget that are reserved for one command's write data.
#[derive(Debug, Default)]
pub(super) struct Leases {
    pub(super) unsolicited: Option<Lease>,
    pub(super) solicited: Option<Lease>,
}

impl Leases {
    /// Ties these memory reservations to the lifetime of `data`, so that the data counts against the memory
    /// budget even if it outlives its task and session.
    pub(super) fn attach(&mut self, data: &mut [Bytes]) {
        struct Leased(Bytes, #[expect(dead_code, reason = "held for its drop")] Leases);
        impl AsRef<[u8]> for Leased {
            fn as_ref(&self) -> &[u8] {
                &self.0
            }
        }
        if let Some(last) = data.last_mut()
            && (self.unsolicited.is_some() || self.solicited.is_some())
        {
            *last = Bytes::from_owner(Leased(std::mem::take(last), std::mem::take(self)));
        }
    }
}
