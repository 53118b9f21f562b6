//! Persistent reservations of two guests, with sg_persist: every service action and type, and their effect on
//! reads and writes.

use lunkeep_tests::lab::{A, Guest, IQN, Lab};
use lunkeep_tests::report::long_tier;

/// Exit codes of sg3-utils.
const GOOD: i32 = 0;
const ILLEGAL_REQUEST: i32 = 5;
const CONFLICT: i32 = 24;

/// Two guests that are logged in to one LUN.
struct Nodes {
    guests: [Guest; 2],
    checks: u32,
}

impl Nodes {
    fn new(lab: &Lab) -> Self {
        let mut guests = [1, 2].map(|number| lab.boot(number));
        for guest in &mut guests {
            // Stop udev: it rereads a disk after each close for writing, which would consume unit attentions.
            guest.run("login; echo D=$(disk 0) >>/lab/env; udevadm control --exit");
        }
        Self { guests, checks: 0 }
    }

    /// Runs a command on node 1 or 2. A TEST UNIT READY first clears a pending unit attention, and its output
    /// is saved in `/run/attention`.
    #[track_caller]
    fn on(&mut self, node: usize, command: &str, code: i32) -> String {
        self.checks += 1;
        let said = self.guests[node - 1].attempt(&format!(
            "sg_raw $D 00 00 00 00 00 00 >/run/attention 2>&1 || true\nset +e\ntrap - ERR\n{command}"
        ));
        assert_eq!(said.code, code, "check {}, node {node}: {command}: {}", self.checks, said.text);
        said.text
    }

    /// A service action of PERSISTENT RESERVE OUT.
    #[track_caller]
    fn pr_out(&mut self, node: usize, arguments: &str, code: i32) {
        self.on(node, &format!("sg_persist --no-inquiry --out {arguments} $D"), code);
    }

    /// Runs a PERSISTENT RESERVE IN service action, whose output must contain all `words`.
    #[track_caller]
    fn pr_in(&mut self, node: usize, arguments: &str, words: &[&str]) -> String {
        let said = self.on(node, &format!("sg_persist --no-inquiry --in {arguments} $D"), GOOD);
        for word in words {
            assert!(said.contains(word), "check {}: no `{word}` in {said}", self.checks);
        }
        said
    }

    /// Asserts whether a node can read and write.
    #[track_caller]
    fn access(&mut self, node: usize, reads: bool, writes: bool) {
        let code = |works: bool| if works { 0 } else { 1 };
        let dd = "dd bs=4k count=1 status=none";
        self.on(node, &format!("{dd} if=$D iflag=direct of=/dev/null"), code(reads));
        self.on(node, &format!("{dd} if=/dev/zero of=$D oflag=direct"), code(writes));
    }
}

