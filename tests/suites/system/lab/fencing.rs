//! `fence_scsi` fences a node that has writes in flight: they stop, and none of them lands later.

use lunkeep_tests::lab::{Guest, Lab};
use lunkeep_tests::process::TIMEOUT;

/// Size of the area that both nodes write, in MiB.
const AREA: usize = 8;

/// Returns how many writes of the guest's `hammer` workload have succeeded and how many have failed.
fn writes(guest: &mut Guest) -> (u64, u64) {
    let text = guest.run("cat /run/hammer");
    let mut words = text.split_whitespace().map(|word| word.parse().unwrap());
    (words.next().unwrap(), words.next().unwrap())
}

/// Waits until more than `count` writes of `hammer` have succeeded (`column` 1) or failed (`column` 2).
fn wait_for_writes(guest: &mut Guest, column: u32, count: u64) {
    guest.run(&format!(
        "beyond() {{ (( $(cut -d ' ' -f {column} /run/hammer) > {count} )); }}
        eventually 50 beyond"
    ));
}

fn fence(aptpl: &str) {
    let Some(lab) = Lab::new(lunkeep_tests::programs!(), 2) else { return };
    let image = lab.folder.file("disk.img");
    let disk = format!("{},size=64M", image.display());
    let mut target = lab.serve(["--disk", &disk, "--no-force-aptpl"]);
    let [mut owner, mut other] = [1, 2].map(|number| lab.boot_with(number, &[("APTPL", aptpl)]));
    for guest in [&mut owner, &mut other] {
        // Commands aborted by PREEMPT AND ABORT get no response (TAS is zero, SPC-4 §7.5.8). Linux waits for
        // their timeout, usually 30 seconds, and blocks the SCSI host's other commands meanwhile.
        guest.run(
            "login
            fence_scsi -o metadata | grep -q 'name=\"fence_scsi\"'
            cat >>/lab/env <<TXT
D=$(disk 0)
fence() { fence_scsi -d \\$D $APTPL --plug=\\$1 --key=00000000\\${1#node} -o \\$2; }
TXT
            . /lab/env
            echo 3 >/sys/block/${D##*/}/device/timeout
            fence $NAME on
            fence $NAME status
            fence $NAME monitor",
        );
    }
    other.run(&format!("{{ yes marker || true; }} | head -c {AREA}M >/run/marker"));
    let mark = format!("dd if=/run/marker of=$D bs=1M count={AREA} oflag=direct status=none");
    let same = format!("dd if=$D bs=1M count={AREA} iflag=direct status=none | cmp - /run/marker");
    owner.run(&format!("hammer $D {AREA} >/run/hammer.log 2>&1 & eventually 20 test -s /run/hammer"));
    wait_for_writes(&mut owner, 1, 200);
    // Negative control: until it is fenced, the owner overwrites the other node's data.
    other.run(&mark);
    let (good, _) = writes(&mut owner);
    wait_for_writes(&mut owner, 1, good + 200);
    assert_ne!(other.attempt(&same).code, 0, "the unfenced owner did not overwrite the test area");

    other.run("fence node1 off; refused 2 fence node1 status; fence node2 status");
    other.run(&mark);
    let (_, failed) = writes(&mut owner);
    wait_for_writes(&mut owner, 2, failed + 500);
    let (good, failed) = writes(&mut owner);
    wait_for_writes(&mut owner, 2, failed + 500);
    assert_eq!(writes(&mut owner).0, good, "a write from the fenced node succeeded");
    other.run(&same);
    other.run("fence node1 monitor");

    // A reservation survives a power cut only if it was made with APTPL.
    target.kill();
    target = lab.serve(["--disk", &disk, "--no-force-aptpl"]);
    let keys = other.run_within("eventually 50 sg_turs $D; sg_persist --in --read-keys $D", TIMEOUT);
    assert_eq!(keys.contains("0x2"), !aptpl.is_empty(), "{keys}");
    assert!(!keys.contains("0x1\n"), "{keys}");
    if !aptpl.is_empty() {
        let (_, failed) = writes(&mut owner);
        wait_for_writes(&mut owner, 2, failed + 200);
        other.run(&same);
    }
    owner.run("touch /run/stop");
    target.stop();
    if !aptpl.is_empty() {
        // Verify the image file too.
        let content = std::fs::read(&image).unwrap();
        assert!(content[..AREA << 20].chunks(7).all(|chunk| b"marker\n".starts_with(chunk)));
    }
}

#[test]
#[ignore = "system tier"]
fn fence_scsi_stops_writes() {
    fence("");
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long tier"]
    fn aptpl_fence_survives_power_cut() {
        fence("--aptpl");
    }
}
