//! A PostgreSQL server that archives its WAL through an agent, together with the Holdfast cluster that stores it.

use super::{Cluster, Output, Process, Server, as_server, transfers};
use crate::wait;
use std::{
    fs,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    process::Command,
};

/// The name of the agent on the server's host.
pub const AGENT: &str = "db1";
/// The name of the server's source on [`AGENT`].
pub const SOURCE: &str = "db1/main";
/// The mode of a program that every user may run.
const PROGRAM_MODE: u32 = 0o755;

/// Starts an agent that backs up `server` and archives its WAL. Returns the `archive_command` to configure. The
/// server's user must have access to `base`.
pub fn attach(cluster: &mut Cluster, server: &Server, base: &Path) -> String {
    attach_with(cluster, server, base, "")
}

/// Like `attach`, with extra `agent_settings` in the `[postgres.main]` section of `agent.toml`.
pub fn attach_with(cluster: &mut Cluster, server: &Server, base: &Path, agent_settings: &str) -> String {
    // The server's user may have no access to the build directory.
    let agent = base.join("holdfast-agent");
    install_program(&cluster.binaries().agent(), &agent);
    cluster.join_agent(AGENT, &[server.data()]);
    let config = &cluster.agent(AGENT).config;
    let text = fs::read_to_string(config).expect("the agent's configuration");
    let socket = base.join("agent.sock");
    let user = rustix::fs::stat(server.data())
        .expect("the data directory")
        .st_uid;
    let text = format!(
        "socket = \"{}\"\n{text}\n[postgres.main]\nconnection = \"{}\"\nuser = \"{user}\"\nomit_unlogged = true\n{agent_settings}\n",
        socket.display(),
        server.connection()
    );
    fs::write(config, text).expect("to write the agent's configuration");
    cluster.start_agent(AGENT, None);
    cluster.wait_connected(AGENT);
    cluster.apply(&format!(
        "kind: Source\nname: {SOURCE}\npostgres: {{fast_checkpoint: true}}\n"
    ));
    format!(
        "{} wal push --source main --socket {} %p",
        agent.display(),
        socket.display()
    )
}

/// Makes a program available to every user at `to`. A hard link is preferred, because an unoptimised program is larger
/// than all other files of a typical test. The file at `to` may therefore be replaced, but must not be modified.
fn install_program(program: &Path, to: &Path) {
    let _ = fs::remove_file(to);
    let program = program.canonicalize().expect("the path of the program");
    let mode = fs::metadata(&program).expect("the program").permissions().mode();
    if mode & 0o777 != PROGRAM_MODE || fs::hard_link(&program, to).is_err() {
        fs::copy(&program, to).expect("a copy of the program");
        fs::set_permissions(to, fs::Permissions::from_mode(PROGRAM_MODE))
            .expect("to make the copy executable");
    }
}

/// A server that archives its WAL, and the cluster that receives it.
#[derive(Debug)]
pub struct Archiving {
    // Declared before `base`, so that the processes exit before their files are removed.
    /// The controller and the agent.
    pub cluster: Cluster,
    /// The running server.
    pub server: Server,
    /// A directory that the server's user can access.
    pub base: tempfile::TempDir,
}

impl Archiving {
    /// Starts the cluster and the server. `settings` are appended to `postgresql.conf`.
    pub fn start(settings: &str) -> Self {
        Self::start_with(settings, "")
    }

    /// Like `start`, with a spool of the given size on the agent.
    pub fn start_spooling(size: &str) -> Self {
        Self::start_with("", &format!("spool = \"{size}\""))
    }

    fn start_with(settings: &str, agent_settings: &str) -> Self {
        Self::start_in(Cluster::start(), settings, agent_settings)
    }

    /// Like `start`, in an existing Holdfast cluster. `settings` are appended to `postgresql.conf`, and
    /// `agent_settings` to the `[postgres.main]` section of `agent.toml`.
    ///
    /// # Panics
    /// If a process does not start.
    pub fn start_in(cluster: Cluster, settings: &str, agent_settings: &str) -> Self {
        let base = Server::base();
        let server = Server::init(base.path(), "main");
        Self::start_on(cluster, base, server, settings, agent_settings)
    }

    /// Like `start_in`, with a server that was initialised below `base` but not started.
    ///
    /// # Panics
    /// If a process does not start.
    pub fn start_on(
        mut cluster: Cluster,
        base: tempfile::TempDir,
        server: Server,
        settings: &str,
        agent_settings: &str,
    ) -> Self {
        let command = attach_with(&mut cluster, &server, base.path(), agent_settings);
        let mut this = Self {
            cluster,
            server,
            base,
        };
        let settings =
            format!("archive_mode = on\narchive_command = '{command}'\nwal_keep_size = '1GB'\n{settings}\n");
        this.server.configure(&settings);
        this.server.start();
        this
    }

    /// A path that the server's user can access.
    pub fn path(&self, name: &str) -> PathBuf {
        self.base.path().join(name)
    }

