//! Authenticates datagrams with HMAC-SHA-256 (RFC 2104) under the cluster secret.

use std::fmt;

use hmac::{Hmac, KeyInit, Mac};
use sha2::Sha256;

/// The length of the MAC at the end of a datagram. RFC 2104 §5 allows truncation to half of the hash.
pub const SEAL_LEN: usize = 16;

/// The cluster's key. It depends on the cluster's name too, so clusters may share a secret file.
#[derive(Clone)]
pub struct Secret {
    mac: Hmac<Sha256>,
}

impl Secret {
    /// Derives the key from the cluster's name and shared secret.
    #[must_use]
    pub fn new(name: &str, secret: &[u8]) -> Self {
        Self::from_key(&Self::from_key(secret).code(&[name.as_bytes()]))
    }

    #[expect(clippy::expect_used, reason = "HMAC accepts keys of any length")]
    fn from_key(key: &[u8]) -> Self {
        Self { mac: Hmac::new_from_slice(key).expect("any key length") }
    }

    fn code(&self, parts: &[&[u8]]) -> [u8; 32] {
        parts.iter().fold(self.mac.clone(), Mac::chain_update).finalize().into_bytes().into()
    }

    /// Derives a subkey from this key and `parts`.
    #[must_use]
    pub fn derive(&self, parts: &[&[u8]]) -> Self {
        Self::from_key(&self.code(parts))
    }

    /// Derives a key for another protocol. The key is the HMAC of `label`, so `label` must differ from every
    /// message that is signed with this secret.
    pub fn export_key(&self, label: &str) -> zeroize::Zeroizing<[u8; 32]> {
        self.code(&[label.as_bytes()]).into()
    }

    /// Appends the MAC.
    pub fn seal(&self, datagram: &mut Vec<u8>) {
        let code = self.code(&[datagram]);
        datagram.extend(code.iter().take(SEAL_LEN));
    }

    /// Verifies and strips the MAC. Returns `None` if it does not match.
    #[must_use]
    pub fn open<'a>(&self, datagram: &'a [u8]) -> Option<&'a [u8]> {
        let (body, seal) = datagram.split_at_checked(datagram.len().checked_sub(SEAL_LEN)?)?;
        self.mac.clone().chain_update(body).verify_truncated_left(seal).ok().map(|()| body)
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret")
    }
}

#[cfg(test)]
mod tests {
    use data_encoding::HEXLOWER;

    use super::*;

    /// Nodes of different releases must compute the same MAC. The expected value is from Python's `hmac`
    /// module.
    #[test]
    fn datagram_mac_is_stable() {
        let mut datagram = b"hello".to_vec();
        Secret::new("blue", b"0123456789abcdef").seal(&mut datagram);
        assert_eq!(HEXLOWER.encode(&datagram[5..]), "69c96e2e25e718c0227972c78d70fc50");
    }

    #[test]
    fn mac_matches_rfc_4231() {
        let cases: [(&[u8], &[u8], &str); 3] = [
            (&[0x0b; 20], b"Hi There", "b0344c61d8db38535ca8afceaf0bf12b881dc200c9833da726e9376c2e32cff7"),
            (
                b"Jefe",
                b"what do ya want for nothing?",
                "5bdcc146bf60754e6a042426089575c75a003f089d2739839dec58b964ec3843",
            ),
            (
                &[0xaa; 131],
                b"Test Using Larger Than Block-Size Key - Hash Key First",
                "60e431591ee0b67f0d8a26aacbf5b77f8e0bc6213728c5140546040f0ee37f54",
            ),
        ];
        for (key, data, expected) in cases {
            assert_eq!(HEXLOWER.encode(&Secret::from_key(key).code(&[data])), expected);
        }
    }

    #[test]
    fn altered_or_foreign_datagrams_are_rejected() {
        let secret = Secret::new("blue", b"0123456789abcdef");
        let mut datagram = b"hello".to_vec();
        secret.seal(&mut datagram);
        assert_eq!(secret.open(&datagram), Some(&b"hello"[..]));
        assert_eq!(Secret::new("green", b"0123456789abcdef").open(&datagram), None);
        for bit in 0..datagram.len() * 8 {
            let mut changed = datagram.clone();
            changed[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(secret.open(&changed), None, "bit {bit}");
        }
        assert_eq!(secret.open(&[]), None);
    }
}
