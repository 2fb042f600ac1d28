//! `export`: copies chosen snapshots, with their WAL, into a directory that `recover` reads.

mod known;
mod selection;

use crate::{
    address::At,
    cli::ExportArgs,
    cluster::Cluster,
    commands::{backup::snapshot::parse_time_option, restore::successor},
    output::{self, bytes, count_of, short_time},
    rows::SnapshotRow,
    selector::Selector,
};
use holdfast_client::{
    data::{Delivery, Opener, audited},
    events::history_of,
    journal, latest,
    restore::{RecoveryOptions, Shortfall},
};
use holdfast_core::{
    ErrorKind, Fault, Generation, Result, SnapshotId, SourceRef, StoreId, UnixMillis, VaultId,
    fault::{conflict, corrupt, findings, internal, invalid},
    message, shell,
};
use holdfast_driver_postgres::restore::{Backup, RecoverTo, RecoveryTarget, find_recovery_path};
use holdfast_net::sealed;
use holdfast_restore::{
    Export, ExportedKeys, Progress, Snapshot, TailState, VerifiedExport, latest::Scope, read_tail,
};
use holdfast_store::MARKER;
use selection::{JournalSelection, ListedFile, ReplayStart};
use serde::Serialize;
use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Component, Path, PathBuf},
    sync::Arc,
    time::Duration,
};

/// Interval between reports of the progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(30);

/// How much of each journal is exported.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WalEnd {
    Omitted,
    NextSnapshot,
    Time(UnixMillis),
    Latest,
}

struct Chosen {
    row: SnapshotRow,
    snapshot: Snapshot,
    /// Set for a physical PostgreSQL backup.
    backup: Option<Backup>,
    /// Set if the snapshot's journal can be replayed on top of it.
    start: Option<ReplayStart>,
}

#[derive(Serialize)]
struct Report {
    directory: String,
    snapshots: Vec<SnapshotId>,
    journals: Vec<JournalReport>,
    bytes: u64,
    /// Reasons why the exported WAL does not allow every expected recovery.
    problems: Vec<String>,
    /// The data that the exported snapshots lack, or of which their copy is doubtful.
    #[serde(skip)]
    shortfalls: Vec<Fault>,
}

#[derive(Serialize)]
struct JournalReport {
    source: SourceRef,
    pages: usize,
    /// The time that the journal was exported up to; `None` if it was exported to its end.
    until: Option<String>,
    #[serde(skip)]
    until_millis: Option<UnixMillis>,
    #[serde(skip)]
    has_tail: bool,
}

pub(crate) async fn run(cluster: &Cluster, args: &ExportArgs) -> Result<()> {
    if is_remote(&args.to) {
        let message = "--to must be a directory on this machine; export there, and then copy the directory";
        return Err(invalid(message));
    }
    if let Some(store) = enclosing_store(&args.to) {
        let (to, store) = (args.to.display(), store.display());
        return Err(invalid(format!("{to} is inside the store or export {store}"))
            .with_hint("choose a directory outside it, preferably on another disk"));
    }
    let progress = Arc::new(Progress::default());
    let report = tokio::select! {
        report = export(cluster, args, Arc::clone(&progress)) => report.map_err(|error| match error.kind {
            // The advice for a full store, to delete snapshots, would free nothing here.
            ErrorKind::NoSpace => Fault::new(error.kind, format!("no space left in {}", args.to.display()))
                .with_hint("free up space on that disk and repeat the command, which resumes the export"),
            _ => error,
        })?,
        never = show_progress(&progress) => match never {},
    };
    output::report_as(&report, args.output.output, || describe(&report))?;
    for shortfall in &report.shortfalls {
        crate::report::fault(shortfall);
    }
    if report.problems.is_empty() && report.shortfalls.is_empty() {
        return Ok(());
    }
    if report.problems.is_empty() {
        let text = "the export was written, but some of its data is missing, doubtful or outdated";
        return Err(Fault::new(ErrorKind::Partial, text));
    }
    for problem in &report.problems {
        message!("warning: {problem}");
    }
    Err(
        findings("the snapshots were exported, but their WAL is incomplete")
            .with_hint("export again into an empty directory once the WAL is archived, or use --no-wal"),
    )
}

