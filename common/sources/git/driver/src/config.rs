//! A `[git.NAME]` section of `agent.toml`: the URL and credentials of a remote repository.

use holdfast_engine::config::Table;
use serde::Deserialize;
use std::{net::IpAddr, path::PathBuf};

pub(crate) static SECTIONS: Table<RemoteConfig> = Table::new(holdfast_git_spec::KIND, |remote| {
    remote.check().map_err(String::from)
});

/// How to fetch a remote repository.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RemoteConfig {
    /// An `https://`, `http://`, `ssh://` or `git://` URL, or `USER@HOST:PATH`.
    pub url: String,
    /// The HTTP user name.
    pub user: Option<String>,
    /// A file that contains the HTTP password or access token.
    pub password_file: Option<PathBuf>,
    /// Trusted CA certificates in PEM format. Defaults to the system's.
    pub tls_ca_file: Option<PathBuf>,
    /// The SSH private key.
    pub ssh_key_file: Option<PathBuf>,
    /// The trusted SSH host keys. Defaults to those of the system and of the agent's user.
    pub ssh_known_hosts_file: Option<PathBuf>,
    /// Whether to fetch LFS objects. Defaults to `true`.
    pub lfs: Option<bool>,
}

impl RemoteConfig {
    /// Validates the section without reading any file. Messages do not repeat the URL.
    pub fn check(&self) -> Result<(), &'static str> {
        let (protocol, authority) = self.endpoint().ok_or(
            "url must be an https://, http://, ssh:// or git:// URL, or USER@HOST:PATH; use `roots` for local repositories",
        )?;
        let is_http = protocol.starts_with("http");
        if authority
            .rsplit_once('@')
            .is_some_and(|(user, _)| protocol != "ssh" || user.contains(':'))
        {
            return Err("url must not contain credentials; set user and password_file");
        }
        if self.user.is_some() != self.password_file.is_some() {
            return Err("user and password_file must be set together");
        }
        if self.user.is_some() && !(protocol == "https" || is_http && is_loopback(authority)) {
            return Err("a password requires an https:// URL, unless the host is a loopback address");
        }
        if self
            .user
            .as_ref()
            .is_some_and(|user| user.contains(char::is_control))
        {
            return Err("user contains a control character");
        }
        let files = [
            &self.password_file,
            &self.tls_ca_file,
            &self.ssh_key_file,
            &self.ssh_known_hosts_file,
        ];
        if files.into_iter().flatten().any(|path| !path.is_absolute()) {
            return Err("file paths must be absolute");
        }
        Ok(())
    }

    /// The protocol, and the part of the URL that contains the host.
    pub fn endpoint(&self) -> Option<(&str, &str)> {
        let (protocol, authority) = match self.url.split_once("://") {
            Some((protocol, rest)) => (protocol, rest.split('/').next()?),
            None => (
                "ssh",
                self.url.split_once(':').filter(|(host, _)| host.contains('@'))?.0,
            ),
        };
        let is_plain = !self
            .url
            .contains(|c: char| c.is_control() || c.is_whitespace() || c == '?')
            && !authority.starts_with('-')
            && !authority.contains('/');
        (is_plain && !authority.is_empty() && ["https", "http", "ssh", "git"].contains(&protocol))
            .then_some((protocol, authority))
    }
}

fn is_loopback(authority: &str) -> bool {
    let host = match authority.strip_prefix('[') {
        Some(rest) => rest.split(']').next(),
        None => authority.split(':').next(),
    };
    host.is_some_and(|host| {
        host == "localhost" || host.parse().is_ok_and(|address: IpAddr| address.is_loopback())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_network_urls_without_credentials_are_accepted() {
        let check = |url: &str, more: &str| {
            toml::from_str::<RemoteConfig>(&format!("url = '{url}'\n{more}"))
                .unwrap()
                .check()
        };
        let login = "user = 'backup'\npassword_file = '/etc/token'";
        for (url, more) in [
            ("https://git.example/a.git", login),
            ("http://[::1]:3000/a.git", login),
            ("ssh://git@git.example:2222/a.git", ""),
            ("git@git.example:a.git", ""),
        ] {
            assert_eq!(check(url, more), Ok(()), "{url}");
        }
        for (url, more) in [
            ("/srv/a.git", ""),
            ("/srv/a@b:c", ""),
            ("file:///srv/a.git", ""),
            ("ext::command", ""),
            ("-option@host:a", ""),
            ("https://token@git.example/a.git", ""),
            ("ssh://git:secret@git.example/a.git", ""),
            ("http://git.example/a.git", login),
            ("https://git.example/a.git", "user = 'backup'"),
        ] {
            assert!(check(url, more).is_err(), "{url}");
        }
    }
}
