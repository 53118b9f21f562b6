//! Creates images from others, and removes a new image whose LUN is not served.

pub(crate) mod child;
pub(crate) mod clone;
pub(crate) mod created;
