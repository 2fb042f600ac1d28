//! The addresses of a restored copy, and its promotion to production.

use super::{Start, Until, control_file, running, scratch_settings::fits_socket, start};
use crate::restore::{DataDir, error::PostgresError};
use clap::Args;
use holdfast_core::{Result, fault, limits::PG_SETTINGS_MAX, shell};
use holdfast_dump::connection::DEFAULT_PORT;
use holdfast_postgres::{DbState, Promotion, SettingsFile, promote};
use holdfast_process::Network;
use std::{
    net::{Ipv4Addr, SocketAddr},
    num::NonZeroU16,
    path::{Path, PathBuf},
};

const AUTO_CONF: &str = "postgresql.auto.conf";
/// Maximum length of `PG_VERSION`.
const VERSION_LEN_MAX: usize = 16;

/// The TCP address at which a copy accepts clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Published(SocketAddr);

impl std::str::FromStr for Published {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let port = text.parse::<NonZeroU16>();
        let local = port.map(|port| SocketAddr::from((Ipv4Addr::LOCALHOST, port.get())));
        let address = local
            .or_else(|_| text.parse())
            .ok()
            .filter(|address| address.port() != 0);
        address
            .map(Self)
            .ok_or("expected a port, or an IP address and a port, such as 5433 or 0.0.0.0:5433")
    }
}

impl Published {
    /// The server options that open this address.
    pub fn options(self) -> String {
        format!("-c listen_addresses={} -c port={}", self.0.ip(), self.0.port())
    }
}

impl Start {
    /// Isolates the server: it opens no connection, and listens only on a socket in its data directory, unless its options
    /// specify more.
    #[must_use]
    pub fn isolated(self) -> Self {
        // The setting is a list, whose entries are quoted like identifiers. The server's working directory is its data directory.
        let socket = match self.dir.to_str().filter(|_| fits_socket(&self.dir)) {
            Some(dir) => format!("\"{}\"", dir.replace('"', "\"\"")),
            None => ".".into(),
        };
        let options = format!(
            "-c listen_addresses= -c port={DEFAULT_PORT} -c unix_socket_directories={} {}",
            shell::quoted(&socket),
            self.options.unwrap_or_default()
        );
        Self {
            options: Some(options),
            network: Network::Inbound,
            ..self
        }
    }
}

/// The command with which the owner of a running server connects to it.
pub fn connect_command(dir: &Path) -> Option<String> {
    let pid_file = DataDir::open(dir)
        .ok()?
        .read(super::PID_FILE, super::PID_FILE_LEN_MAX)
        .ok()??;
    let pid_file = String::from_utf8_lossy(&pid_file);
    let mut lines = pid_file.lines().skip(3);
    let (port, socket) = (lines.next()?.parse::<u16>().ok()?, lines.next()?);
    Some(match socket {
        "." => format!(
            "cd {} && psql -h /proc/self/cwd -p {port}",
            shell::word(&dir.to_string_lossy())
        ),
        _ => format!("psql -h {} -p {port}", shell::word(socket)),
    })
}

/// Turn a restored copy of PostgreSQL on this host into the production server.
///
/// The server gets its saved addresses back, can reach other servers, and runs its subscriptions and background jobs. A
/// running copy is restarted. Stop the original first.
#[derive(Debug, Args)]
pub struct PromoteArgs {
    /// Data directory of the copy.
    dir: PathBuf,
    /// Options for the restarted server, such as "-c ssl=off".
    #[arg(long, value_name = "OPTIONS", allow_hyphen_values = true)]
    server_options: Option<String>,
    /// Promote it although a primary of the same cluster runs on this host. Both then consume the same subscriptions.
    #[arg(long)]
    force: bool,
}

