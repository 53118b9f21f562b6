//! `serve` on block devices, and on file systems that cannot punch holes. Needs root.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};

use lunkeep_tests::process::run;
use lunkeep_tests::{foreign, report};

use super::*;

const MIB: u64 = 1 << 20;

fn tool(program: &str, arguments: &[&str]) -> Outcome {
    run(foreign::command(program).args(arguments), TIMEOUT)
}

/// A mount or a device that a test made, and the command that removes it.
struct TempStorage {
    path: String,
    cleanup: &'static [&'static str],
}

impl TempStorage {
    /// Runs a command that creates the mount or device. If `path` is `None`, the command must print the path.
    /// Returns `None` if the test is skipped.
    fn create(command: &[&str], path: Option<String>, cleanup: &'static [&'static str]) -> Option<Self> {
        if !foreign::available(&command[..1]) {
            return None;
        }
        let outcome = tool(command[0], &command[1..]);
        if !outcome.success() {
            report::skip("", &format!("{} failed: {}", command[0], outcome.stderr.trim()));
            return None;
        }
        Some(Self { path: path.unwrap_or_else(|| outcome.stdout.trim().to_owned()), cleanup })
    }

    fn ramfs(folder: &Folder) -> Option<Self> {
        let path = folder.name("ramfs");
        fs::create_dir(&path).unwrap();
        Self::create(&["mount", "-t", "ramfs", "none", &path], Some(path.clone()), &["umount", "--lazy"])
    }

    fn loop_device(backing: &str, size: u64, sector: &str) -> Option<Self> {
        // Require root: access to the loop device node is enough to attach a file, but not to reconfigure the
        // device.
        if !rustix::process::geteuid().is_root() {
            report::skip("", "only root can reconfigure a loop device");
            return None;
        }
        File::create(backing).unwrap().set_len(size).unwrap();
        Self::create(
            &["losetup", "--find", "--show", "--sector-size", sector, backing],
            None,
            &["losetup", "-d"],
        )
    }

    fn serve(&self, folder: &Folder, options: &str) -> Target {
        let disk = format!("{},format=raw{options}", self.path);
        Target::serve(PROGRAMS, ["--state", &folder.name("state"), "--disk", &disk])
    }
}

impl Drop for TempStorage {
    fn drop(&mut self) {
        tool(self.cleanup[0], &[&self.cleanup[1..], &[self.path.as_str()]].concat());
    }
}

/// Returns LBPU and LBPRZ from the Logical Block Provisioning page. Asserts that LBPME and LBPRZ in READ
/// CAPACITY match them, except that READ CAPACITY sets LBPRZ only for 512-byte blocks.
fn provisioning(peer: &mut Peer) -> (bool, bool) {
    let capacity = peer.command_in(0, &[0x9e, 0x10, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 32, 0, 0], 32).data;
    let page = peer.command_in(0, &[0x12, 1, 0xb2, 0, 8, 0], 8).data;
    let bits = (page[5] & 0x80 != 0, page[5] & 0x04 != 0);
    let is_512 = capacity[8..12] == 512_u32.to_be_bytes();
    assert_eq!((capacity[14] & 0x80 != 0, capacity[14] & 0x40 != 0), (bits.0, bits.1 && is_512));
    bits
}

fn unmap(peer: &mut Peer, lba: u64, blocks: u32) -> u8 {
    let list = [&[0, 22, 0, 16, 0, 0, 0, 0], &lba.to_be_bytes()[..], &blocks.to_be_bytes(), &[0; 4]].concat();
    peer.command_out(0, &[0x42, 0, 0, 0, 0, 0, 0, 0, 24, 0], &list).status
}

/// WRITE SAME(10) of zeros with the UNMAP bit.
fn write_same_unmap(peer: &mut Peer, lba: u32, blocks: u16, block: usize) -> u8 {
    let mut cdb = lunkeep_tests::wire::rw10(0x41, lba, blocks);
    cdb[1] = 0x08;
    peer.command_out(0, &cdb, &vec![0; block]).status
}

/// SANITIZE with BLOCK ERASE.
fn block_erase(peer: &mut Peer) {
    assert_eq!(peer.command_in(0, &[0x48, 2, 0, 0, 0, 0, 0, 0, 0, 0], 0).status, 0);
    assert!(peer.is_ready(0));
}

fn flush(peer: &mut Peer) {
    assert_eq!(peer.command_in(0, &[0x35, 0, 0, 0, 0, 0, 0, 0, 0, 0], 0).status, 0);
}

fn write(peer: &mut Peer, lba: u32, len: usize, block: usize) {
    assert_eq!(peer.write_blocks(0, lba, &vec![7; len], block).status, 0);
}

