//! `undo` for deleted files, which an agent restores in place.

use super::{CANCEL_POLL_INTERVAL, cancelled, recreated};
use crate::{
    address::{Address, At},
    cli::UndoArgs,
    cluster::Cluster,
    commands::backup::job,
    rows::{JobRow, SnapshotRow},
};
use holdfast_client::{
    cluster::{Control, job_id, request_id, wire_source},
    data::Opener,
};
use holdfast_core::{
    Code, ErrorKind, Fault, Name, Result, SnapshotId, SourceRef, count_of,
    fault::{internal, invalid, not_found, unsupported},
    shell,
};
use holdfast_job::{
    event::EventId,
    undo::{Deletion, Item, Outcome},
};
use holdfast_proto::{job_state, v1};
use holdfast_restore::{Snapshot, shown, undo::files::Lost};
use serde_json::{Value, json};
use std::{
    os::unix::ffi::OsStrExt as _,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

/// Maximum number of snapshots before and after an event that are searched for the rest of its deletion.
const NEIGHBOURS_MAX: usize = 20;

/// The job of an undo.
pub(super) struct Prepared {
    agent: Name,
    /// `None` if no file remains to be restored.
    source: SourceRef,
    deletion: Option<Deletion>,
    /// The `restore` command for the event's snapshot, without a target.
    restore: String,
    notes: Vec<String>,
    cancel: Arc<AtomicBool>,
}

/// Prepares each event, the newest first, so that the last version of a file is the one that returns.
pub(super) async fn prepare_all(cluster: &Cluster, args: &UndoArgs) -> Result<Vec<Prepared>> {
    let mut all = Vec::new();
    for event in std::collections::BTreeSet::from_iter(&args.events)
        .into_iter()
        .rev()
    {
        if let EventId::Files(id) = event {
            all.push(prepare(cluster, args, *id).await?);
        }
    }
    Ok(all)
}

pub(super) async fn run_all(
    all: &[Prepared],
    cluster: &Cluster,
    commit: bool,
    conflicts: Option<&Path>,
) -> Result<Outcome> {
    let (mut outcome, mut lines, mut result) = (
        Outcome {
            is_committed: commit,
            ..Outcome::default()
        },
        Vec::new(),
        Ok(()),
    );
    for prepared in all {
        result = prepared.run(cluster, commit, &mut outcome, &mut lines).await;
        if result.is_err() {
            break;
        }
    }
    recreated::write(conflicts, lines.into_iter())?;
    result.map(|()| outcome)
}

/// Names the files that disappeared from `dir` in an unbroken series of snapshots before and after the one at `index`.
async fn left_out(
    opener: &Opener<'_>,
    args: &UndoArgs,
    rows: &[SnapshotRow],
    index: usize,
    dir: &Path,
) -> Vec<String> {
    let mut notes = Vec::new();
    for (side, direction) in [("before", -1), ("after", 1)] {
        let (mut events, mut count, mut next) = (args.events.clone(), 0, index);
        for _ in 0..NEIGHBOURS_MAX {
            next = next.wrapping_add_signed(direction);
            let Some([earlier, later, ..]) = rows.get(next..) else {
                break;
            };
            let compare = async {
                Lost::between(&opener.open(earlier).await.ok()?, &opener.open(later).await.ok()?)
                    .await
                    .ok()
            };
            if events.contains(&EventId::Files(earlier.id)) {
                break;
            }
            let Some(lost @ 1..) = compare.await.map(|lost| lost.count_in(dir)) else {
                break;
            };
            count += lost;
            events.push(EventId::Files(earlier.id));
        }
        if count > 0 {
            let (files, dir) = (count_of(count, "file"), shown(dir.as_os_str().as_bytes()));
            let ids = Vec::from_iter(events.iter().map(EventId::to_string)).join(" ");
            let agent = args
                .agent
                .as_ref()
                .map(|agent| format!(" --agent {agent}"))
                .unwrap_or_default();
            notes.push(format!(
                "left out, but may belong to it: {files} that disappeared from {dir} in the \
             snapshots just {side}; to undo that too: holdfastctl undo {} {ids}{agent}",
                args.source
            ));
        }
    }
    notes
}

async fn prepare(cluster: &Cluster, args: &UndoArgs, id: SnapshotId) -> Result<Prepared> {
    let (source, event) = (&args.source, EventId::Files(id));
    let mut rows = cluster.snapshots(Some(source), false).await?;
    rows.retain(|row| row.is_visible());
    rows.reverse();
    let index = rows.iter().position(|row| row.id == id);
    let Some([first, second, later @ ..]) = index.map(|index| &rows[index..]) else {
        let text = format!("the backups of {source} do not contain event {event}");
        return Err(not_found(text).with_hint(format!("holdfastctl events {source}")));
    };
    // This warns about any known damage in the snapshot from which the files are restored.
    cluster
        .resolve(&Address::new(source.clone(), At::Snapshot(id)))
        .await?;
    let opener = Opener::new(cluster).await?;
    let (snapshot, mut previous) = (opener.open(first).await?, opener.open(second).await?);
    let restore = format!("holdfastctl restore {source} --before {event}");
    require_files(&snapshot, &restore).await?;
    if args.into.is_some() {
        return Err(
            invalid("files are restored to their original paths by an agent").with_hint("omit --into")
        );
    }
    let mut lost = Lost::between(&snapshot, &previous).await?;
    // A recursive deletion may have been within one subdirectory at the time.
    let nearby = match lost.common_dir().zip(index) {
        Some((dir, index)) => left_out(&opener, args, &rows, index, dir.parent().unwrap_or(&dir)).await,
        None => Vec::new(),
    };
    let mut deleted_again = Vec::new();
    let (mut deleted, mut unread) = (0, 0);
    for row in if args.again { &[] } else { later } {
        if args.cancel.load(Relaxed) {
            return Err(cancelled());
        }
        let compared = match opener.open(row).await {
            Ok(next) => lost
                .omit_deleted(&previous, &next)
                .await
                .map(|count| (count, next))
                .map_err(Fault::from),
            Err(fault) => Err(fault),
        };
        match compared {
            Ok((count, next)) => {
                deleted += count;
                deleted_again.extend((count > 0).then_some([previous.root().clear.snapshot, row.id]));
                previous = next;
            }
            Err(fault) if fault.kind.is_transient() => return Err(fault),
            Err(_) => unread += 1,
        }
    }
    let notes = [
        lost.changed.listed.first().map(|path| {
            format!(
                "not restored: {} that the next snapshot has with other content, and that may have been recreated; \
                 to get an old version: {restore} --path {} --to DIR",
                count_of(lost.changed.count, "file"),
                shell::word(path)
            )
        }),
        (lost.moved > 0).then(|| {
            format!(
                "not restored, because they were moved: {}",
                count_of(lost.moved, "path")
            )
        }),
        (deleted > 0).then(|| {
            let paths = count_of(deleted, "path");
            format!("not restored: {paths} that existed again and were then deleted; --again includes them")
        }),
        (unread > 0).then(|| {
            format!(
                "{} could not be searched for later deletions",
                count_of(unread, "snapshot")
            )
        }),
        second.partial.then(|| {
            "the next snapshot is partial; if it could not read some files, they count as deleted".to_owned()
        }),
    ];

    Ok(Prepared {
        agent: args.agent.clone().unwrap_or_else(|| source.agent.clone()),
        source: source.clone(),
        deletion: lost.common_dir().map(|dir| Deletion {
            snapshots: [id, second.id],
            deleted_again,
            directory: shown(dir.as_os_str().as_bytes()),
        }),
        restore,
        notes: nearby.into_iter().chain(notes.into_iter().flatten()).collect(),
        cancel: Arc::clone(&args.cancel),
    })
}

/// Refuses the other kinds of snapshots, whose restores cannot be limited to what an event removed.
async fn require_files(snapshot: &Snapshot, restore: &str) -> Result<()> {
    let backup = holdfast_driver_postgres::restore::Backup::find(snapshot).await?;
    let kind = snapshot.root().sealed.source_kind();
    if kind.is_none() && backup.is_none() {
        return Ok(());
    }
    let Some(hint) = kind.and_then(|kind| holdfast_specs::snapshots(kind.as_str()).undo_hint) else {
        return Err(invalid("this source has no events about deleted files"));
    };
    Err(unsupported("the events of volumes and buckets cannot be undone in place").with_hint(hint(restore)))
}

impl Prepared {
    /// Adds the results to `outcome`, and the lines for the conflicts file to `conflicts`.
    async fn run(
        &self,
        cluster: &Cluster,
        commit: bool,
        outcome: &mut Outcome,
        conflicts: &mut Vec<Value>,
    ) -> Result<()> {
        outcome.notes.extend_from_slice(&self.notes);
        let Some(deletion) = &self.deletion else {
            return Ok(());
        };
        let restore = &self.restore;

        let job = self.run_job(cluster, deletion, commit).await?;
        let found = |code: Code| -> Vec<String> {
            let findings = job.findings.iter().filter(|finding| finding.code() == code);
            findings.map(|finding| finding.why.clone()).collect()
        };
        let counts = found(Code::UndoCounts).pop();
        let Some([restored, same, kept]) =
            counts.and_then(|json| serde_json::from_str::<[u64; 3]>(&json).ok())
        else {
            job::outcome(&job).map_err(|fault| match fault.kind {
                ErrorKind::Denied => {
                    fault.with_hint(format!("to restore to this machine instead: {restore} --to DIR"))
                }
                _ => fault,
            })?;
            return Err(internal(format!("job {} reported no result", job.id)));
        };
        let paths = found(Code::UndoRecreated);
        let omitted = Some(kept.saturating_sub(paths.len() as u64)).filter(|count| *count > 0);
        let lines = paths.iter().map(|path| json!({"path": path}));
        conflicts.extend(lines.chain(omitted.map(|count| json!({"omitted": count}))));
        outcome.notes.extend(found(Code::Note));
        if job.state == job_state::PARTIAL && !commit {
            outcome.notes.extend(job.error.clone());
        } else if let Err(mut fault) = job::outcome(&job) {
            fault.message = format!(
                "restored {}, but the {}",
                count_of(restored, "file"),
                fault.message
            );
            return Err(fault);
        }
        if let Some(path) = paths.iter().find(|path| !path.contains('\\')) {
            let path = shell::word(path);
            outcome.notes.push(format!(
                "to get the old version of a recreated file: {restore} --path {path} --to DIR"
            ));
        }
        outcome.items.push(Item {
            name: deletion.directory.clone(),
            restored,
            already_undone: same,
            conflicts: kept,
            examples: found(Code::UndoRestored)
                .iter()
                .map(|path| format!("restore {path}"))
                .collect(),
            conflict_examples: paths
                .iter()
                .map(|path| format!("{path}: recreated, and keeps its new content"))
                .collect(),
            ..Item::default()
        });
        Ok(())
    }

    async fn run_job(&self, cluster: &Cluster, deletion: &Deletion, commit: bool) -> Result<JobRow> {
        let request = v1::RunUndoRequest {
            request_id: request_id(),
            source: Some(wire_source(&self.source)),
            agent: self.agent.to_string(),
            mode: if commit { "commit-files" } else { "preview-files" }.into(),
            options: serde_json::json!(deletion).to_string(),
        };
        let id = job_id(&cluster.call(Control::run_undo, &request).await?.job)?;
        let signalled = async {
            while !self.cancel.load(Relaxed) {
                tokio::time::sleep(CANCEL_POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            finished = job::follow(cluster, id) => finished,
            () = signalled => Err(Fault::new(ErrorKind::Interrupted, format!("stopped waiting; job {id} continues"))
                .with_hint(format!("holdfastctl job watch {id}, or holdfastctl job cancel {id}"))),
        }
    }
}
