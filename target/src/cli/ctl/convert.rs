//! `ctl lun convert` and `ctl lun detach`.

use std::path::{Path, PathBuf};

use clap::Args;
use lunkeep_common::config::size;
use lunkeep_common::text::shell;
use serde_json::{Value, json};

use super::client::Failure;
use super::{CtlContext, absolute, progress, show};
use crate::image::Format;
use crate::manager::luns::convert::{ConvertLun, DetachLun, LunConverted};
use crate::manager::status::listing::{ListedLun, LunList};

/// Move a LUN to a new file, in any format and on any file system, while I/O continues. It keeps its identity, reservations and
/// claims. The original is kept, but no longer served
#[derive(Debug, Args)]
pub(super) struct ConvertArgs {
    /// TARGET/NUMBER, or NUMBER if only one target is served
    lun: String,
    /// The file to create: .vhdx, .vhd, .qcow2, or .raw, .img, .bin
    #[arg(value_name = "NEW-FILE", required_unless_present = "cancel")]
    path: Option<PathBuf>,
    /// Format of the new file: vhdx, vhd, raw or qcow2 [default: from its extension]
    #[arg(long, value_name = "FORMAT")]
    format: Option<Format>,
    /// Convert a LUN that has snapshots. They stay with the original, and the new file has none
    #[arg(long)]
    leave_snapshots: bool,
    /// Stop a conversion that is running
    #[arg(long)]
    cancel: bool,
}

impl ConvertArgs {
    pub(super) fn run(&self, context: &CtlContext) -> Result<(), Failure> {
        let request = ConvertLun {
            lun: self.lun.clone(),
            path: self.path.as_deref().map(absolute).transpose()?,
            format: self.format.map(|format| format.name().to_owned()),
            leave_snapshots: self.leave_snapshots,
            cancel: self.cancel,
        };
        let route = "/v1/luns/convert";
        copy(context, route, &self.lun, |clear| {
            context.change(route, &request, |done| {
                clear();
                converted(done)
            })
        })
    }
}

fn converted(LunConverted { lun, path, size, original, leftovers, rescued, disk }: &LunConverted) -> String {
    let Some(original) = original else { return format!("{lun}: no longer being converted") };
    let word = |path: &Path| shell(&path.to_string_lossy());
    let mut lines = vec![format!("{lun}: converted: {}, {}", path.display(), size::display(*size))];
    lines.push(if *rescued {
        format!("The original was no longer at {}.", original.display())
    } else {
        format!("The original {} is kept, but will not be served again.", original.display())
    });
    if !leftovers.is_empty() {
        let files = Vec::from_iter(leftovers.iter().map(|file| word(file)));
        lines.push(format!("To free its space: rm {}", files.join(" ")));
    } else if original.is_file() && !rescued {
        lines.push("Snapshots or clones may need it.".into());
    }
    lines.extend(
        disk.iter()
            .map(|disk| format!("The change is not saved. Start the server with: --disk {}", shell(disk))),
    );
    lines.join("\n")
}

/// Make a clone independent of its golden image, copying its data while I/O continues
#[derive(Debug, Args)]
pub(super) struct DetachArgs {
    /// TARGET/NUMBER, or NUMBER if only one target is served
    lun: String,
    /// Stop a detach that is running
    #[arg(long)]
    cancel: bool,
}

impl DetachArgs {
    pub(super) fn run(&self, context: &CtlContext) -> Result<(), Failure> {
        let request = DetachLun { lun: self.lun.clone(), cancel: self.cancel };
        let became = if self.cancel { "no longer being detached" } else { "detached" };
        let route = "/v1/luns/detach";
        copy(context, route, &self.lun, |clear| {
            context.post(route, &request, |done| {
                clear();
                show::lun_changed(became)(done)
            })
        })
    }
}

/// Runs `request`, which makes `route` copy `lun`, with a progress bar. Ctrl-C cancels it.
fn copy<T>(
    context: &CtlContext,
    route: &str,
    lun: &str,
    request: impl FnOnce(Box<dyn FnOnce() + '_>) -> T,
) -> T {
    let cancel = || context.client.post::<Value>(route, &json!({ "lun": lun, "cancel": true })).is_ok();
    progress::cancellable(cancel, || progress::show("copying", copied(context, lun), request))
}

/// Polls how much of `lun` is copied. Its target may be named by the end of its name.
fn copied(context: &CtlContext, lun: &str) -> impl Fn() -> Option<f64> {
    let (target, number) = lun.rsplit_once('/').unwrap_or(("", lun));
    let is_meant = move |it: &ListedLun| it.target.ends_with(target) && number.parse() == Ok(it.number);
    move || {
        context
            .client
            .get::<LunList>("/v1/luns")
            .ok()?
            .luns
            .into_iter()
            .filter(is_meant)
            .find_map(|it| it.progress)
    }
}
