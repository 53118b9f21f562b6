//! Names the client of a control connection, so that the events can say who made a change.

use std::net::SocketAddr;
use std::time::Duration;

use nix::unistd::{Uid, User};
use tokio::net::UnixStream;

use crate::tasks;

/// The user database can be on the network, and must not hold up a change such as a revocation.
const LOOKUP_TIME: Duration = Duration::from_secs(1);

/// The other end of a control connection.
#[derive(Clone, Copy, Debug)]
pub(super) enum Client {
    /// A process on this host, with what the kernel says about it.
    Local {
        user: Option<u32>,
        process: Option<i32>,
    },
    Remote(SocketAddr),
}

impl Client {
    pub(super) fn local(stream: &UnixStream) -> Self {
        let peer = stream.peer_cred().ok();
        Self::Local { user: peer.map(|peer| peer.uid()), process: peer.and_then(|peer| peer.pid()) }
    }

    pub(super) const fn address(self) -> Option<SocketAddr> {
        match self {
            Self::Local { .. } => None,
            Self::Remote(address) => Some(address),
        }
    }

    /// A phrase such as `alice`, `alice as root` or `the web token from 192.0.2.7`.
    pub(super) async fn name(self) -> String {
        match self {
            Self::Remote(address) => format!("the web token from {}", address.ip().to_canonical()),
            Self::Local { user: None, .. } => "a local user".into(),
            Self::Local { user: Some(user), process } => {
                let lookup = tasks::spawn_blocking(move || local_name(user, process));
                let found = tokio::time::timeout(LOOKUP_TIME, lookup).await;
                found.ok().and_then(Result::ok).unwrap_or_else(|| format!("user {user}"))
            }
        }
    }
}

/// Administrators usually share one account through sudo. The login UID, which sudo keeps, says who they are.
fn local_name(user: u32, process: Option<i32>) -> String {
    let process = process.and_then(|id| procfs::process::Process::new(id).ok());
    match process.and_then(|process| process.loginuid().ok()) {
        // A process that no login has started has the largest number.
        Some(login) if login != user && login != u32::MAX => {
            format!("{} as {}", name_of(login), name_of(user))
        }
        _ => name_of(user),
    }
}

fn name_of(user: u32) -> String {
    match User::from_uid(Uid::from_raw(user)) {
        Ok(Some(found)) => found.name,
        _ => format!("user {user}"),
    }
}
