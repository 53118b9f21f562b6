//! Tests of the disk's visible behaviour and the resulting file.

use std::io::IoSlice;

use super::*;
use crate::image::{Allocation, BlockStatus, OpenErrorKind, create_options::CreateOptions};

#[test]
fn writes_read_back_after_reopen() {
    for (block, sector) in [(1, 512), (2, 4096), (32, 512), (256, 4096)] {
        let block = block * MIB;
        let wanted = CreateOptions { logical_sector: Some(sector), ..options(3 * block + 8192, block) };
        let file = created(&wanted);
        let disk = open(&file);
        assert_eq!(disk.geometry().size, 3 * block + 8192);
        assert_eq!((disk.geometry().logical_block, disk.geometry().physical_block), (sector, 4096));
        assert!(read(&*disk, block - 4096, 8192).iter().all(|b| *b == 0));
        let payload: Vec<u8> = (0..12_288_u32).map(|n| (n / 7 + 1).to_le_bytes()[0]).collect();
        // Write across a block boundary, from uneven buffers.
        let (a, b) = payload.split_at(5000);
        disk.write_at(&[IoSlice::new(a), IoSlice::new(&[]), IoSlice::new(b)], block - 4096).unwrap();
        write(&*disk, 3 * block + 4096, &payload[..4096]);
        assert_eq!(read(&*disk, block - 4096, 12_288), payload);
        disk.close().unwrap();
        assert_eq!(errors_and_leaks(&file), [""; 0]);
        let disk = open(&file);
        assert_eq!(read(&*disk, block - 4096, 12_288), payload);
        assert_eq!(read(&*disk, 3 * block + 4096, 4096), payload[..4096]);
        assert!(read(&*disk, block + 8192, 4096).iter().all(|b| *b == 0));
    }
}

#[test]
fn payload_writes_do_not_overwrite_sector_bitmap_entries_in_bat() {
    let block = 32 * MIB;
    let file = created(&options(20 << 30, block));
    let disk = open(&file);
    // Write around the chunk boundaries. A chunk is 128 blocks of 32 MiB (4 GiB).
    let places: Vec<u64> = (126..=130).chain(255..=258).chain([639]).collect();
    for n in &places {
        write(&*disk, n * block, &n.to_le_bytes().repeat(64));
    }
    disk.close().unwrap();
    assert_eq!(errors_and_leaks(&file), [""; 0]);
    let entry = |index: u64| u64::from_le_bytes(bytes_at(&*file, 3 * MIB + index * 8, 8).try_into().unwrap());
    assert_eq!((entry(128), entry(257)), (0, 0), "the BAT's bitmap entries were changed");
    assert_ne!(entry(129), 0);
    let disk = open(&file);
    for n in places {
        assert_eq!(read(&*disk, n * block, 8), n.to_le_bytes());
    }
}

#[test]
fn reading_or_zeroing_empty_image_leaves_file_unchanged() {
    let file = created(&options(8 * MIB, MIB));
    let before = bytes_at(&*file, 0, 4 << 20);
    let disk = open(&file);
    read(&*disk, 0, 4096);
    disk.flush().unwrap();
    disk.write_zeroes(0, 8 * MIB, false).unwrap();
    disk.write_zeroes(0, 8 * MIB, true).unwrap();
    disk.close().unwrap();
    assert_eq!(bytes_at(&*file, 0, 4 << 20), before);
}

#[test]
fn first_write_changes_file_write_guid_and_data_write_guid() {
    let file = created(&options(8 * MIB, MIB));
    let ids = || super::super::inspect(&(Arc::clone(&file) as Arc<dyn BlockFile>)).unwrap().ids;
    let before = ids();
    let disk = open(&file);
    write(&*disk, 0, &[1; 512]);
    disk.close().unwrap();
    let after = ids();
    assert_ne!(before["data write"], after["data write"]);
    assert_ne!(before["file write"], after["file write"]);
    assert_eq!(before["virtual disk"], after["virtual disk"]);
}

