//! The fixture for most tests of the programs: a running `serve` and the directory with its files.

use std::process::Command;

use serde_json::Value;

use crate::target::{Folder, Programs, Target};

/// A running `lunkeep-target serve`, and a temporary directory that outlives it.
pub struct Served {
    /// The process.
    pub target: Target,
    /// The directory with its images and configuration.
    pub folder: Folder,
    programs: Programs,
    arguments: Vec<String>,
}

impl Served {
    /// Serves one disk from a new directory. `disk` is a file name with options, such as `a.raw,size=1M`.
    pub fn disk(programs: Programs, disk: &str) -> Self {
        let folder = Folder::new();
        let disk = folder.name(disk);
        Self::start(programs, folder, &["--disk", &disk])
    }

    /// Starts `serve` with these flags on a free loopback port.
    pub fn start(programs: Programs, folder: Folder, flags: &[&str]) -> Self {
        let arguments = ["--listen", "127.0.0.1:0"].iter().chain(flags).map(ToString::to_string).collect();
        Self::spawn(programs, folder, arguments)
    }

    /// Writes `config`, which must name its portals, to `lab.toml` in `folder`, and serves it.
    pub fn configured(programs: Programs, folder: Folder, config: &str) -> Self {
        folder.write("lab.toml", config);
        let arguments = vec![folder.name("lab.toml")];
        Self::spawn(programs, folder, arguments)
    }

    fn spawn(programs: Programs, folder: Folder, arguments: Vec<String>) -> Self {
        let mut command = Command::new(programs.target);
        command.args(["serve", "--json"]).args(&arguments);
        Self { target: Target::start(command), folder, programs, arguments }
    }

    /// Stops the server, runs `meanwhile`, and starts it with the same arguments. The port may change.
    #[must_use]
    #[track_caller]
    pub fn restart(self, meanwhile: impl FnOnce(&Folder)) -> Self {
        self.target.stop();
        meanwhile(&self.folder);
        Self::spawn(self.programs, self.folder, self.arguments)
    }

    /// Runs `ctl` with the words of `line`, and returns its JSON response. It must succeed.
    #[track_caller]
    pub fn ctl(&self, line: &str) -> Value {
        self.programs.ctl(&self.target, &line.split(' ').collect::<Vec<_>>())
    }

    /// Runs `ctl` with the words of `line`, and returns the error message. It must exit with 1.
    #[track_caller]
    pub fn refused(&self, line: &str) -> String {
        self.programs.ctl_refused(&self.target, &line.split(' ').collect::<Vec<_>>())
    }
}
