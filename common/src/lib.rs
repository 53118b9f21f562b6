//! Code shared by Lunkeep's target and initiator: iSCSI PDUs, text keys, the login state machines and SCSI
//! data.
//!
//! This crate is internal: any release may change it, except for the types in the public signatures of
//! `lunkeep-target` and `lunkeep-initiator`.
//!
//! The modules form layers. Imports go down only, which the suite `tidy` enforces.
//!
//! | Layer | Modules | Contents |
//! |---|---|---|
//! | 2 | [`login`], [`window`] | Protocol state that both sides share |
//! | 1 | [`pdu`], [`text`], [`scsi`], [`claim_format`] | Encoding and decoding |
//! | 0 | [`serial`], [`name`], [`limits`], [`config`], [`deviation`] | Sequence numbers, names, limits, user input, peers' mistakes |
//!
//! The crate uses no sockets, files, clocks, threads or randomness. Random bytes and the time are arguments.

#![forbid(unsafe_code)]

pub mod claim_format;
pub mod compare;
pub mod config;
pub mod deviation;
pub mod disk_format;
pub mod file_key;
pub mod limits;
pub mod login;
pub mod name;
pub mod nbd_wire;
pub mod pdu;
pub mod scsi;
pub mod serial;
pub mod text;
pub mod window;
