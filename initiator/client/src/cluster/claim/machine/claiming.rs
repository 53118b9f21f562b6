//! Acquires a claim: inspect, register, reserve, reset, remove other keys, record the epoch, confirm.

use lunkeep_common::claim_format::ClaimRecord;
use lunkeep_common::scsi::persistent::{Key, ReservationType};

use super::command::{Answer, Command};
use super::event::{Event, Failure};
use super::handover::Standing;
use super::layout::{Basis, DiskLayout, RecordSite};
use super::state::{Attempt, Machine, Mode, Phase, Step};
use super::view::{Holder, View};
use crate::cluster::keys::{ClaimKey, KeyFlags, KeyKind, same_claim};
use crate::limits::{CLAIM_ROUNDS_MAX, CLAIM_SESSIONS_MAX, CLAIM_TIDIED_MAX};

impl Machine {
    pub(super) fn claiming(&mut self, step: Step, answer: Answer) {
        match (step, answer) {
            (Step::Look, Answer::InformationLost) if self.attempt.proof == Some(Key(0)) => {
                self.replace_lost()
            }
            (_, Answer::InformationLost) => self.fail(Failure::InformationLost),
            (Step::ReadEpoch | Step::ReadRecord, Answer::Occupied { .. }) if self.may_become_whole_disk() => {
                self.site = RecordSite::Outside { check_last_mib: true };
                self.send(step, Command::ReadRecord);
            }
            (_, Answer::Occupied { by }) => self.withdraw(Failure::Occupied { by }),

            (Step::Ready, Answer::Good | Answer::Conflict) if self.attempt.failure.is_some() => {
                self.send(Step::WithdrawLook, Command::ReadFullStatus);
            }
            (Step::Ready, Answer::Good | Answer::Conflict) if !self.fit => {
                self.send(Step::Capabilities, Command::ReportCapabilities);
            }
            (Step::Ready, Answer::Good | Answer::Conflict) => self.look(),
            (Step::Capabilities, Answer::Capabilities(can)) => {
                let kind = self.config.mode.kind();
                if !can.persist_capable {
                    self.unfit("its reservations do not survive a loss of power (PTPL_C is zero)");
                } else if !can.types.contains(&kind) {
                    self.unfit(&format!("it has no reservations of type {}", kind as u8));
                } else {
                    self.look();
                }
            }
            // An error such as BUSY or TASK ABORTED does not show that the command is unsupported.
            (Step::Capabilities | Step::Probe, Answer::Failed(reason)) => {
                self.withdraw(Failure::Command { reason });
            }
            (Step::Capabilities, _) => self.unfit("it does not report what its reservations can do"),
            (Step::Look, Answer::Status(status)) => self.decide(&self.view(&status)),
            (Step::ReadEpoch, Answer::Block(block)) => match ClaimRecord::decode(&block) {
                Ok(record) => {
                    self.adopt_site();
                    self.register(record.map_or(0, |record| record.epoch));
                }
                Err(error) => self.withdraw(error.into()),
            },
            // The holder's reservation blocks reads. Register now, and read the claim record after the
            // takeover.
            (Step::ReadEpoch, Answer::Conflict) if self.attempt.taken.is_some_and(|key| key != Key(0)) => {
                self.register(0);
            }
            // Start over, because another node has reserved the LUN since we read its reservation.
            (Step::ReadEpoch, Answer::Conflict) => self.another_round(),

            (Step::Register, Answer::Good) if !self.fit => self.probe(),
            (Step::Register, Answer::Good) => self.registered(),
            (Step::Probe, Answer::Conflict) => {
                self.fit = true;
                self.registered();
            }
            (Step::Probe, Answer::Good) => {
                self.unfit("it answers GOOD to PREEMPT AND ABORT with a key that nobody has");
            }
            (Step::Probe, _) => self.unfit("it has no PREEMPT AND ABORT"),
            (Step::Inherit, Answer::Status(status)) => self.inherit(&self.view(&status)),
            (Step::StillLeft, Answer::Status(status)) if self.all_left(&self.view(&status)) => {
                self.preempt(Step::Win, Key(0));
            }
            (Step::StillLeft, Answer::Status(_)) => self.another_round(),

            (Step::Win, Answer::Good) => self.won(),
            // Another node created the all-registrants reservation first. Our registration makes us a holder
            // too, so continue as a joining node.
            (Step::Win, Answer::Conflict) if matches!(self.config.mode, Mode::Shared { .. }) => {
                (self.attempt.taken, self.attempt.inherited) = (None, Some(Key(0)));
                self.another_round();
            }
            (Step::Win, Answer::Conflict) => self.send(Step::Refused, Command::ReadFullStatus),
            (Step::Refused, Answer::Status(status)) => match self.view(&status) {
                // Retry, because the conflicting reservation is our own: a delayed command created it through
                // another target port.
                view if view.is_held_elsewhere() => self.another_round(),
                view => self.withdraw(Failure::LostRace { now: view.holder_key() }),
            },
            (Step::Reset, Answer::Good) => self.send(Step::Survey, Command::ReadFullStatus),
            (Step::Reset, Answer::NotSupported) => self.unfit("it has no LOGICAL UNIT RESET"),

            (Step::Survey, Answer::Status(status)) => self.survey(&self.view(&status)),
            // Continue after a conflict, which means that either the victim's key or ours is gone.
            // `Step::Confirm` checks our key later.
            (Step::Purge, Answer::Good | Answer::Conflict) => self.purge(),
            (Step::PurgeOwn, Answer::Good) => self.withdraw(Failure::LostRace { now: None }),
            (Step::ReadRecord, Answer::Block(block)) => self.choose_epoch(block),
            // Read the registrations again, because nodes with a different disk layout may have joined while
            // we were changing our reservation key.
            (Step::ChangeEpoch, Answer::Good) if self.is_shared() => {
                self.send(Step::Inherit, Command::ReadFullStatus)
            }
            (Step::ChangeEpoch, Answer::Good) => self.write_record(self.epoch),
            (Step::WriteRecord, Answer::Good) => self.send(Step::Confirm, Command::ReadFullStatus),
            // A shared claim continues even if the claim record cannot be written. Another node may have
            // written it first, or the LUN may be write-protected.
            (Step::WriteRecord, Answer::Miscompare | Answer::Failed(_) | Answer::NotSupported)
                if self.is_shared() =>
            {
                self.send(Step::Confirm, Command::ReadFullStatus);
            }
            (Step::WriteRecord, Answer::Miscompare) => self.another_record(),
            (Step::Confirm, Answer::Status(status)) => self.confirm(&self.view(&status)),

            (Step::WithdrawLook, Answer::Status(status)) => self.unregister_or_park(&self.view(&status)),
            (Step::Withdraw | Step::WithdrawLook, _) => self.failed(),

            (_, Answer::Conflict) => self.withdraw(Failure::LostRace { now: None }),
            (_, Answer::Failed(reason)) => self.withdraw(Failure::Command { reason }),
            (_, Answer::NotSupported) => {
                let reason = "the target rejected a claim command as unsupported".into();
                self.withdraw(Failure::Command { reason });
            }
            (_, answer) => {
                let reason = format!("a claim command ended with {answer}");
                self.withdraw(Failure::Command { reason });
            }
        }
    }

