//! Finds, recovers and frees the locks of dead nodes.
//!
//! 1. Take the recovery lock, so that only one node recovers at a time.
//! 2. Read all locks, then the registered keys. An owner was registered when it took its lock, so if its key
//!    is missing afterwards it is permanently gone.
//! 3. Run the recovery callback, before any other node can get the dead owner's locks.
//! 4. Write a marker. If this node now dies, its successor must not repeat step 3, because other nodes may
//!    already be using the first freed locks.
//! 5. Free the locks, then remove the marker.

use std::collections::{BTreeSet, VecDeque};

use lunkeep_common::scsi::persistent::Key;

use super::area::Area;
use super::bucket::{Bucket, Entry, Standing};
use super::command::{Answer, Command, Event};
use super::editor::{Edit, Editor, Next};
use super::resource::{Resource, Span};

/// The current step of a recovery pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Scanning,
    Checking,
    /// Running the recovery callback.
    InOrder,
    /// Writing the `Standing::Recovered` marker, which keeps other nodes from repeating the callback.
    Noting,
    Freeing,
    /// Removing the `Standing::Recovered` marker.
    Closing,
}

/// What the machine should do next.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Progress {
    /// Send this command.
    Send(Command),
    /// All locks of dead owners are free.
    Done,
    /// Recovery failed and should be retried later.
    Failed(String),
    /// This node is fenced.
    ShutOut,
}

/// One pass over the lock area, made while holding the recovery lock.
#[derive(Debug)]
pub(super) struct Recovery {
    own: Key,
    area: Area,
    stage: Stage,
    /// The blocks that have entries.
    found: Vec<(u64, Vec<u8>, Bucket)>,
    dead: VecDeque<Key>,
    editor: Editor,
    /// The blocks that still have entries of the owner being recovered, which is the first in `dead`.
    blocks: Vec<u64>,
}

impl Recovery {
    /// Starts recovering the locks of dead nodes. Also returns the first command, which reads the lock area.
    pub(super) fn new(own: Key, area: Area) -> (Self, Command) {
        let editor = Editor::new(area.of(&Resource::recovery()), area.block_len());
        let (found, dead, blocks) = (Vec::new(), VecDeque::new(), Vec::new());
        let recovery = Self { own, area, stage: Stage::Scanning, found, dead, editor, blocks };
        (recovery, Command::Read { block: 0, blocks: area.blocks() })
    }

    pub(super) fn answer(&mut self, answer: Answer, events: &mut VecDeque<Event>) -> Progress {
        match (self.stage, answer) {
            (_, Answer::ShutOut) => Progress::ShutOut,
            (_, Answer::Failed(reason)) => Progress::Failed(reason),
            (Stage::Scanning, Answer::Data(data)) => {
                self.scan(&data);
                self.stage = Stage::Checking;
                Progress::Send(Command::ReadKeys)
            }
            (Stage::Checking, Answer::Keys(keys)) => {
                if !keys.contains(&self.own) {
                    return Progress::ShutOut;
                }
                let owners =
                    self.found.iter().flat_map(|(_, _, bucket)| &bucket.entries).map(|entry| entry.owner);
                let dead: BTreeSet<Key> = owners.filter(|owner| !keys.contains(owner)).collect();
                self.dead = dead.into_iter().collect();
                self.next_victim()
            }
            (Stage::InOrder, Answer::Good) => self.edit(Stage::Noting, self.area.of(&Resource::recovery())),
            (Stage::Noting | Stage::Freeing | Stage::Closing, answer) => match self.editor.answer(&answer) {
                Ok(()) => self.advance(events),
                Err(error) => Progress::Failed(error.to_string()),
            },
            (_, answer) => Progress::Failed(format!("a command of the recovery ended with {answer}")),
        }
    }

    fn scan(&mut self, data: &[u8]) {
        let blocks = data.chunks(usize::try_from(self.area.block_len()).unwrap_or(usize::MAX));
        // Skip blocks that cannot be decoded. The error is reported when a lock in such a block is requested.
        let found =
            (0..).zip(blocks).filter_map(|(at, raw)| Some((at, raw.to_vec(), Bucket::decode(raw).ok()?)));
        self.found = found.filter(|(_, _, bucket)| !bucket.entries.is_empty()).collect();
    }

    /// Starts recovering the next dead owner.
    fn next_victim(&mut self) -> Progress {
        let Some(&victim) = self.dead.front() else { return Progress::Done };
        let of = |entry: &&Entry| entry.owner == victim;
        let entries = || self.found.iter().flat_map(|(_, _, bucket)| &bucket.entries).filter(of);
        let noted = entries().any(|entry| entry.standing == Standing::Recovered);
        let holds = |entry: &&Entry| entry.held().is_some() && !entry.resource.is_recovery();
        let locks: Vec<Entry> = entries().filter(holds).cloned().collect();
        let blocks =
            self.found.iter().filter(|(at, _, bucket)| *at > 0 && bucket.entries.iter().any(|e| of(&e)));
        self.blocks = blocks.map(|(at, _, _)| *at).collect();
        if locks.is_empty() || noted {
            return self.free();
        }
        self.stage = Stage::InOrder;
        Progress::Send(Command::Recover { victim, locks })
    }

    fn free(&mut self) -> Progress {
        match self.blocks.pop() {
            Some(block) => self.edit(Stage::Freeing, block),
            None => self.edit(Stage::Closing, self.area.of(&Resource::recovery())),
        }
    }

    fn edit(&mut self, stage: Stage, block: u64) -> Progress {
        self.stage = stage;
        // When freeing locks, reuse the block as read in the initial scan, because a dead node cannot have
        // added entries since. The other stages read the block again.
        let known = self.found.iter().find(|(at, _, _)| *at == block && stage == Stage::Freeing);
        self.editor = match known.cloned() {
            Some((_, raw, bucket)) => Editor::with(block, self.area.block_len(), raw, bucket),
            None => Editor::new(block, self.area.block_len()),
        };
        self.advance(&mut VecDeque::new())
    }

    fn advance(&mut self, events: &mut VecDeque<Event>) -> Progress {
        let Some(&victim) = self.dead.front() else { return Progress::Done };
        let (stage, block_len) = (self.stage, self.area.block_len());
        let next = self.editor.step(|bucket| {
            let mut new = bucket.clone();
            if stage == Stage::Noting {
                let (resource, span, owner) = (Resource::recovery(), Span::ALL, victim);
                let note = Entry { resource, span, owner, standing: Standing::Recovered };
                if !new.entries.contains(&note) {
                    new.add(note);
                }
                if !new.fits(block_len) {
                    // Make room for the marker by removing the waiters' entries. The waiters will add them
                    // again.
                    new.entries.retain(|entry| !matches!(entry.standing, Standing::Waits { .. }));
                }
            } else {
                new.entries.retain(|entry| entry.owner != victim);
            }
            if new == *bucket { Edit::Nothing } else { Edit::Change(new) }
        });
        match (next, stage) {
            (Next::Send(command), _) => Progress::Send(command),
            (Next::Idle, Stage::Closing) => {
                self.dead.pop_front();
                events.push_back(Event::Recovered { owner: victim });
                self.next_victim()
            }
            (Next::Idle, _) => self.free(),
        }
    }
}
