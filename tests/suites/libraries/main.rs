//! Tests that need only the libraries: they run in one process, with simulated or real sockets.

mod claim_model;
mod corpora;
mod engine;
mod gateway_simulation;
mod membership;
mod recovery;