/// Whether a path is written like a URL, or like a target of `scp`.
fn is_remote(path: &Path) -> bool {
    let text = path.to_string_lossy();
    let first = text.split('/').next().unwrap_or_default();
    text.contains("://") || first.split_once(':').is_some_and(|(host, _)| host.contains('@'))
}

/// Returns the store or export above `path`, which may not exist yet and may contain symbolic links. A marker in `path`
/// itself is ignored, so that an export can be resumed.
fn enclosing_store(path: &Path) -> Option<PathBuf> {
    let mut real = PathBuf::new();
    for component in std::path::absolute(path).ok()?.components() {
        if component == Component::ParentDir {
            real.pop();
        } else {
            real.push(component);
            real = real.canonicalize().unwrap_or(real);
        }
    }
    let store = real.ancestors().skip(1).find(|dir| dir.join(MARKER).is_file());
    store.map(Path::to_owned)
}

async fn export(cluster: &Cluster, args: &ExportArgs, progress: Arc<Progress>) -> Result<Report> {
    let end = match args.wal_until.as_deref() {
        _ if args.no_wal => WalEnd::Omitted,
        None => WalEnd::NextSnapshot,
        Some("latest") => WalEnd::Latest,
        Some(text) => WalEnd::Time(parse_time_option("--wal-until", text)?),
    };
    let mut rows = BTreeMap::new();
    let mut addresses = Vec::new();
    for text in &args.snapshots {
        let address = text.parse::<Selector>()?.resolve(cluster).await?;
        successor::refuse_latest_of_ended(cluster, &address).await?;
        let mut row = cluster.resolve(&address).await?;
        if address.at == At::Latest && end != WalEnd::Omitted {
            row = newest_surviving(cluster, row).await?;
        }
        addresses.push((address, row.id));
        rows.insert(row.id, row);
    }
    let opener = Opener::new(cluster).await?;
    let (mut chosen, mut roots) = (Vec::new(), Vec::new());
    for row in rows.into_values() {
        let (snapshot, encoded) = opener.open_encoded(&row).await?;
        chosen.push(examine(row, snapshot).await?);
        roots.push(encoded);
    }
    // Fail before copying if the keys cannot be exported.
    vault_keys(cluster, &chosen).await?;

    let mut shortfalls = Vec::new();
    for (address, id) in addresses {
        let has_journal = chosen.iter().any(|one| one.row.id == id && one.start.is_some());
        let is_replay = has_journal && end != WalEnd::Omitted;
        let shortfall = Shortfall::of(cluster, &address, id, &Scope::All, is_replay).await?;
        let verdict = shortfall.gaps.verdict().and_then(|()| {
            let hint = "to have the newer data too, export both snapshots by their IDs";
            shortfall.verdict().map_err(|fault| fault.with_hint(hint))
        });
        shortfalls.extend(verdict.err());
    }

    let mut report = Report {
        directory: args.to.display().to_string(),
        snapshots: chosen.iter().map(|chosen| chosen.row.id).collect(),
        journals: Vec::new(),
        bytes: 0,
        problems: Vec::new(),
        shortfalls,
    };
    let id = export_id(&report.snapshots, end);
    let export = Export::open(&args.to, id, progress).await.map_err(Fault::from);
    let mut export = export.map_err(|error| match error.kind {
        ErrorKind::Conflict => error.with_hint(
            "use an empty directory, or resume with the snapshot IDs that the first attempt printed",
        ),
        _ => error,
    })?;
    for (Chosen { row, snapshot, .. }, encoded) in chosen.iter().zip(roots) {
        message!("exporting {}@{}", row.source, row.id);
        let description = format!("export of {}@{}", row.source, row.id);
        let adding = async { Ok(export.add(snapshot, encoded).await?) };
        audited(cluster, Delivery::Original, &description, Some(&args.to), adding).await?;
    }
    let mut by_journal = BTreeMap::<_, Vec<_>>::new();
    for chosen in chosen
        .iter()
        .filter(|chosen| chosen.start.is_some() && end != WalEnd::Omitted)
    {
        let generation = Generation::of_snapshot(chosen.row.sequence).0;
        let key = (&chosen.row.source, chosen.row.vault, generation);
        by_journal.entry(key).or_default().push(chosen);
    }
    // The journal may have expired since, and today's end would replace the only copy of the earlier one.
    if !by_journal.is_empty() && export.is_finished().await? {
        return Err(
            conflict("the directory holds a finished export with WAL, which is never changed")
                .with_hint("check it with `holdfastctl recover --list`, or export into an empty directory"),
        );
    }
    let mut replayable = Vec::new();
    for group in by_journal.into_values() {
        let journal = add_journal(cluster, &mut export, &group, end, &mut report.problems).await?;
        if journal.pages > 0 || journal.has_tail {
            replayable.extend(group);
        }
        report.journals.push(journal);
    }

    // The keys are fetched last, so that they include the epoch of every page and frame.
    let keys = vault_keys(cluster, &chosen).await?;
    let verified = export.verify(keys).await?;
    for one in &replayable {
        // By default, the journal ends at the next snapshot, which may be the base of a new stream.
        let others = (end != WalEnd::NextSnapshot).then_some(&replayable[..]);
        report.problems.extend(check_wal(&verified, one, others).await?);
    }
    let kit = cluster.context.recovery_recipient.clone();
    let sources = BTreeSet::from_iter(chosen.iter().map(|chosen| chosen.row.source.clone()));
    let known = known::collect(cluster, sources, &report.snapshots).await?;
    report.bytes = verified.finish(kit, known).await?;
    Ok(report)
}

