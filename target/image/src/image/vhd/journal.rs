//! The sidecar journal of a dynamic disk: table and bitmap changes that no flush has written yet.
//!
//! These changes must not reach the image before their payload is durable, so they wait in memory. Each is
//! also appended to a sidecar file before its write is acknowledged. The sidecar is not synced: like the
//! payload it survives a process kill in the page cache, and the boot ID invalidates it after a power cut.
//! [`super::recover`] replays it.
//!
//! A flush starts a new generation of records, and retires the old one when it has succeeded. So at most two
//! generations are live; they use the even and the odd slots.
//!
//! While records are live, a random tag is both in the header and in the image's footer copy. Every release
//! of Lunkeep restores that copy when it opens the image for writing, and so does a backup that is copied
//! over the image; either invalidates the journal. A backup taken while records were live has the tag too,
//! but may lack the payload of later records. So before a record is appended, its position (the *stamp*) is
//! written next to the tag in the image, and a journal that is newer than the stamp is ignored.
//!
//! ```text
//! version 1, big-endian
//! header, 128 bytes: 0 magic, 8 u32 version, 12 u32 salt, 16 boot id, 32 image id, 48 u64 disk size,
//!                    56 u64 oldest generation, 64 tag, 80 zeros, 124 u32 CRC-32C
//! record, 32 bytes:  0 u64 generation, 8 u32 block, 12 u32 old entry, 16 u32 new entry, 20 u32 first sector,
//!                    24 u32 end sector, 28 u32 CRC-32C, seeded with the salt
//! ```

use std::io;
use std::ops::Range;
use std::sync::Arc;

use uuid::Uuid;

use super::bytes::{be32, be64};
use super::footer::Footer;
use super::layout::UNALLOCATED;
use crate::image::{BlockFile, Environment};

const MAGIC: &[u8; 8] = b"lunkvhdj";
const VERSION: u32 = 1;
const HEADER_LEN: usize = 128;
const RECORD_LEN: usize = 32;

/// A change of one block: its table entry goes from `old` to `new`, which may be equal, and the bits of
/// `sectors` are set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Change {
    pub(super) block: u32,
    pub(super) old: u32,
    pub(super) new: u32,
    pub(super) sectors: Range<u64>,
}

impl Change {
    fn encode(&self, generation: u64, salt: u32) -> Vec<u8> {
        // The conversion cannot fail: a block has fewer than 2^32 sectors.
        let [first, end] =
            [self.sectors.start, self.sectors.end].map(|n| u32::try_from(n).unwrap_or(u32::MAX));
        let mut bytes = generation.to_be_bytes().to_vec();
        bytes.extend([self.block, self.old, self.new, first, end].into_iter().flat_map(u32::to_be_bytes));
        bytes.extend(crc32c::crc32c_append(salt, &bytes).to_be_bytes());
        bytes
    }

    fn decode(bytes: &[u8; RECORD_LEN], generation: u64, salt: u32) -> Option<Self> {
        let sectors = be32(bytes, 20).into()..be32(bytes, 24).into();
        let change = Self { block: be32(bytes, 8), old: be32(bytes, 12), new: be32(bytes, 16), sectors };
        (change.encode(generation, salt) == bytes).then_some(change)
    }
}

fn record_offset(generation: u64, index: u64) -> u64 {
    HEADER_LEN as u64 + (index * 2 + generation % 2) * RECORD_LEN as u64
}

/// The journal records read from a sidecar file.
#[derive(Debug)]
pub(super) struct Records {
    tag: Uuid,
    /// The changes that no flush has retired yet, in order.
    pub(super) changes: Vec<Change>,
    /// The journal's end position: the generation of the last change, and the number of changes in that
    /// generation.
    end: (u64, u64),
}

impl Records {
    /// Whether these records apply to the image whose footer copy is `copy`.
    pub(super) fn belong_to(&self, copy: &Footer) -> bool {
        copy.tag() == Some(self.tag) && copy.stamp().is_none_or(|stamp| self.end <= stamp)
    }
}

/// The image and host boot that a journal is valid for.
#[derive(Clone, Copy, Debug)]
pub(super) struct Owner {
    boot: Uuid,
    image: Uuid,
    size: u64,
}

impl Owner {
    pub(super) fn new(footer: &Footer, env: &dyn Environment) -> Self {
        Self { boot: env.boot_id(), image: footer.unique_id(), size: footer.disk_size() }
    }

    fn header(&self, salt: u32, oldest: u64, tag: Uuid) -> Vec<u8> {
        let mut bytes = MAGIC.to_vec();
        bytes.extend([VERSION, salt].into_iter().flat_map(u32::to_be_bytes));
        bytes.extend([self.boot, self.image].into_iter().flat_map(Uuid::into_bytes));
        bytes.extend([self.size, oldest].into_iter().flat_map(u64::to_be_bytes));
        bytes.extend(tag.into_bytes());
        bytes.resize(HEADER_LEN - 4, 0);
        bytes.extend(crc32c::crc32c(&bytes).to_be_bytes());
        bytes
    }

