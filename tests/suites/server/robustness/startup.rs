//! Start-up errors of `serve`. Each names its cause and exits with the documented code.

use lunkeep_tests::programs;
use lunkeep_tests::random::{Random, seed};
use lunkeep_tests::report::test_name;
use lunkeep_tests::target::{Folder, Target};
use lunkeep_tests::wire::Peer;

/// Asserts that `serve` exits with `code` and prints all of `words`.
#[track_caller]
fn assert_serve_fails(arguments: &[&str], code: i32, words: &[&str]) {
    let outcome = programs!().target([&["serve", "--listen", "127.0.0.1:0"], arguments].concat());
    assert_eq!(outcome.code(), Some(code), "{outcome}");
    for word in words {
        assert!(outcome.stderr.contains(word), "`{word}` is not in: {outcome}");
    }
    assert!(!outcome.stderr.contains("panicked at"), "{outcome}");
}

#[test]
fn image_conflict_leaves_first_server_running() {
    let folder = Folder::new();
    let image = folder.name("disk.vhdx");
    let target = Target::serve(programs!(), ["--disk", &format!("{image},size=8M")]);
    assert_serve_fails(&["--disk", &image], 1, &[&image]);
    assert!(Peer::login(target.portal(), &target.iqn(), 1).is_ready(0));
    target.stop();
}

#[test]
fn error_names_missing_configuration() {
    let folder = Folder::new();
    assert_serve_fails(&[&folder.name("none.toml")], 2, &["none.toml"]);
}

#[test]
fn one_bad_disk_prevents_startup() {
    let folder = Folder::new();
    let good = format!("{},size=8M", folder.name("good.vhdx"));
    let bad = folder.write("bad.vhdx", b"vhdxfile and then nothing that belongs there");
    assert_serve_fails(&["--disk", &good, "--disk", bad.to_str().unwrap()], 1, &["bad.vhdx"]);
}

#[test]
fn error_names_invalid_images() {
    let folder = Folder::new();
    let mut noise = vec![0; 3 << 20];
    Random::new(seed(&test_name())).fill(&mut noise);
    for name in ["noise.vhd", "noise.vhdx", "empty.vhd", "empty.vhdx"] {
        let content = if name.starts_with("noise") { &noise[..] } else { &[] };
        let path = folder.write(name, content);
        assert_serve_fails(&["--disk", path.to_str().unwrap()], 1, &[name]);
    }
}

#[test]
fn corrupted_images_never_crash_server() {
    let folder = Folder::new();
    let mut random = Random::new(seed(&test_name()));
    for file in ["disk.vhd", "disk.vhdx"] {
        let made = folder.name(file);
        programs!().target(["image", "create", &made, "--size", "16M"]).expect_success();
        let content = std::fs::read(&made).unwrap();
        let rounds = if lunkeep_tests::report::long_tier() { 2000 } else { 40 };
        for _ in 0..rounds {
            let mut changed = content.clone();
            // Most of the metadata lies at the start: headers, then tables; the footer of a VHD at the end.
            for _ in 0..=random.below(4) {
                let length = changed.len() as u64;
                let at = match random.below(3) {
                    0 => random.below(4096.min(length)),
                    1 => length - 1 - random.below(512.min(length)),
                    _ => random.below(length),
                };
                changed[usize::try_from(at).unwrap()] ^= 1 << random.below(8);
            }
            let path = folder.write(&format!("changed-{file}"), &changed);
            let path = path.to_str().unwrap();
            let checked = programs!().target(["image", "check", path]);
            assert!(checked.code().is_some() && !checked.stderr.contains("panicked at"), "{checked}");
            let tried = programs!().target(["serve", "--check", "--disk", path]);
            assert!(tried.code().is_some() && !tried.stderr.contains("panicked at"), "{tried}");
            if tried.code() != Some(0) {
                assert!(tried.stderr.contains(&format!("changed-{file}")), "the file is not named: {tried}");
            }
        }
    }
}
