//! A claimed LUN must switch to the active portal group when LIO changes the ALUA states of its two groups.

use lunkeep_tests::foreign;
use lunkeep_tests::lab::Lab;
use lunkeep_tests::process::{Daemon, TIMEOUT, run};
use rustix::process::Signal;

const IQN: &str = "iqn.2003-01.org.linux-iscsi:lio";

/// Adds a second portal group, and gives each an implicit ALUA group of its own.
const TWO_GROUPS: &str = "
    disk=/sys/kernel/config/target/core/fileio_0/disk
    mkdir tpgt_2; mkdir tpgt_2/lun/lun_0 tpgt_2/np/10.30.1.101:3261; ln -s $disk tpgt_2/lun/lun_0/disk
    for on in generate_node_acls cache_dynamic_acls; do echo 1 >tpgt_2/attrib/$on; done
    for off in demo_mode_write_protect authentication; do echo 0 >tpgt_2/attrib/$off; done
    echo 1 >tpgt_2/enable
    for n in 1 2; do
        mkdir $disk/alua/g$n; echo $n >$disk/alua/g$n/tg_pt_gp_id; echo 1 >$disk/alua/g$n/alua_access_type
        echo 0 >$disk/alua/g$n/nonop_delay_msecs; echo g$n >tpgt_$n/lun/lun_0/alua_tg_pt_gp
    done";

mod long {
    use super::*;

    #[test]
    #[ignore = "long tier"]
    fn reservation_moves_to_active_path_on_lio_alua_change() {
        if !foreign::available(&["qemu-io"]) {
            return;
        }
        let Some(lab) = Lab::new(lunkeep_tests::programs!(), 1) else { return };
        let mut guest = lab.boot(1);
        guest.run(&format!("lio; cd /sys/kernel/config/target/iscsi/{IQN}{TWO_GROUPS}"));
        guest.run(crate::lab::targets::ENABLE_APTPL);
        let (url, socket) = (format!("iscsi://10.30.1.101/{IQN}/0"), lab.folder.name("nbd.sock"));
        let mut pattern = 0;
        for mode in ["exclusive", "shared"] {
            let mut command = lab.initiator_command();
            command.args([
                "claim",
                &url,
                "--portal",
                "10.30.1.101:3261",
                "--mode",
                mode,
                "--socket",
                &socket,
            ]);
            let mut claim = Daemon::start(command.args(["--", "sh", "-c", "echo ready; exec sleep 600"]));
            claim.wait_for_output(|lines| lines.iter().any(|line| line == "ready").then_some(()));
            // 0 is active/optimized, 1 active/non-optimized, 2 standby and 3 unavailable.
            for (states, active) in [([2, 0], 2), ([0, 3], 1), ([1, 0], 2), ([0, 1], 1)] {
                let set = |n: usize| format!("echo {} >alua/g{n}/alua_access_state", states[n - 1]);
                guest.run(&format!(
                    "cd /sys/kernel/config/target/core/fileio_0/disk; {}; {}",
                    set(1),
                    set(2)
                ));
                let mut client = foreign::command("qemu-io");
                let steps = [format!("read -P {pattern} 1M 64k"), format!("write -P {} 1M 64k", pattern + 1)];
                client.args([
                    "-f",
                    "raw",
                    &format!("nbd+unix:///?socket={socket}"),
                    "-c",
                    &steps[0],
                    "-c",
                    &steps[1],
                ]);
                let outcome = run(&mut client, TIMEOUT);
                assert!(outcome.success() && !outcome.stdout.contains("failed"), "{outcome}\n{claim}");
                pattern += 1;
                // Wait until there is only one registration, and the reservation is held through the active
                // portal group.
                guest.run(&format!(
                    "cd /sys/kernel/config/target/core/fileio_0/disk/pr
                 for try in $(seq 200); do
                     [ $(grep -c 'Key:' res_pr_registered_i_pts) = 1 ] && grep -q 'Tag: {active} ' res_pr_holder_tg_port && break
                     sleep 0.1
                 done
                 cat res_pr_registered_i_pts res_pr_holder_tg_port; [ $try -lt 200 ]"
                ));
            }
            claim.signal(Signal::TERM);
            assert_eq!(claim.wait(TIMEOUT).and_then(|status| status.code()), Some(143), "{claim}");
        }
        guest.run("! dmesg | grep -E 'BUG|WARNING'");
    }
}
