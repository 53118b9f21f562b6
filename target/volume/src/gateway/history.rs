//! Stores which disks the initiators of a target may have seen, through any gateway.
//!
//! The history is kept in objects named `lunkeep.numbers.TARGET`, which are replaced by compare-and-swap. A
//! gateway writes the object in its group's namespace, or else in each namespace with an image of the target.
//! Gateways with any LUN in common thus share an object, even if their Ceph users have different permissions.
//! A gateway reads the objects in all pools, since an earlier configuration may have used other pools.

use std::path::{Path, PathBuf};
use std::time::Duration;

use lunkeep_common::name::IscsiName;
use serde::{Deserialize, Serialize};

use super::error::{GatewayError, Result};
use super::search;
use super::sync::bounded;
use crate::ceph::{Client, ClientConfig, ImageName};
use crate::store::Naa;
use crate::store::record::{self, Fault};

/// Maximum number of `Binding` entries. The oldest are dropped first.
const BINDINGS_MAX: usize = 100_000;
const LEN_MAX: usize = 80 << 20;
const ATTEMPTS_MAX: u32 = 50;
const TIMEOUT: Duration = Duration::from_secs(28);
/// Timeout for the second search, made if a pool did not respond to the first. It leaves enough time for a
/// new pool to become available.
const SECOND_SEARCH_TIMEOUT: Duration = Duration::from_secs(15);

/// A disk that an initiator may have seen under a LUN number.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Binding {
    /// The initiator's name, or `None` for all initiators that are not listed in the target's access rules.
    pub(crate) initiator: Option<String>,
    pub number: u16,
    pub(crate) image: PathBuf,
    pub(crate) naa: Naa,
    pub(crate) block_len: u32,
    /// Whether this entry is ignored at startup, so that a restart can reassign the LUN number. Set if
    /// the gateway that stored the entry never redirects logins.
    pub(crate) until_restart: bool,
}

impl Binding {
    /// Whether this is the disk with `naa`. A `block_len` of `None` matches any block size.
    pub fn is(&self, naa: Option<Naa>, block_len: Option<u32>) -> bool {
        naa == Some(self.naa) && block_len.is_none_or(|len| len == self.block_len)
    }

    /// The error message that explains why `image` may not reuse this disk's LUN number.
    pub fn conflict(&self, target: &IscsiName, image: &Path) -> String {
        format!(
            "{} may know LUN {} of {target} as {}, through any gateway; its writes would go to {}{}",
            self.initiator.as_deref().unwrap_or("an initiator"),
            self.number,
            self.image.display(),
            if self.image == image { "another disk or block size at " } else { "" },
            image.display()
        )
    }

    /// The `conflict` message followed by advice on resolving it, for commands that have no `--force`.
    pub fn refusal(&self, target: &IscsiName, image: &Path) -> String {
        format!(
            "{}. Restore the old numbers, or stop the initiators that use the old disk and run \
             `lunkeep-target image state release {} {target}`",
            self.conflict(target, image),
            self.image.display()
        )
    }
}

#[derive(Default, Serialize, Deserialize)]
struct Stored {
    /// 0 if the object does not exist.
    version: u64,
    bindings: Vec<Binding>,
}

/// The content of one `lunkeep.numbers.TARGET` object, with a client for the object's pool and namespace.
type Placed = (Client, Stored);

impl record::Record for Stored {
    const KIND: &'static str = "gateway numbers";
    const VERSION: u32 = 1;
}

/// The history of which disks a target has served under each LUN number. Every method connects to Ceph and
/// blocks.
#[derive(Clone, Debug)]
pub struct History {
    pub(crate) client: ClientConfig,
    /// New `Binding` entries are stored in the pools and namespaces of these images. The first image's
    /// namespace must be readable.
    pub(crate) homes: Vec<ImageName>,
    pub(crate) target: IscsiName,
}

impl History {
    fn object(&self) -> String {
        format!("lunkeep.numbers.{}", self.target)
    }

