//! The declarations of `librados.h` and `librbd.h` that are in use, and the loader.
//!
//! The suite `ceph` translates every constant, type, structure and function of this file to C and compiles it
//! against the headers.

use std::ffi::{c_char, c_int, c_void};
use std::sync::OnceLock;

use libc::{iovec, time_t, timespec};
use libloading::Library;

use super::super::error::CephError;

pub(super) const LIBRADOS_CREATE_EXCLUSIVE: c_int = 1;
pub(super) const LIBRADOS_CMPXATTR_OP_EQ: u8 = 1;
pub(super) const LIBRADOS_OPERATION_FULL_FORCE: c_int = 128;
pub(super) const RBD_FEATURE_EXCLUSIVE_LOCK: u64 = 4;
pub(super) const RBD_FEATURE_OBJECT_MAP: u64 = 8;
pub(super) const RBD_FEATURE_MIGRATING: u64 = 512;
pub(super) const RBD_IMAGE_OPTION_CLONE_FORMAT: c_int = 12;
pub(super) const RBD_LOCK_MODE_EXCLUSIVE: u32 = 0;
pub(super) const RBD_TRASH_IMAGE_SOURCE_MIGRATION: u32 = 2;
pub(super) const RBD_TRASH_IMAGE_SOURCE_REMOVING: u32 = 3;
pub(super) const RBD_WRITE_ZEROES_FLAG_THICK_PROVISION: c_int = 1;

type Ptr = *mut c_void;
type Str = *const c_char;
type Buf = *mut c_char;
type Callback = Option<unsafe extern "C" fn(Ptr, Ptr)>;
type WatchCallback = unsafe extern "C" fn(Ptr, u64, u64, u64, Ptr, usize);
type WatchErrorCallback = Option<unsafe extern "C" fn(Ptr, u64, c_int)>;
type UpdateCallback = unsafe extern "C" fn(Ptr);
type ProgressCallback = unsafe extern "C" fn(u64, u64, Ptr) -> c_int;
type DiffCallback = unsafe extern "C" fn(u64, usize, c_int, Ptr) -> c_int;

#[repr(C)]
#[derive(Clone, Copy)]
pub(super) struct rbd_snap_info_t {
    pub(super) id: u64,
    pub(super) size: u64,
    pub(super) name: *const c_char,
}

#[repr(C)]
#[derive(Clone, Copy)]
pub(super) struct rbd_config_option_t {
    pub(super) name: *mut c_char,
    pub(super) value: *mut c_char,
    pub(super) source: u32,
}

#[repr(C)]
#[derive(Clone, Copy)]
pub(super) struct rbd_image_spec_t {
    pub(super) id: *mut c_char,
    pub(super) name: *mut c_char,
}

#[repr(C)]
pub(super) struct rados_object_list_item {
    pub(super) oid_length: usize,
    pub(super) oid: *mut c_char,
    pub(super) nspace_length: usize,
    pub(super) nspace: *mut c_char,
    pub(super) locator_length: usize,
    pub(super) locator: *mut c_char,
}

#[repr(C)]
pub(super) struct rbd_image_info_t {
    pub(super) size: u64,
    pub(super) obj_size: u64,
    pub(super) num_objs: u64,
    pub(super) order: c_int,
    pub(super) block_name_prefix: [c_char; 24],
    pub(super) parent_pool: i64,
    pub(super) parent_name: [c_char; 96],
}

#[repr(C)]
pub(super) struct rbd_trash_image_info_t {
    pub(super) id: *mut c_char,
    pub(super) name: *mut c_char,
    pub(super) source: u32,
    pub(super) deletion_time: time_t,
    pub(super) deferment_end_time: time_t,
}

/// A C function of any type.
type Function = unsafe extern "C" fn();

/// Not generic over the function's type, so that it is compiled once.
fn symbol(library: &Library, file: &str, name: &str) -> Result<Function, CephError> {
    // SAFETY: every name is that of a function, and the caller converts it to its type before any call.
    unsafe { library.get(name) }.map(|symbol| *symbol).map_err(|error| unusable(file, &error))
}

macro_rules! api {
    ($($file:literal { $(fn $name:ident($($argument:ty),*) $(-> $result:ty)?;)* })*) => {
        /// The functions of both libraries.
        pub(in super::super) struct Api {
            $($(pub(super) $name: unsafe extern "C" fn($($argument),*) $(-> $result)?,)*)*
        }

        fn resolve() -> Result<Api, CephError> {
            $(
                // SAFETY: the initialisers of Ceph's libraries have no preconditions.
                let library = unsafe { Library::new($file) }.map_err(|error| unusable($file, &error))?;
                // Never unloaded: the functions must stay valid, and the libraries start threads.
                let library = std::mem::ManuallyDrop::new(library);
                $(
                    let address = symbol(&library, $file, stringify!($name))?;
                    // SAFETY: this is the type that the header declares for the symbol.
                    let $name = unsafe { std::mem::transmute::<Function, unsafe extern "C" fn($($argument),*) $(-> $result)?>(address) };
                )*
            )*
            Ok(Api { $($($name,)*)* })
        }
    };
}

