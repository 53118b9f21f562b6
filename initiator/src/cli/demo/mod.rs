//! `demo`: runs a target and three nodes locally, and repeatedly fails the disk's owner to show takeovers.

pub(super) mod node;
mod process;
mod show;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use rustix::process::Signal;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::time::timeout;

use super::failure::{Exit, Failure};
use super::output;
use super::signals::Signals;
use node::now;
use process::{Line, NodeOutput, Process};
use show::{Fault, Takeover};

/// Size of the disk in bytes.
const SIZE: u64 = 16 << 20;
/// Block size in bytes.
const BLOCK_LEN: usize = 512;
/// Writes that an owner completes before the next fault.
const WRITES: u64 = 100;
/// Microseconds in which the standbys see enough heartbeats to know that the owner is connected. Before that,
/// they allow it two more seconds.
const SETTLING: u64 = 500_000;
/// Timeout for any output from the nodes.
const TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// Number of takeovers. Their causes rotate: the disk's owner is killed, frozen, or asked to hand over.
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    takeovers: u32,
    /// Path of `lunkeep-target` [default: next to this program, else in PATH].
    #[arg(long, value_name = "FILE")]
    target_program: Option<PathBuf>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

pub(super) async fn run(arguments: &Arguments) -> Result<ExitCode, Failure> {
    let mut signals = Signals::listen()?;
    let program = process::target_program(arguments.target_program.as_deref())?;
    let dir = tempfile::Builder::new().prefix("lunkeep-demo-").tempdir();
    let dir = dir.map_err(|error| Failure::local(format!("cannot create a temporary directory: {error}")))?;
    let disk = dir.path().join("disk.raw");
    let (target, url) = Process::target(&program, &disk, SIZE)?;
    let mut cluster = Cluster::start(&url, dir.path(), &disk)?;
    let takeovers = tokio::select! {
        takeovers = cluster.run_takeovers(arguments) => takeovers?,
        () = signals.next() => return Err(Failure::local("stopped before the demonstration finished")),
    };
    let acknowledged = cluster.acknowledged;
    drop(cluster);
    drop(target);
    show::end(&takeovers, acknowledged, arguments.json);
    Ok(Exit::Success.into())
}

/// Epoch and number of a write.
type Tag = (u32, u32);

struct Node {
    number: u8,
    process: Process,
    stands_by: bool,
    ended: bool,
}

struct Cluster<'a> {
    url: &'a str,
    dir: &'a Path,
    disk: &'a Path,
    nodes: Vec<Node>,
    received: UnboundedReceiver<NodeOutput>,
    sender: UnboundedSender<NodeOutput>,
    /// The newest acknowledged write of each block.
    newest: Vec<Tag>,
    acknowledged: u64,
}

impl<'a> Cluster<'a> {
    fn start(url: &'a str, dir: &'a Path, disk: &'a Path) -> Result<Self, Failure> {
        let (sender, received) = unbounded_channel();
        let newest = vec![(0, 0); usize::try_from(node::BLOCKS).unwrap_or_default()];
        let mut cluster =
            Self { url, dir, disk, nodes: Vec::new(), received, sender, newest, acknowledged: 0 };
        for number in 1..=3 {
            let node = cluster.spawn_node(number)?;
            cluster.nodes.push(node);
        }
        Ok(cluster)
    }

    fn spawn_node(&self, number: u8) -> Result<Node, Failure> {
        let process = Process::node(number, self.url, self.dir, self.sender.clone())?;
        Ok(Node { number, process, stands_by: false, ended: false })
    }

    /// Runs all takeovers.
    async fn run_takeovers(&mut self, arguments: &Arguments) -> Result<Vec<Takeover>, Failure> {
        let mut owner = self.wait(|node, line| (line.what == "owns").then_some(node)).await?;
        show::begin(self.url, owner, arguments.json);
        let bar = output::progress_of(arguments.takeovers as usize, show::is_long(arguments.takeovers));
        let mut takeovers = Vec::new();
        for round in 0..arguments.takeovers {
            let fault = Fault::of_round(round);
            let takeover = self.take_over(owner, fault).await?;
            self.check()?;
            owner = takeover.to;
            if !arguments.json && !show::is_long(arguments.takeovers) {
                show::takeover(round + 1, &takeover);
            }
            takeovers.push(takeover);
            bar.inc(1);
        }
        bar.finish_and_clear();
        Ok(takeovers)
    }

