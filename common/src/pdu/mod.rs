//! iSCSI protocol data units (RFC 7143 §11), with one file per request and response pair.
//!
//! A PDU consists of a 48-byte basic header segment, additional header segments and a data segment.
//! * To receive, [`Framer`] splits the byte stream into digest-checked [`RawPdu`]s, and
//!   [`InitiatorPdu::decode`] or [`TargetPdu::decode`] decodes them. A [`PduError`] knows its Reject reason.
//! * To send, [`Pdu::encode`] produces a [`WirePdu`] of three slices for one vectored write.
//!
//! Reserved bits are ignored when received and zero when sent (RFC 7143 §11.1). Rules that span several PDUs,
//! such as sequence numbering, belong to the sessions.

pub mod ahs;
pub mod async_message;
pub mod data_in;
pub mod data_out;
pub mod digest;
pub mod error;
mod fields;
pub mod framer;
pub mod header;
pub mod login;
pub mod logout;
pub mod nop;
pub mod r2t;
pub mod reject;
mod repair;
pub mod scsi_command;
pub mod scsi_response;
pub mod snack;
#[cfg(test)]
mod strategies;
pub mod task_management;
#[cfg(test)]
mod testing;
pub mod text;
pub mod wire;

use bytes::Bytes;

pub use ahs::Ahs;
pub use async_message::{AsyncEvent, AsyncMessage};
pub use data_in::{DataIn, DataInStatus};
pub use data_out::DataOut;
pub use digest::{Crc32c, Digests};
pub use error::{AhsFault, EncodeError, PduError};
pub use framer::{FrameError, FrameLimits, Framer, RawPdu};
pub use header::Header;
pub use login::{LoginRequest, LoginResponse, LoginStatus, Stage};
pub use logout::{LogoutReason, LogoutRequest, LogoutResponse, LogoutResult};
pub use nop::{NopIn, NopOut};
pub use r2t::R2t;
pub use reject::{Reject, RejectReason};
pub use scsi_command::{ScsiCommand, TaskAttribute};
pub use scsi_response::{Residual, ScsiResponse, ServiceResponse};
pub use snack::{SnackKind, SnackRequest};
pub use task_management::{
    TaskManagementFunction, TaskManagementRequest, TaskManagementResponse, TaskManagementResult,
};
pub use text::{TextRequest, TextResponse};
pub use wire::WirePdu;

/// Length of the basic header segment.
pub const BHS_LEN: usize = 48;

/// A basic header segment in its wire form.
pub type Bhs = [u8; BHS_LEN];

/// Initiator task tag (RFC 7143 §11.2.1.8).
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, PartialOrd, Ord)]
pub struct InitiatorTaskTag(pub u32);

impl InitiatorTaskTag {
    /// The reserved tag, FFFFFFFFh.
    pub const RESERVED: Self = Self(u32::MAX);
}

/// Target transfer tag (RFC 7143 §11.7.4).
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, PartialOrd, Ord)]
pub struct TargetTransferTag(pub u32);

impl TargetTransferTag {
    /// The reserved tag, FFFFFFFFh.
    pub const RESERVED: Self = Self(u32::MAX);
}

/// A header with its additional header segments and data segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pdu<H> {
    /// The typed header.
    pub header: H,
    /// Additional header segments, in wire order. Usually empty.
    pub ahs: Vec<Ahs>,
    /// The data segment without padding.
    pub data: Bytes,
}

impl<H> Pdu<H> {
    /// Creates a PDU without data.
    pub fn new(header: H) -> Self {
        Self::with_data(header, Bytes::new())
    }

    /// Creates a PDU with a data segment.
    pub fn with_data(header: H, data: Bytes) -> Self {
        Self { header, ahs: Vec::new(), data }
    }
}

/// The header of a PDU from an initiator (opcodes 00h to 1Fh).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum InitiatorHeader {
    /// 00h
    NopOut(NopOut),
    /// 01h
    ScsiCommand(ScsiCommand),
    /// 02h
    TaskManagementRequest(TaskManagementRequest),
    /// 03h
    LoginRequest(LoginRequest),
    /// 04h
    TextRequest(TextRequest),
    /// 05h
    DataOut(DataOut),
    /// 06h
    LogoutRequest(LogoutRequest),
    /// 10h
    SnackRequest(SnackRequest),
}

/// The header of a PDU from a target (opcodes 20h to 3Fh).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TargetHeader {
    /// 20h
    NopIn(NopIn),
    /// 21h
    ScsiResponse(ScsiResponse),
    /// 22h
    TaskManagementResponse(TaskManagementResponse),
    /// 23h
    LoginResponse(LoginResponse),
    /// 24h
    TextResponse(TextResponse),
    /// 25h
    DataIn(DataIn),
    /// 26h
    LogoutResponse(LogoutResponse),
    /// 31h
    R2t(R2t),
    /// 32h
    AsyncMessage(AsyncMessage),
    /// 3Fh
    Reject(Reject),
}

/// A PDU from an initiator.
pub type InitiatorPdu = Pdu<InitiatorHeader>;

/// A PDU from a target.
pub type TargetPdu = Pdu<TargetHeader>;
