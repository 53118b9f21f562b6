//! qcow2, read-only, through the library `imago`.
//!
//! The header is validated here first, because the library checks little: an image with encryption, an
//! external data file or unknown features is refused with that reason. The backing file is opened through
//! [`Lineage`], never by the library.
//!
//! Writing is not supported because imago 0.2.6 is not crash-safe. `ensure_l2` (`qcow2/mappings.rs`) writes
//! the L1 entry of a new table while its reference count is only in memory, and `flush_all`
//! (`qcow2/cache.rs`) has no sync between reference counts, data and tables. The tests in `qcow2_writes` of
//! the `images` suite show a flushed write being lost as a result.
//!
//! Header fields by offset:
//!
//! ```text
//!  0 "QFI\xfb"    4 version       8 backing name offset  16 backing name length  20 cluster bits  24 size
//! 32 encryption  36 L1 entries   40 L1 offset   48 refcount table offset   56 refcount table clusters
//! version 3:     72 incompatible features   96 refcount order   100 header length   104 compression type
//! ```

mod layout;
mod length;
mod tables;

use std::path::Path;
use std::sync::Arc;

use imago::qcow2::Qcow2;
use imago::{DenyImplicitOpenGate, FormatAccess, FormatDriverBuilder};

pub(super) use self::layout::layout;
use self::length::Tail;
#[doc(hidden)]
pub use self::tables::Tables;
use super::chain::{Backing, FoundParent, parent_error};
use super::content::Detection;
use super::imago_disk::{ImagoDisk, SIZE_MAX, guarded};
use super::imago_file::ImagoFile;
use super::{
    Access, BlockFile, CheckReport, CreateError, CreateOptions, Disk, Environment, FileSize, Format,
    ImageInfo, Lineage, OpenError, OpenErrorKind, ParentInfo, advice, decide, padded_file,
};
use crate::limits::MAX_CHAIN_DEPTH;

/// The signature at the start of the file. Version 1, a different format, has the same one.
pub const SIGNATURE: &[u8; 4] = b"QFI\xfb";

const HEADER_LEN: usize = 112;
/// Size limits in bytes for the L1 table and the refcount table, as in QEMU.
const L1_LEN_MAX: u64 = 32 << 20;
const REFCOUNT_TABLE_LEN_MAX: u64 = 8 << 20;
/// Longest name of a backing file (specification: 1023).
const NAME_LEN_MAX: u32 = 1023;
/// The type of the header extension that names the backing file's format.
const BACKING_FORMAT: u32 = 0xe279_2aca;

/// Bits of the incompatible features.
const DIRTY: u64 = 1;
const CORRUPT: u64 = 2;
const EXTERNAL_DATA: u64 = 4;
const COMPRESSION: u64 = 8;
const EXTENDED_L2: u64 = 16;

/// Whether the image in `file`, or one of its backing files, uses a feature or a format that QEMU can read
/// but [`open`] cannot. A broken chain is ignored here, because `open` reports it.
pub fn needs_qemu(file: &dyn BlockFile, lineage: &Lineage) -> bool {
    let is_foreign = |backing: &BackingFile| {
        let extension = || Path::new(&backing.name).extension()?.to_str();
        matches!(backing.format.as_deref().or_else(extension), Some("vmdk" | "vdi"))
    };
    let needs = |file: &dyn BlockFile| {
        Header::read(file)
            .is_ok_and(|header| header.check_readable().is_err() || header.backing.iter().any(is_foreign))
    };
    needs(file) || ancestors(file, lineage).any(|found| needs(&*found.parent.file))
}

