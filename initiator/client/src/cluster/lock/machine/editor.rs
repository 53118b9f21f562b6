//! Read-modify-write of one block with COMPARE AND WRITE.
//!
//! A COMPARE AND WRITE without a response may have executed, or may still execute. Block contents never
//! repeat, so that command can no longer succeed once the block's version has changed. While the version is
//! unchanged, the editor writes the block again, even if only to increment the version.

use super::bucket::{Bucket, BucketError};
use super::command::{Answer, Command};

#[derive(Debug)]
struct Cached {
    raw: Vec<u8>,
    bucket: Bucket,
}

/// Caches one block and generates the commands that update it.
#[derive(Debug)]
pub(super) struct Editor {
    block: u64,
    block_len: u32,
    cached: Option<Cached>,
    writing: Option<Cached>,
    reading: bool,
    /// If a COMPARE AND WRITE has an unknown outcome, the block version that it compared against.
    unresolved: Option<u64>,
    /// The cached contents were read or written since the last [`Editor::mark_stale`].
    fresh: bool,
}

/// The change that the caller wants to make to a lock block.
#[derive(Debug)]
pub(super) enum Edit {
    /// Write these entries, and increment the block's version.
    Change(Bucket),
    /// No change is needed.
    Nothing,
    /// A lock conflict prevents the change. If the cached block is stale, the editor rereads it.
    Blocked,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Next {
    /// Send this command.
    Send(Command),
    /// Nothing can or needs to be done now.
    Idle,
}

impl Editor {
    pub(super) const fn new(block: u64, block_len: u32) -> Self {
        Self { block, block_len, cached: None, writing: None, reading: false, unresolved: None, fresh: false }
    }

    /// Like [`Editor::new`], with contents that were just read.
    pub(super) fn with(block: u64, block_len: u32, raw: Vec<u8>, bucket: Bucket) -> Self {
        Self { cached: Some(Cached { raw, bucket }), ..Self::new(block, block_len) }
    }

    /// Whether a command is in flight.
    pub(super) const fn is_busy(&self) -> bool {
        self.reading || self.writing.is_some()
    }

    /// Whether the block is cached and no outstanding write can still change this node's entries in it.
    pub(super) const fn is_certain(&self) -> bool {
        self.writing.is_none() && self.unresolved.is_none() && self.cached.is_some()
    }

    /// The cached contents.
    pub(super) fn bucket(&self) -> Option<&Bucket> {
        self.cached.as_ref().map(|cached| &cached.bucket)
    }

    /// Whether a write with an unknown outcome may still execute.
    pub(super) const fn has_unresolved_write(&self) -> bool {
        self.unresolved.is_some()
    }

    /// Drops the cached contents, which forces a read.
    pub(super) fn forget(&mut self) {
        self.cached = None;
    }

    /// Notes that other nodes may have changed the block.
    pub(super) const fn mark_stale(&mut self) {
        self.fresh = false;
    }

    /// Applies `edit` to the cached block and returns the next command, if any.
    pub(super) fn step(&mut self, edit: impl FnOnce(&Bucket) -> Edit) -> Next {
        if self.is_busy() {
            return Next::Idle;
        }
        let Some(Cached { raw, bucket }) = &self.cached else { return self.read() };
        let mut new = match edit(bucket) {
            Edit::Change(new) => new,
            _ if self.unresolved == Some(bucket.version) => bucket.clone(),
            Edit::Blocked if !self.fresh => return self.read(),
            Edit::Nothing | Edit::Blocked => return Next::Idle,
        };
        new.version = bucket.version.wrapping_add(1);
        let (expected, Some(encoded)) = (raw.clone(), new.encode(self.block_len)) else { return Next::Idle };
        self.writing = Some(Cached { raw: encoded.clone(), bucket: new });
        Next::Send(Command::CompareAndWrite { block: self.block, expected, new: encoded })
    }

    fn read(&mut self) -> Next {
        self.reading = true;
        Next::Send(Command::Read { block: self.block, blocks: 1 })
    }

