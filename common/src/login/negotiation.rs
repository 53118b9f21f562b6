//! Key negotiation for one login, or for one text exchange in the full feature phase (RFC 7143 §6.2, §6.3,
//! §6.4).
//!
//! Each side may originate any key that the key table allows. A [`Negotiation`] replies to the peer's keys,
//! checks the replies to its own, and stores the results. It is independent of how the text is transported.
//!
//! We send a key at most once (RFC 7143 §6.3). A peer's mistake is an error only if the two sides could then
//! disagree about a result that matters; the rest are [`Deviation`]s. No result exceeds our offer, and
//! FirstBurstLength never ends up above MaxBurstLength.
//!
//! Identity and authentication keys are passed on uninterpreted, through [`Negotiation::declared`] and
//! [`Received::authentication`].

use std::collections::{BTreeMap, HashMap};

use super::offer::ValidOffer;
use super::parameters::{ConnectionParameters, SessionParameters, TaskReporting};
use super::rules::{IRRELEVANT, NOT_UNDERSTOOD, Outcome, REJECT, Reply, Rule};
use crate::deviation::{Deviation, Deviations};
use crate::limits::DATA_SEGMENT_LEN_DEFAULT;
use crate::text::grammar::{list, number};
use crate::text::keys::{Form, KEYS, Key, KeyRow, Kind, Phase, Role, Use};
use crate::text::pairs::{Pair, Pairs};

/// A negotiation error, or the detail of a [`Deviation`]. A target's status for it is 0200, Initiator Error.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NegotiationError {
    /// The peer sent a key twice.
    #[error("the {peer} sent key {key} a second time (RFC 7143 6.3)")]
    Repeated {
        /// The peer's role.
        peer: Role,
        /// The key's name.
        key: String,
    },
    /// The peer may not send this key, at all or in this phase.
    #[error("the {peer} may not send key {key} in the {phase} (RFC 7143 {clause})", clause = key.row().clause)]
    Misplaced {
        /// The peer's role.
        peer: Role,
        /// The key.
        key: Key,
        /// The current phase.
        phase: Phase,
    },
    /// A declared value is invalid for its key.
    #[error("{key}={value:?} from the {peer} is not {expected} (RFC 7143 {clause})", clause = key.row().clause)]
    BadValue {
        /// The peer's role.
        peer: Role,
        /// The key.
        key: Key,
        /// The value.
        value: String,
        /// A description of the valid values.
        expected: String,
    },
    /// A reply is inconsistent with our offer.
    #[error("the {peer} answered {key}={answered:?} to our {key}={offered} (RFC 7143 6.2)")]
    BadAnswer {
        /// The peer's role.
        peer: Role,
        /// The key.
        key: Key,
        /// Our offer.
        offered: String,
        /// The reply.
        answered: String,
    },
    /// The peer sent `Reject`, `NotUnderstood` or `Irrelevant` for a key that we did not offer.
    #[error("the {peer} answered {key}={value}, which we did not offer")]
    AnswerToNothing {
        /// The peer's role.
        peer: Role,
        /// The key's name.
        key: String,
        /// The reply.
        value: String,
    },
    /// The login ended without the peer replying to a key that we offered.
    #[error("the {peer} did not answer our {key}={offered} (RFC 7143 6.2)")]
    Unanswered {
        /// The peer's role.
        peer: Role,
        /// The key.
        key: Key,
        /// Our offer.
        offered: String,
    },
    /// No value is acceptable to both sides.
    #[error("no common value for {key}: we need {ours}, the result is {result}")]
    NoCommonValue {
        /// The key.
        key: Key,
        /// The value that we require.
        ours: String,
        /// The value that would apply.
        result: String,
    },
    /// The peer made FirstBurstLength larger than MaxBurstLength.
    #[error("FirstBurstLength={first} is larger than MaxBurstLength={max} (RFC 7143 13.14)")]
    FirstBurstTooLong {
        /// FirstBurstLength.
        first: u32,
        /// MaxBurstLength.
        max: u32,
    },
}

/// Number of characters of an over-long value that an error shows.
const SHOWN_CHARS: usize = 40;