/// Gives `to`, an empty image without header extensions, the backing file of `from`.
#[doc(hidden)]
pub fn copy_backing(from: &dyn BlockFile, to: &dyn BlockFile) -> Result<(), OpenError> {
    let Some(BackingFile { name, format }) = Header::read(from)?.backing else { return Ok(()) };
    let len_of = |text: &str| u32::try_from(text.len()).unwrap_or_default().to_be_bytes();
    let mut extensions = Vec::new();
    if let Some(format) = format {
        extensions = [&BACKING_FORMAT.to_be_bytes(), &len_of(&format), format.as_bytes()].concat();
    }
    // Eight zeros end the extensions.
    extensions.resize(extensions.len().next_multiple_of(8) + 8, 0);
    let write = || {
        let mut header = [0; HEADER_LEN];
        to.read_exact_at(&mut header, 0)?;
        let start = u64::from(if be32(&header, 4) == 3 { be32(&header, 100) } else { 72 });
        let name_at = start + extensions.len() as u64;
        to.write_all_at(&[&extensions, name.as_bytes()].concat(), start)?;
        to.write_all_at(&[&name_at.to_be_bytes()[..], &len_of(&name)].concat(), 8)
    };
    write().map_err(|error| OpenError::io(Format::Qcow2, "backing file", error))
}

/// The number of internal snapshots of the image in `file`.
#[doc(hidden)]
pub fn snapshots(file: &dyn BlockFile) -> std::io::Result<u32> {
    let mut count = [0; 4];
    file.read_exact_at(&mut count, 60).map(|()| u32::from_be_bytes(count))
}

/// The qcow2 files in the backing chain of `file`, as far as they can be found.
fn ancestors(file: &dyn BlockFile, lineage: &Lineage) -> impl Iterator<Item = FoundParent> + use<> {
    let below = |file: &dyn BlockFile, lineage: &Lineage| match find_backing(file, lineage) {
        Ok(Some((Format::Qcow2, found))) => Some(found),
        _ => None,
    };
    let next = move |found: &FoundParent| below(&*found.parent.file, &found.lineage);
    std::iter::successors(below(file, lineage), next).take(MAX_CHAIN_DEPTH)
}

/// Checks that no table or cluster of `file` or its qcow2 backing files is truncated. This is stricter than
/// [`open`] and `qemu-img check`, which accept a truncated last cluster, because copying the image would
/// permanently replace the missing data with zeros.
pub fn check_complete(file: &dyn BlockFile, lineage: &Lineage) -> Result<(), OpenError> {
    let check = |file: &dyn BlockFile| Header::read(file)?.check_length(file, Tail::Complete);
    check(file)?;
    ancestors(file, lineage).try_for_each(|FoundParent { parent, .. }| {
        check(&*parent.file).map_err(|error| parent_error(Format::Qcow2, &parent, &error))
    })
}

/// Length of an L2 entry in bytes. Extended L2 entries include a subcluster bitmap.
const fn l2_entry_len(features: u64) -> u64 {
    if features & EXTENDED_L2 == 0 { 8 } else { 16 }
}

fn damaged(field: &'static str, detail: String) -> OpenError {
    OpenError::damaged(Format::Qcow2, field, detail)
}

fn unsupported(field: &'static str, detail: impl Into<String>) -> OpenError {
    OpenError::unsupported(Format::Qcow2, field, detail.into())
}

fn number<const LEN: usize>(bytes: &[u8], at: usize) -> [u8; LEN] {
    bytes.get(at..at + LEN).and_then(|field| field.try_into().ok()).unwrap_or([0; LEN])
}

fn be32(bytes: &[u8], at: usize) -> u32 {
    u32::from_be_bytes(number(bytes, at))
}

fn be64(bytes: &[u8], at: usize) -> u64 {
    u64::from_be_bytes(number(bytes, at))
}

/// A validated header.
struct Header {
    version: u32,
    cluster_size: u64,
    size: u64,
    /// The offset of the L1 table, and the number of entries needed to map the whole disk.
    l1: (u64, u64),
    /// The incompatible features.
    features: u64,
    compression: u8,
    snapshots: u32,
    backing: Option<BackingFile>,
}

/// What the header records about the backing file.
struct BackingFile {
    name: String,
    /// QEMU's name for the backing file's format. Images made before QEMU 6.1 may not record it.
    format: Option<String>,
}

