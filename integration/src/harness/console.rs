//! A running `holdfastctl console`, and a minimal HTTP client that is signed in to it.

use super::{Cluster, Process};
use std::{
    collections::BTreeMap,
    io::{Read as _, Write as _},
    net::TcpStream,
    path::{Path, PathBuf},
    time::Duration,
};

const TIMEOUT: Duration = Duration::from_secs(180);

/// A console process with one signed-in session.
pub struct Console {
    /// The process; its output contains the sign-in links.
    pub process: Process,
    /// `127.0.0.1:PORT`.
    pub address: String,
    /// The secret prefix of every page's path.
    pub base: String,
    /// The session cookie, as `name=value`.
    pub cookie: String,
    /// The value of the forms' `csrf` field.
    pub csrf: String,
}

/// An HTTP response.
#[derive(Debug)]
pub struct Response {
    /// The status code.
    pub status: u16,
    /// The status line and the headers.
    pub head: String,
    /// The body, without chunk framing.
    pub body: Vec<u8>,
    /// Whether the body arrived to its declared end.
    pub is_complete: bool,
}

impl Console {
    /// Starts a console as the cluster's administrator and signs in.
    pub fn start(cluster: &Cluster) -> Self {
        Self::start_as(cluster, &cluster.config_dir())
    }

    /// Creates a user with these options of `user create`, and starts a console as that user.
    pub fn start_for_new_user(cluster: &Cluster, name: &str, options: &[&str]) -> Self {
        Self::start_as(cluster, &create_user(cluster, name, options))
    }

    /// Starts a console with the context in `config_dir` and signs in.
    pub fn start_as(cluster: &Cluster, config_dir: &Path) -> Self {
        let mut command = cluster.command(&cluster.binaries().ctl());
        command
            .env("HOLDFAST_CONFIG_DIR", config_dir)
            .env("TZ", "UTC")
            .arg("console");
        let process = Process::start("console", command, None);
        let link = process.wait_for_line(0, TIMEOUT, |line| line.starts_with("http://"));
        let link = link.unwrap_or_else(|| panic!("the console printed no link:\n{}", process.tail(20)));
        let (address, target) = link["http://".len()..].split_once('/').unwrap();
        let mut console = Self {
            process,
            address: address.to_owned(),
            base: String::new(),
            cookie: String::new(),
            csrf: String::new(),
        };
        let response = console
            .send("GET", &format!("/{target}"), &[("Host", address)], "")
            .expect(303);
        console.base = response
            .header("location")
            .unwrap()
            .trim_end_matches('/')
            .to_owned();
        console.cookie = response
            .header("set-cookie")
            .unwrap()
            .split(';')
            .next()
            .unwrap()
            .to_owned();
        // Take the CSRF token from the 404 page, which has the theme form and needs no controller.
        console.csrf = console.get("/missing").expect(404).field("csrf");
        // Wait for the new sign-in link that the console prints once the first one is used.
        let next = console
            .process
            .wait_for_line(0, TIMEOUT, |line| line.starts_with("http://") && line != link);
        assert!(next.is_some(), "the console printed no second link");
        console
    }

    /// The newest sign-in link that the console has printed.
    pub fn link(&self) -> String {
        self.process
            .lines()
            .into_iter()
            .rfind(|line| line.starts_with("http://"))
            .unwrap()
    }

    /// Requests a page, such as `/jobs`. The base path is added unless it is already there.
    pub fn get(&self, path: &str) -> Response {
        self.send(
            "GET",
            &self.target(path),
            &[("Host", &self.address), ("Cookie", &self.cookie)],
            "",
        )
    }

    /// Submits a form as a browser would, with the `csrf` field added.
    pub fn post(&self, path: &str, fields: &[(&str, &str)]) -> Response {
        let mut form = format!("csrf={}", self.csrf);
        for (name, value) in fields {
            form += &format!("&{name}={}", encode(value));
        }
        let origin = format!("http://{}", self.address);
        let headers = [
            ("Host", self.address.as_str()),
            ("Cookie", &self.cookie),
            ("Origin", &origin),
        ];
        self.send("POST", &self.target(path), &headers, &form)
    }

