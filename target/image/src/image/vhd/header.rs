//! The dynamic header: 1024 bytes that locate the block table and identify a differencing disk's parent.
//!
//! ```text
//!  0 cookie "cxsparse"   8 all ones           16 offset of the block table   24 version 1.0
//! 28 table entries      32 block size         36 checksum                    40 parent's unique id
//! 56 parent's time      64 parent's name, UTF-16BE, 512 bytes
//! 576 eight parent locators of 24 bytes: 0 platform, 4 space, 8 length, 16 offset in the file
//! ```

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode, utf8_percent_encode};
use uuid::Uuid;

use super::bytes::{be16, be32, be64, checksum, field, put};
use super::fingerprint::{FINGERPRINT_LEN, Fingerprint};
use super::footer::seconds_since_2000;
use crate::image::{BlockFile, Format, OpenError, ParentInfo, ParentRecord};

/// Length of the header in bytes.
pub(super) const HEADER_LEN: usize = 1024;

const COOKIE: &[u8; 8] = b"cxsparse";
const CHECKSUM_AT: usize = 36;
/// Offset of the second parent ID that a child accepts as a merge begins. It follows the parent name's
/// terminator, and shares the first sector with the primary ID, so that both change in one write.
const SECOND_ID_AT: usize = 496;
/// Where releases up to 0.1.3 put the parent's [fingerprint](super::fingerprint).
const FINGERPRINT_AT: usize = 448;
const LOCATORS: std::ops::Range<usize> = 576..768;
const LOCATOR_LEN: usize = 24;
/// The supported locator platforms, most preferred first. `Mac `, a binary alias record, is not supported.
const PLATFORMS: [&[u8; 4]; 5] = [b"W2ru", b"Wi2r", b"W2ku", b"Wi2k", b"MacX"];
/// Longest locator text that is read: Windows' longest path is 32767 characters.
const MAX_LOCATOR_TEXT: u32 = 65_536;
/// Largest block size: four times what any program is known to write.
const MAX_BLOCK_SIZE: u32 = 1 << 28;

/// A dynamic header with valid fields. The structures that they point to are not checked yet.
#[derive(Clone, Debug)]
pub(super) struct Header {
    bytes: [u8; HEADER_LEN],
}

/// The platform of a parent locator, and its text.
pub(super) type Text = ([u8; 4], Vec<u8>);

/// A parent locator entry: where one of the parent's names is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Locator {
    pub(super) platform: [u8; 4],
    pub(super) len: u32,
    pub(super) offset: u64,
    /// Bytes reserved for the name, at least `len`.
    pub(super) space: u32,
}

impl Header {
    /// Parses `bytes`, checking the cookie, checksum, version and block size.
    pub(super) fn parse(bytes: [u8; HEADER_LEN]) -> Result<Self, OpenError> {
        let damaged =
            |field: &'static str, detail: String| Err(OpenError::damaged(Format::Vhd, field, detail));
        if !bytes.starts_with(COOKIE) {
            return damaged("dynamic header", "it does not start with cxsparse".to_owned());
        }
        let (stored, computed) = (be32(&bytes, CHECKSUM_AT), checksum(&bytes, CHECKSUM_AT));
        if stored != computed {
            return damaged("dynamic header checksum", format!("{stored:#010x}, computed {computed:#010x}"));
        }
        let major = be16(&bytes, 24);
        if major != 1 {
            return Err(OpenError::unsupported(
                Format::Vhd,
                "dynamic header version",
                format!("{major}.{}; only 1.x is supported", be16(&bytes, 26)),
            ));
        }
        let header = Self { bytes };
        let block = header.block_size();
        if !block.is_power_of_two() || !(512..=MAX_BLOCK_SIZE).contains(&block) {
            return damaged(
                "block size",
                format!("{block} bytes; it must be a power of two from 512 to {MAX_BLOCK_SIZE}"),
            );
        }
        Ok(header)
    }

    /// A header for a new dynamic disk.
    pub(super) fn new(table_offset: u64, entries: u32, block_size: u32) -> Self {
        let mut header = Self { bytes: [0; HEADER_LEN] };
        header.fill(table_offset, entries, block_size);
        header.seal();
        header
    }

    /// Returns a copy with another parent, whose locators are still to be set.
    pub(super) fn with_parent(&self, parent: &ParentRecord) -> Self {
        let mut header = self.clone();
        let bytes = &mut header.bytes;
        put(bytes, 40, parent.id.as_bytes());
        put(bytes, 56, &seconds_since_2000(parent.modified).to_be_bytes());
        let name = parent.absolute.rsplit('/').next().unwrap_or_default();
        let name: Vec<u8> = name.encode_utf16().take(255).flat_map(u16::to_be_bytes).collect();
        put(bytes, 64, &[0; 512]);
        put(bytes, 64, &name);
        header.seal();
        header
    }

