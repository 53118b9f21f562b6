//! Applies [`disk_format::decide`] to a file, and says what to do with one that cannot be opened as it is.

use std::io;
use std::path::{Path, PathBuf};

use lunkeep_common::disk_format::{self, Content, Doubt, Kind, Served};

use super::{BlockFile, DiskFormat, Format, OpenError, OpenErrorKind, advice};

const IF_RAW: &str = "if it is a raw disk, specify the format raw (format=raw, or -f raw)";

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
    pub(super) const fn kind(self) -> Kind {
        match self {
            Self::Gzip => Kind::Gzip,
            Self::Xz => Kind::Xz,
            Self::Zstd => Kind::Zstd,
            Self::Bzip2 => Kind::Bzip2,
            Self::Ova => Kind::Ova,
        }
    }

    fn of(kind: Kind) -> Option<Self> {
        [Self::Gzip, Self::Xz, Self::Zstd, Self::Bzip2, Self::Ova].into_iter().find(|it| it.kind() == kind)
    }

    pub const fn name(self) -> &'static str {
        self.kind().title()
    }

    /// The name of the file that decompressing `path` gives.
    pub fn inner(path: &Path) -> PathBuf {
        path.with_extension(inner_extension(path))
    }
}

/// The extension that replaces that of the container `path` in the name of the unpacked file.
fn inner_extension(path: &Path) -> &'static str {
    match path.extension().unwrap_or_default().to_ascii_lowercase().to_str() {
        Some("tgz" | "txz" | "tzst" | "tbz" | "tbz2") => "tar",
        // Some appliances are compressed as a whole, and keep their extension.
        Some("ova") => "ova",
        _ => "",
    }
}

/// The command that unpacks a file of this kind next to it, and overwrites nothing.
fn unpack_kind(kind: Option<Kind>, path: &Path) -> String {
    let program = match kind {
        Some(Kind::Gzip | Kind::Compress) => "gzip -dk",
        Some(Kind::Xz | Kind::Lzma) => "xz -dk",
        // Without `--long`, zstd refuses windows above 128 MiB.
        Some(Kind::Zstd) => "zstd -dk --long=31",
        Some(Kind::Bzip2) => "bzip2 -dk",
        Some(Kind::Lzip) => "lzip -dk",
        Some(Kind::Lz4) => "lz4 -dm",
        Some(Kind::Lzop) => "lzop -d",
        Some(Kind::Zip) => "unzip -n",
        Some(Kind::SevenZip) => "7z x -aos",
        _ => return advice::extract(path, &[]),
    };
    advice::command(program, &[path])
}

/// The command that unpacks the container at `path` next to it, and keeps it.
pub fn unpack_command(path: &Path) -> String {
    unpack_kind(Kind::named(path).filter(|_| inner_extension(path).is_empty()), path)
}

pub(super) fn read(file: &dyn BlockFile) -> io::Result<Content> {
    Content::read(file.len()?, |bytes, at| file.read_exact_at(bytes, at))
}

/// Determines the format of `file`.
///
/// The extension of `path` and the signature must agree, unless the format is `wanted`. Raw has no signature.
///
/// # Errors
/// [`OpenErrorKind::NotRecognised`] if the evidence is contradictory or insufficient, which includes a
/// `wanted` raw image whose name and signature are those of another format; [`OpenErrorKind::Unsupported`] if
/// the content has an unsupported format.
pub fn decide(file: &dyn BlockFile, path: &Path, wanted: Option<Format>) -> Result<Format, OpenError> {
    Detection::of(file, path, wanted.map(DiskFormat::from), None)?.builtin()
}

/// The decision about a file.
#[derive(Debug)]
pub struct Detection {
    pub outcome: Result<Kind, Doubt>,
    /// The name that was taken as evidence.
    pub path: PathBuf,
    content: Content,
}