fn block_size(target: &Target) -> u64 {
    target.document()["targets"][0]["luns"][0]["block_size"].as_u64().unwrap()
}

#[test]
#[ignore = "system tier"]
fn unmap_does_not_grow_image_on_file_system_without_hole_punching() {
    let folder = Folder::new();
    let Some(ramfs) = TempStorage::ramfs(&folder) else { return };
    if !foreign::available(&["fincore"]) {
        return;
    }
    for name in ["a.raw", "b.vhd", "c.vhdx"] {
        let (image, thin) = (format!("{}/{name}", ramfs.path), name != "a.raw");
        let used =
            || tool("fincore", &["-bno", "RES", &image]).expect_success().trim().parse::<u64>().unwrap();
        let target = Target::serve(PROGRAMS, ["--disk", &format!("{image},size=64M")]);
        let mut peer = target.login(1);
        assert_eq!(provisioning(&mut peer), (thin, thin), "{name}");
        for lba in [0, 100, 3000, 70_000] {
            write(&mut peer, lba, 1024, 512);
        }
        flush(&mut peer);
        // Allow the file to grow by a few pages of image metadata.
        let limit = used() + MIB / 4;
        // Unmap partial image blocks first, then whole blocks.
        assert_eq!(unmap(&mut peer, 1, 2000) == 0, thin, "{name}");
        assert_eq!(write_same_unmap(&mut peer, 2001, 2000, 512) == 0, thin, "{name}");
        assert_eq!(unmap(&mut peer, 65_536, 65_536) == 0, thin, "{name}");
        flush(&mut peer);
        assert_eq!(peer.read_blocks(0, 0, 1, 512).data, [7; 512], "{name}");
        for lba in [1, 100, 3000, 70_000] {
            assert_eq!(
                peer.read_blocks(0, lba, 1, 512).data,
                [if thin { 0 } else { 7 }; 512],
                "{name} {lba}"
            );
        }
        assert!(used() <= limit, "{name}: {} bytes after UNMAP", used());
        // A reused block must not expose its old data.
        flush(&mut peer);
        write(&mut peer, 70_001, 512, 512);
        assert_eq!(peer.read_blocks(0, 70_000, 1, 512).data[0] == 0, thin, "{name}");
        drop(peer);
        target.stop();
        assert_eq!(PROGRAMS.target(["image", "compact", &image]).success(), thin, "{name}");
        assert!(used() <= limit, "{name}: {} bytes after compact", used());
        let target = Target::serve(PROGRAMS, ["--disk", &image]);
        let mut peer = target.login(1);
        block_erase(&mut peer);
        assert_eq!(peer.read_blocks(0, 0, 1, 512).data, [0; 512], "{name}");
        assert!(used() <= limit, "{name}: {} bytes after SANITIZE", used());
        drop(peer);
        target.stop();
    }
}

#[test]
#[ignore = "system tier"]
fn loop_device_unmap_frees_space() {
    let folder = Folder::new();
    let backing = folder.name("backing");
    let Some(device) = TempStorage::loop_device(&backing, 16 * MIB, "4096") else { return };
    // Serve 512-byte blocks on 4096-byte sectors, so that the UNMAP range includes partial sectors, which
    // cannot be deallocated.
    let target = device.serve(&folder, ",block=512");
    let mut peer = target.login(1);
    assert_eq!(provisioning(&mut peer), (true, true));
    write(&mut peer, 0, 1 << 18, 512);
    flush(&mut peer);
    assert_eq!(unmap(&mut peer, 1, 32_766), 0);
    flush(&mut peer);
    assert!(fs::metadata(&backing).unwrap().blocks() * 512 <= 1 << 16);
    let expected = [vec![7; 512], vec![0; (1 << 18) - 512]].concat();
    assert!(peer.read_blocks(0, 0, 512, 512).data == expected);
    assert!(fs::read(&backing).unwrap().starts_with(&expected));
}

#[test]
#[ignore = "system tier"]
fn device_without_discard_is_not_thin_provisioned() {
    let folder = Folder::new();
    let Some(ramfs) = TempStorage::ramfs(&folder) else { return };
    let Some(device) = TempStorage::loop_device(&format!("{}/backing", ramfs.path), MIB, "512") else {
        return;
    };
    let target = device.serve(&folder, "");
    assert_eq!(provisioning(&mut target.login(1)), (false, false));
}

/// Lets one test at a time use zram. `zramctl --find` can give two callers the same device, and some hosts
/// have only one.
fn lock_zram() -> File {
    let lock = File::create(concat!(env!("CARGO_TARGET_TMPDIR"), "/zram.lock")).unwrap();
    lock.lock().unwrap();
    lock
}

