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
    let outcome = match to.ends_with("qcow2") {
        true => run(foreign::command("qemu-img").args(["convert", "-Oqcow2", &from, &to]), TIMEOUT),
        false => PROGRAMS.target(["image", "convert", &from, &to]),
    };
    outcome.expect_success();
}

/// Serves a removable image of each format, and calls `test` with a function that overwrites it. The original
/// has 7 in block 0, and the new content has 9 in block `FAR`. Then inserts the image and checks its content.
fn with_each_format(formats: &[&str], test: impl Fn(&mut Lab, &dyn Fn())) {
    for format in formats.iter().filter(|it| **it != "qcow2" || foreign::available(&["qemu-img", "qemu-nbd"]))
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
        assert_eq!(lab.write(0, 7), None);
        test(&mut lab, &|| assert!(fs::copy(folder.file(&new), folder.file(&old)).is_ok()));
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
        with_each_format(&["raw", "vhd", "vhdx", "qcow2"], |lab, overwrite| {
            lab.ctl(&["lun", "eject", "0"]).expect_success();
            overwrite();
            if is_ejected_again {
                lab.ctl(&["lun", "eject", "0"]).expect_success();
            }
        });
    }
}

#[test]
fn initiator_cannot_read_with_the_old_metadata() {
    with_each_format(&["vhdx", "qcow2"], |lab, overwrite| {
        assert_eq!(lab.flush(0), None);
        lab.ctl(&["lun", "eject", "0"]).expect_success();
        overwrite();
        lab.await_health(0, "failed", "by another process");
        start_stop_unit(lab, LOAD);
        clear_attentions(&mut lab.peer, 0);
        assert_eq!(lab.read(0), Err(READ_ERROR));
        lab.ctl(&["lun", "eject", "0"]).expect_failure();
    });
}

#[test]
fn insert_loads_the_new_content_after_an_initiator_has_ejected() {
    with_each_format(&["raw", "vhd", "vhdx", "qcow2"], |lab, overwrite| {
        start_stop_unit(lab, EJECT);
        overwrite();
    });
}
