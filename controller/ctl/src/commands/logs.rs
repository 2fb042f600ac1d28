//! `logs`, and `restore` and `recover` for log sources.
//!
//! A log source has no snapshots. Its lines are stored in its Holdfast journal, which is unrelated to systemd's
//! journald. They are read through the cluster or directly from a store, and are printed or written to files.

mod print;
mod read;

use super::{apply, get, recover as offline, restore::description::Description};
use crate::{
    address::{Address, At},
    cli::{LogFormat, LogsArgs, RecoverArgs, RestoreArgs},
    cluster::Cluster,
    output::{self, Format, bytes, count_of},
};
use futures::future::join;
use holdfast_client::restore::{FileOptions, RecoveryOptions};
use holdfast_core::{
    ErrorKind, Fault, Generation, Result, SourceRef, UnixMillis,
    fault::{invalid, not_found},
    limits::LISTED_PROBLEMS_MAX,
    message, now, unix_millis,
};
use holdfast_driver_logs::restore::{LogDirectory, PathFilter};
use holdfast_logs::journald;
use holdfast_net::kit::RecoveryKit;
use holdfast_restore::{OfflineRepository, StreamReader};
use print::Printer;
use read::{Query, Sink};
use serde::Serialize;
use std::{
    collections::BTreeSet,
    ffi::OsString,
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

/// The file to which journald entries are restored.
const JOURNALD_FILE: &[u8] = b"journald.export";

/// The stored logs of a source: one reader for each generation of its journal, oldest first.
struct StoredLogs {
    source: SourceRef,
    journals: Vec<StreamReader>,
    /// Whether the store is known to lack some pages of the journal.
    is_incomplete: bool,
}

pub(crate) async fn run(cluster: &Cluster, args: &LogsArgs) -> Result<()> {
    let query = query_of(args)?;
    let sources = apply::sources(cluster).await?;
    match sources.iter().find(|row| row.name == args.source) {
        Some(row) if is_log_kind(&row.kind) => {}
        Some(row) => {
            return Err(invalid(format!(
                "{} is a {} source, not a log source",
                row.name, row.kind
            )));
        }
        None => {
            return Err(not_found(format!("source {} does not exist", args.source))
                .with_hint("holdfastctl get sources"));
        }
    }
    print_or_write(open_in_cluster(cluster, &args.source).await?, &query, args).await
}

pub(crate) async fn run_from_store(args: &LogsArgs) -> Result<()> {
    let query = query_of(args)?;
    let (Some(from), Some(kit)) = (&args.from, &args.kit) else {
        return Err(invalid("--from and --kit are required"));
    };
    let kit = RecoveryKit::load(kit)?;
    let (repository, _) = offline::open(from, args.credentials.as_deref(), &kit).await?;
    print_or_write(open_in_store(repository, &args.source).await?, &query, args).await
}

/// Whether `source` is a log source. Returns `false` if the sources cannot be listed; the snapshot restore then reports
/// the cause.
pub(crate) async fn is_log_source(cluster: &Cluster, source: &SourceRef) -> bool {
    let sources = apply::sources(cluster).await.unwrap_or_default();
    sources
        .iter()
        .any(|row| row.name == *source && is_log_kind(&row.kind))
}

fn is_log_kind(name: &str) -> bool {
    holdfast_specs::find(name).is_some_and(|kind| kind.restore.is_log())
}

/// The name of the kind that stores logs. A journal does not record the kind of its source.
fn kind_name() -> &'static str {
    let found = holdfast_specs::all().find(|kind| kind.restore.is_log());
    found.map_or("", |kind| kind.name)
}

pub(crate) async fn restore(cluster: &Cluster, address: &Address, args: &RestoreArgs) -> Result<()> {
    let LogRestore { stored, query, to } = plan_restore(cluster, address, args).await?;
    write_files(stored, &query, &to, args.files.dry_run, args.output.output).await
}

/// A validated restore of a log source to this machine.
pub(crate) struct LogRestore {
    stored: StoredLogs,
    query: Query,
    to: PathBuf,
}

impl LogRestore {
    /// Restores the logs without printing anything. It writes files on the calling thread.
    pub(crate) async fn run(&self, dry_run: bool, cancel: Arc<AtomicBool>) -> Result<Description> {
        let mut writer = Writer {
            cancel,
            messages: Some(Vec::new()),
            ..Writer::new(&self.to, dry_run)?
        };
        let written = writer.write(&self.stored, &self.query).await?;
        Ok(Description {
            has_no_files: false,
            summary: None,
            statement: Some(written.text(&self.to, dry_run)),
            messages: writer.messages.unwrap_or_default(),
            outcome: check_complete(&self.stored, written.gaps),
        })
    }
}

