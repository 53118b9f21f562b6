//! Every operation leaves a VHD valid for other programs, and keeps the block map of Xen's blktap right.

use std::io::IoSlice;
use std::sync::Arc;

use lunkeep_target::image::{Access, BlockFile, Disk, Format, Lineage, MemoryFile};
use lunkeep_tests::crash_file::{CrashFile, Syncs};
use lunkeep_tests::programs;
use lunkeep_tests::target::{Folder, Programs, Target};
use lunkeep_tests::test_environment::TestEnvironment;
use lunkeep_tests::vhd_check::{checksum, fault, number};

use super::operations::{read, search, verify};

const PROGRAMS: Programs = programs!();
const BLOCK: usize = 2 << 20;
const MAP_HEADER: usize = 2048;
const MAP: usize = 2560;
/// The marker and key hash in the header of the block map.
const MARKER: [u8; 66] = [7; 66];

fn put(bytes: &mut [u8], at: usize, value: &[u8]) {
    bytes[at..][..value.len()].copy_from_slice(value);
}

/// A disk of four blocks as blktap lays it out, whose first two are full.
fn xen_image() -> Vec<u8> {
    let mut bytes = vec![0; MAP + 512];
    put(&mut bytes, 0, b"conectix\0\0\0\x02\0\x01\0\0\0\0\0\0\0\0\x02\0\0\0\0\0tap\0\0\x01\0\x03");
    put(&mut bytes, 48, &(4 * BLOCK).to_be_bytes());
    put(&mut bytes, 60, b"\0\0\0\x03\0\0\0\x000123456789abcdef");
    put(
        &mut bytes,
        512,
        b"cxsparse\xff\xff\xff\xff\xff\xff\xff\xff\0\0\0\0\0\0\x06\0\0\x01\0\0\0\0\0\x80\0\x20",
    );
    bytes[1536..MAP_HEADER].fill(0xff);
    put(&mut bytes, MAP_HEADER, b"tdbatmap\0\0\0\0\0\0\x0a\0\0\0\0\x01\0\x01\0\x02");
    put(&mut bytes, MAP_HEADER + 28, &MARKER);
    bytes[MAP] = 0xc0;
    for (range, at) in [(0..512, 64), (512..1536, 512 + 36), (MAP..MAP + 512, MAP_HEADER + 24)] {
        let sum = checksum(&bytes[range]);
        put(&mut bytes, at, &sum.to_be_bytes());
    }
    for block in 0..2 {
        let sector = u32::try_from(bytes.len() / 512).unwrap();
        put(&mut bytes, 1536 + block * 4, &sector.to_be_bytes());
        bytes.extend([0xff; 512]);
        bytes.resize(bytes.len() + BLOCK, 0);
        let last = bytes.len() - 512;
        bytes[last..].fill(b'x');
    }
    bytes.extend_from_within(..512);
    assert_eq!(fault(&bytes), None);
    bytes
}

fn file_of(bytes: &[u8]) -> MemoryFile {
    let file = MemoryFile::default();
    file.write_all_at(bytes, 0).unwrap();
    file
}

fn bytes_of(file: &dyn BlockFile) -> Vec<u8> {
    let mut bytes = vec![0; usize::try_from(file.len().unwrap()).unwrap()];
    file.read_exact_at(&mut bytes, 0).unwrap();
    bytes
}

fn content(file: MemoryFile) -> Vec<u8> {
    read(Format::Vhd, &(Arc::new(file) as _), &Lineage::none(), Access::ReadOnly).unwrap()
}

fn session(file: Arc<dyn BlockFile>, work: impl FnOnce(&dyn Disk)) {
    let disk = Format::Vhd.open(file, Access::ReadWrite, &TestEnvironment::shared()).unwrap();
    work(&*disk);
    disk.close().unwrap();
}

#[test]
fn xen_image_is_unchanged_by_a_session_without_writes() {
    let mut empty = xen_image();
    empty.drain(MAP + 512..empty.len() - 512);
    empty[1536..1544].fill(0xff);
    empty[MAP] = 0;
    put(&mut empty, MAP_HEADER + 24, &[0xff; 4]);
    for before in [empty, xen_image()] {
        let file = Arc::new(file_of(&before));
        session(file.clone(), |_| {});
        Format::Vhd.check(&(file.clone() as _), true, &TestEnvironment::shared()).unwrap();
        assert!(bytes_of(&*file) == before);
        session(file.clone(), |disk| disk.write_at(&[IoSlice::new(&[1; 512])], 3 * BLOCK as u64).unwrap());
        assert_eq!(bytes_of(&*file)[MAP_HEADER..MAP + 512], before[MAP_HEADER..MAP + 512]);
    }
}

