//! How the agent reaches one PostgreSQL server: its login, its TLS settings and its files.

use std::{
    ops::{Deref, DerefMut},
    path::{Path, PathBuf},
    sync::Arc,
};
use tokio_postgres::Config;
use tokio_rustls::rustls::ClientConfig;

/// The complete settings for a server. They dereference to the driver's connection settings.
#[derive(Clone)]
pub struct ServerSettings {
    pub(super) login: Config,
    /// Set if connections use TLS. The agent negotiates it itself, so `sslmode` in the login does not apply.
    pub tls: Option<Arc<ClientConfig>>,
    pub files: ServerFiles,
    /// How to repair the login, if `protect` has set it up.
    pub repair_advice: Option<String>,
}

/// Where the agent finds a server's files.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum ServerFiles {
    /// At the paths that the server reports.
    #[default]
    AsReported,
    /// The data directory is at this path. The server's other paths mean nothing on this host.
    Mapped(PathBuf),
    /// Nowhere: the agent has only its connections.
    Inaccessible,
}

impl ServerFiles {
    /// Returns this host's path for the data directory that the server reports.
    pub fn data_dir(&self, reported: &Path) -> Option<PathBuf> {
        match self {
            Self::AsReported => Some(reported.to_owned()),
            Self::Mapped(dir) => Some(dir.clone()),
            Self::Inaccessible => None,
        }
    }

    /// Whether the server has paths and accounts of its own, as in a container or on another host.
    pub fn is_isolated(&self) -> bool {
        *self != Self::AsReported
    }
}

impl From<Config> for ServerSettings {
    /// The settings for a local server without TLS.
    fn from(login: Config) -> Self {
        Self {
            login,
            tls: None,
            files: ServerFiles::AsReported,
            repair_advice: None,
        }
    }
}

impl Deref for ServerSettings {
    type Target = Config;

    fn deref(&self) -> &Config {
        &self.login
    }
}

impl DerefMut for ServerSettings {
    fn deref_mut(&mut self) -> &mut Config {
        &mut self.login
    }
}
