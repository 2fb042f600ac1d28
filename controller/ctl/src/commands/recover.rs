//! `recover`: lists and restores snapshots from one store and the recovery kit, without a controller.

pub(super) mod findings;
mod locked;
pub(crate) mod member_view;
pub(crate) mod rebuild;
mod selection;

use super::restore;
use crate::{
    cli::RecoverArgs,
    output::{self, Format, bytes, columns, short_time, time},
};
use holdfast_client::restore::{
    FileOptions, LocalRestore, OlderVersion, older_versions_in_store, partial_warning, replay_for,
};
use holdfast_core::{
    ErrorKind, Fault, HasKind as _, Result, SnapshotId, SourceRef, StoreId, VaultId,
    fault::{invalid, unsupported},
    message,
};
use holdfast_driver_postgres::restore::{
    Backup, DATA, PostgresError, RecoverTo, RecoveryTarget, WalJournal as _, find_recovery_path,
};
use holdfast_drivers::position_of;
use holdfast_job::gap;
use holdfast_net::kit::RecoveryKit;
use holdfast_repo::Root;
use holdfast_restore::{
    Cause, Interruption, OfflineRepository, RecoveredSnapshot, Snapshot, replay::StreamReplay, shown,
};
use holdfast_store::{
    BucketStore, DirStore, MARKER, Store, StoreError, StoreKind, is_world_accessible, marker_hint,
};
use selection::{Choice, Chosen};
use serde::Serialize;
use std::{
    collections::BTreeSet,
    io::IsTerminal as _,
    path::{Path, PathBuf},
    sync::Arc,
};

/// Maximum number of entries that are checked when a mistaken `--from` directory is searched for a store below it.
const SEARCHED_ENTRIES_MAX: usize = 1000;

/// A snapshot as described by its root object in the store.
#[derive(Debug, Serialize)]
struct RecoveredRow {
    id: SnapshotId,
    source: SourceRef,
    sequence: u64,
    partial: bool,
    /// Whether the store lacks some of its content.
    incomplete: bool,
    /// From the catalog backup.
    label: Option<String>,
    vault: VaultId,
    started_at: Option<String>,
    finished_at: Option<String>,
    hostname: String,
    paths: Vec<String>,
    files: u64,
    bytes: u64,
    #[serde(skip)]
    finished_millis: u64,
}

impl From<RecoveredSnapshot> for RecoveredRow {
    fn from(found: RecoveredSnapshot) -> Self {
        let RecoveredSnapshot {
            id,
            vault,
            source,
            sequence,
            started_at,
            finished_at,
            partial,
            hostname,
            paths,
            files,
            bytes,
        } = found;
        Self {
            id,
            source,
            sequence,
            partial,
            incomplete: false,
            label: None,
            vault,
            started_at: time(started_at),
            finished_at: time(finished_at),
            hostname: shown(&hostname),
            paths: paths.iter().map(|path| shown(path)).collect(),
            files,
            bytes,
            finished_millis: finished_at,
        }
    }
}

columns! {
    row: RecoveredRow, list = "RecoverableSnapshotList", name = row.id;
    let partial = if row.partial { ", partial" } else { "" };
    let incomplete = if row.incomplete { ", incomplete" } else { "" };

    "ID" => row.id,
    "SOURCE" => row.source,
    "SEQUENCE" => row.sequence,
    "FINISHED" => format!("{}{partial}{incomplete}", short_time(row.finished_millis)),
    "SIZE" => bytes(row.bytes),
    "FILES" => row.files,
    "LABEL" => row.label.as_deref().unwrap_or("-"),
    "PATHS" => row.paths.join(", "),
    wide:
    "HOST" => row.hostname,
    "VAULT" => row.vault,
}