    /// Reads `sidecar`. Returns `None` if it is not a journal of this image and boot.
    ///
    /// # Errors
    /// `InvalidData` for a journal of a later version, or the I/O error of the read.
    pub(super) fn read(&self, sidecar: &dyn BlockFile, env: &dyn Environment) -> io::Result<Option<Records>> {
        let (len, mut header) = (sidecar.len()?, [0; HEADER_LEN]);
        if len < HEADER_LEN as u64 {
            return Ok(None);
        }
        sidecar.read_exact_at(&mut header, 0)?;
        let version = be32(&header, 8);
        if header.starts_with(MAGIC) && version > VERSION {
            let text = format!("it has version {version}; open the image with the release that wrote it");
            return Err(io::Error::new(io::ErrorKind::InvalidData, text));
        }
        let (salt, oldest) = (be32(&header, 12), be64(&header, 56));
        let tag = Uuid::from_u64_pair(be64(&header, 64), be64(&header, 72));
        let boot = Uuid::from_u64_pair(be64(&header, 16), be64(&header, 24));
        if !env.is_this_boot(boot) || (Self { boot, ..*self }).header(salt, oldest, tag) != header {
            return Ok(None);
        }
        let (mut changes, mut end) = (Vec::new(), (0, 0));
        for generation in [oldest, oldest.wrapping_add(1)] {
            let offsets = (0..).map(|index| record_offset(generation, index));
            for (count, offset) in (1..).zip(offsets.take_while(|offset| offset + RECORD_LEN as u64 <= len)) {
                let mut record = [0; RECORD_LEN];
                sidecar.read_exact_at(&mut record, offset)?;
                let Some(change) = Change::decode(&record, generation, salt) else { break };
                changes.push(change);
                end = (generation, count);
            }
        }
        Ok(Some(Records { tag, changes, end }))
    }
}

/// Truncates, syncs and removes the sidecar of `image`. Without the sync, stale records could reappear if the
/// storage is disconnected while the host stays up.
///
/// # Errors
/// Fails if the sidecar cannot be truncated or synced. It is removed regardless.
pub(super) fn remove(image: &dyn BlockFile, sidecar: &dyn BlockFile) -> io::Result<()> {
    let emptied = sidecar.set_len(0).and_then(|()| sidecar.sync_data());
    image.drop_companion();
    emptied
}

/// Writes the journal. It is protected by the same lock as the list of unflushed changes.
#[derive(Debug)]
pub(super) struct Journal {
    image: Arc<dyn BlockFile>,
    env: Arc<dyn Environment>,
    owner: Owner,
    footer: Footer,
    /// The sidecar file, created on the first change, and the salt for its record checksums.
    sidecar: Option<(Arc<dyn BlockFile>, u32)>,
    /// False if the image's `BlockFile` provides no sidecar. Offline tools need none, because they flush
    /// before they report success.
    enabled: bool,
    /// The journal tag that is currently in the image's footer copy.
    tag: Option<Uuid>,
    oldest: u64,
    current: u64,
    /// Number of changes in the current journal generation.
    changes: u64,
    /// The latest journal generation in which a change could not be written to the sidecar.
    incomplete_generation: Option<u64>,
    /// The last generation in which a block was freed.
    freed: Option<u64>,
    warned: bool,
}

impl Journal {
    pub(super) fn new(image: Arc<dyn BlockFile>, footer: &Footer, env: &Arc<dyn Environment>) -> Self {
        Self {
            image,
            env: Arc::clone(env),
            owner: Owner::new(footer, &**env),
            footer: footer.clone(),
            sidecar: None,
            enabled: true,
            tag: None,
            oldest: 0,
            current: 0,
            changes: 0,
            incomplete_generation: None,
            freed: None,
            warned: false,
        }
    }

    fn is_live(&self, generation: Option<u64>) -> bool {
        generation.is_some_and(|number| number >= self.oldest)
    }

    /// Whether a change could not be recorded, so that only a flush makes it survive a kill.
    pub(super) fn is_incomplete(&self) -> bool {
        self.is_live(self.incomplete_generation)
    }

    /// Changes since the last flush began.
    pub(super) fn changes(&self) -> usize {
        usize::try_from(self.changes).unwrap_or(usize::MAX)
    }

    /// Whether the next table or bitmap change will be journalled. If necessary, creates the sidecar file and
    /// writes the journal tag to the image.
    pub(super) fn is_ready(&mut self) -> bool {
        if self.enabled
            && !self.is_incomplete()
            && let Err(error) = self.prepare()
        {
            self.fail(&error);
        }
        self.enabled && !self.is_incomplete()
    }

