//! `undo` for deleted files, which an agent restores in place.

use super::{CANCEL_POLL_INTERVAL, cancelled, recreated};
use crate::{
    address::{Address, At},
    cli::UndoArgs,
    cluster::{Cluster, bytes_of},
    commands::{backup::job, restore::by_kind::submit},
    error::{Result, fault, internal, invalid, lift, lift_display, not_found, unsupported},
    rows::JobRow,
};
use holdfast_client::data::Opener;
use holdfast_core::{ErrorKind, Name, SnapshotId, count_of, shell};
use holdfast_dump::undo::{Item, Outcome};
use holdfast_proto::{job_state, v1};
use holdfast_restore::{
    Snapshot, shown,
    undo::files::{COUNTS_FINDING, Lost, RECREATED_FINDING, RESTORED_FINDING, Request},
};
use serde_json::json;
use std::{
    os::unix::ffi::OsStrExt as _,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

/// Part of the error with which an agent that predates `undo` rejects the job.
const OLD_AGENT_ERROR: &str = "does not apply to the snapshot";

/// The job of an undo.
pub(super) struct Prepared {
    agent: Name,
    /// `None` if no file remains to be restored.
    spec: Option<v1::SourceRestoreSpec>,
    /// The `restore` command for the event's snapshot, without a target.
    restore: String,
    notes: Vec<String>,
    cancel: Arc<AtomicBool>,
}

pub(super) async fn prepare(cluster: &Cluster, args: &UndoArgs, id: SnapshotId) -> Result<Prepared> {
    let (source, event) = (&args.source, args.event);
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
    let mut lost = Lost::between(&snapshot, &previous).await.map_err(lift)?;
    let mut request = Request {
        undo_until: second.id,
        deleted_again: Vec::new(),
    };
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
                .map_err(lift),
            Err(fault) => Err(fault),
        };
        match compared {
            Ok((count, next)) => {
                deleted += count;
                request
                    .deleted_again
                    .extend((count > 0).then_some([previous.root().clear.snapshot, row.id]));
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
    let options = serde_json::to_string(&request).map_err(lift_display)?;
    Ok(Prepared {
        agent: args.agent.clone().unwrap_or_else(|| source.agent.clone()),
        spec: lost.common_dir().map(|dir| v1::SourceRestoreSpec {
            snapshot: bytes_of(id.as_bytes()),
            target: shown(dir.as_os_str().as_bytes()),
            options,
            in_place: true,
            ..v1::SourceRestoreSpec::default()
        }),
        restore,
        notes: notes.into_iter().flatten().collect(),
        cancel: Arc::clone(&args.cancel),
    })
}

/// Refuses the other kinds of snapshots, whose restores cannot be limited to what an event removed.
async fn require_files(snapshot: &Snapshot, restore: &str) -> Result<()> {
    let backup = holdfast_restore::postgres::Backup::find(snapshot)
        .await
        .map_err(lift)?;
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
    pub(super) async fn run(
        &self,
        cluster: &Cluster,
        commit: bool,
        conflicts: Option<&Path>,
    ) -> Result<Outcome> {
        let mut outcome = Outcome {
            notes: self.notes.clone(),
            is_committed: commit,
            ..Outcome::default()
        };
        let Some(spec) = &self.spec else {
            return Ok(outcome);
        };
        let (restore, agent, dir) = (&self.restore, &self.agent, shell::word(&spec.target));
        let job = self
            .run_job(
                cluster,
                v1::SourceRestoreSpec {
                    dry_run: !commit,
                    ..spec.clone()
                },
            )
            .await?;
        let found = |label: &str| -> Vec<String> {
            let findings = job.findings.iter().filter(|finding| finding.what == label);
            findings.map(|finding| finding.why.clone()).collect()
        };
        let counts = found(COUNTS_FINDING).pop();
        let Some([restored, same, kept]) =
            counts.and_then(|json| serde_json::from_str::<[u64; 3]>(&json).ok())
        else {
            if job
                .error
                .as_ref()
                .is_some_and(|error| error.contains(OLD_AGENT_ERROR))
            {
                let hint = format!(
                    "upgrade it, or restore every missing file, including moved ones: {restore} --agent {agent} \
                     --in-place --only-missing --strip-prefix {dir} --to {dir}"
                );
                return Err(unsupported(format!("agent {agent} does not support undo")).with_hint(hint));
            }
            job::outcome(&job).map_err(|fault| match fault.kind {
                ErrorKind::Denied => {
                    fault.with_hint(format!("to restore to this machine instead: {restore} --to DIR"))
                }
                _ => fault,
            })?;
            return Err(internal(format!("job {} reported no result", job.id)));
        };
        let paths = found(RECREATED_FINDING);
        let omitted = Some(kept.saturating_sub(paths.len() as u64)).filter(|count| *count > 0);
        let lines = paths.iter().map(|path| json!({"path": path}));
        recreated::write(
            conflicts,
            lines.chain(omitted.map(|count| json!({"omitted": count}))),
        )?;
        outcome.notes.extend(found("note"));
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
            name: spec.target.clone(),
            restored,
            already_undone: same,
            conflicts: kept,
            examples: found(RESTORED_FINDING)
                .iter()
                .map(|path| format!("restore {path}"))
                .collect(),
            conflict_examples: paths
                .iter()
                .map(|path| format!("{path}: recreated, and keeps its new content"))
                .collect(),
            ..Item::default()
        });
        Ok(outcome)
    }

    async fn run_job(&self, cluster: &Cluster, spec: v1::SourceRestoreSpec) -> Result<JobRow> {
        let id = submit(cluster, &self.agent, spec).await?;
        let signalled = async {
            while !self.cancel.load(Relaxed) {
                tokio::time::sleep(CANCEL_POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            finished = job::follow(cluster, id) => finished,
            () = signalled => Err(fault(ErrorKind::Interrupted, format!("stopped waiting; job {id} continues"))
                .with_hint(format!("holdfastctl job watch {id}, or holdfastctl job cancel {id}"))),
        }
    }
}