impl BackingFile {
    /// Reads the backing file's name and format from the first cluster. The header extensions begin at offset
    /// `extensions`.
    fn read(
        file: &dyn BlockFile,
        header: &[u8],
        extensions: u32,
        cluster_len: u64,
    ) -> Result<Option<Self>, OpenError> {
        let (name_at, name_len) = (be64(header, 8), be32(header, 16));
        if name_at == 0 || name_len == 0 {
            return Ok(None);
        }
        if name_len > NAME_LEN_MAX || name_at.saturating_add(name_len.into()) > cluster_len {
            return Err(damaged("backing file", format!("a name of {name_len} bytes at {name_at:#x}")));
        }
        let name_at = usize::try_from(name_at).unwrap_or(0);
        let mut bytes = vec![0; name_at + name_len as usize];
        file.read_exact_at(&mut bytes, 0).map_err(|e| OpenError::io(Format::Qcow2, "backing file", e))?;
        let name = String::from_utf8(bytes.split_off(name_at))
            .map_err(|_| unsupported("backing file", "its name is not UTF-8"))?;
        // Parse the header extensions here: imago skips them in version 2 images, although QEMU records the
        // backing format there too.
        let mut rest = bytes.get(extensions as usize..).unwrap_or_default();
        let mut format = None;
        while rest.len() >= 8 && be32(rest, 0) != 0 {
            let len = be32(rest, 4) as usize;
            let Some(data) = rest.get(8..len.saturating_add(8)) else {
                return Err(damaged("header extension", format!("{len} bytes long")));
            };
            if be32(rest, 0) == BACKING_FORMAT {
                format = Some(String::from_utf8_lossy(data).into_owned());
            }
            rest = rest.get(8 + len.next_multiple_of(8)..).unwrap_or_default();
        }
        Ok(Some(Self { name, format }))
    }

    fn find(&self, lineage: &Lineage) -> Result<(Format, FoundParent), OpenError> {
        let found = lineage.find_exact(&self.name).map_err(|detail| {
            OpenError::new(OpenErrorKind::ParentNeeded, Some(Format::Qcow2), "backing file", detail)
        })?;
        let name = Path::new(&self.name);
        let format = match self.format.as_deref() {
            Some("vpc") => Format::Vhd,
            Some(format) => format.parse().map_err(|_| {
                unsupported(
                    "backing file",
                    format!("{name:?} has the format {format:?}, which is not supported"),
                )
                .advise(advice::convert_unnamed("qcow2"))
            })?,
            None => decide(&*found.parent.file, name, None).ok().ok_or_else(|| {
                let detail =
                    format!("the format of {name:?} is not recorded, and its extension does not tell");
                OpenError::unsupported(Format::Qcow2, "backing file", detail)
                    .advise("record it with `qemu-img rebase -u -b BACKING -F FORMAT IMAGE`")
            })?,
        };
        Ok((format, found))
    }

    fn open(&self, lineage: &Lineage, env: &Arc<dyn Environment>) -> Result<Backing, OpenError> {
        let (format, found) = self.find(lineage)?;
        let FoundParent { parent, lineage: ancestors } = &found;
        let file = Arc::clone(&parent.file);
        let file = if format == Format::Raw { padded_file::pad(file) } else { file };
        let backing = lineage.open_unshared(Format::Qcow2, parent, || {
            format.open_in(file, Access::ReadOnly, env, ancestors)
        })?;
        match backing.disk().geometry().logical_block {
            512 => Ok(backing),
            block => Err(unsupported("backing file", format!("{} has {block}-byte sectors", parent.label))),
        }
    }
}

