//! The user's private runtime directory. It holds files that the user's servers share until the next reboot.

use std::fs::{DirBuilder, Metadata};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use rustix::process::geteuid;

/// The environment variable that overrides the runtime directory's path. An empty value disables the
/// directory.
pub const VARIABLE: &str = "LUNKEEP_RUNTIME_DIR";

/// The `RuntimeDirectory` of lunkeep-target.service. The service has a private `/tmp`, so this is where it meets
/// the commands that are run as its user.
const OF_SERVICE: &str = "/run/lunkeep";

/// Creates the runtime directory, unless it is disabled.
pub fn create() -> io::Result<Option<PathBuf>> {
    directory().map(create_private).transpose()
}

/// The directories for a socket whose own file system is full: the runtime directory, and one in memory. They
/// may be missing; see [`create_private`] and [`checked`].
pub fn socket_directories() -> impl Iterator<Item = PathBuf> {
    directory().into_iter().chain([format!("/dev/shm/lunkeep-{}", geteuid().as_raw()).into()])
}

/// Creates `directory` if it is missing, and checks that it is private.
pub fn create_private(directory: PathBuf) -> io::Result<PathBuf> {
    match DirBuilder::new().mode(0o700).create(&directory) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(within(&directory, &error)),
        _ => checked(directory),
    }
}

/// The runtime directories in which this user's servers may have registered. cron does not set the variable that
/// a login session has, so each must also look in the directory of the other.
pub fn existing() -> io::Result<Vec<PathBuf>> {
    let Some(own) = directory() else { return Ok(Vec::new()) };
    let mut found = Vec::new();
    if own.exists() {
        found.push(checked(own.clone())?);
    }
    let usual = [without_session(), format!("/run/user/{}/lunkeep", geteuid().as_raw()).into()];
    if usual.contains(&own) && std::env::var_os(VARIABLE).is_none() {
        found.extend(usual.into_iter().filter(|other| *other != own).filter_map(|other| checked(other).ok()));
    }
    Ok(found)
}

fn without_session() -> PathBuf {
    format!("/tmp/lunkeep-{}", geteuid().as_raw()).into()
}

fn directory() -> Option<PathBuf> {
    if let Some(directory) = std::env::var_os(VARIABLE) {
        return (!directory.is_empty()).then(|| directory.into());
    }
    if !geteuid().is_root() && Path::new(OF_SERVICE).symlink_metadata().is_ok_and(|it| is_private(&it)) {
        return Some(OF_SERVICE.into());
    }
    // After `su` the variable may still name the directory of another user.
    let session = std::env::var_os("XDG_RUNTIME_DIR").map(PathBuf::from);
    let session = session.filter(|path| path.is_absolute() && path.metadata().is_ok_and(|own| is_own(&own)));
    Some(session.map_or_else(without_session, |path| path.join("lunkeep")))
}

/// Checks that the directory is private: another user with write access could redirect this user's commands.
pub fn checked(directory: PathBuf) -> io::Result<PathBuf> {
    let found = directory.symlink_metadata().map_err(|error| within(&directory, &error))?;
    if !is_private(&found) {
        return Err(within(&directory, &io::Error::other("not a directory that only this user can write")));
    }
    Ok(directory)
}

fn is_private(directory: &Metadata) -> bool {
    directory.is_dir() && is_own(directory) && directory.mode() & 0o022 == 0
}

fn is_own(metadata: &Metadata) -> bool {
    metadata.uid() == geteuid().as_raw()
}

/// Adds the directory's name to `error`.
pub fn within(directory: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", directory.display()))
}