pub(crate) async fn run(mut args: RecoverArgs) -> Result<()> {
    let kit = RecoveryKit::load(&args.kit)?;
    let store = open_store(&args, &kit).await?;
    let Some(text) = args.snapshot.clone() else {
        return list(&open_repository(store, &kit).await?, args.output.output).await;
    };
    let (mut repository, chosen) = match selection::choose(store, &kit, &text, &args).await? {
        Choice::Snapshot(repository, chosen) => (*repository, chosen),
        Choice::Logs(repository, source) => return super::logs::recover(&args, *repository, source).await,
    };
    let snapshot = open_chosen(&mut repository, &chosen, &mut args).await?;
    let scope = restore::by_kind::Request::from(&args).scope();
    let has_files = snapshot.root().sealed.source_kind().is_none() && !is_cluster(snapshot.root());
    let versions = match has_files && !chosen.is_named {
        true => older_versions_in_store(&repository, &snapshot, &scope).await,
        false => Vec::new(),
    };
    let is_replay = is_replay(&args)?;
    if restore::by_kind::Request::from(&args).overwrites() {
        chosen.refuse_rollback(is_replay)?;
        selection::refuse_overwriting_remains(&repository, &snapshot, &scope, &versions)?;
    }
    let verdict = chosen.verdict(is_replay);
    let mut restore = FromStore {
        args,
        repository,
        snapshot,
        chosen,
    };
    let outcome = restore::older::run(&mut restore, &scope, &versions).await;
    if let (Err(shortfall), Err(doubt)) = (&outcome, &verdict)
        && shortfall.kind == ErrorKind::Partial
    {
        crate::report::fault(doubt);
    }
    outcome.and(verdict)
}

/// Whether a journal supplies the changes after the snapshot.
fn is_replay(args: &RecoverArgs) -> Result<bool> {
    Ok(args.target.has_target()? && !args.target.immediate)
}

/// Opens the chosen snapshot and its journal, and warns about known damage.
async fn open_chosen(
    repository: &mut OfflineRepository,
    chosen: &Chosen,
    args: &mut RecoverArgs,
) -> Result<Snapshot> {
    let id = chosen.id;
    // An error is returned only below, after the warnings that may explain it.
    let opened = repository.snapshot(id).await;
    if let Ok(snapshot) = &opened {
        selection::set_target(args, repository, snapshot, chosen).await?;
        if is_replay(args)? && !args.target.names_point() {
            let continuations = continuation_count(repository, snapshot);
            repository
                .refuse_incomplete_pages(snapshot, continuations)
                .await?;
        }
    }
    findings::warn_opened(repository);
    if args.target.has_target()?
        && let Some(at) = repository.export_time()
    {
        message!(
            "note: this is an export from {}; the source may have later changes that it does not include",
            short_time(at)
        );
    }
    let snapshot = opened.map_err(|error| findings::add_cause_hint(repository, id, Fault::from(error)))?;
    if let Some(warning) = repository.damage_warning(id) {
        message!("warning: {warning}");
    }
    Ok(snapshot)
}

struct FromStore {
    args: RecoverArgs,
    repository: OfflineRepository,
    snapshot: Snapshot,
    chosen: Chosen,
}

impl restore::older::Passes for FromStore {
    fn files(&mut self) -> &mut FileOptions {
        &mut self.args.files
    }

    fn format(&self) -> Format {
        self.args.output.output
    }

    async fn restore_selected(&mut self, supplied: Vec<String>) -> Result<Option<Fault>> {
        let snapshot = self.snapshot.clone();
        restore_snapshot(&self.args, &self.repository, snapshot, &self.chosen, supplied).await
    }

    async fn restore_older(&mut self, version: &OlderVersion) -> Result<Option<Fault>> {
        let snapshot = self.repository.snapshot(version.snapshot).await?;
        let chosen = Chosen::selected(version.snapshot);
        restore_snapshot(&self.args, &self.repository, snapshot, &chosen, Vec::new()).await
    }
}

