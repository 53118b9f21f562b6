//! A hostile or broken peer can end its own connection, but harm nothing else.
//!
//! Every test has a bystander: a session on another LUN that keeps writing and verifying. At the end it must
//! have made progress without errors, and the process must be running, without a panic and with bounded
//! memory.

mod bystander;
mod flood;
mod hostile;
mod login;
mod startup;
