//! Safety checks for files that hold raw disk data.
//!
//! A file that another program has locked, such as a served image, is never written. Image formats are
//! refused, because their bytes are not the disk's contents.

use std::fs::{File, OpenOptions, TryLockError};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use super::failure::Failure;

/// Each image format's name, magic and file extensions.
const IMAGES: [(&str, &[u8], &[&str]); 4] = [
    ("VHDX", b"vhdxfile", &["vhdx", "avhdx"]),
    ("VHD", b"conectix", &["vhd", "avhd"]),
    ("qcow2", b"QFI\xfb", &["qcow2"]),
    ("VMDK", b"KDMV", &["vmdk"]),
];

/// Length of a VHD footer. A fixed VHD has its magic only there.
const VHD_FOOTER_LEN: u64 = 512;

/// Fails if the file is a disk image rather than raw data.
pub(super) fn refuse_image(path: &Path, file: &File) -> Result<(), Failure> {
    let len = file.metadata().map_or(0, |metadata| metadata.len());
    let starts = |magic: &[u8], at: u64| {
        let mut found = vec![0; magic.len()];
        file.read_exact_at(&mut found, at).is_ok() && found == magic
    };
    let footer = len.checked_sub(VHD_FOOTER_LEN);
    let is_image = |name: &str, magic: &[u8]| {
        starts(magic, 0) || name == "VHD" && footer.is_some_and(|footer| starts(magic, footer))
    };
    match IMAGES.iter().find(|(name, magic, _)| is_image(name, magic)) {
        Some((name, ..)) => Err(Failure::usage(format!(
            "{}: this is a {name} image, not raw disk data; convert it to raw first with `lunkeep-target image convert` or `qemu-img convert`",
            path.display()
        ))),
        None => Ok(()),
    }
}

/// Fails if the file's extension suggests an image format, since the output is raw data.
pub(super) fn refuse_image_name(path: &Path) -> Result<(), Failure> {
    let extension = path.extension().unwrap_or_default().to_string_lossy().to_lowercase();
    match IMAGES.iter().find(|(.., extensions)| extensions.contains(&extension.as_str())) {
        Some((name, ..)) => Err(Failure::usage(format!(
            "{}: the output is raw disk data, but the extension indicates {name}; name it .raw, then convert it to \
             {name} with `lunkeep-target image convert` or `qemu-img convert`",
            path.display()
        ))),
        None => Ok(()),
    }
}

/// Opens or creates a file without truncating it, and locks it until it is closed.
pub(super) fn open(path: &Path) -> Result<File, Failure> {
    let failed = |error: &dyn std::fmt::Display| Failure::local(format!("{}: {error}", path.display()));
    if path.metadata().is_ok_and(|found| !found.is_file()) {
        // A pipe, terminal or device such as /dev/null is opened write-only and not locked.
        return OpenOptions::new().write(true).open(path).map_err(|error| failed(&error));
    }
    let opened = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path);
    // Fall back to write-only, because the file may be writable but not readable.
    let file =
        opened.or_else(|_| OpenOptions::new().write(true).open(path)).map_err(|error| failed(&error))?;
    let is_locked = match file.try_lock() {
        Ok(()) => false,
        Err(TryLockError::WouldBlock) => true,
        // SMB reports a lock conflict as EACCES. Other errors mean that locks are unsupported.
        Err(TryLockError::Error(error)) => error.kind() == std::io::ErrorKind::PermissionDenied,
    };
    if is_locked {
        return Err(failed(
            &"another program uses this file, perhaps a target that serves it; nothing was written",
        ));
    }
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn image_files_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("disk");
        let refused = |content: &[u8]| {
            std::fs::write(&path, content).unwrap();
            refuse_image(&path, &File::open(&path).unwrap()).is_err()
        };
        let mut fixed = vec![0; 4096];
        assert!(!refused(&fixed) && !refused(b"") && !refused(b"vhdx"));
        fixed[3584..3592].copy_from_slice(b"conectix");
        assert!(refused(&fixed) && refused(b"vhdxfile and more") && refused(b"QFI\xfb"));
        for (name, refused) in
            [("a.VHDX", true), ("a.vhd", true), ("a.raw", false), ("vhdx", false), ("-", false)]
        {
            assert_eq!(refuse_image_name(Path::new(name)).is_err(), refused, "{name}");
        }
    }
}
