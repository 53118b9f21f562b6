//! The disks of a program that `claim`, `lock`, `attach` or the node daemon has started.

use std::env;
use std::ffi::OsString;

use tokio::net::UnixStream;

use super::disk::Backend;
use super::error::require_runtime;
use super::{Disk, Error, ErrorKind};
use crate::nbd::Remote;

/// What this process has been given by the `lunkeep-initiator` that runs it.
///
/// That process holds the claim. It suspends this one while the lease has run out, and stops it if the claim is
/// lost.
#[derive(Clone, Debug)]
pub struct Service {
    names: Vec<String>,
    disks: Vec<Disk>,
    epoch: Option<u32>,
}

/// A disk as the environment describes it.
struct GivenDisk {
    name: String,
    socket: OsString,
}

impl Service {
    /// Connects to the disks that the environment names.
    pub async fn from_env() -> Result<Self, Error> {
        require_runtime()?;
        let Some(socket) = env::var_os("NBD_SOCKET") else {
            let message =
                "this program was given no disks; run it with `lunkeep-initiator claim URL -- PROGRAM`";
            return Err(Error::new(ErrorKind::NotFound, message));
        };
        let mut disks = claimed_disks();
        let mut epoch = env::var("LUNKEEP_EPOCH").ok().and_then(|epoch| epoch.parse().ok());
        // `lock` and `attach` set only NBD_SOCKET. The other variables may be those of a claim around them.
        if disks.first().is_none_or(|first| first.socket != socket) {
            disks = vec![GivenDisk { name: "0".to_owned(), socket }];
            epoch = None;
        }
        let mut service = Self { names: Vec::new(), disks: Vec::new(), epoch };
        for given in disks {
            let remote = connect(&given).await.map_err(|error| {
                let message = format!("cannot reach the disk at {}: {error}", given.socket.display());
                Error::new(ErrorKind::Unreachable, message)
            })?;
            service.disks.push(Disk::new(Backend::Given(remote)));
            service.names.push(given.name);
        }
        Ok(service)
    }

    /// The disks, in the order of the URLs or of the group's LUNs. There is at least one.
    #[must_use]
    pub fn disks(&self) -> &[Disk] {
        &self.disks
    }

    /// The disk with this name in the group, or in `claim NAME=URL`.
    pub fn disk(&self, name: &str) -> Result<&Disk, Error> {
        Ok(&self.disks[self.index_of(name)?])
    }

    pub(super) fn index_of(&self, name: &str) -> Result<usize, Error> {
        let suffix = name.to_ascii_uppercase().replace(|letter: char| !letter.is_ascii_alphanumeric(), "_");
        self.names.iter().position(|given| *given == suffix).ok_or_else(|| {
            let names = self.names.join(", ").to_lowercase();
            Error::new(ErrorKind::NotFound, format!("there is no disk {name:?}; the disks are {names}"))
        })
    }

    /// The [epoch](super::Claim::epoch) of the claim. It is `None` under `attach` and `lock`, and while a guest
    /// migrates to this node.
    #[must_use]
    pub const fn epoch(&self) -> Option<u32> {
        self.epoch
    }
}

fn claimed_disks() -> Vec<GivenDisk> {
    let mut disks = Vec::new();
    for name in env::var("LUNKEEP_LUNS").unwrap_or_default().split_whitespace() {
        let socket = env::var_os(format!("NBD_SOCKET_{name}")).unwrap_or_default();
        disks.push(GivenDisk { name: name.to_owned(), socket });
    }
    disks
}

async fn connect(given: &GivenDisk) -> std::io::Result<Remote> {
    let stream = UnixStream::connect(&given.socket).await?;
    Remote::open(stream, given.name.to_lowercase()).await
}
