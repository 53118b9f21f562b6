//! librados: the cluster handle, objects and watches.

use std::collections::BTreeMap;
use std::ffi::{CString, c_int, c_void};
use std::os::unix::ffi::OsStrExt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::ptr::{null, null_mut};
use std::sync::Arc;

use super::api::{Api, LIBRADOS_CMPXATTR_OP_EQ, LIBRADOS_CREATE_EXCLUSIVE, LIBRADOS_OPERATION_FULL_FORCE};
use super::{Raw, Result, c_string, check, copied, filled};

/// A RADOS instance that is being configured.
pub(in super::super) struct Cluster {
    api: &'static Api,
    raw: Raw,
    /// Dropped after `rados_shutdown` returns, so that weak references can detect the shutdown.
    alive: Arc<()>,
}

impl Cluster {
    pub(in super::super) fn new(api: &'static Api, cluster: &str, name: &str) -> Result<Self> {
        let (cluster, name, mut raw) = (c_string(cluster)?, c_string(name)?, null_mut());
        // SAFETY: the pointers are valid for the call.
        check(unsafe { (api.rados_create2)(&raw mut raw, cluster.as_ptr(), name.as_ptr(), 0) })?;
        Ok(Self { api, raw: Raw(raw), alive: Arc::default() })
    }

    /// Reads a Ceph configuration file. Without `path`, librados searches `CEPH_CONF` or the default
    /// locations.
    pub(in super::super) fn read_conf(&mut self, path: Option<&Path>) -> Result<()> {
        let path = path.map(|path| c_string(path.as_os_str().as_bytes())).transpose()?;
        let path = path.as_ref().map_or(null(), |path| path.as_ptr());
        // SAFETY: the handle is live; the path may be null.
        check(unsafe { (self.api.rados_conf_read_file)(self.raw.0, path) }).map(drop)
    }

    pub(in super::super) fn parse_ceph_args(&mut self) -> Result<()> {
        // SAFETY: the handle is live; null selects CEPH_ARGS.
        check(unsafe { (self.api.rados_conf_parse_env)(self.raw.0, null()) }).map(drop)
    }

    pub(in super::super) fn set(&mut self, option: &str, value: impl AsRef<[u8]>) -> Result<()> {
        let (option, value) = (c_string(option)?, c_string(value)?);
        // SAFETY: the handle is live and the strings are valid for the call.
        check(unsafe { (self.api.rados_conf_set)(self.raw.0, option.as_ptr(), value.as_ptr()) }).map(drop)
    }

    pub(in super::super) fn get(&self, option: &str) -> Result<String> {
        let option = c_string(option)?;
        // SAFETY: the handle is live and the buffer has `len` bytes.
        filled(|buffer, len| unsafe { (self.api.rados_conf_get)(self.raw.0, option.as_ptr(), buffer, len) })
    }

    /// Creates another instance with this one's `CephContext`: its configuration, its log and its network threads.
    /// The new instance has its own address, sessions and requests.
    pub(in super::super) fn sibling(&self) -> Result<Self> {
        let mut raw = null_mut();
        // SAFETY: the handle is live, and the new instance takes its own reference to the context.
        check(unsafe {
            (self.api.rados_create_with_context)(&raw mut raw, (self.api.rados_cct)(self.raw.0))
        })?;
        Ok(Self { api: self.api, raw: Raw(raw), alive: Arc::default() })
    }

    pub(in super::super) fn connect(self) -> Result<Connected> {
        // SAFETY: the handle is live.
        check(unsafe { (self.api.rados_connect)(self.raw.0) })?;
        Ok(Connected(Arc::new(self)))
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        // SAFETY: every user of the handle keeps this `Cluster` alive, so the handle is no longer in use.
        unsafe { (self.api.rados_shutdown)(self.raw.0) }
    }
}

/// A RADOS instance that has a session with a monitor.
pub(in super::super) struct Connected(Arc<Cluster>);

impl Connected {
    /// Opens an I/O context on which writes to a full pool fail instead of waiting for space.
    pub(in super::super) fn open_pool(self, pool: &str, namespace: &str) -> Result<IoCtx> {
        let Self(cluster) = self;
        let (api, pool, namespace, mut raw) =
            (cluster.api, c_string(pool)?, c_string(namespace)?, null_mut());
        // SAFETY: the cluster is connected, the strings are valid for the calls, and the new context is not
        // shared yet.
        unsafe {
            check((api.rados_ioctx_create)(cluster.raw.0, pool.as_ptr(), &raw mut raw))?;
            (api.rados_ioctx_set_namespace)(raw, namespace.as_ptr());
            (api.rados_set_pool_full_try)(raw);
        }
        Ok(IoCtx { api, raw: Raw(raw), cluster })
    }
}

