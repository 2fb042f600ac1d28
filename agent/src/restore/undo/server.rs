//! The job of `RunUndo`: lists the events of a database, or undoes some in its live server.
//!
//! The job only selects changes in the source's signed backups. Rows and keys stay on this host.

use super::{permission, report};
use holdfast_core::{
    Code, Fault, Result, SnapshotId, SourceRef, StreamPosition, UnixMillis,
    fault::{self, not_found, unsupported},
};
use holdfast_driver_postgres::{
    events::scan_history,
    restore::{Backup, SurvivingHistory},
};
use holdfast_engine::{
    blocking::blocking,
    config::{Config, default_scratch},
    driver::UndoLogin,
    job_context::JobContext,
    restore_job,
    setup::protect::host::remove_file,
    test_restore::scratch::Scratch,
};
use holdfast_job::undo::{Order, Report, Search};
use holdfast_proto::v1::{CheckFinding, JobResult};
use holdfast_restore::{
    Journal, Snapshot, StreamReader,
    client::Events,
    events::{Filter, Findings, HISTORY_MS, Query, Undos, findings::finished_at},
    undo::{
        conflicts_name,
        driver::{Backups, History, Request},
    },
};
use std::{
    fs::File,
    io::BufReader,
    path::{Path, PathBuf},
    sync::Arc,
};

/// The period of a list by default.
const DEFAULT_PERIOD_MS: u64 = 24 * 3_600_000;

pub(super) struct Job<'j> {
    context: &'j JobContext,
    source: &'j SourceRef,
    bases: Vec<SnapshotId>,
    surviving: SurvivingHistory,
    login: UndoLogin,
    /// The preferred base.
    newest: Snapshot,
}

#[async_trait::async_trait]
impl Backups for &Job<'_> {
    async fn open(&self, index: usize) -> Option<Result<Snapshot>> {
        let opened = restore_job::open(self.context, *self.bases.get(index)?).await;
        let checked = opened.and_then(|opened| opened.check_source(self.source).map(|()| opened.snapshot));
        Some(match checked {
            Ok(snapshot) => self.surviving.admit(snapshot).await,
            Err(error) => Err(Fault::new(error.kind, error.to_string())),
        })
    }
}

#[async_trait::async_trait]
impl History for Job<'_> {
    fn source(&self) -> &SourceRef {
        self.source
    }

    async fn bases(&self) -> Result<(Box<dyn Backups + Send + '_>, Journal)> {
        Ok((Box::new(self), self.surviving.journal.clone()))
    }

    async fn base_before(&self, position: StreamPosition) -> Result<(Snapshot, StreamReader)> {
        let streams = self.surviving.journal.streams();
        let mut index = 0;
        let precedes = |start| start <= position && streams.span_at(start) == streams.span_at(position);
        while let Some(snapshot) = self.next(&mut index).await? {
            let start = holdfast_drivers::position_of(&snapshot).await?;
            if start.and_then(|start| start.in_journal).is_some_and(precedes) {
                return Ok((snapshot, streams));
            }
        }
        Err(not_found(
            "no snapshot precedes the event in the stored replication stream",
        ))
    }
}

/// The directory for the temporary server. The permission includes its use.
pub(crate) fn scratch_root(config: &Config) -> PathBuf {
    config
        .scratch
        .clone()
        .unwrap_or_else(|| default_scratch(&config.state_dir))
}

/// Makes `link` a second name of `file`.
fn replace_link(file: &Path, link: &Path) -> Result<()> {
    remove_file(link)?;
    std::fs::hard_link(file, link).map_err(fault::io_at("create", link))
}

/// Gives a conflicts file the name that `events` and the console advise. They know only its hash, from the undo's marker.
async fn link_for_retry(file: PathBuf) -> Result<()> {
    blocking(move || {
        let hash = File::open(&file).map(BufReader::new).and_then(Undos::hash_of);
        let hash = hash.map_err(fault::io_at("read", &file))?;
        replace_link(&file, &file.with_file_name(conflicts_name(hash)))
    })
    .await
}

impl<'j> Job<'j> {
    /// Checks the permission of the host's owner, and opens the source's backups.
    pub async fn open(
        context: &'j JobContext,
        source: &'j SourceRef,
        bases: &[impl AsRef<[u8]>],
    ) -> Result<Self> {
        let login = permission::read(&context.config, source)?;
        let bases = bases.iter().map(|id| restore_job::snapshot_id(id.as_ref()));
        let bases: Vec<SnapshotId> = bases.collect::<Result<_>>()?;
        let first = bases
            .first()
            .ok_or_else(|| not_found("the source has no usable snapshot"))?;
        let opened = restore_job::open(context, *first).await?;
        opened.check_source(source)?;
        let keys = context.state.keys_for(source);
        let open = |generation| restore_job::journal::of_generation(source, &opened, &keys, generation);
        let surviving = SurvivingHistory::load(&opened.snapshot, open).await?;
        Ok(Self {
            context,
            source,
            bases,
            surviving,
            login,
            newest: opened.snapshot,
        })
    }

