//! RBD images and gateway groups, on a real Ceph cluster.

mod convert;
mod gateways;
mod headers;
mod lab;
mod serving;
