//! Tests of argument validation, workload generation and statistics.

use std::collections::BTreeSet;

use clap::Parser;

use super::plan::Direction;
use super::*;
use crate::cli::failure::Exit;
use crate::cli::transfer::Unit;

#[derive(Parser)]
struct Line {
    #[command(flatten)]
    arguments: Arguments,
}

fn parse(flags: &str) -> Result<Arguments, String> {
    let words = ["bench", "iscsi://host/iqn.2026-11.org:disk/0"].into_iter().chain(flags.split_whitespace());
    Line::try_parse_from(words).map(|line| line.arguments).map_err(|error| error.to_string())
}

fn plan(flags: &str) -> Result<Plan, Failure> {
    let arguments = parse(flags).unwrap();
    arguments.check()?;
    Plan::new(&arguments, Unit { block_len: 512, len: 1 << 20, longest: 256 }, 7)
}

#[test]
fn writes_require_destructive_flag() {
    for pattern in ["seqwrite", "randwrite", "fuawrite", "mixed"] {
        let failure = plan(&format!("--pattern {pattern}")).unwrap_err();
        assert_eq!(failure.exit, Exit::Usage);
        assert!(failure.message.contains("--destructive"), "{failure}");
        plan(&format!("--pattern {pattern} --destructive")).unwrap();
    }
    for pattern in ["seqread", "randread"] {
        let mut share = plan(&format!("--pattern {pattern} --destructive")).unwrap().share(0);
        assert!((0..10_000).all(|_| share.next().0 == Direction::Read));
    }
}

#[test]
fn only_fuawrite_sets_the_fua_bit() {
    for (pattern, fua) in [("fuawrite", true), ("randwrite", false)] {
        let mut share = plan(&format!("--pattern {pattern} --destructive")).unwrap().share(0);
        let (direction, slot) = share.next();
        assert_eq!(direction, Direction::Write);
        // Byte 1, bit 3 of the CDB (SBC-3, WRITE(16)).
        assert_eq!(share.request(direction, slot).unwrap().cdb[1] & 0x08 != 0, fua, "{pattern}");
    }
}

#[test]
fn error_for_invalid_argument_names_the_flag() {
    for (flags, culprit) in [
        ("--request-size 1000", "--request-size 1000"),
        ("--request-size 0", "--request-size 0"),
        ("--request-size 256K", "128 KiB per command"),
        ("--request-size 17M", "--request-size"),
        ("--span 2M", "--span"),
        ("--span 4K --sessions 2", "session"),
        ("--read-share 50", "--read-share"),
    ] {
        let failure = plan(flags).unwrap_err();
        assert_eq!(failure.exit, Exit::Usage, "{flags}");
        assert!(failure.message.contains(culprit), "{flags}: {failure}");
    }
    for flags in
        ["--queue-depth 0", "--queue-depth 257", "--sessions 1001", "--time 0", "--time nan", "--warmup -1"]
    {
        assert!(parse(flags).is_err(), "{flags}");
    }
}

#[test]
fn sequential_sessions_cover_the_span_without_overlap() {
    let plan = plan("--pattern seqread --sessions 3 --span 100K").unwrap();
    let mut seen = Vec::new();
    for session in 0..3 {
        let mut share = plan.share(session);
        let first = share.next().1;
        seen.push(first);
        seen.extend(std::iter::from_fn(|| Some(share.next().1).filter(|&slot| slot != first)));
    }
    assert_eq!(seen, (0..25).collect::<Vec<_>>());
}

#[test]
fn random_workload_reaches_every_offset_in_the_tested_range() {
    let plan = plan("--pattern mixed --destructive --read-share 30 --sessions 2 --span 64K").unwrap();
    let draw = |session| {
        let mut share = plan.share(session);
        (0..1000).map(|_| share.next()).collect::<Vec<_>>()
    };
    let first = draw(0);
    assert_eq!(first, draw(0));
    assert_ne!(first, draw(1));
    assert_eq!(first.iter().map(|draw| draw.1).collect::<BTreeSet<_>>(), (0..16).collect());
    let reads = first.iter().filter(|draw| draw.0 == Direction::Read).count();
    assert!((200..400).contains(&reads), "{reads}");
}

#[test]
fn stats_merge_across_sessions() {
    let (mut one, mut other) = (Stats::new(512), Stats::new(512));
    (1..=99).for_each(|us| one.count(Direction::Read, Duration::from_micros(us)));
    other.count(Direction::Read, Duration::from_millis(5));
    other.count(Direction::Write, Duration::from_micros(7));
    let mut all = Stats::new(512);
    all.add(&one);
    all.add(&other);
    assert_eq!((all.commands(), all.bytes(&all.reads), all.writes.commands()), (101, 51_200, 1));
    let near = |value: f64, expected: f64| (value - expected).abs() <= expected / 500.0;
    assert!(near(all.reads.percentile_us(50.0), 50.0) && near(all.reads.percentile_us(99.0), 99.0));
    assert!(near(all.reads.max_us(), 5000.0) && near(all.writes.mean_us(), 7.0));
}
