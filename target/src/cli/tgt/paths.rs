//! The paths of `tgtd`'s files. They do not collide with the paths that the original tgt uses.

use std::fs::DirBuilder;
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::PathBuf;

use rustix::process::geteuid;

use crate::settings::control_socket;
use crate::store::files::{HostFiles, can_make_files_in};
use crate::store::lun_folder::make_folder;
use crate::store::runtime;
use crate::volume::state_index;

/// The directory with the sockets of the daemon on one control port.
#[derive(Clone, Debug)]
pub(super) struct RunDirectory(PathBuf);

impl RunDirectory {
    pub(super) fn of(port: u16) -> io::Result<Self> {
        let path = if let Some(mut path) = variable("TGT_IPC_SOCKET").map(PathBuf::into_os_string) {
            path.push(format!(".{port}.lunkeep"));
            path.into()
        } else if geteuid().is_root() && variable(runtime::VARIABLE).is_none() {
            // Use a fixed path, because root's runtime directory differs between a service and a login shell.
            format!("/run/lunkeep-tgtd/{port}").into()
        } else {
            let missing = || io::Error::other("the runtime directory is disabled; set TGT_IPC_SOCKET");
            runtime::create()?.ok_or_else(missing)?.join(format!("tgtd.{port}"))
        };
        std::path::absolute::<PathBuf>(path).map(Self)
    }

    pub(super) fn create(&self) -> io::Result<()> {
        let created = DirBuilder::new().recursive(true).mode(0o700).create(&self.0);
        created.map_err(|error| runtime::within(&self.0, &error))?;
        runtime::checked(self.0.clone()).map(drop)
    }

    pub(super) fn admin_socket(&self) -> PathBuf {
        self.0.join("tgtadm.sock")
    }

    pub(super) fn control_socket(&self) -> PathBuf {
        self.0.join(control_socket::NAME)
    }

    pub(super) fn lock(&self) -> PathBuf {
        self.0.join("lock")
    }

    pub(super) fn log(&self) -> PathBuf {
        self.0.join("log")
    }
}

/// Creates the directory for `state_index`, and for LUN state that cannot be stored next to its image. The
/// daemons on all control ports share it, so that a disk keeps its reservations whichever daemon serves it.
pub(super) fn state_directory() -> io::Result<PathBuf> {
    let failed =
        |reason| io::Error::other(format!("{reason}; set LUNKEEP_TGTD_STATE to a writable directory"));
    let path =
        state_index::root().ok_or_else(|| failed("there is no home directory for reservations".into()))?;
    state_index::require_mounted()?;
    make_folder(&HostFiles, &path).map_err(|error| failed(error.to_string()))?;
    state_index::keep_mounted(&path);
    can_make_files_in(&path)
        .and_then(|()| path.canonicalize())
        .map_err(|error| failed(runtime::within(&path, &error).to_string()))
}

fn variable(name: &str) -> Option<PathBuf> {
    std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from)
}