/// Uses zram in place of dm-thin. Like dm-thin, zram supports discard, but does not advertise that a
/// write-zeroes request can deallocate blocks.
#[test]
#[ignore = "system tier"]
fn lbprz_is_clear_if_device_discard_does_not_guarantee_zeros() {
    let _lock = lock_zram();
    let folder = Folder::new();
    let Some(device) =
        TempStorage::create(&["zramctl", "--find", "--size", "16M"], None, &["zramctl", "--reset"])
    else {
        return;
    };
    let sysfs = |name: &str| {
        let text = fs::read_to_string(format!("{}/{name}", device.path.replace("/dev", "/sys/block")));
        text.map_or(0, |text| text.split_whitespace().next().unwrap().parse::<u64>().unwrap())
    };
    if sysfs("queue/write_zeroes_unmap_max_bytes") > 0 {
        return report::skip("", "zram of this kernel deallocates for write-zeroes");
    }
    let target = device.serve(&folder, ",block=512");
    let mut peer = target.login(1);
    assert_eq!(provisioning(&mut peer), (true, false));
    let stored = |peer: &mut Peer| {
        flush(peer);
        sysfs("mm_stat")
    };
    write(&mut peer, 0, 1 << 18, 512);
    assert_eq!(stored(&mut peer), 1 << 18);
    assert_eq!(unmap(&mut peer, 255, 32_000), 0);
    assert_eq!(stored(&mut peer), 1 << 17);
    assert!(peer.read_blocks(0, 255, 1, 512).data == [7; 512], "UNMAP only discards whole units");
    // WRITE SAME must guarantee zeros, so the target writes zeros instead of discarding. `stored` grows,
    // because zram counts the zero-filled pages.
    assert_eq!(write_same_unmap(&mut peer, 1, 1023, 512), 0);
    assert_eq!(stored(&mut peer), 1 << 19);
    assert!(peer.read_blocks(0, 0, 512, 512).data == [vec![7; 512], vec![0; (1 << 18) - 512]].concat());
    block_erase(&mut peer);
    assert_eq!(stored(&mut peer), 0);
    drop(peer);
    target.stop();
    let refusal = PROGRAMS.target(["image", "compact", "-f", "raw", &device.path]).expect_failure();
    assert!(refusal.contains("discarded blocks read as zero"), "{refusal}");
}

#[test]
#[ignore = "system tier"]
fn device_sector_size_is_remembered() {
    let folder = Folder::new();
    let Some(device) = TempStorage::loop_device(&folder.name("backing"), 8 * MIB, "4096") else { return };
    let set_sector = |size| tool("losetup", &["--sector-size", size, &device.path]).expect_success();
    let target = device.serve(&folder, "");
    assert_eq!(block_size(&target), 4096);
    target.stop();
    let luns = fs::read_dir(folder.file("state/luns")).unwrap().next().unwrap().unwrap();
    let record = luns.path().join("sector-size.json");
    assert!(record.exists());
    // Version 1 of `sector-size.json` must stay readable.
    fs::write(&record, include_bytes!("../../../../fixtures/compat/0.1.1/sector-size.json")).unwrap();
    set_sector("512");
    let target = device.serve(&folder, "");
    assert_eq!(block_size(&target), 4096);
    target.stop();
    // Simulate state from release 0.1.0, which did not write `sector-size.json`.
    fs::remove_file(record).unwrap();
    // Remove `image.json` too. It may be missing in practice, because the server ignores a failure to write
    // it.
    fs::remove_file(luns.path().join("image.json")).unwrap();
    set_sector("4096");
    let target = device.serve(&folder, "");
    assert_eq!(block_size(&target), 512);
    target.wait_for_log("the device has sectors of 4096 bytes");
    target.stop();
}

#[test]
#[ignore = "system tier"]
fn block_device_lun_can_grow_only_to_exact_device_size() {
    let folder = Folder::new();
    let backing = folder.name("backing");
    let Some(device) = TempStorage::loop_device(&backing, 8 * MIB, "4096") else { return };
    let target = device.serve(&folder, "");
    let mut peer = target.login(1);
    write(&mut peer, 2047, 4096, 4096);
    let refusal = PROGRAMS.ctl_refused(&target, &["lun", "grow", "0", "12M"]);
    assert!(refusal.contains("the block device has 8388608 bytes"), "{refusal}");
    let file = File::options().read(true).write(true).open(&backing).unwrap();
    file.set_len(16 * MIB).unwrap();
    tool("losetup", &["--set-capacity", &device.path]).expect_success();
    let refusal = PROGRAMS.ctl_refused(&target, &["lun", "grow", "0", "12M"]);
    assert!(refusal.contains("16777216 bytes and is used whole"), "{refusal}");
    assert_eq!(PROGRAMS.ctl(&target, &["lun", "grow", "0", "16M"])["size"], 16 << 20);
    assert_eq!(
        peer.command_in(0, &[0; 6], 0).sense_code(),
        Some((6, 0x2a, 9)),
        "expected CAPACITY DATA HAS CHANGED"
    );
    write(&mut peer, 4095, 4096, 4096);
    assert_ne!(peer.read_blocks(0, 4096, 1, 4096).status, 0);
    flush(&mut peer);
    for mib in [8, 16] {
        let mut last = [0];
        file.read_exact_at(&mut last, mib * MIB - 1).unwrap();
        assert_eq!(last, [7]);
    }
}

