//! Two paths to a LUN under dm-multipath: each is cut in turn, and the file system sees no error.

use lunkeep_tests::lab::{A, B, Guest, IQN, Lab};
use lunkeep_tests::process::TIMEOUT;

use crate::lab::restarts::progress;

/// Enables the udev rules of multipath-tools, and a short ping timeout.
pub(crate) const VARIABLES: [(&str, &str); 2] = [("UDEV", "all"), ("PING", "2")];

pub(crate) const MULTIPATH: &str = r#"
    cat >/etc/multipath.conf <<TXT
defaults {
    user_friendly_names yes
    find_multipaths no
    polling_interval 1
    max_polling_interval 2
    path_grouping_policy group_by_prio
    detect_prio yes
    failback immediate
    no_path_retry queue
    fast_io_fail_tmo 5
    reservation_key 0x1
}
TXT
    iscsiadm -m discovery -t sendtargets -p $A
    set_node node.session.timeo.replacement_timeout 5
    iscsiadm -m node --login
    disk 0 $A
    disk 0 $B
    modprobe -a dm-multipath dm-round-robin dm-service-time
    multipathd
    eventually 90 test -b /dev/mapper/mpatha
    paths() { [[ $(multipathd show paths raw format '%t %o' | grep -c '^active running') == $1 ]]; }
    eventually 90 paths 2
    multipath -ll
"#;

/// Sets up multipath in a guest and passes the output to `inspect`. Then cuts and restores each path under
/// load.
fn check_path_failover(lab: &Lab, variables: &[(&str, &str)], inspect: impl FnOnce(&mut Guest, &str)) {
    let target = lab.configured(&format!(
        r#"
        [[portal]]
        listen = "{A}"
        group = 1
        [[portal]]
        listen = "{B}"
        group = 2
        [[target]]
        name = "{IQN}"
        others = "allow"
        lun = [{{ path = "disk.vhdx", size = "256M" }}]
        "#
    ));
    let mut guest = lab.boot_with(1, variables);
    let said = guest.run_within(MULTIPATH, TIMEOUT * 2);
    assert!(said.contains("prio=50") && said.contains("status=active"), "{said}");
    inspect(&mut guest, &said);
    guest.run(
        "mkfs.ext4 -q /dev/mapper/mpatha
        mkdir /mnt/lab
        mount /dev/mapper/mpatha /mnt/lab
        records write /mnt/lab 4 >/run/log 2>&1 &",
    );
    let paths = |count: u32| {
        format!(
            "paths() {{ [[ $(multipathd show paths raw format '%t' | grep -c '^active') == {count} ]]; }}
            eventually 50 paths"
        )
    };
    progress(&mut guest, 100);
    for network in ['a', 'b'] {
        lab.cut(1, network);
        guest.run_within(&paths(1), TIMEOUT);
        progress(&mut guest, 100);
        lab.mend(1, network);
        guest.run_within(&paths(2), TIMEOUT);
        progress(&mut guest, 100);
    }
    guest.run(
        "touch /run/stop
        eventually 50 test -e /run/records
        [[ $(wc -l </run/log) == 1 ]] || { cat /run/log; false; }
        umount /mnt/lab
        fsck.ext4 -f -n /dev/mapper/mpatha
        mount /dev/mapper/mpatha /mnt/lab
        records check /mnt/lab
        umount /mnt/lab
        ! dmesg | grep -E 'EXT4-fs (error|warning)|dev dm-|on dev dm'",
    );
    target.stop();
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long tier"]
    fn multipath_survives_path_loss() {
        let Some(lab) = Lab::new(lunkeep_tests::programs!(), 1) else { return };
        check_path_failover(&lab, &VARIABLES, |guest, _| {
            let wwids = guest.run(
                "multipathd show maps raw format %w
            /lib/udev/scsi_id -g -d $(disk 0)
            udevadm info -q property --value --property=ID_SERIAL $(disk 0)",
            );
            let wwids: Vec<_> = wwids.lines().collect();
            assert!(wwids[0].starts_with("35") && wwids == [wwids[0]; 3], "{wwids:?}");
        });
    }

    #[test]
    #[ignore = "long tier"]
    fn mpathpersist_reserves_on_all_paths() {
        let Some(lab) = Lab::new(lunkeep_tests::programs!(), 1) else { return };
        let target = lab.serve(["--disk", &lab.folder.name("disk.vhdx,size=64M")]);
        let mut guest = lab.boot_with(1, &VARIABLES);
        guest.run(MULTIPATH);
        guest.run(
            "mp() { mpathpersist \"$@\" /dev/mapper/mpatha; }
        mp --in --report-capabilities | grep 'Persist Through Power Loss Capable(PTPL_C): 1'
        mp --out --register --param-sark=0x1
        # One registration for each path.
        [[ $(mp --in --read-keys | grep -c '^ *0x1$') == 2 ]]
        [[ $(mp --in --read-full-status | tee /dev/stderr | grep -c -i 'key *= *0x1') == 2 ]]
        mp --out --reserve --param-rk=0x1 --prout-type=5
        mp --in --read-reservation | grep 'Write Exclusive'
        verified /dev/mapper/mpatha 2
        mp --out --release --param-rk=0x1 --prout-type=5
        mp --in --read-reservation | grep -i 'NO reservation'
        mp --out --register --param-rk=0x1 --param-sark=0x0
        mp --in --read-keys | grep '0 registered reservation key'
        quiet_kernel",
        );
        target.stop();
    }

    #[test]
    #[ignore = "long tier"]
    fn multipath_with_alua_handler_survives_path_loss() {
        let Some(lab) = Lab::new(lunkeep_tests::programs!(), 2) else { return };
        if !lab.has_qemu() {
            return;
        }
        // Boot Debian's kernel, because User Mode Linux has no ALUA device handler.
        let variables = [&VARIABLES[..], &[("KERNEL", "debian"), ("MEMORY", "512M")]].concat();
        check_path_failover(&lab, &variables, |guest, said| {
            assert!(said.contains("hwhandler='1 alua'"), "{said}");
            // Check that the kernel's ALUA handler has read each path's state with REPORT TARGET PORT GROUPS.
            let states = guest.run("cat /sys/block/sd[ab]/device/{dh_state,access_state}");
            assert_eq!(
                states.lines().collect::<Vec<_>>(),
                ["alua", "alua", "active/optimized", "active/optimized"]
            );
            let log = guest.run("dmesg | grep -c 'alua: port group 00 state A'");
            assert_ne!(log.trim(), "0");
        });
    }
}