/// Restores one snapshot, and returns the data that it could not deliver, apart from the `supplied` items.
async fn restore_snapshot(
    args: &RecoverArgs,
    repository: &OfflineRepository,
    snapshot: Snapshot,
    chosen: &Chosen,
    supplied: Vec<String>,
) -> Result<Option<Fault>> {
    let options = args.target.clone();
    let target = options.target()?.or_else(|| options.implied_target());
    let scope = restore::by_kind::Request::from(args).scope().without(supplied);
    let mut gaps = repository.gaps_within(&snapshot, &scope);
    let losses = repository.losses_within(&snapshot, &scope);
    if !args.dump.table.is_empty() {
        (gaps.open).retain(|open| open.gap.cause != gap::Cause::UnloggedTables);
    }
    if !chosen.is_named {
        gaps.refuse_damage()?;
    }
    // The advice needs a controller, and the message already describes the gaps.
    let verdict = gaps.verdict().map_err(|fault| Fault { hint: None, ..fault });
    let shortfall = verdict.and_then(|()| chosen.check_losses(&losses)).err();
    let replay = stream_replay(args, repository, &snapshot).await?;
    let recover_to = match replay {
        Some(_) => None,
        None => recover_to(args, target, repository, &snapshot).await?,
    };
    let request = restore::by_kind::Request::from(args).replaying(replay);
    if let Some(restore) = request
        .prepare_with_recovery(&snapshot, recover_to.as_ref())
        .await?
    {
        return restore
            .run_locally(Interruption::default())
            .await
            .map(|()| shortfall);
    }
    let target_dir = args.to.as_deref().ok_or_else(|| invalid("--to is required"))?;
    let files = args.files.clone();
    let local = LocalRestore::new(snapshot, target_dir, &files, &options, recover_to).await?;
    if let Some(warning) = local
        .backup
        .as_ref()
        .and_then(|backup| partial_warning(&local.snapshot, backup))
    {
        message!("{warning}");
    }
    let backups = super::instant::Backups::Store(crate::cli::StoreAccessArgs {
        from: Some(args.from.clone()),
        kit: Some(args.kit.clone()),
        credentials: args.credentials.clone(),
        locked: args.locked,
    });
    restore::restore_locally(
        &local,
        &args.files,
        &backups,
        args.output.output,
        Interruption::default(),
    )
    .await?;
    Ok(shortfall)
}

/// Returns the commands to replay after the snapshot of a continuous source. Returns `None` for other snapshots,
/// for a restore of selected files, and if no target is given.
async fn stream_replay(
    args: &RecoverArgs,
    repository: &OfflineRepository,
    snapshot: &Snapshot,
) -> Result<Option<StreamReplay>> {
    let is_whole = args.files.clone().is_whole();
    if !is_whole || position_of(snapshot).await?.is_none() {
        return Ok(None);
    }
    let kind = snapshot
        .root()
        .sealed
        .source_kind()
        .map_or("", |kind| kind.as_str());
    let Some(options) = replay_for(kind, &args.target.clone())? else {
        return Ok(None);
    };
    if options.until.is_none() && !options.accept_loss {
        findings::check_later_roots(repository, snapshot)?;
    }
    let streams = repository.journal(snapshot).streams();
    Ok(Some(StreamReplay { options, streams }))
}

fn has_wal(repository: &OfflineRepository, snapshot: &Snapshot) -> bool {
    repository.journal(snapshot).has_wal()
}

/// The number of journal generations that continue the history of a snapshot's own.
fn continuation_count(repository: &OfflineRepository, snapshot: &Snapshot) -> usize {
    holdfast_driver_postgres::restore::continuations(&repository.journal(snapshot)).count()
}

fn is_cluster(root: &Root) -> bool {
    let trees = &root.sealed.trees;
    trees.iter().any(|tree| tree.path == DATA.as_bytes())
}

/// Returns the WAL replay that reaches `target`, or `None` without a target. Prints notes about WAL that the replay
/// will not include.
async fn recover_to(
    args: &RecoverArgs,
    target: Option<RecoveryTarget>,
    repository: &OfflineRepository,
    snapshot: &Snapshot,
) -> Result<Option<RecoverTo>> {
    let journal = repository.journal(snapshot);
    let Some(target) = target else {
        return Ok(None);
    };
    let replay = args.target.clone().recovery(target)?;
    findings::check_primaries(repository, snapshot, &replay.target, &args.target)?;
    if replay.target == RecoveryTarget::Latest && !args.target.accept_loss {
        if let Err(refusal) = findings::check_later_roots(repository, snapshot) {
            // --accept-loss does not cross a gap, and the error about a gap names a target that can be reached.
            let to = RecoverTo {
                recovery: replay,
                journal,
            };
            return Err(find_gap(&to, snapshot).await.unwrap_or(refusal));
        }
        message!(
            "note: agent spools may hold WAL that is not in this store; check STATE/spool on hosts that set `spool` in agent.toml"
        );
    }
    if replay.target != RecoveryTarget::Immediate
        && let Some(since) = repository.wal_refused_at(snapshot)
    {
        message!(
            "warning: WAL was refused since {}: the server was rolled back, or a copy of it also archived WAL. This recovery follows \
             the WAL that was archived first; a later snapshot may have the rest (see --list)",
            short_time(since)
        );
    }
    Ok(Some(RecoverTo {
        recovery: replay,
        journal,
    }))
}