pub(crate) async fn plan_restore(
    cluster: &Cluster,
    address: &Address,
    args: &RestoreArgs,
) -> Result<LogRestore> {
    if args.before.is_some() {
        return Err(invalid("--before does not apply to a log source"));
    }
    let mut query = restore_query(&args.files, &args.target)?;
    match address.at {
        At::Latest => {}
        At::Time(time) => query.until = query.until.min(time),
        At::Snapshot(_) => return Err(invalid("a log source has no snapshots")),
    }
    let (Some(to), None) = (&args.to, &args.agent) else {
        return Err(
            invalid("a log source can only be restored to a directory on this machine")
                .with_hint("use --to without --agent"),
        );
    };
    Ok(LogRestore {
        stored: open_in_cluster(cluster, &address.source).await?,
        query,
        to: to.clone(),
    })
}

pub(crate) async fn recover(
    args: &RecoverArgs,
    repository: OfflineRepository,
    source: SourceRef,
) -> Result<()> {
    offline::findings::warn_refused(repository.refused());
    let stored = open_in_store(repository, &source).await?;
    let query = restore_query(&args.files, &args.target)?;
    let to = args.to.as_deref().ok_or_else(|| invalid("--to is required"))?;
    write_files(stored, &query, to, args.files.dry_run, args.output.output).await
}

async fn open_in_cluster(cluster: &Cluster, source: &SourceRef) -> Result<StoredLogs> {
    let (agents, summary) = join(get::agents(cluster), get::journal_summary(cluster, source)).await;
    let agents = agents?;
    let agent = agents.iter().find(|row| row.name == source.agent.as_str());
    let vault = agent.map(|row| row.vault).ok_or_else(|| {
        not_found(format!("agent {} does not exist", source.agent))
            .with_hint("read the logs from a store: add --from STORE --kit FILE")
    })?;
    let closed_generations = summary?
        .closed
        .into_iter()
        .map(|closed| Some(Generation(closed.generation)));
    let mut journals = Vec::new();
    // `None` selects the current journal generation.
    for generation in closed_generations.chain([None]) {
        journals.push(holdfast_client::open_streams(cluster, source, vault, generation).await?);
    }
    Ok(StoredLogs {
        source: source.clone(),
        journals,
        is_incomplete: false,
    })
}

async fn open_in_store(mut repository: OfflineRepository, source: &SourceRef) -> Result<StoredLogs> {
    let mut ids = repository.journals();
    ids.retain(|id| id.source == *source);
    let has_snapshots = repository.snapshots().iter().any(|found| found.source == *source);
    if ids.is_empty() && !has_snapshots {
        return Err(not_found(format!("this store has no backups of {source}"))
            .with_hint("holdfastctl recover --from STORE --kit FILE --list"));
    }
    if has_snapshots {
        return Err(
            invalid(format!("{source} has snapshots, and `recover` takes a source name only for logs; specify the ID of a snapshot"))
                .with_hint("holdfastctl recover --from STORE --kit FILE --list"),
        );
    }
    let mut journals = Vec::new();
    for id in &ids {
        if id.vault != ids[0].vault {
            message!(
                "warning: {source} also has logs in vault {}, which may be another host's",
                id.vault
            );
        }
        journals.push(repository.streams(id).await?);
    }
    Ok(StoredLogs {
        source: source.clone(),
        journals,
        is_incomplete: repository.missing_roots().pages.contains_key(source),
    })
}

/// Writes the selected lines to files if `--to` is given, and prints them otherwise.
async fn print_or_write(stored: StoredLogs, query: &Query, args: &LogsArgs) -> Result<()> {
    if let Some(to) = &args.to {
        let format = match args.output {
            LogFormat::Json => Format::Json,
            LogFormat::Text | LogFormat::Wide => Format::Table,
        };
        return write_files(stored, query, to, false, format).await;
    }
    let mut printer = Printer::new(args.output);
    let outcome = read::run(&stored.journals, query, &mut printer).await;
    let outcome = outcome.and_then(|gaps| printer.finish().map(|()| gaps));
    // The reader closed the pipe, which is not an error.
    if printer.is_closed() {
        return Ok(());
    }
    check_complete(&stored, outcome?)
}

#[derive(Serialize)]
struct LogRestoreReport<'a> {
    source: &'a SourceRef,
    source_kind: &'static str,
    files: u64,
    bytes: u64,
    gaps: u64,
}

impl LogRestoreReport<'_> {
    fn text(&self, to: &Path, dry_run: bool) -> String {
        let (files, size) = (count_of(self.files, "file"), bytes(self.bytes));
        let verb = if dry_run { "would restore" } else { "restored" };
        format!("{verb} {files} ({size}) of {} to {}", self.source, to.display())
    }
}

/// Writes each log to its own file, or only counts the data in a dry run.
struct Writer {
    /// `None` in a dry run.
    dir: Option<LogDirectory>,
    /// The names of the logs seen in a dry run.
    logs: BTreeSet<Vec<u8>>,
    total_bytes: u64,
    cancel: Arc<AtomicBool>,
    /// If set, the first messages are collected here instead of being printed.
    messages: Option<Vec<String>>,
}