/// The result of processing one complete set of key=value pairs from the peer.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Received {
    /// The replies to send.
    pub answers: Pairs,
    /// AuthMethod and the authentication methods' keys, for the caller to handle.
    pub authentication: Vec<(Key, String)>,
}

/// Tracks the offers, replies and results of all keys in one login or text exchange.
#[derive(Clone, Debug)]
pub struct Negotiation {
    role: Role,
    offer: ValidOffer,
    discovery: bool,
    leading: bool,
    /// Keys that the peer sent, including unknown ones, with its value and our answer.
    received: HashMap<String, Vec<String>>,
    /// Keys that we offered and that have no reply yet, with the offered values.
    outstanding: BTreeMap<Key, String>,
    /// Results of negotiated keys.
    results: BTreeMap<Key, Outcome>,
    /// The values that the peer sent for declarative keys, which get no reply.
    declared: BTreeMap<Key, String>,
    /// Whether we declared our MaxRecvDataSegmentLength.
    declared_ours: bool,
    /// The peer's deviations.
    pub deviations: Deviations,
}

impl Negotiation {
    /// Creates a negotiation for the leading login of a normal session.
    /// [`set_discovery`](Self::set_discovery) and [`set_not_leading`](Self::set_not_leading) change that.
    #[must_use]
    pub fn new(role: Role, offer: ValidOffer) -> Self {
        Self {
            role,
            offer,
            discovery: false,
            leading: true,
            received: HashMap::new(),
            outstanding: BTreeMap::new(),
            results: BTreeMap::new(),
            declared: BTreeMap::new(),
            declared_ours: false,
            deviations: Deviations::default(),
        }
    }

    /// Replaces our offer. Call it before any key is sent or received.
    pub(super) fn set_offer(&mut self, offer: ValidOffer) {
        self.offer = offer;
    }

    /// Whether our offer asks to refuse deviations.
    pub(super) const fn is_strict(&self) -> bool {
        self.offer.is_strict
    }

    /// Lets the peer send a key again, as if for the first time.
    pub(super) fn forget(&mut self, key: Key) {
        self.received.remove(key.name());
    }

    /// Marks the session as a discovery session, so that keys that do not apply are answered Irrelevant.
    pub const fn set_discovery(&mut self) {
        self.discovery = true;
    }

    /// Marks the connection as joining an existing session, so that leading-only keys are answered
    /// Irrelevant.
    pub const fn set_not_leading(&mut self) {
        self.leading = false;
    }

    /// Returns our MaxRecvDataSegmentLength declaration on the first call, and nothing afterwards.
    ///
    /// A target leaves the default unsaid, as tgt does: some clients mistake it for their own limit.
    pub fn declare(&mut self) -> Pairs {
        let mut pairs = Pairs::new();
        let is_implied =
            self.role == Role::Target && self.offer.max_recv_data_segment_length == DATA_SEGMENT_LEN_DEFAULT;
        if !std::mem::replace(&mut self.declared_ours, true) && !is_implied {
            pairs.push(Key::MaxRecvDataSegmentLength, self.offer.max_recv_data_segment_length.to_string());
        }
        pairs
    }

    /// Returns the key=value offers that this side should send now, and records them as sent. No key is
    /// offered twice.
    ///
    /// An initiator originates every relevant key, but omits `TaskReporting` and `iSCSIProtocolLevel` if it
    /// accepts their defaults. A target originates only keys whose default it cannot accept and that the
    /// initiator did not send, so it calls this method after the initiator has sent all its keys.
    pub fn begin(&mut self) -> Pairs {
        let mut pairs = Pairs::new();
        for row in KEYS {
            let Some(rule) = self.rule(row.key) else { continue };
            let open = self.outstanding.contains_key(&row.key) || self.results.contains_key(&row.key);
            let wanted = match self.role {
                Role::Initiator => !matches!(row.key, Key::TaskReporting | Key::IscsiProtocolLevel),
                Role::Target => false,
            };
            let needed = !row.default.is_some_and(|default| rule.accepts(default));
            if !open && (wanted || needed) && self.is_relevant(row) {
                pairs.push(row.key, rule.offered());
                self.outstanding.insert(row.key, rule.offered());
            }
        }
        pairs
    }

