//! Two gateways over a real Ceph cluster, under open-iscsi and dm-multipath: a gateway dies, a LUN moves, a
//! node is fenced.

use std::time::Duration;

use lunkeep_tests::ceph::Cluster;
use lunkeep_tests::lab::{A, B, Guest, IQN, Lab};
use lunkeep_tests::process::TIMEOUT;
use lunkeep_tests::report::table;
use lunkeep_tests::target::Target;
use rustix::process::{Pid, Signal, kill_process};

use crate::lab::restarts::progress;

/// A script that configures multipath as the manual recommends, runs discovery on one gateway, and logs in to
/// both.
const MULTIPATH: &str = r#"
    cat >/etc/multipath.conf <<TXT
defaults {
    user_friendly_names yes
    find_multipaths no
    polling_interval 1
    max_polling_interval 1
}
devices {
    device {
        vendor "LUNKEEP"
        product ".*"
        path_grouping_policy group_by_prio
        prio alua
        path_checker tur
        failback immediate
        no_path_retry queue
        fast_io_fail_tmo 2
    }
}
TXT
    [[ $(iscsiadm -m discovery -t sendtargets -p $A | wc -l) == 2 ]]
    iscsiadm -m node --login
    udevadm settle -t 90
    modprobe -a dm-multipath dm-round-robin dm-service-time
    multipathd
    eventually 90 test -b /dev/mapper/mpatha
"#;

/// Logs the duration of each synchronous write that takes 50 ms or more.
const PROBE: &str = r#"python3 -c '
import os, time
handle = os.open("/mnt/lab/probe", os.O_WRONLY | os.O_CREAT | os.O_DSYNC)
while not os.path.exists("/run/stop"):
    began = time.monotonic()
    os.pwrite(handle, bytes(4096), 0)
    if (took := time.monotonic() - began) >= 0.05:
        print(f"{took:.2f}", flush=True)
    time.sleep(0.02)
os.close(handle)
open("/run/probed", "w")
' >>/run/pauses 2>&1 &"#;

/// Waits until the guest's workload has made progress, and returns the highest write latency since the last
/// call.
fn longest_pause(guest: &mut Guest) -> String {
    progress(guest, 40);
    guest.run("{ echo 0; cat /run/pauses; } | sort -n | tail -n 1; : >/run/pauses").trim().to_owned()
}

/// Starts gateway `a` or `b`. The gateway that starts first owns the LUN.
fn gateway(lab: &Lab, ceph: &Cluster, name: &str) -> Target {
    let mut command = lab.command(lunkeep_tests::programs!().target);
    command.args(["serve", "--json", "--iqn", IQN, "--disk", "rbd:rbd/disk,size=128M", "--gateway", name]);
    command.args(["--state", &lab.folder.name(name), "--allow-anyone"]);
    command.args(["--listen", if name == "a" { A } else { B }]).args(ceph.flags());
    Target::start(command)
}

