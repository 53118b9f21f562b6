//! Tests the node daemon: its policy in simulated clusters, and real daemons on loopback.

mod agents;
mod blocks;
mod cleanup;
mod copies;
mod failovers;
mod fixture;
mod formatted;
mod orders;
mod pair;
mod postgresql;
mod processes;
mod readiness;
mod redirect;
mod reinstall;
mod relay_upgrade;
mod reload;
mod runaways;
mod scale;
mod shapes;
mod shared;
mod simulation;
mod site;
mod unkillable;
mod upgrade;
mod visibility;
mod world;
