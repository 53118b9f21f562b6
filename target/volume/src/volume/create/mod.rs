//! Creates images from others, and removes a new image whose LUN is not served.

pub mod child;
pub mod clone;
pub mod created;
pub mod new_image;
pub(super) mod origin;