    /// Processes one complete set of key=value pairs from the peer.
    ///
    /// # Errors
    /// Fails if a key violates the protocol or has no acceptable value. The negotiation must then end.
    pub fn receive(&mut self, phase: Phase, text: &Pairs) -> Result<Received, NegotiationError> {
        let mut received = Received::default();
        // Process FirstBurstLength and MaxOutstandingR2T last, because they depend on MaxBurstLength and
        // ErrorRecoveryLevel respectively.
        let bounded = |pair: &&Pair| {
            pair.name == Key::FirstBurstLength.name() || pair.name == Key::MaxOutstandingR2T.name()
        };
        let mut answers = BTreeMap::new();
        let order = text.iter().filter(|pair| !bounded(pair)).chain(text.iter().filter(bounded));
        for pair in order {
            if let Some(answer) = self.receive_pair(phase, pair, &mut received.authentication)? {
                if let Some(values) = self.received.get_mut(&pair.name) {
                    values.push(answer.clone());
                }
                answers.insert(pair.name.as_str(), answer);
            }
        }
        for pair in text {
            if let Some(answer) = answers.remove(pair.name.as_str()) {
                received.answers.push_named(pair.name.as_str(), answer);
            }
        }
        Ok(received)
    }

    /// The peer's value of a declared key, if it sent one.
    #[must_use]
    pub fn declared(&self, key: Key) -> Option<&str> {
        self.declared.get(&key).map(String::as_str)
    }

    /// The peer's MaxRecvDataSegmentLength, if it declared one.
    #[must_use]
    pub fn peer_max_recv_data_segment_length(&self) -> Option<u32> {
        // The value was range-checked on receipt.
        self.declared(Key::MaxRecvDataSegmentLength)
            .and_then(|text| number(text).ok())
            .and_then(|value| u32::try_from(value).ok())
    }

    /// Returns one of our offered text keys that is still waiting for a mandatory reply, if there is one.
    #[must_use]
    pub fn open_key(&self) -> Option<Key> {
        self.outstanding.keys().copied().find(|&key| !self.answer_is_optional(key))
    }

    /// Returns the negotiated parameters.
    ///
    /// # Errors
    /// Fails if a digest that this side requires was not agreed.
    pub fn finish(&mut self) -> Result<(SessionParameters, ConnectionParameters), NegotiationError> {
        let mut session = SessionParameters::default();
        let mut connection = ConnectionParameters::default();
        for row in KEYS {
            let Some(rule) = Rule::of(row.key, &self.offer) else { continue };
            if !self.is_relevant(row) {
                continue;
            }
            if self.outstanding.contains_key(&row.key) && !rule.answer_is_optional() {
                let error = NegotiationError::Unanswered {
                    peer: self.role.peer(),
                    key: row.key,
                    offered: rule.offered(),
                };
                self.deviations.note(Deviation::NoAnswer, error);
            }
            let outcome = match self.results.get(&row.key) {
                None | Some(Outcome::Unchanged) => self.without_agreement(row, &rule)?,
                Some(outcome) => outcome.clone(),
            };
            match outcome {
                Outcome::Unchanged => {}
                Outcome::Boolean(value) => store_boolean(row.key, value, &mut session),
                Outcome::Number(value) => store_number(row.key, value, &mut session),
                Outcome::Choice(value) => store_choice(row.key, value, &mut session, &mut connection),
            }
        }
        if session.first_burst_length > session.max_burst_length {
            let (first, max) = (session.first_burst_length, session.max_burst_length);
            if matches!(self.results.get(&Key::FirstBurstLength), Some(Outcome::Number(_))) {
                self.deviations
                    .note(Deviation::BurstLength, NegotiationError::FirstBurstTooLong { first, max });
            }
            session.first_burst_length = max;
        }
        if session.error_recovery_level > 0 && session.data_sequence_in_order {
            session.max_outstanding_r2t = 1;
        }
        if self.declared_ours {
            connection.max_recv_data_segment_length = self.offer.max_recv_data_segment_length;
        }
        connection.peer_max_recv_data_segment_length =
            self.peer_max_recv_data_segment_length().unwrap_or(DATA_SEGMENT_LEN_DEFAULT);
        Ok((session, connection))
    }

