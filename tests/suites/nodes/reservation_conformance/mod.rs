//! Tests of the initiator's reservation conformance suite: Lunkeep must pass it, tgt's results are reported,
//! and injected target bugs must be detected.

mod explanations;
mod faults;
mod program;
mod served;
mod targets;
