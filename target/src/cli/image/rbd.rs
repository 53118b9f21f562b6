//! RBD images in `image info` and `image convert`.

use std::collections::VecDeque;
use std::io;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use serde_json::json;

use super::bytes;
use super::error::{Error, Result, at, other};
use crate::backend::{Backend, BackendError, Request, into_disk};
use crate::ceph::{Client, Image, ImageName};
use crate::cli::ceph_flags::CephFlags;
use crate::cli::output;
use crate::gateway::offline::{has_registrations, refuse_reverting};
use crate::image::copy::Sink;
use crate::image::{Disk, DiskError};

/// The sector size assumed for RBD images, which do not record one.
const SECTOR: u32 = 512;

/// Writes in flight during a copy. Each takes a round trip to the OSDs.
const WRITES_IN_FLIGHT: usize = 32;

/// The RBD image that an argument names; `None` for a file.
pub(super) fn name_of(path: &Path) -> Result<Option<ImageName>> {
    path.to_str()
        .filter(|name| name.starts_with(ImageName::PREFIX) && !path.exists())
        .map(str::parse)
        .transpose()
        .map_err(other)
}

/// Rejects flags that apply only to files.
pub(super) fn refuse_flags(name: &ImageName, flags: &[(&'static str, bool)]) -> Result {
    match flags.iter().find(|(_, given)| *given) {
        Some((flag, _)) => Err(Error::RbdFlag(name.clone(), flag)),
        None => Ok(()),
    }
}

pub(super) fn info(name: &ImageName, ceph: &CephFlags, as_json: bool) -> Result {
    let image = Client::connect(&ceph.config(), name)?.open_image(&name.image, SECTOR, true)?;
    let (size, object_size) = (image.exact_size(), image.geometry().allocation_unit);
    let owner = image.last_seen_locker()?;
    let snapshots: Vec<_> = image.snapshots()?.into_iter().map(|snapshot| snapshot.name).collect();
    if as_json {
        return Ok(output::json(&json!({
            "file": name.to_string(), "format": "rbd", "virtual_size": size, "block_size": object_size, "ids": { "image": image.id() },
            "exclusive_lock": image.has_exclusive_lock(), "lock_owner": owner, "snapshots": snapshots,
        }))?);
    }
    let unlocked = if image.has_exclusive_lock() { "free" } else { "not enabled" };
    let rows = [
        ("file:", name.to_string()),
        ("format:", "rbd".into()),
        ("virtual size:", bytes(size)),
        ("block size:", bytes(object_size.into())),
        ("image id:", image.id()),
        ("exclusive lock:", owner.map_or(unlocked.into(), |owner| format!("held by {owner}"))),
    ];
    for (label, value) in rows.into_iter().chain(snapshots.into_iter().map(|name| ("snapshot:", name))) {
        output::row(format_args!("{label:<17} {value}"));
    }
    Ok(())
}

/// The source of a copy.
pub(super) struct Source {
    client: Client,
    name: ImageName,
    image: Arc<Image>,
}

impl Source {
    pub(super) fn open(name: ImageName, ceph: &CephFlags) -> Result<Self> {
        let client = Client::connect(&ceph.config(), &name)?;
        let source = Self { image: Arc::new(client.open_image(&name.image, SECTOR, true)?), client, name };
        let (name, size) = (&source.name, source.image.exact_size());
        if !size.is_multiple_of(SECTOR.into()) {
            return Err(at(name)(Error::PartialSector(size)));
        }
        source.must_be_unused()?;
        refuse_reverting(&source.client, &source.image.id()).map_err(at(name))?;
        Ok(source)
    }

    pub(super) fn has_registrations(&self) -> Result<bool> {
        let found = has_registrations(&self.client, &self.image.id());
        found.map_err(|error| at(&self.name)(Error::UnreadableState(error.into())))
    }

    pub(super) fn disk(&self) -> Arc<dyn Disk> {
        into_disk(self.image.clone())
    }

    /// Fails if a client holds the image's lock, because copying an image during writes would mix old and new
    /// data.
    pub(super) fn must_be_unused(&self) -> Result {
        match self.client.open_image(&self.name.image, SECTOR, true)?.last_seen_locker()? {
            Some(owner) => Err(Error::Locked { name: self.name.to_string(), owner }),
            None => Ok(()),
        }
    }
}

/// An image that has a temporary name until it is complete, and is removed if it is dropped earlier.
pub(super) struct NewImage {
    // The fields are dropped in this order, because an open image cannot be removed.
    image: Image,
    temporary: Temporary,
    name: ImageName,
    writes: VecDeque<Request<()>>,
}

struct Temporary {
    client: Client,
    /// The temporary image to remove on drop. `None` once the image has its final name.
    name: Option<String>,
}

impl Drop for Temporary {
    fn drop(&mut self) {
        if let Some(Err(error)) = self.name.as_ref().map(|name| self.client.remove_image(name)) {
            output::note(error);
        }
    }
}

impl NewImage {
    pub(super) fn create(name: ImageName, ceph: &CephFlags, size: u64) -> Result<Self> {
        let client = Client::connect(&ceph.config(), &name)?;
        match client.open_image(&name.image, SECTOR, true) {
            Ok(_) => return Err(Error::Exists { path: name.to_string().into(), advice: "" }),
            Err(error) if error.is_not_found() => {}
            Err(error) => return Err(error.into()),
        }
        let random = getrandom::u64().map_err(io::Error::other)?;
        let partial = format!("{}.lunkeep-partial-{random:016x}", name.image);
        if !client.create_image(&partial, size)? {
            return Err(at(name)(Error::TemporaryName(partial)));
        }
        let temporary = Temporary { client, name: Some(partial.clone()) };
        let image = temporary.client.open_image(&partial, SECTOR, false)?;
        Ok(Self { image, temporary, name, writes: VecDeque::new() })
    }

    fn drain_to(&mut self, left: usize) -> Result<(), DiskError> {
        let excess = self.writes.len().saturating_sub(left);
        self.writes.drain(..excess).try_for_each(Request::wait).map_err(|error| match error {
            BackendError::Storage(error) => error,
            other => DiskError::Write(io::Error::other(other)),
        })
    }

    /// Renames the image to its final name, unless that has been taken meanwhile.
    pub(super) fn commit(mut self) -> Result {
        self.drain_to(0).map_err(at(self.name.clone()))?;
        let Self { image, mut temporary, name, .. } = self;
        drop(image);
        if let Some(partial) = &temporary.name {
            temporary.client.rename_image(partial, &name.image)?;
        }
        temporary.name = None;
        Ok(())
    }
}

impl Sink for NewImage {
    /// Starts a write. Its failure is reported by a later call.
    fn write(&mut self, offset: u64, data: &[u8]) -> Result<(), DiskError> {
        self.writes.push_back(self.image.write(offset, vec![Bytes::copy_from_slice(data)], false));
        self.drain_to(WRITES_IN_FLIGHT)
    }
}
