//! Replay of unflushed writes after the target has lost its cache.
//!
//! One owner writes increasing values to two blocks. Each command is sent, executed and acknowledged in
//! separate steps. The target can crash, lose writes with a deferred error, or have its content reverted; the
//! connection can break; and a successor can take over at any time, which is also what follows the owner's
//! death.

use stateright::{Model, Property};

const BLOCKS: usize = 2;
/// The value that a revert or a successor leaves in every block.
const FOREIGN: u8 = u8::MAX;

/// Stable storage never falls behind a completed flush or FUA write.
pub const DURABLE: &str = "flushed writes survive";
/// A read returns nothing older than the last acknowledged write.
pub const FRESH: &str = "reads are not stale";
/// The owner never overwrites data that a snapshot revert restored or a successor wrote.
pub const CONTAINED: &str = "foreign content is not overwritten";
const REPLAYED: &str = "a lost write is restored";
const INTERRUPTED: &str = "the target crashes during a replay";
const ORPHANED: &str = "a successor takes over during a replay";

/// A variant of the protocol. [`Replay::base`] has every safeguard.
#[derive(Clone, Debug)]
pub struct Replay {
    /// Number of writes.
    pub writes: u8,
    /// Number of crashes, deferred errors and disconnections together.
    pub faults: u8,
    /// Replay writes after every new login, even if the target does not report a restart.
    pub distrusts_sessions: bool,
    /// A FUA write removes the block's entry from the replay buffer.
    pub fua_removes: bool,
    /// A flush removes a write from the replay buffer only if the write was acknowledged before the flush was
    /// sent.
    pub retires_earlier_only: bool,
    /// Commands that were in flight when the target reported a cache loss are resent.
    pub resends: bool,
    /// Reads wait for the replay.
    pub holds_reads: bool,
    /// When the owner revalidates its claim, it checks the LUN's content identifier to detect a snapshot
    /// revert.
    pub checks_content: bool,
    /// A new claim starts with an empty buffer.
    pub discards: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Request {
    Write {
        block: usize,
        value: u8,
        fua: bool,
    },
    /// `floor` is the block's last acknowledged value when the read was submitted.
    Read {
        block: usize,
        floor: u8,
    },
    /// `promises` holds the values that the flush must make durable: each block's last acknowledged value
    /// when the flush was submitted.
    Flush {
        promises: [u8; BLOCKS],
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Stage {
    Queued,
    Sent,
    /// The target has executed the command. For a read, the field is the data.
    Executed(u8),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Command {
    request: Request,
    stage: Stage,
    /// Whether the command was in flight when the target reported a cache loss.
    suspect: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Entry {
    value: u8,
    /// Whether the write still has to be replayed after the last suspected cache loss.
    stale: bool,
    /// Whether the flush in flight was sent after this write was acknowledged.
    covered: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Claim {
    #[default]
    Owned,
    Disconnected,
    Lost,
}

/// Indices into [`State::commands`].
const WRITER: usize = 0;
const READER: usize = 1;
const REPLAYER: usize = 2;

/// The global state: the target, the LUN's owner, and the guarantees that the owner has given to its
/// application.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct State {
    cache: [u8; BLOCKS],
    disk: [u8; BLOCKS],
    /// A unit attention for a restart is pending.
    restarted: bool,
    reverted: bool,
    preempted: bool,
    claim: Claim,
    buffer: [Option<Entry>; BLOCKS],
    replaying: bool,
    commands: [Option<Command>; 3],
    written: u8,
    faults: u8,
    acknowledged: [u8; BLOCKS],
    flushed: [u8; BLOCKS],
    stale_read: bool,
    /// The reachability property that this step satisfies, if any.
    seen: Option<&'static str>,
}

/// A state transition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// The user writes a block, with or without FUA.
    Write(usize, bool),
    /// The user reads a block.
    Read(usize),
    /// The user flushes.
    Flush,
    /// The owner queues the next command of its replay.
    Replay,
    /// The command in this slot takes its next step.
    Advance(usize),
    /// The target writes a cached block to disk.
    WriteBack(usize),
    /// The target's host crashes.
    Crash,
    /// The target drops its cache and reports a deferred error.
    DeferredError,
    /// The session ends, which discards a pending unit attention.
    Disconnect,
    /// The owner logs in and revalidates its claim.
    Revalidate,
    /// The LUN is reverted to a snapshot.
    Revert,
    /// Another node takes over the LUN, writes every block, and gives up (parks) its claim.
    TakeOver,
    /// The former owner makes a new claim.
    Reclaim,
}

impl State {
    fn submit(&mut self, slot: usize, request: Request) -> Option<()> {
        let command = Command { request, stage: Stage::Queued, suspect: false };
        (self.claim != Claim::Lost && self.commands[slot].replace(command).is_none()).then_some(())
    }

    fn in_flight(&mut self) -> impl Iterator<Item = &mut Command> {
        self.commands.iter_mut().flatten().filter(|command| command.stage != Stage::Queued)
    }

    fn disconnect(&mut self) -> Option<()> {
        self.in_flight().for_each(|command| (command.stage, command.suspect) = (Stage::Queued, false));
        self.commands[REPLAYER] = None;
        (std::mem::replace(&mut self.claim, Claim::Disconnected) != Claim::Lost).then_some(())
    }

    fn suspect_loss(&mut self) {
        self.buffer.iter_mut().flatten().for_each(|entry| entry.stale = true);
        self.replaying = self.buffer.iter().any(Option::is_some);
    }

    fn replace_content(&mut self) -> Option<()> {
        (self.cache, self.disk) = ([FOREIGN; BLOCKS], [FOREIGN; BLOCKS]);
        self.disconnect()
    }
}

impl Replay {
    /// The protocol as it is implemented.
    #[must_use]
    pub const fn base(writes: u8, faults: u8) -> Self {
        Self {
            writes,
            faults,
            distrusts_sessions: true,
            fua_removes: true,
            retires_earlier_only: true,
            resends: true,
            holds_reads: true,
            checks_content: true,
            discards: true,
        }
    }

    fn advance(&self, state: &mut State, slot: usize) -> Option<()> {
        let mut command = state.commands[slot].filter(|_| state.claim == Claim::Owned)?;
        command.stage = match (command.stage, command.request) {
            (Stage::Queued, request) => {
                let exempt = matches!(request, Request::Read { .. }) && !self.holds_reads;
                if state.replaying && slot != REPLAYER && !exempt {
                    return None;
                }
                if matches!(request, Request::Flush { .. }) {
                    state.buffer.iter_mut().flatten().for_each(|entry| entry.covered = true);
                }
                Stage::Sent
            }
            (Stage::Sent, Request::Write { block, value, fua }) => {
                if slot == REPLAYER && state.cache[block] < value {
                    state.seen = Some(REPLAYED);
                }
                state.cache[block] = value;
                if fua {
                    state.disk[block] = value;
                }
                Stage::Executed(0)
            }
            (Stage::Sent, Request::Read { block, .. }) => Stage::Executed(state.cache[block]),
            (Stage::Sent, Request::Flush { .. }) => {
                state.disk = state.cache;
                Stage::Executed(0)
            }
            (Stage::Executed(_), _) if command.suspect => {
                command.suspect = false;
                Stage::Queued
            }
            (Stage::Executed(data), request) => {
                state.commands[slot] = None;
                self.complete(state, request, data);
                return Some(());
            }
        };
        state.commands[slot] = Some(command);
        Some(())
    }

    fn complete(&self, state: &mut State, request: Request, data: u8) {
        match request {
            Request::Write { block, value, fua } => {
                state.acknowledged[block] = state.acknowledged[block].max(value);
                if !fua {
                    state.buffer[block] = Some(Entry { value, stale: false, covered: false });
                    return;
                }
                state.flushed[block] = value;
                if self.fua_removes {
                    state.buffer[block] = None;
                }
            }
            Request::Read { floor, .. } => state.stale_read |= data < floor,
            Request::Flush { promises } => {
                for (block, promise) in promises.into_iter().enumerate() {
                    state.flushed[block] = state.flushed[block].max(promise);
                    state.buffer[block]
                        .take_if(|entry| !entry.stale && (entry.covered || !self.retires_earlier_only));
                }
                state.replaying &= state.buffer.iter().any(Option::is_some);
            }
        }
    }

    fn apply(&self, state: &mut State, action: Action) -> Option<()> {
        if matches!(action, Action::Crash | Action::DeferredError | Action::Disconnect) {
            state.faults = (state.faults < self.faults).then_some(state.faults + 1)?;
        }
        let is_foreign = state.reverted || state.preempted;
        match action {
            Action::Write(block, fua) if state.written < self.writes && !is_foreign => {
                state.written += 1;
                state.submit(WRITER, Request::Write { block, value: state.written, fua })?;
            }
            Action::Read(block) => {
                state.submit(READER, Request::Read { block, floor: state.acknowledged[block] })?;
            }
            Action::Flush => state.submit(READER, Request::Flush { promises: state.acknowledged })?,
            Action::Replay if state.replaying && state.in_flight().next().is_none() => {
                let stale = |block: usize| Some((block, state.buffer[block].filter(|entry| entry.stale)?));
                let request = match (0..BLOCKS).find_map(stale) {
                    Some((block, entry)) => Request::Write { block, value: entry.value, fua: false },
                    None => Request::Flush { promises: [0; BLOCKS] },
                };
                state.submit(REPLAYER, request)?;
            }
            Action::Advance(slot) => self.advance(state, slot)?,
            Action::WriteBack(block) => state.disk[block] = state.cache[block],
            Action::Crash => {
                state.seen = state.commands[REPLAYER].map(|_| INTERRUPTED);
                (state.cache, state.restarted) = (state.disk, true);
                state.disconnect()?;
            }
            Action::DeferredError if state.claim == Claim::Owned => {
                state.cache = state.disk;
                state.in_flight().for_each(|command| command.suspect = self.resends);
                state.suspect_loss();
            }
            Action::Disconnect => {
                state.restarted = false;
                state.disconnect()?;
            }
            Action::Revalidate if state.claim == Claim::Disconnected => {
                if std::mem::take(&mut state.restarted) || self.distrusts_sessions {
                    state.suspect_loss();
                }
                state.claim = Claim::Owned;
                if state.preempted || state.reverted && self.checks_content {
                    (state.claim, state.commands) = (Claim::Lost, [None; 3]);
                }
            }
            Action::Revert if !is_foreign => {
                state.reverted = true;
                state.replace_content()?;
            }
            Action::TakeOver if !is_foreign => {
                state.seen = state.commands[REPLAYER].map(|_| ORPHANED);
                state.preempted = true;
                state.replace_content()?;
            }
            Action::Reclaim if state.claim == Claim::Lost => {
                state.claim = Claim::Owned;
                if self.discards {
                    (state.buffer, state.replaying) = ([None; BLOCKS], false);
                }
            }
            _ => return None,
        }
        Some(())
    }
}

impl Model for Replay {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State::default()]
    }

    fn actions(&self, _: &State, actions: &mut Vec<Action>) {
        use Action::*;
        for block in 0..BLOCKS {
            actions.extend([Write(block, false), Write(block, true), Read(block), WriteBack(block)]);
        }
        actions.extend([WRITER, READER, REPLAYER].map(Advance));
        actions.extend([
            Flush,
            Replay,
            Crash,
            DeferredError,
            Disconnect,
            Revalidate,
            Revert,
            TakeOver,
            Reclaim,
        ]);
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let mut next = State { seen: None, ..state.clone() };
        self.apply(&mut next, action).map(|()| next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(DURABLE, |_, state: &State| {
                state.disk.iter().zip(state.flushed).all(|(&disk, flushed)| disk >= flushed)
            }),
            Property::always(FRESH, |_, state: &State| !state.stale_read),
            Property::always(CONTAINED, |_, state: &State| {
                !(state.reverted || state.preempted) || state.cache == [FOREIGN; BLOCKS]
            }),
            Property::sometimes(REPLAYED, |_, state: &State| state.seen == Some(REPLAYED)),
            Property::sometimes(INTERRUPTED, |_, state: &State| state.seen == Some(INTERRUPTED)),
            Property::sometimes(ORPHANED, |_, state: &State| state.seen == Some(ORPHANED)),
        ]
    }
}
