//! The ROD tokens of a logical unit: *change vulnerable* point-in-time copies (SPC-4 §5.16.6.2).
//!
//! A token represents the contents of its ranges when it was created. No data is preserved, so the token is
//! revoked as soon as any write to those ranges is admitted. WRITE USING TOKEN then fails with TOKEN REVOKED,
//! and the initiator falls back to an ordinary copy. A token never yields newer data.
//!
//! Invalid tokens are kept for a while, so that the error can give the reason.

use std::ops::Range;

use lunkeep_common::scsi::designator::{Designation, Designator};
use lunkeep_common::scsi::third_party_copy::list::IDENTIFICATION_CSCD;
use lunkeep_common::scsi::third_party_copy::rod::{TokenFacts, rod_type};
use lunkeep_common::scsi::third_party_copy::{BlockRange, RodToken};
use lunkeep_common::scsi::{Asc, Sense};

use super::super::config::{LogicalUnitConfig, MediumShape};
use super::super::step::NexusId;
use crate::limits::{TOKEN_INACTIVITY_DEFAULT, TOKENS_PER_NEXUS_MAX, TOKENS_PER_UNIT_MAX};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Validity {
    Valid,
    Revoked,
    Deleted,
}

#[derive(Debug)]
struct Token {
    token: Box<RodToken>,
    /// The nexus that created the token, and whose quota it counts against. Any nexus may use the token.
    nexus: NexusId,
    ranges: Vec<Range<u64>>,
    timeout_ms: u64,
    expires_ms: u64,
    validity: Validity,
}

impl Token {
    fn state(&self, now_ms: u64) -> Result<(), Asc> {
        match self.validity {
            Validity::Valid if now_ms < self.expires_ms => Ok(()),
            Validity::Valid => Err(Asc::TOKEN_EXPIRED),
            Validity::Revoked => Err(Asc::TOKEN_REVOKED),
            Validity::Deleted => Err(Asc::TOKEN_DELETED),
        }
    }
}

/// The tokens of a logical unit, oldest first.
#[derive(Debug, Default)]
pub(in super::super) struct Tokens {
    tokens: Vec<Token>,
}

impl Tokens {
    /// Stores a token. `timeout` is in seconds; zero selects the default.
    ///
    /// # Errors
    /// Returns the sense data to send if the table is full of valid tokens.
    pub(super) fn add(
        &mut self,
        nexus: NexusId,
        token: RodToken,
        ranges: Vec<Range<u64>>,
        timeout: u32,
        now_ms: u64,
    ) -> Result<(), Sense> {
        let own = self.tokens.iter().filter(|token| token.nexus == nexus).count();
        if own >= TOKENS_PER_NEXUS_MAX {
            self.evict(
                |token| token.nexus == nexus && token.state(now_ms).is_err(),
                |token| token.nexus == nexus,
            );
        }
        if self.tokens.len() >= TOKENS_PER_UNIT_MAX {
            self.evict(|token| token.state(now_ms).is_err(), |_| false);
        }
        if self.tokens.len() >= TOKENS_PER_UNIT_MAX {
            return Err(Sense::illegal_request(Asc::INSUFFICIENT_RESOURCES_TO_CREATE_ROD_TOKEN));
        }
        let timeout = if timeout == 0 { TOKEN_INACTIVITY_DEFAULT } else { timeout };
        let timeout_ms = u64::from(timeout) * 1000;
        let expires_ms = now_ms.saturating_add(timeout_ms);
        let token = Box::new(token);
        self.tokens.push(Token { token, nexus, ranges, timeout_ms, expires_ms, validity: Validity::Valid });
        Ok(())
    }

    /// Evicts the oldest ROD token that matches the predicate `best`. If none matches, tries `good` instead.
    fn evict(&mut self, best: impl Fn(&Token) -> bool, good: impl Fn(&Token) -> bool) {
        let at = self.tokens.iter().position(best).or_else(|| self.tokens.iter().position(good));
        if let Some(at) = at {
            self.tokens.remove(at);
        }
    }

    fn find(&mut self, token: &RodToken) -> Option<&mut Token> {
        self.tokens.iter_mut().find(|known| known.token.matches(token))
    }

    /// First byte and length of each range; see `LogicalUnit::token_ranges`.
    pub(super) fn ranges(&mut self, token: &RodToken, now_ms: u64) -> Option<Result<Vec<(u64, u64)>, Sense>> {
        let token = self.find(token)?;
        if let Err(asc) = token.state(now_ms) {
            return Some(Err(Sense::illegal_request(asc)));
        }
        token.expires_ms = now_ms.saturating_add(token.timeout_ms);
        Some(Ok(token.ranges.iter().map(|range| (range.start, range.end - range.start)).collect()))
    }

    pub(super) fn delete(&mut self, token: &RodToken) {
        if let Some(token) = self.find(token)
            && token.validity == Validity::Valid
        {
            token.validity = Validity::Deleted;
        }
    }

    /// Whether there are no tokens.
    pub(in super::super) const fn is_empty(&self) -> bool {
        self.tokens.is_empty()
    }

    /// Revokes the tokens that overlap a range that is about to change.
    pub(in super::super) fn changed(&mut self, changed: &Range<u64>) {
        for token in &mut self.tokens {
            if token.validity == Validity::Valid && token.ranges.iter().any(|range| overlap(range, changed)) {
                token.validity = Validity::Revoked;
            }
        }
    }
}

/// Whether two ranges have a byte in common.
pub(super) fn overlap(a: &Range<u64>, b: &Range<u64>) -> bool {
    a.start.max(b.start) < a.end.min(b.end)
}

