//! Groups of gateway processes: forming them, moving LUNs, and fencing under faults.

mod configuration;
mod faults;
mod group;
mod images;
mod load;
mod maintenance;
mod membership;
mod numbers;
mod offline;
mod operation;
mod outages;
mod page;
mod questions;
mod resets;
mod scale;
mod single_path;
mod standbys;
