//! Finds the disk of an OVA, and verifies its manifest (DMTF DSP0243 §5). The certificate is not checked.
//!
//! The names of archive members are used only for lookups, never as paths on the host.

use std::cell::Cell;
use std::io::{self, Read, Seek, SeekFrom};
use std::ops::Range;
use std::path::{Path, PathBuf};

use data_encoding::HEXLOWER_PERMISSIVE;
use percent_encoding::percent_decode_str;
use roxmltree::{Document, Node};
use sha2::digest::Digest;

use super::unpack::{Section, stream};
use super::{Report, UnpackError};
use crate::image::content::Container;
use crate::image::{BlockFile, advice};
use crate::limits::{OVA_FILES_MAX, OVA_METADATA_LEN_MAX};

fn unreadable(source: io::Error) -> UnpackError {
    UnpackError::Read { container: Container::Ova, source }
}

fn invalid(reason: impl Into<String>) -> UnpackError {
    UnpackError::Ova(reason.into())
}

/// The error for an OVA at `path` that may be intact, but whose disk must be extracted by hand.
fn unsupported(path: &Path, reason: impl Into<String>) -> UnpackError {
    UnpackError::Unsupported { reason: reason.into(), command: advice::extract(path, &[]) }
}

/// A regular file in the archive.
struct Member {
    name: String,
    data: Range<u64>,
}

/// Whether `tar --sparse` has left out the holes of this member. Its data is then not the file's content.
fn is_sparse(entry: &mut tar::Entry<'_, Headers<'_>>) -> io::Result<bool> {
    let kind = entry.header().entry_type();
    if !kind.is_file() {
        return Ok(kind.is_gnu_sparse());
    }
    let mut extensions = entry.pax_extensions()?.into_iter().flatten().flatten();
    Ok(extensions.any(|extension| extension.key_bytes().starts_with(b"GNU.sparse.")))
}

/// Limits the bytes of tar headers that are read, because the tar library keeps long names and extended
/// headers in memory, whatever their length.
struct Headers<'a> {
    section: Section<'a>,
    allowed: u64,
}

impl Read for Headers<'_> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let len = self.section.read(buf)?;
        self.allowed = self
            .allowed
            .checked_sub(len as u64)
            .ok_or_else(|| io::Error::other("its headers are too long"))?;
        Ok(len)
    }
}

impl Seek for Headers<'_> {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let at = match to {
            SeekFrom::Start(at) => Some(at),
            SeekFrom::Current(by) => self.section.at.get().checked_add_signed(by),
            SeekFrom::End(by) => self.section.end.checked_add_signed(by),
        };
        self.section.at.set(at.ok_or(io::ErrorKind::InvalidInput)?);
        Ok(self.section.at.get())
    }
}

struct Members {
    files: Vec<Member>,
    /// Whether there are also sparse members, which cannot be read.
    has_sparse: bool,
}

impl Members {
    fn read(file: &dyn BlockFile) -> io::Result<Self> {
        let (at, end) = (Cell::new(0), file.len()?);
        let headers = Headers { section: Section { file, at: &at, end }, allowed: OVA_METADATA_LEN_MAX };
        let (mut archive, mut members) = (tar::Archive::new(headers), Vec::new());
        let mut has_sparse = false;
        for entry in archive.entries_with_seek()? {
            let mut entry = entry?;
            let name = String::from_utf8_lossy(&entry.path_bytes()).into_owned();
            if is_sparse(&mut entry)? {
                has_sparse = true;
            } else if entry.header().entry_type().is_file() {
                let data = entry.raw_file_position()..entry.raw_file_position().saturating_add(entry.size());
                if data.end > end {
                    return Err(io::Error::other(format!("the archive ends within {name:?}")));
                }
                if members.len() == OVA_FILES_MAX {
                    return Err(io::Error::other(format!("it has more than {OVA_FILES_MAX} files")));
                }
                members.push(Member { name, data });
            }
        }
        Ok(Self { files: members, has_sparse })
    }

