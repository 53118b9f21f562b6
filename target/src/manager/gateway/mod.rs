//! What a server needs as one of several gateways to RBD images. The requests are in [`group`](super::group).
//!
//! Gateways share their configuration ([`config_store`], [`rollout`]), the past disks of each LUN number
//! ([`history`]), and the disks that initiators have used ([`known`]).

pub(crate) mod config_store;
pub(super) mod history;
pub(crate) mod known;
pub(super) mod rbd;
pub(super) mod renames;
pub(crate) mod rollout;
pub(crate) mod status;
