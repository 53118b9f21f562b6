//! Decides what a file is: a raw disk, an image in some format, a compressed file or an archive.
//!
//! A guest can write any signature to a raw disk, and a file can have any name. So [`decide`] believes a
//! signature only if the name, the disk's state or the user confirms it, and believes "raw" only if they do
//! not contradict it. What to do with each kind of file, and what to advise, is left to the programs.

use std::fmt;
use std::path::Path;

/// A kind of file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "each variant is named after its format")]
pub enum Kind {
    Raw,
    Vhdx,
    Vhd,
    Qcow2,
    Vmdk,
    Vdi,
    Qed,
    Parallels,
    Ewf,
    Gzip,
    Xz,
    Zstd,
    Bzip2,
    Tar,
    Ova,
    Zip,
    SevenZip,
    Lzma,
    Lzip,
    Lz4,
    Lzop,
    Compress,
}

/// A kind, its title, its extensions, and the signatures with which it can begin.
type Row = (Kind, &'static str, &'static [&'static str], &'static [&'static [u8]]);

/// In the order of [`Kind`], which is also the order in which signatures are reported.
const KINDS: [Row; 22] = [
    (Kind::Raw, "raw", &["raw", "img", "bin", "iso"], &[]),
    (Kind::Vhdx, "VHDX", &["vhdx", "avhdx"], &[b"vhdxfile"]),
    (Kind::Vhd, "VHD", &["vhd", "avhd", "vpc"], &[b"conectix"]),
    (Kind::Qcow2, "qcow2", &["qcow2", "qcow"], &[b"QFI\xfb"]),
    (Kind::Vmdk, "VMDK", &["vmdk"], &[b"KDMV", b"COWD", b"# Disk DescriptorFile"]),
    (Kind::Vdi, "VDI", &["vdi"], &[]),
    (Kind::Qed, "QED", &["qed"], &[b"QED\0"]),
    (Kind::Parallels, "Parallels", &["hds"], &[b"WithoutFreeSpace", b"WithouFreSpacExt"]),
    (Kind::Ewf, "EWF (EnCase)", &["e01"], &[b"EVF\x09\x0d\x0a\xff\x00"]),
    (Kind::Gzip, "gzip", &["gz", "gzip", "tgz"], &[b"\x1f\x8b\x08"]),
    (Kind::Xz, "xz", &["xz", "txz"], &[b"\xfd7zXZ\0"]),
    (Kind::Zstd, "zstd", &["zst", "zstd", "tzst"], &[b"\x28\xb5\x2f\xfd"]),
    (Kind::Bzip2, "bzip2", &["bz2", "tbz", "tbz2"], &[b"BZh"]),
    (Kind::Tar, "tar", &["tar"], &[]),
    (Kind::Ova, "OVA", &["ova"], &[]),
    (Kind::Zip, "zip", &["zip"], &[b"PK\x03\x04"]),
    (Kind::SevenZip, "7z", &["7z"], &[b"7z\xbc\xaf\x27\x1c"]),
    (Kind::Lzma, "lzma", &["lzma"], &[b"\x5d\0\0"]),
    (Kind::Lzip, "lzip", &["lz"], &[b"LZIP"]),
    (Kind::Lz4, "lz4", &["lz4"], &[b"\x04\x22\x4d\x18", b"\x02\x21\x4c\x18"]),
    (Kind::Lzop, "lzop", &["lzo"], &[b"\x89LZO"]),
    (Kind::Compress, "compress", &["Z"], &[b"\x1f\x9d"]),
];

impl Kind {
    /// The kind that the extension of `path` indicates, ignoring case.
    #[must_use]
    pub fn named(path: &Path) -> Option<Self> {
        let extension = path.extension()?;
        KINDS.iter().find(|row| row.2.iter().any(|it| extension.eq_ignore_ascii_case(it))).map(|row| row.0)
    }

    /// The format's name in messages.
    #[must_use]
    pub const fn title(self) -> &'static str {
        KINDS[self as usize].1
    }

    /// The usual extension. For an image, it is also the format's name in options.
    #[must_use]
    pub const fn extension(self) -> &'static str {
        KINDS[self as usize].2[0]
    }

    /// The signatures with which such a file can begin.
    #[must_use]
    pub const fn signatures(self) -> &'static [&'static [u8]] {
        KINDS[self as usize].3
    }

    /// Whether it is a compressed file or an archive, as opposed to a disk or an image.
    #[must_use]
    pub const fn is_packed(self) -> bool {
        self as usize >= Self::Gzip as usize
    }

    /// Whether it is one of the compressions in which disk images are published.
    #[must_use]
    pub const fn is_common_compression(self) -> bool {
        matches!(self, Self::Gzip | Self::Xz | Self::Zstd | Self::Bzip2)
    }
}

