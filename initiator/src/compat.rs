//! The module paths of releases 0.1.0 and 0.1.1.

#[cfg(feature = "node")]
#[doc(hidden)]
pub mod node;

/// Re-exported at the crate root.
pub(crate) mod root {
    #[cfg(feature = "node")]
    #[doc(hidden)]
    pub use super::node;
    pub use crate::block::{delivery, io};
    pub use crate::cluster::{claim, keys, lock, membership, redirect};
    pub use crate::iscsi::{commands, session};

    /// Now `iscsi::engine`.
    pub mod engine {
        pub use crate::compat::cluster::{claim_wire, member};
        pub use crate::iscsi::engine::*;
    }
}

/// Re-exported in `block`.
pub(crate) mod block {
    #[cfg(feature = "node")]
    #[doc(hidden)]
    pub use super::cluster::redirected;
    pub use super::cluster::{claimed, locks};
}

/// Re-exported in `cluster`.
pub(crate) mod cluster {
    pub use crate::cluster::claim::driver as claimed;
    pub use crate::cluster::claim::driver::wire as claim_wire;
    pub use crate::cluster::lock::driver as locks;
    pub use crate::cluster::membership::driver as member;
    #[cfg(feature = "node")]
    #[doc(hidden)]
    pub use crate::cluster::redirect::driver as redirected;
}
