//! The node daemon: groups of LUNs and resources that run on one node of a cluster at a time, and move when
//! it fails.
//!
//! ```text
//! error              why a daemon ends
//! settings           the configuration
//! networks           which networks work, and the advice about those that do not
//! agent, ocf         conventions of OCF agents and systemd
//! outcome            how a resource's programs end, and why operations fail
//! policy  (pure)     placement, and each group's state machine
//! storage            the LUNs of a group: sessions, claims, sockets for its resources
//! runner             its resources: started, watched and stopped through the group's guard
//! guard              a process for each group, which kills and stops its resources when the daemon is silent
//! cleanup, watchdog  stopping what a guard or an earlier daemon has left; resetting the node if that fails
//! checks, readiness  what a takeover would need from this node; whether each group would survive its owner
//! status, journal    the cluster's state, and the event log
//! metrics            both of them for Prometheus
//! control            the control socket
//! desired_state      stored commands and blocks
//! preflight          checks before a start
//! daemon             the task that joins them all
//! ```

mod agent;
mod checks;
mod cleanup;
pub mod control;
pub mod daemon;
mod desired_state;
mod error;
pub mod guard;
pub mod journal;
mod metrics;
mod networks;
mod ocf;
pub mod outcome;
pub mod policy;
pub mod preflight;
mod readiness;
pub mod relay;
mod runner;
pub mod settings;
mod sockets;
pub mod status;
mod storage;
mod watchdog;