/// Describes a file of this kind, as in "a zip archive".
impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let title = self.title();
        let article = if matches!(self, Self::Ewf | Self::Ova) { "an" } else { "a" };
        match self {
            Self::Tar | Self::Ova | Self::Zip | Self::SevenZip => write!(f, "{article} {title} archive"),
            _ if self.is_packed() => write!(f, "a file compressed by {title}"),
            _ => write!(f, "{article} {title} image"),
        }
    }
}

/// Whether `path` is named `NAME-flat.vmdk` or `NAME-f001.vmdk`, as VMware and QEMU name the raw data of a
/// VMDK.
#[must_use]
pub fn is_flat_extent(path: &Path) -> bool {
    let stem = path.file_stem().unwrap_or_default().to_string_lossy();
    let is_flat = |suffix: &str| suffix == "lat" || (suffix.len() >= 3 && suffix.parse::<u16>().is_ok());
    Kind::named(path) == Some(Kind::Vmdk) && stem.rsplit_once("-f").is_some_and(|(_, suffix)| is_flat(suffix))
}

/// The first and the last sector of a file, which hold all signatures.
#[derive(Clone, Debug, Default)]
pub struct Content {
    /// Up to 512 bytes.
    pub head: Vec<u8>,
    tail: Vec<u8>,
}

impl Content {
    /// Reads from a file of `len` bytes. `read` fills a buffer from an offset.
    ///
    /// # Errors
    /// Those of `read`.
    pub fn read<E>(len: u64, read: impl Fn(&mut [u8], u64) -> Result<(), E>) -> Result<Self, E> {
        let sector = |at| {
            let mut bytes = vec![0; len.min(512) as usize];
            read(&mut bytes, at).map(|()| bytes)
        };
        Ok(Self { head: sector(0)?, tail: sector(len.saturating_sub(512))? })
    }

    /// Whether the file has the signature of `kind`. Always true for raw, which has none.
    #[must_use]
    pub fn has(&self, kind: Kind) -> bool {
        let at = |bytes: &[u8], at, magic| bytes.get(at..).is_some_and(|rest: &[u8]| rest.starts_with(magic));
        kind.signatures().iter().any(|magic| self.head.starts_with(magic))
            || match kind {
                Kind::Raw => true,
                // A fixed VHD has only its footer, which Virtual PC before 2004 cut to 511 bytes.
                Kind::Vhd => [0, 1].into_iter().any(|offset| at(&self.tail, offset, kind.signatures()[0])),
                Kind::Vdi => at(&self.head, 0x40, b"\x7f\x10\xda\xbe"),
                // pzstd begins with a skippable frame (RFC 8878 §3.1.2).
                Kind::Zstd => matches!(self.head[..], [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..]),
                Kind::Tar => at(&self.head, 257, b"ustar") || self.has_tar_checksum() == Some(true),
                _ => false,
            }
    }

    /// The oldest tar format has no signature, but has the header's checksum: the octal sum of its bytes,
    /// with spaces in place of the checksum itself.
    fn has_tar_checksum(&self) -> Option<bool> {
        let (header, field) = (self.head.get(..512)?, self.head.get(148..156)?);
        let sum = |bytes: &[u8]| bytes.iter().copied().map(u32::from).sum::<u32>();
        let recorded = u32::from_str_radix(str::from_utf8(field).ok()?.trim_matches([' ', '\0']), 8).ok()?;
        Some(recorded == sum(header) - sum(field) + sum(&[b' '; 8]))
    }

