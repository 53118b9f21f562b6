//! The lists of the initiators that have written to a LUN.

use lunkeep_tests::probe::{self, WRITES_LOST};

use super::fences::wait_until;
use super::fixture;
use super::tools::{TODAY, flush, serve, write_pattern};

#[test]
fn recorded_writer_prevents_an_eject() {
    const FLAGS: &str = "--disk disk.img,size=2M,removable";
    let archives = fixture::archives("writers", |programs, folder| {
        let target = serve(programs, folder, FLAGS);
        let mut peer = target.login(1);
        write_pattern(&mut peer, 1);
        flush(&mut peer);
        drop(peer);
        wait_until(|| folder.file("disk.img.lunkeep/writers").metadata().is_ok_and(|file| file.len() > 0));
        target.stop();
    });
    for archive in archives {
        let folder = archive.unpack();
        let target = serve(TODAY, &folder, FLAGS);
        let _session = target.login(1);
        assert!(TODAY.ctl_refused(&target, &["lun", "eject", "0"]).contains("still logged in"));
    }
}

#[test]
fn recorded_loss_fails_the_flush() {
    const FLAGS: &str = "--disk disk.vhd,size=2M";
    let archives = fixture::archives("lost-writes", |programs, folder| {
        let target = serve(programs, folder, FLAGS);
        write_pattern(&mut target.login(1), 1);
        target.kill();
        folder.shell("rm .lunkeep-open-*");
        serve(programs, folder, FLAGS).stop();
    });
    for archive in archives {
        let folder = archive.unpack();
        let target = serve(TODAY, &folder, FLAGS);
        assert_eq!(probe::flush(&mut target.login(1), 0), WRITES_LOST);
    }
}
