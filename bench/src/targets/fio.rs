//! fio with O_DIRECT on the raw image, to measure the disk without a target.

use std::path::Path;
use std::time::Duration;

use lunkeep_tests::foreign;
use lunkeep_tests::process::run;
use serde_json::{Value, json};

use super::loads::Load;

/// One round, in the format of `lunkeep-initiator bench --json`. Fails if the file system refuses the load,
/// as one on a disk with 4 KiB sectors does for 512-byte direct writes.
pub(crate) fn measure(image: &Path, load: &Load, seconds: f64, limit: Duration) -> Result<Value, String> {
    let flag = |name| load.flag(name).expect("the workload lacks a required flag");
    let (mode, sync) = match flag("--pattern") {
        "fuawrite" => ("randwrite", "dsync"),
        pattern => (pattern.trim_start_matches("seq"), "none"),
    };
    let mut command = foreign::command("fio");
    command
        .args(["--name=disk", "--output-format=json", "--ioengine=libaio", "--direct=1", "--time_based"])
        .args(["--norandommap", "--randrepeat=0", "--allow_file_create=0", "--lat_percentiles=1"])
        .args([format!("--rw={mode}"), format!("--sync={sync}"), format!("--runtime={:.0}ms", seconds * 1e3)])
        .args([format!("--bs={}", flag("--request-size")), format!("--iodepth={}", flag("--queue-depth"))])
        // fio treats a colon as a file name separator.
        .arg(format!("--filename={}", image.display().to_string().replace(':', "\\:")));
    let outcome = run(&mut command, limit);
    if !outcome.success() {
        return Err(outcome.expect_failure());
    }
    let text = outcome.expect_success();
    // fio may print notes before the JSON document.
    let document = &text[text.find('{').unwrap_or(0)..];
    let document: Value = serde_json::from_str(document).unwrap_or_else(|error| panic!("{error}: {text}"));
    Ok(convert(&document["jobs"][0], if mode.ends_with("read") { "read" } else { "write" }))
}

fn convert(job: &Value, direction: &str) -> Value {
    let number = |value: &Value| value.as_f64().unwrap_or_else(|| panic!("a field is missing in {job:#}"));
    let side = &job[direction];
    let iops = number(&side["iops"]);
    let at = |percentile: &str| number(&side["lat_ns"]["percentile"][percentile]) / 1e3;
    let processors = (number(&job["usr_cpu"]) + number(&job["sys_cpu"])) / 100.0;
    json!({
        "total": {
            "iops": iops,
            "mb_per_s": number(&side["bw_bytes"]) / 1e6,
            "latency_us": {
                "p50": at("50.000000"), "p90": at("90.000000"), "p99": at("99.000000"), "p99.9": at("99.900000"),
                "max": number(&side["lat_ns"]["max"]) / 1e3,
            },
        },
        "process": { "cpu_us_per_command": processors * 1e6 / iops },
    })
}
