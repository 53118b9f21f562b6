//! Whole-disk claims expose the entire LUN and keep their epoch outside its data.

use std::fs::File;
use std::path::Path;
use std::process::Command;

use lunkeep_initiator::block::{BlockDevice, Cause, Io};
use lunkeep_initiator::cluster::claim::driver::ClaimSet;
use lunkeep_initiator::cluster::claim::{ClaimKey, Claimed, DiskLayout, EvictionProof, Evidence, Phase};
use lunkeep_tests::process::{TIMEOUT, run};
use lunkeep_tests::target::{Folder, Target};
use lunkeep_tests::{foreign, report};

use super::fixture::{
    ClaimTarget, EXCLUSIVE, MIB, PROGRAMS, SIZE, departure, eventually, gpt_header, read_all, shared, write,
};
use DiskLayout::{Auto, LastMib};

/// Claims the image, fails it over, grows it and releases it. Then checks that the image is unchanged apart
/// from the test's own writes.
async fn check_lifecycle(folder: Folder, name: &str) {
    let disk = folder.name(name);
    let served = ClaimTarget::serve(folder, &[disk]);
    let plain = served.open_unclaimed().await;
    let mut expected = read_all(&plain).await;
    let size = expected.len() as u64;
    plain.close().await;
    let mut put = async |device: &Claimed, offset: u64, byte: u8| {
        write(device, offset, &[byte; 512]).await.unwrap();
        let at = usize::try_from(offset).unwrap();
        expected.resize(expected.len().max(at + 512), 0);
        expected[at..at + 512].fill(byte);
    };

    let first = served.claim(1, EXCLUSIVE, Auto).await;
    let second = served.open(2, EXCLUSIVE, Auto).await;
    assert_eq!([&first, &second].map(|node| node.geometry().size), [size; 2]);
    put(&first, size / 2, 1).await;
    assert_eq!(second.take_over(departure(&first)).await.unwrap(), 2);
    write(&first, 0, &[9]).await.unwrap_err();

    served.grow(2 * size);
    eventually("the owner sees the new size", || second.geometry().size == 2 * size).await;
    first.refresh().await;
    assert_eq!(first.geometry().size, 2 * size, "the standby does not see the new size");
    put(&second, 2 * size - 512, 2).await;
    assert_eq!(first.take_over(departure(&second)).await.unwrap(), 3);
    first.release().await.unwrap();

    let plain = served.open_unclaimed().await;
    assert!(first.keys().await.unwrap().is_empty());
    assert!(read_all(&plain).await == expected, "{name} was changed");
    write(&plain, size, &[3]).await.unwrap();
}

fn blank(folder: &Folder, size: u64) -> String {
    File::create(folder.file("disk.raw")).unwrap().set_len(size).unwrap();
    folder.name("disk.raw")
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "system tier"]
async fn claims_preserve_fully_partitioned_gpt_disk() {
    if !foreign::available(&["sfdisk"]) {
        return;
    }
    let folder = Folder::new();
    let table = File::open(folder.write("table", "label: gpt\n,\n")).unwrap();
    assert!(
        foreign::command("sfdisk")
            .args(["-q", &blank(&folder, SIZE)])
            .stdin(table)
            .status()
            .unwrap()
            .success()
    );
    check_lifecycle(folder, "disk.raw").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "system tier"]
async fn claims_preserve_luks_volume() {
    if !foreign::available(&["cryptsetup"]) {
        return;
    }
    let folder = Folder::new();
    let mut format = foreign::command("cryptsetup");
    format.args([
        "luksFormat",
        "-q",
        "--type",
        "luks1",
        "--pbkdf-force-iterations",
        "1000",
        &blank(&folder, SIZE),
    ]);
    run(format.arg(folder.write("key", "passphrase")), TIMEOUT).expect_success();
    check_lifecycle(folder, "disk.raw").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "system tier"]
