//! `bench/run targets`: compares `lunkeep-target` with tgt and the raw disk under the same load.
//!
//! Each round runs a load against every subject in turn, so that background noise affects all of them
//! equally.

mod bare;
mod fio;
mod images;
mod loads;
mod qemu;
mod report;
mod scale;
mod settings;
mod subjects;

use std::process::ExitCode;

use lunkeep_tests::foreign;
use serde_json::Value;

use self::images::Images;
use self::loads::{Baseline, Cache, LOADS, Load};
use self::report::Measured;
use self::settings::{Call, HELP, Settings};
use self::subjects::Subject;
use crate::programs::beside;

pub(crate) fn main(words: Vec<String>) -> ExitCode {
    match settings::parse(words.into_iter()) {
        Ok(Call::Run(settings)) => return run(*settings),
        Ok(Call::Help) => println!("{HELP}"),
        Ok(Call::List) => LOADS.iter().for_each(|load| println!("{}", load.name)),
        Err(problem) => {
            eprintln!("bench/run targets: {problem} (see --help)");
            return ExitCode::from(2);
        }
    }
    ExitCode::SUCCESS
}

fn run(mut settings: Settings) -> ExitCode {
    let mut images = Images::new(&settings.dir, beside("lunkeep-target"), settings.pieces);
    let results = if settings.scale {
        let lines = scale::run(&settings, &mut images);
        if !settings.json {
            println!("{}", scale::table(&lines));
        }
        lines
    } else {
        settings.tgt = settings.tgt && installed("tgtd");
        settings.fio &= settings.loads().iter().any(|load| load.cache == Cache::Cold);
        settings.fio = settings.fio && installed("fio");
        if settings.required && !settings.tgt {
            eprintln!("bench/run targets: --required needs tgt, which tests/install installs");
            return ExitCode::FAILURE;
        }
        compare(&settings, &mut images)
    };
    if settings.json {
        println!("{}", serde_json::to_string_pretty(&results).expect("JSON"));
    }
    ExitCode::SUCCESS
}

fn installed(program: &str) -> bool {
    let found = foreign::find(program).is_some();
    if !found {
        eprintln!("bench/run targets: {program} is not installed and is skipped");
    }
    found
}

/// Runs the selected loads and prints each one's rows as soon as they are known.
fn compare(settings: &Settings, images: &mut Images) -> Vec<Value> {
    let mut results = Vec::new();
    for load in settings.loads() {
        if load.baseline == Baseline::Overlay && !(installed("qemu-img") && installed("qemu-nbd")) {
            continue;
        }
        let rows = report::summary(load, &rounds(settings, images, load));
        if !settings.json {
            println!("{}", report::table(&rows, results.is_empty()));
        }
        results.extend(rows);
    }
    if settings.required && !settings.json {
        println!("\n{}", report::requirements(&results));
    }
    results
}

fn rounds(settings: &Settings, images: &mut Images, load: &Load) -> Vec<Measured> {
    let skip = |subject: &Subject, problem: &str| {
        eprintln!("bench/run targets: {}: {} is skipped: {}", load.name, subject.name, problem.trim());
    };
    let mut measured: Vec<Measured> = Vec::new();
    for subject in subjects::of(settings, load) {
        match subject.check(settings, images, load) {
            Ok(()) => measured.push((subject, Vec::new())),
            Err(problem) => skip(&subject, &problem),
        }
    }
    for round in 0..settings.rounds {
        // Every other round runs backwards, so that no subject always follows the same one.
        let mut order: Vec<_> = measured.iter_mut().collect();
        if round % 2 == 1 {
            order.reverse();
        }
        for (subject, results) in order {
            match subject.measure(settings, images, load) {
                Ok(result) => results.push(result),
                Err(problem) => skip(subject, &problem),
            }
        }
        measured.retain(|(_, results)| results.len() > round);
    }
    measured
}
