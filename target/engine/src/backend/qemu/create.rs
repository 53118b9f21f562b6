//! Creates an empty qcow2 image, as described in QEMU's `docs/interop/qcow2`.
//!
//! `qemu-img create` cannot do it, because the file is already locked.

use std::io;

use crate::image::BlockFile;

/// QEMU's `QCOW_MAX_L1_SIZE`, in bytes.
const L1_LEN_MAX: u64 = 32 << 20;
/// The header of version 3, with the compression type and its padding.
const HEADER_LEN: usize = 112;

/// The incompatible features that are options: the compression type and extended L2 entries.
const COMPRESSION: u64 = 8;
const EXTENDED_L2: u64 = 16;
/// A compatible feature.
const LAZY_REFCOUNTS: u64 = 1;

/// The options of `qemu-img create` that a header records.
#[derive(Clone, Copy, Debug)]
#[doc(hidden)]
pub struct Qcow2Options {
    version: u32,
    cluster_bits: u32,
    incompatible: u64,
    compatible: u64,
    refcount_order: u32,
    compression: u8,
}

impl Default for Qcow2Options {
    fn default() -> Self {
        Self {
            version: 3,
            cluster_bits: 16,
            incompatible: 0,
            compatible: 0,
            refcount_order: 4,
            compression: 0,
        }
    }
}

impl Qcow2Options {
    /// The options of the image in `file`.
    pub fn of(file: &dyn BlockFile) -> io::Result<Self> {
        let field = |offset| {
            let mut bytes = [0; 4];
            file.read_exact_at(&mut bytes, offset).map(|()| u32::from_be_bytes(bytes))
        };
        let mut options = Self { version: field(4)?, cluster_bits: field(20)?, ..Self::default() };
        if options.version == 3 {
            // The features are in the lower halves of their fields.
            options.incompatible = u64::from(field(76)?) & (COMPRESSION | EXTENDED_L2);
            options.compatible = u64::from(field(84)?) & LAZY_REFCOUNTS;
            options.refcount_order = field(96)?;
        }
        if options.incompatible & COMPRESSION != 0 {
            options.compression = field(104)?.to_be_bytes()[0];
        }
        let is_valid = (2..=3).contains(&options.version)
            && (9..=21).contains(&options.cluster_bits)
            && options.refcount_order <= 6;
        if is_valid { Ok(options) } else { Err(io::Error::other("its qcow2 header is not valid")) }
    }

    /// Refcounts of one for `count` clusters. Those below a byte start at its least significant bit, and the
    /// others are big-endian.
    fn refcounts(&self, count: u64) -> Vec<u8> {
        let bits = 1_usize << self.refcount_order;
        let count = usize::try_from(count).unwrap_or_default();
        let mut bytes = vec![0; (count * bits).div_ceil(8)];
        for index in 0..count {
            if bits < 8 {
                bytes[index * bits / 8] |= 1 << (index * bits % 8);
            } else {
                bytes[(index + 1) * bits / 8 - 1] = 1;
            }
        }
        bytes
    }
}

/// Writes an image of `size` bytes to the empty `file`, and syncs it.
#[doc(hidden)]
pub fn create_qcow2(file: &dyn BlockFile, size: u64, options: &Qcow2Options) -> io::Result<()> {
    let cluster = 1_u64 << options.cluster_bits;
    let l2_entry_len = if options.incompatible & EXTENDED_L2 == 0 { 8 } else { 16 };
    let l1_span = cluster * (cluster / l2_entry_len);
    let l1_entries = size.div_ceil(l1_span);
    if l1_entries > L1_LEN_MAX / 8 {
        let limit = lunkeep_common::config::size::display(l1_span.saturating_mul(L1_LEN_MAX / 8));
        return Err(io::Error::other(format!("a qcow2 image holds at most {limit}")));
    }
    let l1_clusters = (l1_entries * 8).div_ceil(cluster);

    // The header, the refcount table, the refcount blocks and the L1 table follow each other. The blocks must
    // also count themselves and their table.
    let refcounts_per_block = (cluster * 8) >> options.refcount_order;
    let table_clusters = |blocks: u64| (blocks * 8).div_ceil(cluster);
    let clusters = |blocks: u64| 1 + table_clusters(blocks) + blocks + l1_clusters;
    let mut blocks = 1;
    while blocks * refcounts_per_block < clusters(blocks) {
        blocks += 1;
    }
    let first_block = (1 + table_clusters(blocks)) * cluster;
    let l1_table = first_block + blocks * cluster;

    let mut header = [0; HEADER_LEN];
    let mut put = |offset: usize, bytes: &[u8]| header[offset..offset + bytes.len()].copy_from_slice(bytes);
    let narrow = |number: u64| u32::try_from(number).unwrap_or(u32::MAX).to_be_bytes();
    put(0, b"QFI\xfb");
    put(4, &options.version.to_be_bytes());
    put(20, &options.cluster_bits.to_be_bytes());
    put(24, &size.to_be_bytes());
    put(36, &narrow(l1_entries));
    put(40, &l1_table.to_be_bytes());
    put(48, &cluster.to_be_bytes());
    put(56, &narrow(table_clusters(blocks)));
    if options.version == 3 {
        put(72, &options.incompatible.to_be_bytes());
        put(80, &options.compatible.to_be_bytes());
        put(96, &options.refcount_order.to_be_bytes());
        put(100, &narrow(HEADER_LEN as u64));
        put(104, &[options.compression]);
    }
    let mut table = Vec::new();
    for block in 0..blocks {
        table.extend((first_block + block * cluster).to_be_bytes());
    }
    file.set_len(clusters(blocks) * cluster)?;
    file.write_all_at(&header, 0)?;
    file.write_all_at(&table, cluster)?;
    file.write_all_at(&options.refcounts(clusters(blocks)), first_block)?;
    file.sync_data()
}
