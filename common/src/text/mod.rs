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
//! [`escape`] and [`redact`] prepare untrusted text for a terminal or a log.
//!
//! No input from a peer causes a panic, or buffering beyond its [`TextBounds`]. Negotiation itself is in
//! [`crate::login::Negotiation`].

#[doc(hidden)]
pub mod address;
#[doc(hidden)]
pub mod bounds;
#[doc(hidden)]
pub mod grammar;
#[doc(hidden)]
pub mod keys;
#[doc(hidden)]
pub mod pairs;
#[doc(hidden)]
pub mod transfer;
#[doc(hidden)]
pub mod url;

pub use crate::config::printable::{escape, escape_lines};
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
