//! The ways in which the target can differ from the model.

use std::fmt;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    FencedNodeWrote,
    WrongData,
    /// A command, the server or a SCSI command failed in a way that has no other kind.
    Error,
    /// A refusal names no command that keeps the state, or that command does not help.
    NoWayOn,
    /// A node is shut out that only another disk has fenced.
    ForeignFence,
    WrongIdentity,
    /// A lab was refused although its images were never parted from their state.
    NeedlessRefusal,
    /// A lab was refused that is new, or one of whose images has just been moved.
    ExpectedRefusal,
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::FencedNodeWrote => "a fenced node wrote",
            Self::WrongData => "a disk had other data",
            Self::Error => "an error",
            Self::NoWayOn => "no advice kept the state",
            Self::ForeignFence => "a disk had another's fence",
            Self::WrongIdentity => "a disk had the wrong identity",
            Self::NeedlessRefusal => "a whole lab was refused",
            Self::ExpectedRefusal => "a new lab or a moved image was refused",
        })
    }
}

#[derive(Clone)]
pub(super) struct Finding {
    pub(super) kind: Kind,
    /// The index of the step in its sequence.
    pub(super) step: usize,
    /// The name, at the upgrade, of the lab from which this one descends.
    pub(super) origin: Option<&'static str>,
    /// The commands up to the finding.
    pub(super) transcript: String,
}

/// A finding after which the model no longer knows the disk, so that the sequence ends.
pub(super) struct Fatal(pub(super) Kind, pub(super) String);
