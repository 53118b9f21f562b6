//! A CD-ROM drive (MMC).

use super::*;

const EJECT: [u8; 6] = [0x1b, 0, 0, 0, 2, 0];
const LOAD: [u8; 6] = [0x1b, 0, 0, 0, 3, 0];
/// As Linux polls (`sr_get_events`).
const MEDIA_EVENT: [u8; 10] = [0x4a, 1, 0, 0, 0x10, 0, 0, 0, 8, 0];
const PROFILE: [u8; 10] = [0x46, 0, 0, 0, 0, 0, 0, 0, 8, 0];
const TOC: [u8; 10] = [0x43, 0, 0, 0, 0, 0, 0, 0, 0xff, 0];
const DISC: [u8; 10] = [0x51, 0, 0, 0, 0, 0, 0, 0, 0xff, 0];
const TRACK: [u8; 10] = [0x52, 1, 0, 0, 0, 1, 0, 0, 0xff, 0];

/// A drive with two nexuses, whose image has `blocks` of a CD-ROM and a partial one.
fn drive(blocks: u64) -> Bench {
    let bench = Bench::with(|config| (config.removable, config.medium.size) = (true, blocks * 2048 + 512));
    let mut bench = Bench { unit: bench.unit.with_type(DeviceType::Cd).unwrap(), ..bench };
    bench.attach(2);
    bench
}

fn with(mut cdb: [u8; 10], changes: &[(usize, u8)]) -> [u8; 10] {
    changes.iter().for_each(|&(at, value)| cdb[at] = value);
    cdb
}

#[test]
fn drive_reads_whole_blocks_and_has_no_commands_that_write() {
    let mut bench = drive(100);
    assert_eq!(good(bench.run(&[0x12, 0, 0, 0, 2, 0])), [0x05, 0x80]);
    assert_eq!(
        good(bench.run(&[0x12, 1, 0, 0, 0xff, 0])),
        [5, 0, 0, 7, 0, 0x80, 0x83, 0x85, 0x86, 0x87, 0x88]
    );
    assert_eq!(good(bench.run(&[0x25, 0, 0, 0, 0, 0, 0, 0, 0, 0])), [0, 0, 0, 99, 0, 0, 8, 0]);
    // A stopped drive starts by itself.
    good(bench.run(&[0x1b, 0, 0, 0, 0, 0]));
    good(bench.run(&read_cdb(Form::Twelve, 98, 2)));
    assert_eq!(bench.ops, [MediaOp::Read { offset: 98 * 2048, len: 4096 }]);
    assert_eq!(sense(bench.run(&read_cdb(Form::Ten, 100, 1))).asc, Asc::LBA_OUT_OF_RANGE);
    for cdb in [&write_cdb(Form::Ten, 0, 1)[..], &[0x04], &[0x42], &[0x83], &[0xa3, 0x0c]] {
        assert_eq!(sense(bench.run(cdb)), illegal(Asc::INVALID_OPERATION_CODE), "{cdb:02x?}");
    }
}

#[test]
fn disk_has_no_mmc_commands() {
    let mut bench = Bench::with(|config| config.removable = true);
    for cdb in [MEDIA_EVENT, PROFILE, TOC, DISC, TRACK] {
        assert_eq!(sense(bench.run(&cdb)), illegal(Asc::INVALID_OPERATION_CODE), "{cdb:02x?}");
    }
    assert_eq!(sense(bench.run(&[0x1a, 0, 0x2a, 0, 0xff, 0])).asc, Asc::INVALID_FIELD_IN_CDB);
}

