//! Error recovery between the initiator's and the target's sessions, over a network that corrupts, drops and
//! disconnects.

mod simulation;
mod sockets;
mod world;
