//! Tries the start of a restored server without its data, for dry runs and the checks of recovery plans.
//!
//! A temporary directory receives the backup's control file and configuration, which is adjusted as in the real
//! restore. The server program then reads its settings, loads its libraries and TLS files, allocates its shared memory
//! and parses `pg_hba.conf`. It exits when it finds no `pg_wal`, so it never accepts a client or runs a worker.
//!
//! The server does not get its real addresses. It would replace the socket of a server whose process it cannot see, and
//! could keep another from starting. They are tested through [`Endpoint`] instead.

mod directory;
mod original;

use super::{
    Backup, Network, Request,
    plan::{
        owner,
        prerequisites::{self, BackedUpSettings, PRELOAD, describe_missing, list_entries},
    },
    programs,
};
use crate::restore::error::{PostgresError, failure_log::redacted_fatal_message};
use directory::TrialDir;
use holdfast_postgres::{RESTORED_SETTING, is_on, isolating_settings};
use holdfast_process::{RunAs, Signal, spawn_group, supervise};
use holdfast_restore::{BlobOpener, Owners, Result, Snapshot, endpoint::Endpoint, error::io_error, shown};
use std::{
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

/// Limit for one run of the server program. Initialising a very large shared memory takes seconds.
const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Maximum number of bytes that are read from the end of the program's output.
const OUTPUT_MAX: u64 = 4096;
/// The message of a server that has passed everything that precedes the reading of its data.
const DATA_REACHED: &str = "required WAL directory \"pg_wal\" does not exist";
/// Keep the server away from clients and the host's log files, and its output readable.
const TRIAL_SETTINGS: [(&str, &str); 8] = [
    (RESTORED_SETTING, "on"),
    ("listen_addresses", ""),
    ("unix_socket_directories", "."),
    ("max_worker_processes", "0"),
    ("logging_collector", "off"),
    ("log_min_messages", "warning"),
    ("log_line_prefix", ""),
    ("lc_messages", "C"),
];

/// The start to try.
pub struct StartTrial {
    /// The restore after which the server would start.
    pub request: Request,
    /// Server options, as in [`super::Start::options`].
    pub options: Option<String>,
    /// How the cluster's owner is determined.
    pub owners: Owners,
    /// Whether a path outside the data directory will have been restored when the server starts.
    pub is_provided: Box<dyn Fn(&Path) -> bool + Send>,
}

/// The result of a [`StartTrial`]. Problems and warnings have the form "problem; remedy", and may leave the host.
#[derive(Debug, Default)]
pub struct TrialReport {
    /// Why the server would not start, apart from `occupied`.
    pub problems: Vec<String>,
    /// What was not tried, or would not work although the server starts.
    pub warnings: Vec<String>,
    /// The addresses on which the server would listen.
    pub endpoints: Vec<Endpoint>,
    /// One of those addresses that another server uses now.
    pub occupied: Option<Endpoint>,
    /// Whether the server from which the backup was taken runs on this host, on the same port.
    pub is_original_running: bool,
    /// The end of the output of a server that failed. It may quote settings, so it must not leave the host.
    pub log: String,
}

impl TrialReport {
    /// Describes the conflict in `occupied`.
    pub fn conflict(&self) -> Option<String> {
        let address = self.occupied.as_ref()?;
        Some(format!(
            "another server uses {address}; the restored server cannot start while that one runs"
        ))
    }

    fn add_failure(&mut self, log: String) {
        let reason = redacted_fatal_message(&log).unwrap_or_else(|| "it exited".into());
        // The name of a setting is no secret, unlike other quoted text.
        let is_name = |name: &&str| {
            name.bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || b"_.".contains(&byte))
        };
        let rejected = log.lines().filter(|line| !line.contains("HINT:"));
        let setting = rejected
            .filter_map(|line| line.split_once("parameter \"")?.1.split('"').next())
            .find(is_name)
            .map(|name| format!(" (setting {name})"));
        self.problems.push(format!(
            "PostgreSQL does not start with the backed-up settings on this host: {reason}{}; its output is shown \
             above or, if an agent ran it, in that agent's log",
            setting.unwrap_or_default()
        ));
        self.log = log.replace(|c: char| c.is_control() && c != '\n', " ");
    }
}