/// Frees the first block, and looks for a power cut after which a valid map calls it full.
fn check_unmap(syncs: Syncs) -> Result<usize, String> {
    let file = Arc::new(CrashFile::new(&file_of(&xen_image()), syncs));
    session(file.clone(), |disk| disk.discard(0, BLOCK as u64).unwrap());
    let after = bytes_of(&*file);
    assert_eq!((fault(&after), after[MAP], number(&after, 1536, 4)), (None, 0x40, 0xffff_ffff));
    search(&file, |image| {
        let image = Arc::new(image);
        if let Some(fault) = fault(&bytes_of(&*image)).filter(|fault| !fault.contains("wrong checksum")) {
            return Err(fault.to_owned());
        }
        session(image.clone(), |_| {});
        fault(&bytes_of(&*image)).map_or(Ok(()), |fault| Err(format!("after recovery: {fault}")))
    })
}

#[test]
fn block_leaves_the_map_before_it_is_freed() {
    check_unmap(Syncs::Honest).unwrap();
}

#[test]
fn negative_control_unmap_leaves_a_wrong_map_without_syncs() {
    assert!(check_unmap(Syncs::None).unwrap_err().contains("not full"));
}

#[test]
fn damaged_block_map_is_restored() {
    let damages: [fn(&mut [u8]); 4] = [
        |bytes| bytes[MAP_HEADER..MAP].fill(0),
        |bytes| bytes[MAP] = 0xff,
        // A freed block, and one that has overwritten the map.
        |bytes| bytes[1536..1540].fill(0xff),
        |bytes| {
            put(bytes, 1536, &[0, 0, 0, 5]);
            bytes[MAP..MAP + 512].fill(0xff);
        },
    ];
    for damage in damages {
        let mut bytes = xen_image();
        damage(&mut bytes);
        for is_served in [true, false] {
            let file = Arc::new(file_of(&bytes));
            let check = |repair| Format::Vhd.check(&(file.clone() as _), repair, &TestEnvironment::shared());
            let is_reported = |repair| format!("{:?}", check(repair).unwrap()).contains("block map");
            assert!(is_reported(false));
            if is_served {
                session(file.clone(), |_| {});
            } else {
                assert!(is_reported(true));
            }
            assert_eq!((fault(&bytes_of(&*file)), is_reported(false)), (None, false));
            assert!(content((*file).clone()) == content(file_of(&bytes)));
        }
    }
}

#[test]
fn rebuilding_the_block_map_survives_power_cuts() {
    let mut bytes = xen_image();
    // The first block lies where the map belongs.
    bytes.drain(MAP_HEADER..MAP + 512);
    put(&mut bytes, 1536, &[0, 0, 0, 4, 0, 0, 0x10, 5]);
    let before = content(file_of(&bytes));
    let file = Arc::new(CrashFile::new(&file_of(&bytes), Syncs::Honest));
    session(file.clone(), |_| {});
    assert_eq!(fault(&bytes_of(&*file)), None);
    search(&file, |image| verify(Format::Vhd, image, &Lineage::none(), &[&before])).unwrap();
}

#[test]
fn commands_leave_valid_files() {
    let long = "d".repeat(250);
    for options in [None, Some(""), Some("--fixed")] {
        let folder = Folder::new();
        let assert_valid = |step: &str| {
            for name in
                ["p.vhd", "c.vhd", "c.1.vhd", "copy.vhd"].into_iter().filter(|it| folder.file(it).exists())
            {
                assert_eq!(fault(&std::fs::read(folder.file(name)).unwrap()), None, "{name} after {step}");
            }
        };
        let image = |line: &str| {
            PROGRAMS.target_in(&folder, format!("image {line}").trim_end()).expect_success();
            assert_valid(line);
        };
        let write = |name: &str, sector| {
            let target = Target::serve(PROGRAMS, ["--disk", &folder.name(name)]);
            assert_eq!(target.login(1).write_blocks(0, sector, &[1; 512], 512).status, 0);
            target.stop();
            assert_valid("a write");
        };
        match options {
            Some(options) => image(&format!("create --size 8M p.vhd {options}")),
            None => drop(folder.write("p.vhd", xen_image())),
        }
        write("p.vhd", 9000);
        if options != Some("--fixed") {
            for line in ["resize --size 20G p.vhd", "resize --shrink --size 16M p.vhd", "compact p.vhd"] {
                image(line);
            }
        }
        image("create --parent p.vhd c.vhd");
        write("c.vhd", 0);
        // The longer locators displace the child's block.
        folder.shell(&format!("mkdir -p {long}/{long}/{long}; cp p.vhd {long}/{long}/{long}"));
        image(&format!("rebase --parent-dir . --parent {long}/{long}/{long}/p.vhd c.vhd"));
        for line in ["rebase --parent p.vhd c.vhd", "convert c.vhd copy.vhd", "snapshot c.vhd"] {
            image(line);
        }
        for line in
            ["merge --replace c.vhd", "merge c.vhd", "compare p.vhd copy.vhd", "compare c.vhd copy.vhd"]
        {
            image(line);
        }
        if options.is_none() {
            let bytes = std::fs::read(folder.file("p.vhd")).unwrap();
            let map_header = &bytes[1536 + 4 * number(&bytes, 512 + 28, 4)..];
            assert_eq!((&bytes[28..32], &map_header[28..94]), (&b"tap\0"[..], &MARKER[..]));
        }
    }
}
