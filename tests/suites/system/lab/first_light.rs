//! Smoke test: discovery, login, and a file system that keeps its data.

use lunkeep_tests::lab::Lab;

/// Creates file system `$FS` on LUN 0, writes, drops the caches, reads back and runs fsck.
const FILE_SYSTEM: &str = "
    login
    disk=$(disk 0)
    mkfs.$FS $MKFS $disk
    mkdir -p /mnt/lab
    mount -t $FS $disk /mnt/lab
    head -c 8M /dev/urandom >/run/content
    for i in 1 2 3 4; do cp /run/content /mnt/lab/$i; done
    sync -f /mnt/lab
    echo 3 >/proc/sys/vm/drop_caches
    wanted=$(md5sum </run/content)
    for i in 1 2 3 4; do [[ $(md5sum </mnt/lab/$i) == \"$wanted\" ]]; done
    umount /mnt/lab
    logout
    login
    disk=$(disk 0)
    $FSCK $disk
    mount -t $FS $disk /mnt/lab
    for i in 1 2 3 4; do [[ $(md5sum </mnt/lab/$i) == \"$wanted\" ]]; done
    umount /mnt/lab
    logout
    quiet_kernel
";

fn file_system(disk: &str, variables: &[(&str, &str)]) {
    let Some(lab) = Lab::new(lunkeep_tests::programs!(), 1) else { return };
    let image = lab.folder.name(disk.split(',').next().unwrap());
    let target = lab.serve(["--disk", &disk.replacen(disk.split(',').next().unwrap(), &image, 1)]);
    let mut guest = lab.boot_with(1, variables);
    guest.run(FILE_SYSTEM);
    target.stop();
    lab.target(["image", "check", &image]);
}

#[test]
#[ignore = "system tier"]
fn ext4_on_vhdx_keeps_data() {
    let ext4 = [("FS", "ext4"), ("MKFS", "-q"), ("FSCK", "fsck.ext4 -f -n"), ("UDEV", "all")];
    file_system("disk.vhdx,size=256M", &ext4);
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long tier"]
    fn xfs_on_vhd_keeps_data() {
        file_system("disk.vhd,size=512M", &[("FS", "xfs"), ("MKFS", "-q"), ("FSCK", "xfs_repair -n")]);
    }
}
