//! A minimal driver for headless Chromium (DevTools protocol) and Firefox (WebDriver BiDi).

mod launch;
mod socket;

use std::path::Path;
use std::time::{Duration, Instant};

use lunkeep_tests::process::{Daemon, TIMEOUT};
use serde_json::{Value, json};

pub(crate) use self::launch::Engine;
use self::socket::Socket;

pub(crate) struct Browser {
    engine: Engine,
    _process: Daemon,
    socket: Socket,
    /// The tab that the other methods use.
    pub(crate) tab: String,
    next: u64,
    /// Exceptions and errors that the page has logged.
    pub(crate) complaints: Vec<String>,
}

impl Browser {
    /// Starts the browser with a profile in `folder`, unless it is not installed.
    pub(crate) fn start(engine: Engine, folder: &Path) -> Option<Self> {
        let (process, url) = engine.launch(folder)?;
        let socket = Socket::connect(&url);
        let mut browser =
            Self { engine, _process: process, socket, tab: String::new(), next: 1, complaints: Vec::new() };
        if engine == Engine::Firefox {
            browser.call("session.new", json!({"capabilities": {}}));
            browser.call("session.subscribe", json!({"events": ["log.entryAdded"]}));
        }
        browser.new_tab();
        Some(browser)
    }

    /// Opens another tab, and uses it from now on.
    pub(crate) fn new_tab(&mut self) {
        self.tab.clear();
        let id = match self.engine {
            Engine::Firefox => self.call("browsingContext.create", json!({"type": "tab"}))["context"].take(),
            Engine::Chromium => {
                let target =
                    self.call("Target.createTarget", json!({"url": "about:blank"}))["targetId"].take();
                self.call("Target.attachToTarget", json!({"targetId": target, "flatten": true}))["sessionId"]
                    .take()
            }
        };
        self.tab = id.as_str().expect("a tab").into();
        if self.engine == Engine::Chromium {
            for method in ["Page.enable", "Runtime.enable", "Log.enable"] {
                self.call(method, json!({}));
            }
        }
    }

    /// Opens `url` with the given window size in pixels. Chromium also takes the colour scheme, `light` or `dark`.
    pub(crate) fn open(&mut self, url: &str, (width, height): (u32, u32), scheme: &str) {
        if self.engine == Engine::Firefox {
            let viewport = json!({"width": width, "height": height});
            self.call("browsingContext.setViewport", json!({"context": self.tab, "viewport": viewport}));
            self.call(
                "browsingContext.navigate",
                json!({"context": self.tab, "url": url, "wait": "interactive"}),
            );
            return;
        }
        let metrics =
            json!({"width": width, "height": height, "deviceScaleFactor": 1, "mobile": width < 600});
        self.call("Emulation.setDeviceMetricsOverride", metrics);
        let features = json!([{"name": "prefers-color-scheme", "value": scheme}]);
        self.call("Emulation.setEmulatedMedia", json!({"features": features}));
        self.call("Page.navigate", json!({"url": url}));
    }

    /// The value of an expression in the page, which must not throw.
    #[track_caller]
    pub(crate) fn value(&mut self, expression: &str) -> Value {
        self.evaluate(expression).unwrap_or_else(|error| panic!("{expression}: {error}"))
    }

    fn evaluate(&mut self, expression: &str) -> Result<Value, Value> {
        let expression = format!("JSON.stringify(({expression}) ?? null)");
        let answer = match self.engine {
            Engine::Chromium => self.try_call("Runtime.evaluate", json!({"expression": expression})),
            Engine::Firefox => {
                let request =
                    json!({"expression": expression, "target": {"context": self.tab}, "awaitPromise": false});
                self.try_call("script.evaluate", request)
            }
        }?;
        let text = answer["result"]["value"].as_str().filter(|_| answer["exceptionDetails"].is_null());
        text.map(|text| serde_json::from_str(text).expect("JSON")).ok_or(answer.clone())
    }

