//! RBD images and gateway groups, on a real Ceph cluster.

#[path = "ceph/convert.rs"]
mod convert;
#[path = "ceph/gateways/mod.rs"]
mod gateways;
#[path = "ceph/headers.rs"]
mod headers;
#[path = "ceph/lab.rs"]
mod lab;
#[path = "ceph/serving.rs"]
mod serving;
#[path = "ceph/simulation.rs"]
mod simulation;