impl Detection {
    pub fn of(
        file: &dyn BlockFile,
        path: &Path,
        stated: Option<DiskFormat>,
        served: Option<Served>,
    ) -> Result<Self, OpenError> {
        let content =
            read(file).map_err(|e| OpenError::new(OpenErrorKind::Io, None, "content", e.to_string()))?;
        let outcome = disk_format::decide(path, &content, stated.and_then(DiskFormat::kind), served);
        Ok(Self { outcome, path: path.into(), content })
    }

    /// What the file is, or else what its signature says.
    pub fn apparent(&self) -> Option<Kind> {
        use Doubt::{Contradicted, NoSignature, NotRaw, Replaced, Unconfirmed};
        match self.outcome {
            Ok(kind) | Err(NotRaw(kind) | Replaced(kind) | Contradicted(kind) | Unconfirmed(kind)) => {
                Some(kind)
            }
            Err(NoSignature) => None,
        }
    }

    pub fn container(&self) -> Option<Container> {
        Container::of(self.outcome.ok()?)
    }

    /// The format in which the file can be served.
    pub fn format(&self) -> Result<DiskFormat, OpenError> {
        self.outcome.ok().and_then(DiskFormat::of_kind).ok_or_else(|| self.refusal())
    }

    /// The format in which the file can be opened without QEMU.
    pub fn builtin(&self) -> Result<Format, OpenError> {
        self.format()?.builtin().ok_or_else(|| self.refusal())
    }

    fn refusal(&self) -> OpenError {
        let (kind, (detail, advice)) = match self.unsupported() {
            Some((what, advice)) => (OpenErrorKind::Unsupported, (format!("this is {what}"), advice)),
            None => (OpenErrorKind::NotRecognised, self.doubt()),
        };
        OpenError::new(kind, None, "content", detail).advise(advice)
    }

    /// Says what the file is and what to do with it, if it is not a [`Format`].
    fn unsupported(&self) -> Option<(String, String)> {
        let path = &self.path;
        let Some(kind) = self.apparent() else { return self.unsigned() };
        if kind.is_packed() {
            return Some(self.packed(kind));
        }
        let unsupported = |advice| (format!("{kind}, which is not supported"), advice);
        let (what, advice) = match (kind, self.outcome) {
            (Kind::Vmdk | Kind::Vdi, Ok(_)) => {
                (format!("{kind}, which can only be copied"), advice::serve_vmdk(path))
            }
            (Kind::Vmdk | Kind::Vdi, Err(Doubt::Contradicted(_) | Doubt::Unconfirmed(_))) => {
                misnamed(kind, path)
            }
            (Kind::Qed, _) => unsupported(advice::convert_with_qemu(path, "qed")),
            (Kind::Parallels, _) => unsupported(advice::convert_with_qemu(path, "parallels")),
            (Kind::Ewf, _) => unsupported("export it as a raw image first".into()),
            _ => return None,
        };
        let may_be_raw = matches!(self.outcome, Err(Doubt::Contradicted(_) | Doubt::Unconfirmed(_)));
        Some((what, if may_be_raw { format!("{advice}; {IF_RAW}") } else { advice }))
    }

    /// Raw is never suggested for compressed bytes: a server would start, and its disk would be useless.
    fn packed(&self, kind: Kind) -> (String, String) {
        let path = &self.path;
        let inner = Container::inner(path);
        let extract = |kind| format!("extract the image first, with {}", unpack_kind(Some(kind), path));
        match self.container() {
            Some(_) if Kind::named(&inner) == Some(Kind::Tar) => {
                (format!("a tar archive compressed by {}", kind.title()), extract(Kind::Tar))
            }
            Some(_) => (
                format!("an image packed as {}, which can only be copied", kind.title()),
                advice::copy_container(path, &inner),
            ),
            None if matches!(kind, Kind::Tar | Kind::Zip | Kind::SevenZip) => {
                (kind.to_string(), extract(kind))
            }
            None if self.outcome.is_err() => misnamed(kind, path),
            None => (kind.to_string(), format!("unpack it first, with {}", unpack_kind(Some(kind), path))),
        }
    }