/// One step of [`IoCtx::change`].
pub(in super::super) enum Change<'a> {
    /// Creates the object. Fails with `EEXIST` if it exists.
    Create,
    /// Fails with `ECANCELED` unless the attribute has this value.
    ExpectXattr(&'a str, &'a [u8]),
    SetXattr(&'a str, &'a [u8]),
    RemoveXattr(&'a str),
    Write(u64, &'a [u8]),
    Replace(&'a [u8]),
    Remove,
}

/// An I/O context for one namespace of a pool, with the RADOS instance that it belongs to.
pub(in super::super) struct IoCtx {
    pub(super) api: &'static Api,
    pub(super) raw: Raw,
    cluster: Arc<Cluster>,
}

impl IoCtx {
    pub(super) fn cluster(&self) -> Raw {
        self.cluster.raw
    }

    /// Opens an I/O context for `pool` and `namespace` that shares this context's cluster handle.
    pub(in super::super) fn sibling(&self, pool: &str, namespace: &str) -> Result<Self> {
        Connected(self.cluster.clone()).open_pool(pool, namespace)
    }

    /// A weak reference that expires once `rados_shutdown` has returned.
    pub(in super::super) fn lifetime(&self) -> std::sync::Weak<()> {
        Arc::downgrade(&self.cluster.alive)
    }

    pub(in super::super) fn addresses(&self) -> Result<String> {
        let mut text = null_mut();
        // SAFETY: on success `text` is a string from malloc.
        unsafe {
            check((self.api.rados_getaddrs)(self.cluster.raw.0, &raw mut text))?;
            let addresses = copied(text);
            (self.api.rados_buffer_free)(text);
            Ok(addresses)
        }
    }

    pub(in super::super) fn blocklist(&self, address: &str, seconds: u32) -> Result<()> {
        let mut address = c_string(address)?.into_bytes_with_nul();
        let address = address.as_mut_ptr().cast();
        // SAFETY: the handle is live and the string is valid for the call.
        check(unsafe { (self.api.rados_blocklist_add)(self.cluster.raw.0, address, seconds) }).map(drop)
    }

    /// The output of a monitor command, which is given as JSON.
    pub(in super::super) fn monitor_command(&self, command: &str, input: &[u8]) -> Result<String> {
        let command = c_string(command)?;
        let (mut commands, mut output, mut len) = ([command.as_ptr()], null_mut(), 0);
        // SAFETY: the handle and the input are live; the status text is optional. `output` stays null or gets
        // `len` bytes from malloc, also on failure.
        unsafe {
            let result = check((self.api.rados_mon_command)(
                self.cluster.raw.0,
                commands.as_mut_ptr(),
                commands.len(),
                input.as_ptr().cast(),
                input.len(),
                &raw mut output,
                &raw mut len,
                null_mut(),
                null_mut(),
            ));
            let bytes = if output.is_null() { &[] } else { std::slice::from_raw_parts(output.cast(), len) };
            let text = String::from_utf8_lossy(bytes).into_owned();
            (self.api.rados_buffer_free)(output);
            result.map(|_| text)
        }
    }

    pub(in super::super) fn wait_for_latest_osdmap(&self) -> Result<()> {
        // SAFETY: the handle is live.
        check(unsafe { (self.api.rados_wait_for_latest_osdmap)(self.cluster.raw.0) }).map(drop)
    }

    pub(in super::super) fn read(&self, object: &str, offset: u64, len: usize) -> Result<Vec<u8>> {
        // RADOS treats a length of zero as the whole object.
        let (object, mut data) = (c_string(object)?, vec![0_u8; len.max(1)]);
        // SAFETY: the handle is live and the buffer has the given length.
        let read = check(unsafe {
            (self.api.rados_read)(self.raw.0, object.as_ptr(), data.as_mut_ptr().cast(), data.len(), offset)
        })?;
        data.truncate(read.min(len));
        Ok(data)
    }

    pub(in super::super) fn xattrs(&self, object: &str) -> Result<BTreeMap<String, Vec<u8>>> {
        let (object, mut iterator, mut found) = (c_string(object)?, null_mut(), BTreeMap::new());
        // SAFETY: each name and value is copied before the next call invalidates it. An empty value is null,
        // and so is the name at the end.
        unsafe {
            check((self.api.rados_getxattrs)(self.raw.0, object.as_ptr(), &raw mut iterator))?;
            let result = loop {
                let (mut name, mut value, mut len) = (null(), null(), 0);
                let next =
                    (self.api.rados_getxattrs_next)(iterator, &raw mut name, &raw mut value, &raw mut len);
                if next < 0 || name.is_null() {
                    break check(next);
                }
                let value = if len == 0 { &[] } else { std::slice::from_raw_parts(value.cast(), len) };
                found.insert(copied(name), value.to_vec());
            };
            (self.api.rados_getxattrs_end)(iterator);
            result.map(|_| found)
        }
    }

    /// Applies `changes` atomically. This works even if the pool is full, so that fences and takeovers can
    /// still be recorded.
    pub(in super::super) fn change(&self, object: &str, changes: &[Change<'_>]) -> Result<()> {
        let (api, object) = (self.api, c_string(object)?);
        // SAFETY: the operation is live until it is released, and it copies every name and value.
        unsafe {
            let op = (api.rados_create_write_op)();
            let built = changes.iter().try_for_each(|change| {
                match *change {
                    Change::Create => (api.rados_write_op_create)(op, LIBRADOS_CREATE_EXCLUSIVE, null()),
                    Change::ExpectXattr(name, value) => (api.rados_write_op_cmpxattr)(
                        op,
                        c_string(name)?.as_ptr(),
                        LIBRADOS_CMPXATTR_OP_EQ,
                        value.as_ptr().cast(),
                        value.len(),
                    ),
                    Change::RemoveXattr(name) => (api.rados_write_op_rmxattr)(op, c_string(name)?.as_ptr()),
                    Change::SetXattr(name, value) => {
                        (api.rados_write_op_setxattr)(
                            op,
                            c_string(name)?.as_ptr(),
                            value.as_ptr().cast(),
                            value.len(),
                        );
                    }
                    Change::Write(offset, data) => {
                        (api.rados_write_op_write)(op, data.as_ptr().cast(), data.len(), offset)
                    }
                    Change::Remove => (api.rados_write_op_remove)(op),
                    Change::Replace(data) => {
                        (api.rados_write_op_write_full)(op, data.as_ptr().cast(), data.len())
                    }
                }
                Ok(())
            });
            let flags = LIBRADOS_OPERATION_FULL_FORCE;
            let result = built.and_then(|()| {
                check((api.rados_write_op_operate2)(op, self.raw.0, object.as_ptr(), null_mut(), flags))
            });
            (api.rados_release_write_op)(op);
            result.map(drop)
        }
    }

    /// Notifies the watchers of an object, and waits up to `timeout_ms` for them.
    ///
    /// `rados_aio_notify` cannot be used instead: it accesses the cluster handle even after signalling
    /// completion, and so crashes if `rados_shutdown` runs concurrently.
    pub(in super::super) fn notify(&self, object: &str, timeout_ms: u64) -> Result<()> {
        let (object, reply, reply_len) = (c_string(object)?, null_mut(), null_mut());
        // SAFETY: the handle is live; payload and reply are optional.
        check(unsafe {
            (self.api.rados_notify2)(self.raw.0, object.as_ptr(), null(), 0, timeout_ms, reply, reply_len)
        })
        .map(drop)
    }
}

impl Drop for IoCtx {
    fn drop(&mut self) {
        // SAFETY: images and watches own the context, so nothing uses it any more.
        unsafe { (self.api.rados_ioctx_destroy)(self.raw.0) }
    }
}

struct Watcher {
    api: &'static Api,
    io: Raw,
    object: CString,
    notified: Box<dyn Fn() + Send + Sync>,
}

/// A watch on an object.
pub(in super::super) struct Watch {
    io: Arc<IoCtx>,
    cookie: u64,
    /// Kept alive for librados's callbacks.
    _watcher: Arc<Watcher>,
}

unsafe extern "C" fn on_notify(watcher: *mut c_void, id: u64, cookie: u64, _: u64, _: *mut c_void, _: usize) {
    // SAFETY: `Watch` keeps the watcher and its context until all callbacks have returned.
    let watcher = unsafe { &*watcher.cast::<Watcher>() };
    // SAFETY: as above. The call only queues a message.
    unsafe { (watcher.api.rados_notify_ack)(watcher.io.0, watcher.object.as_ptr(), id, cookie, null(), 0) };
    drop(catch_unwind(AssertUnwindSafe(&watcher.notified)));
}

/// Does nothing, because librados stores the error and `rados_watch_check` reports it.
unsafe extern "C" fn on_watch_error(_: *mut c_void, _: u64, _: c_int) {}

impl Watch {
    /// Starts watching `object`. The OSD drops the watch after `timeout` seconds without contact.
    pub(in super::super) fn new(
        io: Arc<IoCtx>,
        object: &str,
        timeout: u32,
        notified: Box<dyn Fn() + Send + Sync>,
    ) -> Result<Self> {
        let (api, mut cookie) = (io.api, 0);
        let watcher = Arc::new(Watcher { api, io: io.raw, object: c_string(object)?, notified });
        let (object, argument) = (watcher.object.as_ptr(), Arc::as_ptr(&watcher).cast_mut().cast());
        // SAFETY: the watcher outlives the callbacks: both here and in `drop` they are flushed before it is
        // freed.
        unsafe {
            check((api.rados_watch3)(
                io.raw.0,
                object,
                &raw mut cookie,
                on_notify,
                Some(on_watch_error),
                timeout,
                argument,
            ))
            .inspect_err(|_| _ = (api.rados_watch_flush)(io.cluster.raw.0))?;
        }
        Ok(Self { io, cookie, _watcher: watcher })
    }

    pub(in super::super) fn check(&self) -> Result<()> {
        // SAFETY: the cookie is valid until `drop`.
        check(unsafe { (self.io.api.rados_watch_check)(self.io.raw.0, self.cookie) }).map(drop)
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        // SAFETY: the cookie is valid. Unwatching ends the registration even if the OSD reports an error.
        unsafe {
            (self.io.api.rados_unwatch2)(self.io.raw.0, self.cookie);
            (self.io.api.rados_watch_flush)(self.io.cluster.raw.0);
        }
    }
}
