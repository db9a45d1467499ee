//! A real Chromium, for the tests of pages.

use std::net::SocketAddr;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::{Child, Command, Stdio};

use serde_json::{Value, json};
use tempfile::TempDir;

use crate::{eventually, holds, http, time_limit, within};

/// The key of an element's id in responses.
const ELEMENT: &str = "element-6066-11e4-a52e-4f735466cecf";

/// For running as root without a display and without network requests.
const FLAGS: &[&str] = &[
    "--headless",
    "--no-sandbox",
    "--disable-gpu",
    "--disable-quic",
    "--disable-dev-shm-usage",
    "--hide-scrollbars",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
];

/// ChromeDriver, which controls browsers as defined in <https://www.w3.org/TR/webdriver2/>.
pub struct Driver {
    child: Child,
    address: SocketAddr,
}

/// A browser with its own profile. Closed when it is dropped.
pub struct Browser<'a> {
    driver: &'a Driver,
    session: String,
    _profile: TempDir,
}

impl Driver {
    pub fn start() -> Driver {
        let address = crate::free_port();
        let child = Command::new("chromedriver")
            .arg(format!("--port={}", address.port()))
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .expect("chromedriver is installed");
        let driver = Driver { child, address };
        eventually("chromedriver answers", || http::request(address, "GET", "/status", &[], b""));
        driver
    }

    /// Opens a window with this size.
    pub fn browser(&self, width: u32, height: u32) -> Browser<'_> {
        let profile = tempfile::tempdir().expect("a folder");
        let mut flags: Vec<String> = FLAGS.iter().map(|flag| (*flag).to_owned()).collect();
        flags.push(format!("--user-data-dir={}", profile.path().display()));
        let options = json!({ "capabilities": { "alwaysMatch": {
            "goog:chromeOptions": {
                "args": flags,
                // Windows cannot be narrower than 500 points, but an emulated phone can.
                "mobileEmulation": { "deviceMetrics": {
                    "width": width, "height": height, "pixelRatio": 1.0, "mobile": width < 500,
                } },
            },
            "acceptInsecureCerts": true,
            "timeouts": { "script": 120_000 },
            "goog:loggingPrefs": { "browser": "ALL" },
        } } });
        let value = self.ask("POST", "/session", Some(&options));
        let session = value["sessionId"].as_str().expect("a session").to_owned();
        Browser { driver: self, session, _profile: profile }
    }

    #[track_caller]
    fn ask(&self, method: &str, path: &str, body: Option<&Value>) -> Value {
        let body = body.map(Value::to_string).unwrap_or_default();
        let response = http::request(self.address, method, path, &[], body.as_bytes());
        let response = response.expect("chromedriver answers");
        assert_eq!(response.status, 200, "{method} {path}: {}", response.text());
        response.json()["value"].take()
    }
}

impl Drop for Driver {
    fn drop(&mut self) {
        // Errors mean that it has ended already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Browser<'_> {
    #[track_caller]
    fn ask(&self, method: &str, path: &str, body: Option<&Value>) -> Value {
        let path = format!("/session/{}{path}", self.session);
        self.driver.ask(method, &path, body)
    }

    #[track_caller]
    pub fn open(&self, url: &str) {
        self.ask("POST", "/url", Some(&json!({ "url": url })));
    }

    /// Runs JavaScript and returns its result.
    #[track_caller]
    pub fn run(&self, script: &str) -> Value {
        let body = json!({ "script": script, "args": [] });
        self.ask("POST", "/execute/sync", Some(&body))
    }

    /// Like [`eventually`]. The text of the page is costly, so only a failure fetches it.
    #[track_caller]
    fn wait(&self, condition: &str, check: impl FnMut() -> Result<(), String>) {
        let waited = catch_unwind(AssertUnwindSafe(|| within(time_limit(), condition, check)));
        assert!(waited.is_ok(), "waited in vain: {condition}. The page shows: {}", self.text());
    }

    #[track_caller]
    pub fn wait_until(&self, fact: &str) {
        let script = format!("return Boolean({fact})");
        self.wait(fact, || holds(self.run(&script) == true, false));
    }

    #[track_caller]
    pub fn click(&self, selector: &str) {
        let element = self.element(selector);
        let path = format!("/element/{element}/click");
        self.ask("POST", &path, Some(&json!({})));
    }

    #[track_caller]
    pub fn type_into(&self, selector: &str, text: &str) {
        let element = self.element(selector);
        let path = format!("/element/{element}/value");
        self.ask("POST", &path, Some(&json!({ "text": text })));
    }

    /// The text that a person sees.
    pub fn text(&self) -> String {
        self.run("return document.body.innerText").as_str().unwrap_or_default().to_owned()
    }

    #[track_caller]
    pub fn wait_for_text(&self, expected: &str) {
        self.wait_until(&format!("document.body.innerText.includes({})", json!(expected)));
    }

    /// Clicks the button or link with this text, as soon as there is one. An open dialog hides all others.
    #[track_caller]
    pub fn press(&self, label: &str) {
        let find = format!(
            "const all = (document.querySelector('dialog[open]') ?? document).querySelectorAll('a, button:enabled');
             return [...all].findLast(it => it.innerText.trim() === {})",
            json!(label)
        );
        self.wait(&format!("{label:?} can be clicked"), || {
            let found = self.run(&find);
            let element = found[ELEMENT].as_str().ok_or("no such button or link")?;
            // The page may have drawn itself again in the meantime.
            let path = format!("/session/{}/element/{element}/click", self.session);
            let response = http::request(self.driver.address, "POST", &path, &[], b"{}")?;
            if response.status == 200 { Ok(()) } else { Err(response.text()) }
        });
    }

    /// Presses these keys one after the other. `\n` is Enter.
    #[track_caller]
    pub fn press_keys(&self, keys: &str) {
        let keys = keys.replace('\n', "\u{e007}");
        let actions = keys
            .chars()
            .flat_map(|key| ["keyDown", "keyUp"].map(|kind| json!({ "type": kind, "value": key })));
        let keyboard =
            json!({ "type": "key", "id": "keyboard", "actions": Vec::from_iter(actions) });
        self.ask("POST", "/actions", Some(&json!({ "actions": [keyboard] })));
    }

    /// Calls a method of <https://chromedevtools.github.io/devtools-protocol/>.
    #[track_caller]
    pub fn devtools(&self, method: &str, parameters: &Value) -> Value {
        self.ask("POST", "/goog/cdp/execute", Some(&json!({ "cmd": method, "params": parameters })))
    }

    /// The messages of the console since the last call.
    pub fn console(&self) -> Vec<String> {
        let entries = self.ask("POST", "/se/log", Some(&json!({ "type": "browser" })));
        let entries = entries.as_array().expect("a list").clone();
        let messages = entries.iter().filter_map(|entry| entry["message"].as_str());
        messages.map(str::to_owned).collect()
    }

    #[track_caller]
    fn element(&self, selector: &str) -> String {
        let body = json!({ "using": "css selector", "value": selector });
        let found = self.ask("POST", "/element", Some(&body));
        found[ELEMENT].as_str().expect("an element").to_owned()
    }
}

impl Drop for Browser<'_> {
    fn drop(&mut self) {
        let path = format!("/session/{}", self.session);
        // Fails if the driver has ended.
        let _ = http::request(self.driver.address, "DELETE", &path, &[], b"");
    }
}
