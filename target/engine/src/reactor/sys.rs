//! Receiving into uninitialised memory.

#![expect(unsafe_code, reason = "`BufMut` has no safe way to fill its spare capacity")]

use std::io;
use std::net::TcpStream;

use bytes::BufMut;
use rustix::net::{RecvFlags, recv};

/// Receives the available bytes into the next free chunk of `buffer`, and returns their count. Does not
/// block.
pub(super) fn receive(stream: &TcpStream, buffer: &mut impl BufMut) -> io::Result<usize> {
    // SAFETY: `recv` only writes initialised bytes to the slice, and reads none.
    let spare = unsafe { buffer.chunk_mut().as_uninit_slice_mut() };
    let ((received, _), _) = recv(stream, spare, RecvFlags::DONTWAIT)?;
    let count = received.len();
    // SAFETY: the first `count` bytes of the chunk have just been initialised.
    unsafe { buffer.advance_mut(count) };
    Ok(count)
}
