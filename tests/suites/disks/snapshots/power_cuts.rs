//! Simulated power cuts while `serve` snapshots a LUN or reverts it to its parent (`lun reset`). The image
//! must always open with all flushed data, and have its content from either before or after the operation.
//!
//! Each unsynced write, length change and rename may be lost independently, which the `kills` module cannot
//! simulate.

use std::ops::ControlFlow;

use lunkeep_target::image::Format;
use lunkeep_tests::random::{Random, seed};
use lunkeep_tests::report::long_tier;
use lunkeep_tests::traced_folder::{self, Cut, History, Recording, Synced};

use super::*;

const BLOCK: usize = 512;
const SIZE: usize = 2 << 20;

/// One action of the initiator or `ctl`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    /// Writes one block at this LBA.
    Write(u32),
    Flush,
    /// Takes a snapshot with this name.
    Snapshot(&'static str),
    Reset,
}

/// The workload, with flushed and unflushed writes before each snapshot or reset. The writes allocate two new
/// image blocks and rewrite one.
const STEPS: [Step; 16] = [
    Step::Write(3),
    Step::Flush,
    Step::Write(3000),
    Step::Snapshot("one"),
    Step::Write(3),
    Step::Write(2100),
    Step::Flush,
    Step::Write(3001),
    Step::Reset,
    Step::Write(4),
    Step::Flush,
    Step::Write(3),
    Step::Snapshot("two"),
    Step::Write(4095),
    Step::Flush,
    Step::Write(9),
];

/// A step with the trace positions of its request and response, and the disk's content after it.
#[derive(Debug)]
struct RecordedStep {
    step: Step,
    start: usize,
    end: usize,
    content: Vec<u8>,
}

fn fill(content: &mut [u8], lba: u32, byte: u8) {
    let at = usize::try_from(lba).unwrap() * BLOCK;
    content[at..at + BLOCK].fill(byte);
}

/// Runs the steps on an image that is served under strace.
fn record(format: Format) -> (History, Vec<RecordedStep>) {
    let (folder, elsewhere) = (Folder::new(), Folder::new());
    let disk = folder.name(&format!("disk.{format}"));
    let block_size = if format == Format::Vhd { "512K" } else { "1M" };
    PROGRAMS.target(["image", "create", "--size=2M", "--block-size", block_size, &disk]).expect_success();
    let recording = Recording::of(folder.path(), &elsewhere.file("trace"));
    let mut command = recording.command(PROGRAMS.target);
    command.args([
        "serve",
        "--json",
        "--listen",
        "127.0.0.1:0",
        "--state",
        &elsewhere.name("state"),
        "--disk",
        &disk,
    ]);
    let mut target = Target::start(command);
    let socket = target.socket().to_owned();
    let ctl = |arguments: &[&str]| {
        PROGRAMS.target(["ctl", "--socket", &socket].iter().chain(arguments).copied()).expect_success();
    };
    let mut peer = target.login(1);
    let mut content = vec![0; SIZE];
    let mut parent = content.clone();
    let mut steps = Vec::new();
    for (byte, step) in (1..).zip(STEPS) {
        let start = recording.now();
        match step {
            Step::Write(lba) => {
                assert_eq!(peer.write_blocks(0, lba, &[byte; BLOCK], BLOCK).status, 0);
                fill(&mut content, lba, byte);
            }
            Step::Flush => assert_eq!(peer.command_in(0, &[0x35, 0, 0, 0, 0, 0, 0, 0, 0, 0], 0).status, 0),
            Step::Snapshot(name) => {
                ctl(&["lun", "snapshot", "0", "--name", name]);
                parent.clone_from(&content);
            }
            Step::Reset => {
                ctl(&["lun", "reset", "0", "--force"]);
                content.clone_from(&parent);
                assert!(peer.command_in(0, &[0; 6], 0).sense_code().is_some(), "the medium may have changed");
            }
        }
        steps.push(RecordedStep { step, start, end: recording.now(), content: content.clone() });
    }
    drop(peer);
    let id = target.daemon().id();
    target.stop();
    (recording.finish(id), steps)
}

