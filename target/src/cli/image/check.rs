//! `image check`.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use serde::Serialize;

use super::error::Error;
use super::open::{Opened, ParentArgs, open};
use crate::cli::output;
use crate::image::{Access, CheckReport, Format, OpenError, OpenErrorKind, Severity, vhd};
use crate::volume::rules::altered;
use crate::volume::rules::dependents::Dependents;

/// Check an image for damage
#[derive(Debug, Args)]
#[command(after_help = "\
Exit codes, as for qemu-img check:
   0  no errors, or all were repaired
   1  the check failed, for example because the file cannot be read
   2  the image is damaged (or the command line is invalid)
   3  no damage, but the file has leaked space
  63  this format cannot be checked")]
pub(super) struct CheckArgs {
    /// The image
    path: PathBuf,
    /// Image format [default: detected from name and content]
    #[arg(short = 'f', long, value_name = "FORMAT")]
    format: Option<Format>,
    /// Repair what can be repaired without losing data
    #[arg(long)]
    repair: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    parents: ParentArgs,
}

/// The result of a check, with the exit codes of `qemu-img check`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum CheckExit {
    Sound = 0,
    Failed = 1,
    Damaged = 2,
    Leaks = 3,
    Unsupported = 63,
}

/// What `--json` prints.
#[derive(Serialize)]
struct Document<'a> {
    file: &'a Path,
    format: Format,
    #[serde(flatten)]
    report: &'a CheckReport,
}

pub(super) fn run(args: &CheckArgs) -> ExitCode {
    ExitCode::from(check(args) as u8)
}

pub(super) fn check(args: &CheckArgs) -> CheckExit {
    let path = &args.path;
    let access = if args.repair { Access::ReadWrite } else { Access::ReadOnly };
    let opened = match open(path, args.format, access, &args.parents) {
        Ok(opened) => opened,
        Err(error) => {
            output::error(&error);
            let is_unsupported = matches!(error, Error::Detection { source, .. } if source.kind() == OpenErrorKind::Unsupported);
            return if is_unsupported { CheckExit::Unsupported } else { CheckExit::Failed };
        }
    };
    let checked = opened.format.check_in(&opened.file, args.repair, &opened.environment, &opened.lineage);
    let mut report = match checked.and_then(|report| check_conformance(args, &opened, report)) {
        Ok(report) => report,
        Err(e) => {
            output::error(format_args!("{}: {e}", path.display()));
            return match e.kind() {
                OpenErrorKind::Unsupported | OpenErrorKind::ParentNeeded => CheckExit::Unsupported,
                _ => CheckExit::Failed,
            };
        }
    };
    if let Err(error) = altered::refuse(&opened.host, opened.format.into()) {
        report.found(Severity::Error, error.to_string());
    }
    if args.json {
        if let Err(error) = output::json(&Document { file: path, format: opened.format, report: &report }) {
            output::error(error);
            return CheckExit::Failed;
        }
    } else {
        print(path, opened.format, &report);
    }
    match (report.errors, report.leaks) {
        (0, 0) => CheckExit::Sound,
        (0, _) => CheckExit::Leaks,
        _ => CheckExit::Damaged,
    }
}

/// Reports what other programs reject in a VHD of an earlier release, and repairs it unless a child would break.
fn check_conformance(
    args: &CheckArgs,
    opened: &Opened,
    mut report: CheckReport,
) -> Result<CheckReport, OpenError> {
    const FAULT: &str = "DiscUtils or vhd-util would reject what an earlier release has written";
    if opened.format != Format::Vhd || report.errors > 0 || vhd::is_conforming(&*opened.file)? {
        return Ok(report);
    }
    if !args.repair {
        report.found(Severity::Note, format!("{FAULT}; --repair corrects that"));
    } else if let Err(error) = Dependents::default().protect_rewrite(&args.path, opened.format, &opened.file)
    {
        report.found(Severity::Note, format!("{FAULT}, but {error}"));
    } else {
        vhd::conform(&*opened.file)?;
        if vhd::is_conforming(&*opened.file)? {
            report.repaired(Severity::Note, FAULT.to_owned());
        } else {
            report.found(Severity::Note, format!("{FAULT}; `image convert` makes a copy that they accept"));
        }
    }
    Ok(report)
}

fn print(path: &Path, format: Format, report: &CheckReport) {
    for finding in &report.findings {
        let name = match finding.severity {
            Severity::Error => "error",
            Severity::Leak => "leak",
            Severity::Note => "note",
        };
        let repaired = if finding.repaired { " (repaired)" } else { "" };
        output::row(format_args!("{name}: {}{repaired}", finding.message));
    }
    let summary = match (report.errors, report.leaks, report.repaired) {
        (0, 0, 0) => "no errors".to_owned(),
        (0, 0, repaired) => format!("no errors remain, {repaired} repaired"),
        (errors, leaks, repaired) => format!("{errors} errors, {leaks} leaks, {repaired} repaired"),
    };
    output::row(format_args!("{}: {format}, {summary}", path.display()));
}
