//! The job of `RunUndo`: lists the events of a database, or undoes some in its live server.
//!
//! The job only selects changes in the source's signed backups. Rows and keys stay on this host.

use super::{permission::Permission, report};
use crate::restore::{job, test_restore::Scratch};
use holdfast_core::{ErrorKind, HasKind as _, SnapshotId, SourceRef, StreamPosition, UnixMillis};
use holdfast_driver_dump::undo::{Prepared, Setting};
use holdfast_driver_postgres::{events::scan_wal, restore::Backup};
use holdfast_driver_redis::restore::undo as flushes;
use holdfast_engine::{
    blocking::blocking,
    config::{Config, default_scratch},
    error::{AgentError, Result, error_with_hint},
    job_context::JobContext,
    setup::protect::host::remove_file,
};
use holdfast_net::{Fault, durable};
use holdfast_proto::{
    undo::REPORT_FINDING,
    v1::{CheckFinding, JobResult, SourceRestoreSpec},
};
use holdfast_restore_core::{
    Journal, Snapshot,
    events::{EventId, Filter, Findings, HISTORY_MS, Query, findings::finished_at},
    undo::{
        driver::Backups,
        order::{Order, Report},
    },
};
use serde::{Deserialize, de::DeserializeOwned};
use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

/// The period of a list by default.
const DEFAULT_PERIOD_MS: u64 = 24 * 3_600_000;

/// The options that the controller adds.
#[derive(Deserialize)]
struct Spec {
    bases: Vec<SnapshotId>,
    list: bool,
    is_overdue: bool,
}

/// The options of a list, as those of `holdfastctl events`.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct ListOptions {
    since: Option<UnixMillis>,
    until: Option<UnixMillis>,
    threshold: Option<u64>,
    table: Option<String>,
    all: bool,
}

struct Job<'j> {
    context: &'j JobContext,
    source: &'j SourceRef,
    bases: Vec<SnapshotId>,
    journal: Journal,
    permission: Permission,
    commit: bool,
}

#[async_trait::async_trait]
impl Backups for Job<'_> {
    async fn open(&self, index: usize) -> Option<Result<Snapshot, Fault>> {
        let opened = job::open(self.context, *self.bases.get(index)?).await;
        let checked = opened.and_then(|opened| opened.check_source(self.source).map(|()| opened.snapshot));
        Some(checked.map_err(|error| Fault::new(error.kind(), error.to_string())))
    }
}

/// The directory for the temporary server. The permission includes its use.
pub(crate) fn scratch_root(config: &Config) -> PathBuf {
    config
        .scratch
        .clone()
        .unwrap_or_else(|| default_scratch(&config.state_dir))
}

fn parse<T: DeserializeOwned>(json: &str) -> Result<T> {
    serde_json::from_str(json)
        .map_err(|error| AgentError::Invalid(format!("the options are not valid: {error}")))
}

/// `options` are those of the request.
pub(crate) async fn run(
    context: &JobContext,
    source: &SourceRef,
    spec: &SourceRestoreSpec,
    options: &str,
) -> Result<JobResult> {
    let (
        permission,
        Spec {
            bases,
            list,
            is_overdue,
        },
    ) = (Permission::read(&context.config, source)?, parse(&spec.options)?);
    if is_overdue {
        return Err(AgentError::timeout(
            "nothing was changed, because the job waited too long for this agent; repeat the command",
        ));
    }
    let first = bases
        .first()
        .ok_or_else(|| AgentError::fault(ErrorKind::NotFound, "the source has no usable snapshot"))?;
    let opened = job::open(context, *first).await?;
    opened.check_source(source)?;
    let journal = job::journal::journal(source, &opened, &context.state.keys_for(source)).await?;
    let job = Job {
        context,
        source,
        bases,
        journal,
        permission,
        commit: !spec.dry_run,
    };
    let report = if list {
        report::of_events(&job.list(&opened.snapshot, parse(options)?).await?)
    } else {
        report::of_undo(job.undo(parse(options)?).await?)
    };
    Ok(JobResult {
        snapshot: spec.snapshot.clone(),
        findings: vec![CheckFinding {
            what: REPORT_FINDING.into(),
            why: report,
            fix: String::new(),
        }],
        ..job::completed_result(None)
    })
}

