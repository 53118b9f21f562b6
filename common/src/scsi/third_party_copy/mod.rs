//! Third-party copy: parameter lists and data of EXTENDED COPY(LID1), RECEIVE COPY, and the token commands
//! that Windows calls offloaded data transfer (SPC-4 §5.16, §6.5, §6.22 to §6.28; SBC-3 §5.7, §5.46).
//!
//! The parameter list decoders report errors as a [`Sense`](super::Sense). Resolving descriptors to logical
//! units, and all checks that need a logical unit, are left to the target.

pub mod list;
pub mod results;
pub mod rod;

pub use list::{Cscd, CscdId, ExtendedCopyList, ListIdUsage, ListLimits, Segment};
pub use results::{CopyStatus, OperatingParameters, RodTokenInformation, TransferCount};
pub use rod::{BlockRange, PopulateTokenList, ROD_TOKEN_LEN, RodToken, WriteUsingTokenList};