    /// Returns a copy with other locators. The caller writes the names that they point to.
    pub(super) fn with_locators(&self, locators: &[Locator]) -> Self {
        let mut header = self.clone();
        let bytes = &mut header.bytes;
        put(bytes, LOCATORS.start, &[0; LOCATORS.end - LOCATORS.start]);
        for (locator, at) in locators.iter().zip(LOCATORS.step_by(LOCATOR_LEN)) {
            put(bytes, at, &locator.platform);
            put(bytes, at + 4, &locator.space.to_be_bytes());
            put(bytes, at + 8, &locator.len.to_be_bytes());
            put(bytes, at + 16, &locator.offset.to_be_bytes());
        }
        header.seal();
        header
    }

    /// Returns a copy that accepts both parent IDs, `now` and `next`. Only the first sector differs.
    pub(super) fn with_parent_ids(&self, now: Uuid, next: Uuid) -> Self {
        let is_obsolete = now == next && self.fingerprint().is_some_and(|old| old.parent != next);
        let mut header = if is_obsolete { self.without_fingerprint() } else { self.clone() };
        put(&mut header.bytes, 40, next.as_bytes());
        if now != next {
            // This truncates a long name, but the locators still hold the full path.
            put(&mut header.bytes, SECOND_ID_AT - 2, &[0, 0]);
            put(&mut header.bytes, SECOND_ID_AT, now.as_bytes());
        } else if self.parent_ids().len() > 1 {
            put(&mut header.bytes, SECOND_ID_AT, &[0; 16]);
        }
        header.seal();
        header
    }

    /// Decodes `bytes` as the fingerprint of a parent that this header accepts.
    pub(super) fn decode_fingerprint(&self, bytes: &[u8; FINGERPRINT_LEN]) -> Option<Fingerprint> {
        self.parent_ids().into_iter().find_map(|id| Fingerprint::decode(bytes, id))
    }

    /// The fingerprint that a release up to 0.1.3 has stored in the header itself.
    pub(super) fn fingerprint(&self) -> Option<Fingerprint> {
        self.decode_fingerprint(&field(&self.bytes, FINGERPRINT_AT))
    }

    /// Whether anything that no merge needs follows the parent's name.
    pub(super) fn has_obsolete_marks(&self) -> bool {
        self.fingerprint().is_some() || self.parent_ids() == [self.parent_id(); 2]
    }

    pub(super) fn without_fingerprint(&self) -> Self {
        let mut header = self.clone();
        if self.fingerprint().is_some() {
            put(&mut header.bytes, FINGERPRINT_AT, &[0; FINGERPRINT_LEN]);
            header.seal();
        }
        header
    }

    /// Atomically replaces the on-disk header at offset `at` by writing only its first sector. The rest of
    /// that header must already equal `self`.
    pub(super) fn replace(&self, file: &dyn BlockFile, at: u64) -> Result<(), OpenError> {
        if !at.is_multiple_of(512) {
            return Err(OpenError::unsupported(
                Format::Vhd,
                "footer data offset",
                format!("{at:#x}: a header that does not start at a sector cannot be changed safely"),
            )
            .advise("convert the image"));
        }
        let first = self.bytes.get(..512).unwrap_or_default();
        let written = file.write_all_at(first, at).and_then(|()| file.sync_data());
        written.map_err(|e| OpenError::io(Format::Vhd, "dynamic header", e))
    }

    fn fill(&mut self, table_offset: u64, entries: u32, block_size: u32) {
        let bytes = &mut self.bytes;
        put(bytes, 0, COOKIE);
        put(bytes, 8, &u64::MAX.to_be_bytes());
        put(bytes, 16, &table_offset.to_be_bytes());
        put(bytes, 24, &0x0001_0000u32.to_be_bytes());
        put(bytes, 28, &entries.to_be_bytes());
        put(bytes, 32, &block_size.to_be_bytes());
    }

    fn seal(&mut self) {
        let sum = checksum(&self.bytes, CHECKSUM_AT);
        put(&mut self.bytes, CHECKSUM_AT, &sum.to_be_bytes());
    }

    pub(super) fn bytes(&self) -> &[u8; HEADER_LEN] {
        &self.bytes
    }

    /// The parent's modification time when it was linked, as a VHD timestamp.
    pub(super) fn parent_modified(&self) -> u32 {
        be32(&self.bytes, 56)
    }

    /// File offset of the block table.
    pub(super) fn table_offset(&self) -> u64 {
        be64(&self.bytes, 16)
    }

    /// Number of entries in the block table.
    pub(super) fn table_entries(&self) -> u32 {
        be32(&self.bytes, 28)
    }

