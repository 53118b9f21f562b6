//! Tests the node daemon: its policy in simulated clusters, and real daemons on loopback.

mod cluster {
    pub(crate) mod agents;
    pub(crate) mod blocks;
    pub(crate) mod cleanup;
    pub(crate) mod copies;
    pub(crate) mod failovers;
    pub(crate) mod formatted;
    pub(crate) mod lab;
    pub(crate) mod orders;
    pub(crate) mod postgresql;
    pub(crate) mod processes;
    pub(crate) mod redirect;
    pub(crate) mod reinstall;
    pub(crate) mod relay_upgrade;
    pub(crate) mod runaways;
    pub(crate) mod scale;
    pub(crate) mod shapes;
    pub(crate) mod shared;
    pub(crate) mod simulation;
    pub(crate) mod site;
    pub(crate) mod unkillable;
    pub(crate) mod upgrade;
    pub(crate) mod visibility;
    pub(crate) mod world;
}