/// Replaces a snapshot that a failover has discarded with the newest one before it on the surviving history, if any.
async fn newest_surviving(cluster: &Cluster, newest: SnapshotRow) -> Result<SnapshotRow> {
    let opener = Opener::shared(cluster);
    let snapshot = opener.open(&newest).await?;
    if Backup::find(&snapshot).await?.is_none() {
        return Ok(newest);
    }
    let surviving = history_of(cluster, &snapshot).await?;
    let timeline = surviving.timeline();
    let mut older = cluster.snapshots(Some(&newest.source), false).await?;
    older.retain(|row| latest::is_base(row) && row.sequence < newest.sequence);
    older.insert(0, newest.clone());
    for row in older {
        let snapshot = opener.open(&row).await?;
        let Some(backup) = Backup::find(&snapshot).await? else {
            continue;
        };
        // A timeline that was never streamed is not in the record.
        let has_survived = timeline
            .as_ref()
            .is_none_or(|history| backup.is_on(history) || backup.manifest.timeline > history.timeline());
        if has_survived && surviving.applies_to(&snapshot).await? {
            return Ok(row);
        }
    }
    Ok(newest)
}

async fn examine(row: SnapshotRow, snapshot: Snapshot) -> Result<Chosen> {
    let backup = Backup::find(&snapshot).await?;
    let start = match &backup {
        Some(Backup { manifest, .. }) => {
            Some(ReplayStart::Wal(manifest.start_lsn, manifest.wal_segment_size))
        }
        None => {
            let position = holdfast_drivers::position_of(&snapshot).await?;
            position
                .and_then(|position| position.in_journal)
                .map(ReplayStart::Stream)
        }
    };
    Ok(Chosen {
        row,
        snapshot,
        backup,
        start,
    })
}

/// The same selection always has the same ID, so that a repeated command recognises its directory.
fn export_id(snapshots: &[SnapshotId], end: WalEnd) -> StoreId {
    let mut hasher = blake3::Hasher::new_derive_key("holdfast v1 export id");
    for id in snapshots {
        hasher.update(id.as_bytes());
    }
    hasher.update(format!("{end:?}").as_bytes());
    let mut id = [0; 16];
    hasher.finalize_xof().fill(&mut id);
    StoreId(id)
}

