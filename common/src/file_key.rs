//! The identity of a file, which both the image formats and the host's file operations use.

/// Identifies a file by device and inode, regardless of its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct FileKey {
    /// Device number.
    pub device: u64,
    /// Inode number.
    pub inode: u64,
}
