//! Tests the top-level API of `lunkeep-initiator` and its example programs against a real target.

mod api;
mod availability;
mod examples;
mod replay;

use std::process::Command;

use lunkeep_initiator::Options;
use lunkeep_tests::process::{self, Outcome, TIMEOUT};
use lunkeep_tests::programs;
use lunkeep_tests::target::{Folder, Programs, Target};

const PROGRAMS: Programs = programs!();
const SIZE: u64 = 16 << 20;

/// A target with one LUN, and the state directories of its nodes.
struct Lab {
    target: Target,
    url: String,
    folder: Folder,
}

impl Lab {
    fn new() -> Self {
        Self::with(Folder::new(), &[])
    }

    fn with(folder: Folder, flags: &[&str]) -> Self {
        let disk = format!("{},size={SIZE}", folder.name("disk.vhdx"));
        let target = Target::serve(PROGRAMS, [&["--disk", &disk], flags].concat());
        Self { url: target.url(0), target, folder }
    }

    fn node(&self, node: u16) -> Options {
        self.node_at(node, &self.url)
    }

    fn node_at(&self, node: u16, url: &str) -> Options {
        Options::new(url).state_dir(self.folder.file(&format!("node-{node}"))).node(node)
    }

    /// Builds a command with the node's state directory in its environment. Each node gets a fixed initiator
    /// identity, so that the default node numbers derived from the identities never collide.
    fn command(&self, program: &str, node: u16) -> Command {
        let state = self.folder.file(&format!("node-{node}"));
        if std::fs::create_dir(&state).is_ok() {
            let name = format!("iqn.2026-11.org.example:node-{node}");
            let identity =
                serde_json::json!({ "version": 1, "initiator_name": name, "isid_seed": [1, 2, 3] });
            std::fs::write(state.join("identity.json"), identity.to_string()).unwrap();
        }
        let mut command = Command::new(program);
        command.env("LUNKEEP_INITIATOR_STATE", state);
        command
    }

    /// Runs `lunkeep-initiator claim URL` with these arguments.
    fn claim(&self, node: u16, arguments: &[&str]) -> Outcome {
        let mut command = self.command(PROGRAMS.initiator, node);
        process::run(command.args(["claim", &self.url]).args(arguments), TIMEOUT)
    }

    /// The `state` that `claim --status` reports.
    fn state(&self) -> String {
        let status = self.claim(99, &["--status", "--json"]).expect_success();
        serde_json::from_str::<serde_json::Value>(&status).unwrap()["state"].as_str().unwrap().to_owned()
    }
}