impl PromoteArgs {
    /// Returns the report for the operator. Blocking.
    pub fn run(&self) -> Result<String> {
        let path = std::path::absolute(&self.dir).map_err(fault::io_at("resolve", &self.dir))?;
        let dir = DataDir::open(&path)?;
        let was_running = super::read_state(&dir)?.is_some();
        let isolated = dir.read(AUTO_CONF, PG_SETTINGS_MAX + 1)?.unwrap_or_default();
        let invalid = |source| PostgresError::file(dir.display_path(AUTO_CONF), source);
        let mut auto = SettingsFile::parse(&isolated).map_err(invalid)?;
        let has_recovered =
            dir.read("recovery.signal", 1)?.is_none() && dir.read("backup_label", 1)?.is_none();
        let Some(promotion) = promote(&mut auto, has_recovered).map_err(invalid)? else {
            return Err(fault::invalid(format!(
                "{} is already promoted, or is not a restored copy of PostgreSQL",
                path.display()
            )));
        };
        check_ready(&dir, &path, was_running)?;
        if let Some(original) = running_original(&dir)?.filter(|_| !self.force) {
            let text = format!("the original is still running in {}", original.display());
            return Err(fault::conflict(text).with_hint("stop it, and repeat the command"));
        }

        let server = Start {
            major: major_version(&dir)?,
            dir: path,
            options: self.server_options.clone(),
            until: Until::Ready,
            network: Network::Shared,
            for_others: false,
        };
        if was_running {
            running::stop(dir.fd(), &server.dir, server.major)?;
        }
        dir.write(AUTO_CONF, auto.render())?;
        if was_running && let Err(error) = start(&server, |_| true) {
            dir.write(AUTO_CONF, &isolated)?;
            start(
                &Start {
                    options: None,
                    ..server
                }
                .isolated(),
                |_| true,
            )?;
            return Err(
                fault::conflict(format!("it remains an isolated copy, because {error}"))
                    .with_hint("correct this, and repeat the command"),
            );
        }
        Ok(report(&server.dir, was_running, promotion))
    }
}

fn check_ready(dir: &DataDir, path: &Path, is_running: bool) -> Result<()> {
    if dir.is_mounted() {
        let command = format!(
            "holdfast-agent instant finish {}",
            shell::word(&path.to_string_lossy())
        );
        return Err(fault::conflict("its instant restore is not finished").with_hint(command));
    }
    if is_running && control_file(dir)?.state != DbState::InProduction {
        return Err(fault::conflict("the server is still in recovery")
            .with_hint("wait for it or, if it has paused at its target, run: SELECT pg_promote();"));
    }
    Ok(())
}

/// The data directory of a primary of the same cluster that runs on this host, and is no copy.
fn running_original(copy: &DataDir) -> Result<Option<PathBuf>> {
    let system_id = control_file(copy)?.system_id;
    let is_original = |path: &PathBuf| -> Option<bool> {
        let dir = DataDir::open(path).ok()?;
        let mut auto =
            SettingsFile::parse(&dir.read(AUTO_CONF, PG_SETTINGS_MAX).ok()?.unwrap_or_default()).ok()?;
        Some(control_file(&dir).ok()?.system_id == system_id && promote(&mut auto, true).ok()?.is_none())
    };
    let primaries = crate::detect::postgres()
        .found
        .into_iter()
        .filter(|server| !server.is_standby);
    Ok(primaries
        .map(|server| server.data_dir)
        .find(|path| is_original(path) == Some(true)))
}

fn major_version(dir: &DataDir) -> Result<u32> {
    let text = dir.read("PG_VERSION", VERSION_LEN_MAX)?.unwrap_or_default();
    let major = String::from_utf8_lossy(&text).trim().parse();
    major.map_err(|_| fault::corrupt(format!("{} is not valid", dir.display_path("PG_VERSION"))))
}

fn report(dir: &Path, is_running: bool, promotion: Promotion) -> String {
    let state = match is_running {
        true => "It was restarted. For its service to manage it, stop it and start that service.",
        false => "Start it through its service.",
    };
    let next = match promotion {
        Promotion::InPlace => "Take a backup",
        Promotion::Elsewhere => {
            "It does not archive WAL here. Protect it with `holdfast-agent protect postgres`"
        }
    };
    format!(
        "{} is now a production server. {state}\n{next}, and recreate any replication slots and synchronous standbys.\n",
        dir.display()
    )
}
