//! The location of a store on an SSH server, and its credentials: the client's private key and the server's pinned host
//! keys.

use crate::{CredentialSource, is_world_accessible};
use aws_lc_rs::digest;
use base64::{
    Engine as _,
    engine::general_purpose::{STANDARD, STANDARD_NO_PAD},
};
use std::{
    fs::File,
    io::Read as _,
    net::Ipv6Addr,
    path::{Path, PathBuf},
};
use zeroize::Zeroizing;

/// Maximum size of a credentials file or private key, in bytes.
const FILE_MAX: u64 = 64 * 1024;
const DEFAULT_PORT: u16 = 22;
const HOST_KEY_TYPES: [&str; 5] = [
    "ssh-ed25519",
    "ecdsa-sha2-nistp256",
    "ecdsa-sha2-nistp384",
    "ecdsa-sha2-nistp521",
    "ssh-rsa",
];
/// The start of a private key in OpenSSH's format, and the cipher name that follows it if there is no passphrase.
const KEY_MAGIC: &[u8] = b"openssh-key-v1\0";
const NO_CIPHER: &[u8] = b"\0\0\0\x04none";

/// Everything that is needed to connect to a store.
pub(super) struct Access {
    pub address: Address,
    pub host_keys: Vec<HostKey>,
    pub private_key: Zeroizing<String>,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Address {
    pub user: String,
    pub host: String,
    pub port: u16,
    /// The store's directory. A relative path starts in the user's home directory.
    pub root: PathBuf,
}

pub(super) struct HostKey {
    algorithm: &'static str,
    blob: Vec<u8>,
}

impl Access {
    /// Parses the location and reads the credentials. If `checks_permissions` is set, a file with the private key that
    /// all users can access is refused. Errors never quote the credentials.
    pub fn load(location: &str, source: &CredentialSource, checks_permissions: bool) -> Result<Self, String> {
        let address = Address::parse(location).ok_or(
            "expected sftp://USER@HOST[:PORT]/PATH, or sftp://USER@HOST[:PORT]/~/PATH below the home directory, \
             without a password",
        )?;
        match source {
            CredentialSource::Text(text) => Self::parse(address, text, |_| {
                Err(
                    "`private_key_file` is allowed only in a credentials file on the controller's host"
                        .into(),
                )
            }),
            CredentialSource::File(path) => {
                let text = read_file(path, checks_permissions)?;
                let directory = path.parent().unwrap_or(path);
                let read_key = |key: &str| read_file(&directory.join(key), checks_permissions);
                Self::parse(address, &text, read_key)
                    .map_err(|reason| format!("{}: {reason}", path.display()))
            }
        }
    }

    fn parse(
        address: Address,
        text: &str,
        read_key: impl Fn(&str) -> Result<Zeroizing<String>, String>,
    ) -> Result<Self, String> {
        let mut table: toml::Table = text
            .parse()
            .map_err(|_| "expected a TOML file with `host_key` and `private_key_file`")?;
        let mut take = |name: &str| match table.remove(name) {
            None => Ok(None),
            Some(toml::Value::String(value)) => Ok(Some(Zeroizing::new(value))),
            Some(_) => Err(format!("`{name}` must be a string")),
        };
        let (host_key, key, key_file) = (take("host_key")?, take("private_key")?, take("private_key_file")?);
        if !table.is_empty() {
            return Err("an SFTP store has only `host_key`, `private_key` and `private_key_file`".into());
        }
        let host_keys = parse_host_keys(host_key.as_ref().map_or("", |text| text.as_str()))?;
        let key = match (key, key_file) {
            (Some(key), None) => key,
            (None, Some(file)) => read_key(&file)?,
            _ => return Err("set either `private_key` or `private_key_file`".into()),
        };
        Ok(Self {
            address,
            host_keys,
            private_key: normalize_private_key(&key)?,
        })
    }

    /// A hash of everything that decides whether a login succeeds.
    pub fn login_digest(&self) -> Vec<u8> {
        let Address { user, host, port, .. } = &self.address;
        let account = format!("{:?}", (user, host, port, self.fingerprints()));
        let mut hash = digest::Context::new(&digest::SHA256);
        hash.update(account.as_bytes());
        hash.update(self.private_key.as_bytes());
        hash.finish().as_ref().to_vec()
    }

    /// The fingerprints of the pinned host keys, as `ssh-keygen -l` prints them.
    pub fn fingerprints(&self) -> String {
        let fingerprint = |key: &HostKey| {
            let hash = digest::digest(&digest::SHA256, &key.blob);
            format!("SHA256:{}", STANDARD_NO_PAD.encode(hash))
        };
        let all: Vec<_> = self.host_keys.iter().map(fingerprint).collect();
        all.join(", ")
    }
}

impl HostKey {
    /// The key as a line of a `known_hosts` file.
    pub fn known_hosts_line(&self, host: &str) -> String {
        format!("{host} {} {}\n", self.algorithm, STANDARD.encode(&self.blob))
    }