#[test]
fn zeroing_frees_blocks_and_host_space() {
    let file = created(&options(4 * MIB + 4096, MIB));
    let disk = open(&file);
    for block in 0..5 {
        write(
            &*disk,
            block * MIB,
            &vec![block.to_le_bytes()[0] + 1; if block == 1 { 1 << 20 } else { 4096 }],
        );
    }
    disk.flush().unwrap();
    // Half of block 0, all of block 1, and all of the short last block.
    disk.write_zeroes(MIB / 2, MIB + MIB / 2, true).unwrap();
    disk.write_zeroes(4 * MIB, 4096, true).unwrap();
    assert_eq!(read(&*disk, 0, 1), [1]);
    assert_eq!(read(&*disk, MIB, 1), [0]);
    assert_eq!(read(&*disk, 4 * MIB, 1), [0]);
    assert_eq!(disk.block_status(0, 4 * MIB).unwrap(), (BlockStatus::Mapped, MIB));
    assert_eq!(disk.block_status(MIB, 3 * MIB).unwrap(), (BlockStatus::Deallocated, MIB));
    assert_eq!(disk.block_status(4 * MIB, 512).unwrap(), (BlockStatus::Deallocated, 512));
    let taken = file.allocated();
    disk.flush().unwrap();
    assert!(file.allocated() < taken, "no host space was freed");
    disk.close().unwrap();
    // Closing truncated the file to drop the freed last block, so only block 1's space is leaked.
    assert_eq!(errors_and_leaks(&file), ["1 MiB of the file are unreferenced"]);
    let entry = |index: u64| bytes_at(&*file, 3 * MIB + index * 8, 8);
    assert_eq!(entry(1), 2_u64.to_le_bytes(), "expected BAT state ZERO with offset 0");
}

#[test]
fn zeroing_part_of_a_block_preserves_surrounding_data() {
    let file = created(&options(4 * MIB, MIB));
    let disk = open(&file);
    write(&*disk, 0, &vec![7; 3 << 20]);
    disk.write_zeroes(512, 2 * MIB, true).unwrap();
    let content = read(&*disk, 0, 3 << 20);
    let zero = 512..512 + (2 << 20);
    assert!(content.iter().enumerate().all(|(at, byte)| (*byte == 0) == zero.contains(&at)));
    assert_eq!(disk.block_status(MIB, MIB).unwrap().0, BlockStatus::Deallocated);
    disk.write_zeroes(0, 512, false).unwrap();
    assert_eq!(read(&*disk, 0, 512), [0; 512]);
    disk.write_zeroes(3 * MIB, MIB, false).unwrap();
    assert_eq!(disk.block_status(3 * MIB, MIB).unwrap().0, BlockStatus::Deallocated);
}

#[test]
fn fixed_disk_never_deallocates() {
    let wanted = CreateOptions { allocation: Allocation::Fixed, ..options(4 * MIB + 512, MIB) };
    let file = created(&wanted);
    let len = file.len().unwrap();
    assert_eq!(len, 4 * MIB + 5 * MIB);
    let disk = open(&file);
    assert!(!disk.geometry().thin);
    write(&*disk, 0, &vec![7; 2 << 20]);
    disk.write_zeroes(0, MIB, true).unwrap();
    assert_eq!(read(&*disk, 0, 512), [0; 512]);
    assert_eq!(disk.block_status(0, 4 * MIB + 512).unwrap(), (BlockStatus::Mapped, 4 * MIB + 512));
    disk.close().unwrap();
    assert_eq!(file.len().unwrap(), len);
    assert_eq!(errors_and_leaks(&file), [""; 0]);
}

#[test]
fn space_of_freed_block_is_zeroed_before_reuse() {
    let file = created(&options(64 * MIB, MIB));
    let disk = open(&file);
    write(&*disk, 0, &vec![7; 1 << 20]);
    disk.flush().unwrap();
    disk.write_zeroes(0, MIB, true).unwrap();
    // The unmap of block 0 is not flushed yet, so this write must not reuse its slot.
    write(&*disk, MIB, &[8; 512]);
    assert_eq!(bytes_at(&*file, 4 * MIB, 1), [7]);
    disk.flush().unwrap();
    disk.flush().unwrap();
    write(&*disk, 2 * MIB, &[9; 512]);
    disk.flush().unwrap();
    write(&*disk, 3 * MIB + 512, &[9; 512]);
    assert_eq!(
        bytes_at(&*file, 4 * MIB, 1024),
        [[0; 512], [9; 512]].concat(),
        "the place of the first block"
    );
    assert!(read(&*disk, 3 * MIB + 1024, 8192).iter().all(|b| *b == 0));
    disk.close().unwrap();
    assert_eq!(errors_and_leaks(&file), [""; 0]);
}

#[test]
fn closed_or_read_only_disk_rejects_writes() {
    let file = created(&options(4 * MIB, MIB));
    let disk = open(&file);
    write(&*disk, 0, &[1; 512]);
    disk.close().unwrap();
    assert!(disk.read_at(&mut [0; 512], 0).is_err());
    assert!(disk.write_at(&[IoSlice::new(&[0; 512])], 0).is_err());
    assert!(disk.flush().is_err());
    disk.close().unwrap();
    let disk = try_open(&file, Access::ReadOnly).unwrap();
    assert!(disk.geometry().read_only);
    assert_eq!(read(&*disk, 0, 512), [1; 512]);
    assert!(disk.write_at(&[IoSlice::new(&[0; 512])], 0).is_err());
    assert!(disk.write_zeroes(0, MIB, true).is_err());
    disk.flush().unwrap();
    disk.close().unwrap();
}

