//! A private PostgreSQL server for one test. By default it runs PostgreSQL 15 and listens only on a Unix socket in the
//! test's directory.

use super::{Output, Process, data_template::DataTemplate, process::command_as_user};
use crate::wait;
use std::{
    fs,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

/// The binary directory of the tested PostgreSQL version.
const BIN_DIR: &str = "/usr/lib/postgresql/15/bin";
/// The user that runs servers when the test runs as root, because PostgreSQL refuses to run as root.
const USER: &str = "postgres";
/// The default port. It only determines the socket's name; nothing listens on TCP.
const PORT: &str = "5432";
/// What the postmaster logs once its startup process has exited and the server is a primary.
const PRIMARY_READY_MESSAGE: &str = "database system is ready to accept connections";
/// Whether recovery has finished, or has paused at its target.
const RECOVERY_IS_OVER: &str =
    "SELECT CASE WHEN pg_is_in_recovery() THEN pg_is_wal_replay_paused() ELSE true END";

/// A server and its data directory.
#[derive(Debug)]
pub struct Server {
    process: Option<Process>,
    data: PathBuf,
    socket: PathBuf,
    /// The directory of `initdb` and `postgres`. Clients always come from the tested version.
    programs: PathBuf,
    /// Whether another process started the server. It must still be stopped when the test ends.
    is_adopted: bool,
    /// The TCP port, if it listens on one.
    tcp_port: Option<u16>,
    /// Where the server sees its data directory, if it has its own mount namespace.
    mount_point: Option<PathBuf>,
    /// Its network namespace, if it has its own.
    network: Option<String>,
    /// Additional settings on its command line, as `NAME=VALUE`.
    command_line: Vec<String>,
}

impl Drop for Server {
    fn drop(&mut self) {
        if self.is_adopted {
            let _ = Output::of(self.pg_ctl(&["stop", "--mode=immediate"]));
        }
    }
}

impl Server {
    /// Creates a directory that the server's user can write to. It is directly in the system's temporary directory,
    /// because socket paths must be short.
    pub fn base() -> tempfile::TempDir {
        let dir = tempfile::Builder::new()
            .prefix("holdfast-pg-")
            .permissions(fs::Permissions::from_mode(0o755))
            .tempdir()
            .expect("a temporary directory");
        chown_to_server_user(dir.path());
        dir
    }

    /// Creates a directory that is owned by the server's user.
    pub fn make_dir(path: &Path) {
        fs::create_dir_all(path).unwrap();
        chown_to_server_user(path);
    }

    /// Makes the server's user the owner of `path` and of everything below it.
    pub fn chown_all(path: &Path) {
        if is_root() {
            let mut command = Command::new("chown");
            command.args(["-hR", &format!("{USER}:")]).arg(path);
            let _ = Output::of(command).ok();
        }
    }

    /// A command that runs a PostgreSQL tool as the server's user, with English output.
    pub fn tool(name: &str) -> Command {
        let mut command = program(name);
        command.env("LC_ALL", "C").current_dir("/");
        command
    }

    /// Initialises a PostgreSQL cluster with data checksums and `trust` authentication.
    pub fn init(base: &Path, name: &str) -> Self {
        Self::init_with(base, name, Path::new(BIN_DIR), &[])
    }

    /// Like `init`, with 1 MiB WAL segments.
    pub fn init_small(base: &Path, name: &str) -> Self {
        Self::init_with(base, name, Path::new(BIN_DIR), &["--wal-segsize=1"])
    }

    /// Like `init`, with the programs of any version and extra options for `initdb`.
    pub fn init_with(base: &Path, name: &str, programs: &Path, options: &[&str]) -> Self {
        let mut server = Self::at(&base.join(name), &base.join(format!("{name}.socket")));
        server.programs = programs.into();
        // Other programs may be scripts that change the server's environment.
        let is_default_version = programs == Path::new(BIN_DIR);
        match is_default_version.then(|| DataTemplate::lock(options)).flatten() {
            Some(template) if template.is_stored() => {
                template.copy_to(&server.data);
                Self::chown_all(&server.data);
            }
            Some(template) => {
                server.run_initdb(options);
                template.store(&server.data);
            }
            None => server.run_initdb(options),
        }
        server
    }

    fn run_initdb(&self, options: &[&str]) {
        let mut command = program_in(&self.programs, "initdb");
        command.args(options);
        command
            .args([
                "--auth=trust",
                "--data-checksums",
                "--encoding=UTF8",
                "--locale=C",
            ])
            .args(["--no-sync", "--username", USER, "--pgdata"])
            .arg(&self.data);
        let _ = Output::of(command).ok();
    }

    /// Creates a standby that streams from this server, without starting it.
    #[must_use]
    pub fn standby(&self, base: &Path, name: &str) -> Self {
        let mut standby = Self::at(&base.join(name), &base.join(format!("{name}.socket")));
        if self.has_clients() {
            standby.programs.clone_from(&self.programs);
        }
        let mut command = self.own_client("pg_basebackup");
        command
            .args([
                "--write-recovery-conf",
                "--checkpoint=fast",
                "--no-sync",
                "--pgdata",
            ])
            .arg(&standby.data);
        let _ = Output::of(command).ok();
        standby
    }

    /// Refers to an existing data directory, without starting a server.
    pub fn at(data: &Path, socket: &Path) -> Self {
        Self::make_dir(socket);
        Self {
            process: None,
            data: data.to_path_buf(),
            socket: socket.to_path_buf(),
            programs: BIN_DIR.into(),
            is_adopted: false,
            tcp_port: None,
            mount_point: None,
            network: None,
            command_line: Vec::new(),
        }
    }

    /// Selects the directory of `postgres`, for a data directory of another version.
    #[must_use]
    pub fn with_programs(mut self, programs: &Path) -> Self {
        self.programs = programs.into();
        self
    }

    /// Adds `NAME=VALUE` to the server's command line. Call this before the start.
    pub fn set_option(&mut self, setting: &str) {
        self.command_line.push(setting.into());
    }

    /// Makes the server run as in a container, which needs root. Only the server sees its data directory at
    /// `mount_point`. In a named `network` namespace, it listens on all addresses. Call this before the start.
    pub fn isolate(&mut self, mount_point: &Path, network: Option<&str>) {
        Self::make_dir(mount_point);
        self.mount_point = Some(mount_point.into());
        self.network = network.map(str::to_owned);
    }

    /// Makes the server also listen on a free port of 127.0.0.1, and returns that port. Call it before the start.
    pub fn listen(&mut self) -> u16 {
        *self.tcp_port.insert(super::free_port())
    }

    fn port(&self) -> String {
        self.tcp_port.map_or_else(|| PORT.into(), |port| port.to_string())
    }

    /// Takes ownership of a server that another process starts with [`Self::options`].
    #[must_use]
    pub fn adopt(mut self) -> Self {
        self.is_adopted = true;
        self
    }

    /// The command-line options that make a server listen on this one's socket.
    pub fn options(&self) -> String {
        format!(
            "-c listen_addresses= -c port={PORT} -c unix_socket_directories={}",
            self.socket.display()
        )
    }

    fn pg_ctl(&self, args: &[&str]) -> Command {
        let mut command = program("pg_ctl");
        command.args(args).arg("--pgdata").arg(&self.data);
        command
    }

    /// Its data directory.
    pub fn data(&self) -> &Path {
        &self.data
    }

    /// The directory of its Unix socket.
    pub fn socket_dir(&self) -> &Path {
        &self.socket
    }

    /// What the running server has logged since its start.
    pub fn log(&self) -> String {
        self.process().lines().join("\n")
    }

    /// The connection string for clients and agents.
    pub fn connection(&self) -> String {
        format!(
            "host={} port={} user={USER} dbname=postgres",
            self.socket.display(),
            self.port()
        )
    }

    /// Starts the server without waiting for it.
    pub fn launch(&mut self) {
        let mut command = program_in(&self.programs, "postgres");
        command
            .arg("-D")
            .arg(self.mount_point.as_ref().unwrap_or(&self.data));
        let addresses = match (self.tcp_port, &self.network) {
            (None, _) => "",
            (Some(_), None) => "127.0.0.1",
            (Some(_), Some(_)) => "*",
        };
        command.arg("-c").arg(format!("listen_addresses={addresses}"));
        command.args(self.command_line.iter().flat_map(|setting| ["-c", setting]));
        command.arg("-c").arg(format!("port={}", self.port()));
        command
            .arg("-c")
            .arg(format!("unix_socket_directories={}", self.socket.display()));
        self.process = Some(Process::start("postgres", self.in_namespaces(command), None));
    }

    /// Wraps the server's command as [`Self::isolate`] has requested.
    fn in_namespaces(&self, server: Command) -> Command {
        let Some(mount_point) = &self.mount_point else {
            return server;
        };
        let mut command = Command::new("unshare");
        command.args([
            "--mount",
            "sh",
            "-c",
            r#"mount --bind "$0" "$1" && shift && exec "$@""#,
        ]);
        command.args([&self.data, mount_point]);
        if let Some(network) = &self.network {
            command.args(["ip", "netns", "exec", network]);
        }
        command.arg(server.get_program()).args(server.get_args());
        command
    }

    /// Starts the server and waits until it accepts connections. Unless it is a standby, this also waits until archive
    /// recovery has finished or paused, because a server accepts connections before it has replayed all WAL.
    pub fn start(&mut self) {
        let has_file = |name: &str| self.data.join(name).exists();
        let (description, query) = if has_file("recovery.signal") && !has_file("standby.signal") {
            ("the server to finish recovery", RECOVERY_IS_OVER)
        } else {
            ("the server to accept connections", "SELECT true")
        };
        self.launch();
        wait::until(description, || {
            let process = self.process();
            if let Some(status) = process.exited() {
                panic!("the server exited with {status}\n{}", process.tail(40));
            }
            (self.try_query(query).text().trim() == "t").then_some(())
        });
    }

    /// Starts a server that is expected to fail, and returns the end of its log. Panics if it accepts connections.
    pub fn fails_to_start(&mut self) -> String {
        self.launch();
        let log = wait::until("the server to exit", || {
            assert_ne!(self.try_query("SELECT 1").code, 0, "the server started");
            self.process().exited().map(|status| {
                assert!(!status.success());
                self.process().tail(40)
            })
        });
        self.process = None;
        log
    }

    fn process(&self) -> &Process {
        self.process.as_ref().expect("a started server")
    }

    /// Kills the server with SIGKILL, the worst case of `pg_ctl stop -m immediate`.
    pub fn kill(&mut self) {
        if let Some(process) = self.process.take() {
            process.kill();
        }
    }

    /// Shuts the server down cleanly. A primary that [`Self::start`] has started waits for its clients to disconnect,
    /// so a session that an agent keeps open fails the test. A server that may be in recovery disconnects its clients.
    pub fn stop(&mut self) {
        if std::mem::take(&mut self.is_adopted) {
            let _ = Output::of(self.pg_ctl(&["stop", "--mode=fast"])).ok();
        }
        if let Some(process) = self.process.take() {
            // A smart shutdown hangs if recovery ends while the postmaster is waiting for a client: the background
            // processes are never signalled, and a later request for a fast shutdown has no effect.
            let ready =
                process.wait_for_line(0, Duration::ZERO, |line| line.ends_with(PRIMARY_READY_MESSAGE));
            let status = if ready.is_some() {
                process.terminate()
            } else {
                process.interrupt()
            };
            assert!(
                status.success(),
                "the server exited with {status}\n{}",
                process.tail(40)
            );
        }
    }

    /// Stops the server without waiting for its clients. `mode` is `fast` or `immediate`.
    pub fn stop_with(&mut self, mode: &str) {
        let _ = Output::of(self.pg_ctl(&["stop", "--mode", mode])).ok();
        (self.process, self.is_adopted) = (None, false);
    }

    /// Runs a statement and returns its output without headers.
    pub fn query(&self, statement: &str) -> String {
        self.try_query(statement).ok().text().trim().to_owned()
    }

    /// Runs a statement that returns a single number.
    pub fn number(&self, statement: &str) -> i64 {
        let text = self.query(statement);
        text.parse()
            .unwrap_or_else(|e| panic!("{statement}: {text:?} is not a number: {e}"))
    }

    /// Runs statements and discards their output.
    pub fn execute(&self, statements: &str) {
        let _ = self.try_query(statements).ok();
    }

    /// Runs statements in another database, and returns their output without headers.
    pub fn query_in(&self, database: &str, statements: &str) -> String {
        let mut command = self.client("psql");
        command
            .env("PGDATABASE", database)
            .args(["-XAtq", "-v", "ON_ERROR_STOP=1", "-c", statements]);
        Output::of(command).ok().text().trim().to_owned()
    }

    /// Waits until this standby has replayed all WAL that `primary` has flushed.
    pub fn wait_for_replay_of(&self, primary: &Self) {
        let end = primary.query("SELECT pg_current_wal_flush_lsn()");
        let has_replayed = format!("SELECT pg_last_wal_replay_lsn() >= '{end}'");
        wait::until("the standby to replay", || {
            (self.query(&has_replayed) == "t").then_some(())
        });
    }

    /// Starts a session that runs statements and then keeps their transaction open until [`Self::end_held_sessions`].
    pub fn hold(&self, database: &str, statements: &str) -> Process {
        let mut command = self.client("psql");
        command.env("PGDATABASE", database).env("PGAPPNAME", "held");
        command.args(["-Xc", &format!("BEGIN; {statements}; SELECT pg_sleep(3600)")]);
        Process::start("psql", command, None)
    }

    /// Terminates the sessions of [`Self::hold`].
    pub fn end_held_sessions(&self) {
        self.execute(
            "SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_activity WHERE application_name = 'held'",
        );
    }

    /// Waits for a row of `pg_stat_activity` that meets the condition, and returns its process ID.
    pub fn wait_for_session(&self, condition: &str) -> u32 {
        let query =
            format!("SELECT min(pid) FROM pg_stat_activity WHERE pid <> pg_backend_pid() AND {condition}");
        wait::until(condition, || self.query(&query).parse().ok())
    }

    fn try_query(&self, statement: &str) -> Output {
        let mut command = self.client("psql");
        command.args(["-XAtq", "-v", "ON_ERROR_STOP=1", "-c", statement]);
        Output::of(command)
    }

    /// A command that runs a PostgreSQL client program against this server.
    pub fn client(&self, name: &str) -> Command {
        self.connected(program(name))
    }

    /// Like `client`, with a program of the server's version if it has one.
    pub fn own_client(&self, name: &str) -> Command {
        match self.has_clients() {
            true => self.connected(program_in(&self.programs, name)),
            false => self.client(name),
        }
    }

    fn has_clients(&self) -> bool {
        self.programs.join("pg_basebackup").exists()
    }

    fn connected(&self, mut command: Command) -> Command {
        command
            .env("PGHOST", &self.socket)
            .env("PGPORT", self.port())
            .env("PGUSER", USER)
            .env("PGDATABASE", "postgres")
            .env("PGCONNECT_TIMEOUT", "10");
        command
    }
}

/// A command that runs a program as the server would: as its user, in its data directory.
pub fn as_server(server: &Server, path: &Path) -> Command {
    let mut command = command_as_user(is_root().then_some(USER), path);
    command.current_dir(server.data());
    command
}

/// A command that runs a PostgreSQL program as the server's user.
fn program(name: &str) -> Command {
    program_in(Path::new(BIN_DIR), name)
}

fn program_in(programs: &Path, name: &str) -> Command {
    let path = programs.join(name);
    assert!(
        path.exists(),
        "{} is missing: integration/run.sh installs it",
        path.display()
    );
    command_as_user(is_root().then_some(USER), &path)
}

fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}

fn chown_to_server_user(path: &Path) {
    if is_root() {
        let mut command = Command::new("chown");
        command.arg(format!("{USER}:")).arg(path);
        let _ = Output::of(command).ok();
    }
}