    /// Finds the key in a line of a `.pub` file, of `known_hosts` or of the output of `ssh-keyscan`.
    fn parse(line: &str) -> Option<Self> {
        // A marker such as `@revoked` changes the meaning of the line.
        if line.starts_with('@') {
            return None;
        }
        let words: Vec<_> = line.split_whitespace().collect();
        words.windows(2).take(2).find_map(|pair| {
            let algorithm = HOST_KEY_TYPES.into_iter().find(|known| *known == pair[0])?;
            let blob = STANDARD.decode(pair[1]).ok()?;
            let names_algorithm = blob.get(4..)?.starts_with(algorithm.as_bytes());
            names_algorithm.then_some(Self { algorithm, blob })
        })
    }
}

impl Address {
    /// The user and host become arguments of `ssh`, so only plain names are accepted. The user may have a domain.
    fn parse(location: &str) -> Option<Self> {
        let is_name = |text: &str| {
            let is_plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-');
            !text.is_empty() && !text.starts_with('-') && text.chars().all(is_plain)
        };
        let (authority, path) = location.strip_prefix(super::SCHEME)?.split_once('/')?;
        let (user, server) = authority.rsplit_once('@')?;
        let (host, port) = match server.strip_prefix('[') {
            Some(rest) => rest
                .split_once(']')
                .filter(|(host, _)| host.parse::<Ipv6Addr>().is_ok())?,
            None => Some(server.split_at(server.find(':').unwrap_or(server.len())))
                .filter(|(host, _)| is_name(host))?,
        };
        let port = match port {
            "" => DEFAULT_PORT,
            port => port.strip_prefix(':')?.parse().ok().filter(|port| *port > 0)?,
        };
        let mut parts = path.split('/').filter(|part| !part.is_empty()).peekable();
        let mut root = PathBuf::from(if parts.next_if_eq(&"~").is_some() {
            "."
        } else {
            "/"
        });
        for part in parts {
            if matches!(part, "." | "..") || part.contains(char::is_control) {
                return None;
            }
            root.push(part);
        }
        user.splitn(2, '@').all(is_name).then(|| Self {
            user: user.into(),
            host: host.into(),
            port,
            root,
        })
    }
}

fn parse_host_keys(text: &str) -> Result<Vec<HostKey>, String> {
    let lines = text.lines().map(str::trim);
    let keys: Option<Vec<_>> = lines
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
        .map(HostKey::parse)
        .collect();
    keys.filter(|keys| !keys.is_empty()).ok_or_else(|| {
        "the host key must be the server's public key, such as the content of its /etc/ssh/ssh_host_ed25519_key.pub"
            .into()
    })
}

/// Returns the key with the line endings that `ssh` requires.
fn normalize_private_key(text: &str) -> Result<Zeroizing<String>, String> {
    let mut key = Zeroizing::new(String::with_capacity(text.len() + 1));
    for line in text.trim().lines() {
        key.push_str(line.trim());
        key.push('\n');
    }
    let mut lines = key.lines();
    let header = lines.next().unwrap_or_default();
    if !(header.starts_with("-----BEGIN ") && header.ends_with("PRIVATE KEY-----")) {
        return Err("the private key is not in OpenSSH or PEM format; use the file without `.pub`".into());
    }
    // The first 32 characters encode 24 bytes, which include the cipher name but no key material.
    let start = lines
        .next()
        .and_then(|line| STANDARD.decode(line.get(..32)?).ok());
    let cipher = start.as_ref().and_then(|start| start.strip_prefix(KEY_MAGIC));
    let is_encrypted_pem = key.lines().take(2).any(|line| line.contains("ENCRYPTED"));
    if is_encrypted_pem || cipher.is_some_and(|cipher| !cipher.starts_with(NO_CIPHER)) {
        return Err(
            "the private key has a passphrase; create a key for this store with: ssh-keygen -t ed25519 -N ''"
                .into(),
        );
    }
    Ok(key)
}

fn read_file(path: &Path, checks_permissions: bool) -> Result<Zeroizing<String>, String> {
    let (name, mut text) = (path.display(), Zeroizing::new(String::new()));
    File::open(path)
        .and_then(|file| file.take(FILE_MAX).read_to_string(&mut text))
        .map_err(|error| format!("cannot read {name}: {error}"))?;
    if checks_permissions && is_world_accessible(path) {
        return Err(format!(
            "{name} is accessible to all users; run chmod o= {name}, and make sure that it belongs to the user that \
             reads it (`holdfast` for the packaged controller)"
        ));
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn locations_are_parsed() {
        for (location, host, port, root) in [
            ("sftp://u@nas/srv/my store/", "nas", 22, "/srv/my store"),
            ("sftp://u@nas.example:23/~/a", "nas.example", 23, "./a"),
            ("sftp://u@[::1]:2222/", "::1", 2222, "/"),
        ] {
            let (user, host, root) = ("u".into(), host.into(), root.into());
            let expected = Address {
                user,
                host,
                port,
                root,
            };
            assert_eq!(Address::parse(location), Some(expected));
        }
        let address = Address::parse("sftp://u@example.test@nas/a@b").unwrap();
        assert_eq!((&*address.user, &*address.host), ("u@example.test", "nas"));
        for location in [
            "sftp://nas/a",
            "sftp://u@nas",
            "sftp://u:password@nas/a",
            "sftp://u@domain:password@nas/a",
            "sftp://u@@nas/a",
            "sftp://u@-v/a",
            "sftp://-v@nas/a",
            "sftp://u@nas:0/a",
            "sftp://u@nas:/a",
            "sftp://u@[nas]/a",
            "sftp://u@nas/a/../b",
        ] {
            assert_eq!(Address::parse(location), None, "{location}");
        }
    }

    #[test]
    fn only_public_keys_are_pinned() {
        let key = format!(
            "ssh-ed25519 {}",
            STANDARD.encode(b"\0\0\0\x0bssh-ed25519\0\0\0\0")
        );
        let text = format!("# nas:22 SSH-2.0\n[nas]:23 {key}\n{key} root@nas\n");
        let lines = parse_host_keys(&text).unwrap();
        assert_eq!(lines.len(), 2);
        assert_eq!(lines[0].known_hosts_line("h"), format!("h {key}\n"));
        for text in ["", "SHA256:abc", "ssh-ed25519 AAAA", &format!("@revoked {key}")] {
            assert!(parse_host_keys(text).is_err(), "{text}");
        }
    }
}
