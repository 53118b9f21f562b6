//! READ CAPACITY (SBC-3 §5.15, §5.16).

use super::super::config::MediumShape;
use super::super::step::Completion;
use super::{Next, data_in};

pub(super) fn read_capacity_10(medium: &MediumShape) -> Next {
    Next::Done(Completion::data(medium.capacity().encode_10().to_vec()))
}

pub(super) fn read_capacity_16(medium: &MediumShape, reads_zero: bool, allocation_length: u32) -> Next {
    let mut capacity = medium.capacity();
    // With LBPRZ and an unmap granularity, QEMU keeps an allocation map and fills it with requests that are
    // only 512-byte aligned. With larger blocks it then fails an assertion in `iscsi_co_block_status`. It
    // ignores LBPRZ in the Logical Block Provisioning page, which stays set.
    capacity.reads_zero &= reads_zero && medium.logical_block == 512;
    Next::Done(data_in(capacity.encode_16().to_vec(), allocation_length))
}
