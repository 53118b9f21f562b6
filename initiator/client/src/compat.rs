//! The module paths of releases 0.1.0 and 0.1.1.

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