    /// The member that the descriptor or the manifest calls `name`. If several have that name, the last one
    /// wins, as with `tar`. Names are relative to the descriptor's directory, or to the top of the archive.
    fn find(&self, name: &str) -> Result<&Member, UnpackError> {
        let folder = self.first("ovf").and_then(|descriptor| descriptor.name.rsplit_once('/'));
        let exactly = |name: &str| {
            self.files
                .iter()
                .rfind(|member| member.name.trim_start_matches("./") == name.trim_start_matches("./"))
        };
        let named = |name: &str| {
            let beside = |(folder, _)| exactly(&format!("{folder}/{}", name.trim_start_matches("./")));
            folder.and_then(beside).or_else(|| exactly(name))
        };
        let found = named(name).or_else(|| named(&percent_decode_str(name).decode_utf8_lossy()));
        found.ok_or_else(|| invalid(format!("the OVA lacks {name:?} as a regular file; it may be truncated")))
    }

    /// The first member with this extension.
    fn first(&self, extension: &str) -> Option<&Member> {
        let is_it = |member: &&Member| {
            let path = Path::new(&member.name);
            // Skip `._NAME` members, in which macOS stores the attributes of the file `NAME`.
            let is_attributes =
                path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"._"));
            !is_attributes && path.extension().is_some_and(|found| found.eq_ignore_ascii_case(extension))
        };
        self.files.iter().find(is_it)
    }

    /// The content of the first member with this extension.
    fn text(&self, file: &dyn BlockFile, extension: &str) -> Result<Option<String>, UnpackError> {
        let Some(Member { name, data }) = self.first(extension) else { return Ok(None) };
        if data.end - data.start > OVA_METADATA_LEN_MAX {
            return Err(invalid(format!("{name:?} in the OVA is too long")));
        }
        let mut bytes = Vec::new();
        Section { file, at: &Cell::new(data.start), end: data.end }
            .read_to_end(&mut bytes)
            .map_err(unreadable)?;
        Ok(Some(String::from_utf8_lossy(&bytes).trim_start_matches('\u{feff}').to_owned()))
    }
}

