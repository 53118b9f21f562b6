//! The module paths of releases 0.1.0 and 0.1.1.

/// Re-exported at the crate root.
pub(crate) mod root {
    pub use crate::block::{delivery, io};
    #[doc(hidden)]
    pub use crate::cluster::{claim, keys, lock, membership, redirect};
    #[doc(hidden)]
    pub use crate::iscsi::{commands, session};
    #[cfg(feature = "node")]
    #[doc(hidden)]
    pub use lunkeep_initiator_node::compat as node;

    /// Now `iscsi::engine`.
    pub mod engine {
        pub use crate::cluster::{claim_wire, member};
        pub use crate::iscsi::engine::*;
    }
}
