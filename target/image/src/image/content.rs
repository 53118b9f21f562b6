//! Recognizes files that have no [`Format`]: VMDK and VDI images, compressed files, archives and unsupported
//! image formats.
//!
//! The file name and the content must agree, because a guest can write any header to a raw disk.

use std::path::{Path, PathBuf};

use super::{Format, OpenError, OpenErrorKind, advice, vmdk};

/// Offset and bytes of a signature.
type Signature = (usize, &'static [u8]);

const VDI: Signature = (0x40, b"\x7f\x10\xda\xbe");
const TAR: Signature = (257, b"ustar");

/// Formats that are recognised but not supported: signature, description, and QEMU's name for the format if
/// QEMU can read it.
const UNSUPPORTED: &[(Signature, &str, Option<&str>)] = &[
    ((0, b"QED\0"), "a QED image", Some("qed")),
    ((0, b"WithoutFreeSpace"), "a Parallels image", Some("parallels")),
    ((0, b"WithouFreSpacExt"), "a Parallels image", Some("parallels")),
    ((0, b"EVF\x09\x0d\x0a\xff\x00"), "an EWF (EnCase) image", None),
];

/// Compression formats that are recognised but not read: signature, name, extension, and the command that
/// unpacks them.
const OTHER_COMPRESSIONS: &[(Signature, &str, &str, &str)] = &[
    ((0, b"\x5d\0\0"), "lzma", "lzma", "xz -dk"),
    ((0, b"LZIP"), "lzip", "lz", "lzip -dk"),
    ((0, b"\x04\x22\x4d\x18"), "lz4", "lz4", "lz4 -dm"),
    ((0, b"\x02\x21\x4c\x18"), "lz4", "lz4", "lz4 -dm"),
    ((0, b"\x89LZO"), "lzop", "lzo", "lzop -d"),
    ((0, b"\x1f\x9d"), "compress", "Z", "gzip -dk"),
];

/// Archives other than tar: signature, name and extension in one, and the command that extracts them without overwriting a file.
const ARCHIVES: &[(Signature, &str, &str)] =
    &[((0, b"PK\x03\x04"), "zip", "unzip -n"), ((0, b"7z\xbc\xaf\x27\x1c"), "7z", "7z x -aos")];

/// The extensions of containers, each with the extension that replaces it in the name of the unpacked file.
const EXTENSIONS: &[(&str, Container, &str)] = &[
    ("gz", Container::Gzip, ""),
    ("gzip", Container::Gzip, ""),
    ("tgz", Container::Gzip, "tar"),
    ("xz", Container::Xz, ""),
    ("txz", Container::Xz, "tar"),
    ("zst", Container::Zstd, ""),
    ("zstd", Container::Zstd, ""),
    ("tzst", Container::Zstd, "tar"),
    ("bz2", Container::Bzip2, ""),
    ("tbz", Container::Bzip2, "tar"),
    ("tbz2", Container::Bzip2, "tar"),
    // Some appliances are compressed as a whole, and keep their extension.
    ("ova", Container::Ova, "ova"),
];

fn has(head: &[u8], (at, magic): Signature) -> bool {
    head.get(at..).is_some_and(|rest| rest.starts_with(magic))
}

fn is_named(path: &Path, extension: &str) -> bool {
    path.extension().is_some_and(|found| found.eq_ignore_ascii_case(extension))
}

/// A file from which an image must be unpacked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Container {
    Gzip,
    Xz,
    Zstd,
    Bzip2,
    Ova,
}

impl Container {
    const COMPRESSIONS: [Self; 4] = [Self::Gzip, Self::Xz, Self::Zstd, Self::Bzip2];

    /// The container type's name, file extension and signature.
    const fn facts(self) -> (&'static str, &'static str, Signature) {
        match self {
            Self::Gzip => ("gzip", "gz", (0, b"\x1f\x8b\x08")),
            Self::Xz => ("xz", "xz", (0, b"\xfd7zXZ\0")),
            Self::Zstd => ("zstd", "zst", (0, b"\x28\xb5\x2f\xfd")),
            Self::Bzip2 => ("bzip2", "bz2", (0, b"BZh")),
            Self::Ova => ("OVA", "ova", TAR),
        }
    }