    /// Continues on a new session. The outcome of the last command is unknown.
    pub(super) fn try_again(&mut self) {
        self.attempt.sessions += 1;
        let times = self.attempt.sessions;
        if times > CLAIM_SESSIONS_MAX {
            self.fail(Failure::Sessions { times });
        } else {
            self.resume_on_session();
        }
    }

    /// Sends REPLACE LOST RESERVATION after the target has lost its reservations. This fences all former
    /// users.
    fn replace_lost(&mut self) {
        let (kind, epoch) = match self.config.mode {
            Mode::Shared { incarnation } => (KeyKind::Shared, incarnation),
            // Start with the lowest epoch. `choose_epoch` corrects it after reading the claim record.
            Mode::Exclusive { .. } => (KeyKind::Exclusive, self.attempt.least_epoch.max(1)),
        };
        self.set_site(self.wanted_layout().first_site());
        let key = self.key_of(kind, epoch);
        (self.key, self.epoch) = (Some(key), epoch);
        (self.attempt.taken, self.attempt.inherited, self.attempt.was_unreserved) = (None, None, false);
        self.attempt.displaces = true;
        self.send(Step::Register, Command::ReplaceLost { key, kind: self.config.mode.kind() });
    }

    fn wanted_layout(&self) -> DiskLayout {
        self.layout.unwrap_or(DiskLayout::LastMib)
    }

