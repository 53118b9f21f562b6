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

/// Archive signatures. They are ignored if the file name extension indicates a raw image, since a guest may
/// have written a backup archive directly to its disk.
const ARCHIVES: &[(Signature, &str)] =
    &[(TAR, "tar"), ((0, b"PK\x03\x04"), "zip"), ((0, b"7z\xbc\xaf\x27\x1c"), "7z")];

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
    const ALL: [Self; 5] = [Self::Gzip, Self::Xz, Self::Zstd, Self::Bzip2, Self::Ova];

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

    /// Detects the container type of the file `path`, whose first bytes are `head`.
    pub fn of(head: &[u8], path: &Path) -> Option<Self> {
        let container = Self::ALL.into_iter().find(|container| is_named(path, container.facts().1))?;
        // pzstd begins with a skippable frame (RFC 8878 §3.1.2).
        let is_skippable = container == Self::Zstd && matches!(head, [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..]);
        (is_skippable || has(head, container.facts().2)).then_some(container)
    }

    /// The name of the decompressed file: `path` without its last extension.
    pub fn inner(path: &Path) -> PathBuf {
        path.with_extension("")
    }
}

fn has_vmdk_signature(head: &[u8]) -> bool {
    [b"KDMV", b"COWD", vmdk::SIGNATURE].iter().any(|signature| head.starts_with(signature))
}

/// Whether `head` begins a tar archive.
pub fn is_tar(head: &[u8]) -> bool {
    has(head, TAR)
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
    Container::ALL
        .into_iter()
        .find(|container| *container != Container::Ova && has(head, container.facts().2))
}

fn describe(head: &[u8], path: &Path) -> Option<(String, String)> {
    let or_raw = |advice: &str| format!("{advice}; if it is a raw disk, specify the format raw");
    let misnamed = |what: &str, extension: &str| {
        Some((format!("{what} with another extension"), or_raw(&format!("add .{extension} to its name"))))
    };
    if let Some(container) = Container::of(head, path) {
        let advice = advice::copy_container(path, &Container::inner(path));
        return Some((format!("an image packed as {}, which can only be copied", container.name()), advice));
    }
    for (is_it, what, extension) in
        [(has_vmdk_signature(head), "a VMDK image", "vmdk"), (has(head, VDI), "a VDI image", "vdi")]
    {
        match (is_it, is_named(path, extension)) {
            (true, true) => {
                return Some((
                    format!("{what}, which can only be copied"),
                    or_raw(&advice::serve_vmdk(path)),
                ));
            }
            (true, false) => return misnamed(what, extension),
            (false, _) => {}
        }
    }
    if let Some((name, extension, _)) = compression(head).map(Container::facts) {
        return misnamed(&format!("a file compressed by {name}"), extension);
    }
    if let Some((_, what, qemu)) = UNSUPPORTED.iter().find(|(signature, ..)| has(head, *signature)) {
        let advice = qemu.map(|name| advice::convert_with_qemu(path, name));
        let advice = or_raw(advice.as_deref().unwrap_or("export it as a raw image first"));
        return Some((format!("{what}, which is not supported"), advice));
    }
    let (_, archive) = ARCHIVES.iter().find(|(signature, _)| has(head, *signature))?;
    let command = if is_tar(head) { format!(", with {}", advice::extract(path, &[])) } else { String::new() };
    (Format::of_extension(path) != Some(Format::Raw))
        .then(|| (format!("a {archive} archive"), or_raw(&format!("extract the image first{command}"))))
}
