//! Words the errors of the operating system for people.

use std::error::Error;
use std::io;

use crate::refusal::Refusal;

/// Rewords the part of `refusal` that quotes the failed system call behind `error`, if there is one.
///
/// Rust adds the error's number to the system's words, and that number helps no operator.
pub(in crate::volume) fn in_plain_words(mut refusal: Refusal, error: &(dyn Error + 'static)) -> Refusal {
    let Some(number) = number_of(error) else { return refusal };
    let system = io::Error::from_raw_os_error(number);
    refusal.cause = if system.kind() == io::ErrorKind::FileTooLarge {
        refusal.cause.replace(&system.to_string(), "a file of that size is too large for its file system")
    } else {
        refusal.cause.replace(&format!(" (os error {number})"), "")
    };
    refusal
}

/// The system's number for `error`, or for the first of its sources that has one.
fn number_of(error: &(dyn Error + 'static)) -> Option<i32> {
    let own = error.downcast_ref::<io::Error>().and_then(io::Error::raw_os_error);
    own.or_else(|| number_of(error.source()?))
}

#[cfg(test)]
mod tests {
    use rustix::io::Errno;

    use super::*;
    use crate::backend::file::HostFileError;
    use crate::refusal::Explain as _;

    fn cause_of(number: Errno) -> String {
        let error = HostFileError::Io { path: "a.raw".into(), source: number.into() };
        in_plain_words(error.explain(), &error).cause
    }

    #[test]
    fn causes_have_words_and_no_numbers() {
        assert_eq!(cause_of(Errno::NOENT), "a.raw: No such file or directory");
        assert_eq!(cause_of(Errno::FBIG), "a.raw: a file of that size is too large for its file system");
    }
}
