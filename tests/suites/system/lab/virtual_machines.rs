//! docs/operating/qemu.md: a guest that holds a reservation through QEMU's initiator, and libvirt.

use std::fs;

use lunkeep_tests::foreign;
use lunkeep_tests::lab::{A, Guest, IQN, Lab, host};
use lunkeep_tests::process::{TIMEOUT, run};
use lunkeep_tests::target::Target;

const WRITE: &str = "dd if=/dev/urandom of=/dev/sda bs=4k count=8 oflag=direct conv=fsync";

fn lab() -> Option<Lab> {
    Lab::new(lunkeep_tests::programs!(), 1).filter(Lab::has_qemu)
}

/// Returns a guest that has reserved the LUN, and the target after a restart.
fn reserve_and_restart(lab: &Lab, flags: &[&str]) -> (Guest, Target) {
    let disk = format!("{},size=8M", lab.folder.name("disk.raw"));
    let serve = || lab.serve([&["--disk", &disk], flags].concat());
    let target = serve();
    let lun = format!(
        "-iscsi initiator-name={} -drive file=iscsi://{A}/{IQN}/0,format=raw,if=none,id=lun \
         -device virtio-scsi-pci -device scsi-block,drive=lun",
        host(1)
    );
    let mut guest = lab.boot_with(1, &[("KERNEL", "debian"), ("QEMU", &lun)]);
    guest.run(&format!(
        "modprobe -a virtio_scsi sd_mod; until [ -b /dev/sda ]; do sleep 0.2; done
        sg_persist -no --register --param-sark 1 /dev/sda
        sg_persist -no --reserve --param-rk 1 --prout-type 1 /dev/sda
        {WRITE}"
    ));
    target.stop();
    (guest, serve())
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long tier"]
    fn guest_keeps_its_reservation_until_it_is_fenced() {
        let Some(lab) = lab() else { return };
        let (mut guest, target) = reserve_and_restart(&lab, &["--one-port-per-name"]);
        guest.run(WRITE);
        let url = format!("iscsi://{A}/{IQN}/0");
        lab.initiator(["pr", "register", "--key", "2", &url]);
        lab.initiator(["pr", "preempt", "--key", "2", "--type", "we", "--abort", "--victim", "1", &url]);
        let content = || fs::read(lab.folder.file("disk.raw")).unwrap();
        let fenced = content();
        guest.run(&format!("! {WRITE}"));
        target.stop();
        let target = lab.serve(["--disk", &lab.folder.name("disk.raw"), "--one-port-per-name"]);
        guest.run(&format!("! {WRITE}"));
        assert!(content() == fenced && !target.log().contains("one_port_per_name"));
    }

    #[test]
    #[ignore = "long tier"]
    fn negative_control_guest_conflicts_with_its_own_key() {
        let Some(lab) = lab() else { return };
        let (mut guest, target) = reserve_and_restart(&lab, &[]);
        guest.run(&format!("! {WRITE}"));
        target.wait_for_log("one_port_per_name");
    }

    #[test]
    #[ignore = "long tier"]
    fn libvirt_follows_the_manual() {
        let Some(lab) = lab() else { return };
        let page = fs::read_to_string(foreign::root().join("docs/operating/qemu.md")).unwrap();
        let page = page.replace("192.0.2.1", "10.30.1.1").replace("iqn.2026-11.org.example:lab", IQN);
        let blocks = page.split("```xml\n").skip(1).map(|rest| rest.split("```").next().unwrap());
        let [disk, pool] = *Vec::from_iter(blocks) else { panic!("the page has a disk and a pool") };
        let emulator = foreign::root().join(".build/tools/bin/qemu-system-x86_64");
        let domain = format!(
            "<domain type='qemu'><name>guest</name><memory unit='M'>64</memory><os><type arch='x86_64'>hvm</type></os>\
             <devices><emulator>{}</emulator>{disk}</devices></domain>",
            emulator.display()
        );
        lab.folder.write("guest.xml", domain);
        lab.folder.write("pool.xml", pool);
        lab.folder.write("cd.iso", vec![0; 1 << 20]);
        let disks = ["disk.raw,size=8M", "cd.iso,type=cd"].map(|disk| lab.folder.name(disk));
        let target =
            lab.serve(["--disk", &disks[0], "--disk", &disks[1], "--others", "allow", "--one-port-per-name"]);
        let ctl =
            |line: &str| lab.target(["ctl", "--socket", target.socket()].into_iter().chain(line.split(' ')));
        let libvirt = |script: &str| {
            let mut command = lab.command(foreign::root().join("tests/lab/libvirt"));
            run(command.arg(script).current_dir(lab.folder.path()), TIMEOUT * 2)
        };
        ctl("lun eject 1");
        let refused = libvirt("virsh pool-create pool.xml");
        assert!(refused.stderr.contains("MEDIUM_NOT_PRESENT"), "{refused}");
        ctl(page.split("`lunkeep-target ctl ").nth(1).and_then(|rest| rest.split('`').next()).unwrap());
        let listed = libvirt("virsh pool-create pool.xml; virsh vol-list lab; virsh create guest.xml")
            .expect_success();
        assert!(listed.contains("unit:0:0:0"), "{listed}");
        target.wait_for_log("example:guest1");
    }
}