/// Converts validated block ranges to byte ranges, skipping empty ones.
pub(super) fn byte_ranges(medium: &MediumShape, ranges: &[BlockRange]) -> Vec<Range<u64>> {
    let block = u64::from(medium.logical_block);
    let bytes = |range: &BlockRange| range.lba * block..(range.lba + u64::from(range.blocks)) * block;
    ranges.iter().filter(|range| range.blocks != 0).map(bytes).collect()
}

/// Builds a token for this many blocks. The first 8 random bytes become its identifier.
pub(super) fn new_token(
    config: &LogicalUnitConfig,
    designators: &[Designation],
    blocks: u64,
    random: &[u8; 40],
) -> RodToken {
    let (identifier, secret) = random.split_first_chunk::<8>().unwrap_or((&[0; 8], &[]));
    let mut creator = [0; 32];
    creator[0] = IDENTIFICATION_CSCD;
    let naa = designators.iter().find(|name| matches!(name.designator, Designator::Naa(_)));
    let name = naa.map(Designation::encode).unwrap_or_default();
    creator[4..28].iter_mut().zip(name).for_each(|(to, from)| *to = from);
    creator[29..].copy_from_slice(&config.medium.logical_block.to_be_bytes()[1..]);
    let mut capacity = [0; 24];
    let whole = config.medium.capacity().encode_16();
    capacity.iter_mut().zip(whole.iter().skip(8)).for_each(|(to, from)| *to = *from);
    RodToken::of(&TokenFacts {
        rod_type: rod_type::POINT_IN_TIME_CHANGE_VULNERABLE,
        identifier: u64::from_be_bytes(*identifier),
        creator,
        bytes: blocks.saturating_mul(config.medium.logical_block.into()),
        capacity,
        secret,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: NexusId = NexusId(1);

    fn one(range: Range<u64>) -> Vec<Range<u64>> {
        std::iter::once(range).collect()
    }

    fn token(number: u8) -> RodToken {
        let mut token = RodToken::zero();
        token.0[200] = number;
        token
    }

    fn asc(tokens: &mut Tokens, number: u8, now_ms: u64) -> Option<Asc> {
        tokens.ranges(&token(number), now_ms)?.err().map(|sense| sense.asc)
    }

    #[test]
    fn unused_token_expires() {
        let mut tokens = Tokens::default();
        tokens.add(ONE, token(1), one(512..1024), 2, 0).unwrap();
        for now in [0, 1999, 3998] {
            assert_eq!(tokens.ranges(&token(1), now), Some(Ok(vec![(512, 512)])), "each use counts");
        }
        assert_eq!(asc(&mut tokens, 1, 5998), Some(Asc::TOKEN_EXPIRED));
        tokens.add(ONE, token(2), vec![], 0, 0).unwrap();
        assert_eq!(asc(&mut tokens, 2, u64::from(TOKEN_INACTIVITY_DEFAULT) * 1000), Some(Asc::TOKEN_EXPIRED));
        assert_eq!(tokens.ranges(&token(3), 0), None);
    }

    #[test]
    fn only_overlapping_writes_revoke_token() {
        let mut tokens = Tokens::default();
        tokens.add(ONE, token(1), vec![512..1024, 4096..8192], 1, 0).unwrap();
        for beside in [0..512, 1024..4096, 8192..9000, 600..600] {
            tokens.changed(&beside);
            assert_eq!(asc(&mut tokens, 1, 0), None, "{beside:?}");
        }
        tokens.changed(&(8191..8192));
        assert_eq!(asc(&mut tokens, 1, 0), Some(Asc::TOKEN_REVOKED));
        tokens.delete(&token(1));
        assert_eq!(asc(&mut tokens, 1, 0), Some(Asc::TOKEN_REVOKED));
    }

    #[test]
    fn using_deleted_token_fails_with_token_deleted_sense() {
        let mut tokens = Tokens::default();
        tokens.add(ONE, token(1), one(0..1), 1, 0).unwrap();
        tokens.delete(&token(1));
        assert_eq!(asc(&mut tokens, 1, 0), Some(Asc::TOKEN_DELETED));
    }

    #[test]
    fn nexus_over_quota_evicts_only_its_own_tokens() {
        let mut tokens = Tokens::default();
        let numbered = |number: usize| {
            let mut token = RodToken::zero();
            token.0[200..208].copy_from_slice(&(number as u64).to_be_bytes());
            token
        };
        tokens.add(NexusId(2), numbered(9999), vec![], 1, 0).unwrap();
        for number in 0..=TOKENS_PER_NEXUS_MAX {
            tokens.add(ONE, numbered(number), vec![], 1, 0).unwrap();
        }
        let mut known = |number| tokens.ranges(&numbered(number), 0).is_some();
        assert_eq!((known(9999), known(0), known(1)), (true, false, true));
        let mut full = Tokens::default();
        let nexus = |number: usize| NexusId((number / TOKENS_PER_NEXUS_MAX) as u64);
        for number in 0..TOKENS_PER_UNIT_MAX {
            full.add(nexus(number), numbered(number), vec![], 1, 0).unwrap();
        }
        let refused = full.add(NexusId(99), numbered(9999), vec![], 1, 0).unwrap_err();
        assert_eq!(refused.asc, Asc::INSUFFICIENT_RESOURCES_TO_CREATE_ROD_TOKEN);
        assert!(full.add(NexusId(99), numbered(9999), vec![], 1, 1000).is_ok(), "the others have expired");
    }
}
