//! OpenSSH's server, or ProFTPD, on a loopback port. It admits the current user with a generated key.

use super::{Process, free_port, stdout_of, unpacked::Unpacked};
use crate::wait;
use rustix::process::{Pid, Resource, Rlimit, prlimit};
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
    /// It offers only SFTP, and `sftp_options` are passed to its SFTP server.
    pub fn start(sftp_options: &str) -> Self {
        Self::start_with(|dir| format!("ForceCommand internal-sftp -d {} {sftp_options}", dir.display()))
    }

    /// Like [`Self::start`], but it also runs commands, without the user's startup files.
    pub fn with_shell() -> Self {
        Self::start_with(|dir| format!("SetEnv HOME={}", dir.display()))
    }

    /// `setting` returns another line of the configuration, for the server's directory.
    fn start_with(setting: impl FnOnce(&Path) -> String) -> Self {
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
             DisableForwarding yes\nSubsystem sftp internal-sftp\n{}\n",
            setting(dir.path())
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
        Self::listening(Process::start("sshd", command, None), dir, port)
    }

    /// Starts ProFTPD's SFTP module with the host key `host`, which accepts the key `client`.
    pub fn proftpd() -> Self {
        let (dir, port) = (tempfile::tempdir().expect("a directory"), free_port());
        let (proftpd, path) = (Unpacked::containing("proftpd"), |name: &str| {
            dir.path().join(name)
        });
        // ProFTPD reads host keys in PEM format, and authorised keys in that of RFC 4716.
        let options = ["-q", "-t", "ecdsa", "-m", "PEM", "-N", "", "-f"];
        stdout_of(Command::new("ssh-keygen").args(options).arg(path("host")));
        generate_key(&path("client"), "ed25519", "");
        let authorized = stdout_of(
            Command::new("ssh-keygen")
                .args(["-e", "-f"])
                .arg(path("client.pub")),
        );
        fs::write(path("authorized"), authorized).expect("the authorised keys");
        let [user, group, uid, gid] = ["-un", "-gn", "-u", "-g"]
            .map(|option| stdout_of(Command::new("id").arg(option)).trim().to_owned());
        let (base, usr) = (dir.path().display(), proftpd.usr().display());
        fs::write(path("passwd"), format!("{user}:*:{uid}:{gid}::{base}:/bin/sh\n")).expect("the users");
        fs::set_permissions(path("passwd"), fs::Permissions::from_mode(0o400)).expect("to restrict the file");
        let config = format!(
            "ModulePath {usr}/lib/proftpd\nLoadModule mod_sftp.c\nUser {user}\nGroup {group}\n\
             DefaultAddress 127.0.0.1\nPort {port}\nSocketBindTight on\nUseIPv6 off\nUseReverseDNS off\n\
             PidFile {base}/pid\nScoreboardFile {base}/scoreboard\nDelayTable none\nControlsEngine off\nWtmpLog off\n\
             TransferLog none\nAuthUserFile {base}/passwd\nAuthOrder mod_auth_file.c\nRequireValidShell off\n\
             UseFtpUsers off\nRootLogin on\nAllowOverwrite on\nSFTPEngine on\nSFTPHostKey {base}/host\n\
             SFTPAuthMethods publickey\nSFTPAuthorizedUserKeys file:{base}/authorized\n"
        );
        fs::write(path("proftpd.conf"), config).expect("the server's configuration");
        let mut command = proftpd.command("proftpd");
        command.args(["-n", "-c"]).arg(path("proftpd.conf"));
        Self::listening(Process::start("proftpd", command, None), dir, port)
    }

    fn listening(process: Process, dir: tempfile::TempDir, port: u16) -> Self {
        wait::until("the SSH server to listen", || {
            assert!(process.exited().is_none(), "{}", process.tail(10));
            TcpStream::connect(("127.0.0.1", port)).ok()
        });
        Self { process, dir, port }
    }

    /// Limits the file descriptors of each later session.
    pub fn limit_open_files(&self, count: u64) {
        let pid = Pid::from_raw(self.process.pid() as i32).expect("a process ID");
        let limit = Rlimit {
            current: Some(count),
            maximum: Some(count),
        };
        prlimit(Some(pid), Resource::Nofile, limit).expect("to limit the server");
    }

    /// A path in the directory in which SFTP sessions start.
    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// The location of the store in [`Self::path`]`(name)`, through `port`: the server's own or a proxy's.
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
