//! Operations on a VHDX keep what belongs to other programs.

use std::fs;

use lunkeep_tests::programs;
use lunkeep_tests::target::{Folder, Programs, Target};

const PROGRAMS: Programs = programs!();
const REGION_TABLE: usize = 192 << 10;
/// Flags of a metadata item.
const USER: u8 = 1;
const VIRTUAL_DISK: u8 = 2;

fn image(folder: &Folder, line: &str) -> String {
    PROGRAMS.target_in(folder, &format!("image {line}")).expect_success()
}

fn number(bytes: &[u8], at: usize) -> usize {
    u32::from_le_bytes(bytes[at..][..4].try_into().unwrap()) as usize
}

/// The offset of the metadata region, which Lunkeep lists second.
fn metadata(bytes: &[u8]) -> usize {
    number(bytes, REGION_TABLE + 16 + 32 + 16)
}

/// Adds a user item whose ID and four bytes are filled with `byte`.
fn add_item(folder: &Folder, name: &str, byte: u8, flags: u8) {
    let mut bytes = fs::read(folder.file(name)).unwrap();
    let region = metadata(&bytes);
    let region = &mut bytes[region..];
    let entry = [&[byte; 16][..], &[0, byte, 2, 0, 4, 0, 0, 0, USER | flags]].concat();
    let at = 32 + 32 * usize::from(region[10]);
    region[at..][..entry.len()].copy_from_slice(&entry);
    region[10] += 1;
    region[number(&entry, 16)..][..4].fill(byte);
    folder.write(name, bytes);
}

/// The bytes that fill the user items.
fn items(folder: &Folder, name: &str) -> Vec<u8> {
    let bytes = fs::read(folder.file(name)).unwrap();
    let region = &bytes[metadata(&bytes)..];
    let entries = region[32..].chunks(32).take(region[10].into()).filter(|entry| entry[24] & USER != 0);
    let mut found: Vec<u8> = entries.map(|entry| region[number(entry, 16)]).collect();
    found.sort_unstable();
    found
}

#[test]
fn user_metadata_follows_the_disk_or_the_file() {
    let folder = Folder::new();
    image(&folder, "create --size 8M --block-size 1M p.vhdx");
    add_item(&folder, "p.vhdx", 1, 0);
    image(&folder, "create --parent p.vhdx c.vhdx");
    add_item(&folder, "p.vhdx", 2, VIRTUAL_DISK);
    add_item(&folder, "c.vhdx", 3, 0);
    add_item(&folder, "c.vhdx", 4, VIRTUAL_DISK);
    let target = Target::serve(PROGRAMS, ["--disk", &folder.name("c.vhdx")]);
    assert_eq!(target.login(1).write_blocks(0, 0, &[1; 512], 512).status, 0);
    target.stop();
    for line in ["rebase --parent p.vhdx c.vhdx", "merge c.vhdx", "compare p.vhdx c.vhdx"] {
        image(&folder, line);
    }
    assert_eq!([items(&folder, "p.vhdx"), items(&folder, "c.vhdx")], [[1, 4], [3, 4]]);
    // Some programs read only the first linkage, which `info` shows.
    let info =
        |name| serde_json::from_str::<serde_json::Value>(&image(&folder, &format!("info --json {name}")));
    let linkage = info("c.vhdx").unwrap()["parent"]["id"].clone();
    assert!(info("p.vhdx").unwrap().to_string().contains(linkage.as_str().unwrap()));

    fs::remove_file(folder.file("c.vhdx")).unwrap();
    for line in ["resize --size 200G p.vhdx", "compact p.vhdx", "snapshot p.vhdx"] {
        image(&folder, line);
    }
    assert_eq!((items(&folder, "p.1.vhdx"), items(&folder, "p.vhdx")), (vec![1, 4], vec![4]));
}

#[test]
fn reserved_part_of_the_header_section_is_zero_after_recovery() {
    let folder = Folder::new();
    let target = Target::serve(PROGRAMS, ["--disk", &format!("{},size=8M", folder.name("a.vhdx"))]);
    assert_eq!(target.login(1).write_blocks(0, 0, &[1; 512], 512).status, 0);
    target.kill();
    // The copy has no sidecar, as after a reboot.
    folder.shell("cp a.vhdx b.vhdx");
    for name in ["a.vhdx", "b.vhdx"] {
        let is_zero =
            || fs::read(folder.file(name)).unwrap()[320 << 10..1 << 20].iter().all(|byte| *byte == 0);
        assert!(!is_zero());
        image(&folder, &format!("check --repair {name}"));
        assert!(is_zero(), "{name}");
    }
}
