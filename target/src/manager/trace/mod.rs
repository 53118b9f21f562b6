//! Formats the engine's trace of a session as text ([`pdu_text`]) and for Wireshark ([`pcap`]).

pub mod pcap;
pub mod pdu_text;