    fn set_site(&mut self, site: RecordSite) {
        self.site = site;
        self.flags.whole_disk = !site.is_last_mib_for_sure();
    }

    /// Updates the disk layout flag for our reservation key. `whole_disk` is set unless the claim record is
    /// stored in the LUN's last MiB.
    fn adopt_site(&mut self) {
        self.flags.whole_disk = matches!(self.site, RecordSite::Outside { .. });
    }

    fn may_become_whole_disk(&self) -> bool {
        matches!(self.site, RecordSite::LastMib(Basis::OwnKeys | Basis::OtherKeys | Basis::None))
    }

    fn look(&mut self) {
        self.send(Step::Look, Command::ReadFullStatus);
    }

    fn another_round(&mut self) {
        self.attempt.rounds += 1;
        if self.attempt.rounds > CLAIM_ROUNDS_MAX {
            self.withdraw(Failure::LostRace { now: None });
        } else {
            self.look();
        }
    }

    /// Decides from the current holder whether and how to claim the LUN.
    fn decide(&mut self, view: &View) {
        let joined = self.attempt.inherited.is_some() && matches!(self.config.mode, Mode::Shared { .. });
        if self.holds(view) {
            // We already hold the reservation, for example because a command succeeded but its response was
            // lost.
            return if joined { self.clean_shared_keys(view) } else { self.won() };
        }
        self.attempt.was_unreserved = view.holder == Holder::None;
        if view.namesake().is_some_and(|namesake| self.attempt.proof != Some(namesake.key)) {
            return self.withdraw(busy(view));
        }
        if self.attempt.succeeds.is_some_and(|expected| expected.standing(view, self.key) != Standing::Handed)
        {
            return self.withdraw(Failure::PassedOver { now: view.holder_key() });
        }
        if self.attempt.defers && self.key.is_none() && self.has_contender(view) {
            return self.withdraw(Failure::LostRace { now: view.holder_key() });
        }
        match self.wanted_layout().site(view, self.config.cluster, self.key, self.is_shared()) {
            Ok(site) => self.set_site(site),
            Err(reason) => return self.withdraw(Failure::Command { reason: reason.into() }),
        }
        let kind = self.config.mode.kind();
        (self.attempt.taken, self.attempt.inherited) = (None, None);
        self.attempt.registered = self.key.is_some_and(|key| view.has(key));
        let stranger = self.blocking_foreign_key(view);
        match view.holder {
            Holder::One { key, .. } => self.challenge(view, key),
            // The takeover must fail if any node has used the LUN after the departed owner
            // (`EvictionProof::directly`). An all-registrants reservation shows that some node has.
            Holder::AllRegistrants { .. } if self.attempt.directly => {
                self.withdraw(Failure::LostRace { now: view.keys.first().copied() });
            }
            // The LUN has an all-registrants reservation, but this claim needs a different type.
            Holder::AllRegistrants { kind: held } if held != kind => self.challenge_all(view, held),
            _ if stranger.is_some() => self.withdraw(Failure::Busy { holder: stranger }),
            Holder::None => self.send(Step::ReadEpoch, Command::ReadRecord),
            Holder::AllRegistrants { .. } => {
                // Join the existing reservation by registering, since every registrant is a holder.
                self.attempt.inherited = Some(Key(0));
                self.register(0);
            }
        }
    }

