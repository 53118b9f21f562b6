//! Named locks on a shared LUN.
//!
//! [`Machine`] is the state machine, which does no I/O. [`Locks`] runs it on a claimed LUN.

#[doc(hidden)]
pub mod driver;
#[doc(hidden)]
pub mod machine;

#[doc(inline)]
pub use driver::{AcquireError, FailureDetector, Lock, LockLun, LockSpace, Locks, LocksConfig, Recover};
#[doc(inline)]
pub use machine::{
    Answer, Area, Bucket, BucketError, Command, CommandId, Config, Entry, Event, Listed, LockError, Machine,
    Mode, NameError, Pace, RequestId, Resource, Span, Standing, list,
};