/// Returns the error of a recovery that a gap in the WAL would stop.
async fn find_gap(to: &RecoverTo, snapshot: &Snapshot) -> Option<Fault> {
    let backup = Backup::find(snapshot).await.ok()??;
    let error = find_recovery_path(to, &backup).await.err()?;
    let is_gap = matches!(error.downcast(), Some(PostgresError::WalMissing { .. }));
    is_gap.then(|| Fault::from(error))
}

/// Opens a store with a recovery kit, and warns about unusable objects.
pub(super) async fn open(
    from: &str,
    credentials: Option<&Path>,
    kit: &RecoveryKit,
) -> Result<(OfflineRepository, StoreId)> {
    let store: Arc<dyn Store> = match credentials {
        Some(file) if StoreKind::of(from).is_some_and(|kind| !kind.has_bucket()) => {
            open_location(from, Some(file), false, kit).await?
        }
        Some(file) => Arc::new(
            BucketStore::open(from, file)
                .await
                .map_err(explain_missing_bucket_store)?
                .patient(),
        ),
        None => open_directory(from)?,
    };
    let id = store.id();
    Ok((open_repository(store, kit).await?, id))
}

pub(super) async fn open_repository(store: Arc<dyn Store>, kit: &RecoveryKit) -> Result<OfflineRepository> {
    let repository = OfflineRepository::open(store, kit).await?;
    findings::warn_opened(&repository);
    Ok(repository)
}

pub(super) async fn open_store(args: &RecoverArgs, kit: &RecoveryKit) -> Result<Arc<dyn Store>> {
    let store = open_location(&args.from, args.credentials.as_deref(), args.locked, kit).await?;
    let Some(tails) = &args.tails else {
        return Ok(store);
    };
    Ok(Arc::new(member_view::MemberView {
        id: store.id(),
        bucket: store,
        directory: Some(open_directory(tails)?),
        hidden_tag: None,
    }))
}

/// Opens a directory or, with `credentials`, a remote store. `is_locked` selects the locked versions of its objects.
pub(super) async fn open_location(
    from: &str,
    credentials: Option<&Path>,
    is_locked: bool,
    kit: &RecoveryKit,
) -> Result<Arc<dyn Store>> {
    let Some(file) = credentials else {
        return open_directory(from);
    };
    if is_world_accessible(file) {
        message!(
            "warning: {} is accessible to all users of this host",
            file.display()
        );
    }
    if !is_locked {
        let store = StoreKind::open_for_recovery(from, file).await;
        return Ok(store.map_err(explain_missing_bucket_store)? as Arc<dyn Store>);
    }
    if StoreKind::of(from).is_some_and(|kind| !kind.has_bucket()) {
        return Err(invalid("--locked applies only to buckets"));
    }
    let bucket = BucketStore::open_for_recovery(from, file, true).await;
    let bucket = Arc::new(bucket?);
    locked::choose_versions(&bucket, kit).await?;
    Ok(bucket)
}

pub(super) fn open_directory(from: &str) -> Result<Arc<dyn Store>> {
    let path = location(from)?;
    Ok(Arc::new(
        DirStore::open_read_only(&path).map_err(|error| explain_missing_store(&path, error))?,
    ))
}

async fn list(repository: &OfflineRepository, format: Format) -> Result<()> {
    let gaps = repository.gaps().await;
    let mut rows: Vec<RecoveredRow> = repository
        .snapshots()
        .into_iter()
        .map(RecoveredRow::from)
        .collect();
    let labels = repository.labels();
    for row in &mut rows {
        row.label = labels.get(&row.id).copied().map(str::to_owned);
        row.incomplete = gaps.as_ref().is_ok_and(|gaps| gaps.incomplete.contains(&row.id));
    }
    output::print(&output::rows(&rows, format)?)?;
    let has_snapshots = |source: &SourceRef| rows.iter().any(|row| row.source == *source);
    let journals = repository.journals().into_iter().map(|journal| journal.source);
    for source in journals
        .filter(|source| !has_snapshots(source))
        .collect::<BTreeSet<_>>()
    {
        message!(
            "note: {source} has a journal and no snapshots; to recover a log source, specify it instead of a snapshot"
        );
    }
    // If the store is complete, print the note only on a terminal, so that scripts get no extra output.
    let is_complete = gaps.as_ref().is_ok_and(|gaps| *gaps == Default::default());
    if (!is_complete || std::io::stderr().is_terminal())
        && let Some(at) = repository.catalog_time()
    {
        let subject = match repository.export_time() {
            Some(_) => "this export",
            None => "the newest catalog backup in this store",
        };
        message!("note: {subject} was written at {}", short_time(at));
    }
    findings::warn_refused(repository.damaged_catalog());
    let refused = [repository.refused(), repository.damaged_catalog()].concat();
    findings::require_complete_store(&refused, &gaps?)
}