#[test]
fn partial_last_block_is_served_only_after_lun_grows() {
    let folder = Folder::new();
    let content = vec![0xa5; 1_000_123];
    let image = folder.write("a.raw", &content);
    let target = Target::serve(PROGRAMS, ["--disk".as_ref(), image.as_os_str()]);
    let mut peer = target.login(1);
    let last = [vec![0xa5; 187], vec![0; 325]].concat();
    // The size must be rounded down to whole blocks as in version 0.1.0, because initiators store data
    // relative to the end of the LUN.
    assert_eq!(peer.read_blocks(0, 1952, 1, 512).status, 0);
    assert_ne!(peer.read_blocks(0, 1953, 1, 512).status, 0);
    PROGRAMS.ctl(&target, &["lun", "grow", "0", "999936"]);
    // The initiator refuses a file that ends within a block, because padding it would overwrite LUN data
    // beyond the file's length.
    let (odd, url) = (folder.write("odd", [1; 700]), target.url(0));
    let odd = odd.to_str().unwrap();
    for command in [&["write", "--input", odd, &url][..], &["copy", odd, &url]] {
        assert!(PROGRAMS.initiator_in(&folder, command).expect_failure().contains("pad"));
    }
    assert!(fs::read(&image).unwrap() == content);
    PROGRAMS.ctl(&target, &["lun", "grow", "0", "2M"]);
    assert_eq!(target.login(1).read_blocks(0, 1953, 1, 512).data, last);
    drop(peer);
    target.stop();
    assert!(fs::read(&image).unwrap().starts_with(&content));
}

#[test]
#[ignore = "system tier"]
fn discarded_block_is_zeroed_on_reuse() {
    let _lock = lock_zram();
    let folder = Folder::new();
    for format in ["vhd", "vhdx"] {
        let image = folder.name(&format!("a.{format}"));
        PROGRAMS.target(["image", "create", "--size", "8M", "--block-size", "2M", &image]).expect_success();
        let target = Target::serve(PROGRAMS, ["--disk", &image]);
        for lba in [0, 4096] {
            write(&mut target.login(1), lba, 512, 512);
        }
        target.stop();
        let mut bytes = fs::read(&image).unwrap();
        // A VHD's footer must be at the end of the device.
        let footer = bytes.split_off(bytes.len() - 512);
        bytes.resize((bytes.len() + 512).next_multiple_of(4096) - 512, 0);
        bytes.extend(footer);
        let command = ["zramctl", "--find", "--size", &bytes.len().to_string()];
        let Some(device) = TempStorage::create(&command, None, &["zramctl", "--reset"]) else { return };
        File::options().write(true).open(&device.path).unwrap().write_all_at(&bytes, 0).unwrap();
        let sysfs = |name: &str| {
            let text = fs::read_to_string(format!("{}/{name}", device.path.replace("/dev", "/sys/block")));
            text.map_or(0, |text| text.split_whitespace().next().unwrap().parse::<u64>().unwrap())
        };
        if sysfs("queue/write_zeroes_unmap_max_bytes") > 0 {
            return report::skip("", "zram of this kernel deallocates for write-zeroes");
        }
        let disk = format!("{},format={format}", device.path);
        let target = Target::serve(PROGRAMS, ["--state", &folder.name(format), "--disk", &disk]);
        let mut peer = target.login(1);
        assert_eq!(unmap(&mut peer, 0, 4096), 0);
        // A VHDX reuses freed space only after further syncs.
        for _ in 0..3 {
            write(&mut peer, 4096, 512, 512);
            flush(&mut peer);
        }
        let freed = sysfs("mm_stat");
        write(&mut peer, 8192, 512, 512);
        flush(&mut peer);
        // Zeroing the reused image block must increase zram's memory usage. Skip this check for VHDX, because
        // its blocks are zeroed in whole pages, for which zram stores nothing.
        assert!(format == "vhdx" || sysfs("mm_stat") > freed + MIB);
        assert_eq!(peer.read_blocks(0, 8192, 2, 512).data, [[7; 512], [0; 512]].concat(), "{format}");
        drop(peer);
        target.stop();
    }
}
