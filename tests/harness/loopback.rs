//! Addresses for programs that cannot pick a free port themselves, or that restart on the same one.
//!
//! A port that a test finds free and releases may be taken before the program binds it: by another test, or by
//! the kernel for an outgoing connection. So each test process has a loopback address of its own, and numbers
//! its ports itself. A server that reports its address and never restarts can listen on `127.0.0.1:0`.

use std::net::{Ipv4Addr, SocketAddr};
use std::ops::Range;
use std::sync::atomic::{AtomicU16, Ordering};

/// Above the ports of common services, which may listen on all addresses, and below Linux's range for outgoing
/// connections.
const PORTS: Range<u16> = 12_000..20_000;

/// Returns an address whose TCP and UDP ports no other test uses. Each call returns another one.
pub fn own_address() -> SocketAddr {
    static NEXT_PORT: AtomicU16 = AtomicU16::new(PORTS.start);
    let port = NEXT_PORT.fetch_add(1, Ordering::Relaxed);
    assert!(PORTS.contains(&port), "this process has used all of its {} ports", PORTS.len());
    // Process ids have at most 22 bits (proc(5), pid_max), so each has its own address in 127.128.0.0/10.
    let host = Ipv4Addr::from_bits(Ipv4Addr::new(127, 128, 0, 0).to_bits() + std::process::id());
    SocketAddr::from((host, port))
}
