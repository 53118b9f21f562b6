//! Tests that need foreign programs or root: other clients, guests, Ceph, a browser and the packages.

mod ceph;
mod conformance;
mod interop;
mod lab;
mod packaging;
mod page;
mod samples;
