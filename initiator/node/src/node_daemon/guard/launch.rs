//! Starts a program with its user, environment and working directory.

use std::ffi::CString;
use std::io;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use nix::unistd::{User, getgrouplist};
use rustix::process::{Gid, Uid, geteuid};
use rustix::thread::{set_thread_groups, set_thread_res_gid, set_thread_res_uid};
use serde::{Deserialize, Serialize};

/// A program and how it is started.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Launch {
    /// The program and its arguments.
    pub(crate) words: Vec<String>,
    /// Added to the environment of this process. Later entries win.
    pub(crate) environment: Vec<(String, String)>,
    pub(crate) user: Option<String>,
    pub(crate) directory: Option<PathBuf>,
}

impl Launch {
    /// Starts the program in a new process group and waits for `exec`. `prepare` can adjust the command first.
    pub(crate) fn spawn(&self, prepare: impl FnOnce(&mut Command)) -> io::Result<Child> {
        let (program, arguments) = self.words.split_first().ok_or(io::ErrorKind::InvalidInput)?;
        let user = self.account()?;
        let mut command = Command::new(program);
        if let Some(user) = &user {
            command.env("HOME", &user.dir).env("USER", &user.name).env("LOGNAME", &user.name);
        }
        command.args(arguments).envs(self.environment.iter().cloned()).process_group(0).stdin(Stdio::null());
        let mut subject = program.clone();
        if let Some(directory) = &self.directory {
            command.current_dir(directory);
            subject = format!("{program} in {}", directory.display());
        }
        prepare(&mut command);
        let mut spawn = || command.spawn().map_err(|error| about(&subject, &error));
        let Some(user) = user.filter(|user| user.uid.as_raw() != geteuid().as_raw()) else { return spawn() };
        // `Command::uid` drops supplementary groups. Linux keeps credentials per thread (setuid(2), "C
        // library/kernel differences"), so a short-lived thread switches to the user and spawns the program.
        let as_user = || {
            become_user(&user)
                .map_err(|error| about(&format!("cannot switch to user {}", user.name), &error))?;
            spawn()
        };
        let joined = std::thread::scope(|scope| {
            std::thread::Builder::new().spawn_scoped(scope, as_user).map(|thread| thread.join())
        });
        joined?.map_err(|_| io::Error::other("the thread that starts the program panicked"))?
    }

    /// Looks up the user that the program is to run as. Returns `None` if no user is configured.
    pub(crate) fn account(&self) -> io::Result<Option<User>> {
        let find = |name: &String| {
            User::from_name(name)?.ok_or_else(|| io::Error::other(format!("there is no user {name:?}")))
        };
        self.user.as_ref().map(find).transpose()
    }
}

fn become_user(user: &User) -> io::Result<()> {
    let groups = getgrouplist(&CString::new(user.name.as_str())?, user.gid)?;
    let groups: Vec<Gid> = groups.iter().map(|group| Gid::from_raw(group.as_raw())).collect();
    let (uid, gid) = (Uid::from_raw(user.uid.as_raw()), Gid::from_raw(user.gid.as_raw()));
    set_thread_groups(&groups)?;
    set_thread_res_gid(gid, gid, gid)?;
    Ok(set_thread_res_uid(uid, uid, uid)?)
}

fn about(subject: &str, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{subject}: {error}"))
}
