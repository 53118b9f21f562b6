//! Cluster-wide operations of a `Client`: access to other pools and namespaces, and to the monitors' key
//! store.

use std::sync::Arc;

use serde_json::json;

use super::super::error::Errno;
use super::super::ffi::Change;
use super::{Client, Facts, ImageName, Result};

impl Client {
    /// Returns a client for the pool and namespace of `place` that shares this client's RADOS instance.
    pub(crate) fn at(&self, place: &ImageName) -> Result<Self> {
        let io = self.io.sibling(&place.pool, place.namespace.as_deref().unwrap_or_default());
        let io = io.map_err(|errno| errno.during(format_args!("open the Ceph pool {:?}", place.pool)))?;
        let facts = Facts { place: place.clone(), ..Facts::clone(&self.facts) };
        Ok(Self { io: Arc::new(io), facts: Arc::new(facts) })
    }

    /// The name that `image` has in this client's pool and namespace.
    pub(crate) fn name_of(&self, image: &str) -> ImageName {
        self.full_name(image)
    }

    /// Lists the pools, without contacting an OSD.
    pub(crate) fn pools(&self) -> Result<Vec<String>> {
        self.io.pools().map_err(|errno| errno.during("list the Ceph pools"))
    }

    /// Returns a client for each known namespace of `pool`: the default namespace, this client's namespace,
    /// and any that the Ceph user may list.
    pub(crate) fn namespaces_of(&self, pool: &str) -> Result<Vec<Self>> {
        let own = &self.facts.place;
        let place = |namespace| ImageName { pool: pool.into(), namespace, image: own.image.clone() };
        let default = self.at(&place(None))?;
        let mut names = default.io.namespaces().unwrap_or_default();
        names.extend(own.namespace.clone().filter(|name| own.pool == pool && !names.contains(name)));
        let others = names.into_iter().map(|name| self.at(&place(Some(name))));
        [Ok(default)].into_iter().chain(others).collect()
    }

    pub(crate) fn images(&self) -> Result<Vec<String>> {
        let pool = &self.facts.place.pool;
        self.io
            .images()
            .map_err(|errno| errno.during(format_args!("list the images of the Ceph pool {pool:?}")))
    }

    /// Clones a snapshot to the new image `name`. Returns false if `name` already exists.
    pub(crate) fn clone_image(&self, (image, snapshot): &(ImageName, String), name: &str) -> Result<bool> {
        match self.io.clone_image(&self.at(image)?.io, &image.image, snapshot, name) {
            Err(Errno(libc::EEXIST)) => Ok(false),
            cloned => {
                cloned.map(|()| true).map_err(|errno| errno.during(format_args!("clone {image}@{snapshot}")))
            }
        }
    }

    /// Lists the objects whose names start with `prefix`. Slow, because Ceph lists all objects of the pool.
    pub(crate) fn objects(&self, prefix: &str) -> Result<Vec<String>> {
        self.io.objects(prefix).map_err(|errno| self.failed(errno, "list", &format!("{prefix}*")))
    }

    /// Removes an object. Succeeds if it does not exist.
    pub(crate) fn remove(&self, object: &str) -> Result<()> {
        match self.io.change(object, &[Change::Remove]) {
            Err(Errno(libc::ENOENT)) => Ok(()),
            removed => removed.map_err(|errno| self.failed(errno, "remove", object)),
        }
    }

    /// Runs the monitor command `config-key VERB KEY`. `value` is sent as input data, because the monitors
    /// may log the command itself.
    pub(crate) fn config_key(&self, verb: &str, key: &str, value: Vec<u8>) -> Result<String> {
        let command = json!({ "prefix": format!("config-key {verb}"), "key": key }).to_string();
        self.ask_monitors(move |io| io.monitor_command(&command, &value))
            .map_err(|errno| errno.during(format_args!("{verb} the monitors' config-key {key}")))
    }
}
