//! Tests that need `lunkeep-target` as a running server: its start, its control and its SCSI behaviour.

mod control;
mod reservations;
mod robustness;
mod side_channels;
mod startup;
mod tgt;
