//! The list of the initiators that have written to a LUN.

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