/// Waits until multipathd sees the path to `owner` as ready and the other one as a standby.
fn await_owner(guest: &mut Guest, owner: &str) {
    let standby = if owner == A { B } else { A };
    guest.run_within(
        &format!(
            "wanted=$(printf '%s ready\\n%s ghost\\n' $(disk 0 {owner}) $(disk 0 {standby}) | sort)
            settled() {{ [[ $(multipathd show paths raw format '/dev/%d %T' | sort) == \"$wanted\" ]]; }}
            eventually 100 settled || {{ multipath -ll; dmesg | tail -n 40; false; }}"
        ),
        TIMEOUT * 2,
    );
}

fn start_writing(guest: &mut Guest) {
    guest.run_within(
        "mkfs.ext4 -q /dev/mapper/mpatha
        mkdir /mnt/lab
        mount /dev/mapper/mpatha /mnt/lab
        records write /mnt/lab 4 >/run/log 2>&1 &",
        TIMEOUT * 2,
    );
    guest.run(PROBE);
    progress(guest, 40);
}

fn check_file_system(guest: &mut Guest) {
    guest.run_within(
        "touch /run/stop
        eventually 50 test -e /run/records -a -e /run/probed
        [[ $(wc -l </run/log) == 1 ]] || { cat /run/log; false; }
        umount /mnt/lab
        fsck.ext4 -f -n /dev/mapper/mpatha
        mount /dev/mapper/mpatha /mnt/lab
        records check /mnt/lab
        umount /mnt/lab
        ! dmesg | grep -E 'EXT4-fs (error|warning)|dev dm-|on dev dm'",
        TIMEOUT * 2,
    );
}

fn check_gateway_failover(lab: &Lab, variables: &[(&str, &str)], handler: &str) {
    let Some(ceph) = lab.inside(|| Cluster::start(&[])) else { return };
    let (a, b) = (gateway(lab, &ceph, "a"), gateway(lab, &ceph, "b"));
    let move_to =
        |through: &Target, name| lunkeep_tests::programs!().ctl(through, &["gateway", "move", "0", name]);
    move_to(&a, "a");
    let mut guest = lab.boot_with(1, variables);
    guest.run_within(MULTIPATH, TIMEOUT * 2);
    await_owner(&mut guest, A);
    let map = guest.run("multipath -ll");
    assert!(map.contains("prio=50") && map.contains("prio=1 ") && map.contains(handler), "{map}");
    start_writing(&mut guest);
    let mut pauses = vec![format!("no fault {} s", longest_pause(&mut guest))];

    a.kill();
    progress(&mut guest, 40);
    let a = gateway(lab, &ceph, "a");
    move_to(&a, "b");
    await_owner(&mut guest, B);
    pauses.push(format!("kill {} s", longest_pause(&mut guest)));

    for (name, address) in [("a", A), ("b", B)] {
        move_to(&b, name);
        await_owner(&mut guest, address);
        pauses.push(format!("move {} s", longest_pause(&mut guest)));
    }
    b.stop();
    progress(&mut guest, 40);
    pauses.push(format!("stop {} s", longest_pause(&mut guest)));
    table(
        &format!("gateways under dm-multipath, {handler}"),
        &format!("longest write: {}", pauses.join(", ")),
    );
    check_file_system(&mut guest);
    a.stop();
}

#[test]
#[ignore = "system tier"]
fn preempt_through_standby_gateway_fences_writer() {
    let Some(lab) = Lab::new(lunkeep_tests::programs!(), 2) else { return };
    let Some(ceph) = lab.inside(|| Cluster::start(&[])) else { return };
    let (a, b) = (gateway(&lab, &ceph, "a"), gateway(&lab, &ceph, "b"));
    lunkeep_tests::programs!().ctl(&a, &["gateway", "move", "0", "a"]);
    let [mut writer, mut fencer] = [1, 2].map(|number| lab.boot(number));
    for (guest, portal, key) in [(&mut writer, A, 1), (&mut fencer, B, 2)] {
        // Shorten the command timeout: aborted commands get no response, so Linux waits until they time out.
        guest.run(&format!(
            "login {portal}
            D=$(disk 0 {portal})
            echo D=$D >>/lab/env
            echo 3 >/sys/block/${{D##*/}}/device/timeout
            sg_persist -n --out --register --param-sark={key} $D"
        ));
    }
    let wait_for = |writer: &mut Guest, column: u32| {
        writer.run(&format!(
            "count() {{ cut -d ' ' -f {column} /run/hammer; }}
            goal=$(($(count) + 200))
            beyond() {{ (($(count) > goal)); }}
            eventually 50 beyond"
        ));
    };
    let content = || {
        lab.inside(|| {
            ceph.run("sh", &["-ec", "rbd export --no-progress rbd/disk - | cksum"]).expect_success()
        })
    };
    writer.run(
        "sg_persist -n --out --reserve --param-rk=1 --prout-type=5 $D
        hammer $D 8 >/run/hammer.log 2>&1 & eventually 20 test -s /run/hammer",
    );
    // Negative control: check that the writer changes the image before it is fenced.
    let before = content();
    wait_for(&mut writer, 1);
    assert_ne!(content(), before);

    fencer.run(
        "sg_persist -n --out --preempt-abort --param-rk=2 --param-sark=1 --prout-type=5 $D
        sg_persist -n --in --read-reservation $D | grep 'Key=0x2'",
    );
    let fenced = content();
    wait_for(&mut writer, 2);
    assert_eq!(content(), fenced);
    writer.run("dmesg | grep -cE 'reservation conflict|critical nexus error'");
    b.stop();
    a.stop();
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long tier"]
    fn multipath_survives_gateway_failover() {
        let Some(lab) = Lab::new(lunkeep_tests::programs!(), 1) else { return };
        // User Mode Linux has no ALUA handler.
        check_gateway_failover(&lab, &[("UDEV", "all")], "hwhandler=");
    }

    #[test]
    #[ignore = "long tier"]
    fn multipath_io_resumes_without_errors_after_ceph_outages() {
        let Some(lab) = Lab::new(lunkeep_tests::programs!(), 1) else { return };
        let Some(ceph) = lab.inside(|| Cluster::start(&["--osds", "3"])) else { return };
        let (a, b) = (gateway(&lab, &ceph, "a"), gateway(&lab, &ceph, "b"));
        lunkeep_tests::programs!().ctl(&a, &["gateway", "move", "0", "a"]);
        let mut guest = lab.boot_with(1, &[("UDEV", "all")]);
        guest.run_within(MULTIPATH, TIMEOUT * 2);
        await_owner(&mut guest, A);
        start_writing(&mut guest);

        // Choose the worst OSD to lose: the primary of the object that stores the gateways' heartbeats.
        let osd = lab.inside(|| {
            let object =
                format!("lunkeep.lun.{}", ceph.rbd_json(&["info", "rbd/disk"])["id"].as_str().unwrap());
            let map = ceph.ceph(&["osd", "map", "rbd", &object, "-f", "json"]);
            format!("osd.{}", serde_json::from_str::<serde_json::Value>(&map).unwrap()["acting_primary"])
        });
        let mut pauses = Vec::new();
        // Test the Ceph monitor's outage first, because a resumed OSD needs the monitor until it has peered.
        for daemon in ["mon", &*osd] {
            // Pause the daemon for 30 s. Unlike a killed daemon, it does not refuse connections, so Ceph takes 20
            // s to notice the failure.
            let pid = std::fs::read_to_string(ceph.dir().join(format!("{daemon}.pid"))).unwrap();
            let pid = Pid::from_raw(pid.trim().parse().unwrap()).unwrap();
            kill_process(pid, Signal::STOP).unwrap();
            std::thread::sleep(Duration::from_secs(30));
            kill_process(pid, Signal::CONT).unwrap();
            pauses.push(format!("{daemon} {} s", longest_pause(&mut guest)));
        }
        table("Ceph outages under dm-multipath", &format!("longest write: {}", pauses.join(", ")));
        check_file_system(&mut guest);
        assert_eq!(lab.inside(|| ceph.ceph(&["osd", "blocklist", "ls"])).trim(), "");
        b.stop();
        a.stop();
    }

    #[test]
    #[ignore = "long tier"]
    fn multipath_with_alua_handler_survives_gateway_failover() {
        let Some(lab) = Lab::new(lunkeep_tests::programs!(), 2) else { return };
        if lab.has_qemu() {
            check_gateway_failover(
                &lab,
                &[("UDEV", "all"), ("KERNEL", "debian"), ("MEMORY", "512M")],
                "hwhandler='1 alua'",
            );
        }
    }
}
