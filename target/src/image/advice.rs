//! The commands that error messages suggest for an image that cannot be used as it is.

use std::path::{Path, PathBuf};

use super::Format;

/// Quotes a word for a POSIX shell.
pub(crate) fn shell(word: &str) -> String {
    let plain = |b: u8| b.is_ascii_alphanumeric() || b"%+,-./:=@_".contains(&b);
    if !word.is_empty() && word.bytes().all(plain) {
        word.to_owned()
    } else {
        format!("'{}'", word.replace('\'', r"'\''"))
    }
}

/// Escapes a path for use in `--disk`, by doubling commas.
fn value(path: &Path) -> String {
    path.to_string_lossy().replace(',', ",,")
}

fn serve(disk: &str) -> String {
    format!("`lunkeep-target serve --disk {}`", shell(disk))
}

/// A file name for a VHDX copy of `path`, always different from `path`.
fn copy_of(path: &Path) -> PathBuf {
    path.with_extension(if Format::of_extension(path) == Some(Format::Vhdx) { "new.vhdx" } else { "vhdx" })
}

/// The command that serves a writable copy of `path`, with `options` appended.
fn serve_copy(path: &Path, options: &str) -> String {
    serve(&format!("{},from={}{options}", value(&copy_of(path)), value(path)))
}

/// Advice on serving a qcow2 image, whatever its extension.
pub(crate) fn serve_qcow2(path: &Path) -> String {
    let named = Format::of_extension(path) == Some(Format::Qcow2);
    let (from_format, format) = if named { ("", "") } else { (",from_format=qcow2", ",format=qcow2") };
    format!(
        "serve a writable copy with {}, or the file itself read-only with {}",
        serve_copy(path, from_format),
        serve(&format!("{}{format},ro", value(path)))
    )
}

/// Advice on serving a flat VMDK image.
pub(super) fn serve_vmdk(path: &Path) -> String {
    format!("serve a copy with {}, or use `image convert`", serve_copy(path, ""))
}

/// Advice on converting an unsupported VMDK image.
pub(super) fn convert_vmdk(path: &Path) -> String {
    let word = |path: &Path| shell(&path.to_string_lossy());
    format!("convert it with `qemu-img convert -f vmdk -O vhdx {} {}`", word(path), word(&copy_of(path)))
}
