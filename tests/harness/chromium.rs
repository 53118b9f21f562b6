//! A minimal driver for headless Chromium over the DevTools protocol. One page is open at a time.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::process::{Daemon, TIMEOUT};

/// Names under which the browser is installed.
const PROGRAMS: [&str; 3] = ["chromium", "chromium-browser", "google-chrome"];

/// The browser's program name, if it is installed.
pub fn program() -> Option<&'static str> {
    let is_there = |name: &&&str| {
        std::env::var_os("PATH")
            .is_some_and(|path| std::env::split_paths(&path).any(|folder| folder.join(name).is_file()))
    };
    PROGRAMS.iter().find(is_there).copied()
}

/// A browser with one page.
pub struct Browser {
    process: Daemon,
    stream: TcpStream,
    session: String,
    next: u64,
    /// Exceptions and errors that the page has logged.
    pub complaints: Vec<String>,
}

impl Browser {
    /// Starts the browser with a profile in `folder`.
    ///
    /// # Panics
    /// When it does not start.
    pub fn start(program: &str, folder: &Path) -> Self {
        let mut command = Command::new(program);
        // Chromium refuses to start its sandbox as root.
        command.args(rustix::process::geteuid().is_root().then_some("--no-sandbox"));
        command
            .args(["--headless=new", "--disable-gpu", "--disable-dev-shm-usage", "--no-first-run"])
            .args(["--disable-background-networking", "--disable-component-update", "--disable-sync"])
            .args(["--disable-quic", "--hide-scrollbars", "--remote-debugging-port=0"])
            .arg(format!("--user-data-dir={}", folder.display()))
            .arg("about:blank");
        let process = Daemon::start(&mut command);
        let line = process.wait_for_log("DevTools listening on ws://");
        let url = line.split("ws://").nth(1).expect("a URL");
        let (address, path) = url.split_once('/').expect("a path");
        let mut stream = TcpStream::connect(address).expect("the browser's port");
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
        let mut browser = Self { process, stream, session: String::new(), next: 1, complaints: Vec::new() };
        let target = browser.call("Target.createTarget", json!({"url": "about:blank"}));
        let target = target["targetId"].as_str().expect("a target").to_owned();
        let session = browser.call("Target.attachToTarget", json!({"targetId": target, "flatten": true}));
        browser.session = session["sessionId"].as_str().expect("a session").to_owned();
        browser.call("Page.enable", json!({}));
        browser.call("Runtime.enable", json!({}));
        browser.call("Log.enable", json!({}));
        browser
    }

    /// Opens `url` with the given window size in pixels and colour scheme (`light` or `dark`).
    pub fn open(&mut self, url: &str, (width, height): (u32, u32), scheme: &str) {
        let metrics =
            json!({"width": width, "height": height, "deviceScaleFactor": 1, "mobile": width < 600});
        self.call("Emulation.setDeviceMetricsOverride", metrics);
        let features = json!([{"name": "prefers-color-scheme", "value": scheme}]);
        self.call("Emulation.setEmulatedMedia", json!({"features": features}));
        self.call("Page.navigate", json!({"url": url}));
    }

    /// The value of an expression in the page.
    ///
    /// # Panics
    /// When it throws.
    #[track_caller]
    pub fn value(&mut self, expression: &str) -> Value {
        let answer = self.evaluate(expression);
        assert!(answer["exceptionDetails"].is_null(), "{expression}: {answer}");
        answer["result"]["value"].clone()
    }

    fn evaluate(&mut self, expression: &str) -> Value {
        self.call("Runtime.evaluate", json!({"expression": expression, "returnByValue": true}))
    }

