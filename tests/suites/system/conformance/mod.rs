//! Runs all of libiscsi's `iscsi-test-cu` against several kinds of LUN. Only the failures and skips that
//! docs/reference/conformance.md lists are allowed. `tests/run --long` also runs it against tgt, for comparison.
//!
//! Each kind runs on its own thread with its own target, because the resets and reservations of one run would
//! disturb another.

mod kinds;
mod page;

use std::collections::BTreeSet;
use std::time::Duration;

use kinds::{KINDS, Served};
use lunkeep_tests::cunit::{self, SuiteResult, Verdict};
use lunkeep_tests::target::Folder;
use lunkeep_tests::{foreign, report};
use page::Page;

/// Timeout for one suite. The longest takes 15 seconds on an idle machine.
const LIMIT: Duration = Duration::from_secs(180);

/// The tests with this verdict, as `SUITE.TEST`.
fn names(results: &[SuiteResult], verdict: Verdict) -> BTreeSet<String> {
    let of = |result: &SuiteResult| {
        let suite = result.suite.clone();
        let tests = result.tests.iter().filter(|(_, found)| *found == verdict);
        tests.map(|(test, _)| format!("{suite}.{test}")).collect::<Vec<_>>()
    };
    results.iter().flat_map(of).collect()
}

/// Runs every suite of `iscsi-test-cu`, in the order in which the tool lists them.
fn run(served: &mut Served) -> Vec<SuiteResult> {
    let [url, second] = served.urls();
    let mut results = Vec::new();
    for suite in cunit::suites() {
        let multipath = suite.ends_with(".MultipathIO");
        let urls: &[&str] = if multipath { &[&url, &second] } else { &[&url] };
        let mut result = cunit::run(&suite, urls, LIMIT);
        // This test closes its socket and ejects through a new nexus at once, which can overtake the close.
        if result.tests.contains(&("ITNexusLoss".to_owned(), Verdict::Failed)) {
            result = cunit::run(&suite, urls, LIMIT);
        }
        results.push(result);
        served.assert_healthy();
    }
    results
}

/// The differences between a run's results and the documented ones.
fn differences(kind: &str, results: &[SuiteResult], page: &Page) -> Vec<String> {
    let mut wrong = Vec::new();
    for result in results.iter().filter(|result| !result.ended) {
        wrong.push(format!("{kind}: {} did not run to its end", result.suite));
    }
    let (failed, skipped) = (names(results, Verdict::Failed), names(results, Verdict::Skipped));
    wrong.extend(failed.difference(&page.failed(kind)).map(|test| format!("{kind}: {test} failed")));
    let listed = page.skipped(kind);
    wrong.extend(skipped.difference(&listed).map(|test| format!("{kind}: {test} was skipped")));
    wrong.extend(listed.difference(&skipped).map(|test| format!("{kind}: {test} was not skipped")));
    wrong
}

#[test]
#[ignore = "system tier"]
fn results_match_documentation() {
    if !foreign::available(&["iscsi-test-cu", "stdbuf"]) {
        return;
    }
    let with_tgt = report::long_tier() && foreign::available(&["tgtd", "tgtadm"]);
    let mut kinds: Vec<_> = KINDS.iter().filter(|kind| with_tgt || kind.is_ours()).collect();
    // Outside the long tier, run only the kind of LUN on which the fewest tests are skipped.
    kinds.retain(|kind| report::long_tier() || kind.name == "removable");
    let runs: Vec<(&str, Vec<SuiteResult>)> = std::thread::scope(|scope| {
        let threads: Vec<_> = kinds
            .iter()
            .map(|kind| {
                scope.spawn(|| {
                    let folder = Folder::new();
                    let mut served = kind.serve(&folder);
                    let results = run(&mut served);
                    served.stop();
                    (kind.name, results)
                })
            })
            .collect();
        threads.into_iter().map(|thread| thread.join().unwrap()).collect()
    });
    let columns: Vec<(&str, &[SuiteResult])> =
        runs.iter().map(|(name, results)| (*name, results.as_slice())).collect();
    report::table("conformance", &cunit::table("iscsi-test-cu", &columns));
    let page = Page::read();
    let mut wrong = Vec::new();
    for (kind, results) in runs.iter().filter(|(kind, _)| *kind != kinds::TGT) {
        let found = differences(kind, results, &page);
        for result in
            results.iter().filter(|r| found.iter().any(|line| line.contains(&format!(" {}", r.suite))))
        {
            println!("==== {kind} {}\n{}", result.suite, result.output);
        }
        wrong.extend(found);
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
#[ignore = "system tier"]
fn read_only_lun_passes_libiscsi_read_only_suite() {
    if !foreign::available(&["iscsi-test-cu", "stdbuf"]) {
        return;
    }
    let folder = Folder::new();
    let mut served = kinds::read_only(&folder);
    let [url, _] = served.urls();
    let result = cunit::run("ALL.ReadOnly", &[&url], LIMIT);
    served.assert_healthy();
    assert_eq!(result.tests, [("ReadOnlySBC".to_owned(), Verdict::Passed)], "{}", result.output);
    served.stop();
}

#[test]
fn documented_tests_and_luns_exist() {
    let page = Page::read();
    let known: BTreeSet<&str> = KINDS.iter().filter(|kind| kind.is_ours()).map(|kind| kind.name).collect();
    for row in page.rows() {
        assert!(row.kinds.iter().all(|kind| known.contains(kind.as_str())), "{row:?}");
        assert!(!row.tests.is_empty() && row.reason.len() > 20, "{row:?}");
    }
}

mod long {
    use super::*;

    /// `iscsi-test-cu` expects the erase to be in progress after three seconds, and again after a reset and a new
    /// login. The disk must be large enough for the erase to take that long.
    #[test]
    #[ignore = "long tier"]
    fn long_erase_survives_aborts_and_resets() {
        if !foreign::available(&["iscsi-test-cu", "stdbuf"]) {
            return;
        }
        let folder = Folder::new();
        let mut served = kinds::large(&folder);
        let [url, _] = served.urls();
        let result = cunit::run("ALL.Sanitize.Reset", &[&url], LIMIT * 5);
        served.assert_healthy();
        assert_eq!(result.tests, [("Reset".to_owned(), Verdict::Passed)], "{}", result.output);
        served.stop();
    }
}