    /// Whether another node of this cluster has registered a key to claim the LUN exclusively, but has not
    /// won the reservation yet.
    fn has_contender(&self, view: &View) -> bool {
        let held = view.holder_key().and_then(|key| self.known(view, key)).map(|claim| claim.epoch);
        let keys = view.keys.iter().filter_map(|&key| self.config.known(key));
        keys.filter(|claim| claim.kind == KeyKind::Exclusive && claim.node != self.config.node)
            .any(|claim| Some(claim.epoch) > held)
    }

    /// The keys registered by other clusters and other software, which do not coordinate with this cluster.
    /// Unless the claim is forced, omits keys that are marked as no longer in use (parked).
    fn strangers(&self, view: &View) -> impl Iterator<Item = Key> {
        // A forced claim does not trust the parked marker, because another program's key may contain the same
        // bits by chance.
        let left =
            |key| !self.is_forced() && view.claim(key).is_some_and(|known| known.kind == KeyKind::Parked);
        view.keys.iter().copied().filter(move |&key| self.config.known(key).is_none() && !left(key))
    }

    /// Whether the attempt may fence registrants from outside this cluster.
    fn is_forced(&self) -> bool {
        self.attempt.proof.is_some_and(|victim| self.config.known(victim).is_none())
    }

    /// Returns a key of another cluster or other software that must make this claim attempt fail. Returns
    /// `None` if the attempt is forced, or if it preempts a reservation holder, whose reservation has already
    /// locked those registrants out.
    fn blocking_foreign_key(&self, view: &View) -> Option<Key> {
        self.strangers(view).next().filter(|_| !self.is_forced() && self.attempt.taken.is_none())
    }

    /// Whether the LUN has an all-registrants reservation, but all nodes that shared it have left (parked
    /// their keys). Ignores nodes that have registered only to attempt an exclusive claim.
    fn all_left(&self, view: &View) -> bool {
        let left = |key| self.config.known(key).is_some_and(|key| key.kind != KeyKind::Shared);
        matches!(view.holder, Holder::AllRegistrants { .. }) && view.keys.iter().copied().all(left)
    }

    fn is_parked(&self, key: Key) -> bool {
        self.config.known(key).is_some_and(|key| key.kind == KeyKind::Parked)
    }

    /// Continues a claim attempt on a LUN that is reserved by a single holder, whose key is `key`.
    fn challenge(&mut self, view: &View, key: Key) {
        let known = self.known(view, key);
        // The reservation is ours only if its initiator port matches as well as the node number in its key.
        // Another initiator with our node number may have the same key.
        // A handed key names the successor, but is registered for the port of the node that has left.
        let is_own_key = |known: ClaimKey| match known.kind {
            KeyKind::Handed => self.may_take(view, key),
            _ => known.node == self.config.node,
        };
        if view.is_ours() && known.is_some_and(is_own_key) {
            self.attempt.inherited = Some(key);
        } else if self.may_take(view, key) {
            self.attempt.taken = Some(key);
        } else {
            return self.withdraw(match self.attempt.proof {
                Some(_) => Failure::LostRace { now: Some(key) },
                None => Failure::Busy { holder: Some(key) },
            });
        }
        self.attempt.holder = Some(key);
        let is_parked = known.is_some_and(|known| known.kind == KeyKind::Parked);
        self.attempt.displaces |= !is_parked && self.attempt.succeeds.is_none();
        match known {
            Some(known) => self.register(if known.kind == KeyKind::Shared { 0 } else { known.epoch }),
            // The holder's key is not from this cluster, so it contains no usable epoch. Read the last epoch
            // from the on-disk claim record instead, which also detects if the holder has stored other data
            // in that block.
            None => self.send(Step::ReadEpoch, Command::ReadRecord),
        }
    }