    /// Submits the first form in the main part of a page, with these changes to its fields.
    #[track_caller]
    pub fn submit(&self, page: &Response, changes: &[(&str, &str)]) -> Response {
        let (action, mut fields) = page.form();
        for &(name, value) in changes {
            assert!(
                fields.insert(name.into(), value.into()).is_some(),
                "no field {name} in: {}",
                page.text()
            );
        }
        fields.remove("csrf");
        let fields: Vec<_> = fields
            .iter()
            .map(|(name, value)| (name.as_str(), value.as_str()))
            .collect();
        self.post(&action, &fields)
    }

    /// Requests the page that a response redirects to.
    pub fn follow(&self, response: Response) -> Response {
        self.get(response.expect(303).header("location").unwrap())
    }

    /// Sends a request with exactly this target and these headers, apart from those that describe the form.
    pub fn send(&self, method: &str, target: &str, headers: &[(&str, &str)], form: &str) -> Response {
        let mut request = format!("{method} {target} HTTP/1.1\r\nConnection: close\r\n");
        for (name, value) in headers {
            request += &format!("{name}: {value}\r\n");
        }
        if !form.is_empty() {
            request += "Content-Type: application/x-www-form-urlencoded\r\n";
            request += &format!("Content-Length: {}\r\n", form.len());
        }
        let mut stream = TcpStream::connect(&self.address).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        let mut raw = Vec::new();
        // The console may reset the connection after it has refused a request or aborted a download.
        let _ = stream.write_all(format!("{request}\r\n{form}").as_bytes());
        let _ = stream.read_to_end(&mut raw);
        Response::parse(&raw)
            .unwrap_or_else(|| panic!("no response to {method} {target}:\n{}", self.process.tail(20)))
    }

    fn target(&self, path: &str) -> String {
        format!("{}{}", self.base, path.strip_prefix(&self.base).unwrap_or(path))
    }
}

impl Response {
    /// Parses a response that was read to its end.
    pub fn parse(raw: &[u8]) -> Option<Self> {
        let end = raw.windows(4).position(|window| window == b"\r\n\r\n")?;
        let head = String::from_utf8_lossy(&raw[..end]).into_owned();
        let mut response = Self {
            status: head.split(' ').nth(1)?.parse().ok()?,
            head,
            body: raw[end + 4..].to_vec(),
            is_complete: true,
        };
        if response.header("transfer-encoding") == Some("chunked") {
            response.body.clear();
            response.is_complete = read_chunks(&raw[end + 4..], &mut response.body).is_some();
        } else if let Some(length) = response.header("content-length") {
            response.is_complete = length.parse() == Ok(response.body.len());
        }
        Some(response)
    }

    /// Asserts the status code.
    #[track_caller]
    pub fn expect(self, status: u16) -> Self {
        assert_eq!(self.status, status, "{}", self.text());
        self
    }

    /// Asserts that the page's visible text contains each of these.
    #[track_caller]
    pub fn shows(self, expected: &[&str]) -> Self {
        let text = self.text();
        for part in expected {
            assert!(text.contains(part), "{part:?} is missing from: {text}");
        }
        self
    }

    /// The first value of a header.
    pub fn header(&self, name: &str) -> Option<&str> {
        let mut headers = self.head.lines().filter_map(|line| line.split_once(':'));
        headers
            .find(|(found, _)| found.eq_ignore_ascii_case(name))
            .map(|(_, value)| value.trim())
    }

    /// Whether a browser reloads the page automatically.
    pub fn reloads(&self) -> bool {
        self.header("refresh").is_some()
    }

