//! INQUIRY: every page byte by byte.

use super::*;

fn page(bench: &mut Bench, code: u8) -> String {
    hex(&good(bench.run(&[0x12, 1, code, 0xff, 0xff, 0])))
}

#[test]
fn standard_data_matches_snapshot() {
    insta::assert_snapshot!("standard", hex(&good(Bench::new().run(&[0x12, 0, 0, 0xff, 0xff, 0]))));
}

#[test]
fn thin_vpd_pages_match_snapshots() {
    let mut bench = Bench::new();
    for code in [0x00, 0x80, 0x83, 0x8f, 0xb0, 0xb1, 0xb2] {
        insta::assert_snapshot!(format!("thin_{code:02x}"), page(&mut bench, code));
    }
}

#[test]
fn thick_vpd_pages_omit_unmap() {
    let mut bench = Bench::with(|config| {
        config.medium.thin = false;
        config.medium.logical_block = 4096;
    });
    for code in [0xb0, 0xb2] {
        insta::assert_snapshot!(format!("thick_4096_{code:02x}"), page(&mut bench, code));
    }
}

#[test]
fn unmap_granularity_is_capped() {
    for (allocation_unit, reported) in
        [(64 << 10, 128), (1 << 20, 2048), (2 << 20, 2048), (32 << 20, 2048), (256 << 20, 2048)]
    {
        let mut bench = Bench::with(|config| config.medium.allocation_unit = allocation_unit);
        let data = good(bench.run(&[0x12, 1, 0xb0, 0xff, 0xff, 0]));
        assert_eq!(u32::from_be_bytes(data[28..32].try_into().unwrap()), reported);
    }
}

#[test]
fn thin_disks_report_unmap_granularity() {
    for (block, allocation_unit, blocks) in
        [(512, 512, 1_u32), (4096, 512, 1), (4096, 4096, 1), (4096, 32 << 20, 256)]
    {
        let mut bench = Bench::with(|config| {
            config.medium.logical_block = block;
            config.medium.physical_block = 4096;
            config.medium.allocation_unit = allocation_unit;
        });
        let data = good(bench.run(&[0x12, 1, 0xb0, 0xff, 0xff, 0]));
        // OPTIMAL UNMAP GRANULARITY; UGAVALID and UNMAP GRANULARITY ALIGNMENT.
        assert_eq!((&data[28..32], &data[32..36]), (&blocks.to_be_bytes()[..], &[0x80, 0, 0, 0][..]));
    }
}

#[test]
fn supported_vpd_pages_list_matches_readable_pages() {
    let mut bench = Bench::new();
    let listed = good(bench.run(&[0x12, 1, 0, 0xff, 0xff, 0]))[4..].to_vec();
    for code in 0..=0xff {
        let completion = bench.run(&[0x12, 1, code, 0xff, 0xff, 0]);
        if listed.contains(&code) {
            let data = good(completion);
            assert_eq!((data[0], data[1]), (0, code));
            assert_eq!(usize::from(u16::from_be_bytes([data[2], data[3]])), data.len() - 4);
        } else {
            assert_eq!(sense(completion), Sense::invalid_field_in_cdb(2, None));
        }
    }
}

#[test]
fn long_naa_designator_is_not_truncated() {
    let naa: Vec<u8> = (0x60..0x70).collect();
    let mut bench = Bench::with(|config| config.identity.naa = naa.clone());
    let data = good(bench.run(&[0x12, 1, 0x83, 0xff, 0xff, 0]));
    assert!(data.windows(20).any(|part| part[..4] == [1, 3, 0, 16] && part[4..] == naa));
}