#[test]
fn disc_has_one_data_track() {
    let mut bench = drive(0x1234);
    let toc = [0, 18, 1, 1, 0, 0x14, 1, 0, 0, 0, 0, 0, 0, 0x14, 0xaa, 0, 0, 0, 0x12, 0x34];
    assert_eq!(good(bench.run(&TOC)), toc);
    let lead_out = with(TOC, &[(1, 2), (6, 0xaa)]);
    assert_eq!(good(bench.run(&lead_out)), [0, 10, 1, 1, 0, 0x14, 0xaa, 0, 0, 1, 4, 10]);
    assert_eq!(good(drive(1 << 21).run(&lead_out))[8..], [0, 255, 59, 74]);
    for sessions in [with(TOC, &[(2, 1)]), with(TOC, &[(9, 0x40)])] {
        assert_eq!(good(bench.run(&sessions)), [0, 10, 1, 1, 0, 0x14, 1, 0, 0, 0, 0, 0]);
    }
    assert_eq!(good(bench.run(&DISC))[..8], [0, 32, 0x0e, 1, 1, 1, 1, 0x20]);
    let track = good(bench.run(&TRACK));
    assert_eq!((&track[..8], &track[24..28]), (&[0, 34, 1, 1, 0, 4, 1, 0][..], &[0, 0, 0x12, 0x34][..]));
    for cdb in [
        with(TOC, &[(6, 2)]),
        with(TOC, &[(2, 4)]),
        with(DISC, &[(1, 1)]),
        with(TRACK, &[(5, 2)]),
        with(TRACK, &[(1, 0), (4, 0x12), (5, 0x34)]),
        with(PROFILE, &[(1, 3)]),
        with(MEDIA_EVENT, &[(1, 0)]),
    ] {
        assert_eq!(sense(bench.run(&cdb)).asc, Asc::INVALID_FIELD_IN_CDB, "{cdb:02x?}");
    }
    good(bench.run(&EJECT));
    for cdb in [TOC, DISC, TRACK] {
        assert_eq!(sense(bench.run(&cdb)).asc, Asc::MEDIUM_NOT_PRESENT, "{cdb:02x?}");
    }
}

#[test]
fn configuration_follows_the_medium() {
    assert_eq!(good(drive(360_001).run(&PROFILE))[7], 0x10);
    let mut bench = drive(360_000);
    assert_eq!(good(bench.run(&PROFILE)), [0, 0, 0, 52, 0, 0, 0, 0x08]);
    let one = |code| with(PROFILE, &[(1, 2), (3, code), (8, 0xff)]);
    assert_eq!(good(bench.run(&one(0)))[8..], [0, 0, 3, 8, 0, 0x10, 0, 0, 0, 0x08, 1, 0]);
    assert_eq!(good(bench.run(&one(0x10)))[8..], [0, 0x10, 1, 8, 0, 0, 8, 0, 0, 1, 1, 0]);
    assert_eq!(good(bench.run(&one(0x20))), [0, 0, 0, 4, 0, 0, 0, 0x08]);
    good(bench.run(&EJECT));
    assert_eq!(good(bench.run(&PROFILE)), [0, 0, 0, 52, 0, 0, 0, 0]);
    assert_eq!(good(bench.run(&with(PROFILE, &[(1, 1)])))[3], 40);
}

#[test]
fn capabilities_page_shows_the_lock() {
    let (mut bench, page) = (drive(100), [0x1a, 0, 0x2a, 0, 11, 0]);
    assert_eq!(good(bench.run(&page))[3..], [0, 0x2a, 20, 0x08, 0, 0, 0, 0x29]);
    good(bench.run(&[0x1e, 0, 0, 0, 1, 0]));
    assert_eq!(good(bench.run(&page))[10], 0x2b);
}

#[test]
fn each_nexus_gets_the_last_media_event_once() {
    let mut bench = drive(100);
    let event = |code, status| vec![0, 6, 4, 0x10, code, status, 0, 0];
    assert_eq!(good(bench.run(&MEDIA_EVENT)), event(0, 2));
    bench.unit.eject(false).unwrap();
    // Neither another class nor the header alone takes the event.
    assert_eq!(good(bench.run(&with(MEDIA_EVENT, &[(4, 0x02)]))), [0, 2, 0x80, 0x10]);
    good(bench.run(&with(MEDIA_EVENT, &[(8, 4)])));
    assert_eq!([(); 2].map(|()| good(bench.run(&MEDIA_EVENT))), [event(3, 0), event(0, 0)]);
    good(bench.run(&LOAD));
    for nexus in [1, 2] {
        bench.nexus = NexusId(nexus);
        assert_eq!([(); 2].map(|()| good(bench.run(&MEDIA_EVENT))), [event(2, 2), event(0, 2)]);
    }
    // The drive's commands leave the unit attention for one that needs the disc.
    good(bench.run(&PROFILE));
    assert_eq!(sense(bench.run(&TOC)), Sense::unit_attention(Asc::MEDIUM_MAY_HAVE_CHANGED));
}

#[test]
fn reservation_hides_the_disc_but_not_the_drive() {
    let mut bench = drive(100);
    good(bench.run(&[0x16, 0, 0, 0, 0, 0]));
    bench.nexus = NexusId(2);
    assert_eq!(bench.run(&TOC).status, Status::ReservationConflict);
    good(bench.run(&MEDIA_EVENT));
}
