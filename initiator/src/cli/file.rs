//! Safety checks for files that hold raw disk data.
//!
//! Image formats are refused, because their bytes are not the disk's contents.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use lunkeep_common::disk_format::{self, Content, Doubt, Kind};

use super::failure::Failure;

/// Fails if the file is an image, a compressed file or an archive, or if its content looks like one.
pub(super) fn refuse_image(path: &Path, file: &File) -> Result<(), Failure> {
    // Of a block device only the start is examined, and of a pipe nothing. The caller reports a failed read.
    let len = file.metadata().ok().filter(|it| it.is_file()).map_or(512, |it| it.len());
    let content = Content::read(len, |bytes, at| file.read_exact_at(bytes, at)).unwrap_or_default();
    let (kind, if_raw) = match disk_format::decide(path, &content, None, None) {
        Ok(Kind::Raw) | Err(Doubt::NoSignature) => return Ok(()),
        Ok(kind) | Err(Doubt::NotRaw(kind) | Doubt::Replaced(kind)) => (kind, ""),
        Err(Doubt::Contradicted(kind) | Doubt::Unconfirmed(kind)) => {
            (kind, ". If it is a raw disk, give it to `write -i -` on standard input")
        }
    };
    Err(Failure::usage(format!(
        "{}: this is {kind}, not raw disk data; convert it to raw first with `lunkeep-target image convert`{if_raw}",
        path.display()
    )))
}

/// Fails if the file's extension is that of another kind of file, since the output is raw data.
pub(super) fn refuse_image_name(path: &Path) -> Result<(), Failure> {
    let Some(kind) = Kind::named(path).filter(|kind| *kind != Kind::Raw) else { return Ok(()) };
    let then = if kind.is_packed() {
        "pack it"
    } else {
        "convert it with `lunkeep-target image convert` or `qemu-img convert`"
    };
    Err(Failure::usage(format!(
        "{}: the output is raw disk data, but the extension indicates {}; name it .raw, then {then}",
        path.display(),
        kind.title()
    )))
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
        assert!(refused(b"QED\0") && refused(b"\x1f\x8b\x08") && refused(b"# Disk DescriptorFile"));
        for (name, refused) in [
            ("a.VHDX", true),
            ("a.vdi", true),
            ("a.raw.gz", true),
            ("a.raw", false),
            ("vhdx", false),
            ("-", false),
        ] {
            assert_eq!(refuse_image_name(Path::new(name)).is_err(), refused, "{name}");
        }
    }
}
