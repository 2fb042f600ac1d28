//! The privileged connection through which `protect` inspects and changes a Redis server.

use super::{RedisArgs, conf};
use crate::detect::RedisServer;
use holdfast_core::{ErrorKind, Fault, Result, fault};
use holdfast_engine::{
    config::drop_in::path_text,
    setup::protect::{
        denied,
        record::{AdminLogin, Record, read_password},
        refusal,
        selector::local_address,
    },
};
use holdfast_redis::{Address, Client, Connection, InstanceConfig, cmd};
use std::sync::Arc;
use zeroize::Zeroizing;

/// An address and credentials. Each step connects again, because a server may close an idle connection.
#[derive(Clone)]
pub(super) struct Admin {
    pub address: Address,
    pub login: AdminLogin,
    pub password: Option<Zeroizing<String>>,
}

impl Admin {
    /// Reads the login's password, without connecting.
    pub fn new(address: Address, login: AdminLogin) -> Result<Self> {
        let password = login.password_file.as_deref().map(read_password).transpose()?;
        Ok(Self {
            address,
            login,
            password,
        })
    }

    /// Finds credentials that the server accepts.
    pub fn find(server: &RedisServer, args: &RedisArgs, record: Option<&Record>) -> Result<Self> {
        let logins = AdminLogin::candidates(args.user.as_deref(), args.password_file.as_deref(), record);
        Self::first_accepted(server, logins, "redis.conf")
    }

    /// Tries the logins in turn. `config_name` is the usual name of a configuration file in the server's directory.
    pub fn first_accepted(server: &RedisServer, logins: Vec<AdminLogin>, config_name: &str) -> Result<Self> {
        let untried = Err(fault::internal("no login was tried"));
        (logins.into_iter()).fold(untried, |result, login| {
            result.or_else(|_| Self::log_in(server, login, config_name))
        })
    }

    fn log_in(server: &RedisServer, login: AdminLogin, config_name: &str) -> Result<Self> {
        let address = server
            .socket
            .clone()
            .map(Address::Unix)
            .or_else(|| tcp_address(server))
            .ok_or_else(|| {
                refusal(
                    ErrorKind::Unsupported,
                    "this server accepts only TLS connections",
                    super::MANUAL_SETUP,
                )
            })?;
        let mut this = Self::new(address, login)?;
        let mut info = this.connect()?.info();
        if info.as_ref().is_err_and(|error| error.code() == Some("NOAUTH")) {
            let file = server
                .config_file
                .clone()
                .or_else(|| Some(server.dir.as_ref()?.join(config_name)));
            this.password = file.and_then(|file| conf::directive(server, &file, "requirepass"));
            let mut connection = this
                .connect()
                .ok()
                .filter(|_| this.password.is_some())
                .ok_or_else(|| {
                    let text =
                        "the server requires a password, and no valid one was found in its configuration";
                    denied(
                        text,
                        "specify it with --password-file FILE, and an ACL user with --user",
                    )
                })?;
            info = connection.info();
        }
        info?.version()?;
        Ok(this)
    }

    pub fn connect(&self) -> Result<Connection> {
        let config = InstanceConfig {
            url: url(&self.address)?,
            ..InstanceConfig::default()
        };
        let mut connection = Client::new(&config, Arc::default())?.connect(&self.address)?;
        if let Some(password) = &self.password {
            connection.query::<()>(cmd("AUTH").arg(&self.login.user).arg(password.as_str()))?;
        }
        Ok(connection)
    }

    /// Runs a command whose arguments contain no spaces.
    pub fn run(&self, name: &str, arguments: &str) -> Result<()> {
        self.connect()?
            .query(cmd(name).arg(arguments.split(' ').collect::<Vec<_>>()))
            .map_err(Fault::from)
    }

    /// Whether a user has a connection. A streaming agent always has one, but it is a replica only while data changes.
    pub fn is_connected(&self, user: &str) -> Result<bool> {
        let clients: Option<Vec<u8>> = self.connect()?.query_optional(cmd("CLIENT").arg("LIST"))?;
        let clients = clients.unwrap_or_default();
        let field = format!("user={user}");
        Ok(String::from_utf8_lossy(&clients)
            .split_whitespace()
            .any(|word| word == field))
    }

    /// The reply to `ACL LIST`, or `None` if that command is not available.
    pub fn users(&self) -> Result<Option<Vec<u8>>> {
        let lines: Option<Vec<Vec<u8>>> = self.connect()?.query_optional(cmd("ACL").arg("LIST"))?;
        Ok(lines.map(|lines| lines.join(&b'\n')))
    }
}

/// The server's address for TCP without TLS.
pub(super) fn tcp_address(server: &RedisServer) -> Option<Address> {
    let plain = server
        .addresses
        .iter()
        .copied()
        .filter(|address| Some(address.port()) != server.tls_port);
    local_address(plain).map(|address| Address::Tcp(address.ip().to_string(), address.port()))
}

pub(super) fn url(address: &Address) -> Result<String> {
    let Address::Unix(path) = address else {
        return Ok(format!("redis://{address}"));
    };
    let encode = |byte: u8| {
        if byte.is_ascii_alphanumeric() || b"/._-".contains(&byte) {
            char::from(byte).to_string()
        } else {
            format!("%{byte:02X}")
        }
    };
    Ok(format!(
        "unix://{}",
        path_text(path)?.bytes().map(encode).collect::<String>()
    ))
}
