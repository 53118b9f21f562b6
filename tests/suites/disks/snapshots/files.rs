//! `lun rename` and `lun delete`.

mod crashes;
mod delete;
mod rename;

use std::collections::BTreeSet;

use lunkeep_tests::foreign;

use super::*;

const SIZE: usize = 4 << 20;
const NAME: &str = "iqn.2026-11.org.example:t";
const CONFLICT: u8 = 0x18;

fn config(luns: &[&str]) -> String {
    let luns: String =
        luns.iter().map(|keys| format!("[[target.lun]]\n{}\n", keys.replace(", ", "\n"))).collect();
    format!("[[portal]]\nlisten = '127.0.0.1:0'\n[[target]]\nname = '{NAME}'\n{luns}")
}

fn start(folder: &Folder) -> Target {
    Target::configured(PROGRAMS, &folder.file("lab.toml"), &[])
}

/// Serves LUNs with these keys from `lab.toml`.
fn serve(folder: &Folder, luns: &[&str]) -> Target {
    folder.write("lab.toml", config(luns));
    start(folder)
}

/// Runs `ctl` in `folder`.
fn ctl(folder: &Folder, target: &Target, line: &str) -> Outcome {
    PROGRAMS.target_in(folder, &format!("ctl --socket {} {line}", target.socket()))
}

#[track_caller]
fn assert_refused(outcome: Outcome, reason: &str) {
    assert!(outcome.code() == Some(1) && outcome.stderr.contains(reason), "{outcome}");
}

/// Starts a server that must be refused.
fn try_serve(folder: &Folder, disk: &str) -> Outcome {
    PROGRAMS.target_in(folder, &format!("serve --listen 127.0.0.1:0 --disk {disk}"))
}

fn status(target: &Target) -> Value {
    PROGRAMS.ctl(target, &["status"])["targets"][0]["luns"][0].clone()
}

/// The names in `folder`, without the files that all its disks share.
fn names(folder: &Path) -> BTreeSet<String> {
    let names = folder.read_dir().unwrap().map(|it| it.unwrap().file_name().into_string().unwrap());
    names.filter(|name| name != ".lunkeep-reserve" && name != "lunkeep-children").collect()
}

pub(super) fn flush(peer: &mut Peer) {
    assert_eq!(peer.command_in(0, &[0x35, 0, 0, 0, 0, 0, 0, 0, 0, 0], 0).status, 0);
}

/// Makes session 1 the holder of LUN 0, and fences session 2. Returns the holder.
pub(super) fn fence(target: &Target) -> Peer {
    let [mut holder, mut other] = [1, 2].map(|isid| target.login(isid));
    assert_eq!(holder.reserve_out(0, 0, 0, 1, 1), 0);
    assert_eq!(other.reserve_out(0, 0, 0, 2, 1), 0);
    assert_eq!(holder.reserve_out(0, 1, 1, 0, 1), 0);
    assert_eq!(holder.reserve_out(0, 4, 1, 2, 1), 0);
    holder
}

/// Checks that the fence holds, and returns the holder.
#[track_caller]
pub(super) fn assert_fenced(target: &Target) -> Peer {
    assert_eq!(target.login(2).write_blocks(0, 0, &[9; 512], 512).status, CONFLICT);
    target.login(1)
}

fn read_all(peer: &mut Peer) -> Vec<u8> {
    (0..u32::try_from(SIZE / 512).unwrap())
        .step_by(512)
        .flat_map(|lba| peer.read_blocks(0, lba, 512, 512).data)
        .collect()
}

/// Creates `image`, in the format of its extension, filled with 0x5a.
fn create(folder: &Folder, image: &str, options: &str) {
    folder.write("source", vec![0x5a; SIZE]);
    match image.rsplit('.').next().unwrap() {
        format @ ("qcow2" | "vmdk" | "vdi") => {
            folder.shell(&format!("qemu-img convert -f raw -O {format} {options} source {image}"));
        }
        _ => {
            folder.shell("mv source source.raw");
            PROGRAMS.target_in(folder, &format!("image convert source.raw {image}")).expect_success();
        }
    }
    folder.shell("rm -f source source.raw");
}

fn has_qemu() -> bool {
    foreign::available_for("qcow2 and VMDK", &["qemu-img", "qemu-nbd"])
}
