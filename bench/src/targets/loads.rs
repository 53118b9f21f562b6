//! The workloads, and the ratios to a baseline that the target must reach in them.

/// The state of the page cache when a measurement starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Cache {
    /// A small image is fully cached.
    Warm,
    /// A large image is fully evicted.
    Cold,
}

/// What `lunkeep-target` is compared with. Except for tgt, it serves a new differencing VHDX in every round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Baseline {
    Tgt,
    /// `lunkeep-target` on the clone's parent.
    Flat,
    /// A new qcow2 overlay behind `qemu-nbd`. The generator is then `qemu-img bench`, which speaks both protocols.
    Overlay,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Load {
    pub(crate) name: &'static str,
    pub(crate) cache: Cache,
    /// Flags of `lunkeep-initiator bench`.
    pub(crate) flags: &'static str,
    /// The minimum IOPS relative to the baseline that `--required` checks, for every format.
    pub(crate) required: Option<f64>,
    /// Whether the load is also measured with `cache=none`. Either result may then meet the requirement.
    pub(crate) direct: bool,
    pub(crate) baseline: Baseline,
}

const fn warm(name: &'static str, flags: &'static str) -> Load {
    Load { name, cache: Cache::Warm, flags, required: None, direct: false, baseline: Baseline::Tgt }
}

const fn cold(name: &'static str, flags: &'static str) -> Load {
    Load { cache: Cache::Cold, ..warm(name, flags) }
}

impl Load {
    const fn requires(self, ratio: f64) -> Self {
        Self { required: Some(ratio), ..self }
    }

    const fn on_clone(self, baseline: Baseline) -> Self {
        Self { baseline, ..self }
    }

    const fn also_direct(self) -> Self {
        Self { direct: true, ..self }
    }

    pub(crate) fn is_on_clone(&self) -> bool {
        self.baseline != Baseline::Tgt
    }

    /// Whether the load measures the first write to each sector of a clone.
    pub(crate) fn has_first_writes(&self) -> bool {
        self.is_on_clone() && self.flag("--pattern").is_some_and(|pattern| pattern.ends_with("write"))
    }

    pub(crate) fn is_sequential(&self) -> bool {
        self.flag("--pattern").is_some_and(|pattern| pattern.starts_with("seq"))
    }

    /// The value of one of the flags.
    pub(crate) fn flag(&self, name: &str) -> Option<&'static str> {
        self.flags.split_whitespace().skip_while(|flag| *flag != name).nth(1)
    }
}

#[rustfmt::skip]
pub(crate) const LOADS: &[Load] = &[
    cold("cold-randread-4k-qd1", "--pattern randread --request-size 4K --queue-depth 1").requires(1.1),
    cold("cold-randread-4k-qd32", "--pattern randread --request-size 4K --queue-depth 32").requires(2.5),
    cold("cold-randwrite-512-qd32", "--pattern randwrite --request-size 512 --queue-depth 32").requires(3.0).also_direct(),
    cold("fua-randwrite-4k-qd1", "--pattern fuawrite --request-size 4K --queue-depth 1").requires(0.95),
    cold("fua-randwrite-4k-qd32", "--pattern fuawrite --request-size 4K --queue-depth 32").requires(1.5),
    cold("clone-fua-randwrite-4k-qd1", "--pattern fuawrite --request-size 4K --queue-depth 1").on_clone(Baseline::Overlay),
    cold("clone-fua-randwrite-4k-qd32", "--pattern fuawrite --request-size 4K --queue-depth 32").requires(1.5).on_clone(Baseline::Overlay),
    cold("cold-seqread-128k-qd8", "--pattern seqread --request-size 128K --queue-depth 8").requires(2.0),
    cold("cold-seqread-1m-qd8", "--pattern seqread --request-size 1M --queue-depth 8").requires(2.0),
    cold("cold-seqwrite-128k-qd8", "--pattern seqwrite --request-size 128K --queue-depth 8").requires(1.0),
    cold("cold-seqwrite-1m-qd8", "--pattern seqwrite --request-size 1M --queue-depth 8").requires(1.0),
    warm("randread-4k-qd1", "--pattern randread --request-size 4K --queue-depth 1"),
    warm("randread-4k-qd32", "--pattern randread --request-size 4K --queue-depth 32").requires(6.0),
    warm("randwrite-4k-qd1", "--pattern randwrite --request-size 4K --queue-depth 1").requires(1.0),
    warm("randwrite-4k-qd32", "--pattern randwrite --request-size 4K --queue-depth 32").requires(4.0),
    warm("clone-randread-4k-qd32", "--pattern randread --request-size 4K --queue-depth 32").requires(0.95).on_clone(Baseline::Flat),
    warm("clone-randwrite-4k-qd32", "--pattern randwrite --request-size 4K --queue-depth 32").requires(0.7).on_clone(Baseline::Flat),
    warm("mixed-4k-qd32", "--pattern mixed --request-size 4K --queue-depth 32"),
    warm("randread-4k-qd32-digests", "--pattern randread --request-size 4K --queue-depth 32 --digests"),
    warm("randread-4k-qd32-16-sessions", "--pattern randread --request-size 4K --queue-depth 32 --sessions 16").requires(4.5),
    warm("randread-4k-qd32-256-sessions", "--pattern randread --request-size 4K --queue-depth 32 --sessions 256"),
    warm("randread-4k-qd32-750-sessions", "--pattern randread --request-size 4K --queue-depth 32 --sessions 750"),
    warm("randwrite-4k-qd256-4-sessions", "--pattern randwrite --request-size 4K --queue-depth 256 --sessions 4"),
    warm("seqread-128k-qd8", "--pattern seqread --request-size 128K --queue-depth 8").requires(1.0),
    warm("seqread-1m-qd8", "--pattern seqread --request-size 1M --queue-depth 8").requires(1.0),
    warm("seqwrite-128k-qd8", "--pattern seqwrite --request-size 128K --queue-depth 8").requires(1.0),
    warm("seqwrite-1m-qd8", "--pattern seqwrite --request-size 1M --queue-depth 8").requires(1.0),
];

/// The loads of `--quick`.
pub(crate) const QUICK: &[&str] = &["randread-4k-qd32", "randwrite-4k-qd32", "seqread-128k-qd8"];
