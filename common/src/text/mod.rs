//! Text keys: their grammar, the key table, and lists of pairs (RFC 7143 §6, §12, §13).
//!
//! | Module | Contents |
//! |---|---|
//! | [`grammar`] | Parsing and encoding of single values and pairs |
//! | [`keys`] | The key table: originator, phase, result function, range and default |
//! | [`pairs`] | An ordered list of pairs, with duplicate detection |
//! | [`bounds`] | Size limits |
//! | [`transfer`] | Text that spans several PDUs (the C bit) |
//! | [`address`] | `TargetAddress` and SendTargets responses |
//! | [`url`] | `iscsi://` URLs and portals as users write them |
//!
//! [`escape`] and [`redact`] prepare untrusted text for a terminal or a log.
//!
//! No input from a peer causes a panic, or buffering beyond its [`TextBounds`]. Negotiation itself is in
//! [`crate::login::negotiation`].

pub mod address;
pub mod bounds;
pub mod grammar;
pub mod keys;
pub mod pairs;
pub mod transfer;
pub mod url;

pub use crate::config::printable::{escape, escape_lines};
pub use crate::config::url_secrets::{redact, redact_argument};
pub use address::{DiscoveredTarget, TargetAddress};
pub use bounds::TextBounds;
pub use keys::{Key, KeyRow, Phase, Role};
pub use pairs::{Pair, Pairs, TextError};
pub use transfer::{TextReceiver, TextSender};