/// Computes the digest of a range of a file.
type Hash = fn(&dyn BlockFile, Range<u64>, Report<'_>) -> Result<Vec<u8>, UnpackError>;

fn hash<D: Digest>(
    file: &dyn BlockFile,
    data: Range<u64>,
    report: Report<'_>,
) -> Result<Vec<u8>, UnpackError> {
    let mut digest = D::new();
    stream((Container::Ova, file, data), ("verifying", report), &mut |chunk| {
        digest.update(chunk);
        Ok(())
    })?;
    Ok(digest.finalize().to_vec())
}

/// A line of the manifest, such as `SHA256(disk.vmdk)= 12ab...`.
struct Expected {
    name: String,
    data: Range<u64>,
    hash: Hash,
    digest: Vec<u8>,
}

impl Expected {
    fn parse(line: &str, members: &Members, path: &Path) -> Result<Self, UnpackError> {
        let parts = || {
            let (algorithm, rest) = line.split_once('(')?;
            let (name, digest) = rest.rsplit_once(')')?;
            let digest =
                HEXLOWER_PERMISSIVE.decode(digest.trim().strip_prefix('=')?.trim().as_bytes()).ok()?;
            // OpenSSL 3 prints the names with "SHA2-".
            let hash: Hash = match &*algorithm.trim().to_ascii_uppercase() {
                "SHA1" => hash::<sha1::Sha1>,
                "SHA256" | "SHA2-256" => hash::<sha2::Sha256>,
                "SHA512" | "SHA2-512" => hash::<sha2::Sha512>,
                _ => return None,
            };
            Some((name, hash, digest))
        };
        let (name, hash, digest) = parts().ok_or_else(|| {
            unsupported(
                path,
                format!(
                    "the OVA's manifest has a line that is no SHA1, SHA256 or SHA512 digest: {:?}",
                    line.chars().take(200).collect::<String>()
                ),
            )
        })?;
        Ok(Self { name: name.into(), data: members.find(name)?.data.clone(), hash, digest })
    }
}

/// An OVA with one disk.
pub(super) struct Appliance {
    /// The name from which the disk's format is detected.
    pub(super) disk_name: PathBuf,
    pub(super) disk: Range<u64>,
    manifest: Vec<Expected>,
}

/// Returns the attribute `name`. Ignores XML namespaces, because they differ between OVF versions.
fn attribute<'a>(node: Node<'a, '_>, name: &str) -> Option<&'a str> {
    node.attributes().find(|attribute| attribute.name() == name).map(|attribute| attribute.value())
}

impl Appliance {
    /// Reads the metadata of the OVA in `file`, which the user knows as `path`.
    pub(super) fn read(file: &dyn BlockFile, path: &Path) -> Result<Self, UnpackError> {
        let members = Members::read(file).map_err(unreadable)?;
        if members.has_sparse {
            return Err(unsupported(path, "the OVA stores sparse files, which is not supported"));
        }
        let descriptor =
            members.text(file, "ovf")?.ok_or_else(|| unsupported(path, "the OVA has no .ovf descriptor"))?;
        let descriptor = Document::parse(&descriptor)
            .map_err(|error| unsupported(path, format!("the OVA's descriptor: {error}")))?;
        let elements = |name| descriptor.descendants().filter(move |node| node.tag_name().name() == name);
        if elements("Disk").any(|disk| attribute(disk, "parentRef").is_some_and(|parent| !parent.is_empty()))
        {
            return Err(invalid(
                "the OVA has a disk with only the changes to another, which is not supported",
            ));
        }
        let checksums = members.text(file, "mf")?;
        let mut disks = Vec::new();
        // Skip disks without a `fileRef`, which are empty.
        for id in elements("Disk").filter_map(|disk| attribute(disk, "fileRef")).take(OVA_FILES_MAX) {
            let reference = elements("File").find(|file| attribute(*file, "id") == Some(id));
            let Some((reference, name)) = reference.and_then(|it| Some((it, attribute(it, "href")?))) else {
                return Err(invalid(format!("the OVA's descriptor has no file for the disk {id:?}")));
            };
            if attribute(reference, "chunkSize").is_some() {
                return Err(unsupported(
                    path,
                    format!("the OVA has split {name:?} into chunks, which must be joined with `cat`"),
                ));
            }
            let member = members.find(name)?;
            // Check the declared size only if there is no manifest, whose digests are more reliable.
            let size = attribute(reference, "size")
                .filter(|_| checksums.is_none())
                .and_then(|size| size.parse().ok());
            if size > Some(member.data.end - member.data.start) {
                return Err(invalid(format!("{name:?} is shorter than the OVA's descriptor says")));
            }
            disks.push((member, attribute(reference, "compression") == Some("gzip")));
        }
        let (disk, is_compressed) = match disks[..] {
            [] => return Err(invalid("the OVA has no disk")),
            [disk] => disk,
            _ => {
                let names: Vec<_> = disks.iter().map(|(member, _)| &*member.name).collect();
                return Err(invalid(format!(
                    "the OVA has {} disks, and an image holds one; extract them with {}, and copy each by itself",
                    names.len(),
                    advice::extract(path, &names)
                )));
            }
        };
        let mut manifest: Vec<Expected> = Vec::new();
        if let Some(text) = checksums {
            for line in text.lines().map(str::trim).filter(|line| !line.is_empty()) {
                let expected = Expected::parse(line, &members, path)?;
                // Skip a manifest's digest of itself, which cannot be right. `sha256sum * > NAME.mf` writes one.
                if members.first("mf").is_some_and(|own| own.data == expected.data) {
                    continue;
                }
                // Each digest costs a pass over the member, so allow only as many as there are algorithms.
                if manifest.iter().filter(|other| other.data == expected.data).count() == 3 {
                    return Err(invalid(format!(
                        "the OVA's manifest has too many digests of {:?}",
                        expected.name
                    )));
                }
                manifest.push(expected);
            }
            if manifest.iter().all(|expected| expected.data != disk.data) {
                return Err(unsupported(
                    path,
                    format!("the OVA's manifest has no digest of {:?}", disk.name),
                ));
            }
        }
        let suffix =
            if is_compressed && !disk.name.to_ascii_lowercase().ends_with(".gz") { ".gz" } else { "" };
        Ok(Self { disk_name: format!("{}{suffix}", disk.name).into(), disk: disk.data.clone(), manifest })
    }

    /// Compares the members with the digests in the manifest, if there is one.
    pub(super) fn verify(&self, file: &dyn BlockFile, report: Report<'_>) -> Result<(), UnpackError> {
        for Expected { name, data, hash, digest } in &self.manifest {
            if hash(file, data.clone(), report)? != *digest {
                return Err(invalid(format!(
                    "{name:?} does not match its digest in the OVA's manifest; download the OVA again"
                )));
            }
        }
        Ok(())
    }
}
