//! Headless Chromium, controlled through WebDriver. Elements are selected with XPath.

use super::{Process, console::Response, process::command_killed_with_parent};
use crate::wait;
use serde_json::{Value, json};
use std::{
    fs,
    io::{Read as _, Write as _},
    net::TcpStream,
    path::{Path, PathBuf},
};

/// The environment variable that names the directory for screenshots. Without it, none are taken.
const SCREENSHOTS: &str = "HOLDFAST_SCREENSHOTS";
/// The environment variable that names the file `axe.min.js` of the npm package axe-core.
const AXE: &str = "HOLDFAST_AXE";
/// The key under which WebDriver returns an element's ID.
const ELEMENT: &str = "element-6066-11e4-a52e-4f735466cecf";
/// The initial width of the window.
pub const WIDTH: u64 = 1280;
/// The width of a phone.
pub const NARROW: u64 = 390;
const HEIGHT: u64 = 760;

/// A browser with a fresh profile.
pub struct Browser {
    _driver: Process,
    port: u16,
    session: String,
    dir: tempfile::TempDir,
}

impl Browser {
    /// Starts `chromedriver` and a browser that can reach only this machine.
    pub fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut command = command_killed_with_parent(Path::new("chromedriver"));
        command
            .arg("--port=0")
            .env("HOME", dir.path())
            .env("TZ", "UTC")
            .env("TMPDIR", dir.path());
        let driver = Process::start("chromedriver", command, None);
        let line = driver.wait_for_line(0, wait::TIMEOUT, |line| line.contains("successfully on port"));
        let line = line.unwrap_or_else(|| panic!("chromedriver did not start:\n{}", driver.tail(20)));
        let mut browser = Self {
            _driver: driver,
            port: line
                .trim_end_matches('.')
                .rsplit(' ')
                .next()
                .unwrap()
                .parse()
                .unwrap(),
            session: String::new(),
            dir,
        };
        let mut args = vec![
            "--headless",
            "--disable-gpu",
            "--disable-dev-shm-usage",
            "--disable-background-networking",
            "--disable-component-update",
            "--hide-scrollbars",
            "--no-proxy-server",
            "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
        ];
        // Chromium's sandbox does not support root.
        args.extend(rustix::process::geteuid().is_root().then_some("--no-sandbox"));
        let options = json!({ "args": args, "prefs": { "download.default_directory": browser.downloads() } });
        let capabilities =
            json!({ "goog:chromeOptions": options, "goog:loggingPrefs": { "browser": "SEVERE" } });
        let session = browser.call(
            "POST",
            "",
            json!({ "capabilities": { "alwaysMatch": capabilities } }),
        );
        browser.session = format!("/{}", session.unwrap()["sessionId"].as_str().unwrap());
        browser.set_width(WIDTH);
        browser
    }

    /// The directory that receives downloads.
    pub fn downloads(&self) -> PathBuf {
        self.dir.path().join("downloads")
    }

    /// Loads an address.
    pub fn open(&self, url: &str) {
        self.call("POST", "/url", json!({ "url": url })).unwrap();
    }

    /// Clicks the first matching element as soon as there is one.
    pub fn click(&self, xpath: &str) {
        self.on_element(xpath, |element| {
            self.call("POST", &format!("{element}/click"), json!({}))
        });
    }

    /// Clicks the first link or button that contains exactly this text.
    pub fn press(&self, label: &str) {
        self.click(&format!(
            "//*[self::a or self::button][.//text()[normalize-space()='{label}']]"
        ));
    }

    /// Replaces the content of the input with this name.
    pub fn fill(&self, name: &str, text: &str) {
        self.on_element(&format!("//*[@name='{name}'][not(@type='hidden')]"), |element| {
            self.call("POST", &format!("{element}/clear"), json!({}))?;
            self.call("POST", &format!("{element}/value"), json!({ "text": text }))
        });
    }

    /// Presses a key, given by its WebDriver code point.
    pub fn key(&self, key: char) {
        let actions = ["keyDown", "keyUp"].map(|kind| json!({ "type": kind, "value": key }));
        let keyboard = json!({ "type": "key", "id": "keyboard", "actions": actions });
        self.call("POST", "/actions", json!({ "actions": [keyboard] }))
            .unwrap();
    }

    /// Waits until an element matches.
    pub fn wait_for(&self, xpath: &str) {
        self.on_element(xpath, |_| Ok(Value::Null));
    }

    /// Waits until the page's main content contains this text.
    pub fn wait_for_text(&self, text: &str) {
        self.wait_for(&format!("//main[contains(normalize-space(), '{text}')]"));
    }

    /// Reloads the page until an element matches. `prepare` runs before each reload.
    pub fn reload_until(&self, xpath: &str, mut prepare: impl FnMut()) {
        wait::until(xpath, || {
            if self.has(xpath) {
                return Some(());
            }
            prepare();
            // The page may be reloading itself.
            let _ = self.call("POST", "/refresh", json!({}));
            None
        });
    }

    /// Asserts that no element matches. First wait for an element of the same page.
    #[track_caller]
    pub fn assert_absent(&self, xpath: &str) {
        let page = || self.evaluate("document.body.innerText");
        assert!(!self.has(xpath), "{xpath}: {}", page());
    }

    /// The value of a JavaScript expression. WebDriver is exempt from the page's content security policy.
    pub fn evaluate(&self, expression: &str) -> Value {
        let script = json!({ "script": format!("return {expression}"), "args": [] });
        // The page may be reloading itself.
        wait::until(expression, || {
            self.call("POST", "/execute/sync", script.clone()).ok()
        })
    }

    /// Checks the browser's log. Checks and saves the page in both themes, and at the width of a phone.
    pub fn capture(&self, name: &str) {
        let log = self
            .call("POST", "/se/log", json!({ "type": "browser" }))
            .unwrap()
            .to_string();
        assert!(!log.contains("Content Security Policy"), "{name}: {log}");
        for (variant, width, theme) in [
            ("phone", NARROW, "dark"),
            ("dark", WIDTH, "dark"),
            ("light", WIDTH, "light"),
        ] {
            self.set_width(width);
            let features = json!({ "features": [{ "name": "prefers-color-scheme", "value": theme }] });
            self.devtools("Emulation.setEmulatedMedia", features);
            let defects = self.defects();
            if let Some(dir) = std::env::var_os(SCREENSHOTS).map(PathBuf::from) {
                fs::create_dir_all(&dir).unwrap();
                fs::write(dir.join(format!("{name}-{variant}.png")), self.screenshot(width)).unwrap();
            }
            assert_eq!(defects, json!([]), "{name}-{variant}");
        }
        self.set_width(WIDTH);
    }

    /// Like [`Self::capture`], for a page that would reload itself during the checks.
    pub fn capture_paused(&self, name: &str) {
        let choose = |label: &str| {
            // A reload can cancel the click.
            wait::until(label, || {
                self.press(label);
                let chosen =
                    self.evaluate("document.querySelector('[name=reload][aria-pressed=true]')?.textContent");
                (chosen == label).then_some(())
            });
        };
        choose("Paused");
        self.capture(name);
        choose("Auto-reload");
    }

    /// Changes the browser's own time zone.
    pub fn set_time_zone(&self, name: &str) {
        self.devtools("Emulation.setTimezoneOverride", json!({ "timezoneId": name }));
    }

    /// Changes the width of the window.
    pub fn set_width(&self, width: u64) {
        self.resize(width, HEIGHT);
    }

    fn has(&self, xpath: &str) -> bool {
        let query = json!({ "using": "xpath", "value": xpath });
        let found = wait::until(xpath, || self.call("POST", "/elements", query.clone()).ok());
        found != json!([])
    }

    /// The page's defects of layout, and the serious and critical findings of axe-core.
    fn defects(&self) -> Value {
        let axe = std::env::var_os(AXE).and_then(|path| fs::read_to_string(path).ok());
        let axe = axe.unwrap_or_else(|| panic!("{AXE} must name the file axe.min.js"));
        let checks = include_str!("page_checks.js");
        let script = format!("if (!window.axe) {{\n{axe}\n}}\nreturn (\n{checks});");
        let script = json!({ "script": script, "args": [] });
        wait::until("the checks of the page", || {
            self.call("POST", "/execute/sync", script.clone()).ok()
        })
    }

    /// The entire page as a PNG image.
    fn screenshot(&self, width: u64) -> Vec<u8> {
        let height = self.evaluate("document.documentElement.scrollHeight");
        self.resize(width, height.as_u64().unwrap());
        let image = wait::until("a screenshot", || {
            self.call("GET", "/screenshot", Value::Null).ok()
        });
        base64::Engine::decode(&base64::prelude::BASE64_STANDARD, image.as_str().unwrap()).unwrap()
    }

    fn resize(&self, width: u64, height: u64) {
        let metrics = json!({ "width": width, "height": height, "deviceScaleFactor": 1, "mobile": false });
        self.devtools("Emulation.setDeviceMetricsOverride", metrics);
    }

    fn devtools(&self, command: &str, parameters: Value) {
        self.call(
            "POST",
            "/goog/cdp/execute",
            json!({ "cmd": command, "params": parameters }),
        )
        .unwrap();
    }

    /// Finds an element and runs `action` on its WebDriver path. Both are retried until they succeed, because a page
    /// that is loading or reloading invalidates its elements.
    fn on_element(&self, xpath: &str, action: impl Fn(&str) -> Result<Value, Value>) {
        let mut last_error = Value::Null;
        let done = wait::poll(wait::TIMEOUT, || {
            let found = self.call("POST", "/element", json!({ "using": "xpath", "value": xpath }));
            let done =
                found.and_then(|found| action(&format!("/element/{}", found[ELEMENT].as_str().unwrap())));
            done.map_err(|error| last_error = error).ok()
        });
        let page = || self.evaluate("document.body.innerText");
        assert!(done.is_some(), "{xpath}: {}\n{}", last_error["message"], page());
    }

    /// Sends a WebDriver command to the session. Returns the response's `value`, as an error unless the status is 200.
    fn call(&self, method: &str, path: &str, body: Value) -> Result<Value, Value> {
        let failed = |error: std::io::Error| json!({ "message": error.to_string() });
        let body = if body.is_null() {
            String::new()
        } else {
            body.to_string()
        };
        let request = format!(
            "{method} /session{}{path} HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: {}\r\n\r\n{body}",
            self.session,
            body.len()
        );
        let mut stream = TcpStream::connect(("127.0.0.1", self.port)).map_err(failed)?;
        stream.write_all(request.as_bytes()).map_err(failed)?;
        let (mut raw, mut buffer) = (Vec::new(), vec![0; 1 << 20]);
        loop {
            let count = stream.read(&mut buffer).map_err(failed)?;
            if count == 0 {
                return Err(failed(std::io::ErrorKind::UnexpectedEof.into()));
            }
            raw.extend_from_slice(&buffer[..count]);
            if let Some(response) = Response::parse(&raw).filter(|response| response.is_complete) {
                let value = serde_json::from_slice::<Value>(&response.body).unwrap()["value"].take();
                return if response.status == 200 {
                    Ok(value)
                } else {
                    Err(value)
                };
            }
        }
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        // Ending the session ends the browser's processes.
        let _ = self.call("DELETE", "", Value::Null);
    }
}