    /// The result of a key for which no value was agreed: its default if we accept that, and else our value.
    fn without_agreement(&mut self, row: &KeyRow, rule: &Rule) -> Result<Outcome, NegotiationError> {
        let Err(error) = require_default(row, rule) else { return Ok(Outcome::Unchanged) };
        if matches!(rule, Rule::List(_)) {
            return Err(error);
        }
        if !rule.answer_is_optional() {
            self.deviations.note(Deviation::NoAnswer, error);
        }
        Ok(rule.respond(row, &rule.offered()).outcome)
    }

    /// Processes one pair and returns the value to reply with, if any.
    fn receive_pair(
        &mut self,
        phase: Phase,
        pair: &Pair,
        authentication: &mut Vec<(Key, String)>,
    ) -> Result<Option<String>, NegotiationError> {
        let peer = self.role.peer();
        let key = Key::from_name(&pair.name);
        let is_answer = key.is_some_and(|key| self.outstanding.contains_key(&key));
        let reserved = matches!(pair.value.as_str(), REJECT | NOT_UNDERSTOOD | IRRELEVANT);
        if reserved && !is_answer && !key.is_some_and(is_authentication) {
            let (key, value) = (pair.name.clone(), pair.value.clone());
            self.deviations
                .note(Deviation::BadAnswer, NegotiationError::AnswerToNothing { peer, key, value });
            return Ok(None);
        }
        if let Some(key) = key
            && !is_answer
            && !key.row().used_by(peer).is_some_and(|when| when.allows(phase))
        {
            self.deviations.note(Deviation::MisplacedKey, NegotiationError::Misplaced { peer, key, phase });
            match key.row().kind {
                // Heed the peer's limit whenever it is declared.
                _ if key == Key::MaxRecvDataSegmentLength => {}
                Kind::Declaration(_) => return Ok(None),
                _ if is_authentication(key) => return Ok(None),
                // The peer may offer the key again in its proper place.
                _ => return Ok(Some(NOT_UNDERSTOOD.into())),
            }
        }
        if self.is_repetition(phase, key, pair)? {
            return Ok(None);
        }
        // Reply `NotUnderstood` to unknown keys and private extensions (RFC 7143 §6.2, §13.22).
        let Some(key) = key else { return Ok(Some(NOT_UNDERSTOOD.into())) };
        let row = key.row();
        if is_authentication(key) {
            check_len(peer, row, &pair.value)?;
            authentication.push((key, pair.value.clone()));
            return Ok(None);
        }
        if let Some(offered) = self.outstanding.remove(&key) {
            return self.conclude(row, offered, &pair.value).map(|()| None);
        }
        match row.kind {
            Kind::Declaration(form) => {
                self.take_declaration(row, form, &pair.value);
                Ok(None)
            }
            Kind::Obsolete { answer } => Ok(Some(answer.into())),
            _ if !self.is_relevant(row) => Ok(Some(IRRELEVANT.into())),
            _ => Ok(Some(self.respond(row, &pair.value)?)),
        }
    }

    /// Records that the peer sent a key, and returns whether to ignore it as a repetition. Fails if it
    /// contradicts an earlier value, because we cannot know by which of the two the peer will act.
    fn is_repetition(
        &mut self,
        phase: Phase,
        key: Option<Key>,
        pair: &Pair,
    ) -> Result<bool, NegotiationError> {
        let Some(earlier) = self.received.get(&pair.name) else {
            self.received.insert(pair.name.clone(), vec![pair.value.clone()]);
            return Ok(false);
        };
        if key == Some(Key::TargetAddress) || key == Some(Key::TargetName) && phase == Phase::FullFeature {
            return Ok(false);
        }
        let error = NegotiationError::Repeated { peer: self.role.peer(), key: pair.name.clone() };
        let is_ignored = match key.map(|key| (key, key.row().kind)) {
            Some((_, Kind::Declaration(Form::Text { .. } | Form::Number { .. }))) => false,
            None | Some((Key::AuthMethod, _)) => true,
            Some(_) if earlier.contains(&pair.value) => true,
            Some(_) => return Err(error),
        };
        self.deviations.note(Deviation::RepeatedKey, error);
        Ok(is_ignored)
    }

