//! Tests the README and the manual: their examples, links, size and generated pages.

use std::path::Path;

use lunkeep_tests::target::Programs;
use lunkeep_tests::{manual, programs};

mod examples;
mod reference;

const PROGRAMS: Programs = programs!();

fn repository() -> &'static Path {
    Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/.."))
}

fn read(page: impl AsRef<Path>) -> String {
    std::fs::read_to_string(repository().join(page)).unwrap()
}

#[test]
fn readme_states_the_guarantees_verbatim() {
    let [readme, page] = ["README.md", "docs/concepts/guarantees.md"].map(|page| {
        let text = read(page);
        let list = text.split("\n\n").find(|block| block.starts_with("1. **No flushed write"));
        list.unwrap_or_else(|| panic!("{page} lacks the guarantees")).to_owned()
    });
    assert_eq!(readme, page);
}

#[test]
fn links_and_anchors_resolve() {
    manual::assert_links_resolve(repository());
}

#[test]
fn summary_lists_every_page() {
    let summary = read("docs/SUMMARY.md");
    let docs = repository().join("docs");
    for page in manual::pages_below(&docs).iter().filter(|page| !page.ends_with("SUMMARY.md")) {
        let link = format!("({})", page.strip_prefix(&docs).unwrap().display());
        assert!(summary.contains(&link), "docs/SUMMARY.md has no link {link}");
    }
}

#[test]
fn manual_keeps_to_its_word_budget() {
    let docs = repository().join("docs");
    let mut total = 0;
    for page in manual::pages_below(&docs) {
        let text = read(&page);
        if text.starts_with("<!-- generated") {
            continue;
        }
        let words = text.split_whitespace().filter(|word| word.contains(char::is_alphanumeric)).count();
        let is_task = ["start", "operating"].iter().any(|part| page.starts_with(docs.join(part)));
        assert!(!is_task || words <= 900, "{} has {words} words; a task page may have 900", page.display());
        total += words;
    }
    assert!(total <= 40_000, "the manual has {total} written words; it may have 40,000");
}
