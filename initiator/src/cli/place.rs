//! The Unix socket of an NBD export, and its address in the formats that clients use.

use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use tokio::task::JoinError;

use super::failure::{Exit, Failure};
use super::output;
use super::temporary::Folder;
use crate::nbd::{FailedWrite, Socket, claimed};

/// The socket's path, and any temporary directory, which is removed on drop.
pub(super) struct Place {
    pub(super) path: PathBuf,
    _folder: Option<Folder>,
}

impl Place {
    /// Binds a socket at `wanted`, or in a new temporary directory.
    pub(super) fn bind(wanted: Option<&Path>) -> Result<(Self, Socket), Failure> {
        let (path, folder) = match wanted {
            Some(path) => (path.to_owned(), None),
            None => {
                let made = Folder::make(&std::env::temp_dir());
                let made = made.map_err(|error| {
                    Failure::local(format!("cannot create a temporary directory: {error}"))
                })?;
                (made.path().join("nbd.sock"), Some(made))
            }
        };
        let path = std::path::absolute(&path).map_err(|error| Failure::at(&path, error))?;
        let socket = Socket::bind(&path).map_err(|error| Failure::local(error.to_string()))?;
        Ok((Self { path, _folder: folder }, socket))
    }

    /// The environment variables for a child command.
    pub(super) fn variables(&self, export: &str) -> Vec<(&'static str, OsString)> {
        vec![("NBD_SOCKET", self.path.clone().into()), ("NBD_URI", self.uri(export).into())]
    }

    /// NBD URI (the NBD project's `doc/uri.md`).
    pub(super) fn uri(&self, export: &str) -> String {
        claimed::uri(&self.path, export)
    }

    /// The URI in libguestfs's own syntax.
    pub(super) fn guestfish(&self, export: &str) -> String {
        format!("nbd://{}", claimed::path_and_query(&self.path, export))
    }

    /// The value of QEMU's `-drive` option.
    pub(super) fn drive(&self, export: &str) -> String {
        // QEMU escapes a comma in an option by doubling it.
        let comma = |text: String| text.replace(',', ",,");
        let path = comma(self.path.display().to_string());
        let named =
            if export.is_empty() { String::new() } else { format!(",file.export={}", comma(export.into())) };
        format!("driver=raw,file.driver=nbd,file.server.type=unix,file.server.path={path},if=virtio{named}")
    }
}

/// Combines COMMAND's exit code with the result of its NBD server, which knows of failed writes that COMMAND
/// may not have seen. Those turn only a success into a failure, and are reported in any case.
pub(super) fn exit_code(code: u8, served: Result<io::Result<()>, JoinError>) -> Result<ExitCode, Failure> {
    if let Err(error) = served.unwrap_or_else(|error| Err(error.into())) {
        let write = error.get_ref().and_then(|inner| inner.downcast_ref::<FailedWrite>());
        let exit = write.map_or(Exit::Failure, |write| Failure::from(write.0.clone()).exit);
        if code == 0 {
            return Err(Failure { exit, message: error.to_string() });
        }
        output::error(error);
    }
    Ok(code.into())
}
