//! Rules about the source tree: import direction, the build directory, forbidden text, and dependencies.
//!
//! Each rule is a function from text to a list of violations, so that a unit test can show that it fails on a
//! bad snippet. The tests here apply the rules to the real tree.

mod build_folder;
mod cycles;
mod layers;
mod packages;
mod source;
mod text;

use std::fs;

use source::Tree;

/// Fails with all violations at once.
fn assert_none(violations: &[String]) {
    assert!(violations.is_empty(), "\n{}\n", violations.join("\n"));
}

#[test]
fn modules_have_no_upward_or_cyclic_imports() {
    let tree = Tree::read();
    let files: Vec<_> = tree.files.iter().filter_map(layers::SourceFile::of).collect();
    assert!(files.len() > 20, "only {} source files found: the walk is broken", files.len());
    assert_none(&layers::violations(&files));
    assert_none(&cycles::violations(&files));
}

#[test]
fn build_output_stays_outside_crate() {
    let root = source::root();
    let tmpdir = std::path::Path::new(env!("CARGO_TARGET_TMPDIR"));
    assert_none(&build_folder::output_violations(&root, tmpdir));
    assert_none(&build_folder::config_violations(
        &fs::read_to_string(root.join(".cargo/config.toml")).unwrap_or_default(),
    ));
    assert_none(&build_folder::ignore_violations(&fs::read_to_string(root.join(".gitignore")).unwrap()));
    let folders: Vec<_> = Tree::read()
        .files
        .iter()
        .filter_map(|file| file.path.parent().map(std::path::Path::to_path_buf))
        .collect();
    assert_none(&build_folder::folder_violations(&folders));
}

#[test]
fn no_unfinished_code_or_machine_paths() {
    let mut violations = Vec::new();
    for file in &Tree::read().files {
        violations.extend(text::machine_path_violations(&file.name(), &file.text));
        if file.is_rust() {
            violations.extend(text::unfinished_violations(&file.name(), &file.text));
        }
    }
    assert_none(&violations);
}

#[test]
fn ignored_tests_belong_to_a_tier() {
    let mut violations = Vec::new();
    for file in Tree::read().files.iter().filter(|file| file.is_rust()) {
        violations.extend(text::tier_violations(&file.name(), &file.text));
    }
    assert_none(&violations);
}

#[test]
fn files_are_short_and_documented() {
    let mut violations = Vec::new();
    for file in Tree::read().files.iter().filter(|file| file.is_rust()) {
        violations.extend(text::length_violations(&file.name(), &file.text));
        violations.extend(text::module_doc_violations(&file.name(), &file.text));
    }
    assert_none(&violations);
}

#[test]
fn published_crates_are_self_contained() {
    let tree = Tree::read();
    let files = tree
        .files
        .iter()
        .filter(|file| file.is_rust() && !file.path.starts_with("tests") && !file.path.starts_with("bench"));
    assert_none(
        &files.flat_map(|file| packages::escape_violations(&file.path, &file.text)).collect::<Vec<_>>(),
    );
}

#[test]
fn lock_file_uses_public_registry() {
    let root = source::root();
    assert_none(&packages::lock_violations(&fs::read_to_string(root.join("Cargo.lock")).unwrap_or_default()));
}

#[test]
fn dependencies_have_permissive_licences() {
    assert_none(&packages::licence_violations(&packages::metadata()));
}

#[test]
fn libraries_need_no_crates_of_the_programs() {
    for package in ["lunkeep-initiator", "lunkeep-target"] {
        let violations = |flags| packages::library_violations(&packages::dependencies(package, flags));
        assert_none(&violations(&["--no-default-features"]));
        let with_program = violations(&[]);
        assert!(with_program.iter().any(|violation| violation.contains("on clap")), "{with_program:?}");
    }
}

#[test]
fn common_crate_has_no_runtime_clock_socket_or_rng_dependency() {
    assert_none(&packages::common_violations(&packages::metadata()));
}
