//! A crate outside the workspace that has the released examples and depends on this repository by a Git URL.
//!
//! It gets the libraries without the features that the workspace turns on, and only the committed files.

use std::fs;
use std::process::Command;
use std::time::Duration;

use lunkeep_tests::report::skip;
use lunkeep_tests::target::Folder;
use lunkeep_tests::{foreign, process};

use super::{examples, fixture};

mod long {
    use super::*;

    #[test]
    #[ignore = "long tier"]
    fn released_examples_build_from_a_git_url() {
        let repository = foreign::root().canonicalize().unwrap();
        if !repository.join(".git").exists() {
            return skip("", "this is no git checkout");
        }
        let folder = Folder::new();
        fs::create_dir(folder.file("src")).unwrap();
        for file in fs::read_dir(fixture::root().join("0.2.0/examples")).unwrap().map(Result::unwrap) {
            fs::copy(file.path(), folder.file("src").join(file.file_name())).unwrap();
        }
        let url = format!("file://{}", repository.display());
        let manifest = format!(
            r#"[package]
name = "outside"
edition = "2024"

[dependencies]
lunkeep-initiator = {{ git = "{url}", default-features = false }}
lunkeep-target = {{ git = "{url}", default-features = false }}
tokio = {{ version = "1", features = ["full"] }}

[workspace]
"#
        );
        folder.write("Cargo.toml", manifest);
        // With the repository's versions, a new release of a dependency cannot fail the test.
        fs::copy(repository.join("Cargo.lock"), folder.file("Cargo.lock")).unwrap();

        let mut cargo = Command::new(env!("CARGO"));
        cargo.current_dir(folder.path()).args(["build", "--target-dir", "built"]);
        process::run(&mut cargo, Duration::from_secs(3000)).expect_success();
        examples::run_all(&folder.file("built/debug/outside"));
    }
}
