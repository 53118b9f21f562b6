//! Runs the whole suite against Lunkeep and tgt.

use std::collections::BTreeSet;

use lunkeep_tests::report;
use serde_json::Value;

use super::served::{Served, with_verdict};

fn table(name: &str, report: &Value) -> String {
    let count = |verdict: &str| report["totals"][verdict].as_u64().unwrap();
    format!(
        "reservation conformance of {name} ({}): {} passed, {} failed, {} not supported, {} not run",
        report["target"]["device"].as_str().unwrap(),
        count("passed"),
        count("failed"),
        count("not_supported"),
        count("not_run")
    )
}

#[test]
#[ignore = "system tier"] // Too slow for the default tier; CI runs it.
fn lunkeep_passes_all_supported_cases() {
    let served = Served::ours();
    let (outcome, report) = served.run_all_cases();
    report::table("reservation-conformance-ours", &table("lunkeep-target", &report));
    assert_eq!(with_verdict(&report, "failed"), [""; 0]);
    assert_eq!(with_verdict(&report, "not_run"), [""; 0]);
    assert_eq!(outcome.code(), Some(0), "{}", outcome.stderr);
    // Allow the verdict "not supported" only for `matrix/` cases that test a SCSI opcode which Lunkeep does
    // not implement. Every reservation feature must be supported.
    let lacking: BTreeSet<String> = with_verdict(&report, "not_supported")
        .into_iter()
        .filter(|case| !(case.starts_with("matrix/") && case.contains("05/20/00")))
        .collect();
    assert!(lacking.is_empty(), "{lacking:#?}");
    served.assert_healthy();
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long tier"]
    fn suite_completes_against_tgt() {
        let Some(served) = Served::tgt() else { return };
        let (outcome, report) = served.run_all_cases();
        report::table("reservation-conformance-tgt", &table("tgt", &report));
        assert!(matches!(outcome.code(), Some(0 | 8)), "{}", outcome.stderr);
        assert!(report["totals"]["passed"].as_u64().unwrap() > 0, "{}", table("tgt", &report));
    }
}
