//! Deviations from RFC 7143 that Lunkeep accepts, because they can harm neither data nor access.
//!
//! Code that meets one records it in [`Deviations`] and carries on. The owner of the login or session then
//! logs it, or refuses the request if it is strict. `docs/reference/deviations.md` lists every name.

use std::collections::HashSet;
use std::fmt;

/// Generates the enum and its names from one list.
macro_rules! deviations {
    ($($(#[$doc:meta])* $kind:ident $name:literal;)*) => {
        /// A kind of accepted deviation.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        pub enum Deviation {
            $($(#[$doc])* $kind,)*
        }

        impl Deviation {
            /// Every kind.
            pub const ALL: &[Self] = &[$(Self::$kind,)*];

            /// The name in the log and in the manual.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$kind => $name,)*
                }
            }
        }
    };
}

deviations! {
    /// The last pair of a text has no NUL.
    MissingNul "missing-nul";
    /// Part of a text is not a valid pair, or a declared value is invalid.
    BadPair "bad-pair";
    /// A key is sent again.
    RepeatedKey "repeated-key";
    /// A key is sent in the wrong stage or by the wrong side.
    MisplacedKey "misplaced-key";
    /// An answer has no offer, or exceeds the offer.
    BadAnswer "bad-answer";
    /// An offer gets no usable answer.
    NoAnswer "no-answer";
    /// CRC32C is the only digest offered, and we refuse digests.
    DigestWithoutNone "digest-without-none";
    /// A header field changes during the login.
    ChangedField "changed-field";
    /// Flags contradict each other or the login stage.
    WrongFlags "wrong-flags";
    /// A sequence number or tag that nothing depends on is wrong.
    WrongNumber "wrong-number";
    /// A data segment exceeds MaxRecvDataSegmentLength.
    LongSegment "long-segment";
    /// Unsolicited data was not negotiated, or exceeds FirstBurstLength.
    UnsolicitedData "unsolicited-data";
    /// A burst is longer than negotiated, or shorter than requested.
    BurstLength "burst-length";
}

/// One occurrence of a deviation.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}: {detail}", kind.name())]
pub struct Note {
    /// Its kind.
    pub kind: Deviation,
    /// What the peer sent.
    pub detail: String,
}

/// The first occurrence of each kind in one login or session.
#[derive(Clone, Debug, Default)]
pub struct Deviations {
    /// One bit for each kind.
    seen: u32,
    new: Vec<Note>,
}

impl Deviations {
    /// Records a deviation, unless its kind has occurred before.
    pub fn note(&mut self, kind: Deviation, detail: impl fmt::Display) {
        let bit = 1 << kind as u32;
        if self.seen & bit == 0 {
            self.seen |= bit;
            self.new.push(Note { kind, detail: detail.to_string() });
        }
    }

    /// The oldest note that has not been taken.
    #[must_use]
    pub fn first(&self) -> Option<&Note> {
        self.new.first()
    }

    /// Returns the notes since the last call.
    pub fn take(&mut self) -> Vec<Note> {
        std::mem::take(&mut self.new)
    }
}

/// Bounds the memory and the log lines that peers with ever new names can cause.
const LOGGED_MAX: usize = 4096;

/// Which deviations have been logged for which peer, so that reconnects do not repeat them.
#[derive(Debug, Default)]
pub struct Logged(HashSet<(String, Deviation)>);

impl Logged {
    /// Whether to log this deviation of `peer` now.
    pub fn is_first(&mut self, peer: &str, kind: Deviation) -> bool {
        self.0.len() < LOGGED_MAX && self.0.insert((peer.into(), kind))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_is_noted_once() {
        let mut deviations = Deviations::default();
        for expected in [Deviation::ALL.len(), 0] {
            Deviation::ALL.iter().for_each(|&kind| deviations.note(kind, "x"));
            assert_eq!(deviations.take().len(), expected);
        }
    }

    #[test]
    fn log_is_bounded_and_has_each_kind_once_per_peer() {
        let mut logged = Logged::default();
        assert!(logged.is_first("a", Deviation::BadPair) && !logged.is_first("a", Deviation::BadPair));
        let others = (0..2 * LOGGED_MAX).filter(|n| logged.is_first(&n.to_string(), Deviation::BadPair));
        assert_eq!(others.count(), LOGGED_MAX - 1);
    }
}
