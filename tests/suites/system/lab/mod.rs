//! The Linux kernel's initiator, in emulated guests, against `serve`; and our initiator against other targets
//! in guests.
//!
//! Every test boots its guests in its own network. docs/reference/interoperability.md lists what these tests
//! cover.

mod claims;
mod crashes;
mod devices;
mod failover;
mod fencing;
mod firmware;
mod first_light;
mod gateways;
mod guests_in_clusters;
mod imports;
mod kit;
mod leases;
mod libvirt_clusters;
mod logins;
mod paths;
mod reservations;
mod restarts;
mod root_disks;
mod targets;
mod tools;
mod virtual_machines;
mod volumes;
