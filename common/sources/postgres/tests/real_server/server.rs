//! Runs a real PostgreSQL 15 server in a temporary directory, and opens sessions to it.
//!
//! PostgreSQL refuses to run as root. If the tests run as root, it runs as the user `postgres`, which Debian's package
//! creates.

use std::{
    fs,
    io::{BufRead, BufReader, Write},
    os::unix::fs::{MetadataExt, PermissionsExt},
    path::{Path, PathBuf},
    process::{Child, ChildStdin, Command, Output, Stdio},
    sync::mpsc::{Receiver, sync_channel},
    time::{Duration, Instant},
};
use tempfile::TempDir;

/// Timeout for any single operation in a test.
const TIMEOUT: Duration = Duration::from_secs(300);
const BIN_DIR: &str = "/usr/lib/postgresql/15/bin";

/// Returns a command for one of the PostgreSQL programs.
pub fn program(name: &str) -> Command {
    let path = Path::new(BIN_DIR).join(name);
    assert!(
        path.exists(),
        "{} is missing: install Debian's package postgresql-15, or run integration/run.sh once",
        path.display()
    );
    let mut command = if is_root() {
        let mut command = Command::new("runuser");
        command.args(["-u", "postgres", "--"]).arg(path);
        command
    } else {
        Command::new(path)
    };
    // Force English output, and use a working directory that the `postgres` user can enter.
    command.env("LC_ALL", "C").current_dir("/");
    command
}

/// Runs a command that must succeed, and returns its standard output.
pub fn stdout_of(command: &mut Command) -> String {
    let Output {
        status,
        stdout,
        stderr,
    } = command.stdin(Stdio::null()).output().unwrap();
    let (stdout, stderr) = (String::from_utf8_lossy(&stdout), String::from_utf8_lossy(&stderr));
    assert!(status.success(), "{command:?}: {status}\n{stdout}\n{stderr}");
    stdout.into_owned()
}

fn is_root() -> bool {
    fs::metadata("/proc/self").unwrap().uid() == 0
}

/// Recursively changes the owner of `path` to the user that runs the server.
pub fn chown_to_server(path: &Path) {
    if is_root() {
        stdout_of(Command::new("chown").args(["-hR", "postgres:"]).arg(path));
    }
}

/// Polls until `condition` holds, and panics on timeout.
pub fn wait_until(description: &str, mut condition: impl FnMut() -> bool) {
    let start = Instant::now();
    while !condition() {
        assert!(start.elapsed() < TIMEOUT, "timed out waiting until {description}");
        std::thread::park_timeout(Duration::from_millis(20));
    }
}

/// Creates a temporary directory that the server can use for data directories, sockets and tablespaces.
pub fn temp_directory() -> TempDir {
    let directory = tempfile::Builder::new().prefix("holdfast-pg-").tempdir().unwrap();
    fs::set_permissions(directory.path(), fs::Permissions::from_mode(0o755)).unwrap();
    chown_to_server(directory.path());
    directory
}

/// Creates a subdirectory that the server owns.
pub fn subdirectory(directory: &Path, name: &str) -> PathBuf {
    let path = directory.join(name);
    fs::create_dir_all(&path).unwrap();
    chown_to_server(&path);
    path
}

/// A cluster, running or not. A running server is stopped on drop.
pub struct Server {
    pub data: PathBuf,
    directory: PathBuf,
    port: u16,
}

impl Server {
    /// Creates a cluster with checksums and without autovacuum, so that only the test changes it.
    pub fn init(directory: &Path, settings: &str) -> Self {
        let data = directory.join("data");
        stdout_of(
            program("initdb")
                .args([
                    "-k",
                    "-N",
                    "-U",
                    "postgres",
                    "-A",
                    "trust",
                    "-E",
                    "UTF8",
                    "--locale=C",
                    "-D",
                ])
                .arg(&data),
        );
        let file = data.join("postgresql.conf");
        let mut text = fs::read_to_string(&file).unwrap();
        text.push_str(&format!(
            "listen_addresses = ''\nunix_socket_directories = '{}'\nfsync = off\nautovacuum = off\n\
             shared_buffers = 16MB\nmax_connections = 20\ntimezone = 'UTC'\nlog_timezone = 'UTC'\n{settings}",
            directory.display()
        ));
        fs::write(&file, text).unwrap();
        Self::from_data_dir(directory, data, 5432)
    }

