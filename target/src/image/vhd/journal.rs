//! The sidecar journal of a dynamic disk: table and bitmap changes that no flush has written yet.
//!
//! These changes must not reach the image before their payload is durable, so they wait in memory. Each is also appended to a sidecar file
//! before its write is acknowledged. The sidecar is not synced: like the payload it survives a kill of the process in the page cache, and the boot
//! id invalidates it after a power cut. [`super::recover`] replays it.
//!
//! A flush starts a new generation of records, and retires the old one when it has succeeded. So at most two generations are live; they use
//! the even and the odd slots. The header has a checksum of the block table at the start of the oldest one, which ties the journal to the image.
//!
//! ```text
//! version 1, big-endian
//! header, 128 bytes: 0 magic, 8 u32 version, 12 u32 salt, 16 boot id, 32 image id, 48 u64 disk size, 56 u64 oldest generation,
//!                    64 u64 table checksum, 72 zeros, 124 u32 CRC-32C
//! record, 32 bytes:  0 u64 generation, 8 u32 block, 12 u32 old entry, 16 u32 new entry, 20 u32 first sector, 24 u32 end sector,
//!                    28 u32 CRC-32C, seeded with the salt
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

/// A change of one block: its table entry goes from `old` to `new`, which may be equal, and the bits of `sectors` are set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Change {
    pub(super) block: u32,
    pub(super) old: u32,
    pub(super) new: u32,
    pub(super) sectors: Range<u64>,
}

impl Change {
    fn encode(&self, generation: u64, salt: u32) -> Vec<u8> {
        // A block has fewer than 2^32 sectors.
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

/// What one table entry adds to the checksum of the table.
fn entry_checksum(block: u32, entry: u32) -> u64 {
    if entry == UNALLOCATED {
        return 0;
    }
    crc32c::crc32c(&(u64::from(block) << 32 | u64::from(entry)).to_be_bytes()).into()
}

/// The checksum of a block table: a sum, so that it can be updated entry by entry.
pub(super) fn table_checksum(table: &[u32]) -> u64 {
    (0..).zip(table).fold(0, |sum, (block, entry)| sum.wrapping_add(entry_checksum(block, *entry)))
}

/// The image and the boot of the host that a journal is valid for.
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

    fn header(&self, salt: u32, oldest: u64, checksum: u64) -> Vec<u8> {
        let mut bytes = MAGIC.to_vec();
        bytes.extend([VERSION, salt].into_iter().flat_map(u32::to_be_bytes));
        bytes.extend([self.boot, self.image].into_iter().flat_map(Uuid::into_bytes));
        bytes.extend([self.size, oldest, checksum].into_iter().flat_map(u64::to_be_bytes));
        bytes.resize(HEADER_LEN - 4, 0);
        bytes.extend(crc32c::crc32c(&bytes).to_be_bytes());
        bytes
    }

    /// The live changes in `sidecar`, in order, and the checksum of the table before them. `None`: it is no journal of this image and boot.
    ///
    /// # Errors
    /// What the host reports; `InvalidData` for a journal of a later version.
    pub(super) fn read(&self, sidecar: &dyn BlockFile) -> io::Result<Option<(u64, Vec<Change>)>> {
        let (len, mut header) = (sidecar.len()?, [0; HEADER_LEN]);
        if self.boot.is_nil() || len < HEADER_LEN as u64 {
            return Ok(None);
        }
        sidecar.read_exact_at(&mut header, 0)?;
        let version = be32(&header, 8);
        if header.starts_with(MAGIC) && version > VERSION {
            let text = format!("it has version {version}; open the image with the release that wrote it");
            return Err(io::Error::new(io::ErrorKind::InvalidData, text));
        }
        let (salt, oldest, checksum) = (be32(&header, 12), be64(&header, 56), be64(&header, 64));
        if self.header(salt, oldest, checksum) != header {
            return Ok(None);
        }
        let mut changes = Vec::new();
        for generation in [oldest, oldest.wrapping_add(1)] {
            let offsets = (0..).map(|index| record_offset(generation, index));
            for offset in offsets.take_while(|offset| offset + RECORD_LEN as u64 <= len) {
                let mut record = [0; RECORD_LEN];
                sidecar.read_exact_at(&mut record, offset)?;
                let Some(change) = Change::decode(&record, generation, salt) else { break };
                changes.push(change);
            }
        }
        Ok(Some((checksum, changes)))
    }
}

/// Invalidates and removes the sidecar of `image`. The sync keeps it from coming back if the storage is disconnected while the host stays up.
///
/// # Errors
/// What the host reports.
pub(super) fn remove(image: &dyn BlockFile, sidecar: &dyn BlockFile) -> io::Result<()> {
    let emptied = sidecar.set_len(0).and_then(|()| sidecar.sync_data());
    image.drop_companion();
    emptied
}

/// The writing side. The caller locks it together with the list of what the next flush writes.
#[derive(Debug)]
pub(super) struct Journal {
    image: Arc<dyn BlockFile>,
    env: Arc<dyn Environment>,
    owner: Owner,
    /// The sidecar and its salt. It is created by the first change.
    sidecar: Option<(Arc<dyn BlockFile>, u32)>,
    /// False where the caller wants no sidecar: offline tools flush before they report success.
    enabled: bool,
    oldest: Generation,
    current: Generation,
    /// Changes in the current generation.
    changes: u64,
    /// Checksum of the table as it is in memory.
    checksum: u64,
    /// The last generation with a change that could not be recorded.
    missed: Option<u64>,
    /// The last generation in which a block was freed.
    freed: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Generation {
    number: u64,
    /// Of the table before its first change.
    checksum: u64,
}

impl Journal {
    pub(super) fn new(
        image: Arc<dyn BlockFile>,
        footer: &Footer,
        table: &[u32],
        env: &Arc<dyn Environment>,
    ) -> Self {
        let (owner, checksum) = (Owner::new(footer, &**env), table_checksum(table));
        let first = Generation { number: 0, checksum };
        Self {
            image,
            env: Arc::clone(env),
            owner,
            sidecar: None,
            enabled: !owner.boot.is_nil(),
            oldest: first,
            current: first,
            changes: 0,
            checksum,
            missed: None,
            freed: None,
        }
    }

