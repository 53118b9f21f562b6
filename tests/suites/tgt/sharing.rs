//! One read-only image in several LUNs.

use std::fs;

use lunkeep_tests::process::{TIMEOUT, run};
use lunkeep_tests::programs;
use lunkeep_tests::target::Target;
use lunkeep_tests::wire::Peer;

use super::front_end::node;
use super::rig::{Rig, TARGET};

#[track_caller]
fn assert_read_only(peer: &mut Peer, lun: u8) {
    assert!(peer.is_ready(lun));
    assert_eq!(peer.read_blocks(lun, 0, 1, 512).data, [7; 512]);
    assert_eq!(peer.write_blocks(lun, 0, &[8; 512], 512).sense_code(), Some((7, 0x27, 0)));
}

#[test]
fn read_only_luns_share_an_image_that_none_can_make_writable() {
    let rig = Rig::ours();
    fs::write(rig.folder.file("boot"), [7; 8192]).unwrap();
    fs::hard_link(rig.folder.file("boot"), rig.folder.file("link")).unwrap();
    rig.serve("boot");
    rig.refused("-m lu -o new -t 1 -l 2 -b link --params readonly=1", "set readonly=1 there first");
    rig.ok("-m lu -o update -t 1 -l 1 --params readonly=1");
    for (lun, path) in [(2, "boot"), (3, "boot"), (4, "link")] {
        assert!(
            rig.adm(&format!("-m lu -o new -t 1 -l {lun} -b {path}")).stderr.contains("so it is read-only")
        );
    }
    for lun in [1, 2] {
        rig.refused(&format!("-m lu -o update -t 1 -l {lun} --params readonly=0"), "invalid request");
    }
    let mut peer = node(&rig, "a");
    (1..=4).for_each(|lun| assert_read_only(&mut peer, lun));
    for lun in 1..=4 {
        rig.ok(&format!("-m lu -o delete -t 1 -l {lun}"));
        rig.ok(&format!("-m lu -o new -t 1 -l {lun} -b {}", if lun == 4 { "link" } else { "boot" }));
    }
    (1..=4).for_each(|lun| assert_read_only(&mut peer, lun));
}

#[test]
fn imported_targets_share_a_read_only_image() {
    let rig = Rig::new();
    let image = rig.folder.name("boot");
    fs::write(&image, [7; 8192]).unwrap();
    let names = [1, 2, 3].map(|number| format!("{TARGET}{number}"));
    let block = |name| format!("<target {name}>\nbacking-store {image}\nreadonly 1\n</target>\n");
    rig.folder.write("targets.conf", String::from_iter(names.iter().map(block)));
    let config = rig.folder.name("lab.toml");
    let import = ["import", &rig.folder.name("targets.conf"), "--listen", "127.0.0.1:0", "-o", &config];
    run(rig.command(programs!().target).args(import), TIMEOUT).expect_success();
    for _ in 0..2 {
        run(rig.command(programs!().target).args(["serve", "--check", &config]), TIMEOUT).expect_success();
        let target = Target::configured(programs!(), config.as_ref(), &[]);
        names.iter().for_each(|name| assert_read_only(&mut Peer::login(target.portal(), name, 1), 1));
        target.stop();
    }
}
