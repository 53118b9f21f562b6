//! QEMU guests, for features that User Mode Linux lacks and for root disks on a LUN. With a root disk on a
//! LUN, QEMU is the initiator and the guest sees a virtio disk.

use std::path::PathBuf;
use std::process::Command;

use super::{A, Guest, IQN, Lab, script};
use crate::process::{TIMEOUT, run};
use crate::{foreign, report};

/// Sends one command to QEMU's monitor at port `$0`, which responds once the machine and its disks are set
/// up.
const MONITOR: &str = "until { exec 3<>/dev/tcp/127.0.0.1/$0; } 2>/dev/null; do sleep 0.1; done
    read -r -d ')' <&3
    echo \"$1\" >&3
    read -r -d ')' <&3 || [[ $1 == quit ]]";

/// The QEMU command line that `claim` runs. QEMU is killed when the `claim` process dies.
const CLAIMED: &str = "exec setpriv --pdeathsig KILL \"$0\" rw -m 128M $1 \\
    -drive \"if=none,id=disk,driver=raw,file.driver=nbd,file.server.type=unix,file.server.path=$NBD_SOCKET\" \\
    -device virtio-blk-pci,drive=disk";

/// Gives the guest of `lunkeep-lab` the lab's files from its third disk, and the lab's network.
pub(super) const JOIN: &str = "mkdir /lab
    tar -xf /dev/vdc -C /lab
    /lab/start &>/dev/console
    mkdir /var/lib/lab
    echo 'export PATH=/lab:$PATH LANG=C; . /lab/lib' >/var/lib/lab/env";

/// Whether `lunkeep-lab` can boot its default guest; if not, the test is reported as skipped.
pub fn has_guest() -> bool {
    let mut build = Command::new("python3");
    build.args(["-B", "-m", "lunkeep.lab", "build"]);
    can_boot(build.env("PYTHONPATH", foreign::root().join("packaging/python/src")))
}

/// Whether QEMU is there, and the guest that `build` makes.
fn can_boot(build: &mut Command) -> bool {
    if !foreign::available(&["python3", "qemu-system-x86_64"]) {
        return false;
    }
    let built = run(build.arg("--check"), TIMEOUT).success();
    if !built {
        report::skip("", "the guest for QEMU has not been built; tests/run --system builds it");
    }
    built
}

/// The initiator name of the QEMU on host `number`.
pub fn host(number: u32) -> String {
    format!("iqn.2026-11.org.example:host{number}")
}

impl Lab {
    /// Whether QEMU guests can run; if not, the test is reported as skipped.
    pub fn has_qemu(&self) -> bool {
        can_boot(&mut Command::new(script("build-guest")))
    }

    /// Makes the root disk of a guest for [`Lab::boot_from_lun`], a raw image.
    pub fn root_disk(&self) -> PathBuf {
        let file = self.folder.file("root.img");
        run(Command::new(script("root")).arg(&file), TIMEOUT).expect_success();
        file
    }

    /// Boots a guest at host `number` whose root disk is LUN 0 of [`IQN`]. `prepare` runs when QEMU has
    /// logged in, before the guest's first instruction.
    pub fn boot_from_lun(&self, number: u32, prepare: impl FnOnce()) -> Guest {
        let port = 5500 + number;
        let mut command = self.command(script("qemu"));
        command.args(["rw", "-S", "-m", "128M"]);
        command.args(["-monitor", &format!("tcp:127.0.0.1:{port},server=on,wait=off")]);
        command.args(["-iscsi", &format!("initiator-name={}", host(number))]);
        command.args(["-drive", &format!("file=iscsi://{A}/{IQN}/0,format=raw,if=virtio")]);
        let guest = Guest::start(&mut command, number);
        self.order(port, "info status");
        prepare();
        self.order(port, "cont");
        guest.ready()
    }

    /// Starts a guest on host `number`, with LUN 0 of [`IQN`] as its root disk. The host claims the LUN, and
    /// QEMU uses the claim's NBD socket. `claim` has extra flags for the `claim` command, and `more` has
    /// extra flags for QEMU. Killing the guest simulates a crash of its host.
    pub fn claim_for_guest(&self, number: u32, claim: &[&str], more: &str) -> Guest {
        let folder = self.folder.file(&format!("host{number}"));
        std::fs::create_dir_all(&folder).expect("a folder for a guest");
        let mut command = self.command(self.programs.initiator);
        command.args(["claim", &format!("iscsi://{A}/{IQN}/0"), "--node", &number.to_string(), "--state"]);
        command.arg(folder.join("state")).args(claim).args(["--", "sh", "-c", CLAIMED]);
        Guest::start(command.arg(script("qemu")).arg(more), number)
    }

    /// Sends a command to the QEMU monitor at `port`.
    pub fn order(&self, port: u32, order: &str) {
        let port = port.to_string();
        run(self.command("bash").args(["-c", MONITOR, &port, order]), TIMEOUT).expect_success();
    }
}
