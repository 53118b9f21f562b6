//! Runs every fuzz target over its corpus in `fixtures/fuzz`, with a stable compiler and without libFuzzer.

use std::fs;
use std::path::PathBuf;

use lunkeep_tests::fuzz::{TARGETS, Target};

fn corpus_dir(target: &Target) -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../fixtures/fuzz").join(target.name)
}

#[test]
fn all_corpus_inputs_pass() {
    for target in TARGETS {
        let mut inputs: Vec<_> =
            fs::read_dir(corpus_dir(target)).unwrap().map(|entry| entry.unwrap().path()).collect();
        inputs.sort();
        assert!(!inputs.is_empty(), "{} has no corpus", target.name);
        for path in inputs {
            println!("{}", path.display()); // The last line of a failed run names the culprit.
            (target.body)(&fs::read(&path).unwrap());
        }
    }
}

#[test]
fn stored_seeds_match_generated_ones() {
    for target in TARGETS {
        for (name, bytes) in (target.seeds)() {
            let path = corpus_dir(target).join(&name);
            if std::env::var_os("LUNKEEP_WRITE_SEEDS").is_some() {
                fs::create_dir_all(corpus_dir(target)).unwrap();
                fs::write(&path, &bytes).unwrap();
            }
            let stored =
                fs::read(&path).unwrap_or_else(|e| panic!("{}: {e}; {REGENERATE_HINT}", path.display()));
            assert!(stored == bytes, "{} differs from the generated seed; {REGENERATE_HINT}", path.display());
        }
    }
}

const REGENERATE_HINT: &str = "LUNKEEP_WRITE_SEEDS=1 cargo test --test libraries corpora:: writes the seeds";

#[test]
fn every_fuzz_target_has_a_wrapper_and_a_corpus() {
    let root = PathBuf::from(env!("CARGO_MANIFEST_DIR"));
    let mut names: Vec<_> = TARGETS.iter().map(|target| target.name.to_owned()).collect();
    names.sort();
    let listed = |folder: &str, suffix: &str| {
        let mut found: Vec<String> = fs::read_dir(root.join(folder))
            .unwrap()
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .filter(|name| name != "README.md")
            .map(|name| name.trim_end_matches(suffix).to_owned())
            .collect();
        found.sort();
        found
    };
    assert_eq!(listed("fuzz/fuzz_targets", ".rs"), names);
    assert_eq!(listed("../fixtures/fuzz", ""), names);
    let manifest = fs::read_to_string(root.join("fuzz/Cargo.toml")).unwrap();
    for name in names {
        assert!(manifest.contains(&format!("name = \"{name}\"")), "fuzz/Cargo.toml does not build {name}");
    }
}