/// Tries the start. Nothing outside a temporary directory is written.
pub async fn try_start(snapshot: &Snapshot, backup: &Backup, trial: StartTrial) -> Result<TrialReport> {
    let (this, backup) = (snapshot.clone(), backup.clone());
    let trying = move |opener: &mut BlobOpener| run(opener, &this, &backup, &trial);
    snapshot.reader().blocking(trying).await
}

fn run(
    opener: &mut BlobOpener,
    snapshot: &Snapshot,
    backup: &Backup,
    trial: &StartTrial,
) -> Result<TrialReport> {
    let (major, owner) = (backup.manifest.version, owner::of(snapshot, trial.owners)?.0);
    let bin = programs(major, owner.run_as()).ok_or(PostgresError::NoPrograms { major })?;
    let mut report = TrialReport::default();
    let Some(dir) = TrialDir::create(opener, snapshot, backup, &trial.request, owner)? else {
        let text = "the start of PostgreSQL was not tried, because its user cannot use a temporary directory; set TMPDIR";
        report.warnings.push(text.into());
        return Ok(report);
    };
    let server = Program {
        path: bin.join("postgres"),
        dir: &dir.data,
        owner: owner.run_as(),
        options: trial.options.as_deref().unwrap_or_default(),
    };
    let port = match server.setting("port")? {
        Ok(port) => port.parse().unwrap_or_default(),
        Err(log) => {
            report.add_failure(log);
            return Ok(report);
        }
    };
    let value = |name: &str| server.setting(name).ok()?.ok();
    check_addresses(&value, port, &mut report);
    let original_port = original::running_port(backup);
    report.is_original_running = original_port == Some(port);

    let saved = BackedUpSettings::read(opener, snapshot)?.saved;
    let missing = prerequisites::missing_with(opener, snapshot, (major, server.owner), &saved, &value)?;
    let (provided, missing): (Vec<_>, Vec<_>) = missing
        .into_iter()
        .partition(|file| file.path.starts_with(&trial.request.dir) || (trial.is_provided)(&file.path));
    if let Some(problem) = describe_missing(&missing) {
        report.problems.push(problem);
        return Ok(report);
    }
    let mut settings: Vec<_> = isolating_settings(major).chain(TRIAL_SETTINGS).collect();
    // A second allocation would compete with the original, which has shown that this host has the memory.
    if original_port.is_some() {
        settings.extend([("huge_pages", "off"), ("shared_buffers", "16MB")]);
    }
    if provided.iter().any(|file| file.setting == PRELOAD) {
        settings.push((PRELOAD, ""));
        let text = "the preloaded libraries were not tried, because they are not restored yet";
        report.warnings.push(text.into());
    }
    let has_later_tls_file = provided.iter().any(|file| file.setting.starts_with("ssl_"));
    if let Some(reason) = untried_tls(&value, has_later_tls_file) {
        settings.push(("ssl", "off"));
        report
            .warnings
            .push(format!("TLS was not tried, because {reason}"));
    }
    let arguments = settings.iter().map(|(name, value)| format!("--{name}={value}"));
    match server.run(&arguments.collect::<Vec<_>>())? {
        Some((_, log)) if log.contains(DATA_REACHED) => {}
        Some((_, log)) => report.add_failure(log),
        None => report
            .warnings
            .push("the trial start of PostgreSQL timed out".into()),
    }
    Ok(report)
}