    /// Payload block size in bytes.
    pub(super) fn block_size(&self) -> u32 {
        be32(&self.bytes, 32)
    }

    /// Returns a copy with a table of `entries` at `table_offset`.
    pub(super) fn with_table(&self, table_offset: u64, entries: u32) -> Self {
        let mut header = self.clone();
        put(&mut header.bytes, 16, &table_offset.to_be_bytes());
        put(&mut header.bytes, 28, &entries.to_be_bytes());
        header.seal();
        header
    }

    /// The locators that are in use.
    pub(super) fn locators(&self) -> impl Iterator<Item = Locator> {
        let table = self.bytes.get(LOCATORS).unwrap_or_default();
        table
            .chunks(LOCATOR_LEN)
            .map(|l| Locator {
                platform: field(l, 0),
                len: be32(l, 8),
                offset: be64(l, 16),
                space: data_space_bytes(be32(l, 4)).max(be32(l, 8)),
            })
            .filter(|l| l.platform != [0; 4])
    }

    /// The parent's unique ID, or during a merge the ID that it is about to get.
    pub(super) fn parent_id(&self) -> Uuid {
        Uuid::from_bytes(field(&self.bytes, 40))
    }

    /// The parent IDs that a differencing disk accepts.
    pub(super) fn parent_ids(&self) -> Vec<Uuid> {
        let second = Uuid::from_bytes(field(&self.bytes, SECOND_ID_AT));
        let is_there = be16(&self.bytes, SECOND_ID_AT - 2) == 0 && !second.is_nil();
        [self.parent_id()].into_iter().chain(is_there.then_some(second)).collect()
    }

    /// The names of the parent: relative ones first, then absolute ones, the bare name in the header last.
    pub(super) fn parent_names(&self, file: &dyn BlockFile) -> Vec<String> {
        let rank = |l: &Locator| PLATFORMS.iter().position(|p| *p == &l.platform);
        let mut locators: Vec<Locator> = self.locators().filter(|l| rank(l).is_some()).collect();
        locators.sort_by_key(rank);
        let mut names: Vec<String> = locators.iter().filter_map(|l| l.read(file)).collect();
        let in_header: Vec<u8> = self
            .bytes
            .get(64..576)
            .unwrap_or_default()
            .chunks(2)
            .flat_map(|c| [be16(c, 0).to_le_bytes()])
            .flatten()
            .collect();
        names.push(utf16(&in_header));
        names.retain(|name| !name.is_empty());
        names.dedup();
        names
    }

    /// The parent's recorded ID and names.
    pub(super) fn parent(&self, file: &dyn BlockFile) -> ParentInfo {
        ParentInfo { id: Some(self.parent_id().to_string()), names: self.parent_names(file) }
    }
}

/// Converts a locator's data space field to bytes. The specification counts sectors, but Windows writes
/// bytes.
fn data_space_bytes(field_value: u32) -> u32 {
    if field_value < 512 { field_value * 512 } else { field_value }
}

impl Locator {
    /// The offset of the fingerprint: at the end of the first sector that has room for it after the text and a
    /// terminator.
    pub(super) fn fingerprint_at(&self) -> u64 {
        let len = FINGERPRINT_LEN as u64;
        (self.offset + u64::from(self.len) + 2 + len).next_multiple_of(512) - len
    }

    /// The stored text, or `None` if it is too long or unreadable.
    pub(super) fn text(&self, file: &dyn BlockFile) -> Option<Text> {
        let mut text = vec![0; usize::try_from(self.len).ok().filter(|_| self.len <= MAX_LOCATOR_TEXT)?];
        file.read_exact_at(&mut text, self.offset).ok()?;
        Some((self.platform, text))
    }

    fn read(&self, file: &dyn BlockFile) -> Option<String> {
        let (_, text) = self.text(file)?;
        match &self.platform {
            b"MacX" => Some(path_of_url(&text)),
            b"W2ku" | b"W2ru" => Some(utf16(&text)),
            b"Wi2k" | b"Wi2r" => Some(String::from_utf8_lossy(text.split(|b| *b == 0).next()?).into_owned()),
            _ => None,
        }
    }
}

/// Lays out `texts` from the sector boundary `at`, each with room for a fingerprint. Returns their locators and
/// the bytes to write there.
pub(super) fn encode_locators(texts: &[Text], at: u64) -> (Vec<Locator>, Vec<u8>) {
    let mut locators = Vec::new();
    let mut bytes = Vec::new();
    for (platform, text) in texts {
        let start = bytes.len();
        bytes.extend(text);
        bytes.resize((bytes.len() + 2 + FINGERPRINT_LEN).next_multiple_of(512), 0);
        let [len, space] = [text.len(), bytes.len() - start].map(|n| u32::try_from(n).unwrap_or(u32::MAX));
        locators.push(Locator { platform: *platform, len, offset: at + start as u64, space });
    }
    (locators, bytes)
}

