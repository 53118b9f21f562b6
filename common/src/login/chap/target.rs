//! The target's side of CHAP: it challenges the initiator and, for mutual CHAP, responds to its challenge.

use std::sync::Arc;

use super::{
    ChapAlgorithm, ChapCredentials, ChapError, ChapRandom, ChapSecret, Keys, algorithm_list, allow_only,
    challenge_for, challenge_of, find, hexadecimal, require_key, response_of,
};
use crate::text::grammar::{list, number};
use crate::text::keys::Key;
use crate::text::pairs::Pairs;

/// A target's CHAP settings.
#[derive(Clone, Debug)]
pub struct ChapPolicy {
    /// The allowed algorithms. The first allowed one in the initiator's list is chosen.
    pub algorithms: Arc<[ChapAlgorithm]>,
    /// The accounts that may log in.
    pub accounts: Arc<[ChapCredentials]>,
    /// The target's own credentials, for mutual CHAP.
    pub mutual: Option<Arc<ChapCredentials>>,
}

impl ChapPolicy {
    /// Creates a policy that allows all algorithms, including MD5, which is the only one that some initiators
    /// support.
    #[must_use]
    pub fn new(accounts: impl Into<Arc<[ChapCredentials]>>, mutual: Option<ChapCredentials>) -> Self {
        Self {
            algorithms: ChapAlgorithm::ALL.into(),
            accounts: accounts.into(),
            mutual: mutual.map(Arc::new),
        }
    }

    /// Validates the policy.
    ///
    /// # Errors
    /// Fails if an account has the same secret as the target.
    pub fn check(&self) -> Result<(), ChapError> {
        let same = |mutual: &Arc<ChapCredentials>| {
            self.accounts.iter().any(|account| account.secret == mutual.secret)
        };
        if self.mutual.as_ref().is_some_and(same) { Err(ChapError::SameSecret) } else { Ok(()) }
    }
}

/// The target's CHAP state machine.
#[derive(Debug)]
pub struct ChapTarget {
    policy: ChapPolicy,
    random: ChapRandom,
    state: TargetState,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum TargetState {
    Algorithms,
    Response(ChapAlgorithm),
    Done(ChapCredentials),
}

impl ChapTarget {
    /// Creates the state machine, which first expects CHAP_A from the initiator.
    #[must_use]
    pub const fn new(policy: ChapPolicy, random: ChapRandom) -> Self {
        Self { policy, random, state: TargetState::Algorithms }
    }

    /// The authenticated account, once authentication has succeeded.
    #[must_use]
    pub const fn authenticated(&self) -> Option<&ChapCredentials> {
        match &self.state {
            TargetState::Done(account) => Some(account),
            _ => None,
        }
    }

    /// Processes the initiator's keys for one step and returns the reply.
    ///
    /// # Errors
    /// Fails if a key is missing, unexpected or malformed, or if authentication fails. The login must then
    /// end.
    pub fn receive(&mut self, keys: &Keys) -> Result<Pairs, ChapError> {
        // A request without CHAP keys leaves the state unchanged.
        if keys.is_empty() {
            return Ok(Pairs::new());
        }
        match self.state {
            TargetState::Algorithms => self.choose(keys),
            TargetState::Response(algorithm) => self.verify(keys, algorithm),
            TargetState::Done(_) => allow_only(keys, &[]).map(|()| Pairs::new()),
        }
    }

    fn choose(&mut self, keys: &Keys) -> Result<Pairs, ChapError> {
        allow_only(keys, &[Key::ChapA])?;
        let key = Key::ChapA;
        let offered = require_key(keys, key)?;
        let numbers = list(offered)
            .and_then(|members| members.into_iter().map(number).collect::<Result<Vec<_>, _>>())
            .map_err(|error| ChapError::Value { key, error })?;
        // The list is in the initiator's order of preference (RFC 7143 §6.2.1, §12.1.3).
        let mut known = numbers.into_iter().filter_map(ChapAlgorithm::from_number);
        let Some(algorithm) = known.find(|algorithm| self.policy.algorithms.contains(algorithm)) else {
            let allowed = algorithm_list(&self.policy.algorithms);
            return Err(ChapError::NoAlgorithm { offered: offered.into(), allowed });
        };
        self.state = TargetState::Response(algorithm);
        let mut pairs = Pairs::new();
        pairs.push(Key::ChapA, algorithm.number().to_string());
        pairs.push(Key::ChapI, self.random.identifier.to_string());
        pairs.push(Key::ChapC, hexadecimal(challenge_for(&self.random, algorithm)));
        Ok(pairs)
    }

    fn verify(&mut self, keys: &Keys, algorithm: ChapAlgorithm) -> Result<Pairs, ChapError> {
        allow_only(keys, &[Key::ChapN, Key::ChapR, Key::ChapI, Key::ChapC])?;
        let (name, response) = response_of(keys, algorithm)?;
        let challenge = challenge_for(&self.random, algorithm);
        // Compute the hash for an unknown name too, so that timing does not reveal which names exist.
        let account = self.policy.accounts.iter().find(|account| account.name == name);
        let dummy = ChapSecret::new(Vec::new());
        let secret = account.map_or(&dummy, |account| &account.secret);
        let proved = secret.verify(algorithm, self.random.identifier, challenge, &response);
        let Some(account) = account.filter(|_| proved) else {
            return Err(ChapError::Denied { name: account.map(|known| known.name.clone()) });
        };
        let mut pairs = Pairs::new();
        if find(keys, Key::ChapI).is_some() || find(keys, Key::ChapC).is_some() {
            let (identifier, theirs) = challenge_of(keys)?;
            if theirs == challenge {
                return Err(ChapError::Reflected);
            }
            let mutual = self.policy.mutual.as_ref().ok_or(ChapError::NoMutual)?;
            if mutual.secret == account.secret {
                return Err(ChapError::SameSecret);
            }
            pairs.push(Key::ChapN, mutual.name.as_str());
            pairs.push(Key::ChapR, hexadecimal(&algorithm.respond(identifier, &mutual.secret, &theirs)));
        }
        self.state = TargetState::Done(account.clone());
        Ok(pairs)
    }
}
