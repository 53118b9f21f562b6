//! One block, changed by reading it and by COMPARE AND WRITE.
//!
//! An unanswered COMPARE AND WRITE may have been done, or not, or not yet. The block tells: its version is another one when somebody has written
//! since, and then the unanswered command can do nothing any more, since no content comes again. As long as the version is the same the
//! block is written once more, for nothing else if need be.

use super::bucket::{Bucket, BucketError};
use super::command::{Answer, Command};

#[derive(Debug)]
struct Known {
    raw: Vec<u8>,
    bucket: Bucket,
}

/// A block.
#[derive(Debug)]
pub(super) struct Editor {
    block: u64,
    block_len: u32,
    known: Option<Known>,
    writing: Option<Known>,
    reading: bool,
    /// The version that an unanswered write expected.
    doubt: Option<u64>,
    /// What is known was seen since somebody asked last.
    fresh: bool,
}

/// What somebody wants of a block.
#[derive(Debug)]
pub(super) enum Edit {
    /// This, with the next version.
    Change(Bucket),
    /// It is as it should be.
    Nothing,
    /// Something stands against it, unless that has changed meanwhile.
    Blocked,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Next {
    /// To be sent.
    Send(Command),
    /// Nothing is left to do, or can be done now.
    Rest,
}

impl Editor {
    pub(super) const fn new(block: u64, block_len: u32) -> Self {
        Self { block, block_len, known: None, writing: None, reading: false, doubt: None, fresh: false }
    }

    /// As [`Editor::new`], of a block that was read just now.
    pub(super) fn with(block: u64, block_len: u32, raw: Vec<u8>, bucket: Bucket) -> Self {
        Self { known: Some(Known { raw, bucket }), ..Self::new(block, block_len) }
    }

    /// A command is under way.
    pub(super) const fn is_busy(&self) -> bool {
        self.reading || self.writing.is_some()
    }

    /// What is known is true of one's own entries: nothing unanswered can change them.
    pub(super) const fn is_certain(&self) -> bool {
        self.writing.is_none() && self.doubt.is_none() && self.known.is_some()
    }

    /// The block as it was seen last.
    pub(super) fn bucket(&self) -> Option<&Bucket> {
        self.known.as_ref().map(|known| &known.bucket)
    }

    /// An unanswered write may still be done.
    pub(super) const fn is_in_doubt(&self) -> bool {
        self.doubt.is_some()
    }

    /// Has the block read before anything else.
    pub(super) fn forget(&mut self) {
        self.known = None;
    }

    /// Others may have changed it.
    pub(super) const fn grow_stale(&mut self) {
        self.fresh = false;
    }

    /// The next command towards what `edit` makes of the block.
    pub(super) fn step(&mut self, edit: impl FnOnce(&Bucket) -> Edit) -> Next {
        if self.is_busy() {
            return Next::Rest;
        }
        let Some(Known { raw, bucket }) = &self.known else { return self.read() };
        let mut new = match edit(bucket) {
            Edit::Change(new) => new,
            _ if self.doubt == Some(bucket.version) => bucket.clone(),
            Edit::Blocked if !self.fresh => return self.read(),
            Edit::Nothing | Edit::Blocked => return Next::Rest,
        };
        new.version = bucket.version.wrapping_add(1);
        let (expected, Some(encoded)) = (raw.clone(), new.encode(self.block_len)) else { return Next::Rest };
        self.writing = Some(Known { raw: encoded.clone(), bucket: new });
        Next::Send(Command::CompareAndWrite { block: self.block, expected, new: encoded })
    }

    fn read(&mut self) -> Next {
        self.reading = true;
        Next::Send(Command::Read { block: self.block, blocks: 1 })
    }

    /// How the command ended. Afterwards the block is known, or has to be read.
    ///
    /// # Errors
    /// The block is none of the lock area.
    pub(super) fn answer(&mut self, answer: &Answer) -> Result<(), BucketError> {
        self.reading = false;
        let written = self.writing.take();
        let before = self.known.take();
        match (answer, written) {
            (Answer::Good, Some(written)) => {
                (self.known, self.doubt, self.fresh) = (Some(written), None, true);
            }
            (Answer::Data(raw), None) => {
                let bucket = Bucket::decode(raw)?;
                self.doubt = self.doubt.filter(|&version| version == bucket.version);
                (self.known, self.fresh) = (Some(Known { raw: raw.clone(), bucket }), true);
            }
            (Answer::Unknown, Some(_)) => self.doubt = before.map(|before| before.bucket.version),
            (Answer::Failed(_), Some(_)) => self.known = before,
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
    fn a_block_that_is_known_is_changed_with_one_command() {
        let mut editor = Editor::new(7, 512);
        assert_eq!(editor.step(wanted), READ);
        editor.answer(&Answer::Data(vec![0; 512])).unwrap();
        let (expected, new) = (vec![0; 512], with(1).encode(512).unwrap());
        assert_eq!(editor.step(wanted), Next::Send(Command::CompareAndWrite { block: 7, expected, new }));
        editor.answer(&Answer::Good).unwrap();
        assert_eq!((editor.step(wanted), editor.bucket()), (Next::Rest, Some(&with(1))));
        let cleared = editor.step(|_| Edit::Change(Bucket::default()));
        assert!(matches!(cleared, Next::Send(Command::CompareAndWrite { .. })), "{cleared:?}");
    }

    #[test]
    fn a_write_without_an_answer_is_settled_by_another_version_and_by_nothing_else() {
        let mut editor = Editor::new(7, 512);
        editor.step(wanted);
        editor.answer(&block(&Bucket { version: 4, entries: vec![] })).unwrap();
        editor.step(wanted);
        editor.answer(&Answer::Unknown).unwrap();
        assert!(!editor.is_certain());
        assert_eq!(editor.step(wanted), READ);
        // Not done, or not yet: even who wants nothing any more writes.
        editor.answer(&block(&Bucket { version: 4, entries: vec![] })).unwrap();
        let Next::Send(Command::CompareAndWrite { new, .. }) = editor.step(|_| Edit::Nothing) else {
            panic!()
        };
        assert_eq!(Bucket::decode(&new), Ok(Bucket { version: 5, entries: vec![] }));
        // It was done in between.
        editor.answer(&Answer::Miscompare).unwrap();
        assert_eq!(editor.step(wanted), READ);
        editor.answer(&block(&with(5))).unwrap();
        assert!(editor.is_certain());
        assert_eq!(editor.step(wanted), Next::Rest);
    }

    #[test]
    fn what_stands_against_it_is_looked_at_again_before_it_is_believed() {
        let mut editor = Editor::with(7, 512, with(1).encode(512).unwrap(), with(1));
        assert_eq!(editor.step(|_| Edit::Blocked), READ);
        editor.answer(&block(&with(1))).unwrap();
        assert_eq!(editor.step(|_| Edit::Blocked), Next::Rest);
        editor.grow_stale();
        assert_eq!(editor.step(|_| Edit::Blocked), READ);
    }

    #[test]
    fn the_data_of_others_is_an_error() {
        let mut editor = Editor::new(7, 512);
        editor.step(wanted);
        assert_eq!(editor.answer(&Answer::Data(vec![1; 512])), Err(BucketError::Foreign));
    }
}
