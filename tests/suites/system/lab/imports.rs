//! A file system stays mounted and in use while `serve` takes the place of tgt or LIO.

use std::ffi::OsString;
use std::path::Path;

use lunkeep_tests::foreign;
use lunkeep_tests::lab::{A, Guest, IQN, Lab};
use lunkeep_tests::process::{Daemon, TIMEOUT, run};
use lunkeep_tests::report::skip;
use lunkeep_tests::target::Target;

use super::restarts::progress;

const SECRET: &str = "secret-of-alice";

/// A script that prints everything that the guest knows about its disks.
const DESCRIBE: &str = r#"
    udevadm trigger --action=change --subsystem-match=block
    udevadm settle --timeout=50
    for path in /dev/disk/by-path/ip-*; do
        device=$(readlink -f $path)
        echo "$path $(blockdev --getsize64 --getss --getro $device | xargs)"
        /lib/udev/scsi_id --whitelisted --export $device | grep -v ID_TARGET_PORT
        cat /sys/block/${device#/dev/}/{device/wwid,queue/write_cache}
        udevadm info --query=symlink $device | xargs -n 1 | grep by-id | sort
    done"#;

fn lab(guests: u64) -> Option<Lab> {
    Lab::new(lunkeep_tests::programs!(), guests)
}

/// Boots a guest that keeps writing to a file system on `lun`. Also returns its view of the disks.
fn busy_guest(lab: &Lab, portal: &str, lun: u16, other: u16) -> (Guest, String) {
    let mut guest = lab.boot_with(1, &[("UDEV", "all")]);
    guest.run_within(
        &format!(
            "iscsiadm -m discovery -t sendtargets -p {portal}
            set_node node.session.auth.authmethod CHAP node.session.auth.username alice node.session.auth.password {SECRET}
            iscsiadm -m node -T $IQN --login
            disk {other} {portal}
            mkfs.ext4 -q $(disk {lun} {portal})
            mkdir /mnt/lab
            mount $(disk {lun} {portal}) /mnt/lab"
        ),
        TIMEOUT * 2,
    );
    let disks = guest.run_within(DESCRIBE, TIMEOUT * 2);
    guest.run("records write /mnt/lab 4 >/run/log 2>&1 &");
    progress(&mut guest, 50);
    (guest, disks)
}

fn serve(lab: &Lab) -> Target {
    let mut command = lab.command(lunkeep_tests::programs!().target);
    command.args(["serve", "--json", &lab.folder.name("lab.toml")]);
    Target::start(command)
}

/// Asserts that the guest keeps writing, has lost no data, and sees the same disks, even after a new login.
fn assert_guest_unaffected(mut guest: Guest, before: &str, portal: &str, lun: u16, other: u16) {
    progress(&mut guest, 100);
    guest.run_within(
        "touch /run/stop
        eventually 50 test -e /run/records
        [[ $(wc -l </run/log) == 1 ]] || { cat /run/log; false; }
        for device in /sys/block/sd*; do echo 1 >$device/device/rescan; done",
        TIMEOUT * 2,
    );
    assert_eq!(guest.run_within(DESCRIBE, TIMEOUT * 2), before);
    guest.run_within(
        &format!(
            "umount /mnt/lab
            logout
            iscsiadm -m node -T $IQN --login
            disk {other} {portal}
            fsck.ext4 -f -n $(disk {lun} {portal})
            mount $(disk {lun} {portal}) /mnt/lab
            records check /mnt/lab
            ! dmesg | grep -E 'I/O error|EXT4-fs (error|warning)'"
        ),
        TIMEOUT * 2,
    );
    assert_eq!(guest.run_within(DESCRIBE, TIMEOUT * 2), before);
}

fn disk(path: &Path, mib: u64) -> String {
    std::fs::File::create(path).unwrap().set_len(mib << 20).unwrap();
    path.display().to_string()
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long tier"]
    fn mounted_file_system_survives_migration_from_tgt() {
        let Some(lab) = lab(1).filter(|_| foreign::available(&["tgtd", "tgtadm"])) else { return };
        if !run(lab.command("perl").args(["-MConfig::General", "-e1"]), TIMEOUT).success() {
            return skip("", "tgt-admin needs libconfig-general-perl");
        }
        // LUNs are numbered in file name order, so the file system's disk becomes LUN 2. Both files are raw,
        // despite the `.vhdx` extension.
        let (second, first) = (disk(&lab.folder.file("b.vhdx"), 256), disk(&lab.folder.file("a.img"), 8));
        let conf = lab.folder.write(
            "targets.conf",
            format!(
                "<target {IQN}>\n<backing-store {second}>\nwrite-cache off\n</backing-store>\n<backing-store {first}>\n\
                 scsi_id a19767d8-31bc-4396-a62f-3b35fd57185f\nscsi_sn SN-1\nvendor_id Example\nreadonly 1\nblock-size 4096\n\
                 </backing-store>\ninitiator-address 10.30.1.0/24\nincominguser alice {SECRET}\n</target>\n\
                 <target iqn.2026-11.org.example:first>\ninitiator-address 192.0.2.1\n</target>\n"
            ),
        );
        let sbin = foreign::find("tgtd").unwrap().canonicalize().unwrap().with_file_name("");
        let tool = |name: &str| {
            let mut path = OsString::from(&sbin);
            path.push(":/usr/bin:/bin:/usr/sbin:/sbin");
            let mut command = lab.command(sbin.join(name));
            command.env("PATH", path).env("TGT_IPC_SOCKET", lab.folder.file("tgt"));
            command
        };
        let portal = format!("{A}:3260");
        let mut tgtd = Daemon::start(tool("tgtd").args(["-f", "--iscsi", &format!("portal={portal}")]));
        let is_up = || run(tool("tgtadm").args(["--op", "show", "--mode", "sys"]), TIMEOUT).success();
        assert!(
            (0..600).any(|_| is_up() || {
                std::thread::sleep(TIMEOUT / 600);
                false
            }),
            "{tgtd}"
        );
        run(tool("tgt-admin").args(["--execute", "--conf"]).arg(&conf), TIMEOUT).expect_success();

        let (guest, before) = busy_guest(&lab, A, 2, 1);
        for link in [
            "scsi-360000000000000000e00000000020002",
            "scsi-367d8031bc043960a62f03b35fd57185f",
            "scsi-33000000200000002",
        ] {
            assert!(before.contains(link), "{before}");
        }
        lab.target([
            "import",
            conf.to_str().unwrap(),
            "--listen",
            &portal,
            "-o",
            &lab.folder.name("lab.toml"),
        ]);
        tgtd.kill();
        let target = serve(&lab);
        assert_guest_unaffected(guest, &before, A, 2, 1);
        target.stop();
    }

    #[test]
    #[ignore = "long tier"]
    fn mounted_file_system_survives_migration_from_lio() {
        const PORTAL: &str = "10.30.1.102";
        let Some(lab) = lab(2) else { return };
        let mut lio = lab.boot(2);
        // The LIO guest mounts this directory at the same path, so the saved image paths are valid on the host
        // too.
        let jail = lab.folder.file("node2/jail");
        let (data, other) = (disk(&jail.join("data.vhd"), 256), disk(&jail.join("other.img"), 8));
        let jail = jail.display();
        // targetcli needs D-Bus, so this calls the library with which it creates and saves its objects.
        lio.run_within(
            &format!(
                "modprobe -a target_core_mod target_core_file iscsi_target_mod
            mount -t configfs configfs /sys/kernel/config
            mkdir -p {jail}
            mount -t hostfs none {jail}
            python3 - <<'END'
from rtslib_fb import *
data = FileIOStorageObject('data-with-a-long-name', '{data}', 256 << 20)
data.set_attribute('emulate_model_alias', 1)
other = FileIOStorageObject('other', '{other}', 8 << 20, wwn='Lab-Disk-01', write_back=True)
other.set_attribute('block_size', 4096)
group = TPG(Target(FabricModule('iscsi'), '{IQN}'), 7)
NetworkPortal(group, '{PORTAL}', 3260)
acl = NodeACL(group, 'iqn.2026-11.org.example:node1')
acl.chap_userid, acl.chap_password = 'alice', '{SECRET}'
MappedLUN(acl, 3, LUN(group, 0, data))
MappedLUN(acl, 0, LUN(group, 1, other), write_protect=True)
group.enable = True
RTSRoot().save_to_file('{jail}/saveconfig.json')
END"
            ),
            TIMEOUT * 2,
        );
        let (mut guest, before) = busy_guest(&lab, PORTAL, 3, 0);
        assert!(before.contains("scsi-36001405abd0100000000000000000000"), "{before}");
        lab.target(["import", &format!("{jail}/saveconfig.json"), "-o", &lab.folder.name("lab.toml")]);

        lio.run("python3 -c 'import rtslib_fb; rtslib_fb.RTSRoot().clear_existing(confirm=True)'; sync");
        lio.kill();
        run(lab.command("ip").args(["address", "add", &format!("{PORTAL}/24"), "dev", "lab-a"]), TIMEOUT)
            .expect_success();
        let target = serve(&lab);
        guest.run("ip neigh flush all");
        assert_guest_unaffected(guest, &before, PORTAL, 3, 0);
        target.stop();
    }
}
