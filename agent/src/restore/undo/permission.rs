//! The permission of this host's owner to undo the accidents of a source in its live server, and the login for that.

use crate::kinds::load_config;
use holdfast_core::{Name, Result, SourceRef, fault};
use holdfast_driver_postgres::config::CLUSTERS;
use holdfast_engine::{
    config::Config,
    driver::{AgentUndoer, UndoLogin},
    setup::protect::{
        host::remove_file,
        record::{AdminLogin, Record},
    },
};
use holdfast_net::durable;
use std::path::PathBuf;

const DIR_PREFIX: &str = "undo@";
const FILE: &str = "permission.json";
const FILE_MAX: usize = 64 << 10;
/// What the permission means.
pub(crate) const CONSEQUENCE: &str = "Operators and the controllers can then revert any backed-up change in this \
 server, but cannot run commands of their own or read its data.";

/// Allow `holdfastctl undo` to revert accidents in a server of this host.
///
/// Operators and the controllers can then revert any backed-up change in that PostgreSQL or Redis server, but cannot
/// run commands of their own or read its data. The agent logs in as `protect` did.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  holdfast-agent allow-undo db1/postgres
  holdfast-agent allow-undo db1/postgres --revoke")]
pub(crate) struct AllowUndoArgs {
    /// The server's source, for example db1/postgres.
    source: SourceRef,
    /// Name of the server's section in the configuration, if it is not that of the source.
    #[arg(long, value_name = "NAME")]
    section: Option<Name>,
    /// Superuser of PostgreSQL, or a Redis user that may write keys.
    #[arg(long)]
    user: Option<String>,
    /// File with that user's password. It is read for each undo.
    #[arg(long, value_name = "FILE")]
    password_file: Option<PathBuf>,
    /// Withdraw the permission.
    #[arg(long, conflicts_with_all = ["section", "user", "password_file"])]
    revoke: bool,
    /// Configuration file.
    #[arg(long, default_value = "/etc/holdfast/agent.toml")]
    config: PathBuf,
}

impl AllowUndoArgs {
    /// Returns the message for the user.
    pub fn run(self) -> Result<String> {
        let (config, source) = (load_config(&self.config)?, &self.source);
        if self.revoke {
            read(&config, source)
                .map_err(|_| fault::invalid(format!("this host does not allow undos in {source}")))?;
            return revoke(&config, source)
                .map(|()| format!("this host no longer allows undos in {source}\n"));
        }
        let bound = CLUSTERS
            .of(&config)
            .iter()
            .find(|(_, section)| section.source.as_ref() == Some(source));
        let section = self
            .section
            .as_ref()
            .or(bound.map(|(name, _)| name))
            .unwrap_or(&source.source);
        let record = Record::read_all(&self.config)?
            .into_iter()
            .find(|record| record.name == *section);
        if let Some(own) = record.as_ref().and_then(source_of).filter(|own| own != source) {
            return Err(fault::invalid(format!("the source of that server is {own}")));
        }
        let logins = AdminLogin::candidates(
            self.user.as_deref(),
            self.password_file.as_deref(),
            record.as_ref(),
        );
        grant(&config, source, section, logins)
    }
}

/// The source that `protect` has set up with this record.
pub(crate) fn source_of(record: &Record) -> Option<SourceRef> {
    record.shared_source.clone().or_else(|| {
        Some(SourceRef {
            agent: record.agent.clone()?,
            source: record.name.clone(),
        })
    })
}

/// The private directory of a source's permission and conflict files.
pub(crate) fn dir(config: &Config, source: &SourceRef) -> PathBuf {
    config
        .state_dir
        .join(format!("{DIR_PREFIX}{}@{}", source.agent, source.source))
}

fn file(config: &Config, source: &SourceRef) -> PathBuf {
    dir(config, source).join(FILE)
}

pub(crate) fn read(config: &Config, source: &SourceRef) -> Result<UndoLogin> {
    let path = file(config, source);
    if !path.exists() {
        return Err(fault::denied(format!(
            "the host does not allow undos in {source}; use --into, or run there as root: holdfast-agent allow-undo {source}"
        )));
    }
    serde_json::from_slice(&durable::read(&path, FILE_MAX)?)
        .map_err(|error| fault::invalid(format!("{}: {error}", path.display())))
}

/// The content of each permission of this host.
pub(crate) fn all(config: &Config) -> Result<Vec<String>> {
    let entries = std::fs::read_dir(&config.state_dir).map_err(fault::io_at("list", &config.state_dir))?;
    let dirs = entries
        .flatten()
        .filter(|entry| entry.file_name().to_string_lossy().starts_with(DIR_PREFIX));
    let files = dirs.map(|dir| dir.path().join(FILE)).filter(|file| file.exists());
    files
        .map(|file| Ok(durable::read_text(&file, FILE_MAX)?.to_string()))
        .collect()
}

/// Saves the first of the logins that works, and returns the message for the user.
pub(crate) fn grant(
    config: &Config,
    source: &SourceRef,
    section: &Name,
    logins: Vec<AdminLogin>,
) -> Result<String> {
    let mut problem = String::new();
    for login in logins {
        let login = UndoLogin {
            section: section.clone(),
            login,
        };
        let undoer = undoer_of(config, section).ok_or_else(|| login.no_section());
        match undoer.and_then(|undoer| undoer.try_login(config, &login)) {
            Err(error) => problem = error.to_string(),
            Ok(()) => {
                durable::create_private_dir(&dir(config, source))?;
                durable::write(
                    &file(config, source),
                    &serde_json::to_vec(&login).map_err(fault::internal)?,
                    durable::PRIVATE_FILE,
                )?;
                return Ok(format!("This host allows `holdfastctl undo {source}`.\n"));
            }
        }
    }
    Err(fault::denied(format!(
        "{problem}; see the options of: holdfast-agent allow-undo --help"
    )))
}

pub(crate) fn revoke(config: &Config, source: &SourceRef) -> Result<()> {
    remove_file(&file(config, source))
}

/// The kind that has a section with this name. If several have one, the last in the list of drivers applies.
pub(crate) fn undoer_of(config: &Config, section: &Name) -> Option<&'static dyn AgentUndoer> {
    holdfast_drivers::agent_undoers()
        .filter(|undoer| undoer.has_server(config, section))
        .last()
}
