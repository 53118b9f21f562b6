//! How requests and replies are cut into system calls.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll};

use lunkeep_common::nbd_wire::{Command, Request, simple_reply};
use tokio::io::{AsyncWrite, BufReader};

use super::super::negotiation::Negotiated;
use super::super::transmission::transmit;
use super::*;
use crate::block::{Answer, Event, Geometry, Io};

/// Records each send call, of which it accepts at most `most` bytes.
struct Socket {
    most: usize,
    calls: Vec<Vec<u8>>,
}

impl AsyncWrite for Socket {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let call: Vec<u8> = slices.iter().flat_map(|slice| slice.iter().copied()).take(self.most).collect();
        let len = call.len();
        self.calls.push(call);
        Poll::Ready(Ok(len))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

/// Completes its requests in another task, as a session does.
struct Deferred(MemoryDevice);

impl BlockDevice for Deferred {
    fn geometry(&self) -> Geometry {
        self.0.geometry()
    }

    fn submit(&self, io: Io) -> Answer {
        let task = tokio::spawn(self.0.submit(io));
        Box::pin(async { task.await.unwrap() })
    }

    fn events(&self) -> tokio::sync::broadcast::Receiver<Event> {
        self.0.events()
    }
}

const BLOCKS: u8 = 16;

/// Sends a request for each block, in pieces of at most `most` bytes. Returns the server's send calls.
async fn exchange(device: &MemoryDevice, command: Command, most: usize) -> Vec<Vec<u8>> {
    let mut input = Vec::new();
    for block in 0..BLOCKS {
        let cookie = u64::from(block);
        input.extend(Request { flags: 0, command, cookie, offset: cookie * 512, len: 512 }.encode());
        if command == Command::Write {
            input.extend([block; 512]);
        }
    }
    input.extend(Request { flags: 0, command: Command::Disconnect, cookie: 0, offset: 0, len: 0 }.encode());
    let (mut client, reader) = tokio::io::duplex(most);
    tokio::spawn(async move { client.write_all(&input).await.unwrap() });
    let mut socket = Socket { most, calls: Vec::new() };
    let export = Export { device: Arc::new(Deferred(device.clone())), ..export(device) };
    let negotiated = Negotiated { structured: false, allocation: false };
    let end = CancellationToken::new();
    transmit(BufReader::new(reader), &mut socket, &export, negotiated, &end, Duration::MAX).await.unwrap();
    socket.calls
}

#[tokio::test]
async fn requests_that_arrive_together_are_answered_in_one_call() {
    let device = MemoryDevice::new(512, 64);
    for command in [Command::Write, Command::Read] {
        assert_eq!(exchange(&device, command, 1 << 16).await.len(), 1, "{command:?}");
    }
}

#[tokio::test]
async fn result_does_not_depend_on_where_the_stream_is_cut() {
    for most in [1, 15, 16, 27, 28, 29, 527, 528, 529, 540, 541, 3000] {
        let device = MemoryDevice::new(512, 64);
        let written = exchange(&device, Command::Write, most).await.concat();
        assert_eq!(written, (0..BLOCKS).flat_map(|block| simple_reply(block.into(), 0)).collect::<Vec<_>>());
        let reply = |block: u8| simple_reply(block.into(), 0).into_iter().chain([block; 512]);
        let read = exchange(&device, Command::Read, most).await.concat();
        assert_eq!(read, (0..BLOCKS).flat_map(reply).collect::<Vec<_>>(), "pieces of {most}");
    }
}
