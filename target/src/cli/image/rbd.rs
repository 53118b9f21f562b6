//! RBD images in `image info` and `image convert`.

use std::collections::VecDeque;
use std::io;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use serde_json::json;

use super::bytes;
use crate::backend::{Backend, BackendError, Request, into_disk};
use crate::ceph::{CephError, Client, Image, ImageName};
use crate::cli::ceph_flags::CephFlags;
use crate::cli::output;
use crate::gateway::offline::{has_registrations, refuse_reverting};
use crate::image::{Disk, DiskError};

/// The sector size assumed for RBD images, which do not record one.
const SECTOR: u32 = 512;

/// Writes in flight during a copy. Each takes a round trip to the OSDs.
const WRITES_IN_FLIGHT: usize = 32;

fn text(error: CephError) -> String {
    error.to_string()
}

/// The RBD image that an argument names; `None` for a file.
pub(super) fn name_of(path: &Path) -> Result<Option<ImageName>, String> {
    path.to_str()
        .filter(|name| name.starts_with(ImageName::PREFIX) && !path.exists())
        .map(str::parse)
        .transpose()
}

/// Rejects flags that apply only to files.
pub(super) fn refuse_flags(name: &ImageName, flags: &[(&str, bool)]) -> Result<(), String> {
    match flags.iter().find(|(_, given)| *given) {
        Some((flag, _)) => Err(format!("{name}: {flag} does not apply to an RBD image")),
        None => Ok(()),
    }
}

fn connect(name: &ImageName, ceph: &CephFlags) -> Result<Client, String> {
    Client::connect(&ceph.config(), name).map_err(text)
}

fn open(client: &Client, name: &ImageName) -> Result<Image, String> {
    client.open_image(&name.image, SECTOR, true).map_err(text)
}

pub(super) fn info(name: &ImageName, ceph: &CephFlags, as_json: bool) -> Result<(), String> {
    let image = open(&connect(name, ceph)?, name)?;
    let (size, object_size) = (image.exact_size(), image.geometry().allocation_unit);
    let owner = image.last_seen_locker().map_err(text)?;
    let snapshots: Vec<_> =
        image.snapshots().map_err(text)?.into_iter().map(|snapshot| snapshot.name).collect();
    if as_json {
        return output::json(&json!({
            "file": name.to_string(), "format": "rbd", "virtual_size": size, "block_size": object_size, "ids": { "image": image.id() },
            "exclusive_lock": image.has_exclusive_lock(), "lock_owner": owner, "snapshots": snapshots,
        }));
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
    pub(super) fn open(name: ImageName, ceph: &CephFlags) -> Result<Self, String> {
        let client = connect(&name, ceph)?;
        let source = Self { image: Arc::new(open(&client, &name)?), client, name };
        let (name, size) = (&source.name, source.image.exact_size());
        if !size.is_multiple_of(SECTOR.into()) {
            return Err(format!(
                "{name}: {size} bytes are not a whole number of sectors; round the size up with `rbd resize`"
            ));
        }
        source.must_be_unused()?;
        refuse_reverting(&source.client, &source.image.id()).map_err(|error| format!("{name}: {error}"))?;
        Ok(source)
    }

    pub(super) fn has_registrations(&self) -> Result<bool, String> {
        let found = has_registrations(&self.client, &self.image.id());
        found.map_err(|error| format!("{}: {error}. To copy only its data, add --new-disk", self.name))
    }

    pub(super) fn disk(&self) -> Arc<dyn Disk> {
        into_disk(self.image.clone())
    }

    /// Fails if a client holds the image's lock, because copying an image during writes would mix old and new
    /// data.
    pub(super) fn must_be_unused(&self) -> Result<(), String> {
        match open(&self.client, &self.name)?.last_seen_locker().map_err(text)? {
            Some(owner) => Err(format!(
                "{} is in use: {owner} holds its lock; stop that client, or convert a clone of a snapshot",
                self.name
            )),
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
    pub(super) fn create(name: ImageName, ceph: &CephFlags, size: u64) -> Result<Self, String> {
        let client = connect(&name, ceph)?;
        match client.open_image(&name.image, SECTOR, true) {
            Ok(_) => return Err(format!("{name} exists already")),
            Err(error) if error.is_not_found() => {}
            Err(error) => return Err(text(error)),
        }
        let random = getrandom::u64().map_err(|error| error.to_string())?;
        let partial = format!("{}.lunkeep-partial-{random:016x}", name.image);
        if !client.create_image(&partial, size).map_err(text)? {
            return Err(format!("{name}: the temporary name {partial} is taken"));
        }
        let temporary = Temporary { client, name: Some(partial.clone()) };
        let image = temporary.client.open_image(&partial, SECTOR, false).map_err(text)?;
        Ok(Self { image, temporary, name, writes: VecDeque::new() })
    }

    /// Starts a write. Its failure is reported by a later call.
    pub(super) fn write(&mut self, offset: u64, data: &[u8]) -> Result<(), DiskError> {
        self.writes.push_back(self.image.write(offset, vec![Bytes::copy_from_slice(data)], false));
        self.drain_to(WRITES_IN_FLIGHT)
    }

    fn drain_to(&mut self, left: usize) -> Result<(), DiskError> {
        let excess = self.writes.len().saturating_sub(left);
        self.writes.drain(..excess).try_for_each(Request::wait).map_err(|error| match error {
            BackendError::Storage(error) => error,
            other => DiskError::Write(io::Error::other(other)),
        })
    }

    /// Renames the image to its final name, unless that has been taken meanwhile.
    pub(super) fn commit(mut self) -> Result<(), String> {
        self.drain_to(0).map_err(|error| format!("{}: {error}", self.name))?;
        let Self { image, mut temporary, name, .. } = self;
        drop(image);
        if let Some(partial) = &temporary.name {
            temporary.client.rename_image(partial, &name.image).map_err(text)?;
        }
        temporary.name = None;
        Ok(())
    }
}
