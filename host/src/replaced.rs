//! A note on a disk image that its content was replaced.
//!
//! A command that replaces a stopped disk's content records that in the disk's state. It cannot if that state is
//! inside a container, or if the command is the initiator's. So it leaves this extended attribute, and the next
//! server makes the record.

use std::fs::File;
use std::io;

use rustix::fs::{XattrFlags, fgetxattr, fremovexattr, fsetxattr};

/// The attribute that a target gives to each image that it opens for writing.
pub const MARK: &str = "user.lunkeep.lun";
const NOTE: &str = "user.lunkeep.replaced";

/// Leaves the note on `file`, if a target has served it.
///
/// # Errors
/// Fails if the note cannot be made durable.
pub fn note(file: &File) -> io::Result<()> {
    if has_attribute(file, MARK) { write_note(file) } else { Ok(()) }
}

/// Whether `file` has the note.
#[must_use]
pub fn is_noted(file: &File) -> bool {
    has_attribute(file, NOTE)
}

/// Gives the note of `file`, if it has one, to the file that is about to take its place.
///
/// # Errors
/// As [`note`].
pub fn pass_on(file: &File, successor: &File) -> io::Result<()> {
    if is_noted(file) { write_note(successor) } else { Ok(()) }
}

/// Removes the note, after the disk's state has recorded the replacement.
///
/// # Errors
/// Fails if there is none, or on an I/O error.
pub fn acknowledge(file: &File) -> io::Result<()> {
    fremovexattr(file, NOTE)?;
    file.sync_all()
}

fn has_attribute(file: &File, name: &str) -> bool {
    fgetxattr(file, name, &mut [0_u8; 0][..]).is_ok()
}

/// Leaves the note on `file`, even if no target has served it.
///
/// # Errors
/// As [`note`], or if the file system has no extended attributes.
pub fn write_note(file: &File) -> io::Result<()> {
    fsetxattr(file, NOTE, b"1", XattrFlags::empty())?;
    file.sync_all()
}