    pub fn result(&self, report: String) -> JobResult {
        JobResult {
            snapshot: self.newest.root().clear.snapshot.as_bytes().to_vec().into(),
            findings: vec![CheckFinding::new(Code::UndoReport, report)],
            ..restore_job::completed_result(None)
        }
    }

    pub async fn list(&self, options: Search) -> Result<Findings> {
        let newest = &self.newest;
        let since = options.since.unwrap_or_else(|| {
            holdfast_core::unix_millis(holdfast_core::now()).saturating_sub(DEFAULT_PERIOD_MS)
        });
        let query = Query {
            since,
            until: options.until.unwrap_or(UnixMillis::MAX),
            threshold: options.threshold,
            deadline: None,
        };
        let findings = Findings::new(query).with_filter(Filter {
            table: options.table,
            includes_all: options.all,
        });
        let (mut snapshots, mut index) = (Vec::new(), 0);
        while snapshots
            .last()
            .is_none_or(|oldest| finished_at(oldest) > since.saturating_sub(HISTORY_MS))
            && let Some(snapshot) = self.next(&mut index).await?
        {
            snapshots.push(snapshot);
        }
        snapshots.sort_by_key(finished_at);
        let kind = newest.root().sealed.source_kind();
        let events = kind.and_then(|kind| holdfast_drivers::client(kind.as_str())?.events());
        match (Backup::find(newest).await?, events) {
            (Some(backup), _) => scan_history(&self.surviving, &snapshots, &backup, findings, None).await,
            (None, Some(Events::Stream(search))) => {
                let streams = self.surviving.journal.streams();
                search
                    .scan(&streams, snapshots, findings)
                    .await
                    .map_err(Fault::from)
            }
            _ => Err(fault::unsupported(
                "an agent cannot list the events of this source",
            )),
        }
    }

    pub async fn undo(&self, mut order: Order, commit: bool) -> Result<Report> {
        order.check().map_err(fault::invalid)?;
        let (dir, id) = (
            permission::dir(&self.context.config, self.source),
            self.context.job,
        );
        if let Some(path) = &mut order.retry {
            *path = dir
                .join(Path::new(path).file_name().unwrap_or_default())
                .display()
                .to_string();
        }
        let mut conflicts = dir.join(format!("conflicts-{id}.jsonl"));
        let root = scratch_root(&self.context.config);
        let scratch = blocking(move || Scratch::make(&root, id)).await?;
        let result = self
            .run_undoer(order, commit, scratch.fd_path(), &conflicts)
            .await;
        if let Err(error) = blocking(move || scratch.remove()).await {
            tracing::error!(%error, "cannot remove the scratch directory; the agent retries at its next start");
        }
        let mut report = result.map_err(|fault| report::without_values(fault, &dir.join("error.txt")))?;
        if conflicts.exists() {
            // The file of a committed undo is kept. Any other is replaced by the next attempt.
            if !report.outcome.is_committed {
                let last = dir.join("conflicts.jsonl");
                replace_link(&conflicts, &last)?;
                remove_file(&std::mem::replace(&mut conflicts, last))?;
            } else if report.outcome.conflicts() > 0
                && let Err(fault) = link_for_retry(conflicts.clone()).await
            {
                report.outcome.notes.push(fault.message);
            }
            report.conflicts_file = Some(conflicts.display().to_string());
        }
        report.agent = Some(self.context.state.membership.name.to_string());
        Ok(report)
    }

    async fn run_undoer(
        &self,
        order: Order,
        commit: bool,
        job_dir: PathBuf,
        conflicts: &Path,
    ) -> Result<Report> {
        let undoer = holdfast_drivers::agent_undoers()
            .find(|undoer| undoer.accepts(&order))
            .ok_or_else(|| unsupported("this event cannot be undone in a server"))?;
        let config = &self.context.config;
        let request = Request {
            order,
            history: self,
            temporary_dir: scratch_root(config),
            options: restore_job::options(self.context, &Arc::default(), !commit),
        };
        let prepared = undoer.prepare_job(request, config, &self.login, job_dir).await;
        prepared?.run(self, commit, Some(conflicts)).await
    }
}
