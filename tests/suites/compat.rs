//! Programs and files of the released version keep working.
