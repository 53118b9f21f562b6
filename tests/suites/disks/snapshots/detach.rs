//! Tests of `lun detach`. Cancellation and failures are tested in the `storage` suite.

use lunkeep_tests::random::{Random, seed};

use super::*;

const SIZE: usize = 24 << 20;

/// Creates a golden image with data in its first half, and serves a clone of it. Also returns the content.
fn start(folder: &Folder, extension: &str) -> (Target, Vec<u8>) {
    let mut content = vec![0; SIZE];
    content[..SIZE / 2].fill(0x5a);
    folder.write("gold.raw", &content);
    PROGRAMS.target_in(folder, &format!("image convert gold.raw gold.{extension}")).expect_success();
    let [clone, gold] = ["clone", "gold"].map(|name| folder.name(&format!("{name}.{extension}")));
    (Target::serve(PROGRAMS, ["--disk", &format!("{clone},from={gold}")]), content)
}

#[test]
fn detach_keeps_concurrent_writes() {
    for extension in ["vhdx", "vhd"] {
        let (folder, mut random) = (Folder::new(), Random::new(seed("detach")));
        let (target, mut content) = start(&folder, extension);
        let mut peer = target.login(1);
        std::thread::scope(|scope| {
            let detach = scope.spawn(|| PROGRAMS.ctl(&target, &["lun", "detach", "0"]));
            for _ in (0..1_000_000).take_while(|_| !detach.is_finished()) {
                let at = random.index(SIZE / 4096) * 4096;
                content[at..at + 4096].fill([0, 1, 2][random.index(3)]);
                let block = (at / 512).try_into().unwrap();
                assert_eq!(peer.write_blocks(0, block, &content[at..at + 4096], 512).sense_code(), None);
            }
        });
        assert!(PROGRAMS.ctl_refused(&target, &["lun", "detach", "0"]).contains("has no parent"));
        PROGRAMS.target_in(&folder, &format!("image resize --size +1M gold.{extension}")).expect_success();
        target.kill();
        folder.shell("rm gold.*");
        folder.write("expected.raw", &content);
        PROGRAMS.target_in(&folder, &format!("image check --repair clone.{extension}"));
        PROGRAMS
            .target_in(&folder, &format!("image compare clone.{extension} expected.raw"))
            .expect_success();
    }
}

#[test]
fn clone_with_snapshots_is_not_detached() {
    let folder = Folder::new();
    let (target, _) = start(&folder, "vhdx");
    PROGRAMS.ctl(&target, &["snapshot", "create", "s"]);
    assert!(PROGRAMS.ctl_refused(&target, &["lun", "detach", "0"]).contains("delete its snapshots first"));
    assert!(
        PROGRAMS.ctl_refused(&target, &["lun", "detach", "0", "--cancel"]).contains("not being detached")
    );
    assert!(PROGRAMS.ctl_refused(&target, &["snapshot", "cancel", "s"]).contains("not being merged"));
    target.stop();
}