/// Reads the name of the backing file, even if the image uses unsupported features.
pub(crate) fn backing_name(file: &dyn BlockFile) -> std::io::Result<Option<Vec<u8>>> {
    let (mut header, file_len) = ([0; 20], file.len()?);
    if file_len < header.len() as u64 {
        return Ok(None);
    }
    file.read_exact_at(&mut header, 0)?;
    let (at, len) = (be64(&header, 8), be32(&header, 16));
    if !header.starts_with(SIGNATURE)
        || at == 0
        || len > NAME_LEN_MAX
        || at.saturating_add(len.into()) > file_len
    {
        return Ok(None);
    }
    let mut name = vec![0; len as usize];
    file.read_exact_at(&mut name, at).map(|()| Some(name))
}

/// Finds the backing file of the image in `file`, if it has one.
pub(super) fn find_backing(
    file: &dyn BlockFile,
    lineage: &Lineage,
) -> Result<Option<(Format, FoundParent)>, OpenError> {
    Header::read(file)?.backing.map(|backing| backing.find(lineage)).transpose()
}

impl Header {
    fn read(file: &dyn BlockFile) -> Result<Self, OpenError> {
        let failed = |e| OpenError::io(Format::Qcow2, "header", e);
        let len = file.len().map_err(failed)?;
        let mut bytes = [0; HEADER_LEN];
        if len < 72 {
            return Err(damaged("file", format!("its {len} bytes are less than a header")));
        }
        let there = usize::try_from(len).unwrap_or(HEADER_LEN).min(HEADER_LEN);
        file.read_exact_at(bytes.get_mut(..there).unwrap_or_default(), 0).map_err(failed)?;
        if !bytes.starts_with(SIGNATURE) {
            let found = Detection::of(file, Path::new(""), None, None)?.apparent();
            let cause = found.map(|kind| format!("; it looks like {kind}")).unwrap_or_default();
            return Err(damaged("signature", format!("the file does not start with \"QFI\\xfb\"{cause}")));
        }
        let version = be32(&bytes, 4);
        if !matches!(version, 2 | 3) {
            let error = unsupported("version", format!("{version}; only 2 and 3 are supported"));
            return Err(if version == 1 { error.advise(advice::convert_unnamed("qcow")) } else { error });
        }
        let features = if version == 3 { be64(&bytes, 72) } else { 0 };
        // Byte 104 is the compression type only if the header is long enough. Before QEMU 5.1, the header
        // extensions began there.
        let compression = if version == 3 && be32(&bytes, 100) > 104 { bytes[104] } else { 0 };
        if version == 3 && !(104..=len).contains(&be32(&bytes, 100).into()) {
            return Err(damaged("header length", format!("{} bytes", be32(&bytes, 100))));
        }
        Self::check_features(&bytes, features)?;
        let cluster_bits = be32(&bytes, 20);
        if !(9..=21).contains(&cluster_bits) {
            return Err(damaged("cluster bits", format!("{cluster_bits}; expected 9 to 21")));
        }
        let cluster_size = 1 << cluster_bits;
        let size = be64(&bytes, 24);
        if size == 0 || size > SIZE_MAX {
            return Err(unsupported("size", format!("{size} bytes; it must be nonzero and at most 64 TiB")));
        }
        let inside = |field: &'static str, at: u64, length: u64, most: u64| {
            let fits = at.is_multiple_of(cluster_size)
                && at >= cluster_size
                && length <= most
                && at.checked_add(length).is_some_and(|end| end <= len);
            if fits {
                return Ok(());
            }
            Err(damaged(field, format!("{length} bytes at {at:#x}, in a file of {len} bytes")))
        };
        let l1_entries = u64::from(be32(&bytes, 36));
        // Each L1 entry points to an L2 table, which is one cluster of entries.
        let needed = size.div_ceil(cluster_size * (cluster_size / l2_entry_len(features)));
        if l1_entries < needed {
            return Err(damaged("first table", format!("{l1_entries} entries; the size needs {needed}")));
        }
        inside("first table", be64(&bytes, 40), l1_entries * 8, L1_LEN_MAX)?;
        let refcounts = u64::from(be32(&bytes, 56)) * cluster_size;
        inside("reference counts", be64(&bytes, 48), refcounts, REFCOUNT_TABLE_LEN_MAX.max(cluster_size))?;
        if version == 3 && be32(&bytes, 96) > 6 {
            return Err(damaged("reference counts", format!("of 2^{} bits each", be32(&bytes, 96))));
        }
        let extensions = if version == 3 { be32(&bytes, 100) } else { 72 };
        let backing = BackingFile::read(file, &bytes, extensions, cluster_size.min(len))?;
        let (l1, snapshots) = ((be64(&bytes, 40), needed), be32(&bytes, 60));
        Ok(Self { version, cluster_size, size, l1, features, compression, snapshots, backing })
    }

    fn check_length(&self, file: &dyn BlockFile, tail: Tail) -> Result<(), OpenError> {
        self.scan(file, tail, |_, _| ())
    }

    /// See [`length::scan`].
    fn scan(
        &self,
        file: &dyn BlockFile,
        tail: Tail,
        visit: impl FnMut(u64, &[u64]),
    ) -> Result<(), OpenError> {
        match length::scan(file, self, tail, visit) {
            Ok(None) => Ok(()),
            Ok(Some(at)) => Err(damaged(
                "file",
                format!(
                    "it ends before the end of its cluster at {at}: it was truncated, or not copied completely"
                ),
            )),
            Err(error) => Err(OpenError::io(Format::Qcow2, "tables", error)),
        }
    }

    /// Fails if the image uses a feature that imago cannot read, such as subclusters or zstd compression.
    fn check_readable(&self) -> Result<(), OpenError> {
        let (field, detail) = match self.compression {
            _ if self.features & EXTENDED_L2 != 0 => ("subclusters", "only QEMU reads them"),
            0 => return Ok(()),
            1 => ("zstd compression", "only QEMU reads it"),
            other => return Err(unsupported("compression", format!("of the unknown type {other}"))),
        };
        Err(unsupported(field, detail))
    }

    fn check_features(bytes: &[u8], features: u64) -> Result<(), OpenError> {
        let encryption = be32(bytes, 32);
        if encryption != 0 {
            return Err(unsupported("encryption", format!("the content is encrypted (method {encryption})"))
                .advise(
                    "decrypt it with `qemu-img convert --object secret,id=key,file=KEYFILE --image-opts \
                 driver=qcow2,encrypt.key-secret=key,file.filename=IMAGE -O vhdx IMAGE.vhdx`",
                ));
        }
        if features & CORRUPT != 0 {
            return Err(damaged("features", "the image is marked as corrupt".to_owned())
                .advise("repair it with `qemu-img check -f qcow2 -r all IMAGE`"));
        }
        if features & EXTERNAL_DATA != 0 {
            return Err(unsupported("features", "the image has an external data file")
                .advise(advice::convert_unnamed("qcow2")));
        }
        let known = DIRTY | COMPRESSION | EXTENDED_L2;
        if features & !known != 0 {
            return Err(unsupported("features", format!("unknown bits {:#x}", features & !known)));
        }
        Ok(())
    }
}

