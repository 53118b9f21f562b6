//! Reads VMDK images with flat extents through imago, as a source for copies. VMDK is not a
//! [`Format`](super::Format).
//!
//! imago supports neither sparse extents nor snapshots. It also rejects the descriptors that VMware writes,
//! for keys such as `encoding` and the extent type `VMFS`, so it gets a reduced copy of the descriptor.

use std::io;
use std::path::Path;
use std::sync::Arc;

use imago::format::gate::ImplicitOpenGate;
use imago::vmdk::Vmdk;
use imago::{FormatAccess, FormatDriverBuilder, Mapping, StorageOpenOptions};

use super::imago_disk::{ImagoDisk, SIZE_MAX, guarded};
use super::imago_file::ImagoFile;
use super::{BlockFile, Disk, Lineage, MemoryFile, OpenError, OpenErrorKind, advice};

/// The signature at the start of a descriptor file.
pub(super) const SIGNATURE: &[u8] = b"# Disk DescriptorFile";

const DESCRIPTOR_LEN_MAX: u64 = 1 << 20;
/// Maximum extents per image, since each keeps a file open. Enough for 8 TiB in extents of 2 GiB.
const EXTENTS_MAX: usize = 4096;

fn error(kind: OpenErrorKind, detail: impl ToString) -> OpenError {
    OpenError::new(kind, None, "VMDK", detail.to_string())
}

/// Opens the VMDK image in `file`, locating its extent files through `lineage`. Returns `None` for a sparse
/// image or a snapshot, which must be read through QEMU.
pub fn open(file: &dyn BlockFile, lineage: &Lineage) -> Result<Option<Arc<dyn Disk>>, OpenError> {
    let failed = |e| error(OpenErrorKind::Io, e);
    let len = file.len().map_err(failed)?;
    let mut text = vec![0; usize::try_from(len.min(DESCRIPTOR_LEN_MAX)).unwrap_or(0)];
    file.read_exact_at(&mut text, 0).map_err(failed)?;
    if !text.starts_with(SIGNATURE) {
        return Ok(None);
    }
    if len > DESCRIPTOR_LEN_MAX {
        return Err(error(OpenErrorKind::Damaged, format_args!("the descriptor is {len} bytes long")));
    }
    let reduced = reduce(&String::from_utf8_lossy(&text));
    let Some(reduced) = reduced.map_err(|detail| error(OpenErrorKind::Unsupported, detail))? else {
        return Ok(None);
    };
    let descriptor = MemoryFile::with_len(0);
    descriptor.write_all_at(reduced.as_bytes(), 0).map_err(failed)?;
    let descriptor = ImagoFile::new(Arc::new(descriptor), "descriptor").map_err(failed)?;
    let opened = guarded(|| {
        let image = FormatAccess::new(Vmdk::<ImagoFile>::builder(descriptor).open(Extents(lineage))?);
        check_extents(&image)?;
        Ok(image)
    });
    let damaged = |detail: &dyn ToString| error(OpenErrorKind::Damaged, detail.to_string());
    let image = opened.map_err(|e| damaged(&e))?.map_err(|e| damaged(&e))?;
    Ok(Some(Arc::new(ImagoDisk::flat(image, file.storage()))))
}

/// Strips a descriptor down to the version and extent lines, in the form that imago accepts. Other lines are
/// blanked, to preserve line numbers. Returns `None` if only QEMU can read the image, and an error that names
/// any unsupported feature.
fn reduce(descriptor: &str) -> Result<Option<String>, String> {
    let (mut reduced, mut extents) = (String::new(), 0);
    let (mut needs_qemu, mut skipped_by_qemu) = (false, None);
    // Descriptors may be padded with zeros.
    for line in descriptor.split('\0').next().unwrap_or_default().lines().map(str::trim) {
        let mut words = line.split_whitespace();
        let setting = line.split_once('=').map(|(key, value)| (key.trim(), value.trim()));
        match (words.next(), words.nth(1), setting) {
            (Some(access @ ("RW" | "RDONLY" | "NOACCESS")), kind, _) => {
                extents += 1;
                // Remember extent lines that QEMU would skip (`vmdk_parse_extents`), which puts later extents
                // at wrong offsets. An image with such a line is rejected below if only QEMU can read it.
                if access != "RW" || kind == Some("ZERO") {
                    skipped_by_qemu = Some(line);
                }
                match kind {
                    Some("FLAT" | "ZERO") | None => reduced.push_str(line),
                    // `VMFS` is ESXi's name for a flat extent.
                    Some("VMFS") => reduced.push_str(&line.replacen("VMFS", "FLAT", 1)),
                    Some("SPARSE") => needs_qemu = true,
                    Some(kind @ ("VMFSSPARSE" | "SESPARSE")) => {
                        let advice = advice::convert_unnamed("vmdk");
                        return Err(format!("ESXi snapshots ({kind}) are not supported; {advice}"));
                    }
                    Some(kind) => return Err(format!("extents of type {kind:?} are not supported")),
                }
            }
            (_, _, Some(("version", _))) => reduced.push_str(line),
            (_, _, Some(("parentFileNameHint", _))) => needs_qemu = true,
            (_, _, Some((key, _))) if key.starts_with("encryption.") => {
                return Err("the image is encrypted".to_owned());
            }
            _ => {}
        }
        reduced.push('\n');
    }
    if extents > EXTENTS_MAX {
        return Err(format!("it has {extents} extents; at most {EXTENTS_MAX} are supported"));
    }
    match skipped_by_qemu.filter(|_| needs_qemu) {
        Some(line) => Err(format!("the extent {line:?} is not supported in a sparse image or a snapshot")),
        None => Ok((!needs_qemu).then_some(reduced)),
    }
}

/// Rejects an extent file that is too short: imago would read its missing part as zeros.
fn check_extents(image: &FormatAccess<ImagoFile>) -> io::Result<()> {
    let size = image.size();
    if size == 0 || size > SIZE_MAX {
        return Err(io::Error::other(format!(
            "its size is {size} bytes; it must be nonzero and at most 64 TiB"
        )));
    }
    let mut at = 0;
    while at < size {
        let (mapping, len) = image.get_mapping(at, size - at)?;
        if let Mapping::Raw { storage, offset, .. } = mapping
            && offset.saturating_add(len) > storage.len
        {
            return Err(io::Error::other(format!(
                "{storage} is truncated: it has {} bytes, and the descriptor needs {}",
                storage.len,
                offset.saturating_add(len)
            )));
        }
        at += len.max(1);
    }
    Ok(())
}

/// Opens VMDK extent files through `Lineage`, so that the rules for parent image paths apply to them too.
struct Extents<'a>(&'a Lineage);

impl ImplicitOpenGate<ImagoFile> for Extents<'_> {
    fn open_format<F: FormatDriverBuilder<ImagoFile>>(
        &mut self,
        _: F,
    ) -> io::Result<FormatAccess<ImagoFile>> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn open_storage(&mut self, options: StorageOpenOptions) -> io::Result<ImagoFile> {
        let name = options.get_filename().and_then(Path::to_str).unwrap_or_default();
        let extent = self.0.find_exact(name).map_err(io::Error::other)?.parent;
        ImagoFile::new(extent.file, extent.label)
    }
}
