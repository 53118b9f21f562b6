//! Opens several files, devices and NBD exports together: all that are required, or none.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use super::commit::StartingLun;
use super::missing::MissingImages;
use super::{Opener, PendingLun, nbd, probe};
use crate::backend::file::HostFileError;
use crate::settings::lun::LunSettings;
use crate::settings::paths::{is_nbd, is_remote, real_name};
use crate::volume::error::LunError;
use crate::volume::images::ImageError;
use crate::volume::parallel::parallel_map;

/// Gets the index of a LUN that has failed, and its error. It returns the error unless the others may go on.
type Tolerate<'a> = dyn FnMut(usize, LunError) -> Result<(), LunError> + 'a;

/// The LUNs that are open so far, each with its index.
#[derive(Default)]
struct Batch {
    starting: Vec<(usize, StartingLun)>,
    open: Vec<(usize, PendingLun)>,
}

impl Opener<'_> {
    /// Opens `luns`, each of which has its name for error messages. Returns those that are open, with their indexes.
    ///
    /// # Errors
    /// Returns the first error that is not tolerated, or all refusals. Everything is closed again, and the images
    /// that were created are removed.
    pub fn open_all(
        &mut self,
        luns: &[(String, &LunSettings)],
        tolerate: &mut Tolerate<'_>,
    ) -> Result<Vec<(usize, PendingLun)>, LunError> {
        let mut batch = Batch::default();
        let loaded = self.load_existing(luns, tolerate, &mut batch);
        let loaded = loaded.and_then(|missing| self.create_missing(luns, &missing, tolerate, &mut batch));
        match loaded.and_then(|()| batch.begin(tolerate)) {
            Ok(()) => Ok(batch.open),
            Err(error) => {
                batch.give_up();
                Err(error)
            }
        }
    }

    /// Loads the images that exist, and checks the others, whose indexes it returns. A missing image is created
    /// only after this, because it takes the place of any earlier disk of its name.
    fn load_existing(
        &mut self,
        luns: &[(String, &LunSettings)],
        tolerate: &mut Tolerate<'_>,
        batch: &mut Batch,
    ) -> Result<Vec<usize>, LunError> {
        let optional = luns.iter().map(|(_, lun)| *lun).filter(|lun| lun.optional && !is_remote(&lun.path));
        let hung = probe::unresponsive(optional);
        let mut deferred = Vec::new();
        let mut missing = BTreeSet::new();
        let mut goldens = BTreeSet::new();
        for (index, (place, lun)) in luns.iter().enumerate() {
            let opened = if is_nbd(&lun.path) {
                let opened = nbd::open(lun, self.state, place, &mut self.seen).map_err(LunError::from);
                opened.map(|lun| batch.open.push((index, PendingLun::New(Arc::new(lun), None))))
            } else if lun.optional && hung.contains(&*lun.path) {
                let source = io::Error::new(io::ErrorKind::TimedOut, "its file system does not respond");
                Err(ImageError::from(HostFileError::Io { path: lun.path.clone(), source }).into())
            } else {
                let name = real_name(&lun.path);
                let golden = lun.from.as_deref().map(real_name);
                // LUNs that have a file in common keep their order.
                let follows = lun.may_share_image() && missing.contains(&name)
                    || goldens.contains(&name)
                    || golden.as_ref().is_some_and(|golden| missing.contains(golden));
                let opened = if follows { Ok(None) } else { self.open_existing(lun, place) };
                opened.map(|opened| match opened {
                    Some(opened) => batch.starting.push((index, opened)),
                    None => {
                        missing.extend((!name.exists()).then_some(name));
                        goldens.extend(golden);
                        deferred.push(index);
                    }
                })
            };
            if let Err(error) = opened.or_else(|error| tolerate(index, error)) {
                return Err(self.with_further_refusals(error, &luns[index + 1..]));
            }
        }
        Ok(deferred)
    }

    /// Adds the refusals of the `later` LUNs to a refusal, so that one command resolves them all.
    fn with_further_refusals(&mut self, mut error: LunError, later: &[(String, &LunSettings)]) -> LunError {
        if let LunError::Refused(refusal) = &mut error {
            for (place, lun) in later.iter().filter(|(_, lun)| !lun.optional && !is_remote(&lun.path)) {
                if let Err(LunError::Refused(more)) = self.check(lun, place) {
                    refusal.extend(more);
                }
            }
        }
        error
    }

    fn create_missing(
        &mut self,
        luns: &[(String, &LunSettings)],
        missing: &[usize],
        tolerate: &mut Tolerate<'_>,
        batch: &mut Batch,
    ) -> Result<(), LunError> {
        let lun_at = |index: &usize| (luns[*index].1, luns[*index].0.clone());
        let mut images = MissingImages::default();
        for (position, index) in missing.iter().enumerate() {
            match images.open(self, lun_at(index), missing[position + 1..].iter().map(lun_at)) {
                Ok(lun) => batch.starting.push((*index, lun)),
                Err(error) => tolerate(*index, error)?,
            }
        }
        Ok(())
    }
}

impl Batch {
    /// Makes the state of all LUNs durable, which mostly waits for syncs.
    fn begin(&mut self, tolerate: &mut Tolerate<'_>) -> Result<(), LunError> {
        let starting = std::mem::take(&mut self.starting);
        let mut outcome = Ok(());
        for (index, begun) in parallel_map(starting, |(index, lun)| (index, lun.begin())) {
            match begun {
                Ok((lun, created)) => self.open.push((index, PendingLun::New(Arc::new(lun), created))),
                Err(error) => outcome = outcome.and(tolerate(index, error.into())),
            }
        }
        outcome
    }

    /// A clone goes before the golden image that was created for it.
    fn give_up(self) {
        for (_, lun) in self.starting.into_iter().rev() {
            lun.give_up();
        }
        for (_, lun) in self.open.into_iter().rev() {
            lun.give_up();
        }
    }
}