/// Opens a qcow2 image for reading. Its backing file is located through `lineage`.
///
/// # Errors
/// Fails if `access` is writable, the image is damaged or uses an unsupported feature, or its backing file
/// cannot be opened.
pub fn open(
    file: Arc<dyn BlockFile>,
    access: Access,
    env: &Arc<dyn Environment>,
    lineage: &Lineage,
) -> Result<Arc<dyn Disk>, OpenError> {
    if access == Access::ReadWrite {
        return Err(not_writable());
    }
    let header = Header::read(&*file)?;
    header.check_readable()?;
    header.check_length(&*file, Tail::MayBeShort)?;
    let storage = file.storage();
    let mut file = ImagoFile::new(file, "the image").map_err(|e| OpenError::io(Format::Qcow2, "file", e))?;
    // imago refuses the dirty bit, which a killed QEMU leaves. It marks only the reference counts as stale,
    // and reading does not use them. The bit is in the last byte of the big-endian field.
    if header.features & DIRTY != 0 {
        file.hide(79, 1);
    }
    let opened =
        guarded(|| Qcow2::<ImagoFile>::builder(file).backing(None).open(DenyImplicitOpenGate::default()));
    let inner = match opened {
        Ok(Ok(inner)) => FormatAccess::new(inner),
        Ok(Err(e)) => return Err(damaged("image", e.to_string())),
        Err(gave_up) => return Err(damaged("image", gave_up.to_owned())),
    };
    if inner.size() != header.size {
        return Err(damaged("size", format!("{} bytes in the header, {} read", header.size, inner.size())));
    }
    let cluster_size = u32::try_from(header.cluster_size).unwrap_or(1 << 21);
    let backing = header.backing.map(|backing| backing.open(lineage, env)).transpose()?;
    Ok(Arc::new(ImagoDisk::clustered(inner, storage, cluster_size, backing)))
}