fn explain_missing_bucket_store(error: StoreError) -> Fault {
    match error {
        StoreError::Unmarked { .. } => Fault::from(error).with_hint(format!(
            "if objects were deleted or overwritten, --locked reads their earlier versions; {}. If a controller still uses the \
             store, use the ID that `holdfastctl status` gives instead",
            marker_hint(StoreId::generate())
        )),
        error => Fault::from(error),
    }
}

/// Adds a hint to the error for a `path` that is not a store. The error alone does not distinguish an unmounted disk
/// from a path that is above or below the store.
fn explain_missing_store(path: &Path, error: StoreError) -> Fault {
    if error.is_denied() {
        return Fault::from(error).with_hint(Cause::Unreadable.hint());
    }
    let Ok(path) = std::path::absolute(path) else {
        return Fault::from(error);
    };
    let is_store = |path: &Path| path.join(MARKER).exists();
    let above = path.ancestors().skip(1).find(|above| is_store(above));
    let below = || {
        let entries = std::fs::read_dir(&path).ok()?;
        let mut below = entries
            .take(SEARCHED_ENTRIES_MAX)
            .flatten()
            .map(|entry| entry.path());
        below.find(|below| is_store(below))
    };
    if let Ok(false) = path.try_exists() {
        return Fault::new(error.kind(), format!("{} does not exist", path.display()))
            .with_hint("mount the store's disk, or pass the store's current directory");
    }
    match above.map(Path::to_path_buf).or_else(below) {
        Some(store) => Fault::from(error).with_hint(format!(
            "there is a store in {}: pass it as --from",
            store.display()
        )),
        // The directory looks like a store that has lost its marker file.
        None if path.join("packs").is_dir() => Fault::from(error).with_hint(marker_hint(StoreId::generate())),
        None => Fault::from(error),
    }
}

/// Converts a store location, which is a path or a `file://` URL, to a directory.
fn location(text: &str) -> Result<PathBuf> {
    let path = match text.split_once("://") {
        None => text,
        Some(("file", path)) if path.starts_with('/') => path,
        Some(("file", _)) => return Err(invalid(format!("{text:?} is not a file URL: write file:///PATH"))),
        Some((scheme, _)) => {
            let (reason, hint) = match StoreKind::of(text) {
                Some(StoreKind::S3 | StoreKind::Azure) => (
                    "a bucket cannot be read without a credentials file".to_owned(),
                    "holdfastctl recover --from URL --credentials FILE",
                ),
                Some(StoreKind::Sftp) => (
                    "an SSH server cannot be read without a credentials file".to_owned(),
                    "add --credentials FILE, a TOML file that sets `host_key` and `private_key_file`",
                ),
                None => (
                    format!("the store type {scheme:?} is not supported"),
                    "copy the store into a directory, and pass that as --from",
                ),
            };
            return Err(unsupported(reason).with_hint(hint));
        }
    };
    if path.is_empty() {
        Err(invalid("--from is empty"))
    } else {
        Ok(PathBuf::from(path))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn locations_are_directories_or_file_urls() {
        assert_eq!(location("/srv/store").unwrap(), PathBuf::from("/srv/store"));
        assert_eq!(location("store").unwrap(), PathBuf::from("store"));
        assert_eq!(
            location("file:///srv/store").unwrap(),
            PathBuf::from("/srv/store")
        );
        assert_eq!(location("s3://bucket").unwrap_err().kind, ErrorKind::Unsupported);
        assert!(location("file://srv").is_err());
        assert!(location("").is_err());
    }

    #[tokio::test]
    async fn a_store_without_its_marker_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let fault = DirStore::open_read_only(dir.path())
            .map(|_| ())
            .map_err(Fault::from)
            .unwrap_err();
        assert_ne!(fault.kind.exit_code(), 0);
    }
}