async fn claims_preserve_windows_disk() {
    let samples = std::env::var_os("LUNKEEP_SAMPLES").unwrap_or_default();
    let Ok(packed) = File::open(Path::new(&samples).join("rdisk-win10-dynamic-small.vhd.xz")) else {
        return report::skip("", "LUNKEEP_SAMPLES does not name a folder with sample images");
    };
    let folder = Folder::new();
    let image = File::create(folder.file("disk.vhd")).unwrap();
    assert!(Command::new("xz").arg("-dc").stdin(packed).stdout(image).status().unwrap().success());
    check_lifecycle(folder, "disk.vhd").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn claim_epoch_increases_across_content_reset_growth_and_restart() {
    for first in [Auto, LastMib] {
        let folder = Folder::new();
        let disks = [format!("{},size={SIZE}", folder.name("disk.vhdx"))];
        let served = ClaimTarget::serve(folder, &disks);
        served.ctl(&["lun", "snapshot", "0"]);
        let mut epochs = vec![served.claim_and_park(1, first).await.0];
        for change in [&["lun", "reset", "0"][..], &["lun", "grow", "0", "16M"], &["status"]] {
            served.clear();
            served.ctl(change);
            epochs.push(served.claim_and_park(1, Auto).await.0);
        }
        served.claim(2, EXCLUSIVE, Auto).await.release().await.unwrap();
        served.target.stop();
        epochs.push(ClaimTarget::serve(served.folder, &disks).claim_and_park(1, Auto).await.0);
        assert_eq!(epochs, [1, 2, 3, 4, 6], "{first:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn claim_is_lost_when_lun_is_reset_to_its_base_image() {
    for mode in [EXCLUSIVE, shared(7)] {
        let folder = Folder::new();
        let disk = format!("{},size={SIZE}", folder.name("disk.vhdx"));
        let served = ClaimTarget::serve(folder, &[disk]);
        let owner = served.claim(1, mode, Auto).await;
        served.ctl(&["lun", "snapshot", "0"]);
        write(&owner, 0, &[1]).await.unwrap();
        served.ctl(&["lun", "reset", "0", "--force"]);
        let refused = write(&owner, 512, &[2]).await.unwrap_err();
        assert!(matches!(&refused.cause, Cause::ClaimLost(why) if why.contains("replaced")), "{refused}");
        eventually("the claim is lost", || owner.status().borrow().phase == Phase::Lost).await;
        // The LUN was parked, so the next node needs no takeover.
        let next = served.claim(2, EXCLUSIVE, Auto).await;
        assert!(read_all(&next).await.iter().all(|&byte| byte == 0));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn snapshot_revert_ends_claim_without_rolling_back_epoch() {
    for layout in [Auto, LastMib] {
        let folder = Folder::new();
        let disk = format!("{},size={SIZE}", folder.name("disk.vhdx"));
        let served = ClaimTarget::serve(folder, &[disk]);
        assert_eq!(served.claim_and_park(1, layout).await.0, 1);
        let owner = served.claim(1, EXCLUSIVE, Auto).await;
        for change in
            [["snapshot", "create", "old"], ["snapshot", "create", "new"], ["snapshot", "delete", "new"]]
        {
            served.ctl(&change);
            write(&owner, 0, &[1]).await.unwrap();
        }
        served.ctl(&["snapshot", "revert", "old", "--force"]);
        let refused = write(&owner, 512, &[2]).await.unwrap_err();
        assert!(matches!(&refused.cause, Cause::ClaimLost(why) if why.contains("replaced")), "{refused}");
        eventually("the claim is lost", || owner.status().borrow().phase == Phase::Lost).await;
        assert_eq!(served.claim_and_park(2, Auto).await.0, 3);
        // Clear the reservation keys, which also encode the epoch, so that it can come only from the claim
        // record.
        served.clear();
        served.ctl(&["snapshot", "revert", "old"]);
        assert_eq!(served.claim_and_park(2, Auto).await.0, 4, "{layout:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn queued_writes_fail_after_lun_content_reset() {
    // Use a small queue depth, so that writes are still queued in the initiator during the reset. They are
    // then sent with an ExpStatSN that acknowledges the reset's unit attention, so that unit attention cannot
    // be what makes them fail.
    let config = format!(
        "state = 'state'\n[limits]\nqueue_depth = 2\n[[portal]]\nlisten = '127.0.0.1:0'\n[[target]]\nname = 'iqn.2026-11.org.example:t'\n\
         [[target.lun]]\nnumber = 0\npath = 'disk.vhdx'\nsize = '{SIZE}'\n"
    );
    for (mode, layout) in [(EXCLUSIVE, Auto), (shared(7), Auto), (EXCLUSIVE, LastMib)] {
        let folder = Folder::new();
        let target = Target::configured(PROGRAMS, &folder.write("target.toml", &config), &[]);
        let served = ClaimTarget { portal: target.portal(), target, folder };
        served.ctl(&["lun", "snapshot", "0"]);
        let owner = served.claim(1, mode, layout).await;
        served.ctl(&["lun", "reset", "0", "--force"]);
        let put = |block: u64| write(&owner, block * 512, &[1]);
        let results: [_; 8] =
            tokio::join!(put(0), put(1), put(2), put(3), put(4), put(5), put(6), put(7)).into();
        assert!(results.iter().all(Result::is_err), "{results:?}");
        eventually("the claim is lost", || owner.status().borrow().phase == Phase::Lost).await;
        let next = served.claim(2, EXCLUSIVE, Auto).await;
        assert!(read_all(&next).await[..4096].iter().all(|&byte| byte == 0));
        write(&next, 0, &[2]).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn fence_works_if_victim_key_is_given_without_flag_bits() {
    let rebuilt = |owner: &Claimed| {
        let key = departure(owner).victim();
        let plain = ClaimKey::of(key).unwrap().key();
        assert_ne!(plain, key);
        EvictionProof::new(plain, Evidence::View { epoch: 1 })
    };
    let served = ClaimTarget::new();
    let (first, second) = (served.claim(1, shared(1), Auto).await, served.claim(2, shared(2), Auto).await);
    second.fence(rebuilt(&first)).await.unwrap();
    write(&first, 0, &[1]).await.unwrap_err();
    second.park().await.unwrap();
    let owner = served.claim(3, EXCLUSIVE, Auto).await;
    served.open(4, EXCLUSIVE, Auto).await.take_over(rebuilt(&owner)).await.unwrap();
}

/// The successor has logged in before the owner chose to keep the claim record in the last MiB.
#[tokio::test(flavor = "multi_thread")]
async fn queued_write_cannot_overwrite_claim_record() {
    let served = ClaimTarget::new();
    let early = served.open(1, EXCLUSIVE, Auto).await;
    assert_eq!(early.geometry().size, SIZE);
    let owner = served.claim(2, EXCLUSIVE, LastMib).await;
    let succession = ClaimSet::new(vec![early.clone()]).announce().await.unwrap();
    assert_eq!(early.geometry().size, SIZE - MIB);
    let submit = |offset| {
        tokio::spawn(early.submit(Io::Write { offset, data: vec![7; 512].into(), force_unit_access: true }))
    };
    let (inside, beyond) = (submit(0), submit(SIZE - MIB));
    owner.hand_over(lunkeep_initiator::cluster::claim::NodeId::new(1).unwrap()).await.unwrap();
    succession.complete(std::time::Duration::from_secs(10)).await.unwrap();
    inside.await.unwrap().unwrap();
    assert!(matches!(beyond.await.unwrap().unwrap_err().cause, Cause::Request(_)));
    assert!(served.image()[usize::try_from(SIZE - MIB).unwrap()..].starts_with(b"LKCLAIM1"));
}

#[tokio::test(flavor = "multi_thread")]
async fn claim_uses_last_mib_of_third_party_lun_only_if_it_is_free() {
    for (block, content, size) in [
        (0, Vec::new(), SIZE - MIB),
        (1, gpt_header(SIZE - MIB), SIZE - MIB),
        (1, gpt_header(SIZE), SIZE),
        (0, b"LUKS\xba\xbe".to_vec(), SIZE),
        (SIZE / 512 - 1, b"data".to_vec(), SIZE),
    ] {
        let served = ClaimTarget::new().foreign();
        write(&served.open_unclaimed().await, block * 512, &content).await.unwrap();
        let before = served.image();
        assert_eq!(
            [served.claim_and_park(1, Auto).await, served.claim_and_park(2, Auto).await],
            [(1, size), (2, size)],
            "{content:?}"
        );
        assert_eq!(served.image() == before, size == SIZE);
    }
}