/// The error for any attempt to change a qcow2 image.
pub fn not_writable() -> OpenError {
    OpenError::new(OpenErrorKind::NotWritable, Some(Format::Qcow2), "format", "qcow2 images are read-only")
        .advise("open it read-only, or convert it")
}

fn cannot_create() -> CreateError {
    CreateError::option(
        Format::Qcow2,
        "format",
        "qcow2",
        "it is read-only to the image commands; use vhdx, vhd or raw, or `qemu-img create`",
    )
}

/// Creating qcow2 images is not supported.
///
/// # Errors
/// Always fails.
pub fn create(
    _file: &dyn BlockFile,
    _options: &CreateOptions,
    _env: &dyn Environment,
) -> Result<(), CreateError> {
    Err(cannot_create())
}

/// Measuring is not supported, because qcow2 images cannot be created.
///
/// # Errors
/// Always fails.
pub fn measure(_options: &CreateOptions) -> Result<FileSize, CreateError> {
    Err(cannot_create())
}

/// Resizing qcow2 images is not supported.
///
/// # Errors
/// Always fails.
pub fn resize(_file: &Arc<dyn BlockFile>, _size: u64, _env: &Arc<dyn Environment>) -> Result<(), OpenError> {
    Err(unsupported("size", "qcow2 images are read-only"))
}

/// Describes a qcow2 image.
///
/// # Errors
/// As [`open`].
pub fn inspect(file: &Arc<dyn BlockFile>) -> Result<ImageInfo, OpenError> {
    let header = Header::read(&**file)?;
    let len = file.len().map_err(|e| OpenError::io(Format::Qcow2, "file", e))?;
    let mut info = ImageInfo::new(Format::Qcow2, header.size.next_multiple_of(512), len);
    info.subformat = Some(format!("version {}", header.version));
    info.block_size = Some(header.cluster_size);
    info.physical_sector = 4096;
    info.total_blocks = Some(header.size.div_ceil(header.cluster_size));
    info.parent = header.backing.map(|backing| ParentInfo { id: None, names: vec![backing.name] });
    if header.features & DIRTY != 0 {
        info.warnings.push(
            "it was not closed cleanly: its reference counts may be wrong, which does not affect reading"
                .to_owned(),
        );
    }
    if header.snapshots > 0 {
        info.warnings.push(format!("it has {} internal snapshots, which are ignored", header.snapshots));
    }
    Ok(info)
}

/// Checking is not supported, because imago has no consistency check.
///
/// # Errors
/// Always fails.
pub fn check(
    file: &Arc<dyn BlockFile>,
    _repair: bool,
    _env: &Arc<dyn Environment>,
) -> Result<CheckReport, OpenError> {
    Header::read(&**file)?.check_length(&**file, Tail::MayBeShort)?;
    Err(OpenError::unsupported(Format::Qcow2, "check", "checking qcow2 images is not supported")
        .advise("use `qemu-img check -f qcow2 IMAGE`"))
}
