//! Runs programs as another user, optionally without network access.

use crate::Network;
use holdfast_core::Accounts;
use std::{
    os::unix::process::CommandExt as _,
    path::Path,
    process::{Command, Stdio},
};

/// A util-linux program that sets supplementary groups, which the standard library cannot do.
const SETPRIV: &str = "/usr/bin/setpriv";

/// The user and group that a program runs as, such as the owner of a PostgreSQL data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RunAs {
    /// The user ID.
    pub uid: u32,
    /// The group ID.
    pub gid: u32,
}

impl RunAs {
    /// The effective user and group of this process.
    pub fn current() -> Self {
        let (uid, gid) = (
            rustix::process::geteuid().as_raw(),
            rustix::process::getegid().as_raw(),
        );
        Self { uid, gid }
    }

    /// The owner of a file.
    pub fn owner_of(stat: &rustix::fs::Stat) -> Self {
        let (uid, gid) = (stat.st_uid, stat.st_gid);
        Self { uid, gid }
    }

    /// Builds a command that runs `program` as this user, if this process is permitted to switch users. Start it with
    /// [`Network::spawn`].
    pub fn command(self, program: &Path, network: Network) -> Command {
        let is_root = rustix::process::geteuid().is_root();
        let groups: Vec<String> = self.supplementary_groups().iter().map(u32::to_string).collect();
        let mut command = match network {
            // Keep the supplementary groups, because Debian's PostgreSQL servers read their TLS key as members of the
            // group ssl-cert.
            Network::Shared | Network::Inbound
                if is_root && !groups.is_empty() && Path::new(SETPRIV).exists() =>
            {
                let mut command = Command::new(SETPRIV);
                command.args([
                    format!("--reuid={}", self.uid),
                    format!("--regid={}", self.gid),
                    format!("--groups={}", groups.join(",")),
                ]);
                command.arg("--").arg(program);
                command
            }
            Network::Shared | Network::Inbound => {
                let mut command = Command::new(program);
                if is_root {
                    command.uid(self.uid).gid(self.gid);
                }
                command
            }
            Network::None => {
                let mut command = Command::new("unshare");
                command.args(self.unshare_arguments(is_root)).arg(program);
                command
            }
        };
        for name in holdfast_core::OWN_ENVIRONMENT {
            command.env_remove(name);
        }
        command.stdin(Stdio::null());
        command
    }

    /// The user's primary group in `/etc/passwd`.
    pub fn login_group(self) -> Option<u32> {
        self.passwd_fields()?.get(3)?.parse().ok()
    }

    /// The user's name and home directory in `/etc/passwd`.
    pub fn name_and_home(self) -> Option<(String, String)> {
        let fields = self.passwd_fields()?;
        Some((fields.first()?.clone(), fields.get(5)?.clone()))
    }

    /// The groups that list the user as a member in `/etc/group`.
    pub fn supplementary_groups(self) -> Vec<u32> {
        let users = Accounts::read(Accounts::USERS).unwrap_or_default();
        let groups = std::fs::read(Accounts::GROUPS).unwrap_or_default();
        Accounts::entries(&groups)
            .filter_map(|(gid, fields)| {
                let mut members = fields.get(3)?.split(|byte| *byte == b',');
                members
                    .any(|member| Some(member) == users.name(self.uid))
                    .then_some(gid)
            })
            .collect()
    }

    /// The fields of the user's line in `/etc/passwd`.
    fn passwd_fields(self) -> Option<Vec<String>> {
        let users = std::fs::read(Accounts::USERS).ok()?;
        let (_, fields) = Accounts::entries(&users).find(|(uid, _)| *uid == self.uid)?;
        Some(
            fields
                .iter()
                .map(|field| String::from_utf8_lossy(field).into_owned())
                .collect(),
        )
    }

    /// The arguments for `unshare`. Creating a network namespace needs privileges. Root therefore drops its privileges
    /// only afterwards, and other users gain them by also creating a user namespace.
    fn unshare_arguments(self, is_root: bool) -> Vec<String> {
        let texts: &[&str] = if is_root {
            &["--net", "--", "setpriv", "--clear-groups", "--no-new-privs"]
        } else {
            &["--user", "--map-current-user", "--net", "--"]
        };
        let mut arguments: Vec<String> = texts.iter().map(|text| (*text).to_owned()).collect();
        if is_root {
            arguments.push(format!("--reuid={}", self.uid));
            arguments.push(format!("--regid={}", self.gid));
            arguments.push("--".to_owned());
        }
        arguments
    }

    /// The strictest isolation that this host permits.
    pub fn strictest_network(self) -> Network {
        match self.command(Path::new("true"), Network::None).output() {
            Ok(output) if output.status.success() => Network::None,
            _ => Network::Inbound,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn root_drops_privileges_after_creating_the_namespace() {
        let arguments = RunAs { uid: 7, gid: 8 }.unshare_arguments(true);
        let index_of = |prefix: &str| {
            arguments
                .iter()
                .position(|text| text.starts_with(prefix))
                .unwrap()
        };
        assert!(index_of("--net") < index_of("setpriv") && index_of("setpriv") < index_of("--reuid=7"));
        assert!(arguments.contains(&"--regid=8".to_owned()));
        assert_eq!(arguments.last().map(String::as_str), Some("--"));
    }
}
