//! What a source kind implements for `holdfastctl`.

mod arguments;
mod dump;
mod kubernetes;

pub use arguments::{GitArgs, ServerArgs};
pub use dump::DumpArgs;
pub use kubernetes::{ExistingPolicy, KubernetesArgs};

use crate::{
    BlobOpener, Snapshot, StreamReader,
    events::Findings,
    replay::{Replay, StreamReplay},
    restorer::Restorer,
    undo::driver::Undoer,
};
use async_trait::async_trait;
use holdfast_core::{
    Fault, Result, StreamPosition, UnixMillis,
    fault::{invalid, io, unsupported},
};
use std::{path::PathBuf, sync::Arc};

/// The restores and searches of a source kind on the operator's machine.
pub trait ClientDriver: Sync {
    /// Builds the restorer for a full restore, unless the descriptor specifies plain files for the target.
    fn prepare(&self, request: &Request<'_>) -> Result<Prepared> {
        Err(cannot_restore(request.kind))
    }

    /// Reads the databases that a restore into a server writes to, if [`Prepared::database`] is not set. It runs on a
    /// thread that may block.
    fn databases(
        &self,
        _args: &DumpArgs,
        _snapshot: &Snapshot,
        _opener: &mut BlobOpener,
    ) -> crate::Result<Vec<String>> {
        Ok(Vec::new())
    }

    /// Set if the kind has a stream that is replayed after its snapshots.
    fn replay(&self) -> Option<&dyn Replay> {
        None
    }

    /// Where accidents are searched for; `None` if the kind has no events.
    fn events(&self) -> Option<Events<'_>> {
        None
    }

    /// Set if the events of the kind can be undone in a running server.
    fn undo(&self) -> Option<&dyn Undoer> {
        None
    }

    /// Reads where the data of a snapshot was stored on its host. It runs on a thread that may block.
    fn location(&self, _snapshot: &Snapshot, _opener: &mut BlobOpener) -> crate::Result<Location> {
        Ok(Location::default())
    }

    /// Reads the paths to which the recovery of a lost host restores a snapshot. It runs on a thread that may block.
    fn place(&self, _snapshot: &Snapshot, _opener: &mut BlobOpener) -> crate::Result<Place> {
        Err(crate::RestoreError::Invalid(
            "this kind of source is restored separately",
        ))
    }
}

/// The paths that a database or a set of repositories occupied on its host.
#[derive(Debug)]
pub struct Place {
    /// The target of the restore.
    pub dir: PathBuf,
    /// Further directories that the restore fills, such as tablespaces.
    pub other_dirs: Vec<PathBuf>,
    /// The configuration files outside these directories.
    pub settings: Vec<PathBuf>,
    /// Whether `dir` is known to have held other data too, such as working trees.
    pub has_other_data: bool,
}

impl Place {
    /// A single directory.
    pub fn new(dir: PathBuf) -> Self {
        Self {
            dir,
            other_dirs: Vec::new(),
            settings: Vec::new(),
            has_other_data: false,
        }
    }
}

/// The options of `restore` or `recover` that a kind's restorer may use.
pub struct Request<'a> {
    /// The snapshot's source kind.
    pub kind: &'a str,
    /// `--into` and the options for a running server.
    pub server: &'a ServerArgs,
    /// The options for repositories.
    pub git: &'a GitArgs,
    /// The options for a cluster's objects, and `--existing`.
    pub kubernetes: &'a KubernetesArgs,
    /// The options for tables and databases.
    pub dump: &'a DumpArgs,
    /// `--start`.
    pub start: bool,
    /// `--accept-loss`.
    pub accept_loss: bool,
    /// `--server-options`.
    pub server_options: Option<&'a str>,
    /// Whether an agent restores. `--into` then names a section of its `agent.toml`.
    pub is_on_agent: bool,
    /// The changes to replay after the snapshot. An agent's options must include its `options` as `replay`.
    pub replay: Option<&'a StreamReplay>,
    /// Prints a warning while the restore runs. The report's notes may repeat it.
    pub on_warning: Arc<dyn Fn(&str) + Send + Sync>,
}

impl Request<'_> {
    /// Rejects the options for a database server. `label` names the kind in the message.
    pub fn reject_database_options(&self, label: &str) -> Result<()> {
        let args = self.server;
        let files = [&args.password_file, &args.tls_ca_file, &args.server_program];
        if args.keys.is_some() || args.database.is_some() || files.iter().any(|file| file.is_some()) {
            return Err(invalid(format!(
                "--keys, --database, --password-file, --tls-ca-file and --server-program do not apply to a {label} snapshot"
            )));
        }
        Ok(())
    }
}