    /// Continues an attempt on a LUN with an all-registrants reservation of type `held`.
    fn challenge_all(&mut self, view: &View, held: ReservationType) {
        if !self.all_left(view) && self.attempt.proof != Some(Key(0)) {
            return self.withdraw(Failure::Busy { holder: None });
        }
        self.attempt.taken = Some(Key(0));
        self.attempt.holder = None;
        self.attempt.displaces |= !self.all_left(view);
        if held.admits_reads() {
            self.send(Step::ReadEpoch, Command::ReadRecord);
        } else {
            // This reservation type blocks reads, so the claim record is read after the takeover.
            self.register(0);
        }
    }

    /// Decodes the reservation holder's key. Returns `None` for a key from outside this cluster, unless the
    /// LUN was left for any cluster to claim (`View::is_offered`).
    fn known(&self, view: &View, key: Key) -> Option<ClaimKey> {
        view.claim(key).filter(|known| known.cluster == self.config.cluster || view.is_offered())
    }

    fn may_take(&self, view: &View, key: Key) -> bool {
        let Attempt { proof, directly, .. } = self.attempt;
        if let Some(expected) = self.attempt.succeeds {
            return expected.standing(view, self.key) == Standing::Handed;
        }
        // Always allow preempting a reservation that this node made earlier through another target port.
        if view.is_held_elsewhere()
            && self.known(view, key).is_some_and(|known| known.node == self.config.node)
        {
            return true;
        }
        let Some(parked) = self.known(view, key).filter(|known| known.kind == KeyKind::Parked) else {
            return proof.is_some_and(|victim| same_claim(victim, key));
        };
        let last = proof.and_then(ClaimKey::of);
        !directly || last.is_some_and(|last| parked == ClaimKey { kind: KeyKind::Parked, ..last })
    }

    /// Registers this node's key. An exclusive claim's key gets an epoch after `last`, and a shared claim's
    /// key gets the node's incarnation.
    fn register(&mut self, last: u32) {
        let (kind, epoch) = match self.config.mode {
            Mode::Shared { incarnation } => (KeyKind::Shared, Some(incarnation)),
            Mode::Exclusive { .. } => (KeyKind::Exclusive, self.epoch_after(last)),
        };
        let Some(epoch) = epoch else { return self.withdraw(Failure::NoEpochLeft) };
        let key = self.key_of(kind, epoch);
        if kind == KeyKind::Shared && self.key.is_some_and(|own| same_claim(own, key)) {
            // This claim attempt registered its key before a retry. If the key is now missing, this node was
            // fenced in between and must not register again.
            return if self.attempt.registered && self.key == Some(key) {
                self.registered();
            } else {
                self.withdraw(Failure::LostRace { now: None });
            };
        }
        (self.key, self.epoch) = (Some(key), epoch);
        self.send(Step::Register, Command::RegisterAndIgnore { key });
    }

    /// The epoch of a claim that follows the epoch `last`. `None` if there is none left.
    fn epoch_after(&self, last: u32) -> Option<u32> {
        Some(last.checked_add(1)?.max(self.attempt.least_epoch))
    }

    fn probe(&mut self) {
        // Test support for PREEMPT AND ABORT by preempting a dummy key. Release 0.1.0 puts the epoch
        // `u32::MAX` in this key, which lets a Lunkeep target keep that release off LUNs with the whole-disk
        // layout. Use a different epoch if `layout` is set, because we then check the layout ourselves.
        let victim = self.key_of(KeyKind::Probe, u32::MAX - u32::from(self.layout.is_some()));
        self.preempt(Step::Probe, victim);
    }

