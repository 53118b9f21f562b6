//! Programs and files of each release keep working (docs/reference/formats.md).

mod backup;
mod cache_record;
mod cluster;
mod devices;
mod examples;
mod fences;
mod fixture;
mod history;
mod images;
mod initiator;
mod interface;
mod labs;
mod metadata_area;
mod mount_points;
mod moves;
mod nbd_writes;
mod outside;
mod relocate;
mod snapshots;
mod target_state;
mod tools;
mod vhd_conformance;
mod writers;
mod written;
