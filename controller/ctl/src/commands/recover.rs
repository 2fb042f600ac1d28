//! `recover`: everything back from one store and the recovery kit, with no controller.

pub(super) mod findings;
mod locked;
pub(super) mod rebuild;

use super::restore;
use crate::{
    cli::RecoverArgs,
    error::{Result, fault, invalid, lift},
    output::{self, Format, Row, bytes, short_time, time},
};
use holdfast_core::{ErrorKind, HasKind as _, SnapshotId, SourceRef, StoreId, VaultId, message};
use holdfast_net::{Fault, kit::RecoveryKit};
use holdfast_restore::{
    Cause, RecoveredSnapshot, Recovery,
    postgres::{RecoverTo, RecoveryTarget},
    shown,
};
use holdfast_store::{BucketStore, DirStore, MARKER, Store, StoreError, marker_hint};
use serde::Serialize;
use std::{
    io::IsTerminal as _,
    path::{Path, PathBuf},
    sync::Arc,
};

/// Most entries of a directory in which a store is looked for: that of an admin has a few.
const ENTRIES_LOOKED_AT: usize = 1000;

/// A snapshot as the store itself tells.
#[derive(Debug, Serialize)]
struct RecoveredRow {
    id: SnapshotId,
    source: SourceRef,
    sequence: u64,
    partial: bool,
    /// The store lacks some of its content.
    incomplete: bool,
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

impl Row for RecoveredRow {
    const LIST: &'static str = "RecoverableSnapshotList";
    const COLUMNS: &'static [&'static str] = &[
        "ID", "SOURCE", "SEQUENCE", "FINISHED", "SIZE", "FILES", "PATHS", "HOST", "VAULT",
    ];
    const NARROW: usize = 7;

    fn name(&self) -> String {
        self.id.to_string()
    }

    fn cells(&self) -> Vec<String> {
        let partial = if self.partial { ", partial" } else { "" };
        let incomplete = if self.incomplete { ", incomplete" } else { "" };
        vec![
            self.id.to_string(),
            self.source.to_string(),
            self.sequence.to_string(),
            format!("{}{partial}{incomplete}", short_time(self.finished_millis)),
            bytes(self.bytes),
            self.files.to_string(),
            self.paths.join(", "),
            self.hostname.clone(),
            self.vault.to_string(),
        ]
    }
}

pub(super) async fn run(args: &RecoverArgs) -> Result<()> {
    let kit = RecoveryKit::load(&args.kit).map_err(lift)?;
    let recovery = read(open_store(args, &kit).await?, &kit).await?;
    match &args.snapshot {
        Some(snapshot) => {
            let wanted = snapshot.parse().map_err(|e| {
                invalid(format!("{snapshot:?} is not a snapshot id ({e})"))
                    .with_hint("holdfastctl recover --from STORE --kit FILE --list")
            })?;
            let found = recovery
                .snapshot(wanted)
                .await
                .map_err(|error| findings::explain(&recovery, wanted, lift(error)))?;
            findings::warn_gaps(&recovery.missing_roots(), Some(&found.root().clear.source));
            let asked = restore::recovery::asked(&args.target)?;
            let recover_to = match asked.or_else(|| restore::recovery::implied(&args.target)) {
                Some(target) => Some(RecoverTo {
                    recovery: restore::recovery::recovery(target, &args.target)?,
                    journal: recovery.journal(&found),
                }),
                None => {
                    let journal = recovery.journal(&found);
                    if args.files.paths.is_empty() && !journal.files().is_empty() {
                        message!(
                            "note: this is the state at the end of that backup; the store has archived WAL too: --latest recovers as \
                             far as that goes, --at TIME to a time"
                        );
                    }
                    None
                }
            };
            if let Some(RecoverTo { recovery, .. }) = &recover_to
                && recovery.target == RecoveryTarget::Latest
                && !args.target.accept_loss
            {
                message!(
                    "note: without controllers it is not known whether agents' spools hold WAL that the store lacks; look there \
                     first: STATE/spool on the hosts of agents with `spool` in agent.toml"
                );
            }
            if recover_to
                .as_ref()
                .is_some_and(|to| to.recovery.target != RecoveryTarget::Immediate)
                && let Some(since) = recovery.wal_refused_at(&found)
            {
                message!(
                    "warning: WAL was refused since {}: the server was set back, or a copy of it archived too. This recovery follows \
                     the WAL that came first; a later snapshot may have the rest (--list)",
                    short_time(since)
                );
            }
            let request = restore::by_kind::Request::from(args);
            if let Some(restore) = request.prepare_with_recovery(&found, recover_to.as_ref()).await? {
                return restore.run_locally().await;
            }
            let plan = restore::Plan {
                to: args.to.as_deref().ok_or_else(|| invalid("--to is required"))?,
                delete: false,
                excludes: Vec::new(),
                files: &args.files,
                recover_to,
                accept_loss: args.target.accept_loss,
                checks_space: !args.target.no_space_check,
                start: args.target.start.then_some(args.target.server_options.as_deref()),
            };
            restore::here(&found, &plan, args.output.output).await
        }
        None => list(&recovery, args.output.output).await,
    }
}

