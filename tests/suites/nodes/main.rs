//! Tests that need both programs: the initiator, its claims and clusters of node daemons.

mod attach;
mod claims;
mod cluster;
mod initiator;
mod library;
mod reservation_conformance;