#[test]
fn out_of_range_io_is_refused() {
    let disk = open(&created(&options(4 * MIB + 512, MIB)));
    assert!(disk.read_at(&mut [0; 1024], 4 * MIB).is_err());
    assert!(disk.read_at(&mut [0; 512], u64::MAX - 511).is_err());
    assert!(disk.write_at(&[IoSlice::new(&[0; 1024])], 4 * MIB).is_err());
    assert!(disk.write_zeroes(0, 5 * MIB, true).is_err());
    assert!(disk.write_zeroes(u64::MAX, 512, true).is_err());
}

#[test]
fn nonblocking_read_succeeds_only_after_bat_page_is_cached() {
    let file = created(&options(4 * MIB, MIB));
    let disk = open(&file);
    let mut buf = [9; 512];
    assert!(!disk.read_cached_at(&mut buf, 0).unwrap(), "read succeeded with an uncached BAT page");
    write(&*disk, 0, &[1; 512]);
    assert!(disk.read_cached_at(&mut buf, 0).unwrap());
    assert_eq!(buf, [1; 512]);
    assert!(disk.read_cached_at(&mut buf, 2 * MIB).unwrap());
    assert_eq!(buf, [0; 512]);
}

#[test]
fn map_refuses_range_split_between_child_and_parent_image() {
    let parent = created(&options(4 * MIB, MIB));
    let disk = open(&parent);
    write(&*disk, 0, &[1; 4096]);
    disk.close().unwrap();
    let (file, lineage) = child_of(ProbeFile::new(&parent), 4 * MIB);
    let disk = super::super::open(ProbeFile::new(&file), Access::ReadWrite, &env(), &lineage).unwrap();
    write(&*disk, 1024, &[2; 1024]);
    // Read once to cache the parent's BAT page, which `map` does not load.
    read(&*disk, 0, 512);
    let place = |at, len, access| disk.map(at, len, access).map(|extent| extent.offset());
    for access in [Access::ReadOnly, Access::ReadWrite] {
        assert_eq!(bytes_at(&*file, place(1024, 1024, access).unwrap(), 1024), [2; 1024]);
        assert_eq!((place(512, 1024, access), place(1536, 1024, access)), (None, None), "mixed ranges");
    }
    assert_eq!(bytes_at(&*parent, place(2048, 2048, Access::ReadOnly).unwrap(), 2048), [1; 2048]);
    assert_eq!(place(2048, 2048, Access::ReadWrite), None, "mapped parent data for writing");
}

#[test]
fn truncated_file_is_refused() {
    for len in [4 * MIB, 5 * MIB + 512, 7 * MIB] {
        let file = created(&options(16 * MIB, 4 * MIB));
        let disk = open(&file);
        write(&*disk, 4 * MIB, &vec![7; 4 << 20]);
        disk.close().unwrap();
        file.set_len(len).unwrap();
        assert_eq!(check(&file).errors, 1, "{len}");
        for access in [Access::ReadOnly, Access::ReadWrite] {
            let content: Arc<dyn BlockFile> = file.clone();
            let error = crate::image::Format::Vhdx.open(content, access, &env()).err().unwrap().to_string();
            assert!(error.contains("truncated"), "{error}");
        }
    }
}

/// The file omits the part of the last block that lies past the end of the virtual disk.
#[test]
fn image_with_short_last_block_is_valid() {
    let file = created(&options(5 * MIB, 4 * MIB));
    let disk = open(&file);
    write(&*disk, 4 * MIB, &vec![7; 1 << 20]);
    disk.close().unwrap();
    file.set_len(5 * MIB).unwrap();
    assert_eq!(errors_and_leaks(&file), [""; 0]);
    let disk = open(&file);
    write(&*disk, 0, &[8; 512]);
    assert!(read(&*disk, 4 * MIB, 1 << 20).iter().all(|byte| *byte == 7));
    disk.close().unwrap();
    assert_eq!(errors_and_leaks(&file), [""; 0]);
}

