//! `image info`.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;

use clap::Args;
use serde::Serialize;
use serde_json::json;

use super::error::{Result, at};
use super::open::{SourceArgs, open};
use super::{bytes, rbd};
use crate::cli::ceph_flags::CephFlags;
use crate::cli::output;
use crate::image::{Access, DiskFormat, ImageInfo, chain};
use crate::volume::rules::dependents::Dependents;
use crate::volume::source::{self, Source};

/// Show information about an image
#[derive(Debug, Args)]
pub(super) struct InfoArgs {
    /// The image: a file, or rbd:POOL/IMAGE
    path: PathBuf,
    /// Image format [default: detected from name and content]
    #[arg(short = 'f', long, value_name = "FORMAT")]
    format: Option<DiskFormat>,
    /// Print JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    source: SourceArgs,
    #[command(flatten)]
    ceph: CephFlags,
}

/// What `--json` prints.
#[derive(Serialize)]
struct Document<'a> {
    file: &'a Path,
    #[serde(flatten)]
    info: &'a ImageInfo,
    /// Bytes that the file takes on its file system.
    disk_usage: Option<u64>,
    /// Parent, its parent, and so on, for a differencing disk.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    chain: Vec<Ancestor>,
    /// The error that prevented following the parent chain to its base image.
    chain_error: Option<String>,
    /// The known child images of this image.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    children: Vec<PathBuf>,
}

/// A parent, or a parent's parent.
#[derive(Serialize)]
struct Ancestor {
    file: String,
    #[serde(flatten)]
    info: ImageInfo,
}

pub(super) fn run(args: &InfoArgs) -> Result {
    let path = &args.path;
    if let Some(name) = rbd::name_of(path)? {
        rbd::refuse_flags(&name, &[("--format", args.format.is_some())])?;
        return rbd::info(&name, &args.ceph, args.json);
    }
    if source::is_foreign(path, args.format)? {
        return foreign(args, &args.source.read(path, (args.format, "-f "), None, &AtomicBool::new(false))?);
    }
    let opened = open(path, args.format.and_then(DiskFormat::known), Access::ReadOnly, &args.source.parents)?;
    let info = opened.format.inspect(&opened.file).map_err(at(path.display()))?;
    let disk_usage = std::fs::metadata(path).ok().map(|m| m.blocks().saturating_mul(512));
    let (members, broken) = chain::ancestors(opened.format, &opened.file, &opened.lineage);
    let chain = members.into_iter().map(|m| Ancestor { file: m.label, info: m.info }).collect();
    let chain_error = broken.map(|e| e.to_string());
    let children = Dependents::default().children(&opened.host, opened.format).unwrap_or_else(|error| {
        output::note(format_args!("{}: {error}", path.display()));
        Vec::new()
    });
    let document = Document { file: path, info: &info, disk_usage, chain, chain_error, children };
    if args.json {
        output::json(&document)?;
    } else {
        lines(&document).iter().for_each(|(name, value)| output::row(format_args!("{name:<17} {value}")));
    }
    Ok(())
}

/// Prints `image info` for a compressed file, an OVA archive, or a format that has no built-in driver.
fn foreign(args: &InfoArgs, source: &Source) -> Result {
    let (file, size) = (args.path.display().to_string(), source.disk.geometry().size);
    let containers: Vec<_> = source.containers.iter().map(|container| container.name()).collect();
    if args.json {
        return Ok(output::json(
            &json!({ "file": file, "format": source.format, "virtual_size": size, "containers": containers }),
        )?);
    }
    let rows = [("file:", file), ("format:", source.format.to_string()), ("virtual size:", bytes(size))];
    for (name, value) in rows.into_iter().chain(containers.iter().map(|name| ("container:", (*name).into())))
    {
        output::row(format_args!("{name:<17} {value}"));
    }
    Ok(())
}

/// The label and value of each line of the text output.
fn lines(document: &Document<'_>) -> Vec<(String, String)> {
    let info = document.info;
    let subformat = info.subformat.as_deref().unwrap_or_default();
    let blocks = match (info.allocated_blocks, info.total_blocks) {
        (Some(allocated), Some(total)) => Some(format!("{allocated} of {total} allocated")),
        _ => None,
    };
    let rows = [
        ("file", Some(document.file.display().to_string())),
        ("format", Some(format!("{} {subformat}", info.format).trim_end().to_owned())),
        ("virtual size", Some(bytes(info.virtual_size))),
        ("file size", Some(bytes(info.file_size))),
        ("disk usage", document.disk_usage.map(bytes)),
        ("block size", info.block_size.map(bytes)),
        ("blocks", blocks),
        ("sectors", Some(format!("{} logical, {} physical", info.logical_sector, info.physical_sector))),
        ("creator", info.creator.clone()),
        ("log", info.log.clone()),
        ("parent id", info.parent.as_ref().and_then(|p| p.id.clone())),
    ];
    let mut lines: Vec<(String, String)> =
        rows.into_iter().filter_map(|(name, value)| Some((format!("{name}:"), value?))).collect();
    lines.extend(info.ids.iter().map(|(name, id)| (format!("{name} id:"), id.clone())));
    let parents = info.parent.iter().flat_map(|p| &p.names);
    lines.extend(parents.map(|name| ("parent:".to_owned(), name.clone())));
    lines.extend(document.chain.iter().map(|ancestor| {
        let subformat = ancestor.info.subformat.as_deref().unwrap_or_default();
        ("chain:".to_owned(), format!("{} ({} {subformat})", ancestor.file, ancestor.info.format))
    }));
    lines.extend(document.chain_error.iter().map(|e| ("chain broken:".to_owned(), e.clone())));
    lines.extend(document.children.iter().map(|child| ("child:".to_owned(), child.display().to_string())));
    lines.extend(info.warnings.iter().map(|w| ("warning:".to_owned(), w.clone())));
    lines
}
