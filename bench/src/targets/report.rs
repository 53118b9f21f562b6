//! Medians and ratios of the rounds, as JSON and as Markdown tables.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::loads::Load;
use super::subjects::{Kind, Subject};

/// A subject and its result in each round.
pub(crate) type Measured = (Subject, Vec<Value>);

/// Builds a JSON document for each measured `Subject`, with its per-round results and their medians.
pub(crate) fn summary(load: &Load, measured: &[Measured]) -> Vec<Value> {
    let is_baseline =
        |subject: &Subject| matches!(subject.kind, Kind::Tgt | Kind::Flat(_) | Kind::Overlay(_));
    let baseline = measured.iter().find(|(subject, _)| is_baseline(subject)).unwrap_or(&measured[0]);
    let fio = measured.iter().find(|(subject, _)| matches!(subject.kind, Kind::Fio));
    let documents = measured.iter().map(|(subject, rounds)| {
        let middle = |pointer: &str| median_of(rounds, |round| round.pointer(pointer)?.as_f64());
        let latency: BTreeMap<_, _> = ["p50", "p90", "p99", "p99.9", "max"]
            .map(|key| (key, middle(&format!("/total/latency_us/{key}"))))
            .into();
        let mut document = json!({
            "load": load.name,
            "target": subject.name,
            "iops": middle("/total/iops"),
            "mb_per_s": middle("/total/mb_per_s"),
            "baseline": baseline.0.name,
            "ratio": ratio(rounds, &baseline.1),
            "share_of_fio": fio.map(|(_, fio)| ratio(rounds, fio)),
            "cpu_us": middle("/process/cpu_us_per_command"),
            "latency_us": latency,
            "generator": middle("/generator/processors"),
            "spread": median_of(rounds, spread),
            "rounds": rounds,
        });
        if let (Some(required), Kind::Judged(_), true) =
            (load.required, &subject.kind, is_baseline(&baseline.0))
        {
            document["required"] = json!({
                "format": subject.format.extension(),
                "ratio": required,
                "met": ratio(rounds, &baseline.1) >= required,
            });
        }
        document
    });
    documents.collect()
}

/// The median of the per-round ratios, so that only runs close in time are compared.
fn ratio(rounds: &[Value], others: &[Value]) -> f64 {
    let iops =
        |round: &Value| round["total"]["iops"].as_f64().unwrap_or_else(|| panic!("no IOPS in {round:#}"));
    median(rounds.iter().zip(others).map(|(round, other)| iops(round) / iops(other)))
}

/// IOPS of the fastest session over those of the slowest.
fn spread(round: &Value) -> Option<f64> {
    Some(round["session_iops"][1].as_f64()? / round["session_iops"][0].as_f64()?)
}

fn median_of(rounds: &[Value], field: impl Fn(&Value) -> Option<f64>) -> Option<f64> {
    Some(median(rounds.iter().map(field).collect::<Option<Vec<_>>>()?.into_iter()))
}

