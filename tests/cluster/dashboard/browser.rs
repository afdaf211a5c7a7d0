//! Headless Chromium in a test network. `curl` sends the WebDriver commands to `chromedriver`.

use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Stdio};
use std::time::Instant;

use nix::sys::signal::{Signal, killpg};
use nix::unistd::{Pid, geteuid};
use serde_json::{Value, json};

use crate::support::{SOON, TestNetwork, wait_for};

const FLAGS: &str = "--headless --disable-gpu --disable-quic --no-first-run --disable-background-networking \
                     --disable-component-update --disable-sync --disable-dev-shm-usage --no-proxy-server \
                     --window-size=1280,900";

/// A process that is killed with its children when the test ends.
pub(crate) struct ProcessGroup(pub Child);

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        let _ = killpg(Pid::from_raw(self.0.id().cast_signed()), Signal::SIGKILL);
        let _ = self.0.wait();
    }
}

pub(crate) struct Browser<'a> {
    network: &'a TestNetwork,
    url: String,
    _driver: ProcessGroup,
    _home: tempfile::TempDir,
}

fn program(name: &str) -> Option<PathBuf> {
    std::env::split_paths(&std::env::var_os("PATH")?).map(|dir| dir.join(name)).find(|path| path.exists())
}

/// Returns whether the browser is installed. Otherwise prints SKIP.
pub(crate) fn has_browser() -> bool {
    let is_there = program("chromium").and(program("chromedriver")).is_some();
    if !is_there {
        assert!(std::env::var_os("SKEP_REQUIRE_ALL").is_none(), "this test needs chromium and chromedriver");
        eprintln!("SKIP: this test needs chromium and chromedriver");
    }
    is_there
}

impl<'a> Browser<'a> {
    pub(crate) fn start(network: &'a TestNetwork) -> Self {
        assert!(network.run(&["ip", "link", "set", "lo", "up"]).status.success());
        let home = tempfile::tempdir().expect("make a directory for the browser");
        let mut driver = network.command(&["chromedriver", "--port=9515"]);
        driver.env("HOME", home.path()).env("TMPDIR", home.path()).process_group(0).stdout(Stdio::null());
        let _driver = ProcessGroup(driver.spawn().expect("start chromedriver"));
        let mut browser = Self { network, url: "http://127.0.0.1:9515".to_owned(), _driver, _home: home };
        let flags: Vec<&str> = FLAGS.split(' ').chain(geteuid().is_root().then_some("--no-sandbox")).collect();
        let wanted = json!({
            "acceptInsecureCerts": true,
            "goog:chromeOptions": { "binary": program("chromium"), "args": flags },
            "goog:loggingPrefs": { "browser": "SEVERE" },
        });
        let session =
            retry("the browser", || browser.post("session", &json!({ "capabilities": { "alwaysMatch": wanted } })));
        browser.url += &format!("/session/{}", session["sessionId"].as_str().expect("a session has an id"));
        browser
    }

    fn post(&self, path: &str, body: &Value) -> Result<Value, String> {
        let (url, body) = (format!("{}/{path}", self.url), body.to_string());
        let output = self.network.run(&["curl", "-sS", "--noproxy", "*", "-m", "120", "-d", &body, &url]);
        let reply: Value = serde_json::from_slice(&output.stdout).map_err(|_| format!("{output:?}"))?;
        let value = &reply["value"];
        if value["error"].is_null() { Ok(value.clone()) } else { Err(value["message"].to_string()) }
    }

    #[track_caller]
    pub(crate) fn open(&self, url: &str) {
        self.post("url", &json!({ "url": url })).expect("open a page");
    }

    fn try_eval(&self, expression: &str) -> Result<Value, String> {
        self.post("execute/sync", &json!({ "script": format!("return {expression}"), "args": [] }))
    }

    /// Returns the value of a JavaScript expression. Waits for a promise.
    #[track_caller]
    pub(crate) fn eval(&self, expression: &str) -> Value {
        self.try_eval(expression).expect("run a script")
    }

    /// Waits until the visible text of the page meets a condition.
    #[track_caller]
    pub(crate) fn wait_until(&self, what: &str, holds: impl Fn(&str) -> bool) {
        retry(what, || {
            let text = self.try_eval("document.readyState == 'complete' && document.body.innerText")?;
            if text.as_str().is_some_and(&holds) { Ok(()) } else { Err(format!("{:.4000}", text.to_string())) }
        });
    }

    #[track_caller]
    pub(crate) fn see(&self, words: &str) {
        self.wait_until(words, |text| text.contains(words));
    }

    /// Clicks the first link or button with this text within the element that an XPath names.
    #[track_caller]
    pub(crate) fn click(&self, within: &str, label: &str) {
        self.act(&format!("//{within}//*[self::a or self::button][.='{label}']"), "click", &json!({}));
    }

    #[track_caller]
    pub(crate) fn type_into(&self, field: &str, text: &str) {
        self.act(&format!("//{field}"), "value", &json!({ "text": text }));
    }

    #[track_caller]
    fn act(&self, xpath: &str, action: &str, body: &Value) {
        retry(xpath, || {
            let found = self.post("element", &json!({ "using": "xpath", "value": xpath }))?;
            let id = found.as_object().and_then(|found| found.values().next()?.as_str()).unwrap_or_default();
            self.post(&format!("element/{id}/{action}"), body)
        });
    }

    /// Returns the exceptions and policy violations since the last call.
    pub(crate) fn errors(&self) -> Vec<Value> {
        let log = self.post("se/log", &json!({ "type": "browser" })).expect("read the browser's log");
        log.as_array().into_iter().flatten().filter(|entry| entry["source"] != "network").cloned().collect()
    }
}

#[track_caller]
fn retry<T>(what: &str, attempt: impl Fn() -> Result<T, String>) -> T {
    let begun = Instant::now();
    wait_for(what, SOON * 2, || attempt().inspect_err(|error| assert!(begun.elapsed() < SOON, "{what}: {error}")).ok())
}
