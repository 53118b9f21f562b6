//! Media that another process overwrites while they are ejected.

use lunkeep_tests::foreign;
use lunkeep_tests::process::{TIMEOUT, run};

use super::*;

/// A block that the original image does not allocate.
const FAR: u32 = 20_000;
const EJECT: u8 = 0x02;
const LOAD: u8 = 0x03;

fn convert(folder: &Folder, from: &str, to: &str) {
    let (from, to) = (folder.name(from), folder.name(to));
    let qemu = |options: &[&str]| {
        run(foreign::command("qemu-img").arg("convert").args(options).args([&from, &to]), TIMEOUT)
    };
    let outcome = match [&from, &to].map(|name| name.rsplit('.').next().unwrap()) {
        [_, "qcow2"] => qemu(&["-Oqcow2"]),
        [_, "vmdk"] => qemu(&["-Ovmdk", "-osubformat=twoGbMaxExtentSparse"]),
        ["vmdk", _] => qemu(&[]),
        _ => PROGRAMS.target(["image", "convert", &from, &to]),
    };
    outcome.expect_success();
}

/// Serves a removable image of each format, and calls `test` with a function that overwrites it. The original
/// has 7 in block 0, and the new content has 9 in block `FAR`. Then inserts the image and checks its content.
fn with_each_format(formats: &[&str], test: impl Fn(&mut Lab, &dyn Fn())) {
    for format in formats
        .iter()
        .filter(|it| !["qcow2", "vmdk"].contains(it) || foreign::available(&["qemu-img", "qemu-nbd"]))
    {
        let (folder, [old, new]) = (Folder::new(), ["old", "new"].map(|name| format!("{name}.{format}")));
        let mut content = vec![0; 16 << 20];
        for (name, at, byte) in [(&old, 0, 1), (&new, FAR as usize * 512, 9)] {
            content.fill(0);
            content[at] = byte;
            folder.write("source.raw", &content);
            convert(&folder, "source.raw", name);
        }
        let mut lab = Lab::serve(&[format!("{},removable", folder.name(&old))]);
        assert_eq!((lab.write(0, 7), lab.flush(0)), (None, None));
        let [from, to] = [&new, &old].map(|name| folder.file(&name.replace(".vmdk", "-s001.vmdk")));
        test(&mut lab, &|| assert!(fs::copy(&from, &to).is_ok()));
        lab.ctl(&["lun", "insert", "0"]).expect_success();
        clear_attentions(&mut lab.peer, 0);
        assert_eq!((lab.read(0), lab.write(0, 8), lab.flush(0)), (Ok(0), None, None), "{format}");
        lab.stop();
        convert(&folder, &old, "result.raw");
        let result = fs::read(folder.file("result.raw")).unwrap();
        assert_eq!((result[0], result[FAR as usize * 512]), (8, 9), "{format}");
    }
}

fn start_stop_unit(lab: &mut Lab, action: u8) {
    assert_eq!(sense(&lab.peer.command_in(0, &[0x1b, 0, 0, 0, action, 0], 0)), None);
}

#[test]
fn insert_loads_the_new_content() {
    for is_ejected_again in [false, true] {
        with_each_format(&["raw", "vhd", "vhdx", "qcow2", "vmdk"], |lab, overwrite| {
            lab.ctl(&["lun", "eject", "0"]).expect_success();
            overwrite();
            if is_ejected_again {
                lab.ctl(&["lun", "eject", "0"]).expect_success();
            }
        });
    }
}

#[test]
fn initiator_cannot_use_the_old_metadata() {
    for ejects_first in [false, true] {
        with_each_format(&["vhdx", "qcow2", "vmdk"], |lab, overwrite| {
            if ejects_first {
                start_stop_unit(lab, EJECT);
            }
            lab.ctl(&["lun", "eject", "0"]).expect_success();
            overwrite();
            start_stop_unit(lab, LOAD);
            clear_attentions(&mut lab.peer, 0);
            assert_eq!((lab.read(0), lab.write(0, 5)), (Err(READ_ERROR), WRITE_ERROR));
            lab.await_health(0, "failed", "by another process");
            lab.ctl(&["lun", "eject", "0"]).expect_success();
        });
    }
}

#[test]
fn touching_an_ejected_image_loses_no_write() {
    let folder = Folder::new();
    let disks = [new_disk(&folder, "a.vhdx") + ",removable"];
    let mut lab = Lab::serve(&disks);
    assert_eq!((lab.write(0, 7), lab.flush(0)), (None, None));
    lab.ctl(&["lun", "eject", "0"]).expect_success();
    fs::File::open(folder.file("a.vhdx")).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
    lab.await_health(0, "failed", "`ctl lun insert`");
    lab.stop();
    assert_eq!(Lab::serve(&disks).read(0), Ok(7));
}

#[test]
fn insert_loads_the_new_content_after_an_initiator_has_ejected() {
    with_each_format(&["raw", "vhd", "vhdx", "qcow2", "vmdk"], |lab, overwrite| {
        start_stop_unit(lab, EJECT);
        overwrite();
    });
}