/// Why the trial must run without TLS, although the real server uses it.
fn untried_tls(value: &dyn Fn(&str) -> Option<String>, has_later_file: bool) -> Option<&'static str> {
    value("ssl").filter(|text| is_on(text))?;
    let mut files = ["ssl_cert_file", "ssl_key_file", "ssl_ca_file", "ssl_crl_file"].into_iter();
    if value("ssl_passphrase_command").is_some_and(|command| !command.is_empty()) {
        Some("a check does not run the backup's ssl_passphrase_command")
    } else if has_later_file || files.any(|name| value(name).is_some_and(|path| path.starts_with(".."))) {
        Some("its files are not in place before the restore")
    } else {
        None
    }
}

/// Finds the server's addresses, and those that this host lacks or that are in use.
fn check_addresses(value: &dyn Fn(&str) -> Option<String>, port: u16, report: &mut TrialReport) {
    let hosts = value("listen_addresses").unwrap_or_default();
    let mut absent = Vec::new();
    for host in list_entries(&hosts) {
        let endpoints = Endpoint::local(host, port);
        if endpoints.is_empty() {
            absent.push(shown(host.as_bytes()));
        }
        report.endpoints.extend(endpoints);
    }
    if !absent.is_empty() {
        let text = format!(
            "listen_addresses names {}, which is not an address of this host; add that address here, or change the \
             setting to '*' on the source and take a backup",
            absent.join(", ")
        );
        // A server starts if it can listen on at least one of its addresses.
        if report.endpoints.is_empty() {
            report.problems.push(text);
        } else {
            report.warnings.push(text);
        }
    }
    let sockets = prerequisites::socket_directories(value).into_iter();
    let sockets = sockets.map(|dir| Endpoint::Unix(dir.join(format!(".s.PGSQL.{port}"))));
    report.endpoints.extend(sockets);
    report.occupied = report
        .endpoints
        .iter()
        .find(|endpoint| endpoint.is_in_use())
        .cloned();
}

/// The server program, with the trial's directory and the real options.
struct Program<'p> {
    path: PathBuf,
    dir: &'p Path,
    owner: RunAs,
    options: &'p str,
}

impl Program<'_> {
    /// The value that a setting would have, or the output of a server that rejects its configuration.
    fn setting(&self, name: &str) -> Result<Result<String, String>> {
        Ok(match self.run(&["-C".into(), name.into()])? {
            // Messages precede the value.
            Some((true, output)) => Ok(output.lines().next_back().unwrap_or_default().to_owned()),
            other => Err(other.unwrap_or_default().1),
        })
    }

    /// Returns whether the program succeeded, and the end of its output. `None` if it timed out.
    fn run(&self, arguments: &[String]) -> Result<Option<(bool, String)>> {
        let failed = || io_error("run", &self.path);
        let output = tempfile::tempfile_in(self.dir.parent().unwrap_or(self.dir)).map_err(failed())?;
        // Like `pg_ctl`, pass the options through a shell. The later arguments override them.
        let script = format!(r#"exec "$0" -D . {} "$@""#, self.options);
        let mut command = self.owner.command("/bin/sh".as_ref(), Network::Shared);
        command
            .args(["-c", &script])
            .arg(&self.path)
            .arg(format!("--data_directory={}", self.dir.display()))
            .args(arguments)
            .env("LC_MESSAGES", "C")
            .current_dir(self.dir)
            .stdout(output.try_clone().map_err(failed())?)
            .stderr(output.try_clone().map_err(failed())?);
        let (child, started) = (spawn_group(&mut command).map_err(failed())?, Instant::now());
        let is_late = || (started.elapsed() > TIMEOUT).then_some(());
        let (status, late) = supervise(child, Signal::QUIT, POLL_INTERVAL, is_late).map_err(failed())?;
        let start = output
            .metadata()
            .map_err(failed())?
            .len()
            .saturating_sub(OUTPUT_MAX);
        let mut bytes = [0; OUTPUT_MAX as usize];
        let len = output.read_at(&mut bytes, start).map_err(failed())?;
        let text = String::from_utf8_lossy(&bytes[..len]).into_owned();
        Ok(late.is_none().then_some((status.success(), text)))
    }
}