impl Writer {
    fn new(to: &Path, dry_run: bool) -> Result<Self> {
        let dir = if dry_run {
            LogDirectory::check(to).map(|()| None)
        } else {
            LogDirectory::create(to).map(Some)
        };
        Ok(Self {
            dir: dir?,
            logs: BTreeSet::new(),
            total_bytes: 0,
            cancel: Arc::default(),
            messages: None,
        })
    }

    async fn write<'s>(&mut self, stored: &'s StoredLogs, query: &Query) -> Result<LogRestoreReport<'s>> {
        let gaps = read::run(&stored.journals, query, self).await?;
        Ok(LogRestoreReport {
            source: &stored.source,
            source_kind: kind_name(),
            files: match self.dir.take() {
                Some(dir) => dir.finish()?,
                None => self.logs.len() as u64,
            },
            bytes: self.total_bytes,
            gaps,
        })
    }
}

impl Sink for Writer {
    fn data(&mut self, log: &[u8], _: UnixMillis, data: &[u8]) -> Result<()> {
        if self.cancel.load(Ordering::Relaxed) {
            return Err(Fault::new(
                ErrorKind::Interrupted,
                "the restore was interrupted, so the files are incomplete",
            ));
        }
        self.total_bytes += data.len() as u64;
        if let Some(dir) = &mut self.dir {
            return dir.append(log, data).map_err(Fault::from);
        }
        if !self.logs.contains(log) {
            self.logs.insert(log.to_vec());
        }
        Ok(())
    }

    fn journal_entry(&mut self, time: UnixMillis, entry: &[u8]) -> Result<()> {
        self.data(JOURNALD_FILE, time, entry)
    }

    fn message(&mut self, text: std::fmt::Arguments<'_>) {
        match &mut self.messages {
            Some(messages) if messages.len() < LISTED_PROBLEMS_MAX => messages.push(text.to_string()),
            Some(_) => {}
            None => message(text),
        }
    }
}

/// Writes the selected lines to files in the directory `to`, and prints a report.
async fn write_files(
    stored: StoredLogs,
    query: &Query,
    to: &Path,
    dry_run: bool,
    format: Format,
) -> Result<()> {
    let written = Writer::new(to, dry_run)?.write(&stored, query).await?;
    output::report_as(&written, format, || written.text(to, dry_run) + "\n")?;
    check_complete(&stored, written.gaps)
}

/// Fails with `Partial` if lines may be missing.
fn check_complete(stored: &StoredLogs, gaps: u64) -> Result<()> {
    let source = &stored.source;
    let problem = match gaps {
        0 if !stored.is_incomplete => return Ok(()),
        0 => format!("this store lacks part of the journal of {source}"),
        gaps => format!("the requested range of {source} has {}", count_of(gaps, "gap")),
    };
    Err(Fault::new(
        ErrorKind::Partial,
        format!("{problem}; lines may be missing"),
    ))
}

fn parse_until(text: Option<&str>) -> Result<UnixMillis> {
    text.map_or(Ok(UnixMillis::MAX), parse_time_or_age)
}

fn query_of(args: &LogsArgs) -> Result<Query> {
    let query = Query {
        since: args.since.as_deref().map_or(Ok(0), parse_time_or_age)?,
        until: parse_until(args.until.as_deref())?,
        files: path_filter(&args.files),
    };
    if query.since > query.until {
        return Err(invalid("--since is later than --until"));
    }
    Ok(query)
}

fn restore_query(files: &FileOptions, target: &RecoveryOptions) -> Result<Query> {
    let mut options = target.clone();
    let until = options.at.take();
    let is_unsupported = files.in_place
        || files.strip_prefix.is_some()
        || !files.tablespaces.is_empty()
        || target.start
        || options.has_target()?;
    if is_unsupported {
        return Err(
            invalid("only --to, --at, --path and --dry-run apply to a log source")
                .with_hint("holdfastctl logs SOURCE --since TIME --until TIME --to DIR"),
        );
    }
    Ok(Query {
        since: 0,
        until: parse_until(until.as_deref())?,
        files: path_filter(&files.paths),
    })
}

/// Builds the path filter. A pattern also selects everything below a directory of that name.
fn path_filter(patterns: &[OsString]) -> PathFilter {
    let exact = patterns.iter().map(|pattern| pattern.as_bytes().to_vec());
    let below = exact.clone().filter(|pattern| pattern != journald::NAME);
    let below = below.map(|pattern| [pattern.as_slice(), b"/**"].concat());
    let all: Vec<Vec<u8>> = exact.chain(below).collect();
    PathFilter::new(all.iter().map(Vec::as_slice))
}

/// Parses a time with a zone, or a duration before now.
pub(super) fn parse_time_or_age(text: &str) -> Result<UnixMillis> {
    if let Some(time) = holdfast_client::time::parse(text)? {
        return Ok(u64::try_from(time.as_millisecond()).unwrap_or(0));
    }
    let ago = holdfast_policy::millis(text).ok_or_else(|| {
        invalid(format!("{text:?} is neither a time nor a duration"))
            .with_hint("use a value such as 2027-03-01T12:00:00Z or 2h")
    })?;
    Ok(unix_millis(now()).saturating_sub(ago))
}
