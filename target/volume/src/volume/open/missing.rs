//! Opens the LUNs of a start whose images are missing, in order, but creates the images concurrently.
//!
//! Only an image that takes little space, and replaces no earlier disk, is created before its turn. It is removed
//! if that never comes. A failure is not reported but repeated in order, so errors are those of a serial start.

use std::collections::VecDeque;

use super::commit::StartingLun;
use super::{Opener, sector_size};
use crate::image::Allocation;
use crate::settings::lun::LunSettings;
use crate::settings::paths::folder_of;
use crate::settings::spec::LunSpec;
use crate::volume::create::created::CreatedImage;
use crate::volume::error::LunError;
use crate::volume::images;
use crate::volume::parallel::parallel_map;
use crate::volume::rules::Plan;

#[derive(Default)]
pub(super) struct MissingImages<'a> {
    /// The images of the next LUNs.
    ahead: VecDeque<(LunSpec, Plan, CreatedImage)>,
    /// Clones that have become differencing disks. Others may be full copies.
    children: Vec<&'a LunSettings>,
    has_failed: bool,
}

impl<'a> MissingImages<'a> {
    /// Opens `lun`. The following calls must be for the LUNs in `later`. Each has its place, for error messages.
    pub(super) fn open(
        &mut self,
        opener: &mut Opener<'_>,
        (lun, place): (&'a LunSettings, String),
        later: impl Iterator<Item = (&'a LunSettings, String)>,
    ) -> Result<StartingLun, LunError> {
        if self.ahead.is_empty() && !self.has_failed {
            self.create(opener, std::iter::once((lun, place.clone())).chain(later));
        }
        if let Some((spec, plan, created)) = self.ahead.pop_front() {
            return Ok(opener.load_new(lun, &place, spec, &plan, Some(created))?);
        }
        let opened = opener.open(lun, &place)?;
        self.children.extend(opened.is_new_child().then_some(lun));
        Ok(opened)
    }

    /// Creates the images of as many of the first `luns` as possible.
    fn create(&mut self, opener: &mut Opener<'_>, luns: impl Iterator<Item = (&'a LunSettings, String)>) {
        let state = opener.state;
        let luns =
            luns.take_while(|(lun, _)| self.is_small(lun) && CreatedImage::is_vacant(&lun.path, state));
        let planned =
            luns.map_while(|(lun, place)| Some((lun, opener.recover_and_plan(lun, &place).ok()?.0)));
        let mut made = parallel_map(planned.collect(), |(lun, plan)| {
            let spec = sector_size::of_new(lun, state);
            let created = CreatedImage::make(&spec, lun, state, &opener.parents).ok()??;
            Some((spec, plan, created))
        });
        let first_failure = made.iter().position(Option::is_none);
        self.has_failed = first_failure.is_some();
        let unused = made.split_off(first_failure.unwrap_or(made.len()));
        unused.iter().flatten().for_each(|(.., created)| created.remove());
        self.ahead.extend(made.into_iter().flatten());
    }

    fn is_small(&self, lun: &LunSettings) -> bool {
        let spec = lun.image();
        let is_alike = |child: &&LunSettings| {
            let kind = |spec: &LunSpec| (images::format_of_new(spec).ok(), spec.create);
            let source = |lun: &LunSettings| lun.golden().map(|golden| (golden.path, golden.format));
            source(child) == source(lun)
                && folder_of(&child.path) == folder_of(&lun.path)
                && kind(&child.image()) == kind(&spec)
        };
        match &lun.from {
            // Several read-only LUNs may name one image.
            _ if lun.read_only => false,
            Some(_) => self.children.iter().any(is_alike),
            None => spec.create.is_some_and(|create| create.allocation == Allocation::Dynamic),
        }
    }
}

impl Drop for MissingImages<'_> {
    fn drop(&mut self) {
        self.ahead.iter().for_each(|(.., created)| created.remove());
    }
}
