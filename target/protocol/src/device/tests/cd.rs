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
const STRUCTURE: [u8; 12] = [0xad, 0, 0, 0, 0, 0, 0, 0, 0xff, 0xff, 0, 0];
/// Two sectors from LBA 16, with their user data.
const READ_CD: [u8; 12] = [0xbe, 0, 0, 0, 0, 16, 0, 0, 2, 0x10, 0, 0];
const DVD_BLOCKS: u64 = 0x20_0000;

/// A drive with two nexuses, whose image has `blocks` of a CD-ROM and a partial one.
fn drive(blocks: u64) -> Bench {
    let bench = Bench::with(|config| (config.removable, config.medium.size) = (true, blocks * 2048 + 512));
    let mut bench = Bench { unit: bench.unit.with_type(DeviceType::Cd).unwrap(), ..bench };
    bench.attach(2);
    bench
}

fn with<const N: usize>(mut cdb: [u8; N], changes: &[(usize, u8)]) -> [u8; N] {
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
    assert_eq!(good(bench.run(&PROFILE)), [0, 0, 0, 80, 0, 0, 0, 0x08]);
    let one = |code| with(PROFILE, &[(1, 2), (3, code), (8, 0xff)]);
    assert_eq!(good(bench.run(&one(0)))[8..], [0, 0, 3, 8, 0, 0x10, 0, 0, 0, 0x08, 1, 0]);
    assert_eq!(good(bench.run(&one(0x10)))[8..], [0, 0x10, 1, 8, 0, 0, 8, 0, 0, 1, 1, 0]);
    assert_eq!(good(bench.run(&one(0x20))), [0, 0, 0, 4, 0, 0, 0, 0x08]);
    good(bench.run(&EJECT));
    assert_eq!(good(bench.run(&PROFILE)), [0, 0, 0, 80, 0, 0, 0, 0]);
    assert_eq!(good(bench.run(&with(PROFILE, &[(1, 1)])))[3], 48);
}

/// The commands and mode pages that MMC requires of a feature.
fn commands_of(feature: u16) -> Vec<Vec<u8>> {
    let page = |code| vec![0x5a, 0, code, 0, 0, 0, 0, 0, 0xff, 0];
    let event = |class| with(MEDIA_EVENT, &[(4, class)]).to_vec();
    let long = |opcode, changes: &[_]| with(with([0; 12], &[(0, opcode)]), changes).to_vec();
    match feature {
        0x0000 | 0x0001 => vec![PROFILE.into()],
        0x0002 => vec![event(0x02), vec![0x1e, 0, 0, 0, 3, 0], vec![0x1e, 0, 0, 0, 2, 0]],
        0x0003 => vec![long(0xbd, &[(9, 8)]), LOAD.into()],
        0x0010 => vec![read_cdb(Form::Ten, 0, 1).to_vec(), page(0x01)],
        0x001d => vec![READ_CD.into(), DISC.into(), TRACK.into()],
        0x001e => vec![READ_CD.into(), long(0xb9, &[(4, 2), (7, 3), (9, 0x10)]), with(TOC, &[(2, 2)]).into()],
        0x001f => [0x00, 0x01, 0x04, 0xff].map(|format| with(STRUCTURE, &[(7, format)]).into()).into(),
        0x0100 => vec![event(0x04), vec![0x1b, 0, 0, 0, 0x30, 0], page(0x1a)],
        0x0105 => vec![page(0x1d)],
        0x0107 => {
            vec![long(0xac, &[(9, 1)]), long(0xa8, &[(9, 1), (10, 0x80)]), long(0xa7, &[]), long(0xb6, &[])]
        }
        _ => panic!("feature {feature:04x}"),
    }
}

#[test]
fn each_profile_has_its_features_and_their_commands() {
    for (blocks, own) in [(100, &[0x1d, 0x1e][..]), (DVD_BLOCKS, &[0x1f])] {
        let mut bench = drive(blocks);
        let current = good(bench.run(&with(PROFILE, &[(1, 1), (8, 0xff)])));
        let starts = std::iter::successors(Some(8), |at| Some(at + 4 + usize::from(*current.get(at + 3)?)));
        let codes = starts.filter_map(|at| Some(u16::from_be_bytes(*current.get(at..)?.first_chunk()?)));
        let features = Vec::from_iter(codes);
        assert_eq!(features, [&[0, 1, 2, 3, 0x10], own, &[0x100, 0x105, 0x107]].concat());
        for cdb in features.into_iter().flat_map(commands_of) {
            assert_eq!(bench.run(&cdb).status, Status::Good, "{cdb:02x?}");
        }
    }
}

