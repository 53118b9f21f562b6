//! Tests the server with a byte-level client over an in-memory pipe.

mod batches;
mod handshake;
mod hostile;
mod requests;
mod sockets;

use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::connection::{Timeouts, serve_with_timeouts};
use super::{ConnectionError, Export};
use crate::block::BlockDevice;
use crate::block::testing::MemoryDevice;

const OPTION_MAGIC: u64 = 0x4948_4156_454f_5054;

fn export(device: &MemoryDevice) -> Export {
    let device: Arc<dyn BlockDevice> = Arc::new(device.clone());
    Export { name: "disk".into(), description: "a disk".into(), read_only: false, device }
}

/// A test client, and the task that serves it.
struct Client {
    stream: DuplexStream,
    served: JoinHandle<Result<(), ConnectionError>>,
    end: CancellationToken,
}

type OptionAnswer = (u32, Vec<u8>);

impl Client {
    /// Connects without sending anything.
    fn connect(export: Export) -> Self {
        let limit = Duration::from_secs(60);
        Self::with_timeouts(export, Timeouts { handshake: limit, replies: limit })
    }

    /// Connects to a server with custom timeouts.
    fn with_timeouts(export: Export, timeouts: Timeouts) -> Self {
        Self::among(vec![export], timeouts)
    }

    /// Connects to a server with several exports.
    fn among(exports: Vec<Export>, timeouts: Timeouts) -> Self {
        let (stream, server) = tokio::io::duplex(1 << 16);
        let end = CancellationToken::new();
        let until = end.clone();
        let served =
            tokio::spawn(async move { serve_with_timeouts(server, &exports, &until, timeouts).await });
        Self { stream, served, end }
    }

    /// Connects, reads the greeting and sends `flags`.
    async fn greeted(export: Export, flags: u32) -> Self {
        Self::connect(export).greet(flags).await
    }

    async fn greet(mut self, flags: u32) -> Self {
        let client = &mut self;
        let greeting = client.read(18).await;
        assert_eq!(greeting, b"NBDMAGICIHAVEOPT\0\x03");
        client.stream.write_u32(flags).await.unwrap();
        self
    }

    /// Connects and enters the transmission phase.
    async fn ready(export: Export, structured: bool) -> Self {
        let mut client = Self::greeted(export, 3).await;
        if structured {
            assert_eq!(client.option(8, &[]).await, [(1, vec![])]);
            client.option(10, &contexts("", &["base:allocation"])).await;
        }
        let answers = client.option(7, &info("", &[])).await;
        assert_eq!(answers.last().unwrap().0, 1, "{answers:?}");
        client
    }

    async fn read(&mut self, len: usize) -> Vec<u8> {
        let mut bytes = vec![0; len];
        let read = self.stream.read_exact(&mut bytes);
        tokio::time::timeout(Duration::from_secs(30), read)
            .await
            .expect("an answer")
            .expect("the connection");
        bytes
    }

    async fn send_option(&mut self, option: u32, data: &[u8]) {
        let mut bytes = OPTION_MAGIC.to_be_bytes().to_vec();
        bytes.extend(option.to_be_bytes());
        bytes.extend(u32::try_from(data.len()).unwrap().to_be_bytes());
        bytes.extend(data);
        self.stream.write_all(&bytes).await.unwrap();
    }

    /// Sends an option and returns all its replies.
    async fn option(&mut self, option: u32, data: &[u8]) -> Vec<OptionAnswer> {
        self.send_option(option, data).await;
        let mut answers = Vec::new();
        loop {
            let head = self.read(20).await;
            assert_eq!(head[..8], 0x0003_e889_0455_65a9_u64.to_be_bytes());
            assert_eq!(head[8..12], option.to_be_bytes());
            let kind = u32::from_be_bytes(head[12..16].try_into().unwrap());
            let len = u32::from_be_bytes(head[16..20].try_into().unwrap());
            let data = self.read(len as usize).await;
            answers.push((kind, data));
            if kind == 1 || kind >= 1 << 31 {
                return answers;
            }
        }
    }

    async fn request(&mut self, flags: u16, kind: u16, cookie: u64, offset: u64, len: u32, data: &[u8]) {
        let mut bytes = 0x2560_9513_u32.to_be_bytes().to_vec();
        bytes.extend(flags.to_be_bytes());
        bytes.extend(kind.to_be_bytes());
        bytes.extend(cookie.to_be_bytes());
        bytes.extend(offset.to_be_bytes());
        bytes.extend(len.to_be_bytes());
        bytes.extend(data);
        self.stream.write_all(&bytes).await.unwrap();
    }

    /// Cookie and error of a simple reply.
    async fn simple(&mut self) -> (u64, u32) {
        let head = self.read(16).await;
        assert_eq!(head[..4], 0x6744_6698_u32.to_be_bytes());
        let errno = u32::from_be_bytes(head[4..8].try_into().unwrap());
        (u64::from_be_bytes(head[8..].try_into().unwrap()), errno)
    }

    /// Cookie, type and payload of the only chunk of a structured reply.
    async fn chunk(&mut self) -> (u64, u16, Vec<u8>) {
        let head = self.read(20).await;
        assert_eq!(head[..6], [0x66, 0x8e, 0x33, 0xef, 0, 1], "expected a structured reply with DONE set");
        let kind = u16::from_be_bytes(head[6..8].try_into().unwrap());
        let cookie = u64::from_be_bytes(head[8..16].try_into().unwrap());
        let len = u32::from_be_bytes(head[16..].try_into().unwrap());
        (cookie, kind, self.read(len as usize).await)
    }

    /// Sends a request without a payload, and returns the error code of its structured reply.
    async fn errno(&mut self, flags: u16, kind: u16, offset: u64, len: u32) -> u32 {
        self.request(flags, kind, 9, offset, len, &[]).await;
        match self.chunk().await {
            (9, 0x8001, payload) => u32::from_be_bytes(payload[..4].try_into().unwrap()),
            (9, _, _) => 0,
            other => panic!("{other:?}"),
        }
    }

    /// Closes the client's end, and returns the server's result.
    async fn ended(self) -> Result<(), ConnectionError> {
        drop(self.stream);
        tokio::time::timeout(Duration::from_secs(30), self.served).await.expect("the server hung").unwrap()
    }
}

fn text(text: &str) -> Vec<u8> {
    [&u32::try_from(text.len()).unwrap().to_be_bytes()[..], text.as_bytes()].concat()
}

fn info(name: &str, asked: &[u16]) -> Vec<u8> {
    let mut data = text(name);
    data.extend(u16::try_from(asked.len()).unwrap().to_be_bytes());
    asked.iter().for_each(|kind| data.extend(kind.to_be_bytes()));
    data
}

fn contexts(name: &str, queries: &[&str]) -> Vec<u8> {
    let mut data = text(name);
    data.extend(u32::try_from(queries.len()).unwrap().to_be_bytes());
    queries.iter().for_each(|query| data.extend(text(query)));
    data
}
