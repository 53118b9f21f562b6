//! The names and numbers that identify initiators, targets, ports and sessions.

#[doc(inline)]
pub use lunkeep_common::name::{
    Cid, InitiatorPort, IscsiName, Isid, NameError, PortalGroupTag, TargetPort, Tsih,
};
