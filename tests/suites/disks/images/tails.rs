//! If a raw file's length is not a multiple of the sector size, no command may lose its partial last sector.

use std::fs;

use lunkeep_tests::process::{Outcome, TIMEOUT, run};
use lunkeep_tests::target::Folder;
use lunkeep_tests::{foreign, programs};

const LEN: usize = 1_000_123;

fn image(arguments: &[&str]) -> Outcome {
    programs!().target(["image"].iter().chain(arguments))
}

/// A file whose only data is its partial last sector.
fn odd_file(folder: &Folder, name: &str, last: u8) -> (String, Vec<u8>) {
    let content = [vec![0; LEN - 187], vec![0xa5; 186], vec![last]].concat();
    folder.write(name, &content);
    (folder.name(name), content)
}

#[test]
fn compare_and_digest_see_last_byte() {
    let folder = Folder::new();
    let [(a, _), (b, _)] = [("a.raw", 1), ("b.raw", 2)].map(|(name, last)| odd_file(&folder, name, last));
    assert!(image(&["compare", &a, &b]).expect_failure().contains(&format!("byte {}", LEN - 1)));
    let [a, b] = [a, b].map(|path| image(&["digest", &path]).expect_success()[..64].to_owned());
    assert_ne!(a, b);
}

#[test]
#[ignore = "system tier"]
fn convert_pads_last_sector_like_qemu() {
    let folder = Folder::new();
    let (source, mut content) = odd_file(&folder, "a.raw", 1);
    content.resize(LEN.next_multiple_of(512), 0);
    for name in ["copy.raw", "copy.vhd", "copy.vhdx"] {
        let (copy, back) = (folder.name(name), folder.name(&format!("{name}.raw")));
        image(&["convert", &source, &copy]).expect_success();
        image(&["convert", &copy, &back]).expect_success();
        assert!(fs::read(back).unwrap() == content, "{name}");
    }
    if foreign::available(&["qemu-img"]) {
        let copy = folder.name("qemu.raw");
        run(foreign::command("qemu-img").args(["convert", "-f", "raw", &source, &copy]), TIMEOUT)
            .expect_success();
        assert!(fs::read(copy).unwrap() == content);
    }
}

#[test]
fn resize_and_compact_keep_last_bytes() {
    let folder = Folder::new();
    let (path, content) = odd_file(&folder, "a.raw", 1);
    image(&["compact", &path]).expect_success();
    let refusal = image(&["resize", "--shrink", "--size", "999936", &path]).expect_failure();
    assert!(refusal.contains("would discard data at byte 999936"), "{refusal}");
    assert!(fs::read(&path).unwrap() == content);
    image(&["resize", "--size", "2M", &path]).expect_success();
    assert!(fs::read(&path).unwrap() == [content, vec![0; (2 << 20) - LEN]].concat());
}