    /// The kinds whose signatures the file has. There can be two: a guest controls the first bytes of a fixed
    /// VHD, and often the last bytes of another image.
    fn signatures(&self) -> impl Iterator<Item = Kind> {
        KINDS[1..].iter().map(|row| row.0).filter(|kind| self.has(*kind))
    }

    /// The kind on which the content agrees with a name that is not that of a raw disk.
    fn confirms(&self, named: Kind) -> Option<Kind> {
        // Downloads often have the extension of another compression, and an OVA may be compressed as a whole.
        let compression = || self.signatures().find(|kind| kind.is_common_compression());
        match named {
            Kind::Raw => None,
            Kind::Ova if self.has(Kind::Tar) => Some(named),
            _ if named == Kind::Ova || named.is_common_compression() => compression(),
            _ => self.has(named).then_some(named),
        }
    }
}

/// What a disk's state records about the file that was last served with it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Served {
    /// This very file was served as that kind.
    As(Kind),
    /// Another file was served as that kind, and this one may be a copy of it.
    Original(Kind),
    /// This file was served as a raw disk, and has another length now. It was resized or overwritten.
    Resized,
    /// Another file, of another length, was served as a raw disk.
    Replaced,
}

/// Why [`decide`] cannot tell what a file is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Doubt {
    /// It is said to be raw, but its name or its state confirms this signature.
    NotRaw(Kind),
    /// It is said to be raw, but has this signature and has replaced the raw disk that was served.
    Replaced(Kind),
    /// It has this signature, and other evidence contradicts that.
    Contradicted(Kind),
    /// It has this signature, and there is no other evidence. No file that it names may be opened.
    Unconfirmed(Kind),
    /// It has no signature, and nothing says that it is raw.
    NoSignature,
}

/// Decides what the file `path` is. `stated` is the format that the user gave, which for a compressed file
/// or an archive is that of the image inside.
///
/// # Errors
/// Fails if the evidence is contradictory or insufficient.
pub fn decide(
    path: &Path,
    content: &Content,
    stated: Option<Kind>,
    served: Option<Served>,
) -> Result<Kind, Doubt> {
    let named = Kind::named(path).filter(|_| !is_flat_extent(path));
    let confirmed = named.and_then(|named| content.confirms(named));
    let known = match served {
        Some(Served::As(kind)) if content.has(kind) => Some(kind),
        Some(Served::Original(kind)) if content.has(kind) && named.is_none_or(|it| it == kind) => Some(kind),
        _ => confirmed,
    };
    // An archive that a guest wrote to its raw disk is more likely than one that is named like a raw disk.
    let counts = |kind: &Kind| named != Some(Kind::Raw) || !kind.is_packed() || kind.is_common_compression();
    let mut signatures = content.signatures().filter(counts);
    match (stated, known, signatures.next()) {
        (_, Some(known), _) if known.is_packed() => Ok(known),
        (Some(Kind::Raw), Some(known), _) if known != Kind::Raw => Err(Doubt::NotRaw(known)),
        (Some(Kind::Raw), _, Some(found)) if served == Some(Served::Replaced) && !found.is_packed() => {
            Err(Doubt::Replaced(found))
        }
        (Some(stated), _, Some(found)) if found.is_packed() && !content.has(stated) => {
            Err(Doubt::Contradicted(found))
        }
        (Some(kind), ..) | (None, Some(kind), _) => Ok(kind),
        (None, None, Some(found)) => {
            let was_raw = matches!(served, Some(Served::Resized | Served::Replaced));
            let is_alone = named.is_none() && !was_raw && signatures.next().is_none();
            Err(if is_alone { Doubt::Unconfirmed(found) } else { Doubt::Contradicted(found) })
        }
        (None, None, None) if named.map_or(served == Some(Served::Resized), |it| it == Kind::Raw) => {
            Ok(Kind::Raw)
        }
        (None, None, None) => Err(Doubt::NoSignature),
    }
}

#[cfg(test)]
mod tests {
    use super::Doubt::{Contradicted, NoSignature, NotRaw, Unconfirmed};
    use super::Kind::{Gzip, Qcow2, Raw, Vhd, Vhdx, Zip};
    use super::Served::{As, Original, Replaced, Resized};
    use super::*;

