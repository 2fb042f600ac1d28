//! The connection settings with which the command itself reaches a server, before it has written any file.

use super::saved::Remote;
use crate::restore::bin_dirs;
use holdfast_core::{ErrorKind, HasKind as _, Result, fault, report};
use holdfast_driver_postgres::config::ClusterConfig;
use holdfast_dump::{Client, Server, ServerConfig};
use holdfast_engine::setup::protect::{denied, record::read_password};
use rustix::{
    fs::{MemfdFlags, memfd_create},
    termios::{LocalModes, OptionalActions, tcgetattr, tcsetattr},
};
use std::{
    fs::File,
    io::{self, BufRead as _, IsTerminal as _, Read as _, Write as _, stdin},
    os::fd::AsRawFd as _,
    path::{Path, PathBuf},
    sync::Arc,
};
use zeroize::Zeroizing;

/// Maximum length of a typed password.
const PASSWORD_MAX: u64 = 4096;

#[derive(Clone)]
pub(super) struct Login {
    pub password: Option<Zeroizing<String>>,
    config: ServerConfig,
    /// The file in memory that `config` names as its password file.
    _file: Option<Arc<File>>,
}

impl Login {
    /// Reads the password from `file`. Without one, it asks on the terminal if `may_ask` is set.
    pub fn new(remote: &Remote, file: Option<&Path>, may_ask: bool) -> Result<Self> {
        let password = match file {
            Some(file) => read_password(file)?,
            None if may_ask && stdin().is_terminal() => {
                ask().map_err(fault::io_at("read", Path::new("/dev/stdin")))?
            }
            None => Zeroizing::default(),
        };
        let password = Some(password).filter(|password| !password.is_empty());
        let file = password.as_ref().map(|password| in_memory(password)).transpose();
        let file = file.map_err(fault::internal)?;
        let path = file
            .as_ref()
            .map(|file| PathBuf::from(format!("/proc/self/fd/{}", file.as_raw_fd())));
        Ok(Self {
            password,
            config: remote.config(path.as_deref()),
            _file: file.map(Arc::new),
        })
    }

    pub fn server(&self) -> Result<Server> {
        Ok(Server::new(&self.config)?)
    }

    /// The login for one of the listed hosts.
    pub fn at(&self, connection: &str) -> Self {
        let mut login = self.clone();
        login.config.connection = connection.into();
        login
    }

    /// Connects as a dump does. Blocks.
    pub fn client(&self) -> Result<Client> {
        let client = Client::connect(&self.server()?, &bin_dirs(), Arc::default());
        client.map_err(|error| match error.kind() {
            ErrorKind::Denied => denied(
                error.to_string(),
                "check the role in --url, and pass its password with --password-file",
            ),
            _ => error.into(),
        })
    }

    /// The section of a physical backup.
    pub fn cluster(&self) -> ClusterConfig {
        let config = self.config.clone();
        ClusterConfig {
            connection: config.connection,
            password_file: config.password_file,
            tls_ca_file: config.tls_ca_file,
            tls_cert_file: config.tls_cert_file,
            tls_key_file: config.tls_key_file,
            ..ClusterConfig::default()
        }
    }
}

fn in_memory(password: &str) -> io::Result<File> {
    let mut file = File::from(memfd_create("password", MemfdFlags::CLOEXEC)?);
    file.write_all(password.as_bytes())?;
    Ok(file)
}

fn ask() -> io::Result<Zeroizing<String>> {
    let original = tcgetattr(stdin())?;
    let mut hidden = original.clone();
    hidden.local_modes.remove(LocalModes::ECHO);
    hidden.local_modes.insert(LocalModes::ECHONL);
    tcsetattr(stdin(), OptionalActions::Now, &hidden)?;
    report("Password (empty for none): ");
    let mut line = Zeroizing::new(String::new());
    let read = stdin().lock().take(PASSWORD_MAX).read_line(&mut line);
    // Discard further pasted lines, which would otherwise confirm the plan or reach the shell.
    tcsetattr(stdin(), OptionalActions::Flush, &original)?;
    read.map(|_| line.trim_end_matches(['\r', '\n']).to_owned().into())
}