    fn load(&self, client: &Client) -> Result<Stored> {
        let object = self.object();
        let bytes = match client.read(&object, 0, LEN_MAX) {
            Err(error) if error.is_not_found() => return Ok(Stored::default()),
            bytes => bytes?,
        };
        record::decode(&bytes).map_err(|fault| {
            GatewayError::Refused(match fault {
                Fault::Version(found) => {
                    format!("the object {object} has format version {found}; use a newer lunkeep-target")
                }
                Fault::Damaged(reason) => format!(
                    "the object {object} is damaged: {reason}. Remove it with `rados rm`, and run `ctl reload` on a \
                     gateway to record the present numbers again"
                ),
            })
        })
    }

    /// Loads the history objects from all pools. Also returns the pools that did not respond.
    fn load_all(&self, timeout: Duration) -> Result<(Vec<Placed>, Vec<String>)> {
        let (history, Some(first)) = (self.clone(), self.homes.first()) else {
            return Ok(Default::default());
        };
        let load = move |place: &Client| Ok((place.clone(), history.load(place)?));
        search::everywhere(&Client::connect(&self.client, first)?, &self.homes, timeout, load)
    }

    /// Reads the `Binding` entries from all pools. Fails if a pool does not respond, unless `enough` returns
    /// true for the entries from the pools that did.
    pub(crate) fn read(self, enough: impl Fn(&[Binding]) -> bool + Send + 'static) -> Result<Vec<Binding>> {
        bounded(TIMEOUT, move || {
            let mut timeout = search::TIMEOUT;
            loop {
                let (found, silent) = self.load_all(timeout)?;
                let known: Vec<_> = found.into_iter().flat_map(|(_, stored)| stored.bindings).collect();
                match silent.first() {
                    Some(_) if enough(&known) => return Ok(known),
                    Some(_) if timeout < SECOND_SEARCH_TIMEOUT => timeout = SECOND_SEARCH_TIMEOUT,
                    Some(pool) => {
                        return Err(GatewayError::Refused(format!(
                            "the pool {pool:?} does not respond, and may record other disks under new LUN numbers \
                             of {}; repair the pool, or start without the new LUNs and use `ctl lun add --force`",
                            self.target
                        )));
                    }
                    None => return Ok(known),
                }
            }
        })
    }

    /// Applies `change` to the entries of each history object. The closure's second argument is true if the
    /// object is in the namespace of an image in `self.homes`. Returns whether any entry changed.
    pub(crate) fn update(self, change: impl Fn(&mut Vec<Binding>, bool) + Send + 'static) -> Result<bool> {
        bounded(TIMEOUT, move || {
            let mut has_changed = false;
            for (place, stored) in self.load_all(search::TIMEOUT)?.0 {
                let is_home = self.homes.iter().any(|home| place.name_of(&home.image) == *home);
                has_changed |= self.update_at(&place, stored, |bindings| change(bindings, is_home))?;
            }
            Ok(has_changed)
        })
    }

    fn update_at(&self, place: &Client, mut old: Stored, change: impl Fn(&mut Vec<Binding>)) -> Result<bool> {
        for _ in 0..ATTEMPTS_MAX {
            let mut new = Stored { version: old.version + 1, bindings: old.bindings.clone() };
            change(&mut new.bindings);
            new.bindings.drain(..new.bindings.len().saturating_sub(BINDINGS_MAX));
            if new.bindings == old.bindings {
                return Ok(false);
            }
            let bytes = record::encode(&new, 0).ok().filter(|bytes| bytes.len() <= LEN_MAX);
            let too_large = || GatewayError::Refused(format!("the object {} is full", self.object()));
            let expected = Some(old.version).filter(|version| *version > 0);
            if place.replace(&self.object(), expected, new.version, &bytes.ok_or_else(too_large)?, &[])? {
                return Ok(true);
            }
            old = self.load(place)?;
        }
        Err(GatewayError::Timeout)
    }
}