    /// Describes a file that is named like a VMDK or a container, and has no signature.
    fn unsigned(&self) -> Option<(String, String)> {
        let path = &self.path;
        let named = Kind::named(path)?;
        if named == Kind::Vmdk && is_bare_descriptor(&self.content.head) {
            let what = "a VMDK descriptor without its first line, which is not supported";
            return Some((what.into(), advice::convert_with_qemu(path, "vmdk")));
        }
        let what =
            format!("named like a file packed as {}, but lacks that signature", Container::of(named)?.name());
        if !inner_extension(path).is_empty() {
            return Some((what, "download it again".into()));
        }
        let command = advice::command("mv -n", &[path, &Container::inner(path)]);
        Some((
            what,
            format!("download it again or, if it has been unpacked already, rename it with {command}"),
        ))
    }

    /// Says why the format is in doubt, and how to settle it.
    fn doubt(&self) -> (String, String) {
        let path = &self.path;
        let if_raw = "if it is an uncompressed raw disk, specify the format raw (format=raw, or -f raw)";
        let (found, named) = match (self.apparent(), Kind::named(path)) {
            (Some(found), named) => (found, named),
            (None, None) => {
                return ("cannot detect the format from the name or the content".into(), if_raw.into());
            }
            (None, Some(named)) => {
                return (
                    format!(
                        "the extension indicates {named}, but the content has no {} signature",
                        named.title()
                    ),
                    format!("the file is damaged or has another format; {if_raw}"),
                );
            }
        };
        let name = found.extension();
        let specify = format!("specify the format option {name} (format={name}, or -f {name})");
        let change = format!("change the format from raw to {name}");
        match (self.outcome, named) {
            (Err(Doubt::NotRaw(_)), _) => {
                let program = format!("lunkeep-target image convert -f {name}");
                let convert = advice::command(&program, &[path, &advice::with_suffix(path, "raw")]);
                (
                    format!("this is {found}, not a raw disk"),
                    format!("{change}, or convert it with {convert}"),
                )
            }
            (Err(Doubt::Replaced(_)), _) => (
                format!("{found} has taken the place of the raw disk that was served"),
                format!(
                    "{change}; if it is another raw disk, run {}",
                    advice::command("lunkeep-target image state reset", &[path])
                ),
            ),
            (_, Some(named)) => (
                format!("the extension indicates {named}, but the content is {found}"),
                // qcow2 cloud images are often named .img.
                if (named, found) == (Kind::Raw, Kind::Qcow2) {
                    let serve = advice::serve_qcow2(path);
                    format!(
                        "if it is a cloud image, {serve}; the image commands take -f qcow2. If it is a raw disk, specify the format raw"
                    )
                } else {
                    format!("{specify}; {IF_RAW}")
                },
            ),
            (_, None) => (
                format!(
                    "cannot detect the format: it looks like {found}, but a guest can write that to a raw disk"
                ),
                format!("{specify}; {IF_RAW}"),
            ),
        }
    }
}

/// Whether `head` begins a VMDK descriptor that lacks its first line, a comment. QEMU accepts that.
fn is_bare_descriptor(head: &[u8]) -> bool {
    let mut lines = head.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii);
    lines
        .find(|line| !line.is_empty() && !line.starts_with(b"#"))
        .is_some_and(|it| it.starts_with(b"version="))
}

/// Describes a file that lacks the extension of its kind, and advises renaming it.
fn misnamed(kind: Kind, path: &Path) -> (String, String) {
    let extension = kind.extension();
    let command = advice::command("mv -n", &[path, &advice::with_suffix(path, extension)]);
    (format!("{kind} with another extension"), format!("add .{extension} to its name, with {command}"))
}