#[test]
fn only_a_dvd_has_structures() {
    let physical = good(drive(DVD_BLOCKS).run(&STRUCTURE));
    assert_eq!(physical[..16], [8, 2, 0, 0, 1, 0x0f, 1, 0, 0, 3, 0, 0, 0, 0x22, 0xff, 0xff]);
    assert_eq!(physical.len(), 2052);
    assert_eq!(sense(drive(100).run(&STRUCTURE)), illegal(Asc::INCOMPATIBLE_MEDIUM_FORMAT));
    for change in [(1, 1), (6, 1), (7, 2)] {
        assert_eq!(sense(drive(DVD_BLOCKS).run(&with(STRUCTURE, &[change]))).asc, Asc::INVALID_FIELD_IN_CDB);
    }
}

#[test]
fn read_cd_returns_the_selected_fields() {
    let mut bench = drive(100);
    assert_eq!(good(bench.run(&READ_CD)).len(), 4096);
    assert_eq!(bench.ops, [MediaOp::Read { offset: 16 * 2048, len: 4096 }]);
    assert_eq!(good(bench.run(&with(READ_CD, &[(9, 0x20)]))), [0, 2, 0x16, 1, 0, 2, 0x17, 1]);
    assert_eq!(good(bench.run(&with(READ_CD, &[(9, 0xf8)]))).len(), 2 * 2352);
    for (change, asc) in [
        ((1, 0x04), Asc::ILLEGAL_MODE_FOR_TRACK),
        ((5, 99), Asc::LBA_OUT_OF_RANGE),
        ((9, 0x90), Asc::INVALID_FIELD_IN_CDB),
        ((10, 1), Asc::INVALID_FIELD_IN_CDB),
    ] {
        assert_eq!(sense(bench.run(&with(READ_CD, &[change]))).asc, asc);
    }
}

/// The conditions of ECMA-130 §14.3 and annex A.
#[test]
fn raw_sector_passes_its_checks() {
    let data = Vec::from_iter((0..2048_u32).map(|at| (at * at / 7).to_le_bytes()[0]));
    let sector = super::super::commands::mmc::sectors::encode(16, &data, &(0..2352));
    assert_eq!((&sector[10..16], &sector[16..2064]), (&[0xff, 0, 0, 2, 0x16, 1][..], &data[..]));
    // (x¹⁶ + x¹⁵ + x² + 1)(x¹⁶ + x² + x + 1) divides the bits up to the end of the EDC.
    let bits = sector[..2068].iter().flat_map(|byte| (0..8).map(move |bit| u64::from(byte >> bit & 1)));
    assert_eq!(bits.fold(0, |rest, bit| (rest << 1 | bit) ^ ((rest >> 31) * 0x1_8001_801b)), 0);
    let columns = (0..43).map(|n| Vec::from_iter((0..26).map(|m| 43 * m + n)));
    let diagonal =
        |n: usize| (0..43).map(move |m| (44 * m + 43 * n) % 1118).chain([1118 + n, 1144 + n]).collect();
    for words in columns.chain((0..26).map(diagonal)) {
        for half in [12, 13] {
            let bytes = words.iter().map(|word| sector[half + 2 * word]);
            let sums =
                bytes.fold((0, 0), |(a, b): (u8, u8), byte| (a ^ byte, b << 1 ^ ((b >> 7) * 0x1d) ^ byte));
            assert_eq!(sums, (0, 0), "{words:?}");
        }
    }
}

#[test]
fn drive_that_starts_empty_has_nothing_to_load() {
    let mut bench = drive(100);
    bench.unit.start_empty();
    good(bench.run(&LOAD));
    assert_eq!(sense(bench.run(&TOC)).asc, Asc::MEDIUM_NOT_PRESENT);
}

#[test]
fn capabilities_page_shows_the_lock() {
    let (mut bench, page) = (drive(100), [0x1a, 0, 0x2a, 0, 11, 0]);
    assert_eq!(good(bench.run(&page))[3..], [0, 0x2a, 20, 0x0f, 0, 0, 0, 0x29]);
    good(bench.run(&[0x1e, 0, 0, 0, 1, 0]));
    assert_eq!(good(bench.run(&page))[10], 0x2b);
}

#[test]
fn each_nexus_gets_the_last_media_event_once() {
    let mut bench = drive(100);
    let event = |code, status| vec![0, 6, 4, 0x16, code, status, 0, 0];
    assert_eq!(good(bench.run(&MEDIA_EVENT)), event(0, 2));
    bench.unit.eject(false).unwrap();
    // Neither another class nor the header alone takes the event.
    assert_eq!(good(bench.run(&with(MEDIA_EVENT, &[(4, 0x40)]))), [0, 2, 0x80, 0x16]);
    assert_eq!(good(bench.run(&with(MEDIA_EVENT, &[(4, 0x04)]))), [0, 6, 2, 0x16, 0, 1, 0, 0]);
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
