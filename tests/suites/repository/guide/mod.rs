//! Tests the README and the manual: their examples, links and generated pages.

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
