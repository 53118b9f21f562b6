//! READ CAPACITY (SBC-3 §5.15, §5.16).

use super::super::config::MediumShape;
use super::super::step::Completion;
use super::{Next, data_in};

pub(super) fn read_capacity_10(medium: &MediumShape) -> Next {
    Next::Done(Completion::data(medium.capacity().encode_10().to_vec()))
}

pub(super) fn read_capacity_16(medium: &MediumShape, reads_zero: bool, allocation_length: u32) -> Next {
    let mut capacity = medium.capacity();
    // Report LBPRZ only for 512-byte blocks, to avoid a QEMU crash. Given LBPRZ and an unmap granularity,
    // QEMU fills an allocation map using requests that are only 512-byte aligned, and larger blocks fail an
    // assertion in `iscsi_co_block_status`. LBPRZ stays set in the Logical Block Provisioning page, where
    // QEMU ignores it.
    capacity.reads_zero &= reads_zero && medium.logical_block == 512;
    Next::Done(data_in(capacity.encode_16().to_vec(), allocation_length))
}
