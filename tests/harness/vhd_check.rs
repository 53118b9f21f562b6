//! Checks a closed VHD against the specification and against what `vhd-util check` and DiscUtils require,
//! independently of the code under test.

/// The big-endian number of `len` bytes at `at`.
pub fn number(bytes: &[u8], at: usize, len: usize) -> usize {
    bytes[at..][..len].iter().fold(0, |value, byte| value << 8 | usize::from(*byte))
}

/// The ones' complement of the sum of `bytes`.
pub fn checksum(bytes: &[u8]) -> u32 {
    !bytes.iter().map(|byte| u32::from(*byte)).sum::<u32>()
}

fn is_zero(bytes: &[u8]) -> bool {
    bytes.iter().all(|byte| *byte == 0)
}

/// Returns the first fault of the file `bytes`.
pub fn fault(bytes: &[u8]) -> Option<&'static str> {
    check(bytes).err()
}

fn check(bytes: &[u8]) -> Result<(), &'static str> {
    let require = |holds: bool, fault| if holds { Ok(()) } else { Err(fault) };
    let (body, footer) = bytes.split_at(bytes.len() - 512);
    let sum = checksum(&[&footer[..64], &footer[68..]].concat());
    require(footer.starts_with(b"conectix") && footer[64..68] == sum.to_be_bytes(), "invalid footer")?;
    // Byte 85 is Xen's flag for a hidden disk.
    require(is_zero(&footer[86..]), "reserved bytes of the footer are used")?;
    if footer[63] == 2 {
        return require(number(footer, 48, 8) == body.len(), "a fixed disk has the wrong length");
    }
    require(body.starts_with(footer), "the footers differ")?;
    let header = &body[number(footer, 16, 8)..][..1024];
    require(is_zero(&header[768..]), "reserved bytes of the header are used")?;
    let mut after_name = header[64..576].chunks(2).skip_while(|unit| !is_zero(unit));
    require(after_name.all(is_zero), "bytes follow the parent's name")?;
    let table = number(header, 16, 8);
    let entries = number(header, 28, 4);
    let blocks = number(footer, 48, 8).div_ceil(number(header, 32, 4));
    let place = |block: usize| Some(number(body, table + block * 4, 4)).filter(|at| *at != 0xffff_ffff);
    let mut end = table + (entries * 4).next_multiple_of(512);
    if footer[28..31] == *b"tap" {
        require(body[end..].starts_with(b"tdbatmap"), "the block map is missing")?;
        let start = number(body, end + 8, 8);
        let map = &body[start..][..number(body, end + 16, 4) * 512];
        require(map.len() * 8 >= entries, "the block map is too short")?;
        require(body[end + 24..][..4] == checksum(map).to_be_bytes(), "the block map has a wrong checksum")?;
        let is_full = |block| place(block).is_some_and(|at| body[at * 512..][..512] == [0xff; 512]);
        let mut marked = (0..entries).filter(|block| map[block / 8] & (0x80 >> (block % 8)) != 0);
        require(marked.all(is_full), "the block map has a block that is not full")?;
        end = start + map.len();
    } else {
        require(entries == blocks, "the table has spare entries")?;
    }
    for locator in header[576..768].chunks(24).filter(|locator| !is_zero(locator)) {
        end = end.max(number(locator, 16, 8) + number(locator, 4, 4));
    }
    require((0..blocks).filter_map(place).all(|at| at * 512 >= end), "a block precedes metadata")
}
