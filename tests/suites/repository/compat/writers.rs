//! The lists of the initiators that have written to a LUN.

use lunkeep_tests::probe::{self, WRITES_LOST};
use lunkeep_tests::wire::Peer;

use super::fixture;
use super::tools::{TODAY, flush, has_attributes, serve, write_pattern};

#[test]
fn recorded_writer_prevents_an_eject() {
    const FLAGS: &str = "--disk disk.img,size=2M,removable";
    let archives = fixture::archives("writers", |programs, folder| {
        let target = serve(programs, folder, FLAGS);
        let mut peer = target.login(1);
        write_pattern(&mut peer, 1);
        flush(&mut peer);
        drop(peer);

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

#[test]
fn record_with_writers_keeps_a_writer_and_a_stale_host() {
    const FLAGS: &str = "--disk disk.vhdx,size=4M,removable";
    const OTHER: [(&str, &str); 1] = [("InitiatorName", "iqn.2026-11.org.example:other")];
    let archives = fixture::archives("attachments", |programs, folder| {
        let target = serve(programs, folder, FLAGS);
        write_pattern(&mut target.login(1), 1);
        target.stop();
        folder.shell("rm disk.vhdx");
        programs.target_in(folder, "image create disk.vhdx --size 4M").expect_success();
        let target = serve(programs, folder, FLAGS);
        let mut other = Peer::login_with(target.portal(), &target.iqn(), 2, &OTHER).unwrap();
        other.attach(0);
        write_pattern(&mut other, 2);
        drop(other);
        target.stop();
    });
    for archive in archives {
        let folder = archive.unpack();
        let target = serve(TODAY, &folder, FLAGS);
        assert_eq!(probe::flush(&mut target.login(1), 0), WRITES_LOST);
        let _other = Peer::login_with(target.portal(), &target.iqn(), 2, &OTHER).unwrap();
        assert!(TODAY.ctl_refused(&target, &["lun", "eject", "0"]).contains(OTHER[0].1));
    }
}

#[test]
fn note_of_a_replacement_makes_the_writer_stale() {
    const FLAGS: &str = "--disk disk.raw,size=2M";
    if !has_attributes() {
        return;
    }
    let archives = fixture::archives("replaced-attribute", |programs, folder| {
        let target = serve(programs, folder, FLAGS);
        write_pattern(&mut target.login(1), 1);
        target.stop();
        folder.shell("mv disk.raw.lunkeep hidden; truncate -s 2M other.raw");
        programs.target_in(folder, "image convert --force other.raw disk.raw").expect_success();
        folder.shell("rm other.raw; mv hidden disk.raw.lunkeep");
    });
    for archive in archives {
        let folder = archive.unpack();
        let target = serve(TODAY, &folder, FLAGS);
        assert_eq!(probe::flush(&mut target.login(1), 0), WRITES_LOST);
    }
}
