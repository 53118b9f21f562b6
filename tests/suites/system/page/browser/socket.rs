//! The client's side of a WebSocket (RFC 6455), as far as a browser's remote control needs it.

use std::io::{Read, Write};
use std::net::TcpStream;

use lunkeep_tests::process::TIMEOUT;

pub(super) struct Socket {
    stream: TcpStream,
}

impl Socket {
    /// Connects to `ADDRESS/PATH`.
    pub(super) fn connect(url: &str) -> Self {
        let (address, path) = url.split_once('/').expect("a path");
        let mut stream = TcpStream::connect(address).expect("the browser's port");
        stream.set_nodelay(true).expect("socket option");
        stream.set_read_timeout(Some(TIMEOUT)).expect("socket option");
        // RFC 6455: any 16-byte key is valid. The response is ignored.
        let request = format!(
            "GET /{path} HTTP/1.1\r\nHost: {address}\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\
             Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\nSec-WebSocket-Version: 13\r\n\r\n"
        );
        stream.write_all(request.as_bytes()).expect("the browser reads");
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            let mut byte = [0];
            stream.read_exact(&mut byte).expect("the browser answers");
            head.push(byte[0]);
        }
        Self { stream }
    }

    /// Sends one text frame. A client must mask it (RFC 6455 §5.2); Firefox rejects a mask of zeros.
    pub(super) fn send(&mut self, text: &[u8]) {
        let mut frame = vec![0x81];
        match u16::try_from(text.len()) {
            Ok(short) if short < 126 => frame.push(0x80 | short.to_be_bytes()[1]),
            Ok(short) => {
                frame.push(0x80 | 126);
                frame.extend(short.to_be_bytes());
            }
            Err(_) => {
                frame.push(0x80 | 127);
                frame.extend((text.len() as u64).to_be_bytes());
            }
        }
        frame.extend([1; 4]);
        frame.extend(text.iter().map(|byte| byte ^ 1));
        self.stream.write_all(&frame).expect("the browser is running");
    }

    /// Receives one message, which may span several frames.
    pub(super) fn receive(&mut self) -> Vec<u8> {
        let mut message = Vec::new();
        loop {
            let [first, second] = self.bytes();
            let length = match second & 0x7f {
                126 => u16::from_be_bytes(self.bytes()).into(),
                127 => u64::from_be_bytes(self.bytes()),
                short => short.into(),
            };
            let from = message.len();
            message.resize(from + usize::try_from(length).expect("the frame is too large"), 0);
            self.stream.read_exact(&mut message[from..]).expect("the browser is running");
            // Ignore all but text and continuation frames.
            if first & 0x0f > 1 {
                message.truncate(from);
            } else if first & 0x80 != 0 {
                return message;
            }
        }
    }

    fn bytes<const N: usize>(&mut self) -> [u8; N] {
        let mut bytes = [0; N];
        self.stream.read_exact(&mut bytes).expect("the browser is running");
        bytes
    }
}
