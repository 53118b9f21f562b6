//! The commands that error messages suggest for an image that cannot be used as it is.

use std::path::{Path, PathBuf};

use lunkeep_common::text::shell;

/// Escapes a path for use in `--disk`, by doubling commas.
pub fn value(path: &Path) -> String {
    path.to_string_lossy().replace(',', ",,")
}

/// The command that serves `disk`, a value of `--disk`.
pub fn serve(disk: &str) -> String {
    format!("`lunkeep-target serve --disk {}`", shell(disk))
}

/// Suggests a file name for a VHDX copy of `path`. Appends `.vhdx` instead of replacing the extension: if an
/// unrelated `NAME.vhdx` existed, the suggested command would serve that file instead of making a copy.
fn copy_of(path: &Path) -> PathBuf {
    with_suffix(path, "vhdx")
}

/// `path` with a further extension.
pub(super) fn with_suffix(path: &Path, extension: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(format!(".{extension}"));
    name.into()
}

/// Builds a suggested command line that serves a writable copy of `path`, with `options` appended.
fn serve_copy(path: &Path, options: &str) -> String {
    serve(&format!("{},from={}{options}", value(&copy_of(path)), value(path)))
}

/// Advice on serving an image that can only be read.
pub fn serve_unwritable(path: &Path, format: &str) -> String {
    let read_only = serve(&format!("{}{},ro", value(path), format_option("format", format, path)));
    format!(
        "serve a writable copy with {}, or the file itself read-only with {read_only}",
        serve_copy(path, &format_option("from_format", format, path))
    )
}

/// Returns error message text that suggests how to serve a qcow2 image, whatever its file extension.
pub(crate) fn serve_qcow2(path: &Path) -> String {
    format!(
        "serve it with {}, or a copy with {}, which a compressed image needs",
        serve(&format!("{}{}", value(path), format_option("format", "qcow2", path))),
        serve_copy(path, &format_option("from_format", "qcow2", path))
    )
}

/// Returns the option `,KEY=FORMAT`, or an empty string if the extension of `path` is already `format`.
fn format_option(key: &str, format: &str, path: &Path) -> String {
    let is_named = path.extension().is_some_and(|extension| extension.eq_ignore_ascii_case(format));
    if is_named { String::new() } else { format!(",{key}={format}") }
}

/// Advice on serving a flat VMDK image.
pub(super) fn serve_vmdk(path: &Path) -> String {
    format!("serve a copy with {}, or use `image convert`", serve_copy(path, ""))
}

/// Formats `path` as a shell argument that cannot be mistaken for an option, a protocol or a host name.
fn argument(path: &Path) -> String {
    let text = path.to_string_lossy();
    let is_ambiguous = path.is_relative() && (text.starts_with('-') || text.contains(':'));
    shell(&if is_ambiguous { format!("./{text}") } else { text.into_owned() })
}

/// The command `program`, which may include options, applied to `files`.
pub(super) fn command(program: &str, files: &[&Path]) -> String {
    let files: Vec<_> = files.iter().map(|file| argument(file)).collect();
    format!("`{program} {}`", files.join(" "))
}

/// Advice on using the image `inner`, which is packed in the compressed file or archive at `path`.
pub(super) fn copy_container(path: &Path, inner: &Path) -> String {
    let copy = copy_of(path);
    let is_cloud = inner.extension().is_some_and(|extension| extension == "img");
    format!(
        "serve a copy with {}, or make one with `lunkeep-target image convert {} {}`{}",
        serve(&format!("{},from={}", value(&copy), value(path))),
        argument(path),
        argument(&copy),
        if is_cloud { "; for a qcow2 image named .img, add from_format=qcow2 or -f qcow2" } else { "" }
    )
}

/// Advice on converting an image that only QEMU can read. `name` is QEMU's name for the format.
pub(super) fn convert_with_qemu(path: &Path, name: &str) -> String {
    let program = format!("qemu-img convert -f {name} -O vhdx");
    format!("convert it with {}", command(&program, &[path, &copy_of(path)]))
}

/// Like [`convert_with_qemu`], for a driver that does not know the image's path. QEMU opens every file that
/// an image names, so the image must be trusted.
pub(super) fn convert_unnamed(name: &str) -> String {
    format!("if you trust it, {}", convert_with_qemu(Path::new("IMAGE"), name))
}

/// The command that extracts `members` from a tar archive, or everything if `members` is empty. The command
/// overwrites no files and detects compression automatically.
pub fn extract(archive: &Path, members: &[&str]) -> String {
    let members: Vec<_> = members.iter().map(|member| format!(" {}", shell(member))).collect();
    format!(
        "`tar -xkf {}{}{}`",
        argument(archive),
        if members.is_empty() { "" } else { " --" },
        members.concat()
    )
}
