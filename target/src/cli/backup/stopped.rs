//! Finds the server of a configuration file, or starts one that lives only for a backup.

use std::io::{BufRead as _, BufReader};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};
use serde::Deserialize;
use serde::de::IgnoredAny;

use crate::cli::ctl::client::{Client, Failure};
use crate::cli::output;
use crate::http::registry;
use crate::settings::config;
use crate::settings::error::SettingError;
use crate::settings::model::ServeSpec;
use crate::settings::paths::state_name;
use crate::store::StateLocation;
use crate::volume::change::relocate::refuse_unmounted;
use crate::volume::owner::Owner;

/// A server that is stopped on drop.
pub(super) struct TemporaryServer(Child);

impl Drop for TemporaryServer {
    fn drop(&mut self) {
        let _ = kill_process(Pid::from_child(&self.0), Signal::TERM);
        drop(self.0.wait());
    }
}

/// The part of `serve --json` that is needed.
#[derive(Deserialize)]
struct Ready {
    control: PathBuf,
}

/// The control socket of the server of `file`, and that server if it had to be started.
pub(super) fn server_of(file: &Path) -> Result<(PathBuf, Option<TemporaryServer>), Failure> {
    let spec = config::load(file, false).map_err(SettingError::from)?;
    let states = states_of(&spec);
    if let Some(socket) = spec.control_path(states.first().map(PathBuf::as_path)).map(registry::locate) {
        match Client::new(socket.clone()).get::<IgnoredAny>("/v1/connections") {
            Err(Failure::Unreachable { .. }) => {}
            answer => return answer.map(|_| (socket, None)),
        }
    }
    if spec.ceph.gateway.is_some() || spec.ceph.group.is_some() {
        return Err(Failure::Refused(format!(
            "the gateway of {} is not running; start it, or back up another gateway of its group",
            file.display()
        )));
    }
    // The server would only report those images as missing.
    for lun in spec.images().filter(|lun| !lun.path.exists()) {
        if let Err(refusal) = refuse_unmounted(&state_name(&lun.path), &spec.state) {
            output::note(refusal);
        }
    }
    let failed = |source| Failure::File { path: file.into(), source };
    let mut command = Command::new("/proc/self/exe");
    command.arg0("lunkeep-target").args(["serve", "--for-backup", "--json", "--log=error"]);
    command.arg(Path::new(".").join(file)).stdin(Stdio::null()).stdout(Stdio::piped());
    // Ctrl-C must end the backup before its server.
    command.process_group(0);
    // Root's server would leave state that the lab's own server cannot use.
    if let Some((user, group)) = Owner::of_first(&states).ids() {
        command.uid(user).gid(group);
    }
    let mut server = TemporaryServer(command.spawn().map_err(failed)?);
    let mut line = String::new();
    if let Some(output) = &mut server.0.stdout {
        BufReader::new(output).read_line(&mut line).map_err(failed)?;
    }
    let Ok(Ready { control }) = serde_json::from_str(&line) else {
        return Err(Failure::Refused(format!(
            "the disks of {} cannot be opened; if its server is running, name that with --socket",
            file.display()
        )));
    };
    Ok((control, Some(server)))
}

/// Where the lab's state may be, beginning with the place of its control socket.
fn states_of(spec: &ServeSpec) -> Vec<PathBuf> {
    let images = Vec::from_iter(spec.images().map(|lun| state_name(&lun.path)));
    let mut states = Vec::from_iter(images.iter().map(|image| StateLocation::BesideImage.folder_of(image)));
    states.retain(|folder| folder.exists());
    if let StateLocation::Folder(folder) = &spec.state {
        states.push(folder.clone());
    }
    // A lab that has never been served has no state yet.
    states.extend(images);
    states
}