api! {
    "librados.so.2" {
        fn rados_create2(*mut Ptr, Str, Str, u64) -> c_int;
        fn rados_create_with_context(*mut Ptr, Ptr) -> c_int;
        fn rados_cct(Ptr) -> Ptr;
        fn rados_conf_read_file(Ptr, Str) -> c_int;
        fn rados_conf_parse_env(Ptr, Str) -> c_int;
        fn rados_conf_set(Ptr, Str, Str) -> c_int;
        fn rados_conf_get(Ptr, Str, *mut c_char, usize) -> c_int;
        fn rados_connect(Ptr) -> c_int;
        fn rados_shutdown(Ptr);
        fn rados_getaddrs(Ptr, *mut *mut c_char) -> c_int;
        fn rados_buffer_free(*mut c_char);
        fn rados_blocklist_add(Ptr, *mut c_char, u32) -> c_int;
        fn rados_mon_command(Ptr, *mut Str, usize, Str, usize, *mut Buf, *mut usize, *mut Buf, *mut usize) -> c_int;
        fn rados_wait_for_latest_osdmap(Ptr) -> c_int;
        fn rados_pool_list(Ptr, *mut c_char, usize) -> c_int;
        fn rados_nobjects_list_open(Ptr, *mut Ptr) -> c_int;
        fn rados_nobjects_list_next(Ptr, *mut Str, *mut Str, *mut Str) -> c_int;
        fn rados_nobjects_list_close(Ptr);
        fn rados_ioctx_create(Ptr, Str, *mut Ptr) -> c_int;
        fn rados_ioctx_destroy(Ptr);
        fn rados_ioctx_set_namespace(Ptr, Str);
        fn rados_set_pool_full_try(Ptr);
        fn rados_read(Ptr, Str, *mut c_char, usize, u64) -> c_int;
        fn rados_getxattrs(Ptr, Str, *mut Ptr) -> c_int;
        fn rados_getxattrs_next(Ptr, *mut Str, *mut Str, *mut usize) -> c_int;
        fn rados_getxattrs_end(Ptr);
        fn rados_create_write_op() -> Ptr;
        fn rados_release_write_op(Ptr);
        fn rados_write_op_create(Ptr, c_int, Str);
        fn rados_write_op_cmpxattr(Ptr, Str, u8, Str, usize);
        fn rados_write_op_setxattr(Ptr, Str, Str, usize);
        fn rados_write_op_rmxattr(Ptr, Str);
        fn rados_write_op_write(Ptr, Str, usize, u64);
        fn rados_write_op_write_full(Ptr, Str, usize);
        fn rados_write_op_remove(Ptr);
        fn rados_write_op_operate2(Ptr, Ptr, Str, *mut timespec, c_int) -> c_int;
        fn rados_ioctx_get_id(Ptr) -> i64;
        fn rados_pool_reverse_lookup(Ptr, i64, Buf, usize) -> c_int;
        fn rados_object_list_begin(Ptr) -> Ptr;
        fn rados_object_list_end(Ptr) -> Ptr;
        fn rados_object_list_cursor_free(Ptr, Ptr);
        fn rados_object_list_slice(Ptr, Ptr, Ptr, usize, usize, *mut Ptr, *mut Ptr);
        fn rados_object_list(Ptr, Ptr, Ptr, usize, Str, usize, *mut rados_object_list_item, *mut Ptr) -> c_int;
        fn rados_object_list_free(usize, *mut rados_object_list_item);
        fn rados_watch3(Ptr, Str, *mut u64, WatchCallback, WatchErrorCallback, u32, Ptr) -> c_int;
        fn rados_watch_check(Ptr, u64) -> c_int;
        fn rados_unwatch2(Ptr, u64) -> c_int;
        fn rados_watch_flush(Ptr) -> c_int;
        fn rados_notify_ack(Ptr, Str, u64, u64, Str, c_int) -> c_int;
        fn rados_notify2(Ptr, Str, Str, c_int, u64, *mut *mut c_char, *mut usize) -> c_int;
    }
    "librbd.so.1" {
        fn rbd_create(Ptr, Str, u64, *mut c_int) -> c_int;
        fn rbd_image_options_create(*mut Ptr);
        fn rbd_image_options_destroy(Ptr);
        fn rbd_image_options_set_uint64(Ptr, c_int, u64) -> c_int;
        fn rbd_clone3(Ptr, Str, Str, Ptr, Str, Ptr) -> c_int;
        fn rbd_rename(Ptr, Str, Str) -> c_int;
        fn rbd_remove(Ptr, Str) -> c_int;
        fn rbd_list2(Ptr, *mut rbd_image_spec_t, *mut usize) -> c_int;
        fn rbd_image_spec_list_cleanup(*mut rbd_image_spec_t, usize);
        fn rbd_namespace_list(Ptr, *mut c_char, *mut usize) -> c_int;
        fn rbd_namespace_exists(Ptr, Str, *mut bool) -> c_int;
        fn rbd_trash_get(Ptr, Str, *mut rbd_trash_image_info_t) -> c_int;
        fn rbd_trash_get_cleanup(*mut rbd_trash_image_info_t);
        fn rbd_open_by_id(Ptr, Str, *mut Ptr, Str) -> c_int;
        fn rbd_open(Ptr, Str, *mut Ptr, Str) -> c_int;
        fn rbd_open_read_only(Ptr, Str, *mut Ptr, Str) -> c_int;
        fn rbd_close(Ptr) -> c_int;
        fn rbd_stat(Ptr, *mut rbd_image_info_t, usize) -> c_int;
        fn rbd_get_id(Ptr, *mut c_char, usize) -> c_int;
        fn rbd_get_features(Ptr, *mut u64) -> c_int;
        fn rbd_get_stripe_count(Ptr, *mut u64) -> c_int;
        fn rbd_get_stripe_unit(Ptr, *mut u64) -> c_int;
        fn rbd_get_data_pool_id(Ptr) -> i64;
        fn rbd_get_block_name_prefix(Ptr, Buf, usize) -> c_int;
        fn rbd_update_watch(Ptr, *mut u64, UpdateCallback, Ptr) -> c_int;
        fn rbd_update_unwatch(Ptr, u64) -> c_int;
        fn rbd_get_overlap(Ptr, *mut u64) -> c_int;
        fn rbd_metadata_get(Ptr, Str, *mut c_char, *mut usize) -> c_int;
        fn rbd_metadata_set(Ptr, Str, Str) -> c_int;
        fn rbd_config_image_list(Ptr, *mut rbd_config_option_t, *mut c_int) -> c_int;
        fn rbd_config_image_list_cleanup(*mut rbd_config_option_t, c_int);
        fn rbd_resize2(Ptr, u64, bool, ProgressCallback, Ptr) -> c_int;
        fn rbd_rebuild_object_map(Ptr, ProgressCallback, Ptr) -> c_int;
        fn rbd_diff_iterate2(Ptr, Str, u64, u64, u8, u8, DiffCallback, Ptr) -> c_int;
        fn rbd_lock_acquire(Ptr, u32) -> c_int;
        fn rbd_lock_release(Ptr) -> c_int;
        fn rbd_lock_get_owners(Ptr, *mut u32, *mut *mut c_char, *mut usize) -> c_int;
        fn rbd_lock_get_owners_cleanup(*mut *mut c_char, usize);
        fn rbd_list_lockers(Ptr, *mut c_int, Buf, *mut usize, Buf, *mut usize, Buf, *mut usize, Buf, *mut usize) -> isize;
        fn rbd_lock_break(Ptr, u32, Str) -> c_int;
        fn rbd_snap_create(Ptr, Str) -> c_int;
        fn rbd_snap_remove(Ptr, Str) -> c_int;
        fn rbd_snap_is_protected(Ptr, Str, *mut c_int) -> c_int;
        fn rbd_snap_protect(Ptr, Str) -> c_int;
        fn rbd_snap_unprotect(Ptr, Str) -> c_int;
        fn rbd_snap_rollback(Ptr, Str) -> c_int;
        fn rbd_snap_list(Ptr, *mut rbd_snap_info_t, *mut c_int) -> c_int;
        fn rbd_snap_list_end(*mut rbd_snap_info_t);
        fn rbd_aio_create_completion(Ptr, Callback, *mut Ptr) -> c_int;
        fn rbd_aio_get_return_value(Ptr) -> isize;
        fn rbd_aio_release(Ptr);
        fn rbd_aio_read(Ptr, u64, usize, *mut c_char, Ptr) -> c_int;
        fn rbd_aio_writev(Ptr, *const iovec, c_int, u64, Ptr) -> c_int;
        fn rbd_aio_write_zeroes(Ptr, u64, usize, Ptr, c_int, c_int) -> c_int;
        fn rbd_aio_compare_and_write(Ptr, u64, usize, Str, Str, Ptr, *mut u64, c_int) -> isize;
        fn rbd_aio_flush(Ptr, Ptr) -> c_int;
    }
}

fn unusable(file: &str, error: &libloading::Error) -> CephError {
    let reason = std::error::Error::source(error).unwrap_or(error);
    CephError::new(format!(
        "cannot load {file} ({reason}); RBD images need librados and librbd of Ceph 16 or later (Debian: apt install librbd1)"
    ))
}

static API: OnceLock<Api> = OnceLock::new();

/// Calls `_exit` if the Ceph libraries are loaded. A normal exit runs their C++ destructors, which crashes
/// any thread still in a library call. Such threads cannot be joined while Ceph is unreachable.
pub fn exit_if_loaded(status: std::process::ExitCode) {
    if API.get().is_some() {
        let code = (0..=u8::MAX).find(|code| status == (*code).into()).unwrap_or(1);
        // SAFETY: `_exit` has no preconditions.
        unsafe { libc::_exit(code.into()) }
    }
}

/// Loads the libraries. A failure is not remembered, so they can be installed while the server runs.
pub(in super::super) fn load() -> Result<&'static Api, CephError> {
    match API.get() {
        Some(api) => Ok(api),
        None => resolve().map(|api| API.get_or_init(|| api)),
    }
}
