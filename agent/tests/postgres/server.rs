//! Test fixture: a private PostgreSQL server in a temporary directory, reached through its Unix socket.

use std::{
    fs,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    process::{Command, Output, Stdio},
};

const BIN: &str = "/usr/lib/postgresql/15/bin";

pub struct Server {
    dir: tempfile::TempDir,
    data: PathBuf,
}

impl Drop for Server {
    fn drop(&mut self) {
        self.stop("immediate");
    }
}

impl Server {
    /// Starts a server with small WAL segments and data checksums.
    pub fn new() -> Self {
        Self::with(&["--data-checksums"], "")
    }

    /// Starts a server with small WAL segments, extra `initdb` arguments and extra configuration lines.
    pub fn with(arguments: &[&str], lines: &str) -> Self {
        let server = Self::with_temp_dir();
        let data = server.data.to_str().unwrap();
        let all = [
            "-D",
            data,
            "-U",
            "postgres",
            "-A",
            "trust",
            "--no-sync",
            "--wal-segsize=1",
        ];
        run(program("initdb").args(all).args(arguments));
        server.configure(&format!(
            "listen_addresses = ''\nunix_socket_directories = '{}'\nfsync = off\nautovacuum = off\n\
             max_wal_size = 64MB\nmin_wal_size = 2MB\n{lines}",
            server.dir().display()
        ));
        server.start();
        server
    }

    /// Creates a stopped server whose data directory is populated by `fill`.
    pub fn from_data(fill: impl FnOnce(&Path)) -> Self {
        let server = Self::with_temp_dir();
        fs::create_dir(&server.data).unwrap();
        fill(&server.data);
        run(Command::new("chmod").arg("0700").arg(&server.data));
        server.chown(&server.data);
        server.configure(&format!(
            "listen_addresses = ''\nunix_socket_directories = '{}'\n",
            server.dir().display()
        ));
        server
    }

    /// A standby that streams from a primary.
    pub fn standby_of(primary: &Self) -> Self {
        let server = Self::with_temp_dir();
        let data = server.data.to_str().unwrap();
        let fixed = [
            "--write-recovery-conf",
            "--checkpoint=fast",
            "--no-sync",
            "-D",
            data,
        ];
        run(program("pg_basebackup")
            .args(primary.connection_args())
            .args(fixed));
        server.configure(&format!("unix_socket_directories = '{}'", server.dir().display()));
        server.start();
        server
    }

    fn with_temp_dir() -> Self {
        let dir = tempfile::tempdir().unwrap();
        fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755)).unwrap();
        let server = Self {
            data: dir.path().join("data"),
            dir,
        };
        server.chown(server.dir());
        server
    }

    /// Makes the user who runs the servers the owner of `path`, recursively.
    pub fn chown(&self, path: &Path) {
        if is_root() {
            run(Command::new("chown").arg("-R").arg("postgres:").arg(path));
        }
    }

    /// Creates a directory next to the data directory that the server may write to.
    pub fn make_dir(&self, name: &str) -> PathBuf {
        let path = self.dir().join(name);
        fs::create_dir(&path).unwrap();
        self.chown(&path);
        path
    }

    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    pub fn data(&self) -> &Path {
        &self.data
    }

    /// Appends configuration lines, which take effect at the next start.
    pub fn configure(&self, lines: &str) {
        let path = self.data.join("postgresql.conf");
        let before = fs::read_to_string(&path).unwrap();
        fs::write(&path, format!("{before}\n{lines}\n")).unwrap();
    }

    pub fn start(&self) {
        let log = self.dir().join("server.log");
        let (data, log) = (self.data.to_str().unwrap(), log.to_str().unwrap());
        let mut start = program("pg_ctl");
        start.args(["-D", data, "-l", log, "-w", "-s", "start"]);
        // The server would inherit the output streams and keep them open until it exits.
        start.stdout(Stdio::null()).stderr(Stdio::null());
        assert!(start.status().unwrap().success(), "{}", self.log());
    }

    pub fn stop(&self, mode: &str) {
        let data = self.data.to_str().unwrap();
        let mut stop = program("pg_ctl");
        stop.args(["-D", data, "-m", mode, "-w", "-s", "stop"])
            .stderr(Stdio::null());
        let _ = stop.status();
    }

    /// Runs SQL through `psql` and returns its unaligned output.
    pub fn sql(&self, text: &str) -> String {
        let mut psql = program("psql");
        psql.args(self.connection_args())
            .args(["-X", "-q", "-A", "-t", "-v", "ON_ERROR_STOP=1", "-c", text]);
        String::from_utf8(run(&mut psql).stdout)
            .unwrap()
            .trim()
            .to_owned()
    }

    /// Connection arguments for client programs.
    pub fn connection_args(&self) -> [String; 4] {
        let dir = self.dir().to_str().unwrap().to_owned();
        ["-h".into(), dir, "-U".into(), "postgres".into()]
    }

    /// Runs a checkpoint and returns the path of a relation's file in the data directory.
    pub fn file_of(&self, relation: &str) -> PathBuf {
        self.sql("CHECKPOINT");
        self.data
            .join(self.sql(&format!("SELECT pg_relation_filepath('{relation}')")))
    }

    /// The content of the server's log.
    pub fn log(&self) -> String {
        fs::read_to_string(self.dir().join("server.log")).unwrap_or_default()
    }
}

fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}

/// A command for a PostgreSQL program, run as the same user as the servers.
pub fn program(name: &str) -> Command {
    let path = Path::new(BIN).join(name);
    assert!(
        path.exists(),
        "{} is missing: install PostgreSQL 15",
        path.display()
    );
    let mut command = if is_root() {
        let mut command = Command::new("runuser");
        command.args(["-u", "postgres", "--"]).arg(path);
        command
    } else {
        Command::new(path)
    };
    command.stdin(Stdio::null()).current_dir("/");
    command
}

pub fn run(command: &mut Command) -> Output {
    let output = command.output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{command:?}: {stderr}");
    output
}