impl ServerArgs {
    /// The path of `--into file:PATH`.
    pub fn file(&self) -> Option<PathBuf> {
        self.into.as_deref()?.strip_prefix("file:").map(PathBuf::from)
    }

    /// Rejects `--into`, `--server-program` and `--into-command`, for a restore that only writes to a directory.
    pub fn reject_for_files(&self) -> Result<()> {
        if self.into.is_some() || self.server_program.is_some() {
            return Err(invalid(
                "--into and --server-program do not apply to files; for a physical PostgreSQL backup, --into requires --table or --database",
            ));
        }
        if self.into_command.is_some() {
            return Err(invalid(
                "--into-command requires a command snapshot, without --path or --layout files",
            ));
        }
        Ok(())
    }
}

/// A restore whose options are valid.
pub struct Prepared {
    /// Restores on this machine.
    pub restorer: Box<dyn Restorer>,
    /// The options of an agent's job as JSON, or the reason why an agent cannot run this restore.
    pub agent_options: Result<String>,
    /// The database that a restore into a server writes to, if there is only one.
    pub database: Option<String>,
}

/// Where the accidents of a kind are found.
pub enum Events<'a> {
    /// In the differences between the files of consecutive snapshots.
    Files,
    /// In the stored stream.
    Stream(&'a dyn StreamEvents),
}

/// The search for accidents in a stream.
#[async_trait]
pub trait StreamEvents: Sync {
    /// Searches the stream after `snapshots`, which are sorted oldest first.
    ///
    /// # Errors
    /// If the stream cannot be fetched. Damaged and missing parts are reported in the findings.
    async fn scan(
        &self,
        streams: &StreamReader,
        snapshots: Vec<Snapshot>,
        findings: Findings,
    ) -> crate::Result<Findings>;

    /// Whether the search can be narrowed to a table.
    fn has_tables(&self) -> bool {
        false
    }

    /// The time of the event that begins at `position`; `None` if there is none.
    async fn time_at(
        &self,
        streams: &StreamReader,
        position: StreamPosition,
    ) -> crate::Result<Option<UnixMillis>>;

    /// Whether a snapshot already contains the event at `position`, although its replay starts before that position.
    async fn is_in_snapshot(
        &self,
        _streams: &StreamReader,
        _position: StreamPosition,
        _snapshot: &Snapshot,
    ) -> crate::Result<bool> {
        Ok(false)
    }
}

/// Where the data of a snapshot was stored on its host.
#[derive(Debug, Default)]
pub struct Location {
    /// The directory that the target of a full restore corresponds to.
    pub dir: Option<String>,
    /// The address of the server that was read, unless there were several.
    pub server: Option<String>,
    /// Whether `dir` may belong to another host, a container or a replica.
    pub is_uncertain: bool,
    /// The directory of each repository, as `--repository` accepts it.
    pub repositories: Vec<String>,
}

impl Location {
    /// Reads a small file that records a location. A missing file is returned as empty.
    pub fn read(snapshot: &Snapshot, opener: &mut BlobOpener, path: &str) -> crate::Result<Vec<u8>> {
        const LEN_MAX: usize = 32 << 20;
        Ok(snapshot
            .read_small(opener, path.as_bytes(), LEN_MAX)?
            .unwrap_or_default())
    }
}

/// The error for a kind that has no restorer in this version.
pub fn cannot_restore(kind: &str) -> Fault {
    unsupported(format!("this version cannot restore {kind} snapshots"))
        .with_hint("upgrade holdfastctl, or use --layout files")
}

/// Encodes the options of an agent's job.
pub fn to_json(options: &impl serde::Serialize) -> Result<String> {
    serde_json::to_string(options).map_err(invalid)
}

/// Makes the path of an option absolute.
pub fn absolute(path: &Option<PathBuf>) -> Result<Option<PathBuf>> {
    let resolved = path.as_ref().map(std::path::absolute).transpose();
    resolved.map_err(io("resolve a path"))
}

/// The parent of temporary directories. The default is not `/tmp`, which is often held in memory.
pub fn temporary_dir() -> PathBuf {
    std::env::var_os("TMPDIR").map_or_else(|| "/var/tmp".into(), PathBuf::from)
}
