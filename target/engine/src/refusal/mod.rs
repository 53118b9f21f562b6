//! A refusal as data: a stable code, a cause, and remedies.
//!
//! The cause and the words of a remedy suit every front end, so they name no flag and no command. Those are
//! separate parts of a [`Remedy`], which the command line, the status page and `tgtadm` each show in their own
//! way. Typed errors become refusals through [`Explain`].

mod code;
mod remedy;

use std::error::Error;
use std::fmt::{self, Display};
use std::io;

pub use self::code::Code;
pub use self::remedy::Remedy;
use crate::image::OpenError;
use crate::image::disk::is_out_of_space;

/// The words that begin a `ctl` command, where the server's socket is not known.
pub const CTL: [&str; 2] = ["lunkeep-target", "ctl"];

/// Why something was not done, and what would help. `Display` words it for a terminal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    pub code: Code,
    pub cause: String,
    /// Alternatives, the safest first.
    pub remedies: Vec<Remedy>,
}

/// An error that can say what its code, cause and remedies are.
pub trait Explain {
    fn explain(&self) -> Refusal;
}

impl Refusal {
    pub fn new(code: Code, cause: impl ToString) -> Self {
        Self { code, cause: cause.to_string(), remedies: Vec::new() }
    }

    /// The refusal inside `error`, or else one with its message and `code`.
    pub fn of(error: &(dyn Error + 'static), code: Code) -> Self {
        if let Some(refusal) = error.downcast_ref::<Self>() {
            return refusal.clone();
        }
        if let Some(error) = error.downcast_ref::<OpenError>() {
            return error.explain();
        }
        if let Some(inner) = error.downcast_ref::<io::Error>().and_then(io::Error::get_ref) {
            return Self::of(inner, code);
        }
        Self::new(if is_out_of_space(error) { Code::NoSpace } else { code }, error)
    }

    /// Adds a remedy.
    #[must_use]
    pub fn or(mut self, remedy: Remedy) -> Self {
        self.remedies.push(remedy);
        self
    }

    /// Adds a remedy that needs only words.
    #[must_use]
    pub fn advise(self, text: impl Into<String>) -> Self {
        self.or(Remedy::advice(text))
    }

    /// Puts `subject` before the cause.
    #[must_use]
    pub fn about(self, subject: impl Display) -> Self {
        Self { cause: format!("{subject}: {}", self.cause), ..self }
    }

    /// Adds what has become of the operation to the cause.
    #[must_use]
    pub fn and(self, outcome: impl Display) -> Self {
        Self { cause: format!("{}; {outcome}", self.cause), ..self }
    }

    /// Names the LUN in the commands of the remedies.
    #[must_use]
    pub fn for_lun(mut self, lun: &str) -> Self {
        for remedy in &mut self.remedies {
            remedy.name_lun(lun);
        }
        self
    }

    /// The message for a terminal. `ctl` has the words that begin a `ctl` command for this server.
    pub fn for_terminal(&self, ctl: &[&str]) -> String {
        self.worded(|remedy| Some(remedy.for_terminal(ctl)))
    }

    /// The cause, followed by each remedy for which `word` has words.
    pub fn worded(&self, word: impl Fn(&Remedy) -> Option<String>) -> String {
        let remedies: Vec<_> = self.remedies.iter().filter_map(word).collect();
        if remedies.is_empty() {
            return self.cause.clone();
        }
        format!("{}; {}", self.cause, remedies.join(", or "))
    }
}

impl Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.for_terminal(&CTL))
    }
}

impl Error for Refusal {}

impl Explain for Refusal {
    fn explain(&self) -> Refusal {
        self.clone()
    }
}

impl Explain for OpenError {
    fn explain(&self) -> Refusal {
        let code = if is_out_of_space(self) { Code::NoSpace } else { Code::InvalidImage };
        let refusal = Refusal::new(code, self.cause());
        if self.advice().is_empty() { refusal } else { refusal.advise(self.advice()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn terminal_gets_flags_and_quoted_commands() {
        let refusal = Refusal::new(Code::OnlyCopy, "it was deleted")
            .or(Remedy::on_lun("save it", "convert", &["/my disks/a.vhdx"]))
            .or(Remedy::field("go on", "leave_snapshots"))
            .for_lun("lab/1");
        assert_eq!(
            refusal.for_terminal(&["ctl", "--socket", "/s"]),
            "it was deleted; save it: `ctl --socket /s lun convert lab/1 '/my disks/a.vhdx'`, or go on with \
             --leave-snapshots"
        );
    }

    #[test]
    fn refusal_survives_an_io_error() {
        let refusal = Refusal::new(Code::ImageInUse, "it is mounted").advise("unmount it");
        assert_eq!(Refusal::of(&io::Error::other(refusal.clone()), Code::Storage), refusal);
        assert_eq!(
            Refusal::of(&io::Error::from_raw_os_error(libc::ENOSPC), Code::Storage).code,
            Code::NoSpace
        );
    }
}