#[test]
fn create_error_names_the_invalid_option() {
    let base = options(MIB, MIB);
    for (option, wanted) in [
        ("size", CreateOptions { size: 0, ..base }),
        ("size", CreateOptions { size: 100, ..base }),
        ("size", CreateOptions { size: (64 << 40) + 512, ..base }),
        ("size", CreateOptions { logical_sector: Some(4096), size: MIB + 512, ..base }),
        ("block size", options(MIB, MIB / 2)),
        ("block size", options(MIB, 3 * MIB)),
        ("block size", options(MIB, 512 * MIB)),
        ("sector size", CreateOptions { logical_sector: Some(1024), ..base }),
        ("physical sector size", CreateOptions { physical_sector: Some(0), ..base }),
        (
            "physical sector size",
            CreateOptions { logical_sector: Some(4096), physical_sector: Some(512), ..base },
        ),
    ] {
        let file = MemoryFile::default();
        let error = super::super::create(&file, &wanted, &TestEnvironment).unwrap_err();
        assert!(error.to_string().contains(&format!("with {option} ")), "{error}");
        assert_eq!(file.len().unwrap(), 0);
    }
    let file = MemoryFile::with_len(1);
    super::super::create(&file, &base, &TestEnvironment).unwrap_err();
}

#[test]
fn inspect_describes_the_image() {
    let file = created(&options(1 << 40, 2 * MIB));
    let disk = open(&file);
    write(&*disk, 5 * MIB, &[1; 512]);
    disk.flush().unwrap();
    let inspect =
        |file: &Arc<MemoryFile>| super::super::inspect(&(Arc::clone(file) as Arc<dyn BlockFile>)).unwrap();
    let open_one = inspect(&killed(&file));
    assert!(open_one.log.unwrap().contains("not closed"));
    assert_eq!(open_one.allocated_blocks, Some(1));
    disk.close().unwrap();
    let info = inspect(&file);
    assert_eq!(info.subformat.as_deref(), Some("dynamic"));
    assert_eq!((info.virtual_size, info.block_size), (1 << 40, Some(2 * MIB)));
    assert_eq!((info.allocated_blocks, info.total_blocks), (Some(1), Some(1 << 19)));
    assert_eq!(info.log.as_deref(), Some("clean"));
    assert!(info.creator.unwrap().starts_with("Lunkeep "));
    assert_eq!(info.warnings, [""; 0]);
}

#[test]
fn non_vhdx_file_is_refused() {
    for len in [0, 8, MIB - 1, 4 * MIB] {
        let error = try_open(&Arc::new(MemoryFile::with_len(len)), Access::ReadOnly).unwrap_err();
        assert_eq!(error.kind(), OpenErrorKind::Damaged, "{error}");
    }
}

#[test]
fn leaked_file_space_is_reused_for_new_blocks() {
    let file = created(&options(64 * MIB, MIB));
    let disk = open(&file);
    for block in 0..8 {
        write(&*disk, block * MIB, &[7; 4096]);
    }
    disk.close().unwrap();
    // Leak blocks 2 to 5 by clearing their entries.
    let bat = 3 * MIB;
    for block in 2..6 {
        file.write_all_at(&[0; 8], bat + block * 8).unwrap();
    }
    assert_eq!(errors_and_leaks(&file), ["4 MiB of the file are unreferenced"]);
    let len = file.len().unwrap();
    let disk = open(&file);
    write(&*disk, 0, &[8; 512]);
    // Flush twice: the leaked space is hole-punched by the end of the first flush, and reusable after the
    // second.
    disk.flush().unwrap();
    write(&*disk, 0, &[9; 512]);
    disk.flush().unwrap();
    for block in 20..24 {
        write(&*disk, block * MIB + 4096, &[1; 512]);
        assert_eq!(read(&*disk, block * MIB, 4096), [0; 4096], "new block has stale data");
    }
    disk.close().unwrap();
    assert_eq!(file.len().unwrap(), len, "the leaked space was not reused");
    assert_eq!(errors_and_leaks(&file), [""; 0]);
    let disk = open(&file);
    for block in 20..24 {
        assert_eq!(read(&*disk, block * MIB + 4096, 512), [1; 512]);
    }
}

#[test]
fn repeated_write_and_unmap_does_not_grow_file() {
    let file = created(&options(64 * MIB, MIB));
    let lengths = [(0, 16), (16, 0), (0, 16), (16, 0)].map(|(written, given_up)| {
        let disk = open(&file);
        (0..8).for_each(|n| write(&*disk, (written + n) * MIB, &[1; 4096]));
        disk.flush().unwrap();
        disk.write_zeroes(given_up * MIB, 8 * MIB, true).unwrap();
        disk.close().unwrap();
        file.len().unwrap()
    });
    assert_eq!(lengths[1], lengths[3]);
}