    fn respond(&mut self, row: &'static KeyRow, offered: &str) -> Result<String, NegotiationError> {
        // The `else` branch is never taken: a test checks that every negotiated key has a rule.
        let Some(rule) = self.rule(row.key) else { return Ok(REJECT.into()) };
        let rule = match (row.key, rule) {
            (Key::FirstBurstLength, Rule::Minimum(ours)) => Rule::Minimum(ours.min(self.max_burst_length())),
            (_, rule) => rule,
        };
        let Reply { mut answer, outcome } = rule.respond(row, offered);
        if outcome == Outcome::Unchanged && matches!(rule, Rule::List(_)) {
            // No value was agreed, so the key's default applies. Fail now if we cannot accept the default.
            require_default(row, &rule)?;
            // Clients that give up on Reject take None, and one that needs the digest can still leave.
            if row.default == Some("None") && list(offered).is_ok_and(|values| values.contains(&"CRC32C")) {
                let detail = format_args!("{} lacks None, and this target refuses CRC32C", row.key);
                self.deviations.note(Deviation::DigestWithoutNone, detail);
                answer = "None".into();
            }
        }
        self.results.insert(row.key, outcome);
        Ok(answer)
    }

    fn conclude(
        &mut self,
        row: &'static KeyRow,
        offered: String,
        answered: &str,
    ) -> Result<(), NegotiationError> {
        let rule = Rule::of(row.key, &self.offer);
        let outcome = match rule.as_ref().and_then(|rule| rule.conclude(row, answered)) {
            Some(outcome) => outcome,
            None => {
                let error = NegotiationError::BadAnswer {
                    peer: self.role.peer(),
                    key: row.key,
                    offered,
                    answered: answered.chars().take(SHOWN_CHARS).collect(),
                };
                // Each side can keep to its own limit, but both must use the same digests and recovery.
                let is_limit =
                    |rule: &Rule| !matches!(rule, Rule::List(_)) && row.key != Key::ErrorRecoveryLevel;
                let Some(rule) = rule.filter(is_limit) else { return Err(error) };
                self.deviations.note(Deviation::BadAnswer, error);
                rule.respond(row, answered).outcome
            }
        };
        self.results.insert(row.key, outcome);
        Ok(())
    }

    fn take_declaration(&mut self, row: &'static KeyRow, form: Form, value: &str) {
        let expected = match form {
            Form::Number { low, high } => {
                let fits = number(value).is_ok_and(|n| (u64::from(low)..=u64::from(high)).contains(&n));
                (!fits).then(|| format!("a number from {low} to {high}"))
            }
            Form::Text { len_max } => {
                (value.len() > len_max).then(|| format!("text of at most {len_max} bytes"))
            }
            // Do not validate these values here. The code that uses them does, so that it can report a
            // specific login status, for example for an invalid SessionType.
            Form::OneOf(_) | Form::Name | Form::Address => None,
        };
        if let Some(expected) = expected {
            let (peer, value) = (self.role.peer(), value.chars().take(SHOWN_CHARS).collect());
            return self.deviations.note(
                Deviation::BadPair,
                NegotiationError::BadValue { peer, key: row.key, value, expected },
            );
        }
        self.declared.insert(row.key, value.into());
    }

    /// Our negotiation rule for a key. With error recovery and DataSequenceInOrder=Yes, MaxOutstandingR2T is
    /// limited to 1, because only the last sequence can be retried (RFC 7143 §13.19).
    fn rule(&self, key: Key) -> Option<Rule> {
        let rule = Rule::of(key, &self.offer)?;
        let recovers = match self.results.get(&Key::ErrorRecoveryLevel) {
            Some(Outcome::Number(level)) => *level > 0,
            Some(_) => false,
            None => self.role == Role::Initiator && self.offer.error_recovery_level > 0,
        };
        match (key, rule) {
            (Key::MaxOutstandingR2T, Rule::Minimum(_)) if recovers && self.offer.data_sequence_in_order => {
                Some(Rule::Minimum(1))
            }
            (_, rule) => Some(rule),
        }
    }

