//! `serve --check`: a dry run that reports all problems.

use std::path::Path;

use serde::Serialize;

use super::{Exit, output};
use crate::settings::model::{LunSource, ServeSpec, TargetSpec};
use crate::volume::error::LunError;
use crate::volume::open::{check, rbd};

/// What `--json` prints.
#[derive(Serialize)]
struct Document<'a> {
    config: Option<&'a Path>,
    targets: Vec<Target<'a>>,
    errors: Vec<String>,
    notes: &'a [String],
}

#[derive(Serialize)]
struct Target<'a> {
    name: Option<&'a str>,
    luns: Vec<Lun<'a>>,
}

#[derive(Serialize)]
struct Lun<'a> {
    number: u16,
    path: Option<&'a Path>,
    same_as: Option<String>,
}

impl<'a> Target<'a> {
    fn new(target: &'a TargetSpec) -> Self {
        let lun = |(number, source): (&u16, &'a LunSource)| match source {
            LunSource::Image(image) => Lun { number: *number, path: Some(&image.path), same_as: None },
            LunSource::SameAs(other) => Lun { number: *number, path: None, same_as: Some(other.to_string()) },
        };
        Self {
            name: target.name.as_ref().map(|name| name.as_str()),
            luns: target.luns.iter().map(lun).collect(),
        }
    }
}

/// Checks the settings, which come from flags or the file `config`. Errors go to standard error, even with
/// `json`.
pub(super) fn run(spec: &ServeSpec, config: Option<&Path>, json: bool) -> Exit {
    let mut notes = Vec::new();
    let mut errors = check::check(spec, &mut notes).err().unwrap_or_default();
    errors.extend(
        rbd::probe(spec.images().filter(|lun| !lun.optional), &spec.ceph).into_iter().map(Into::into),
    );
    notes.iter().for_each(output::note);
    notes.extend(spec.notes.iter().cloned());
    errors.iter().map(LunError::lines).for_each(output::error_lines);
    let engine = spec.io_config().err().map(|error| error.to_string());
    engine.iter().for_each(output::error);
    let errors: Vec<String> = errors.iter().map(ToString::to_string).chain(engine).collect();
    let exit = if errors.is_empty() { Exit::Success } else { Exit::Failure };
    if json {
        let targets = spec.targets.iter().map(Target::new).collect();
        if let Err(error) = output::json(&Document { config, targets, errors, notes: &notes }) {
            return Exit::Failure.with_error(error);
        }
    } else if exit == Exit::Success {
        let luns: usize = spec.targets.iter().map(|target| target.luns.len()).sum();
        output::line(format_args!("No problems found: targets {}, LUNs {luns}.", spec.targets.len()));
    }
    exit
}
