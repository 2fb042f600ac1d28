//! The record of what `protect` creates for a source. It is written before the first change, and removed after the
//! last step of `--undo`.

use crate::config::drop_in;
use holdfast_core::{Name, Result, SourceRef, fault};
use holdfast_net::durable;
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};
use zeroize::Zeroizing;

const FILE_MAX: usize = 1 << 20;
/// Maximum length of a login name. It is PostgreSQL's limit for role and slot names.
const NAME_MAX: usize = 63;
/// Length of the hexadecimal suffix that keeps the login names of different sources distinct.
const HASH_LEN: usize = 8;
/// The start of every record's marker.
pub const MARKER_PREFIX: &str = "Added by holdfast-agent protect (";

/// What `protect` has created for one source.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    pub name: Name,
    /// The subcommand, such as `postgres`.
    pub kind: String,
    /// A comment with a random ID. It marks the role and the lines that `protect` has created.
    pub marker: String,
    /// The data directory of PostgreSQL, the socket of Redis, the roots, or an engine's socket and the volume selectors.
    pub paths: Vec<PathBuf>,
    pub port: Option<u16>,
    /// The system identifier of a PostgreSQL cluster.
    pub system_id: Option<String>,
    pub is_streamed: bool,
    /// Whether `--no-restore` was given. It also applies when the command is repeated.
    pub declines_restores: bool,
    /// The server setting that was changed: `max_slot_wal_keep_size` or `repl-backlog-size`.
    pub setting: Option<ChangedSetting>,
    /// The files of a Redis server for which an ACL user was created.
    pub redis_files: Option<RedisFiles>,
    /// The agent's name during the last run. Older records lack this field and those below.
    pub agent: Option<Name>,
    /// The names of the roles and their slots, or of the ACL user. The first is the current one.
    #[serde(default)]
    pub logins: Vec<String>,
    /// The administrator's login that the last run used, unless it was the default.
    pub admin: Option<AdminLogin>,
    /// The backup from which a PostgreSQL cluster was restored.
    pub origin: Option<Origin>,
    /// Whether the data shows that an earlier installation of this agent has protected it under the same name.
    #[serde(default)]
    pub is_inherited: bool,
    /// The set-up of a server that is reached through a URL, in the format of its driver. It may have several sources.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remote: Option<serde_json::Value>,
    /// The source, if the other nodes of a replicated cluster may share it and its role.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shared_source: Option<SourceRef>,
    /// Whether `wal_keep_size` was set.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub keeps_wal: bool,
    /// Its value. Older records lack it, and mean 512.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kept_wal_mib: Option<u64>,
    /// Whether the user has accepted that unlogged tables are restored empty.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub omits_unlogged: bool,
}

/// The login with which `protect` changes a server.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AdminLogin {
    pub user: Option<String>,
    pub password_file: Option<PathBuf>,
}

/// The backup from which a cluster was restored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    /// The WAL position at which the backup started.
    pub backup: String,
    /// The role of the backup's source, and its marker if `protect` had created it.
    pub role: String,
    pub marker: Option<String>,
}

/// A server setting that `protect` has changed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangedSetting {
    pub value: String,
    /// The value to restore. If there is none, the setting is reset.
    pub previous: Option<String>,
}

/// The files of a server in which `protect` has saved an ACL user.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RedisFiles {
    /// The user ID of the server.
    pub owner: u32,
    /// The file that defines the ACL users.
    pub users: PathBuf,
    pub config: Option<PathBuf>,
}

impl Record {
    /// Creates a record with a new marker.
    pub fn new(kind: &str, name: Name) -> Result<Self> {
        Ok(Self {
            name,
            kind: kind.into(),
            marker: format!("{MARKER_PREFIX}{})", *random_hex::<8>()?),
            paths: Vec::new(),
            port: None,
            system_id: None,
            is_streamed: false,
            declines_restores: false,
            setting: None,
            redis_files: None,
            agent: None,
            logins: Vec::new(),
            admin: None,
            origin: None,
            is_inherited: false,
            remote: None,
            shared_source: None,
            keeps_wal: false,
            kept_wal_mib: None,
            omits_unlogged: false,
        })
    }

    /// Reads all records that belong to a configuration file.
    pub fn read_all(config: &Path) -> Result<Vec<Self>> {
        let read = |file: &PathBuf| -> Result<Self> {
            serde_json::from_slice(&durable::read(file, FILE_MAX)?)
                .map_err(|error| fault::invalid(format!("{}: {error}", file.display())))
        };
        drop_in::files(config, "record")?.iter().map(read).collect()
    }
}

impl AdminLogin {
    /// The logins to try in turn: the one on the command line, or else the recorded one and then the default.
    pub fn candidates(
        user: Option<&str>,
        password_file: Option<&Path>,
        record: Option<&Record>,
    ) -> Vec<Self> {
        let given = Self {
            user: user.map(str::to_owned),
            password_file: password_file
                .map(|file| std::path::absolute(file).unwrap_or_else(|_| file.into())),
        };
        let recorded = record.and_then(|record| record.admin.clone());
        let recorded = recorded.filter(|_| given == Self::default());
        recorded.into_iter().chain([given]).collect()
    }

    /// The value for [`Record::admin`].
    pub fn to_record(&self) -> Option<Self> {
        (*self != Self::default()).then(|| self.clone())
    }
}

/// The name of the role, user or slot of a source on its server. It is safe to use in SQL.
pub fn login_name(source: &SourceRef) -> String {
    let text = format!("holdfast/{source}");
    let mut name = text.replace(|char: char| !char.is_ascii_alphanumeric(), "_");
    // Append a hash if the name is too long, or if another source could map to the same name.
    if name.len() > NAME_MAX || name.replace('_', "/") != text {
        name.truncate(NAME_MAX - HASH_LEN - 1);
        name.push('_');
        name.push_str(&blake3::hash(text.as_bytes()).to_hex()[..HASH_LEN]);
    }
    name
}

/// Reads a password file, without its line ending.
pub fn read_password(file: &Path) -> Result<Zeroizing<String>> {
    Ok(durable::read_password(file)?)
}

/// The password that an earlier run has saved in `file`, or else a new one.
pub fn saved_or_new_password(file: &Path) -> Result<Zeroizing<String>> {
    if file.exists() {
        read_password(file)
    } else {
        random_hex::<32>()
    }
}

fn random_hex<const BYTES: usize>() -> Result<Zeroizing<String>> {
    let mut bytes = Zeroizing::new([0; BYTES]);
    aws_lc_rs::rand::fill(&mut bytes[..]).map_err(|_| fault::internal("cannot generate random bytes"))?;
    Ok(hex::encode(&bytes[..]).into())
}
