//! OpenSSH's server on a loopback port. It offers only SFTP, to the current user with a generated key.

use super::{Process, free_port, stdout_of};
use crate::wait;
use std::{
    fs,
    net::TcpStream,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    process::Command,
};

/// A running server.
#[derive(Debug)]
pub struct SshServer {
    // Declared before `dir`, so that the process exits before its files are removed.
    process: Process,
    dir: tempfile::TempDir,
    /// The port on which it listens.
    pub port: u16,
}

impl SshServer {
    /// Starts a server with the host keys `host` (Ed25519) and `host_ecdsa`, which accepts the key `client`.
    /// `sftp_options` are passed to its SFTP server.
    #[must_use]
    pub fn start(sftp_options: &str) -> Self {
        let (dir, port) = (tempfile::tempdir().expect("a directory"), free_port());
        for (name, kind) in [
            ("host", "ed25519"),
            ("host_ecdsa", "ecdsa"),
            ("client", "ed25519"),
        ] {
            generate_key(&dir.path().join(name), kind, "");
        }
        let (base, sshd) = (dir.path().display(), find_sshd());
        let mut config = format!(
            "ListenAddress 127.0.0.1:{port}\nHostKey {base}/host\nHostKey {base}/host_ecdsa\nPidFile none\n\
             AuthorizedKeysFile {base}/client.pub\nStrictModes no\nUsePAM no\nPasswordAuthentication no\n\
             DisableForwarding yes\nSubsystem sftp internal-sftp\nForceCommand internal-sftp -d {base} {sftp_options}\n"
        );
        // OpenSSH 9.8 and later consist of several programs, which an unpacked package has in unusual places.
        for (setting, program) in [("SshdSessionPath", "sshd-session"), ("SshdAuthPath", "sshd-auth")] {
            if let Ok(path) = sshd
                .with_file_name("..")
                .join("lib/openssh")
                .join(program)
                .canonicalize()
            {
                config += &format!("{setting} {}\n", path.display());
            }
            // These versions also block an address after failed logins, which some tests cause.
            if program == "sshd-session" && config.contains(setting) {
                config += "PerSourcePenalties no\n";
            }
        }
        fs::write(dir.path().join("sshd_config"), config).expect("the server's configuration");
        if rustix::process::geteuid().is_root() {
            fs::create_dir_all("/run/sshd").expect("the directory for privilege separation");
        }
        let mut command = Command::new(sshd);
        command
            .args(["-D", "-e", "-f"])
            .arg(dir.path().join("sshd_config"));
        let process = Process::start("sshd", command, None);
        wait::until("sshd to listen", || {
            assert!(process.exited().is_none(), "{}", process.tail(10));
            TcpStream::connect(("127.0.0.1", port)).ok()
        });
        Self { process, dir, port }
    }

    /// A path in the directory in which SFTP sessions start.
    #[must_use]
    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// The location of the store in [`Self::path`]`(name)`, through `port`: the server's own or a proxy's.
    #[must_use]
    pub fn location(&self, port: u16, name: &str) -> String {
        let user = stdout_of(Command::new("id").arg("-un"));
        format!(
            "sftp://{}@127.0.0.1:{port}{}",
            user.trim(),
            self.path(name).display()
        )
    }

    /// Creates another Ed25519 key.
    pub fn add_key(&self, name: &str, passphrase: &str) {
        generate_key(&self.path(name), "ed25519", passphrase);
    }

    /// Writes a credentials file that pins the public part of the key `host` and logs in with the key `client`.
    #[must_use]
    pub fn credentials(&self, host: &str, client: &str) -> PathBuf {
        let host_key = fs::read_to_string(self.path(&format!("{host}.pub"))).expect("a public key");
        let path = self.path(&format!("{host}-{client}.toml"));
        let text = format!(
            "host_key = '{}'\nprivate_key_file = '{client}'\n",
            host_key.trim()
        );
        fs::write(&path, text).expect("a credentials file");
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).expect("to restrict the file");
        path
    }

    /// The number of successful logins that the server has logged.
    #[must_use]
    pub fn logins(&self) -> usize {
        let lines = self.process.lines();
        lines
            .iter()
            .filter(|line| line.contains("Accepted publickey"))
            .count()
    }
}

fn generate_key(path: &Path, kind: &str, passphrase: &str) {
    let mut command = Command::new("ssh-keygen");
    stdout_of(command.args(["-q", "-t", kind, "-N", passphrase, "-f"]).arg(path));
}

/// `sshd` must be started by its absolute path.
fn find_sshd() -> PathBuf {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let mut programs = std::env::split_paths(&path)
        .chain(["/usr/sbin".into()])
        .map(|dir| dir.join("sshd"));
    let found = programs.find(|program| program.is_absolute() && program.exists());
    found.expect("sshd, which integration/run.sh installs")
}