    fn registered(&mut self) {
        match (self.attempt.inherited, self.attempt.taken, self.key) {
            (Some(_), _, _) => self.send(Step::Inherit, Command::ReadFullStatus),
            // Preempting key zero removes all other registrants, so first check that no node has joined since
            // the registrations were read.
            (None, Some(Key(0)), _) if self.attempt.proof != Some(Key(0)) => {
                self.send(Step::StillLeft, Command::ReadFullStatus);
            }
            (None, Some(victim), _) => self.preempt(Step::Win, victim),
            (None, None, Some(own)) => {
                self.send(Step::Win, Command::Reserve { own, kind: self.config.mode.kind() });
            }
            (None, None, None) => self.another_round(),
        }
    }

    /// Checks whether registering our new key has made us a holder of the existing reservation. A reservation
    /// that this node holds through a different nexus does not carry over.
    fn inherit(&mut self, view: &View) {
        let exclusive = matches!(self.config.mode, Mode::Exclusive { .. });
        if self.holds(view) {
            if exclusive { self.won() } else { self.clean_shared_keys(view) }
        } else if let Some(key) =
            view.holder_key().filter(|&key| self.may_take(view, key) || self.has_other_type(view))
        {
            self.attempt.taken = Some(key);
            if Some(key) != self.key {
                self.attempt.holder = Some(key);
                self.attempt.displaces |= !self.is_parked(key) && self.attempt.succeeds.is_none();
            }
            self.preempt(Step::Win, key);
        } else {
            self.withdraw(busy(view));
        }
    }

    /// Whether this nexus holds the reservation with our key. The caller has ruled out the wanted reservation
    /// type, so the type is left over from an earlier claim in another mode. Preempting our own key changes
    /// it (SPC-4 §5.13.11.2.3).
    fn has_other_type(&self, view: &View) -> bool {
        view.is_ours() && view.holder_key() == self.key
    }

    fn preempt(&mut self, step: Step, victim: Key) {
        let kind = self.config.mode.kind();
        match self.key {
            Some(own) => self.send(step, Command::PreemptAndAbort { own, victim, kind }),
            None => self.another_round(),
        }
    }

    /// Resets the LUN after winning the reservation. The reset aborts commands that began while the LUN was
    /// unreserved, and any commands that survived the preemption.
    fn won(&mut self) {
        self.send(Step::Reset, Command::LogicalUnitReset);
    }

    fn survey(&mut self, view: &View) {
        if !self.holds(view) {
            return self.withdraw(Failure::LostRace { now: view.holder_key() });
        }
        match self.config.mode {
            Mode::Exclusive { .. } => {
                let others = view.keys.iter().copied().filter(|&key| Some(key) != self.key);
                let own = self.left_elsewhere(view).filter(|&key| Some(key) == self.key);
                self.attempt.strangers = others.chain(own).collect();
                self.purge();
            }
            Mode::Shared { .. } => self.clean_shared_keys(view),
        }
    }

    /// After joining a shared LUN, removes foreign keys and the keys of nodes that have left. A leaving node
    /// only marks its key as unused (parked), because the reservation would be released if all nodes
    /// unregistered at once. Removing those keys is now safe, since our registration keeps the reservation.
    fn clean_shared_keys(&mut self, view: &View) {
        if let Some(stranger) = self.blocking_foreign_key(view) {
            return self.withdraw(Failure::Busy { holder: Some(stranger) });
        }
        let other_layout = |key: &Key| {
            let shares = self.config.known(*key).is_some_and(|known| known.kind == KeyKind::Shared);
            shares && KeyFlags::of(*key).whole_disk != self.flags.whole_disk
        };
        // Fail if a node shares the LUN with a different disk layout. Ignore a stale key for the last-MiB
        // layout that this node itself left at another target port; it is removed below. Otherwise two nodes
        // with stale keys could block each other forever.
        let is_leftover =
            |key: &Key| self.flags.whole_disk && self.left_elsewhere(view).any(|own| own == *key);
        if view.keys.iter().any(|key| other_layout(key) && !is_leftover(key)) {
            return self.layout_conflict(view);
        }
        // Remember that we have joined the all-registrants reservation (denoted by key zero), so that the
        // claim attempt resumes at this step after a reconnect.
        self.attempt.inherited = Some(Key(0));
        let parked = view.keys.iter().copied().filter(|&key| self.is_parked(key));
        let own = self.left_elsewhere(view).filter(|&key| !self.is_parked(key));
        self.attempt.strangers =
            self.strangers(view).chain(parked.take(CLAIM_TIDIED_MAX)).chain(own).collect();
        if self.attempt.strangers.is_empty() && self.layout.is_none() { self.own() } else { self.purge() }
    }