    fn is_live(&self, generation: Option<u64>) -> bool {
        generation.is_some_and(|number| number >= self.oldest.number)
    }

    /// Whether a change could not be recorded, so that only a flush makes it survive a kill.
    pub(super) fn is_incomplete(&self) -> bool {
        self.is_live(self.missed)
    }

    /// Changes since the last flush began.
    pub(super) fn changes(&self) -> usize {
        usize::try_from(self.changes).unwrap_or(usize::MAX)
    }

    /// Records a change whose payload is in the image.
    pub(super) fn record(&mut self, change: &Change) {
        if !self.enabled {
            return;
        }
        if self.is_incomplete() {
            self.missed = Some(self.current.number);
        } else if let Err(error) = self.append(change) {
            self.fail(&error);
        }
        self.changes += 1;
        let [old, new] = [change.old, change.new].map(|entry| entry_checksum(change.block, entry));
        self.checksum = self.checksum.wrapping_sub(old).wrapping_add(new);
        if change.new == UNALLOCATED {
            self.freed = Some(self.current.number);
        }
    }

    fn append(&mut self, change: &Change) -> io::Result<()> {
        if self.sidecar.is_none() {
            if self.image.is_device() {
                return Err(io::Error::other("a block device has no directory for it"));
            }
            let Some(file) = self.image.companion(true)? else {
                self.enabled = false;
                return Ok(());
            };
            let salt = self.env.random_guid()?.as_fields().0;
            file.set_len(0)?;
            file.write_all_at(&self.owner.header(salt, self.oldest.number, self.oldest.checksum), 0)?;
            self.sidecar = Some((file, salt));
        }
        let Some((file, salt)) = &self.sidecar else { return Ok(()) };
        let generation = self.current.number;
        file.write_all_at(&change.encode(generation, *salt), record_offset(generation, self.changes))
    }

    fn fail(&mut self, error: &io::Error) {
        if self.missed.replace(self.current.number).is_none() {
            tracing::warn!(%error, "cannot write the sidecar of a VHD; allocating writes wait for a flush instead");
        }
    }

    /// A flush takes all changes so far. After a failed flush the older generation is still live, and the current one continues.
    pub(super) fn begin_flush(&mut self) {
        if self.oldest == self.current && self.changes > 0 {
            self.current = Generation { number: self.current.number + 1, checksum: self.checksum };
            self.changes = 0;
        }
    }

    /// The flush has succeeded. Returns the sidecar if it must be synced before a freed place is reused: a stale record that frees a block would
    /// otherwise match the table again once the block is back in the same place.
    pub(super) fn end_flush(&mut self) -> Option<Arc<dyn BlockFile>> {
        let (incomplete, freed) = (self.is_incomplete(), self.is_live(self.freed));
        let retired = std::mem::replace(&mut self.oldest, self.current) != self.current;
        if incomplete {
            self.close();
        }
        let (file, salt) = self.sidecar.clone().filter(|_| retired)?;
        let header = self.owner.header(salt, self.oldest.number, self.oldest.checksum);
        if let Err(error) = file.write_all_at(&header, 0) {
            self.abandon(&error);
            return None;
        }
        freed.then_some(file)
    }

    /// The sidecar cannot be relied on any more.
    pub(super) fn abandon(&mut self, error: &io::Error) {
        self.fail(error);
        self.close();
    }

    /// Removes the sidecar.
    pub(super) fn close(&mut self) {
        if let Some((file, _)) = self.sidecar.take()
            && let Err(error) = remove(&*self.image, &*file)
        {
            tracing::warn!(%error, "cannot invalidate the sidecar of a VHD");
        }
    }
}
