//! Where a `tgtd` keeps its files. None of them has a name that tgt uses.

use std::fs::DirBuilder;
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::PathBuf;

use rustix::process::geteuid;

use crate::settings::address;
use crate::store::runtime;

/// The directory with the sockets of the daemon on one control port.
#[derive(Clone, Debug)]
pub(super) struct RunDirectory(PathBuf);

impl RunDirectory {
    pub(super) fn of(port: u16) -> io::Result<Self> {
        let path = if let Some(mut path) = variable("TGT_IPC_SOCKET").map(PathBuf::into_os_string) {
            path.push(format!(".{port}.lunkeep"));
            path.into()
        } else if geteuid().is_root() && variable(runtime::VARIABLE).is_none() {
            // Root's runtime directory differs between a service and a login shell.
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
        self.0.join(address::NAME)
    }

    pub(super) fn lock(&self) -> PathBuf {
        self.0.join("lock")
    }

    pub(super) fn log(&self) -> PathBuf {
        self.0.join("log")
    }
}

/// The state directory for images that cannot have their state beside them. All control ports share it, so
/// that a device keeps its reservations whichever daemon serves it.
pub(super) fn state_directory() -> Option<PathBuf> {
    let default = || {
        if geteuid().is_root() {
            return Some("/var/lib/lunkeep-tgtd".into());
        }
        let home = variable("XDG_STATE_HOME").or_else(|| Some(variable("HOME")?.join(".local/state")));
        Some(home?.join("lunkeep-tgtd"))
    };
    std::path::absolute(variable("LUNKEEP_TGTD_STATE").or_else(default)?).ok()
}

fn variable(name: &str) -> Option<PathBuf> {
    std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from)
}
