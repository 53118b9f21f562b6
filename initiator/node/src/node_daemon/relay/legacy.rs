//! The frames of releases 0.1.0 and 0.1.1, which are authenticated but not encrypted. They are used only with
//! such peers, during a rolling upgrade.
//!
//! | Bytes | Field |
//! |---|---|
//! | 8 | frame number, from 0 |
//! | | data |
//! | 16 | truncated HMAC-SHA-256 |

use super::channel::{Nonce, Side};
use crate::cluster::membership::{SEAL_LEN, Secret};

/// The bytes that a frame adds to its data.
pub(super) const OVERHEAD: usize = 8 + SEAL_LEN;

/// The keys of one connection. Each direction has its own, so frames cannot be reflected.
pub(super) struct Keys {
    send: Secret,
    receive: Secret,
}

impl Keys {
    pub(super) fn new(secret: &Secret, side: Side, owner: &Nonce, helper: &Nonce) -> Self {
        let from_owner = secret.derive(&[b"from the owner", owner, helper]);
        let from_helper = secret.derive(&[b"from the helper", owner, helper]);
        match side {
            Side::Owner => Self { send: from_owner, receive: from_helper },
            Side::Helper => Self { send: from_helper, receive: from_owner },
        }
    }

    /// Writes the frame to `out` and returns its length, or `None` if it does not fit.
    pub(super) fn sign(&self, number: u64, data: &[u8], out: &mut [u8]) -> Option<usize> {
        let mut frame = Vec::with_capacity(data.len() + OVERHEAD);
        frame.extend(number.to_be_bytes());
        frame.extend(data);
        self.send.seal(&mut frame);
        out.get_mut(..frame.len())?.copy_from_slice(&frame);
        Some(frame.len())
    }

    /// Returns the data of an authentic frame with the expected number.
    pub(super) fn verify<'a>(&self, number: u64, frame: &'a [u8]) -> Option<&'a [u8]> {
        self.receive.open(frame)?.strip_prefix(&number.to_be_bytes())
    }
}
