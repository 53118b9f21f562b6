//! The result tables.

use lunkeep_tests::foreign;

use super::loads::{KINDS, MIB};
use super::run::{LoadResult, Run, Series, output};

/// Per-round ratios, sorted.
#[derive(Debug)]
struct Ratios(Vec<f64>);

impl Ratios {
    /// Computes `value` for each round's pair of runs.
    fn of(a: &Series, b: &Series, value: impl Fn(&Run, &Run) -> f64) -> Self {
        let pairs = a.runs.iter().zip(&b.runs);
        let mut ratios: Vec<f64> = pairs.filter_map(|(a, b)| Some(value(a.as_ref()?, b.as_ref()?))).collect();
        ratios.sort_by(f64::total_cmp);
        Self(ratios)
    }

    fn median(&self) -> f64 {
        middle(&self.0)
    }

    fn range(&self) -> String {
        match (self.0.first(), self.0.last()) {
            (Some(least), Some(most)) => format!("{least:.2} to {most:.2}"),
            _ => "failed".to_owned(),
        }
    }
}

fn middle(sorted: &[f64]) -> f64 {
    sorted.get(sorted.len() / 2).copied().unwrap_or(f64::NAN)
}

fn median(series: &Series, value: impl Fn(&Run) -> f64) -> f64 {
    let mut values: Vec<f64> = series.runs.iter().flatten().map(value).collect();
    values.sort_by(f64::total_cmp);
    middle(&values)
}

/// Formats a number. NaN means that every run failed.
fn figure(value: f64, decimals: usize) -> String {
    if value.is_nan() { "failed".to_owned() } else { format!("{value:.decimals$}") }
}

fn whole(n: u64) -> f64 {
    u32::try_from(n).map_or(f64::INFINITY, f64::from)
}

fn cost(series: &Series, value: impl Fn(super::costs::Costs) -> f64, decimals: usize) -> String {
    series.costs.map_or_else(|| "-".to_owned(), |costs| figure(value(costs), decimals))
}

/// Prints all tables.
pub(crate) fn print(results: &[LoadResult], rounds: usize) -> Result<(), String> {
    let (version, _) = output(foreign::command("qemu-img").arg("--version"))?;
    let busy = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
    let busy: Vec<&str> = busy.split_whitespace().take(3).collect();
    println!(
        "\nlunkeep {} beside {}; {rounds} rounds; load average at the end {}\n",
        env!("CARGO_PKG_VERSION"),
        version.lines().next().unwrap_or_default(),
        busy.join(" ")
    );
    println!(
        "| format | load | lunkeep /s | QEMU /s | lunkeep MiB/s | QEMU MiB/s | ratio | from, to | \
         CPU us | QEMU CPU us | calls | QEMU calls | syncs | QEMU syncs |"
    );
    println!("|---|---|--:|--:|--:|--:|--:|--:|--:|--:|--:|--:|--:|--:|");
    for (index, kind) in KINDS.iter().enumerate() {
        for LoadResult { load, count, series } in results {
            let Some([ours, theirs]) = series.get(index) else { continue };
            let rate = |series| whole(*count) / median(series, |run| run.seconds);
            let speed = |series| rate(series) * whole(load.request) / whole(MIB);
            let cpu = |series| median(series, |run| run.cpu) / whole(*count) * 1e6;
            let ratios = Ratios::of(ours, theirs, |ours, theirs| theirs.seconds / ours.seconds);
            println!(
                "| {} | {} | {} | {} | {} | {} | {} | {} | {} | {} | {} | {} | {} | {} |",
                kind.format.name(),
                load.name,
                figure(rate(ours), 0),
                figure(rate(theirs), 0),
                figure(speed(ours), 0),
                figure(speed(theirs), 0),
                figure(ratios.median(), 2),
                ratios.range(),
                figure(cpu(ours), 1),
                figure(cpu(theirs), 1),
                cost(ours, |costs| costs.calls, 1),
                cost(theirs, |costs| costs.calls, 1),
                cost(ours, |costs| costs.syncs, 2),
                cost(theirs, |costs| costs.syncs, 2),
            );
        }
    }
    println!("\nOur rate on an image that is allocated, as a part of our rate on raw:\n");
    println!("| format | load | of raw | from, to |\n|---|---|--:|--:|");
    for (index, kind) in KINDS.iter().enumerate().take(KINDS.len() - 1) {
        for LoadResult { load, series, .. } in results.iter().filter(|result| result.load.full) {
            let (Some([format, _]), Some([raw, _])) = (series.get(index), series.last()) else { continue };
            let ratios = Ratios::of(format, raw, |format, raw| raw.seconds / format.seconds);
            println!(
                "| {} | {} | {} | {} |",
                kind.format.name(),
                load.name,
                figure(ratios.median(), 2),
                ratios.range()
            );
        }
    }
    Ok(())
}
