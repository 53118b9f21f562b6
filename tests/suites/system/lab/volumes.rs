//! Disks as a guest sees them: discard, growth, 4096-byte blocks, many LUNs, many sessions, verified load.

use std::fmt::Write as _;
use std::os::unix::fs::MetadataExt as _;

use lunkeep_tests::lab::{A, IQN, Lab};
use lunkeep_tests::process::TIMEOUT;
use lunkeep_tests::report::long_tier;

/// The file's disk usage in bytes.
fn allocated(path: &std::path::Path) -> u64 {
    std::fs::metadata(path).unwrap().blocks() * 512
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long tier"]
    fn trim_and_discard_shrink_image() {
        let Some(lab) = Lab::new(lunkeep_tests::programs!(), 1) else { return };
        let images = ["thin.vhdx", "thin.img"].map(|name| lab.folder.file(name));
        let disks = images.each_ref().map(|image| format!("{},size=256M", image.display()));
        let target = lab.serve(["--disk", &disks[0], "--disk", &disks[1]]);
        let mut guest = lab.boot(1);
        guest.run("login");
        for (lun, image) in images.iter().enumerate() {
            guest.run(&format!(
                "disk=$(disk {lun})
            mkfs.ext4 -q -b 4096 $disk
            mkdir -p /mnt/{lun}
            mount $disk /mnt/{lun}
            head -c 96M /dev/urandom >/mnt/{lun}/large
            sync -f /mnt/{lun}"
            ));
            let filled = allocated(image);
            assert!(filled >= 96 << 20, "{} takes {filled}", image.display());
            // Flush repeatedly, because a VHDX releases only part of its free space at each flush.
            let said = guest.run(&format!(
                "rm /mnt/{lun}/large; sync -f /mnt/{lun}; fstrim -v /mnt/{lun}
            for flush in $(seq 20); do sg_sync $(disk {lun}); done"
            ));
            assert!(
                allocated(image) < 48 << 20,
                "the image still uses {} bytes after fstrim: {said}",
                allocated(image)
            );
            guest.run(&format!(
                "umount /mnt/{lun}
            fsck.ext4 -f -n $(disk {lun})
            verified $(disk {lun}) 32
            blkdiscard $(disk {lun})
            cmp -n 33554432 $(disk {lun}) /dev/zero
            for flush in $(seq 20); do sg_sync $(disk {lun}); done"
            ));
            assert!(
                allocated(image) < 24 << 20,
                "the image still uses {} bytes after blkdiscard",
                allocated(image)
            );
        }
        guest.run("logout; quiet_kernel");
        target.stop();
        lab.target(["image", "check", images[0].to_str().unwrap()]);
    }

    #[test]
    #[ignore = "long tier"]
    fn mounted_file_system_grows() {
        let Some(lab) = Lab::new(lunkeep_tests::programs!(), 1) else { return };
        let image = lab.folder.name("disk.vhdx");
        let target = lab.serve(["--disk", &format!("{image},size=64M")]);
        let mut guest = lab.boot(1);
        guest.run(
            "login
        mkfs.ext4 -q $(disk 0)
        mkdir /mnt/lab
        mount $(disk 0) /mnt/lab
        head -c 16M /dev/urandom >/mnt/lab/before
        md5sum </mnt/lab/before >/run/before",
        );
        lab.target(["ctl", "--image", &image, "lun", "grow", "0", "256M"]);
        guest.run(
            "test -b $(disk 0)
        dd if=$(disk 0) of=/dev/null bs=4k count=1 iflag=direct status=none
        dmesg | grep 'Capacity data has changed'
        iscsiadm -m session --rescan
        [[ $(blockdev --getsize64 $(disk 0)) == 268435456 ]]
        resize2fs $(disk 0)
        head -c 128M /dev/urandom >/mnt/lab/after
        sync -f /mnt/lab
        echo 3 >/proc/sys/vm/drop_caches
        md5sum </mnt/lab/before | cmp - /run/before
        umount /mnt/lab
        fsck.ext4 -f -n $(disk 0)
        logout
        quiet_kernel 'Capacity data has changed|LUN assignments'",
        );
        target.stop();
    }

    #[test]
    #[ignore = "long tier"]
    fn ext4_and_xfs_work_on_4k_blocks() {
        let Some(lab) = Lab::new(lunkeep_tests::programs!(), 1) else { return };
        let disks = ["a.img", "b.vhdx"].map(|name| lab.folder.name(&format!("{name},size=512M,block=4096")));
        let target = lab.serve(["--disk", &disks[0], "--disk", &disks[1]]);
        lab.boot(1).run_within(
            "login
        for lun in 0 1; do
            disk=$(disk $lun)
            [[ $(blockdev --getss $disk) == 4096 ]]
            verified $disk 2
            for fs in ext4 xfs; do
                wipefs -q -a $disk
                mkfs.$fs -q $disk
                mkdir -p /mnt/lab
                mount $disk /mnt/lab
                head -c 24M /dev/urandom >/mnt/lab/content
                md5sum </mnt/lab/content >/run/sum
                sync -f /mnt/lab
                echo 3 >/proc/sys/vm/drop_caches
                md5sum </mnt/lab/content | cmp - /run/sum
                umount /mnt/lab
                if [[ $fs == ext4 ]]; then fsck.ext4 -f -n $disk; else xfs_repair -n $disk; fi
            done
        done
        logout
        quiet_kernel",
            TIMEOUT * 2,
        );
        target.stop();
    }

    #[test]
    #[ignore = "long tier"]
    fn many_luns_keep_their_identity() {
        let Some(lab) = Lab::new(lunkeep_tests::programs!(), 1) else { return };
        let mut config = format!(
            "[[portal]]\nlisten = \"{A}\"\n[[target]]\nname = \"{IQN}\"\nothers = \"allow\"\nlun = [\n"
        );
        // Numbers beyond 255 need the flat address format (SAM-5 §4.7.7.4).
        let numbers: Vec<u32> =
            (0..if long_tier() { 100 } else { 8 }).chain([255, 256, 1000, 16383]).collect();
        for number in &numbers {
            writeln!(
                config,
                "{{ number = {number}, path = \"{number}.vhdx\", size = \"8M\", serial = \"LAB-{number}\" }},"
            )
            .unwrap();
        }
        config.push_str("]\n");
        let target = lab.configured(&config);
        let list: Vec<String> = numbers.iter().map(u32::to_string).collect();
        lab.boot(1).run_within(
            &format!(
                "login
            numbers='{}'
            declare -A disks
            for lun in $numbers; do disks[$lun]=$(disk $lun); echo lun $lun is ${{disks[$lun]}}; done
            [[ $(lsscsi | wc -l) == $(wc -w <<<$numbers) ]]
            for lun in $numbers; do
                [[ $(sg_vpd --page=sn ${{disks[$lun]}}) == *LAB-$lun* ]]
                echo lun $lun | dd of=${{disks[$lun]}} bs=512 conv=sync oflag=direct status=none
                echo lun $lun is written
            done
            for lun in $numbers; do
                [[ $(dd if=${{disks[$lun]}} bs=512 count=1 iflag=direct status=none | head -n 1) == \"lun $lun\" ]]
                echo lun $lun is read
            done
            logout
            quiet_kernel",
                list.join(" ")
            ),
            TIMEOUT * 3,
        );
        target.stop();
    }

    #[test]
    #[ignore = "long tier"]
    fn many_sessions_share_one_lun() {
        let Some(lab) = Lab::new(lunkeep_tests::programs!(), 1) else { return };
        let target = lab.serve(["--disk", &lab.folder.name("disk.vhdx,size=64M")]);
        let sessions = 64;
        lab.boot(1).run_within(
            &format!(
                "iscsiadm -m discovery -t sendtargets -p $A
            set_node node.session.nr_sessions {sessions}
            iscsiadm -m node -T $IQN -p $A --login
            disks() {{ ls /sys/class/iscsi_session/*/device/target*/*/block/ | grep '^sd'; }}
            count() {{ [[ $(disks | wc -l) == {sessions} ]]; }}
            eventually 100 count
            echo every disk is there
            at=0
            for disk in $(disks); do
                {{ echo session $at | dd of=/dev/$disk bs=4k seek=$at conv=sync oflag=direct status=none; echo $disk has written; }} &
                at=$((at + 1))
            done
            wait
            # Each session reads what the next has written.
            at=1
            for disk in $(disks); do
                [[ $(dd if=/dev/$disk bs=4k skip=$((at % {sessions})) count=1 iflag=direct status=none | head -n 1) == \"session $((at % {sessions}))\" ]]
                echo $disk has read
                at=$((at + 1))
            done
            logout
            quiet_kernel"
            ),
            TIMEOUT * 3,
        );
        target.stop();
    }

    #[test]
    #[ignore = "long tier"]
    fn fio_verifies_all_block_sizes() {
        let Some(lab) = Lab::new(lunkeep_tests::programs!(), 1) else { return };
        let target = lab.serve(["--disk", &lab.folder.name("disk.vhdx,size=512M")]);
        let (size, loops) = ("64M", 4);
        lab.boot(1).run_within(
            &format!(
                "login
            set -- --output-format=terse --ioengine=libaio --direct=1 --filename=$(disk 0) --size={size} --verify=crc32c --verify_fatal=1 --group_reporting
            for loop in $(seq {loops}); do
                for size in 512 4k 64k 256k; do fio --name=mixed --rw=randrw --bs=$size --iodepth=32 --do_verify=1 \"$@\"; done
            done
            fio --name=once --rw=randwrite --bs=4k --iodepth=16 --offset=256M --fsync=64 --do_verify=1 \"$@\"
            fio --name=trims --rw=randtrimwrite --bs=64k --iodepth=8 --offset=256M \"$@\" --verify=0
            logout
            quiet_kernel"
            ),
            TIMEOUT * 5,
        );
        target.stop();
    }
}