    /// Injects a fault into the owner and waits for its successor's first write.
    async fn take_over(&mut self, owner: u8, fault: Fault) -> Result<Takeover, Failure> {
        while self.nodes.iter().any(|node| node.number != owner && !node.stands_by) {
            self.next_line().await?;
        }
        let settled = now() + SETTLING;
        let enough = self.acknowledged + WRITES;
        while now() < settled || self.acknowledged < enough {
            if self.next_line().await?.is_some_and(|(_, line)| line.what == "owns") {
                return Err(Failure::local(format!(
                    "node {owner} stalled and was replaced; try again on a less busy machine"
                )));
            }
        }
        let begun = now();
        self.signal(
            owner,
            match fault {
                Fault::Killed => Signal::KILL,
                Fault::Frozen => Signal::STOP,
                Fault::Asked => Signal::TERM,
            },
        );
        let won = |node: u8, line: &Line| {
            let steps = |line: &Line| line.rest.iter().skip(1).filter_map(|step| show::step(step)).collect();
            (line.what == "owns").then(|| (node, line.at, line.number(0).unwrap_or(0), steps(line)))
        };
        let (to, owned, epoch, steps): (_, _, _, Vec<_>) = self.wait(won).await?;
        let wrote = |node, line: &Line| (node == to && line.what == "wrote").then_some(line.at);
        let wrote = self.wait(wrote).await?;
        if fault == Fault::Frozen {
            // Resume the old owner, whose next write must be rejected.
            self.signal(owner, Signal::CONT);
        }
        while self.nodes.iter().any(|node| node.number == owner && !node.ended) {
            self.next_line().await?;
        }
        let again = self.spawn_node(owner)?;
        if let Some(node) = self.nodes.iter_mut().find(|node| node.number == owner) {
            *node = again;
        }
        Ok(Takeover::new(fault, owner, to, epoch, [begun, owned, wrote], steps))
    }

    fn signal(&self, number: u8, signal: Signal) {
        self.nodes.iter().filter(|node| node.number == number).for_each(|node| node.process.signal(signal));
    }

    /// Waits until `find` accepts a line of node output.
    async fn wait<T>(&mut self, mut find: impl FnMut(u8, &Line) -> Option<T>) -> Result<T, Failure> {
        loop {
            if let Some((node, line)) = self.next_line().await?
                && let Some(found) = find(node, &line)
            {
                return Ok(found);
            }
        }
    }

    /// The next line of node output, or `None` if a node has exited.
    async fn next_line(&mut self) -> Result<Option<(u8, Line)>, Failure> {
        let received = timeout(TIMEOUT, self.received.recv()).await.ok().flatten();
        let NodeOutput { node, line } = received
            .ok_or_else(|| Failure::local(format!("no output from the nodes for {} s", TIMEOUT.as_secs())))?;
        let of = self.nodes.iter_mut().find(|known| known.number == node);
        let Some(line) = line else {
            of.into_iter().for_each(|known| known.ended = true);
            return Ok(None);
        };
        match line.what.as_str() {
            "stands_by" => of.into_iter().for_each(|known| known.stands_by = true),
            "owns" => of.into_iter().for_each(|known| known.stands_by = false),
            "wrote" => self.acknowledge(&line),
            _ => {}
        }
        Ok(Some((node, line)))
    }

    fn acknowledge(&mut self, line: &Line) {
        let (Some(block), Some(epoch), Some(number)) = (line.number(0), line.number(1), line.number(2))
        else {
            return;
        };
        self.acknowledged += 1;
        if let Some(newest) = self.newest.get_mut(block as usize) {
            *newest = (*newest).max((epoch, number));
        }
    }

    /// Reads the image file directly and checks that each block holds its newest acknowledged write or a
    /// later one.
    fn check(&self) -> Result<(), Failure> {
        let image = std::fs::read(self.disk);
        let image = image.map_err(|error| Failure::at(self.disk, error))?;
        for (number, (block, &newest)) in image.chunks(BLOCK_LEN).zip(&self.newest).enumerate() {
            let word = |at: usize| {
                block.get(at..at + 4).and_then(|word| word.try_into().ok()).map_or(0, u32::from_be_bytes)
            };
            let there = (word(0), word(4));
            if there < newest {
                return Err(Failure::local(format!(
                    "block {number} has write {} of epoch {}, and write {} of epoch {} was acknowledged: this is a defect, please report it",
                    there.1, there.0, newest.1, newest.0
                )));
            }
        }
        Ok(())
    }
}