/// Checks that a crash state holds all durable data, and nothing that was not written.
fn check_crash_state(format: Format, steps: &[RecordedStep], cut: &Cut) -> Result<(), String> {
    let last = cut.moments.end - 1;
    let seen = cut.reads(format, &format!("disk.{format}"))?;
    // Find the last flush, snapshot or reset that completed before the power cut. All earlier writes are
    // durable.
    let durable = steps.iter().rposition(|d| !matches!(d.step, Step::Write(_)) && d.end <= last);
    let mut allowed = vec![durable.map_or_else(|| vec![0; SIZE], |at| steps[at].content.clone())];
    let mut reset_to = None;
    for step in steps.iter().skip(durable.map_or(0, |at| at + 1)).take_while(|d| d.start <= last) {
        match step.step {
            Step::Write(_) => allowed.push(step.content.clone()),
            Step::Reset => reset_to = Some(&step.content),
            Step::Flush | Step::Snapshot(_) => {}
        }
    }
    // After unflushed writes, each block may hold old or new data. An interrupted `lun reset`, however, must
    // have reverted either all blocks or none.
    let blocks = seen.chunks(BLOCK).enumerate();
    let mut wrong =
        blocks.filter(|(n, block)| !allowed.iter().any(|old| old[n * BLOCK..][..BLOCK] == **block));
    if reset_to != Some(&seen)
        && let Some((number, block)) = wrong.next()
    {
        return Err(format!(
            "block {number} has {:?}, where {:?} was durable",
            block[0],
            allowed[0][number * BLOCK]
        ));
    }
    for snapshot in steps.iter().filter(|d| d.end <= last) {
        if let Step::Snapshot(name) = snapshot.step
            && cut.reads(format, &format!("disk.{name}.{format}"))? != snapshot.content
        {
            return Err(format!("the snapshot {name:?} differs from the disk at its creation"));
        }
    }
    Ok(())
}

/// Checks a random one in `sampling` of the power cuts, and returns how many it checked.
fn check_power_cuts(
    format: Format,
    (history, steps): &(History, Vec<RecordedStep>),
    works: impl Fn(Synced<'_>) -> bool,
    sampling: u64,
    seed: u64,
) -> Result<usize, String> {
    let (mut sampler, mut checked) = (Random::new(!seed), 0);
    let per_event = if long_tier() { 60 } else { 3 };
    let flow = history.cuts(works, per_event, &mut Random::new(seed), |cut| {
        if !sampler.one_in(sampling) {
            return ControlFlow::Continue(());
        }
        checked += 1;
        match check_crash_state(format, steps, &cut) {
            Ok(()) => ControlFlow::Continue(()),
            Err(error) => ControlFlow::Break(format!("{error}\n  {}", cut.story)),
        }
    });
    match flow {
        ControlFlow::Continue(_) => Ok(checked),
        ControlFlow::Break(violation) => Err(violation),
    }
}

/// Checks the image after each simulated power cut. As a negative control, also checks that omitting each
/// kind of sync makes the check fail.
fn assert_flushed_data_survives(format: Format) {
    if !traced_folder::available() {
        return;
    }
    let seed = seed(&format!("{format} snapshot under power cuts"));
    let recorded = record(format);
    let count = check_power_cuts(format, &recorded, |_| true, if long_tier() { 1 } else { 3 }, seed);
    println!("{format}: {} changes and syncs, {count:?} power cuts", recorded.0.len());
    assert!(count.as_ref().is_ok_and(|count| *count > 100), "{format}: {count:?}, seed {seed}");
    let all = |_: Synced<'_>| true;
    let new = |synced: Synced<'_>| matches!(synced, Synced::File(name) if name.starts_with(".lunkeep-new-"));
    for (what, left_out) in [
        ("all syncs omitted", &all as &dyn Fn(Synced<'_>) -> bool),
        ("directory sync omitted", &|synced| synced == Synced::Folder),
        ("sync of the new file omitted", &new),
        ("sync of the old file omitted", &|synced| synced != Synced::Folder && !new(synced)),
    ] {
        let violation = check_power_cuts(format, &recorded, |synced| !left_out(synced), 1, seed);
        let violation = violation.expect_err(&format!("{what}, but no violation was found, seed {seed}"));
        println!("{what}: {}", violation.lines().next().unwrap_or_default());
    }
}

#[test]
#[ignore = "system tier"]
fn vhdx_snapshot_survives_power_cut() {
    assert_flushed_data_survives(Format::Vhdx);
}

#[test]
#[ignore = "system tier"]
fn vhd_snapshot_survives_power_cut() {
    assert_flushed_data_survives(Format::Vhd);
}
