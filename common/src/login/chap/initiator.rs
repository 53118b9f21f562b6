//! The initiator's side of CHAP: it responds to the challenge and, for mutual CHAP, challenges the target.

use super::{
    ChapAlgorithm, ChapCredentials, ChapError, ChapRandom, Keys, algorithm_list, allow_only, challenge_for,
    challenge_of, hexadecimal, require_key, response_of,
};
use crate::text::grammar::number;
use crate::text::keys::Key;
use crate::text::pairs::Pairs;

/// An initiator's CHAP settings.
#[derive(Clone, Debug)]
pub struct ChapIdentity {
    /// The initiator's credentials.
    pub credentials: ChapCredentials,
    /// Algorithms to offer, the preferred one first.
    pub algorithms: Vec<ChapAlgorithm>,
    /// The credentials expected from the target. `None` selects one-way CHAP.
    pub mutual: Option<ChapCredentials>,
}

impl ChapIdentity {
    /// Creates settings that offer all algorithms, strongest first.
    #[must_use]
    pub fn new(credentials: ChapCredentials, mutual: Option<ChapCredentials>) -> Self {
        Self { credentials, algorithms: ChapAlgorithm::ALL.to_vec(), mutual }
    }

    /// Validates the settings.
    ///
    /// # Errors
    /// Fails if both directions use the same secret.
    pub fn check(&self) -> Result<(), ChapError> {
        match &self.mutual {
            Some(mutual) if mutual.secret == self.credentials.secret => Err(ChapError::SameSecret),
            _ => Ok(()),
        }
    }
}

/// The initiator's CHAP state machine.
#[derive(Debug)]
pub struct ChapInitiator {
    identity: ChapIdentity,
    random: ChapRandom,
    state: InitiatorState,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum InitiatorState {
    Challenge,
    Proof(ChapAlgorithm),
    Done,
}

impl ChapInitiator {
    /// Starts the exchange. Returns the state machine and the CHAP_A key to send.
    #[must_use]
    pub fn start(identity: ChapIdentity, random: ChapRandom) -> (Self, Pairs) {
        let mut pairs = Pairs::new();
        pairs.push(Key::ChapA, algorithm_list(&identity.algorithms));
        (Self { identity, random, state: InitiatorState::Challenge }, pairs)
    }

    /// Whether our response is sent and, for mutual CHAP, the target is authenticated.
    #[must_use]
    pub const fn is_done(&self) -> bool {
        matches!(self.state, InitiatorState::Done)
    }

    /// Whether we have sent our CHAP response, after which the target may end the security stage.
    #[must_use]
    pub const fn has_responded(&self) -> bool {
        !matches!(self.state, InitiatorState::Challenge)
    }

    /// Processes the target's keys for one step and returns the reply.
    ///
    /// # Errors
    /// Fails if a key is missing, unexpected or malformed, or if the target fails authentication. The login
    /// must then end.
    pub fn receive(&mut self, keys: &Keys) -> Result<Pairs, ChapError> {
        match self.state {
            InitiatorState::Challenge => self.respond(keys),
            InitiatorState::Proof(algorithm) => self.verify(keys, algorithm).map(|()| Pairs::new()),
            InitiatorState::Done => allow_only(keys, &[]).map(|()| Pairs::new()),
        }
    }

    fn respond(&mut self, keys: &Keys) -> Result<Pairs, ChapError> {
        allow_only(keys, &[Key::ChapA, Key::ChapI, Key::ChapC])?;
        let chosen = require_key(keys, Key::ChapA)?;
        let algorithm = number(chosen)
            .ok()
            .and_then(ChapAlgorithm::from_number)
            .filter(|algorithm| self.identity.algorithms.contains(algorithm))
            .ok_or_else(|| ChapError::NoAlgorithm {
                offered: chosen.into(),
                allowed: algorithm_list(&self.identity.algorithms),
            })?;
        let (identifier, challenge) = challenge_of(keys)?;
        let credentials = &self.identity.credentials;
        let mut pairs = Pairs::new();
        pairs.push(Key::ChapN, credentials.name.as_str());
        let response = algorithm.respond(identifier, &credentials.secret, &challenge);
        pairs.push(Key::ChapR, hexadecimal(&response));
        if self.identity.mutual.is_some() {
            let ours = challenge_for(&self.random, algorithm);
            if challenge == ours {
                return Err(ChapError::Reflected);
            }
            pairs.push(Key::ChapI, self.random.identifier.to_string());
            pairs.push(Key::ChapC, hexadecimal(ours));
            self.state = InitiatorState::Proof(algorithm);
        } else {
            self.state = InitiatorState::Done;
        }
        Ok(pairs)
    }

    fn verify(&mut self, keys: &Keys, algorithm: ChapAlgorithm) -> Result<(), ChapError> {
        allow_only(keys, &[Key::ChapN, Key::ChapR])?;
        let (name, response) = response_of(keys, algorithm)?;
        let mutual = self.identity.mutual.as_ref().ok_or(ChapError::Denied { name: None })?;
        let challenge = challenge_for(&self.random, algorithm);
        let proved = mutual.secret.verify(algorithm, self.random.identifier, challenge, &response);
        if !proved || name != mutual.name {
            return Err(ChapError::Denied { name: (name == mutual.name).then(|| name.into()) });
        }
        self.state = InitiatorState::Done;
        Ok(())
    }
}