    pub const fn name(self) -> &'static str {
        self.facts().0
    }

    #[cfg(feature = "decompress")]
    pub(super) const fn signature(self) -> &'static [u8] {
        self.facts().2.1
    }

    /// The container that the extension of `path` indicates, and the extension of the file inside it.
    fn named(path: &Path) -> Option<(Self, &'static str)> {
        EXTENSIONS
            .iter()
            .find(|(name, ..)| is_named(path, name))
            .map(|&(_, container, inner)| (container, inner))
    }

    /// Detects the container type of the file `path`, whose first bytes are `head`. The name must be that of
    /// a container, which rules out a raw disk; the content then decides which.
    pub fn of(head: &[u8], path: &Path) -> Option<Self> {
        match Self::named(path)? {
            (Self::Ova, _) if is_tar(head) => Some(Self::Ova),
            _ => compression(head),
        }
    }

    /// The name of the file that decompressing `path` gives.
    pub fn inner(path: &Path) -> PathBuf {
        path.with_extension(Self::named(path).map_or("", |(_, inner)| inner))
    }
}

/// The command that unpacks the container at `path` next to it, and keeps it.
pub fn unpack_command(path: &Path) -> String {
    let program = match Container::named(path) {
        Some((Container::Gzip, "")) => "gzip -dk",
        Some((Container::Xz, "")) => "xz -dk",
        // Without `--long`, zstd refuses windows above 128 MiB.
        Some((Container::Zstd, "")) => "zstd -dk --long=31",
        Some((Container::Bzip2, "")) => "bzip2 -dk",
        _ => return advice::extract(path, &[]),
    };
    advice::command(program, &[path])
}

fn has_vmdk_signature(head: &[u8]) -> bool {
    [b"KDMV", b"COWD", vmdk::SIGNATURE].iter().any(|signature| head.starts_with(signature))
}

/// Whether `head` begins a VMDK descriptor that lacks its first line, a comment. QEMU accepts that.
fn is_bare_descriptor(head: &[u8]) -> bool {
    let mut lines = head.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii);
    lines
        .find(|line| !line.is_empty() && !line.starts_with(b"#"))
        .is_some_and(|it| it.starts_with(b"version="))
}

/// Whether `head` begins a tar archive. The oldest format has no signature, but has the header's checksum:
/// the octal sum of its bytes, with spaces in place of the checksum itself.
pub fn is_tar(head: &[u8]) -> bool {
    let has_checksum = || {
        let (header, field) = (head.get(..512)?, head.get(148..156)?);
        let sum = |bytes: &[u8]| bytes.iter().copied().map(u32::from).sum::<u32>();
        let recorded = u32::from_str_radix(str::from_utf8(field).ok()?.trim_matches([' ', '\0']), 8).ok()?;
        Some(recorded == sum(header) - sum(field) + sum(&[b' '; 8]))
    };
    has(head, TAR) || has_checksum() == Some(true)
}

/// Whether name and content agree that the file is compressed in a format that is not read, such as lzma or
/// zip.
pub fn has_other_compression(head: &[u8], path: &Path) -> bool {
    let agree = |signature, extension| has(head, signature) && is_named(path, extension);
    OTHER_COMPRESSIONS.iter().any(|&(signature, _, extension, _)| agree(signature, extension))
        || ARCHIVES.iter().any(|&(signature, extension, _)| agree(signature, extension))
}

/// Whether name and content agree that the file is a tar archive.
pub fn is_named_tar(head: &[u8], path: &Path) -> bool {
    is_tar(head) && is_named(path, "tar")
}

/// Returns an error with a suggested remedy if `head`, the start of the file, has the signature of a known
/// file type that is not a [`Format`].
pub(super) fn refuse(head: &[u8], path: &Path) -> Option<OpenError> {
    let (detail, advice) = describe(head, path)?;
    let error = OpenError::new(OpenErrorKind::Unsupported, None, "content", format!("this is {detail}"));
    Some(error.advise(advice))
}

/// Returns an error if the file is compressed, and so cannot be opened in the format that was specified.
pub(super) fn refuse_compressed(head: &[u8], path: &Path) -> Option<OpenError> {
    compression(head).and_then(|_| refuse(head, path))
}