/// Exports the journal of snapshots that share one, and the generations that continue it. `group` is not empty.
async fn add_journal(
    cluster: &Cluster,
    export: &mut Export,
    group: &[&Chosen],
    end: WalEnd,
    problems: &mut Vec<String>,
) -> Result<JournalReport> {
    let newest = group.iter().max_by_key(|chosen| chosen.row.sequence);
    let Chosen {
        row,
        snapshot,
        backup,
        ..
    } = newest.ok_or_else(|| internal("no snapshot was chosen"))?;
    let source = &row.source;
    let mut generation = Generation::of_snapshot(row.sequence);
    let inheritances = match backup {
        Some(_) => history_of(cluster, snapshot)
            .await?
            .inheritances_after(generation),
        None => Vec::new(),
    };
    let last = Generation(generation.0 + inheritances.len() as u64);
    let until = match end {
        // Every snapshot needs the WAL up to its own end.
        WalEnd::Time(time) => Some(time.max(row.finished_millis)),
        WalEnd::NextSnapshot => {
            let is_later = |other: &SnapshotRow| {
                latest::is_base(other)
                    && other.sequence > row.sequence
                    && Generation::of_snapshot(other.sequence) <= last
            };
            let all = cluster.snapshots(Some(source), false).await?;
            all.into_iter()
                .filter(is_later)
                .map(|next| next.finished_millis)
                .min()
        }
        WalEnd::Latest | WalEnd::Omitted => None,
    };
    let starts: Vec<_> = group.iter().filter_map(|chosen| chosen.start).collect();
    let mut inheritances = inheritances.into_iter();
    let mut report = JournalReport {
        source: source.clone(),
        pages: 0,
        until: None,
        until_millis: None,
        has_tail: false,
    };
    loop {
        // The stream tail is read first, because its frames may move into a page during the listing.
        let tail = read_tail(cluster.connection.clone(), source, Some(generation)).await?;
        let listing = journal::journal(cluster, source, Some(generation)).await?;
        let spools = listing.open_tail();
        let archived_until = listing
            .files
            .iter()
            .map(|file| file.kept_millis)
            .chain(tail.frames.iter().map(|frame| frame.range.last_time))
            .max();
        let recoverable_until = archived_until.unwrap_or_default().max(row.finished_millis);
        if generation == last && matches!(end, WalEnd::Time(time) if time > recoverable_until) {
            problems.push(format!(
                "the archive of {source} ends at {}, before the requested time",
                short_time(recoverable_until)
            ));
        }
        let files = Vec::from_iter(listing.files.into_iter().map(|file| ListedFile {
            name: file.name,
            page: file.page,
            kept_at: file.kept_millis,
            written_at: file.written_millis,
        }));
        let mut selection = JournalSelection::new(&files, &starts, until);
        // Without the next generation, a recovery would take the WAL after its fork for the surviving history.
        let is_continued = inheritances
            .next()
            .zip(backup.as_ref())
            .is_some_and(|(inheritance, backup)| {
                selection.reaches_fork(&files, inheritance, backup.manifest.wal_segment_size)
            });
        if is_continued {
            selection = JournalSelection::new(&files, &starts, None);
        }
        // A new opener fetches the keys again, so that they include the epoch of every listed page.
        let opener = Opener::new(cluster).await?;
        for page in &selection.pages {
            let (page, encoded) = opener.page_encoded(source, row.vault, *page).await?;
            export.add(&page, encoded).await?;
        }
        report.pages += selection.pages.len();
        if selection.reaches_end {
            report.has_tail |= !tail.frames.is_empty();
            export.add_tail(snapshot, generation, &tail)?;
            if let TailState::Damaged(reason) = &tail.state {
                problems.push(format!("the journal tail of {source} is damaged: {reason}"));
            }
            if let Some(spools) = spools {
                message!(
                    "warning: {source} may have WAL that is not archived yet, and so is not exported: {spools}"
                );
            }
        }
        if !is_continued {
            report.until_millis = until.filter(|_| !selection.reaches_end);
            report.until = report.until_millis.and_then(output::time);
            return Ok(report);
        }
        generation = Generation(generation.0 + 1);
    }
}