/// Opens a store with a kit, and warns of what cannot be used.
pub(super) async fn open(
    from: &str,
    credentials: Option<&Path>,
    kit: &RecoveryKit,
) -> Result<(Recovery, StoreId)> {
    let store: Arc<dyn Store> = match credentials {
        Some(file) => Arc::new(
            BucketStore::open(from, file)
                .await
                .map_err(no_bucket_store)?
                .patient(),
        ),
        None => open_directory(from)?,
    };
    let id = store.id();
    Ok((read(store, kit).await?, id))
}

async fn read(store: Arc<dyn Store>, kit: &RecoveryKit) -> Result<Recovery> {
    let recovery = Recovery::open(store, kit).await.map_err(lift)?;
    findings::warn_refused(recovery.refused());
    Ok(recovery)
}

async fn open_store(args: &RecoverArgs, kit: &RecoveryKit) -> Result<Arc<dyn Store>> {
    match &args.credentials {
        Some(file) if args.locked => Ok(locked::open(&args.from, file, kit).await?),
        Some(file) => Ok(Arc::new(
            BucketStore::open(&args.from, file)
                .await
                .map_err(no_bucket_store)?
                .patient(),
        )),
        None => open_directory(&args.from),
    }
}

fn open_directory(from: &str) -> Result<Arc<dyn Store>> {
    let path = location(from)?;
    Ok(Arc::new(
        DirStore::open_read_only(&path).map_err(|error| no_store(&path, error))?,
    ))
}

async fn list(recovery: &Recovery, format: Format) -> Result<()> {
    let gaps = recovery.gaps().await;
    let mut rows: Vec<RecoveredRow> = recovery.snapshots().into_iter().map(RecoveredRow::from).collect();
    for row in &mut rows {
        row.incomplete = gaps.as_ref().is_ok_and(|gaps| gaps.incomplete.contains(&row.id));
    }
    output::print(&output::rows(&rows, format)?)?;
    // Scripts hear nothing of a store that is whole.
    let is_whole = gaps.as_ref().is_ok_and(|gaps| *gaps == Default::default());
    if let Some(at) = recovery
        .catalog_time()
        .filter(|_| !is_whole || std::io::stderr().is_terminal())
    {
        message!(
            "note: the newest copy of the catalog in this store is of {}",
            short_time(at)
        );
    }
    findings::verdict(recovery.refused(), &gaps.map_err(lift)?)
}

fn no_bucket_store(error: StoreError) -> Fault {
    match error {
        StoreError::Unmarked { .. } => lift(error).with_hint(format!(
            "if objects were deleted or overwritten, --locked reads their earlier versions; {}",
            marker_hint(StoreId::generate())
        )),
        error => lift(error),
    }
}

/// What there is in the place of a store: a disk that is not mounted, and a directory above or below the right one, look alike to it.
fn no_store(path: &Path, error: StoreError) -> Fault {
    if error.is_denied() {
        return lift(error).with_hint(Cause::Unreadable.hint());
    }
    let Ok(path) = std::path::absolute(path) else {
        return lift(error);
    };
    let is_store = |path: &Path| path.join(MARKER).exists();
    let above = path.ancestors().skip(1).find(|above| is_store(above));
    let below = || {
        let entries = std::fs::read_dir(&path).ok()?;
        let mut below = entries
            .take(ENTRIES_LOOKED_AT)
            .flatten()
            .map(|entry| entry.path());
        below.find(|below| is_store(below))
    };
    if let Ok(false) = path.try_exists() {
        return fault(error.kind(), format!("there is no {}", path.display()))
            .with_hint("mount the disk of the store, or give the directory that it is in now");
    }
    match above.map(Path::to_path_buf).or_else(below) {
        Some(store) => lift(error).with_hint(format!(
            "there is a store in {}: give that as --from",
            store.display()
        )),
        None if path.join("packs").is_dir() => lift(error).with_hint(marker_hint(StoreId::generate())),
        None => lift(error),
    }
}

/// The directory that a store's location means.
fn location(text: &str) -> Result<PathBuf> {
    let path = match text.split_once("://") {
        None => text,
        Some(("file", path)) if path.starts_with('/') => path,
        Some(("file", _)) => return Err(invalid(format!("{text:?} is not a file URL: write file:///PATH"))),
        Some(("s3" | "azure", _)) => {
            return Err(fault(
                ErrorKind::Unsupported,
                "a bucket cannot be read without its endpoint and keys",
            )
            .with_hint("holdfastctl recover --from URL --credentials FILE"));
        }
        Some((scheme, _)) => {
            return Err(fault(
                ErrorKind::Unsupported,
                format!("stores of the kind {scheme:?} are not known here"),
            )
            .with_hint("copy the store into a directory, and give that"));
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
            .map_err(lift)
            .unwrap_err();
        assert_ne!(fault.kind.exit_code(), 0);
    }
}
