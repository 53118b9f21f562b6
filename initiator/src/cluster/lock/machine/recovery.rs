//! The locks of the dead: found, put in order, and freed, by one node at a time.
//!
//! | step | why |
//! |---|---|
//! | the lock of recoverers | what a dead node left is put in order once, not twice at a time |
//! | read all locks, then the registered keys | an owner was registered when it took its lock, so one that is not there afterwards is gone for good |
//! | put in order what it left | before anybody else gets its locks |
//! | note that | who takes over from a recoverer that dies now must not do it again: others work with the first locks that were freed |
//! | free its locks, then take the note back | |

use std::collections::{BTreeSet, VecDeque};

use lunkeep_common::scsi::persistent::Key;

use super::area::Area;
use super::bucket::{Bucket, Entry, Standing};
use super::command::{Answer, Command, Event};
use super::editor::{Edit, Editor, Next};
use super::resource::{Resource, Span};

/// Where it stands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Scanning,
    Checking,
    InOrder,
    Noting,
    Freeing,
    Closing,
}

/// How it goes on.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Progress {
    /// With this.
    Send(Command),
    /// All locks of the dead are free.
    Done,
    /// Not at all, for now.
    Failed(String),
    /// This node is shut out.
    ShutOut,
}

/// A pass over all locks, under the lock of recoverers.
#[derive(Debug)]
pub(super) struct Recovery {
    own: Key,
    area: Area,
    stage: Stage,
    /// The blocks that have entries.
    found: Vec<(u64, Vec<u8>, Bucket)>,
    dead: VecDeque<Key>,
    editor: Editor,
    /// Blocks with locks of the first of the dead.
    blocks: Vec<u64>,
}

impl Recovery {
    /// Begins.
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
                self.begin()
            }
            (Stage::InOrder, Answer::Good) => self.edit(Stage::Noting, self.area.of(&Resource::recovery())),
            (Stage::Noting | Stage::Freeing | Stage::Closing, answer) => match self.editor.answer(&answer) {
                Ok(()) => self.go_on(events),
                Err(error) => Progress::Failed(error.to_string()),
            },
            (stage, answer) => Progress::Failed(format!("{stage:?} was answered with {answer:?}")),
        }
    }

    fn scan(&mut self, data: &[u8]) {
        let blocks = data.chunks(usize::try_from(self.area.block_len()).unwrap_or(usize::MAX));
        // A block that cannot be read keeps its locks; whoever wants one is told why.
        let found =
            (0..).zip(blocks).filter_map(|(at, raw)| Some((at, raw.to_vec(), Bucket::decode(raw).ok()?)));
        self.found = found.filter(|(_, _, bucket)| !bucket.entries.is_empty()).collect();
    }

    /// With the first of the dead.
    fn begin(&mut self) -> Progress {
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
        // Only of the locks of the dead is known that nobody adds any.
        let known = self.found.iter().find(|(at, _, _)| *at == block && stage == Stage::Freeing);
        self.editor = match known.cloned() {
            Some((_, raw, bucket)) => Editor::with(block, self.area.block_len(), raw, bucket),
            None => Editor::new(block, self.area.block_len()),
        };
        self.go_on(&mut VecDeque::new())
    }

    fn go_on(&mut self, events: &mut VecDeque<Event>) -> Progress {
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
                    // They come again.
                    new.entries.retain(|entry| !matches!(entry.standing, Standing::Waits { .. }));
                }
            } else {
                new.entries.retain(|entry| entry.owner != victim);
            }
            if new == *bucket { Edit::Nothing } else { Edit::Change(new) }
        });
        match (next, stage) {
            (Next::Send(command), _) => Progress::Send(command),
            (Next::Rest, Stage::Closing) => {
                self.dead.pop_front();
                events.push_back(Event::Recovered { owner: victim });
                self.begin()
            }
            (Next::Rest, _) => self.free(),
        }
    }
}