pub(crate) fn median(values: impl Iterator<Item = f64>) -> f64 {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    let middle = values.len() / 2;
    if values.len() % 2 == 1 { values[middle] } else { f64::midpoint(values[middle - 1], values[middle]) }
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

fn fixed(value: &Value, digits: usize) -> String {
    value.as_f64().map(|value| format!("{value:.digits$}")).unwrap_or_default()
}

fn percent(value: &Value) -> String {
    value.as_f64().map(|value| format!("{:.0} %", value * 100.0)).unwrap_or_default()
}

fn row(cells: &[String]) -> String {
    format!("| {} |", cells.join(" | "))
}

/// Rows of the table of all results.
pub(crate) fn table(results: &[Value], with_head: bool) -> String {
    let head = with_head.then(|| {
        format!(
            "| load | target | IOPS | MB/s | ratio | to | of fio | CPU us | p50 | p90 | p99 | p99.9 | generator | spread |\n|---|---|--:|--:|--:|---|{}",
            "--:|".repeat(8)
        )
    });
    let rows = results.iter().map(|result| {
        let latency = |key: &str| fixed(&result["latency_us"][key], 0);
        row(&[
            text(&result["load"]),
            text(&result["target"]),
            fixed(&result["iops"], 0),
            fixed(&result["mb_per_s"], 0),
            fixed(&result["ratio"], 2),
            text(&result["baseline"]),
            percent(&result["share_of_fio"]),
            fixed(&result["cpu_us"], 1),
            latency("p50"),
            latency("p90"),
            latency("p99"),
            latency("p99.9"),
            fixed(&result["generator"], 2),
            fixed(&result["spread"], 1),
        ])
    });
    head.into_iter().chain(rows).collect::<Vec<_>>().join("\n")
}

/// Formats the required and measured IOPS ratios, with one row per workload and format. If a workload
/// ran both with and without `cache=none`, the faster result is shown.
pub(crate) fn requirements(results: &[Value]) -> String {
    let mut best: Vec<&Value> = Vec::new();
    for result in results.iter().filter(|result| result["required"].is_object()) {
        let same = |other: &&mut &Value| {
            other["load"] == result["load"] && other["required"]["format"] == result["required"]["format"]
        };
        match best.iter_mut().find(same) {
            Some(other) if other["ratio"].as_f64() < result["ratio"].as_f64() => *other = result,
            Some(_) => {}
            None => best.push(result),
        }
    }
    let head = "| load | target | ratio | to | required | CPU us | of fio | result |\n|---|---|--:|---|--:|--:|--:|---|";
    let rows = best.iter().map(|result| {
        row(&[
            text(&result["load"]),
            text(&result["target"]),
            fixed(&result["ratio"], 2),
            text(&result["baseline"]),
            fixed(&result["required"]["ratio"], 2),
            fixed(&result["cpu_us"], 1),
            percent(&result["share_of_fio"]),
            if result["required"]["met"] == true { "met" } else { "SHORT" }.to_owned(),
        ])
    });
    std::iter::once(head.to_owned()).chain(rows).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::targets::settings::{Call, parse};
    use crate::targets::subjects;

    /// The results of a load in which each subject has these IOPS in the first round and three times as many
    /// in the second.
    fn results(flags: &str, iops: &[f64], cpu_us: f64) -> Vec<Value> {
        let Ok(Call::Run(settings)) = parse(flags.split(' ').map(str::to_owned)) else { panic!("{flags}") };
        let load = settings.loads()[0];
        let round =
            |iops: f64| json!({ "total": { "iops": iops }, "process": { "cpu_us_per_command": cpu_us } });
        let subjects = subjects::of(&settings, load);
        assert_eq!(subjects.len(), iops.len(), "{subjects:?}");
        let rounds = iops.iter().map(|&iops| vec![round(iops), round(iops * 3.0)]);
        summary(load, &subjects.into_iter().zip(rounds).collect::<Vec<_>>())
    }

    #[test]
    fn table_shows_iops_relative_to_tgt_and_fio() {
        assert_eq!((median([3.0, 1.0, 2.0].into_iter()), median([4.0, 1.0].into_iter())), (2.0, 2.5));
        let text = table(&results("--only cold-randread-4k-qd32", &[400.0, 200.0, 100.0, 800.0], 9.0), true);
        assert!(text.contains("| lunkeep raw | 800 |  | 4.00 | tgt | 50 % | 9.0 |"), "{text}");
        let text =
            table(&results("--only cold-randread-4k-qd32 --no-tgt --no-fio", &[400.0, 200.0], 9.0), true);
        assert!(text.contains("| 400 |  | 0.50 | lunkeep raw |  | 9.0 |"), "{text}");
    }

    #[test]
    fn ratio_equal_to_required_minimum_passes() {
        let results = results("--only cold-randread-4k-qd32", &[250.0, 249.0, 100.0, 800.0], 9.0);
        let met: Vec<_> = results.iter().map(|result| result["required"]["met"].as_bool()).collect();
        assert_eq!(met, [Some(true), Some(false), None, None]);
    }

    #[test]
    fn clone_is_compared_with_an_overlay_or_its_parent() {
        let durable =
            results("--only clone-fua-randwrite-4k-qd32 --program old=x", &[80.0, 9.0, 40.0, 80.0], 9.0);
        let text = requirements(&[durable, results("--only clone-randread", &[90.0, 100.0], 9.0)].concat());
        assert!(text.contains("| lunkeep vhdx | 2.00 | qcow2 overlay | 1.50 | 9.0 |  | met |"), "{text}");
        assert!(text.contains("| lunkeep vhdx | 0.90 | flat vhdx | 0.95 | 9.0 |  | SHORT |"), "{text}");
    }

    #[test]
    fn iops_requirement_check_ignores_variant_builds() {
        let iops = [100.0, 200.0, 400.0, 150.0, 900.0, 900.0, 100.0];
        let text = requirements(&results("--only 512 --no-fio --variant x=--no-control", &iops, 9.0));
        let [_, _, raw, vhdx] = text.lines().collect::<Vec<_>>()[..] else { panic!("{text}") };
        assert!(
            raw.contains("| lunkeep cache=none raw | 4.00 | tgt | 3.00 |") && raw.ends_with("| met |"),
            "{text}"
        );
        assert!(
            vhdx.contains("| lunkeep vhdx | 2.00 | tgt | 3.00 |") && vhdx.ends_with("| SHORT |"),
            "{text}"
        );
    }
}
