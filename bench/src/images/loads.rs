//! The workloads and image formats.
//!
//! The access pattern is that of `qemu-img bench`: request n goes to offset n times the step, modulo the
//! image size. A step of one block allocates a new block each time. A step unrelated to the size gives a
//! pseudo-random pattern.

use lunkeep_target::image::Format;

const KIB: u64 = 1 << 10;
pub(crate) const MIB: u64 = 1 << 20;

/// A workload.
#[derive(Debug)]
pub(crate) struct Load {
    pub(crate) name: &'static str,
    /// Disk size in bytes.
    pub(crate) size: u64,
    /// Whether the image is fully allocated beforehand.
    pub(crate) full: bool,
    pub(crate) write: bool,
    pub(crate) request: u64,
    pub(crate) step: u64,
    pub(crate) count: u64,
    /// Queue depth.
    pub(crate) depth: u64,
    /// Requests between flushes, or zero for no flushes.
    pub(crate) flush: u64,
}

const FULL: u64 = 512 * MIB;
/// The offset step for pseudo-random access: an odd multiple of 4 KiB, about 1.5 times `FULL`, so that
/// consecutive requests are far apart.
const JUMP: u64 = 195_563 * 4 * KIB;

const NEW: Load = Load {
    name: "4 KiB into new blocks, 1",
    size: 8192 * MIB,
    full: false,
    write: true,
    request: 4 * KIB,
    step: 2 * MIB,
    count: 1000,
    depth: 1,
    flush: 0,
};
const RANDOM: Load =
    Load { name: "random 4 KiB write, 1", size: FULL, full: true, step: JUMP, count: 40_000, ..NEW };
const SEQUENTIAL: Load =
    Load { name: "sequential 1 MiB write, again", request: MIB, step: MIB, count: 4096, ..RANDOM };

pub(crate) const LOADS: [Load; 9] = [
    NEW,
    Load { name: "4 KiB into new blocks, 16", depth: 16, ..NEW },
    Load { name: "4 KiB into new blocks, 1, flush each 16", flush: 16, ..NEW },
    RANDOM,
    Load { name: "random 4 KiB write, 16", depth: 16, ..RANDOM },
    Load { name: "random 4 KiB write, 1, flush each 16", flush: 16, count: 8000, ..RANDOM },
    // A single pass, because QEMU wraps around at the end of the disk.
    Load { name: "sequential 1 MiB write, new", full: false, size: 2 * FULL, count: 1023, ..SEQUENTIAL },
    SEQUENTIAL,
    Load { name: "sequential 1 MiB read", write: false, count: 8192, ..SEQUENTIAL },
];

/// A format, its name in QEMU, and the options with which QEMU creates the image.
#[derive(Debug)]
pub(crate) struct Kind {
    pub(crate) format: Format,
    pub(crate) qemu: &'static str,
    pub(crate) options: &'static str,
}

pub(crate) const KINDS: [Kind; 3] = [
    Kind { format: Format::Vhdx, qemu: "vhdx", options: "subformat=dynamic,block_size=2M" },
    Kind { format: Format::Vhd, qemu: "vpc", options: "subformat=dynamic,force_size=on" },
    Kind { format: Format::Raw, qemu: "raw", options: "" },
];

/// The implementation that runs a load.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Program {
    Ours,
    Qemu,
}

pub(crate) const PROGRAMS: [Program; 2] = [Program::Ours, Program::Qemu];