    /// MaxBurstLength as far as it is known at this point of the negotiation.
    fn max_burst_length(&self) -> u32 {
        match self.results.get(&Key::MaxBurstLength) {
            Some(Outcome::Number(value)) => *value,
            _ if self.outstanding.contains_key(&Key::MaxBurstLength) => self.offer.max_burst_length,
            _ => SessionParameters::default().max_burst_length,
        }
    }

    fn answer_is_optional(&self, key: Key) -> bool {
        Rule::of(key, &self.offer).is_some_and(|rule| rule.answer_is_optional())
    }

    /// Whether a key applies to this connection (RFC 7143 §13: LO, Irrelevant when SessionType=Discovery).
    fn is_relevant(&self, row: &KeyRow) -> bool {
        let leading_only = row.initiator == Some(Use::LeadingOnly);
        !(self.discovery && row.irrelevant_in_discovery || !self.leading && leading_only)
    }
}

/// Whether a key belongs to the authentication exchange.
fn is_authentication(key: Key) -> bool {
    key == Key::AuthMethod || matches!(key.row().kind, Kind::Authentication { .. })
}

/// Rejects an overlong authentication value. The limit allows for hexadecimal, the longest encoding: `0x` and
/// two digits per byte.
fn check_len(peer: Role, row: &'static KeyRow, value: &str) -> Result<(), NegotiationError> {
    let Kind::Authentication { len_max, .. } = row.kind else { return Ok(()) };
    if value.len() <= 2 * len_max + 2 {
        return Ok(());
    }
    let shown = value.chars().take(SHOWN_CHARS).collect();
    let expected = format!("{len_max} bytes at most");
    Err(NegotiationError::BadValue { peer, key: row.key, value: shown, expected })
}

/// Fails if the key's default is unacceptable to this side.
fn require_default(row: &KeyRow, rule: &Rule) -> Result<(), NegotiationError> {
    // Always accept the defaults of the keys listed here, because our values for them are only preferences.
    let soft = matches!(
        row.key,
        Key::DefaultTime2Wait | Key::DefaultTime2Retain | Key::TaskReporting | Key::IscsiProtocolLevel
    );
    match row.default {
        Some(default) if !soft && !rule.accepts(default) => Err(NegotiationError::NoCommonValue {
            key: row.key,
            ours: rule.offered(),
            result: default.into(),
        }),
        _ => Ok(()),
    }
}

fn store_boolean(key: Key, value: bool, session: &mut SessionParameters) {
    match key {
        Key::InitialR2T => session.initial_r2t = value,
        Key::ImmediateData => session.immediate_data = value,
        Key::DataPDUInOrder => session.data_pdu_in_order = value,
        Key::DataSequenceInOrder => session.data_sequence_in_order = value,
        _ => {}
    }
}

fn store_number(key: Key, value: u32, session: &mut SessionParameters) {
    // The ranges in the key table fit these types, so the conversions never saturate.
    let short = u16::try_from(value).unwrap_or(u16::MAX);
    let byte = u8::try_from(value).unwrap_or(u8::MAX);
    match key {
        Key::MaxConnections => session.max_connections = short,
        Key::MaxBurstLength => session.max_burst_length = value,
        Key::FirstBurstLength => session.first_burst_length = value,
        Key::DefaultTime2Wait => session.default_time2wait = short,
        Key::DefaultTime2Retain => session.default_time2retain = short,
        Key::MaxOutstandingR2T => session.max_outstanding_r2t = short,
        Key::ErrorRecoveryLevel => session.error_recovery_level = byte,
        Key::IscsiProtocolLevel => session.protocol_level = byte,
        _ => {}
    }
}

fn store_choice(
    key: Key,
    value: &str,
    session: &mut SessionParameters,
    connection: &mut ConnectionParameters,
) {
    match key {
        Key::HeaderDigest => connection.digests.header = value == "CRC32C",
        Key::DataDigest => connection.digests.data = value == "CRC32C",
        Key::TaskReporting => {
            let chosen = TaskReporting::ALL.into_iter().find(|way| way.as_str() == value);
            session.task_reporting = chosen.unwrap_or_default();
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests;