    /// Wraps an existing data directory. `port` must match its configuration.
    pub fn from_data_dir(directory: &Path, data: PathBuf, port: u16) -> Self {
        Self {
            data,
            directory: directory.to_path_buf(),
            port,
        }
    }

    fn log(&self) -> PathBuf {
        self.directory.join(format!("{}.log", self.port))
    }

    fn pg_ctl(&self, arguments: &[&str]) -> Command {
        let mut command = program("pg_ctl");
        let timeout = TIMEOUT.as_secs().to_string();
        command
            .args(["-w", "-s", "-t", &timeout, "-D"])
            .arg(&self.data)
            .args(arguments);
        command
    }

    /// Starts the server and waits until it accepts connections.
    pub fn start(&self) {
        let log = self.log();
        let mut command = self.pg_ctl(&["start", "-l"]);
        // Do not capture the output: the server would keep the pipes open.
        let status = command
            .arg(&log)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .status()
            .unwrap();
        assert!(
            status.success(),
            "{}",
            fs::read_to_string(log).unwrap_or_default()
        );
    }

    /// Shuts the server down cleanly.
    pub fn stop(&self) {
        stdout_of(&mut self.pg_ctl(&["stop", "-m", "fast"]));
    }

    pub fn session(&self) -> Session {
        Session::open(&self.directory, self.port)
    }

    /// Returns a command for a PostgreSQL client program, with the connection arguments.
    pub fn client(&self, name: &str) -> Command {
        let mut command = program(name);
        command
            .args(["-U", "postgres", "-p", &self.port.to_string(), "-h"])
            .arg(&self.directory);
        command
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if self.data.join("postmaster.pid").exists() {
            // Ignore errors, so that they do not obscure the failure of a test.
            let _ = self.pg_ctl(&["stop", "-m", "immediate"]).output();
        }
    }
}

/// A `psql` connection, which stays open until it is dropped.
pub struct Session {
    client: Child,
    input: Option<ChildStdin>,
    lines: Receiver<String>,
}

impl Session {
    fn open(directory: &Path, port: u16) -> Self {
        let mut client = Command::new(Path::new(BIN_DIR).join("psql"))
            .args([
                "-X",
                "-A",
                "-t",
                "-q",
                "-v",
                "ON_ERROR_STOP=1",
                "-U",
                "postgres",
                "-d",
                "postgres",
                "-h",
            ])
            .arg(directory)
            .args(["-p", &port.to_string()])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let output = BufReader::new(client.stdout.take().unwrap());
        let (sender, lines) = sync_channel(1024);
        std::thread::spawn(move || {
            for line in output.lines().map_while(Result::ok) {
                if sender.send(line).is_err() {
                    break;
                }
            }
        });
        let input = client.stdin.take();
        Self { client, input, lines }
    }

    /// Runs statements and returns their rows, with columns separated by `|`.
    pub fn run(&mut self, statements: &str) -> Vec<String> {
        const END: &str = "-- that was all --";
        let input = self.input.as_mut().unwrap();
        writeln!(input, "{statements}\n;\\echo '{END}'").unwrap();
        input.flush().unwrap();
        let mut rows = Vec::new();
        loop {
            match self.lines.recv_timeout(TIMEOUT) {
                Ok(line) if line == END => return rows,
                Ok(line) => rows.push(line),
                Err(error) => panic!("{error} after {rows:?} of {statements}"),
            }
        }
    }

    /// Returns the single row that a statement produces.
    pub fn value(&mut self, statement: &str) -> String {
        let mut rows = self.run(statement);
        assert_eq!(rows.len(), 1, "{statement}: {rows:?}");
        rows.remove(0)
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        drop(self.input.take());
        let _ = self.client.wait();
    }
}
