//! Tests the top-level API of `lunkeep-initiator` and its example programs against a real target.

mod api;
mod availability;
mod blocking;
mod daemon;
mod examples;
mod file;
mod handover;
mod lifecycle;
mod pair;
mod power_cuts;
mod raw;
mod redb_store;
mod replay;
mod several;
mod several_command;
mod takeovers;

use std::process::Command;

use lunkeep_initiator::Options;
use lunkeep_target::{EmbeddedLun, EmbeddedTarget};
use lunkeep_tests::process::{self, Outcome, TIMEOUT};
use lunkeep_tests::programs;
use lunkeep_tests::served::Served;
use lunkeep_tests::target::{Folder, Programs};

const PROGRAMS: Programs = programs!();
const SIZE: u64 = 16 << 20;

/// Starts a target with one LUN. Its directory also takes the state directories of the nodes.
fn serve() -> Served {
    serve_with(Folder::new(), &[])
}

fn serve_with(folder: Folder, flags: &[&str]) -> Served {
    let disk = format!("{},size={SIZE}", folder.name("disk.vhdx"));
    Served::start(PROGRAMS, folder, &[&["--disk", &disk], flags].concat())
}

fn node_options(served: &Served, node: u16) -> Options {
    options_at(served, node, &served.target.url(0))
}

fn options_at(served: &Served, node: u16, url: &str) -> Options {
    Options::new(url).state_dir(served.folder.file(&format!("node-{node}"))).node(node)
}

/// Builds a command with the node's state directory in its environment. Each node gets a fixed initiator
/// identity, so that the default node numbers derived from the identities never collide.
fn node_command(served: &Served, program: &str, node: u16) -> Command {
    let state = served.folder.file(&format!("node-{node}"));
    if std::fs::create_dir(&state).is_ok() {
        let name = format!("iqn.2026-11.org.example:node-{node}");
        let identity = serde_json::json!({ "version": 1, "initiator_name": name, "isid_seed": [1, 2, 3] });
        std::fs::write(state.join("identity.json"), identity.to_string()).unwrap();
    }
    let mut command = Command::new(program);
    command.env("LUNKEEP_INITIATOR_STATE", state);
    command
}

/// Runs `lunkeep-initiator claim URL` with these arguments.
fn run_claim(served: &Served, node: u16, arguments: &[&str]) -> Outcome {
    let mut command = node_command(served, PROGRAMS.initiator, node);
    process::run(command.args(["claim", &served.target.url(0)]).args(arguments), TIMEOUT)
}

/// The `state` that `claim --status` reports.
fn claim_state(served: &Served) -> String {
    let status = run_claim(served, 99, &["--status", "--json"]).expect_success();
    serde_json::from_str::<serde_json::Value>(&status).unwrap()["state"].as_str().unwrap().to_owned()
}

/// A target in this process, and the state directories of its nodes.
struct Lab {
    target: EmbeddedTarget,
    folder: Folder,
}

impl Lab {
    fn start() -> Self {
        Self::with(EmbeddedLun::memory(SIZE))
    }

    fn with(lun: EmbeddedLun) -> Self {
        Self { target: EmbeddedTarget::builder().lun(lun).start().unwrap(), folder: Folder::new() }
    }

    fn node(&self, node: u16) -> Options {
        Options::new(self.target.url()).state_dir(self.folder.file(&format!("node-{node}"))).node(node)
    }
}