/// Detects the compression format from the signature at the start of `head`.
pub(super) fn compression(head: &[u8]) -> Option<Container> {
    // pzstd begins with a skippable frame (RFC 8878 §3.1.2).
    if matches!(head, [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..]) {
        return Some(Container::Zstd);
    }
    Container::COMPRESSIONS.into_iter().find(|container| has(head, container.facts().2))
}

/// Whether `head` begins a compressed file or an archive of any known kind.
pub fn is_packed(head: &[u8]) -> bool {
    compression(head).is_some() || describe_packed(head, Path::new("")).is_some()
}

/// Describes a file whose extension should be `extension`, and advises renaming it.
fn misnamed(what: &str, path: &Path, extension: &str) -> (String, String) {
    let command = advice::command("mv -n", &[path, &advice::with_suffix(path, extension)]);
    (format!("{what} with another extension"), format!("add .{extension} to its name, with {command}"))
}

/// Describes an archive, or a file in one of the `OTHER_COMPRESSIONS`.
fn describe_packed(head: &[u8], path: &Path) -> Option<(String, String)> {
    let archive = |name: &str, command: String| {
        Some((format!("a {name} archive"), format!("extract the image first, with {command}")))
    };
    if is_tar(head) {
        return archive("tar", advice::extract(path, &[]));
    }
    if let Some((_, name, program)) = ARCHIVES.iter().find(|(signature, ..)| has(head, *signature)) {
        return archive(name, advice::command(program, &[path]));
    }
    let (_, name, extension, program) =
        OTHER_COMPRESSIONS.iter().find(|(signature, ..)| has(head, *signature))?;
    let what = format!("a file compressed by {name}");
    Some(match is_named(path, extension) {
        true => (what, format!("unpack it first, with {}", advice::command(program, &[path]))),
        false => misnamed(&what, path, extension),
    })
}

/// Says what the file is, and what to do with it. Raw is never suggested for compressed bytes: a server
/// would start, and its disk would be useless.
fn describe(head: &[u8], path: &Path) -> Option<(String, String)> {
    let or_raw = |(what, advice): (String, String)| {
        Some((what, format!("{advice}; if it is a raw disk, specify the format raw (format=raw, or -f raw)")))
    };
    if let Some(container) = Container::of(head, path) {
        let inner = Container::inner(path);
        if is_named(&inner, "tar") {
            let advice = format!("extract the image first, with {}", advice::extract(path, &[]));
            return Some((format!("a tar archive compressed by {}", container.name()), advice));
        }
        let advice = advice::copy_container(path, &inner);
        return Some((format!("an image packed as {}, which can only be copied", container.name()), advice));
    }
    for (is_it, what, extension) in
        [(has_vmdk_signature(head), "a VMDK image", "vmdk"), (has(head, VDI), "a VDI image", "vdi")]
    {
        match (is_it, is_named(path, extension)) {
            (true, true) => {
                return or_raw((format!("{what}, which can only be copied"), advice::serve_vmdk(path)));
            }
            (true, false) => return or_raw(misnamed(what, path, extension)),
            (false, _) => {}
        }
    }
    if let Some((name, extension, _)) = compression(head).map(Container::facts) {
        return Some(misnamed(&format!("a file compressed by {name}"), path, extension));
    }
    if let Some((_, what, qemu)) = UNSUPPORTED.iter().find(|(signature, ..)| has(head, *signature)) {
        let advice = qemu.map(|name| advice::convert_with_qemu(path, name));
        let advice = advice.unwrap_or_else(|| "export it as a raw image first".into());
        return or_raw((format!("{what}, which is not supported"), advice));
    }
    if is_named(path, "vmdk") && is_bare_descriptor(head) {
        let what = "a VMDK descriptor without its first line, which is not supported";
        return Some((what.into(), advice::convert_with_qemu(path, "vmdk")));
    }
    // A guest may have written a backup directly to its raw disk.
    if Format::of_extension(path) == Some(Format::Raw) {
        return None;
    }
    describe_packed(head, path).or_else(|| {
        let (container, inner) = Container::named(path)?;
        let what = format!("named like a file packed as {}, but lacks that signature", container.name());
        if !inner.is_empty() {
            return Some((what, "download it again".into()));
        }
        let command = advice::command("mv -n", &[path, &Container::inner(path)]);
        Some((
            what,
            format!("download it again or, if it has been unpacked already, rename it with {command}"),
        ))
    })
}