    /// Processes a command's result. Afterwards the block is either cached or due to be read.
    ///
    /// # Errors
    /// Fails if the block is corrupt or holds foreign data.
    pub(super) fn answer(&mut self, answer: &Answer) -> Result<(), BucketError> {
        self.reading = false;
        let written = self.writing.take();
        let before = self.cached.take();
        match (answer, written) {
            (Answer::Good, Some(written)) => {
                (self.cached, self.unresolved, self.fresh) = (Some(written), None, true);
            }
            (Answer::Data(raw), None) => {
                let bucket = Bucket::decode(raw)?;
                self.unresolved = self.unresolved.filter(|&version| version == bucket.version);
                (self.cached, self.fresh) = (Some(Cached { raw: raw.clone(), bucket }), true);
            }
            (Answer::Unknown, Some(_)) => self.unresolved = before.map(|before| before.bucket.version),
            (Answer::Failed(_), Some(_)) => self.cached = before,
            _ => {}
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::super::resource::{Mode, Resource, Span};
    use super::super::{Entry, Standing};
    use super::*;
    use lunkeep_common::scsi::persistent::Key;

    fn with(version: u64) -> Bucket {
        let standing = Standing::Holds { mode: Mode::Exclusive, asked: false, answers: 0 };
        let resource = Resource::new("a").unwrap();
        Bucket { version, entries: vec![Entry { resource, span: Span::ALL, owner: Key(1), standing }] }
    }

    fn wanted(bucket: &Bucket) -> Edit {
        if bucket.entries.is_empty() { Edit::Change(with(0)) } else { Edit::Nothing }
    }

    fn block(bucket: &Bucket) -> Answer {
        Answer::Data(bucket.encode(512).unwrap())
    }

    const READ: Next = Next::Send(Command::Read { block: 7, blocks: 1 });

    #[test]
    fn cached_block_is_updated_without_another_read() {
        let mut editor = Editor::new(7, 512);
        assert_eq!(editor.step(wanted), READ);
        editor.answer(&Answer::Data(vec![0; 512])).unwrap();
        let (expected, new) = (vec![0; 512], with(1).encode(512).unwrap());
        assert_eq!(editor.step(wanted), Next::Send(Command::CompareAndWrite { block: 7, expected, new }));
        editor.answer(&Answer::Good).unwrap();
        assert_eq!((editor.step(wanted), editor.bucket()), (Next::Idle, Some(&with(1))));
        let cleared = editor.step(|_| Edit::Change(Bucket::default()));
        assert!(matches!(cleared, Next::Send(Command::CompareAndWrite { .. })), "{cleared:?}");
    }

    #[test]
    fn block_version_is_bumped_after_write_with_unknown_outcome() {
        let mut editor = Editor::new(7, 512);
        editor.step(wanted);
        editor.answer(&block(&Bucket { version: 4, entries: vec![] })).unwrap();
        editor.step(wanted);
        editor.answer(&Answer::Unknown).unwrap();
        assert!(!editor.is_certain());
        assert_eq!(editor.step(wanted), READ);
        // The block's version is unchanged, so the unanswered write may still execute. To prevent that, the
        // editor must increment the version even though it has nothing else to change.
        editor.answer(&block(&Bucket { version: 4, entries: vec![] })).unwrap();
        let Next::Send(Command::CompareAndWrite { new, .. }) = editor.step(|_| Edit::Nothing) else {
            panic!()
        };
        assert_eq!(Bucket::decode(&new), Ok(Bucket { version: 5, entries: vec![] }));
        // The first write executed in the meantime.
        editor.answer(&Answer::Miscompare).unwrap();
        assert_eq!(editor.step(wanted), READ);
        editor.answer(&block(&with(5))).unwrap();
        assert!(editor.is_certain());
        assert_eq!(editor.step(wanted), Next::Idle);
    }

    #[test]
    fn stale_cached_block_is_reread_on_a_lock_conflict() {
        let mut editor = Editor::with(7, 512, with(1).encode(512).unwrap(), with(1));
        assert_eq!(editor.step(|_| Edit::Blocked), READ);
        editor.answer(&block(&with(1))).unwrap();
        assert_eq!(editor.step(|_| Edit::Blocked), Next::Idle);
        editor.mark_stale();
        assert_eq!(editor.step(|_| Edit::Blocked), READ);
    }

    #[test]
    fn foreign_data_is_rejected() {
        let mut editor = Editor::new(7, 512);
        editor.step(wanted);
        assert_eq!(editor.answer(&Answer::Data(vec![1; 512])), Err(BucketError::Foreign));
    }
}