#[test]
#[ignore = "system tier"]
fn all_service_actions_work_with_sg_persist() {
    let Some(lab) = Lab::new(lunkeep_tests::programs!(), 2) else { return };
    let target = lab.serve(["--disk", &lab.folder.name("disk.vhdx,size=64M")]);
    let mut nodes = Nodes::new(&lab);
    nodes.pr_in(1, "--read-keys", &["there are NO registered reservation keys"]);
    nodes.pr_in(1, "--read-reservation", &["there is NO reservation held"]);
    nodes.pr_in(
        1,
        "--report-capabilities",
        &[
            "(SIP_C): 1",
            "(ATP_C): 1",
            "(PTPL_C): 1",
            "(TMV): 1",
            "Write Exclusive: 1",
            "Write Exclusive, registrants only: 1",
            "Write Exclusive, all registrants: 1",
            "Exclusive Access: 1",
            "Exclusive Access, registrants only: 1",
            "Exclusive Access, all registrants: 1",
        ],
    );
    nodes.pr_out(1, "--reserve --param-rk=0x1 --prout-type=1", CONFLICT);
    nodes.pr_out(1, "--register --param-sark=0x1", GOOD);
    nodes.pr_out(2, "--register --param-sark=0x2", GOOD);
    nodes.pr_out(2, "--register --param-rk=0x9 --param-sark=0x2", CONFLICT);
    nodes.pr_in(2, "--read-keys", &["0x1\n", "0x2"]);
    nodes.pr_in(2, "--read-full-status", &["node1,i,0x", "node2,i,0x", "Key=0x1", "Key=0x2"]);
    // For each type: whether a registered and an unregistered non-holder may read and write (SPC-4 §5.13.1).
    let types: [(&str, [bool; 4]); 6] = [
        ("1", [true, false, true, false]),
        ("3", [false, false, false, false]),
        ("5", [true, true, true, false]),
        ("6", [true, true, false, false]),
        ("7", [true, true, true, false]),
        ("8", [true, true, false, false]),
    ];
    let types = types.into_iter().filter(|(kind, _)| long_tier() || *kind == "5");
    for (kind, [reads, writes, stranger_reads, stranger_writes]) in types {
        nodes.pr_out(1, &format!("--reserve --param-rk=0x1 --prout-type={kind}"), GOOD);
        nodes.access(1, true, true);
        nodes.access(2, reads, writes);
        // Under types 7 and 8 every registrant is a holder, so its RESERVE succeeds.
        let again = if kind == "7" || kind == "8" { GOOD } else { CONFLICT };
        nodes.pr_out(2, &format!("--reserve --param-rk=0x2 --prout-type={kind}"), again);
        nodes.pr_out(2, "--register-ignore --param-sark=0x0", GOOD);
        nodes.access(2, stranger_reads, stranger_writes);
        nodes.pr_out(2, "--register-ignore --param-sark=0x2", GOOD);
        nodes.pr_out(1, &format!("--release --param-rk=0x1 --prout-type={kind}"), GOOD);
        nodes.pr_in(2, "--read-reservation", &["there is NO reservation held"]);
    }
    nodes.pr_out(1, "--reserve --param-rk=0x1 --prout-type=5", GOOD);
    nodes.pr_out(1, "--release --param-rk=0x1 --prout-type=1", ILLEGAL_REQUEST);
    nodes.pr_out(2, "--preempt --param-rk=0x2 --param-sark=0x1 --prout-type=1", GOOD);
    let told = nodes.on(1, "cat /run/attention", GOOD);
    assert!(told.contains("Registrations preempted"), "{told}");
    nodes.pr_in(1, "--read-reservation", &["Key=0x2", "type: Write Exclusive"]);
    nodes.access(1, true, false);
    nodes.pr_out(1, "--register-ignore --param-sark=0x1", GOOD);
    nodes.pr_out(1, "--preempt-abort --param-rk=0x1 --param-sark=0x2 --prout-type=3", GOOD);
    nodes.access(2, false, false);
    nodes.pr_in(2, "--read-keys", &["0x1"]);
    // Move the reservation to node 2's port, identified by name and ISID (RFC 7143 §4.2.7.1).
    nodes.pr_out(2, "--register-ignore --param-sark=0x2", GOOD);
    let status = nodes.pr_in(1, "--read-full-status", &["Key=0x2"]);
    let port = status.split_whitespace().find(|word| word.contains("node2,i,0x")).unwrap().to_owned();
    nodes.pr_out(
        1,
        &format!(
            "--register-move --param-rk=0x1 --param-sark=0x2 --relative-target-port=1 --transport-id={port}"
        ),
        GOOD,
    );
    nodes.pr_in(1, "--read-reservation", &["Key=0x2", "Exclusive Access"]);
    nodes.access(2, true, true);
    nodes.access(1, false, false);
    nodes.pr_out(1, "--clear --param-rk=0x9", CONFLICT);
    nodes.pr_out(2, "--clear --param-rk=0x2", GOOD);
    let told = nodes.on(1, "cat /run/attention", GOOD);
    assert!(told.contains("Reservations preempted"), "{told}");
    nodes.pr_in(1, "--read-keys", &["there are NO registered reservation keys"]);
    nodes.pr_out(1, "--register --param-sark=0x1 --param-aptpl", GOOD);
    nodes.pr_in(2, "--report-capabilities", &["(PTPL_A): 1"]);
    nodes.pr_out(1, "--register --param-rk=0x1 --param-sark=0x0", GOOD);
    assert!(nodes.checks > 35, "{} checks", nodes.checks);
    target.stop();
}

#[test]
#[ignore = "system tier"]
fn linux_sends_flushes_after_taking_over_reserved_lun() {
    let Some(lab) = Lab::new(lunkeep_tests::programs!(), 1) else { return };
    let disk = lab.folder.name("disk.img,size=8M");
    let target = lab.serve(["--disk", &disk]);
    let (state, url) = (lab.folder.name("owner"), format!("iscsi://{A}/{IQN}/0"));
    lab.initiator(["pr", "register", &url, "--state", &state, "--key", "1"]);
    lab.initiator(["pr", "reserve", &url, "--state", &state, "--key", "1", "--type", "3"]);
    let mut standby = lab.boot(1);
    standby.run(
        "login
        D=$(readlink -f $(disk 0))
        echo D=$D >>/lab/env
        sg_turs $D || true
        sg_persist --no-inquiry --out --register-ignore --param-sark=2 $D
        sg_persist --no-inquiry --out --preempt --param-rk=2 --param-sark=1 --prout-type=3 $D",
    );
    target.kill();
    let _target = lab.serve(["--disk", &disk]);
    // Field 16 counts the flushes that the device has completed.
    let flushes = standby.run(
        "flushes() { awk '{ print $16 }' /sys/block/${D#/dev/}/stat; }
        before=$(flushes)
        for _ in 1 2 3; do dd if=/dev/zero of=$D bs=4k count=1 conv=fsync status=none; done
        echo $(($(flushes) - before))",
    );
    assert!(flushes.trim().parse::<u32>().unwrap() >= 3, "{flushes}");
}