    /// Edits the text of `agent.toml` and restarts the agent.
    ///
    /// # Panics
    /// If the file cannot be changed.
    pub fn reconfigure(&mut self, change: impl FnOnce(String) -> String) {
        self.cluster.kill_agent(AGENT);
        wait::until("the agent to disconnect", || {
            (!self.cluster.is_connected(AGENT)).then_some(())
        });
        let config = &self.cluster.agent(AGENT).config;
        let text = fs::read_to_string(config).expect("the agent's configuration");
        fs::write(config, change(text)).expect("to write the agent's configuration");
        self.cluster.start_agent(AGENT, None);
        self.cluster.wait_connected(AGENT);
    }

    /// Runs a `restore` or `recover` command into a new directory and starts a server there. Returns that server and
    /// the command's standard error.
    pub fn restore_and_start(&self, name: &str, command: &[&str]) -> (Server, String) {
        let copy = Server::at(&self.path(name), &self.path(&format!("{name}.socket"))).adopt();
        let (to, options) = (copy.data().display().to_string(), copy.options());
        let output = self
            .cluster
            .ctl([command, &["--to", &to, "--start", "--server-options", &options]].concat());
        (copy, output.ok().stderr)
    }

    /// Switches to a new WAL segment and waits until all earlier ones are archived.
    pub fn archive_all(&self) {
        // Write a record first: the server does not switch away from an empty segment. A concurrent backup can switch
        // at any time, so the name is derived from the position of that record.
        let name = self
            .server
            .query("SELECT pg_walfile_name(pg_create_restore_point('archive_all'))");
        self.server.execute("SELECT pg_switch_wal()");
        let wal = self.server.data().join("pg_wal");
        // A checkpoint can remove an archived segment together with its status file.
        wait::until("the segment to be archived", || {
            (wal.join(format!("archive_status/{name}.done")).exists() || !wal.join(&name).exists())
                .then_some(())
        });
    }

    /// Leaves a gap in the archive: the current segment is reported as archived, but is not stored.
    pub fn lose_segment(&self) {
        let archive_with = |command: &str| {
            let quoted = command.replace('\'', "''");
            self.server
                .execute(&format!("ALTER SYSTEM SET archive_command = '{quoted}'"));
            self.server.execute("SELECT pg_reload_conf()");
            wait::until("the reload", || {
                (self.server.query("SHOW archive_command") == command).then_some(())
            });
        };
        let original = self.server.query("SHOW archive_command");
        archive_with("true");
        self.archive_all();
        archive_with(&original);
    }

    /// Waits until the server has marked a segment as archived.
    pub fn wait_archived(&self, name: &str) {
        wait::until("the segment to be archived", || {
            let done = format!("pg_wal/archive_status/{name}.done");
            self.server.data().join(done).exists().then_some(())
        });
    }

    /// The agent's spool directory.
    pub fn spool(&self) -> PathBuf {
        self.cluster.agent(AGENT).state_dir.join("spool/main")
    }

    /// The names of the WAL files in the spool, and the total size of all its files in bytes.
    ///
    /// # Panics
    /// If the spool cannot be listed.
    pub fn spooled(&self) -> (Vec<String>, u64) {
        let (mut names, mut bytes) = (Vec::new(), 0);
        for entry in fs::read_dir(self.spool()).into_iter().flatten() {
            let entry = entry.expect("an entry of the spool");
            let name = entry.file_name().to_string_lossy().into_owned();
            // A file that was just removed counts as empty.
            bytes += entry.metadata().map_or(0, |metadata| metadata.len());
            if name.starts_with("0000") && !name.ends_with(".unfinished") {
                names.push(name);
            }
        }
        names.sort();
        (names, bytes)
    }

    /// Waits until the spool contains no WAL files.
    pub fn wait_drained(&self) {
        wait::until("the spool to be drained", || {
            self.spooled().0.is_empty().then_some(())
        });
    }

    /// Number of WAL files that the server has marked ready and that are not archived yet.
    ///
    /// # Panics
    /// If the server's directory cannot be read.
    pub fn ready_count(&self) -> usize {
        let dir = self.server.data().join("pg_wal/archive_status");
        let entries = fs::read_dir(dir).expect("the archive's status").flatten();
        entries
            .filter(|entry| {
                entry
                    .path()
                    .extension()
                    .is_some_and(|extension| extension == "ready")
            })
            .count()
    }

    /// The names of the WAL files in the journal.
    pub fn archived_names(&self) -> Vec<String> {
        let rows = self
            .cluster
            .ctl(["get", "journal", SOURCE, "-o", "json"])
            .ok()
            .rows();
        let name = |row: &serde_json::Value| row["name"].as_str().unwrap_or_default().to_owned();
        rows.iter().map(name).collect()
    }

    /// Runs `holdfast-agent` as the server's user. `args` starts with `wal push` or `wal fetch`.
    pub fn agent(&self, args: &[&str]) -> Output {
        Output::of(self.agent_command(args))
    }

    /// Builds the command that `agent` runs.
    pub fn agent_command(&self, args: &[&str]) -> Command {
        let mut command = as_server(&self.server, &self.path("holdfast-agent"));
        command.args(&args[..2]);
        command
            .args(["--source", "main", "--socket"])
            .arg(self.path("agent.sock"));
        command.args(&args[2..]);
        command
    }

    /// Starts a workload of money transfers, at `rate` per second in total, that runs until the process is stopped. See
    /// [`transfers`].
    pub fn workload(&self, clients: u32, rate: u32) -> Process {
        transfers::begin(&self.server, &self.path("transfer.sql"), clients, rate)
    }
}