    /// Fails a shared claim because another key has a different disk layout.
    fn layout_conflict(&mut self, view: &View) {
        let shares = |key: &Key| self.config.known(*key).is_some_and(|known| known.kind == KeyKind::Shared);
        // A stale key of this node at another target port would decide the layout of every later attempt,
        // and no other node removes the key of a live node.
        let stale = self.left_elsewhere(view).find(shares);
        let same_layout =
            |key| Some(key) != self.key && KeyFlags::of(key).whole_disk == self.flags.whole_disk;
        if let Some(key) = stale {
            self.preempt(Step::PurgeOwn, key);
        } else if view.keys.iter().copied().filter(shares).any(same_layout) {
            // The other nodes' keys conflict with each other, so neither layout would succeed.
            let reason = "the registered keys disagree about the LUN's layout; if this persists and no node \
                uses the LUN, run `lunkeep-initiator claim URL --force -- true`";
            self.withdraw(Failure::Command { reason: reason.into() });
        } else {
            self.withdraw(Failure::LostRace { now: None });
        }
    }

    /// The keys that earlier runs or attempts of this node left registered at other target ports. Commands
    /// may still be running on those nexuses, because our login did not abort them.
    fn left_elsewhere(&self, view: &View) -> impl Iterator<Item = Key> {
        let is_own = |&key: &Key| self.config.known(key).is_some_and(|known| known.node == self.config.node);
        view.elsewhere().map(|(_, key)| key).filter(is_own)
    }

    fn purge(&mut self) {
        match (self.attempt.strangers.pop(), self.config.mode, self.key) {
            // Remove an unused (parked) key with plain PREEMPT. Its node may be rejoining, and PREEMPT AND
            // ABORT could leave that node's commands without a response.
            (Some(victim), Mode::Shared { .. }, Some(own)) if self.is_parked(victim) => {
                let kind = self.config.mode.kind();
                self.send(Step::Purge, Command::Preempt { own, victim, kind });
            }
            (Some(victim), ..) => self.preempt(Step::Purge, victim),
            (None, Mode::Shared { .. }, _) if self.layout.is_none() => {
                self.send(Step::Confirm, Command::ReadFullStatus);
            }
            (None, ..) => self.send(Step::ReadRecord, Command::ReadRecord),
        }
    }

    /// Chooses the claim's epoch based on the claim record in `block`. For an exclusive claim, our
    /// reservation now keeps other nodes from writing the record.
    fn choose_epoch(&mut self, block: Vec<u8>) {
        let last = match ClaimRecord::decode(&block) {
            Ok(record) => record,
            Err(error) => return self.withdraw(error.into()),
        };
        self.attempt.block = block;
        self.learn_predecessor(last);
        self.adopt_site();
        let Some(own) = self.key else { return self.another_round() };
        // Recognise a claim record that this attempt wrote itself. Comparing with our current key is not
        // enough: an earlier claim may have had the same key, if other software held the LUN in between. The
        // epoch must match too, because this attempt may have written a higher epoch before a retry.
        let is_ours =
            |last: &ClaimRecord| Some(last.key) == self.attempt.recorded && last.epoch == self.epoch;
        let behind = last.filter(|last| last.epoch >= self.epoch && !is_ours(last));
        let (kind, epoch) = match behind {
            _ if self.is_shared() => (KeyKind::Shared, Some(self.epoch)),
            Some(last) => (KeyKind::Exclusive, last.epoch.checked_add(1)),
            None => (KeyKind::Exclusive, Some(self.epoch)),
        };
        let Some(epoch) = epoch else { return self.withdraw(Failure::NoEpochLeft) };
        let new = self.key_of(kind, epoch);
        if new != own {
            (self.key, self.epoch) = (Some(new), epoch);
            self.send(Step::ChangeEpoch, Command::ChangeKey { own, new });
        } else if !self.is_shared() {
            self.write_record(epoch);
        } else if last.is_some_and(|last| KeyFlags::of(last.key).whole_disk == self.flags.whole_disk) {
            self.send(Step::Confirm, Command::ReadFullStatus);
        } else {
            // Keep the stored epoch, because a shared claim has none of its own. The claim record is written
            // only to store the disk layout.
            self.write_record(last.map_or(0, |last| last.epoch));
        }
    }