    fn content(head: &[u8], tail: &[u8]) -> Content {
        Content { head: head.into(), tail: tail.into() }
    }

    #[test]
    fn each_kind_is_found_by_its_extensions_and_signatures() {
        for (index, (kind, _, extensions, signatures)) in KINDS.into_iter().enumerate() {
            assert_eq!(kind as usize, index);
            for name in extensions.iter().map(|extension| format!("a.{}", extension.to_uppercase())) {
                for signature in signatures {
                    assert_eq!(decide(name.as_ref(), &content(signature, b""), None, None), Ok(kind));
                    assert_ne!(decide(name.as_ref(), &content(signature, b""), Some(Raw), None), Ok(Raw));
                }
            }
        }
    }

    #[test]
    fn extension_decides_between_two_signatures() {
        let both = content(b"vhdxfile", b"conectix");
        for (name, expected) in [("a.vhd", Ok(Vhd)), ("a.vhdx", Ok(Vhdx)), ("a", Err(Contradicted(Vhdx)))] {
            assert_eq!(decide(name.as_ref(), &both, None, None), expected, "{name}");
        }
    }

    #[test]
    fn name_of_flat_extent_does_not_confirm_a_descriptor() {
        let descriptor = content(b"# Disk DescriptorFile", b"");
        for name in ["a-flat.vmdk", "a-f001.vmdk"] {
            assert_eq!(decide(name.as_ref(), &descriptor, None, None), Err(Unconfirmed(Kind::Vmdk)));
            assert_eq!(decide(name.as_ref(), &descriptor, Some(Raw), None), Ok(Raw));
        }
    }

    #[test]
    fn signature_needs_other_evidence() {
        let (qcow2, none) = ("QFI", "");
        for (name, head, stated, served, expected) in [
            ("a", qcow2, None, None, Err(Unconfirmed(Qcow2))),
            ("a", qcow2, None, Some(As(Raw)), Ok(Raw)),
            ("a", qcow2, None, Some(Original(Raw)), Ok(Raw)),
            ("a", qcow2, None, Some(Original(Qcow2)), Ok(Qcow2)),
            ("a", qcow2, None, Some(Resized), Err(Contradicted(Qcow2))),
            ("a", qcow2, Some(Raw), Some(Resized), Ok(Raw)),
            ("a", qcow2, Some(Raw), Some(Replaced), Err(Doubt::Replaced(Qcow2))),
            ("a", qcow2, Some(Raw), Some(As(Qcow2)), Err(NotRaw(Qcow2))),
            ("a", qcow2, Some(Qcow2), Some(As(Raw)), Ok(Qcow2)),
            ("a", none, None, Some(As(Qcow2)), Err(NoSignature)),
            ("a", none, None, Some(Resized), Ok(Raw)),
            ("a.img", qcow2, None, None, Err(Contradicted(Qcow2))),
            ("a.img", qcow2, Some(Raw), None, Ok(Raw)),
            ("a.img", qcow2, Some(Raw), Some(Original(Qcow2)), Ok(Raw)),
            ("a.img", "gzip", None, None, Err(Contradicted(Gzip))),
            ("a.img", "zip", None, None, Ok(Raw)),
            ("a.vhd", qcow2, None, None, Err(Contradicted(Qcow2))),
            ("a.vhd", none, None, None, Err(NoSignature)),
            ("a.qcow2", qcow2, Some(Raw), Some(Original(Raw)), Err(NotRaw(Qcow2))),
            ("a.qcow2", qcow2, Some(Raw), Some(As(Raw)), Ok(Raw)),
            ("a.qcow2", "gzip", Some(Qcow2), None, Err(Contradicted(Gzip))),
            ("a.xz", "gzip", Some(Qcow2), None, Ok(Gzip)),
        ] {
            let signature = match head {
                "QFI" => Qcow2.signatures()[0],
                "gzip" => Gzip.signatures()[0],
                "zip" => Zip.signatures()[0],
                _ => b"",
            };
            let decided = decide(name.as_ref(), &content(signature, b""), stated, served);
            assert_eq!(decided, expected, "{name} {head} {stated:?} {served:?}");
        }
    }
}