/// The locator texts for `parent` by platform, most preferred first: the relative and absolute Windows paths,
/// and a Macintosh file URL, which can represent a Unix path exactly. Returns `None` if one is too long.
///
/// blktap stores the relative path in all three, and `vhd-util check` requires each to lead to the parent.
pub(super) fn locator_texts(parent: &ParentRecord, is_blktap: bool) -> Option<[Text; 3]> {
    let windows = |path: &str| path.replace('/', "\\").encode_utf16().flat_map(u16::to_le_bytes).collect();
    let relative = if parent.relative.starts_with("..") {
        parent.relative.clone()
    } else {
        format!("./{}", parent.relative)
    };
    let absolute = if is_blktap { &relative } else { &parent.absolute };
    let url = if is_blktap { format!("file://{relative}") } else { url_of_path(absolute) };
    let texts: [Text; 3] =
        [(*b"W2ru", windows(&relative)), (*b"W2ku", windows(absolute)), (*b"MacX", url.into_bytes())];
    texts.iter().all(|(_, text)| text.len() <= MAX_LOCATOR_TEXT as usize).then_some(texts)
}

fn url_of_path(path: &str) -> String {
    const ESCAPED: &AsciiSet =
        &NON_ALPHANUMERIC.remove(b'/').remove(b'-').remove(b'_').remove(b'.').remove(b'~');
    format!("file://{}", utf8_percent_encode(path, ESCAPED))
}

/// The path of a `file:` URL (RFC 8089). Anything else is treated as a path.
fn path_of_url(url: &[u8]) -> String {
    let rest = url.strip_prefix(b"file://").map(|rest| rest.strip_prefix(b"localhost").unwrap_or(rest));
    let path = rest.unwrap_or(url).split(|b| *b == 0).next().unwrap_or_default();
    percent_decode(path).decode_utf8_lossy().into_owned()
}

/// Text in UTF-16LE up to the first NUL.
fn utf16(bytes: &[u8]) -> String {
    let units = bytes.as_chunks::<2>().0.iter().map(|pair| u16::from_le_bytes(*pair)).take_while(|u| *u != 0);
    char::decode_utf16(units).map(|c| c.unwrap_or(char::REPLACEMENT_CHARACTER)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::image::MemoryFile;

    fn edited(edit: impl FnOnce(&mut [u8; HEADER_LEN])) -> Result<Header, OpenError> {
        let mut bytes = *Header::new(1536, 10, 2 << 20).bytes();
        edit(&mut bytes);
        let sum = checksum(&bytes, CHECKSUM_AT);
        put(&mut bytes, CHECKSUM_AT, &sum.to_be_bytes());
        Header::parse(bytes)
    }

    #[test]
    fn header_round_trips_with_checksum() {
        let header = Header::new(8192, 77, 1 << 20);
        let read = Header::parse(*header.bytes()).unwrap();
        assert_eq!((read.table_offset(), read.table_entries(), read.block_size()), (8192, 77, 1 << 20));
        let mut bad = *header.bytes();
        bad[1000] = 1;
        assert!(Header::parse(bad).unwrap_err().to_string().contains("checksum"));
    }

    #[test]
    fn block_size_is_validated() {
        for (size, good) in
            [(0u32, false), (256, false), (512, true), (3 << 20, false), (1 << 28, true), (1 << 29, false)]
        {
            assert_eq!(edited(|b| put(b, 32, &size.to_be_bytes())).is_ok(), good, "{size}");
        }
    }

    #[test]
    fn relative_parent_path_is_listed_before_absolute_path() {
        let file = MemoryFile::default();
        let utf16 = |s: &str| s.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<u8>>();
        let (absolute, relative) = (utf16("C:\\vm\\p.vhd"), utf16(".\\p.vhd"));
        file.write_all_at(&absolute, 4096).unwrap();
        file.write_all_at(&relative, 8192).unwrap();
        let header = edited(|b| {
            for (i, (platform, text, offset)) in
                [(b"W2ku", &absolute, 4096u64), (b"W2ru", &relative, 8192), (b"W2ku", &absolute, 1 << 40)]
                    .into_iter()
                    .enumerate()
            {
                let at = 576 + i * 24;
                put(b, at, platform);
                put(b, at + 8, &u32::try_from(text.len()).unwrap().to_be_bytes());
                put(b, at + 16, &offset.to_be_bytes());
            }
            put(b, 64, &[0, b'p']);
        })
        .unwrap();
        assert_eq!(header.parent(&file).names, [".\\p.vhd", "C:\\vm\\p.vhd", "p"]);
    }
}