    /// Appends `change` to the journal. Its payload must already be written to the image.
    pub(super) fn record(&mut self, change: &Change) {
        if self.is_ready() {
            match self.append(change) {
                Ok(()) => self.changes += 1,
                Err(error) => self.fail(&error),
            }
        } else if self.enabled {
            self.miss();
        }
        if change.new == UNALLOCATED {
            self.freed = Some(self.current);
        }
    }

    fn prepare(&mut self) -> io::Result<()> {
        if self.sidecar.is_none() {
            if self.image.is_device() {
                return Err(io::Error::other("a block device has no directory for it"));
            }
            let Some(file) = self.image.companion(true)? else {
                self.enabled = false;
                return Ok(());
            };
            if self.owner.boot.is_nil() {
                self.image.drop_companion();
                return Err(io::Error::other("the host has no boot ID"));
            }
            file.set_len(0)?;
            self.sidecar = Some((file, self.env.random_guid()?.as_fields().0));
        } else if self.tag.is_some() {
            return Ok(());
        }
        self.tag = Some(self.env.random_guid()?);
        self.write_header()?;
        self.stamp(self.changes)
    }

    /// Writes the journal position (the current generation and the count `records`) to the image's footer
    /// copy, to show that the image contains the payload up to that position.
    fn stamp(&self, records: u64) -> io::Result<()> {
        let Some(tag) = self.tag else { return Ok(()) };
        self.image.write_all_at(self.footer.with_stamp(tag, (self.current, records)).bytes(), 0)
    }

    fn write_header(&self) -> io::Result<()> {
        let Some((file, salt)) = &self.sidecar else { return Ok(()) };
        file.write_all_at(&self.owner.header(*salt, self.oldest, self.tag.unwrap_or_default()), 0)
    }

    fn append(&self, change: &Change) -> io::Result<()> {
        let Some((file, salt)) = &self.sidecar else { return Ok(()) };
        self.stamp(self.changes + 1)?;
        file.write_all_at(&change.encode(self.current, *salt), record_offset(self.current, self.changes))
    }

    /// Marks the journal as incomplete, because a change could not be written to it. Journalling resumes once
    /// a flush has covered all changes so far. The existing records stay valid until then.
    pub(super) fn miss(&mut self) {
        self.incomplete_generation = Some(self.current);
        // Count the unrecorded change too, so that the next flush starts a new generation of records.
        self.changes += 1;
    }

    /// Handles a failed sidecar write: stops recording, and warns once.
    pub(super) fn fail(&mut self, error: &io::Error) {
        self.miss();
        if !std::mem::replace(&mut self.warned, true) {
            tracing::warn!(%error, "cannot write the sidecar of a VHD; allocating writes wait for a flush instead");
        }
    }

    /// Starts a new journal generation, which separates later records from those that this flush covers.
    /// After a failed flush, keeps the current generation instead, because at most two may be live.
    pub(super) fn begin_flush(&mut self) {
        if self.oldest == self.current && self.changes > 0 {
            self.current += 1;
            self.changes = 0;
        }
    }

    /// Invalidates the journal records that the finished flush covers. Returns the sidecar file if the caller
    /// must sync it before reusing a freed block's file space. Without that sync, replaying a stale record
    /// could assign the space to its old block again.
    pub(super) fn end_flush(&mut self) -> Option<Arc<dyn BlockFile>> {
        let (incomplete, freed) = (self.is_incomplete(), self.is_live(self.freed));
        let retired = std::mem::replace(&mut self.oldest, self.current) != self.current;
        if self.changes == 0 {
            self.remove_tag();
            if incomplete {
                self.close();
            }
        }
        let (file, _) = self.sidecar.clone().filter(|_| retired)?;
        if let Err(error) = self.write_header() {
            self.fail(&error);
            return None;
        }
        freed.then_some(file)
    }

    /// Rewrites the footer copy without the journal tag. On failure, the next writable open removes the tag.
    fn remove_tag(&mut self) {
        if self.tag.take().is_some()
            && let Err(error) = self.image.write_all_at(self.footer.bytes(), 0)
        {
            tracing::warn!(%error, "cannot restore the footer copy of a VHD");
        }
    }

    /// Removes the sidecar, and returns whether it existed. If it did, the last write to the image's footer
    /// copy may not be synced yet.
    pub(super) fn close(&mut self) -> bool {
        let Some((file, _)) = self.sidecar.take() else { return false };
        if let Err(error) = remove(&*self.image, &*file) {
            tracing::warn!(%error, "cannot invalidate the sidecar of a VHD");
        }
        true
    }
}
