//! Text keys: their grammar, the key table, and lists of pairs (RFC 7143 §6, §12, §13).
//!
//! | Type | Contents |
//! |---|---|
//! | [`Key`], [`KeyRow`] | The key table: originator, phase, result function, range and default |
//! | [`Pairs`] | An ordered list of pairs, with duplicate detection |
//! | [`TextBounds`] | Size limits |
//! | [`TextReceiver`], [`TextSender`] | Text that spans several PDUs (the C bit) |
//! | [`TargetAddress`], [`Listing`] | `TargetAddress` and SendTargets responses |
//! | [`Url`] | `iscsi://` URLs and portals as users write them |
//!
//! [`escape`] and [`redact`] prepare untrusted text for a terminal or a log, and [`shell`] for a suggested
//! command.
//!
//! No input from a peer causes a panic, or buffering beyond its [`TextBounds`]. Negotiation itself is in
//! [`crate::login::Negotiation`].

pub mod address;
pub mod bounds;
pub mod grammar;
pub mod keys;
pub mod pairs;
pub mod transfer;
pub mod url;

pub use crate::config::printable::{escape, escape_lines};
pub use crate::config::shell::shell;
pub use crate::config::url_secrets::{redact, redact_argument};
pub use address::{
    AddressError, DiscoveredTarget, HostPort, Listing, ListingError, TargetAddress, UnreadableEntry,
};
pub use bounds::TextBounds;
pub use grammar::{BinaryEncoding, ValueError};
pub use keys::{Form, Key, KeyRow, Kind, Phase, Role, Scope, Use};
pub use pairs::{Pair, Pairs, TextError};
pub use transfer::{TextPiece, TextReceiver, TextSender};
pub use url::{Arguments, Url};
