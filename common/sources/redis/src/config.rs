//! A `[redis.NAME]` section of `agent.toml`: addresses and credentials.

use crate::{RedisError, Result};
use holdfast_core::SourceRef;
use percent_encoding::percent_decode_str;
use serde::Deserialize;
use std::{fmt, net::IpAddr, path::PathBuf};

const DEFAULT_PORT: u16 = 6379;

/// How to reach a server, a Sentinel group or a cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct InstanceConfig {
    /// `redis://[USER@]HOST[:PORT]`, `rediss://…` for TLS, or `unix:///PATH`.
    pub url: String,
    /// Other Sentinels or cluster nodes, tried in order if `url` fails.
    #[serde(default)]
    pub fallback_urls: Vec<String>,
    /// The ACL user. Overrides the one in `url`.
    pub user: Option<String>,
    /// A file that contains the password.
    pub password_file: Option<PathBuf>,
    /// Trusted CA certificates in PEM format. Defaults to the system's.
    pub tls_ca_file: Option<PathBuf>,
    /// The client certificate in PEM format.
    pub tls_cert_file: Option<PathBuf>,
    /// The client certificate's private key in PEM format.
    pub tls_key_file: Option<PathBuf>,
    /// The name expected in server certificates. Defaults to each server's host.
    pub tls_server_name: Option<String>,
    /// The group to use if the Sentinel monitors several.
    pub sentinel_master: Option<String>,
    /// The ACL user for `sentinel_password_file`.
    pub sentinel_user: Option<String>,
    /// The Sentinels' password, if it differs from the data servers'.
    pub sentinel_password_file: Option<PathBuf>,
    /// The source of another host that this agent serves as a member.
    pub source: Option<SourceRef>,
    /// Whether restores may write keys to this instance.
    #[serde(default)]
    pub allow_restore: bool,
    /// The server executable for restores. Defaults to a search of `PATH`.
    pub server_program: Option<PathBuf>,
    /// Where the server's `dir` is on this host, if the server sees it under another path, as in a container.
    pub data_directory: Option<PathBuf>,
}

impl InstanceConfig {
    /// The addresses of `url` and `fallback_urls`, in that order.
    pub fn addresses(&self) -> Result<Vec<Address>> {
        let urls = std::iter::once(&self.url).chain(&self.fallback_urls);
        urls.map(|url| Ok(Url::parse(url)?.address)).collect()
    }

    /// Validates the section without reading any file.
    pub fn check(&self) -> Result<()> {
        let url = Url::parse(&self.url)?;
        for fallback in &self.fallback_urls {
            if Url::parse(fallback)?.is_tls != url.is_tls {
                return Err(RedisError::invalid("either all URLs or none must use TLS"));
            }
        }
        let tls = [&self.tls_ca_file, &self.tls_cert_file, &self.tls_key_file];
        let others = [
            &self.password_file,
            &self.sentinel_password_file,
            &self.server_program,
            &self.data_directory,
        ];
        if let Some(path) = tls
            .into_iter()
            .chain(others)
            .flatten()
            .find(|path| !path.is_absolute())
        {
            return Err(RedisError::invalid(format!(
                "{} is not an absolute path",
                path.display()
            )));
        }
        if !url.is_tls && (tls.iter().any(|path| path.is_some()) || self.tls_server_name.is_some()) {
            return Err(RedisError::invalid("TLS settings require a rediss:// URL"));
        }
        if self.tls_cert_file.is_some() != self.tls_key_file.is_some() {
            return Err(RedisError::invalid(
                "tls_cert_file and tls_key_file must be set together",
            ));
        }
        Ok(())
    }
}

/// Where a server listens.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Address {
    /// A host and a port.
    Tcp(String, u16),
    /// A Unix socket.
    Unix(PathBuf),
}

impl Address {
    /// Whether it is a Unix socket or a loopback address.
    pub fn is_local(&self) -> bool {
        match self {
            Self::Unix(_) => true,
            Self::Tcp(host, _) => {
                host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
            }
        }
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp(host, port) if host.contains(':') => write!(f, "[{host}]:{port}"),
            Self::Tcp(host, port) => write!(f, "{host}:{port}"),
            Self::Unix(path) => path.display().fmt(f),
        }
    }
}

pub(crate) struct Url {
    pub(crate) address: Address,
    pub(crate) is_tls: bool,
    pub(crate) user: Option<String>,
}

impl Url {
    /// Parses a URL. Errors do not repeat it, because it may contain a password.
    pub(crate) fn parse(text: &str) -> Result<Self> {
        let malformed =
            || RedisError::invalid("the URL must be redis://HOST:PORT, rediss://HOST:PORT or unix:///PATH");
        let url = redis::parse_redis_url(text).ok_or_else(malformed)?;
        if url.password().is_some() || url.query().is_some() || url.fragment().is_some() {
            return Err(RedisError::invalid(
                "the URL must not contain a password or parameters; use a password file",
            ));
        }
        let decode = |text| percent_decode_str(text).decode_utf8_lossy().into_owned();
        let address = match (url.scheme().ends_with("unix"), url.host_str(), url.path()) {
            (true, None, path) if path.starts_with('/') => Address::Unix(decode(path).into()),
            (false, Some(host), "" | "/") => Address::Tcp(
                host.trim_matches(['[', ']']).into(),
                url.port().unwrap_or(DEFAULT_PORT),
            ),
            (false, Some(_), _) => {
                return Err(RedisError::invalid(
                    "the URL must not select a database; all databases are included",
                ));
            }
            _ => return Err(malformed()),
        };
        Ok(Self {
            address,
            is_tls: matches!(url.scheme(), "rediss" | "valkeys"),
            user: Some(decode(url.username())).filter(|user| !user.is_empty()),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_name_an_address_and_never_a_password() {
        for (url, address) in [
            ("redis://localhost", "localhost:6379"),
            ("rediss://backup@[::1]:7000/", "[::1]:7000"),
            ("unix:///run/a%20b.sock", "/run/a b.sock"),
        ] {
            assert_eq!(Url::parse(url).unwrap().address.to_string(), address);
        }
        for url in [
            "redis://:secret@h",
            "unix:///s?pass=secret",
            "http://secret",
            "redis://h/3",
            "unix://s",
        ] {
            let error = Url::parse(url).err().unwrap().to_string();
            assert!(!error.contains("secret"), "{error}");
        }
    }
}