    fn write_record(&mut self, epoch: u32) {
        let Some(key) = self.key else { return self.another_round() };
        let new =
            ClaimRecord { key, epoch }.encode_with_lease(self.config.block_len, self.timeout_to_record());
        let expected = self.attempt.block.clone();
        self.attempt.recorded = Some(key);
        self.send(Step::WriteRecord, Command::WriteRecord { expected, new });
    }

    fn another_record(&mut self) {
        self.attempt.rounds += 1;
        if self.attempt.rounds > CLAIM_ROUNDS_MAX {
            self.withdraw(Failure::Command { reason: "the claim record changes under its owner".into() });
        } else {
            self.send(Step::ReadRecord, Command::ReadRecord);
        }
    }

    fn confirm(&mut self, view: &View) {
        if self.holds(view) {
            self.own();
        } else {
            self.withdraw(Failure::LostRace { now: view.holder_key() });
        }
    }

    fn own(&mut self) {
        self.phase = Phase::Owned;
        self.open();
        self.emit(Event::Owned { epoch: self.epoch });
    }

    fn unfit(&mut self, reason: &str) {
        self.withdraw(Failure::Unfit { reason: reason.into() });
    }

    /// Starts undoing a failed claim attempt. Our key is unregistered, or only marked as unused (parked) if
    /// the reservation must be kept.
    fn withdraw(&mut self, failure: Failure) {
        if self.key.is_none() {
            return self.fail(failure);
        }
        self.attempt.failure = Some(failure);
        self.send(Step::WithdrawLook, Command::ReadFullStatus);
    }

    fn unregister_or_park(&mut self, view: &View) {
        let Some(own) = self.key.filter(|&key| view.has(key)) else { return self.failed() };
        let exclusive = matches!(self.config.mode, Mode::Exclusive { .. });
        let new = match view.holder {
            Holder::None => Key(0),
            Holder::One { key, .. } if exclusive && (key != own || !view.is_ours()) => Key(0),
            // Unregister, which releases our reservation. The LUN was unreserved before this attempt, so no
            // former owner needs to stay fenced, and keeping the reservation would lock out the LUN's other
            // users.
            Holder::One { .. } if exclusive && self.attempt.was_unreserved => Key(0),
            Holder::One { .. } | Holder::AllRegistrants { .. } => {
                // Stay registered, but mark our key as parked (no longer in use). Preserve its disk layout
                // flag.
                self.flags.whole_disk = KeyFlags::of(own).whole_disk;
                self.key_of(KeyKind::Parked, self.epoch)
            }
        };
        self.send(Step::Withdraw, Command::ChangeKey { own, new });
    }

    fn failed(&mut self) {
        if let Some(failure) = self.attempt.failure.take() {
            self.fail(failure);
        }
    }

    fn fail(&mut self, failure: Failure) {
        self.phase = Phase::Idle;
        self.step = Step::Rest;
        self.key = None;
        self.emit(Event::Failed(failure));
    }
}

/// Builds the error for a LUN that is in use.
fn busy(view: &View) -> Failure {
    let busy = Failure::Busy { holder: view.holder_key() };
    view.namesake().cloned().map_or(busy, Failure::Namesake)
}
