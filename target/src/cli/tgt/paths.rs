//! The paths of `tgtd`'s files. They do not collide with the paths that the original tgt uses.

use std::fs::DirBuilder;
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::PathBuf;

use lunkeep_host::access::can_make_files_in;
use rustix::process::geteuid;

use crate::manager::inventory::EMPTY_DRIVES;
use crate::settings::control_socket;
use crate::store::files::HostFiles;
use crate::store::lun_folder::make_folder;
use crate::store::runtime;
use crate::volume::rules::index;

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

/// The directory for LUN state that cannot be stored next to its image. The daemons on all control ports
/// share it, so that a disk keeps its reservations whichever daemon serves it.
#[derive(Clone, Debug)]
pub(super) struct StateDirectory {
    pub(super) path: PathBuf,
    /// Why the usual directory is unusable. `path` then lasts only until a reboot.
    problem: Option<String>,
}

impl StateDirectory {
    pub(super) fn create(run: &RunDirectory) -> io::Result<Self> {
        let usable = |path: PathBuf| {
            make_folder(&HostFiles, &path).map_err(io::Error::other)?;
            can_make_files_in(&path)
                .and_then(|()| path.canonicalize())
                .map_err(|it| runtime::within(&path, &it))
        };
        Ok(
            match index::root().ok_or_else(|| io::Error::other("there is no home directory")).and_then(usable)
            {
                Ok(path) => Self { path, problem: None },
                Err(error) => Self { path: usable(run.0.join("state"))?, problem: Some(error.to_string()) },
            },
        )
    }

    /// Makes the file that stands in for the medium of the empty drive `name`.
    pub(super) fn placeholder(&self, name: &str) -> io::Result<PathBuf> {
        const LEN: u64 = 1 << 20;
        let folder = self.path.join(EMPTY_DRIVES);
        make_folder(&HostFiles, &folder).map_err(io::Error::other)?;
        let path = folder.join(name);
        std::fs::File::options().append(true).create(true).open(&path)?.set_len(LEN)?;
        Ok(path)
    }

    pub(super) fn require_durable(&self) -> io::Result<()> {
        self.problem.as_ref().map_or(Ok(()), |problem| {
            Err(io::Error::other(format!(
                "there is no durable place for its reservations: {problem}. Start tgtd with LUNKEEP_TGTD_STATE set to \
                 a writable directory"
            )))
        })
    }
}

fn variable(name: &str) -> Option<PathBuf> {
    std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from)
}
