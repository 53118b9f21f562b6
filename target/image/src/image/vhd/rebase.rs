//! Changes a differencing disk's parent, or a disk's identity.

use uuid::Uuid;

use super::fingerprint::Fingerprint;
use super::footer::{Footer, Kind};
use super::header::locator_texts;
use super::layout::{Layout, find_footer};
use super::metadata::Metadata;
use super::{conform, repair_tail, write_footers};
use crate::image::{BlockFile, Format, OpenError, ParentRecord};

fn failed(e: std::io::Error) -> OpenError {
    OpenError::io(Format::Vhd, "file", e)
}

/// Points the disk at `parent`. The `fingerprint` is replaced in the same step.
pub fn relink(
    file: &dyn BlockFile,
    parent: &ParentRecord,
    fingerprint: Option<Fingerprint>,
) -> Result<(), OpenError> {
    let found = find_footer(file)?;
    let refuse = |field, detail: String| Err(OpenError::unsupported(Format::Vhd, field, detail));
    if found.footer.has_saved_state() {
        return refuse(
            "footer saved state",
            "the disk belongs to a virtual machine whose state is saved".to_owned(),
        );
    }
    if found.footer.kind()? != Kind::Differencing {
        return refuse("parent", "the disk has no parent".to_owned());
    }
    let Some(texts) = locator_texts(parent, found.footer.blktap_version().is_some()) else {
        return refuse("parent", format!("the path {} is too long", parent.absolute));
    };
    let layout = Layout::load(file, &found)?;
    let mut metadata = Metadata::read(file, &found.footer, &layout)?;
    metadata.header = layout.header.with_parent(parent);
    metadata.texts = texts.into();
    metadata.fingerprint = fingerprint;
    metadata.write(file, &found, &layout)?;
    conform(file)
}

/// Changes the paths of the disk's parent, and keeps its fingerprint.
pub fn set_parent_path(file: &dyn BlockFile, parent: &ParentRecord) -> Result<(), OpenError> {
    relink(file, parent, Layout::load(file, &find_footer(file)?)?.fingerprint)
}

/// Makes the disk accept both its parent's current identity, `now`, and its future one, `next`.
pub(super) fn expect_parent(file: &dyn BlockFile, now: Uuid, next: Uuid) -> Result<(), OpenError> {
    let found = find_footer(file)?;
    let layout = Layout::load(file, &found)?;
    layout.header.with_parent_ids(now, next).replace(file, found.footer.data_offset())
}

pub(super) fn update_footer(
    file: &dyn BlockFile,
    update: impl FnOnce(&Footer) -> Footer,
) -> Result<(), OpenError> {
    let found = find_footer(file)?;
    let footer = update(&found.footer);
    if found.footer.kind()? == Kind::Fixed {
        file.write_all_at(footer.bytes(), found.body_end()).map_err(failed)?;
        return file.sync_data().map_err(failed);
    }
    let layout = Layout::load(file, &found)?;
    layout.require_sound()?;
    repair_tail(file, &found, &layout)?;
    write_footers(file, &footer).map_err(failed)
}
