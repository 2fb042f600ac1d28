//! Finds the Patroni process of a server, and runs `patronictl` with its account, configuration and environment.

use crate::detect::PostgresServer;
use holdfast_core::{ErrorKind, Result, escape, fault};
use holdfast_engine::{
    blocking::blocking,
    detect::{Scan, process::Process, small_text},
    setup::protect::host::real_path,
};
use holdfast_process::{Network, RunAs, Signal, spawn_group, supervise};
use serde_json::Value;
use std::{
    collections::BTreeMap,
    fs::File,
    io::{self, Read as _, Seek as _, Write as _},
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const OUTPUT_MAX: u64 = 1 << 20;
/// Maximum number of files that are read from a configuration directory.
const FILES_MAX: usize = 64;
/// The variables that `patronictl` inherits from Patroni.
const ENVIRONMENT_PREFIXES: [&str; 6] = ["PATRONI", "PYTHON", "CONSUL_", "SSL_CERT_", "PATH", "HOME"];

#[derive(Clone)]
pub(super) struct Ctl {
    program: PathBuf,
    account: RunAs,
    working_dir: PathBuf,
    environment: BTreeMap<String, String>,
    /// The local configuration: a file or a directory. Without it, Patroni reads only its environment.
    pub config: Option<PathBuf>,
}

impl Ctl {
    pub fn of(server: &PostgresServer) -> Option<Self> {
        // One scan for all names would skip a Patroni that another Python program has started.
        let scans = ["patroni", "python3", "python"].into_iter();
        let mut all =
            scans.flat_map(|program| Scan::of_servers(&[program], |process| Ok(inspect(process))).found);
        all.find(|ctl: &Self| {
            ctl.account.uid == server.owner.uid && ctl.data_dir().as_ref() == Some(&server.data_dir)
        })
    }

    fn data_dir(&self) -> Option<PathBuf> {
        let dir = match self.environment.get("PATRONI_POSTGRESQL_DATA_DIR") {
            Some(dir) => dir.clone(),
            None => self.local_setting("/postgresql/data_dir")?.as_str()?.to_owned(),
        };
        Some(real_path(&self.working_dir.join(dir)))
    }

    /// The URL at which this host reaches the REST API.
    pub fn api_url(&self) -> Option<String> {
        let setting = |name: &str| {
            let variable = format!("PATRONI_RESTAPI_{}", name.to_uppercase());
            let in_file = || {
                Some(
                    self.local_setting(&format!("/restapi/{name}"))?
                        .as_str()?
                        .to_owned(),
                )
            };
            self.environment.get(&variable).cloned().or_else(in_file)
        };
        let listen = setting("listen")?;
        let (host, port) = listen.rsplit_once(':')?;
        let host = match host.trim_matches(['[', ']']) {
            "" | "*" | "0.0.0.0" => "127.0.0.1".to_owned(),
            "::" => "[::1]".to_owned(),
            address if address.contains(':') => format!("[{address}]"),
            name => name.to_owned(),
        };
        let scheme = if setting("certfile").is_some() {
            "https"
        } else {
            "http"
        };
        Some(format!("{scheme}://{host}:{port}")).filter(|url| reqwest::Url::parse(url).is_ok())
    }

    /// A value of the local configuration, which takes precedence over the cluster's.
    pub fn local_setting(&self, pointer: &str) -> Option<Value> {
        let texts = match &self.config {
            None => vec![self.environment.get("PATRONI_CONFIGURATION")?.clone()],
            Some(dir) if dir.is_dir() => {
                let files = dir.read_dir().ok()?.flatten().map(|entry| entry.path());
                let is_yaml =
                    |file: &PathBuf| file.extension().is_some_and(|end| end == "yml" || end == "yaml");
                let mut files: Vec<_> = files.filter(is_yaml).take(FILES_MAX).collect();
                files.sort();
                files.iter().map(small_text).collect()
            }
            Some(file) => vec![small_text(file)],
        };
        let value = |text: &String| {
            serde_norway::from_str::<Value>(text)
                .ok()?
                .pointer(pointer)
                .cloned()
        };
        texts
            .iter()
            .rev()
            .find_map(value)
            .filter(|value| !value.is_null())
    }

    /// The cluster's dynamic configuration.
    pub async fn show_config(&self) -> Result<Value> {
        let text = self.run(&["show-config"], String::new()).await?;
        let config = serde_norway::from_str(&text).ok().filter(Value::is_object);
        config.ok_or_else(|| fault::invalid("patronictl show-config printed no configuration"))
    }

    /// Merges `patch` into the dynamic configuration. It is not an argument, because `pg_hba` can contain passwords.
    pub async fn edit_config(&self, patch: &Value) -> Result<()> {
        let arguments = &["edit-config", "--apply", "-", "--force", "--quiet"];
        self.run(arguments, patch.to_string()).await.map(drop)
    }

    async fn run(&self, arguments: &'static [&'static str], input: String) -> Result<String> {
        let this = self.clone();
        blocking(move || {
            let failure = |error: io::Error| {
                fault::server(
                    ErrorKind::Unavailable,
                    "run patronictl",
                    escape(&error.to_string()),
                )
            };
            this.output(arguments, &input).map_err(failure)
        })
        .await
    }

    fn output(&self, arguments: &[&str], input: &str) -> io::Result<String> {
        let (mut stdin, stdout, stderr) = (
            tempfile::tempfile()?,
            tempfile::tempfile()?,
            tempfile::tempfile()?,
        );
        stdin.write_all(input.as_bytes())?;
        stdin.rewind()?;
        // The program that switches the account still runs as root, so it must not see the loader's variables.
        let is_passed = |name: &str| ENVIRONMENT_PREFIXES.iter().any(|prefix| name.starts_with(prefix));
        let mut command = self.account.command(&self.program, Network::Shared);
        command
            .env_clear()
            .envs(self.environment.iter().filter(|(name, _)| is_passed(name)))
            .current_dir(&self.working_dir)
            .args(self.config.iter().flat_map(|config| [Path::new("-c"), config]))
            .args(arguments)
            .stdin(stdin)
            .stdout(stdout.try_clone()?)
            .stderr(stderr.try_clone()?);
        let started = Instant::now();
        let is_late = || (started.elapsed() > TIMEOUT).then_some(());
        match supervise(spawn_group(&mut command)?, Signal::TERM, POLL_INTERVAL, is_late)? {
            (_, Some(())) => Err(io::ErrorKind::TimedOut.into()),
            (status, _) if status.success() => text_of(stdout),
            _ => Err(io::Error::other(
                text_of(stderr)?.lines().last().unwrap_or("it failed"),
            )),
        }
    }
}

fn text_of(mut file: File) -> io::Result<String> {
    file.rewind()?;
    io::read_to_string(file.take(OUTPUT_MAX))
}

fn inspect(process: &Process) -> Option<Ctl> {
    let arguments = process.arguments();
    let is_patroni = |argument: &String| {
        Path::new(argument)
            .file_stem()
            .is_some_and(|name| name == "patroni")
    };
    let mut rest = arguments.iter().skip_while(|argument| !is_patroni(argument));
    let working_dir = process.working_dir().unwrap_or_else(|| "/".into());
    let sibling = working_dir.join(rest.next()?).with_file_name("patronictl");
    let variables = small_text(process.entry("environ"));
    let variables = variables
        .split('\0')
        .filter_map(|variable| variable.split_once('='));
    Some(Ctl {
        program: if sibling.is_file() {
            sibling
        } else {
            "patronictl".into()
        },
        account: RunAs {
            uid: process.owner.uid,
            gid: process.owner.gid,
        },
        environment: variables
            .map(|(name, value)| (name.into(), value.into()))
            .collect(),
        config: rest
            .find(|argument| !argument.starts_with('-'))
            .map(|path| working_dir.join(path)),
        working_dir,
    })
}
