//! Repeatedly kills or stops the owning process, and checks the image after each takeover.

use std::collections::BTreeMap;
use std::process::Command;
use std::time::Duration;

use lunkeep_tests::process::Daemon;
use lunkeep_tests::programs;
use lunkeep_tests::random::{Random, seed};
use lunkeep_tests::report::{long_tier, table};
use lunkeep_tests::target::{Folder, Programs, Target};
use rustix::process::Signal;

const PROGRAMS: Programs = programs!();
const SIZE: u64 = 4 << 20;
const TIMEOUT: Duration = Duration::from_secs(60);
/// Acknowledged writes that each owner makes before it is killed or stopped.
const WRITES: usize = 10;

struct Node {
    process: Daemon,
    number: u8,
}

/// Starts a `demo` node. It takes over from a dead or unresponsive owner, and writes until it loses the LUN.
fn start(target: &Target, folder: &Folder, number: u8) -> Node {
    let mut command = Command::new(PROGRAMS.initiator);
    command
        .args(["demo-node", &target.url(0), "--number", &number.to_string(), "--folder"])
        .arg(folder.path());
    Node { process: Daemon::start(&mut command), number }
}

/// Parses the acknowledged writes as (block, (epoch, sequence number)).
fn acknowledged(lines: &[String]) -> Vec<(usize, (u32, u32))> {
    let word = |line: &str, at: usize| line.split(' ').nth(at).and_then(|word| word.parse::<u32>().ok());
    let ack = |line: &String| {
        let block = usize::try_from(word(line, 2)?).ok()?;
        (line.split(' ').nth(1) == Some("wrote")).then_some((block, (word(line, 3)?, word(line, 4)?)))
    };
    lines.iter().filter_map(ack).collect()
}

/// The newest acknowledged write to each block.
#[derive(Default)]
struct Newest(BTreeMap<usize, (u32, u32)>);

impl Newest {
    fn take(&mut self, node: &Node) {
        let lines: Vec<String> = node.process.output().lines().map(str::to_owned).collect();
        for (block, tag) in acknowledged(&lines) {
            let newest = self.0.entry(block).or_default();
            *newest = tag.max(*newest);
        }
    }

    /// Asserts that no block is older than its last acknowledged write. The caller must read `image` after
    /// collecting the acknowledgements.
    fn check(&self, image: &[u8]) {
        for (block, tag) in &self.0 {
            let word = |at: usize| u32::from_be_bytes(image[block * 512 + at..][..4].try_into().unwrap());
            let there = (word(0), word(4));
            assert!(there >= *tag, "block {block} has {there:?}, but {tag:?} was acknowledged");
        }
    }
}

fn wait_for_writes(node: &Node) {
    node.process.wait_for_output(|lines| (acknowledged(lines).len() >= WRITES).then_some(()));
}

#[test]
fn takeovers_lose_no_acknowledged_write() {
    let rounds = if long_tier() { 1000 } else { 12 };
    let mut random = Random::new(seed("claims of processes"));
    let folder = Folder::new();
    let disk = folder.file("disk.raw");
    std::fs::File::create(&disk).unwrap().set_len(SIZE).unwrap();
    let target = Target::serve(PROGRAMS, ["--disk", disk.to_str().unwrap()]);

    let mut newest = Newest::default();
    let mut owner = start(&target, &folder, 1);
    wait_for_writes(&owner);
    let mut stops = 0;
    for _ in 0..rounds {
        let stop = random.one_in(2);
        let next = start(&target, &folder, owner.number % 3 + 1);
        // A standby that has seen no heartbeats yet takes two seconds longer.
        std::thread::sleep(Duration::from_millis(400));
        owner.process.signal(if stop { Signal::STOP } else { Signal::KILL });
        wait_for_writes(&next);
        if stop {
            stops += 1;
            owner.process.signal(Signal::CONT);
            let ended = owner.process.wait(TIMEOUT).expect("the fenced owner exits");
            assert_eq!(ended.code(), Some(10), "{}", owner.process);
        } else {
            owner.process.wait(TIMEOUT).expect("the killed owner did not exit");
        }
        newest.take(&owner);
        newest.take(&next);
        newest.check(&std::fs::read(&disk).unwrap());
        owner = next;
    }
    owner.process.signal(Signal::KILL);
    owner.process.wait(TIMEOUT).expect("the killed owner did not exit");
    newest.take(&owner);
    target.stop();
    newest.check(&std::fs::read(&disk).unwrap());
    table(
        "claims of processes",
        &format!("{rounds} takeovers, {stops} of them of a stopped owner; no stale write, no lost write"),
    );
}