    /// Waits until an expression in the page is true. An exception counts as false, since the page may still
    /// be loading.
    #[track_caller]
    pub(crate) fn wait(&mut self, expression: &str) {
        let end = Instant::now() + TIMEOUT;
        while self.evaluate(&format!("Boolean({expression})")) != Ok(true.into()) {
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
    pub(crate) fn text(&mut self, selector: &str) -> String {
        self.value(&format!("{}.innerText", element(selector))).as_str().unwrap_or_default().into()
    }

    /// Waits until the visible text of an element contains `text`.
    #[track_caller]
    pub(crate) fn wait_for_text(&mut self, selector: &str, text: &str) {
        self.wait(&format!("{}.innerText.includes({})", element(selector), json!(text)));
    }

    /// A property of each element that matches a CSS selector.
    #[track_caller]
    pub(crate) fn each(&mut self, selector: &str, property: &str) -> Value {
        self.value(&format!("[...document.querySelectorAll({})].map(own => own.{property})", json!(selector)))
    }

    /// Sets the value of an input, as a user does who then leaves it.
    #[track_caller]
    pub(crate) fn set(&mut self, selector: &str, value: &str) {
        let input = element(selector);
        self.value(&format!("{input}.value = {}", json!(value)));
        for event in ["input", "change"] {
            self.value(&format!("{input}.dispatchEvent(new Event('{event}', {{ bubbles: true }}))"));
        }
    }

    /// Waits until an element can have the focus, gives it that, and presses Enter. Only for Chromium.
    #[track_caller]
    pub(crate) fn press_enter_on(&mut self, selector: &str) {
        let own = element(selector);
        self.wait(&format!("({own}.focus(), document.activeElement == {own})"));
        for kind in ["keyDown", "keyUp"] {
            let key = json!({"type": kind, "key": "Enter", "windowsVirtualKeyCode": 13, "text": "\r"});
            self.call("Input.dispatchKeyEvent", key);
        }
    }

    /// Lets this tab accept the certificate that a test has made. Only for Chromium.
    pub(crate) fn accept_any_certificate(&mut self) {
        self.call("Security.setIgnoreCertificateErrors", json!({"ignore": true}));
    }

    /// Waits until an element is visible and not covered, and clicks it.
    #[track_caller]
    pub(crate) fn click(&mut self, selector: &str) {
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
    pub(crate) fn picture(&mut self) -> Vec<u8> {
        let answer = match self.engine {
            Engine::Chromium => self.call("Page.captureScreenshot", json!({"captureBeyondViewport": true})),
            Engine::Firefox => self.call(
                "browsingContext.captureScreenshot",
                json!({"context": self.tab, "origin": "document"}),
            ),
        };
        base64(answer["data"].as_str().expect("a picture"))
    }

    fn call(&mut self, method: &str, parameters: Value) -> Value {
        self.try_call(method, parameters).unwrap_or_else(|error| panic!("{method}: {error}"))
    }

    fn try_call(&mut self, method: &str, parameters: Value) -> Result<Value, Value> {
        let id = self.next;
        self.next += 1;
        let mut message = json!({"id": id, "method": method, "params": parameters});
        if self.engine == Engine::Chromium && !self.tab.is_empty() {
            message["sessionId"] = self.tab.clone().into();
        }
        self.socket.send(message.to_string().as_bytes());
        loop {
            let mut answer: Value =
                serde_json::from_slice(&self.socket.receive()).expect("JSON from the browser");
            let event = &answer["params"];
            let complaint = match answer["method"].as_str() {
                Some("Runtime.exceptionThrown") => Some(&event["exceptionDetails"]),
                Some("Log.entryAdded") if event["entry"]["level"] == "error" => Some(&event["entry"]["text"]),
                Some("log.entryAdded") if event["level"] == "error" => Some(&event["text"]),
                _ => None,
            };
            self.complaints.extend(complaint.map(Value::to_string));
            if answer["id"] == id {
                return if answer["error"].is_null() { Ok(answer["result"].take()) } else { Err(answer) };
            }
        }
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

#[test]
fn decodes_base64() {
    assert_eq!(base64("TWFu"), b"Man");
    assert_eq!(base64("TWE="), b"Ma");
    assert_eq!(base64("/+8A"), [0xff, 0xef, 0]);
}