impl Job<'_> {
    async fn list(&self, newest: &Snapshot, options: ListOptions) -> Result<Findings> {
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
        let scanned = match Backup::find(newest).await.map_err(error_with_hint)? {
            Some(backup) => scan_wal(&self.journal, &snapshots, &backup, findings).await,
            None => {
                holdfast_driver_redis::events::scan_stream(&self.journal.streams(), snapshots, findings).await
            }
        };
        scanned.map_err(error_with_hint)
    }

    async fn undo(&self, mut order: Order) -> Result<Report> {
        order
            .check()
            .map_err(|reason| AgentError::Invalid(reason.into()))?;
        let (dir, id) = (
            Permission::dir(&self.context.config, self.source),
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
        let result = match order.events.first() {
            Some(&EventId::Redis(flush)) => {
                self.undo_flush(flush, &order, scratch.fd_path(), &conflicts)
                    .await
            }
            _ => self.undo_transactions(order, &dir, &conflicts).await,
        };
        if let Err(error) = blocking(move || scratch.remove()).await {
            tracing::error!(%error, "cannot remove the scratch directory; the agent retries at its next start");
        }
        let mut report = result?;
        if conflicts.exists() {
            // The file of a committed undo is kept. Any other is replaced by the next attempt.
            if !report.outcome.is_committed {
                let last = dir.join("conflicts.jsonl");
                remove_file(&last)?;
                std::fs::hard_link(&conflicts, &last).map_err(AgentError::io("create", &last))?;
                remove_file(&std::mem::replace(&mut conflicts, last))?;
            }
            report.conflicts_file = Some(conflicts.display().to_string());
        }
        report.agent = Some(self.context.state.membership.name.to_string());
        Ok(report)
    }

    async fn undo_transactions(&self, order: Order, dir: &Path, conflicts: &Path) -> Result<Report> {
        let mut server = self.permission.server(&self.context.config)?;
        server.database = None;
        // The path of the job's own directory would be too long for the scratch server's socket.
        let temporary_dir = scratch_root(&self.context.config);
        let setting = Setting {
            source: self.source,
            backups: self,
            journal: self.journal.clone(),
            server,
            into: String::new(),
            temporary_dir,
            cancel: Arc::clone(&self.context.cancel),
        };
        let result = async {
            Prepared::new(&setting, order)
                .await?
                .run(self.commit, Some(conflicts))
                .await
        };
        result
            .await
            .map_err(|fault| report::without_values(fault, &dir.join("error.txt")))
    }

    async fn undo_flush(
        &self,
        flush: StreamPosition,
        order: &Order,
        scratch: PathBuf,
        conflicts: &Path,
    ) -> Result<Report> {
        let (config, streams, mut index) = (&self.context.config, self.journal.streams(), 0);
        let into = self.permission.instance(config)?;
        let base = loop {
            let missing = || {
                AgentError::fault(
                    ErrorKind::NotFound,
                    "no snapshot precedes the event in the stored replication stream",
                )
            };
            let snapshot = self.next(&mut index).await?.ok_or_else(missing)?;
            let start = holdfast_drivers::position_of(&snapshot)
                .await
                .map_err(error_with_hint)?
                .and_then(|start| start.in_journal);
            if start.is_some_and(|start| start <= flush && streams.span_at(start) == streams.span_at(flush)) {
                break snapshot;
            }
        };
        let request = flushes::Request {
            flush,
            streams,
            into,
            programs: holdfast_driver_redis::source::programs(config),
            single: order.single,
            again: order.again,
        };
        let options = job::options(self.context, &Arc::default(), !self.commit);
        let undone = flushes::run_checked(&base, scratch, options, request, order.skip_conflicts)
            .await
            .map_err(error_with_hint)?;
        let mut report = Report::from(undone.outcome);
        let lines = String::from_iter(undone.recreated.iter().map(|key| format!("{}\n", key.to_json())));
        if !lines.is_empty()
            && let Err(error) = durable::write(conflicts, lines.as_bytes(), durable::PRIVATE_FILE)
        {
            report
                .outcome
                .notes
                .push(format!("the conflicts could not be listed: {error}"));
        }
        report.outcome.notes.extend(undone.later_flush.map(|later| {
            format!(
                "a later flush is not included; to undo it: holdfastctl undo {} {}",
                self.source,
                EventId::Redis(later)
            )
        }));
        report.base = Some(base.root().clear.snapshot);
        Ok(report)
    }
}
