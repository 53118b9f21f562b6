//! Finds state that a release up to 0.1.3 has moved into `--state`.
//!
//! Those releases left a *pointer*, `moved.json`, which overrides any other state in its directory. Copies of a
//! lab share its pointer, so the state that it names may since have become another copy's. The first start
//! copies the best match back, and then removes the pointer.

use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use serde::{Deserialize, Serialize};

use super::location::folders_in;
use super::place::{Found, StatePaths};
use super::{LUNS, MOVED};
use crate::store::error::StoreError;
use crate::store::files::Files;
use crate::store::identity::Naa;
use crate::store::record::{self, Record};

/// Maximum length of a chain of pointers.
const MOVES_MAX: usize = 64;

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Pointer {
    pub(super) to: PathBuf,
    /// Absent in version 1.
    pub(super) naa: Option<Naa>,
    /// The last of `LunIdentity::starts` when the pointer was written. Absent before version 3.
    #[serde(default)]
    pub(super) start: u64,
}

impl Record for Pointer {
    const KIND: &'static str = "moved state";
    const VERSION: u32 = 3;
}

impl Pointer {
    fn load(files: &impl Files, folder: &Path) -> Result<Option<Self>, StoreError> {
        record::load(files, &folder.join(MOVED))
    }

    /// Whether it was written at a start that `state` has not seen.
    fn is_later_than(&self, state: &Found) -> bool {
        let [before, last] = state.identity.starts;
        self.start > before && self.start != last
    }
}

/// The state in `start`, or at the end of its pointers.
pub(super) fn follow(files: &impl Files, start: &Path) -> Result<Option<Found>, StoreError> {
    let mut folder = start.to_owned();
    let mut before = None;
    let mut naa = None;
    for _ in 0..MOVES_MAX {
        // An interrupted move left two directories with the same state, which point to each other.
        let Some(pointer) = Pointer::load(files, &folder)?.filter(|it| before.as_ref() != Some(&it.to))
        else {
            return Ok(Found::read(files, &folder)?.filter(|it| naa.is_none_or(|naa| naa == it.identity.naa)));
        };
        naa = naa.or(pointer.naa);
        before = Some(std::mem::replace(&mut folder, pointer.to));
    }
    Ok(None)
}

/// The state that the directory `start` has for the disk `place`. Fails if a pointer leads to no state, or only
/// to outdated state, because either may let a fenced node write.
pub(super) fn resolve(
    files: &impl Files,
    place: &StatePaths<'_>,
    start: &Path,
) -> Result<Option<Found>, StoreError> {
    let Some(pointer) = Pointer::load(files, start)? else { return Found::read(files, start) };
    let named = follow(files, start)?;
    let naa = pointer.naa.or(named.as_ref().map(|it| it.identity.naa));
    let matching = |folders: &[PathBuf]| {
        let states = folders.iter().filter_map(|folder| follow(files, folder).ok()?);
        Vec::from_iter(
            states.filter(|it| naa.map_or(it.image() == place.image, |naa| naa == it.identity.naa)),
        )
    };
    // A lab that contains its state directory may have been renamed, and be opened without that.
    let inside: PathBuf = pointer.to.iter().skip(pointer.to.iter().count().saturating_sub(3)).collect();
    let inside = start.ancestors().skip(1).map(|above| above.join(&inside));
    let at_name = matching(&Vec::from_iter(place.starts().into_iter().chain(inside)));
    let mut states: Vec<_> = named.into_iter().chain(at_name.clone()).collect();
    let is_own = |state: &Found| place.is_file_of(&state.identity);
    let is_exact = |state: &Found| state.identity.starts[1] == pointer.start;
    if !states.iter().any(|it| is_exact(it) || is_own(it) && !pointer.is_later_than(it)) {
        // The former directory may have failed, which does not matter if there is a copy.
        let former = pointer.to.parent().filter(|above| above.ends_with(LUNS));
        states.extend(matching(&former.and_then(|luns| folders_in(luns, "").ok()).unwrap_or_default()));
        states.extend(matching(&place.location.list("")?));
    }
    let written = start.join(MOVED).metadata().and_then(|it| it.modified()).ok();
    let written = written.and_then(|time| time.duration_since(UNIX_EPOCH).ok());
    let evidence = |state: &Found| {
        [
            !pointer.is_later_than(state),
            !state.is_reader,
            is_own(state),
            is_exact(state),
            // A disk that is younger than the pointer is not the one that wrote it.
            state
                .identity
                .born
                .zip(written)
                .is_none_or(|(born, written)| u128::from(born) <= written.as_nanos()),
            state.identity.starts[0] == pointer.start,
            state.folder == pointer.to
                || place.location.folder_of(state.image()).file_name() == pointer.to.file_name(),
            at_name.contains(state),
        ]
    };
    let image = place.image.clone();
    match states.into_iter().max_by_key(evidence) {
        Some(state) if pointer.is_later_than(&state) => {
            Err(StoreError::Outdated { image, folder: state.folder })
        }
        None => Err(StoreError::Away { image, folder: pointer.to }),
        state => Ok(state),
    }
}