    /// The body as it was sent.
    pub fn html(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    /// The text of the page, with tags removed and white space collapsed.
    pub fn text(&self) -> String {
        let html = self.html();
        let parts = html
            .split('<')
            .map(|part| part.split_once('>').map_or(part, |(_, text)| text));
        unescape(
            &parts
                .flat_map(str::split_whitespace)
                .collect::<Vec<_>>()
                .join(" "),
        )
    }

    /// The value of the first form field that is written as `name="NAME" value="VALUE"`.
    #[track_caller]
    pub fn field(&self, name: &str) -> String {
        let html = self.html();
        let Some((_, rest)) = html.split_once(&format!("name=\"{name}\" value=\"")) else {
            panic!("no field {name} in: {html}");
        };
        unescape(rest.split('"').next().unwrap())
    }

    /// The action of the first `post` form in the main part, and its fields. An unchecked box has an empty value.
    fn form(&self) -> (String, BTreeMap<String, String>) {
        let html = self.html();
        let form = html
            .split_once("<main")
            .and_then(|(_, main)| main.split_once("<form method=\"post\""));
        let form = form.unwrap_or_else(|| panic!("no form in: {}", self.text())).1;
        let attribute = |tag: &str, name: &str| {
            let rest = tag.split_once(&format!(" {name}=\"")).unwrap_or_default().1;
            unescape(rest.split('"').next().unwrap())
        };
        let (mut fields, mut select) = (BTreeMap::new(), String::new());
        let tags = form.split("</form>").next().unwrap().split('<');
        for (tag, text) in tags.filter_map(|part| part.split_once('>')) {
            let (name, value) = (attribute(tag, "name"), attribute(tag, "value"));
            let is_choice = ["radio", "checkbox"].contains(&attribute(tag, "type").as_str());
            match tag.split(' ').next().unwrap() {
                "input" if is_choice && !tag.ends_with(" checked") => _ = fields.entry(name).or_default(),
                "input" => _ = fields.insert(name, value),
                "textarea" => _ = fields.insert(name, unescape(text).replace('\n', "\r\n")),
                "select" => select = name,
                "option" if tag.ends_with(" selected") || !fields.contains_key(&select) => {
                    _ = fields.insert(select.clone(), value)
                }
                _ => {}
            }
        }
        (attribute(form, "action"), fields)
    }

    /// The commands on the page.
    pub fn commands(&self) -> Vec<String> {
        let html = self.html();
        let blocks = html.split("<pre class=\"command\"").skip(1);
        blocks
            .map(|rest| unescape(rest.split(['>', '<']).nth(1).unwrap()))
            .collect()
    }

    /// The addresses of all links.
    pub fn links(&self) -> Vec<String> {
        let html = self.html();
        let links = html.split(" href=\"").skip(1);
        links
            .map(|rest| unescape(rest.split('"').next().unwrap()))
            .collect()
    }
}

/// Gives the user of [`Console::start_for_new_user`] another role, and replaces the credentials in its directory.
pub fn change_role(cluster: &Cluster, name: &str, role: &str) {
    let _ = cluster.ctl(["user", "revoke", name]).ok();
    std::fs::remove_dir_all(user_dir(cluster, name)).unwrap();
    create_user(cluster, name, &["--role", role]);
}

/// Returns the directory of the new user's credentials.
fn create_user(cluster: &Cluster, name: &str, options: &[&str]) -> PathBuf {
    let dir = user_dir(cluster, name);
    let command = ["user", "create", name, "--out", dir.to_str().unwrap()];
    let _ = cluster.ctl(command.iter().chain(options)).ok();
    dir
}

fn user_dir(cluster: &Cluster, name: &str) -> PathBuf {
    cluster.dir().join(format!("user-{name}"))
}

/// Percent-encodes a value for a query or a form.
pub fn encode(value: impl AsRef<[u8]>) -> String {
    let encoded = value.as_ref().iter().map(|&byte| match byte {
        b'0'..=b'9' | b'a'..=b'z' | b'A'..=b'Z' => char::from(byte).to_string(),
        _ => format!("%{byte:02X}"),
    });
    encoded.collect()
}

fn unescape(html: &str) -> String {
    let entities = [
        ("&lt;", "<"),
        ("&gt;", ">"),
        ("&quot;", "\""),
        ("&#x27;", "'"),
        ("&#x2f;", "/"),
        ("&amp;", "&"),
    ];
    entities.iter().fold(html.to_owned(), |text, (entity, plain)| {
        text.replace(entity, plain)
    })
}

/// Decodes a chunked body into `body`. Returns `None` if the final chunk is missing.
fn read_chunks(mut raw: &[u8], body: &mut Vec<u8>) -> Option<()> {
    loop {
        let line = raw.windows(2).position(|window| window == b"\r\n")?;
        let size = usize::from_str_radix(str::from_utf8(&raw[..line]).ok()?, 16).ok()?;
        if size == 0 {
            return Some(());
        }
        body.extend_from_slice(raw.get(line + 2..line + 2 + size)?);
        raw = raw.get(line + size + 4..)?;
    }
}
