//! Runs OpenSSH's `ssh` as the transport of an SFTP session.
//!
//! `ssh` reads no configuration, agent or `known_hosts` file of this host. It gets the private key and the pinned host
//! keys through anonymous files in memory, so the key is never written to a disk and no directory must be writable.

use super::access::Access;
use rustix::fs::{MemfdFlags, Mode};
use std::{
    fs::File,
    io::{self, Write as _},
    os::fd::AsRawFd as _,
    process::Stdio,
};
use tokio::{
    io::AsyncReadExt as _,
    process::{Child, ChildStderr, Command},
};

/// The name under which the host keys are pinned. It is independent of the host and port.
const HOST_ALIAS: &str = "holdfast-store";
/// Maximum number of bytes of error output that are kept.
const STDERR_MAX: u64 = 8 * 1024;
/// Maximum length of the error output that is quoted, in characters.
const QUOTED_MAX: usize = 300;
const OPTIONS: [&str; 12] = [
    "BatchMode=yes",
    "StrictHostKeyChecking=yes",
    "GlobalKnownHostsFile=/dev/null",
    "UpdateHostKeys=no",
    "CheckHostIP=no",
    "PreferredAuthentications=publickey",
    "IdentitiesOnly=yes",
    "IdentityAgent=none",
    "ConnectTimeout=15",
    "ServerAliveInterval=15",
    "ServerAliveCountMax=4",
    "LogLevel=ERROR",
];

/// A running `ssh`, which is killed when this is dropped.
pub(super) struct Ssh {
    pub child: Child,
    _files: [File; 2],
}

impl Ssh {
    pub fn start(access: &Access) -> Result<Self, String> {
        let host_keys = access.host_keys.iter();
        let known_hosts: String = host_keys.map(|key| key.known_hosts_line(HOST_ALIAS)).collect();
        let failed = |error| format!("cannot pass the keys to ssh: {error}");
        let (key, key_path) = memory_file(&access.private_key).map_err(failed)?;
        let (hosts, hosts_path) = memory_file(&known_hosts).map_err(failed)?;
        let address = &access.address;
        let child = Command::new("ssh")
            .env_clear()
            .envs(std::env::var_os("PATH").map(|path| ("PATH", path)))
            .args(["-F", "/dev/null", "-T"])
            .args(OPTIONS.map(|option| format!("-o{option}")))
            .arg(format!("-oHostKeyAlias={HOST_ALIAS}"))
            .arg(format!("-oUserKnownHostsFile={hosts_path}"))
            .arg(format!("-oIdentityFile={key_path}"))
            .args(["-l", &address.user, "-p", &address.port.to_string()])
            .args(["-s", "--", &address.host, "sftp"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .map_err(|error| {
                format!("cannot run ssh: {error}; install the OpenSSH client (openssh-client)")
            })?;
        Ok(Self {
            child,
            _files: [key, hosts],
        })
    }
}

/// Returns a file that exists only in memory, and its path. `ssh` closes inherited descriptors, so the path refers to
/// this process.
fn memory_file(content: &str) -> io::Result<(File, String)> {
    let mut file = File::from(rustix::fs::memfd_create("holdfast-ssh", MemfdFlags::CLOEXEC)?);
    rustix::fs::fchmod(&file, Mode::RUSR | Mode::WUSR)?;
    file.write_all(content.as_bytes())?;
    let process = std::fs::read_link("/proc/self")?;
    let path = format!("/proc/{}/fd/{}", process.display(), file.as_raw_fd());
    Ok((file, path))
}

/// Reads the error output to its end, and returns its beginning.
pub(super) async fn read_errors(mut stderr: ChildStderr) -> String {
    let mut kept = Vec::new();
    // After a read error, the output so far is still the best explanation.
    let _ = (&mut stderr).take(STDERR_MAX).read_to_end(&mut kept).await;
    let _ = tokio::io::copy(&mut stderr, &mut tokio::io::sink()).await;
    String::from_utf8_lossy(&kept).into_owned()
}

/// Explains why `ssh` exited. Returns `None` if it printed nothing.
pub(super) fn explain(errors: &str, access: &Access) -> Option<String> {
    if errors.contains("Host key verification failed") {
        return Some(format!(
            "the server's host key is not the pinned one (pinned: {}), so the connection may be intercepted; if the server \
             was reinstalled, get its new key from its administrator and update the store's credentials",
            access.fingerprints()
        ));
    }
    let lines: Vec<_> = errors
        .lines()
        .map(str::trim)
        .filter(|line| !line.is_empty())
        .collect();
    let text = printable(&lines.join("; "));
    if text.contains("Permission denied (") {
        let user = &access.address.user;
        return Some(format!(
            "{text}; add the public key to authorized_keys of user {user} on the server"
        ));
    }
    (!text.is_empty()).then_some(text)
}

/// Makes text from the server safe to show.
pub(super) fn printable(text: &str) -> String {
    let characters = text.trim_end_matches('.').chars();
    characters.filter(|c| !c.is_control()).take(QUOTED_MAX).collect()
}
