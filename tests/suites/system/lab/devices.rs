//! Tests LUNs attached through the kernel's NBD driver, with the same checks that the `attach` suite runs on
//! loop devices.

use std::fs;

use lunkeep_tests::lab::{Guest, Lab};
use lunkeep_tests::process::TIMEOUT;
use lunkeep_tests::report::long_tier;
use lunkeep_tests::target::Programs;
use lunkeep_tests::{foreign, programs};

const PROGRAMS: Programs = programs!();

/// Boots a guest whose `/host` has both Lunkeep programs, the OCF resource agent and the `device.sh` test
/// script.
fn boot(lab: &Lab, number: u32) -> Guest {
    let shared = lab.folder.file(&format!("node{number}/jail"));
    fs::create_dir_all(&shared).unwrap();
    for (name, file) in [
        ("lunkeep-target", PROGRAMS.target.into()),
        ("lunkeep-initiator", PROGRAMS.initiator.into()),
        ("claim", foreign::root().join("packaging/ocf/claim")),
        ("device.sh", foreign::root().join("tests/suites/nodes/attach/device.sh")),
    ] {
        let copy = shared.join(name);
        fs::hard_link(&file, &copy).or_else(|_| fs::copy(&file, &copy).map(drop)).unwrap();
    }
    let mut guest = lab.boot_with(number, &[("MEMORY", "512M")]);
    guest.run("mkdir /host; mount -t hostfs -o ro none /host");
    guest
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long tier"]
    fn kernel_nbd_passes_device_checks() {
        let Some(lab) = Lab::new(PROGRAMS, 2) else { return };
        let mut guest = boot(&lab, 1);
        let more: &[&str] =
            if long_tier() { &["failback", "signals", "paths", "takeover", "group"] } else { &[] };
        for check in ["flushes"].iter().chain(more) {
            let script = format!(
                "cd $(mktemp -d)
            TARGET=/host/lunkeep-target INITIATOR=/host/lunkeep-initiator AGENT=/host/claim DRIVER=nbd SILENCE=10 /host/device.sh {check}"
            );
            guest.run_within(&script, TIMEOUT * 3);
        }
    }
}