    /// Waits until an expression in the page is true. An exception counts as false, since the page may still
    /// be loading.
    ///
    /// # Panics
    /// On timeout.
    #[track_caller]
    pub fn wait(&mut self, expression: &str) {
        let end = Instant::now() + TIMEOUT;
        while self.evaluate(&format!("Boolean({expression})"))["result"]["value"] != true {
            assert!(
                Instant::now() < end,
                "not true: {expression}\n{}",
                self.value("document.body.innerText")
            );
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    /// The visible text of the first element that matches a CSS selector.
    #[track_caller]
    pub fn text(&mut self, selector: &str) -> String {
        self.value(&format!("{}.innerText", element(selector))).as_str().unwrap_or_default().into()
    }

    /// Waits until the visible text of an element contains `text`.
    #[track_caller]
    pub fn wait_for_text(&mut self, selector: &str, text: &str) {
        self.wait(&format!("{}.innerText.includes({})", element(selector), json!(text)));
    }

    /// A property of each element that matches a CSS selector.
    #[track_caller]
    pub fn each(&mut self, selector: &str, property: &str) -> Value {
        self.value(&format!("[...document.querySelectorAll({})].map(own => own.{property})", json!(selector)))
    }

    /// Sets the value of an input.
    #[track_caller]
    pub fn set(&mut self, selector: &str, value: &str) {
        self.value(&format!("{}.value = {}", element(selector), json!(value)));
    }

    /// Waits until an element is visible and not covered, and clicks it.
    #[track_caller]
    pub fn click(&mut self, selector: &str) {
        // One expression, because the page may move the element at any time.
        self.wait(&format!(
            "(own => {{
                own.scrollIntoView({{ block: 'center' }});
                const {{ x, y, width, height }} = own.getBoundingClientRect();
                const hit = document.elementFromPoint(x + width / 2, y + height / 2);
                return own.contains(hit) && !own.disabled && (hit.click(), true);
            }})({})",
            element(selector)
        ));
    }

    /// A PNG screenshot of the whole page.
    ///
    /// # Panics
    /// If the browser returns no picture.
    pub fn picture(&mut self) -> Vec<u8> {
        let answer =
            self.call("Page.captureScreenshot", json!({"format": "png", "captureBeyondViewport": true}));
        base64(answer["data"].as_str().expect("a picture"))
    }

    fn call(&mut self, method: &str, parameters: Value) -> Value {
        let id = self.next;
        self.next += 1;
        let mut message = json!({"id": id, "method": method, "params": parameters});
        if !self.session.is_empty() {
            message["sessionId"] = self.session.clone().into();
        }
        self.send(message.to_string().as_bytes());
        loop {
            let answer: Value = serde_json::from_slice(&self.receive()).expect("JSON from the browser");
            match answer["method"].as_str() {
                Some("Runtime.exceptionThrown") => {
                    self.complaints.push(answer["params"]["exceptionDetails"].to_string());
                }
                Some("Log.entryAdded") if answer["params"]["entry"]["level"] == "error" => {
                    self.complaints.push(answer["params"]["entry"]["text"].to_string());
                }
                _ => {}
            }
            if answer["id"] == id {
                assert!(answer["error"].is_null(), "{method}: {answer}");
                return answer["result"].clone();
            }
        }
    }

    /// Sends one text frame. A client must mask it (RFC 6455 §5.2); the mask is all zeros.
    fn send(&mut self, text: &[u8]) {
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
        frame.extend([0; 4]);
        frame.extend(text);
        self.stream.write_all(&frame).unwrap_or_else(|error| panic!("{error}: {}", self.process));
    }

    /// Receives one message, which may span several frames.
    fn receive(&mut self) -> Vec<u8> {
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
            self.stream
                .read_exact(&mut message[from..])
                .unwrap_or_else(|error| panic!("{error}: {}", self.process));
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
        self.stream.read_exact(&mut bytes).unwrap_or_else(|error| panic!("{error}: {}", self.process));
        bytes
    }
}

fn element(selector: &str) -> String {
    format!("document.querySelector({})", json!(selector))
}

fn base64(text: &str) -> Vec<u8> {
    const DIGITS: &[u8] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    let (mut bytes, mut bits, mut held) = (Vec::new(), 0u32, 0);
    for digit in text.bytes().filter_map(|byte| DIGITS.iter().position(|&own| own == byte)) {
        bits = bits << 6 | u32::try_from(digit).unwrap_or_default();
        held += 6;
        if held >= 8 {
            held -= 8;
            bytes.push((bits >> held).to_be_bytes()[3]);
        }
    }
    bytes
}

#[cfg(test)]
mod tests {
    #[test]
    fn decodes_base64() {
        assert_eq!(super::base64("TWFu"), b"Man");
        assert_eq!(super::base64("TWE="), b"Ma");
        assert_eq!(super::base64("/+8A"), [0xff, 0xef, 0]);
    }
}