async fn vault_keys(cluster: &Cluster, chosen: &[Chosen]) -> Result<BTreeMap<VaultId, ExportedKeys>> {
    let mut all = BTreeMap::new();
    for Chosen { row, .. } in chosen {
        if all.contains_key(&row.vault) {
            continue;
        }
        let vault = cluster.vault(row.vault).await?;
        // The kit opens the export only through a key object that an administrator signed.
        cluster.context.check_signer(&vault)?;
        let keys = cluster.context.current_keys(&vault)?;
        let newest = cluster.context.newest_keys(&vault);
        let Some((_, name, object)) =
            newest.filter(|(.., object)| sealed::newest_epoch(&[object]) >= keys.current_epoch())
        else {
            let text = format!(
                "vault {} has no trusted key object with its current keys",
                vault.name
            );
            return Err(corrupt(text).with_hint("holdfastctl doctor --kit FILE"));
        };
        let keys = ExportedKeys {
            name: name.map_or_else(|| vault.name.parse().map_err(invalid), Ok)?,
            keys: Arc::new(keys),
            objects: vec![object.to_vec()],
        };
        all.insert(row.vault, keys);
    }
    Ok(all)
}

/// Plans a recovery to the end of the exported journal, as `recover --latest` does. Returns the problem, if any.
/// With `all`, a later Redis stream needs one of those snapshots as its base.
async fn check_wal(
    export: &VerifiedExport,
    chosen: &Chosen,
    all: Option<&[&Chosen]>,
) -> Result<Option<String>> {
    let journal = export.journal(&chosen.snapshot).await?;
    let problem = match (&chosen.backup, chosen.start) {
        (Some(backup), _) => {
            let recovery = RecoveryOptions::default().recovery(RecoveryTarget::Latest)?;
            match find_recovery_path(&RecoverTo { recovery, journal }, backup).await {
                Ok(path) => path.missing,
                Err(error) => Some(error.to_string()),
            }
        }
        (None, Some(ReplayStart::Stream(start))) => {
            let streams = journal.streams();
            let mut spans = streams.spans().iter().filter(|span| span.stream == start.stream);
            let is_continuous = spans
                .next_back()
                .is_some_and(|last| (last.start..=last.end).contains(&start.offset));
            let has_base = |stream| {
                let is_base = |other: &&Chosen| matches!(other.start, Some(ReplayStart::Stream(base)) if base.stream == stream);
                all.is_none_or(|all| {
                    all.iter()
                        .filter(|other| other.row.source == chosen.row.source)
                        .any(is_base)
                })
            };
            if !is_continuous {
                Some("some of the changes after it are no longer stored".to_owned())
            } else if streams
                .spans()
                .iter()
                .any(|span| span.stream > start.stream && !has_base(span.stream))
            {
                Some(
                    "the server was resynchronised later; also export the snapshot that followed that"
                        .to_owned(),
                )
            } else {
                None
            }
        }
        (None, _) => None,
    };
    Ok(problem.map(|problem| format!("snapshot {} of {}: {problem}", chosen.row.id, chosen.row.source)))
}

async fn show_progress(progress: &Progress) -> std::convert::Infallible {
    loop {
        tokio::time::sleep(PROGRESS_INTERVAL).await;
        message!("{} copied", bytes(progress.bytes().0));
    }
}

fn describe(report: &Report) -> String {
    let mut text = format!(
        "exported {} to {} ({}), and read the data back\n",
        count_of(report.snapshots.len(), "snapshot"),
        report.directory,
        bytes(report.bytes)
    );
    for journal in &report.journals {
        let extent = match journal.until_millis {
            _ if journal.pages == 0 && !journal.has_tail => {
                "no WAL is archived after the snapshot".to_owned()
            }
            Some(until) => format!("WAL up to {}", short_time(until)),
            None => "WAL up to the end of the archive".to_owned(),
        };
        text.push_str(&format!("{}: {extent}\n", journal.source));
    }
    let directory = shell::word(&report.directory);
    text + &format!(
        "To test it with the recovery kit: holdfastctl recover --from {directory} --kit KIT --list\n"
    )
}
