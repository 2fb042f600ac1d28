//! Carries out an [`Order`]. `holdfastctl` and the agent differ only in how they reach the backups and the server.

use super::{
    Request, Target, Undo,
    advice::Advice,
    logical,
    search::{self, Search},
    setting::Setting,
};
use holdfast_core::{ErrorKind, Fault};
use holdfast_driver_postgres::restore::{
    NO_ARCHIVE, RecoverTo, Recovery, RecoveryMode, RecoveryTarget, TargetAction, TargetTimeline,
};
use holdfast_dump::{
    DumpError,
    undo::{Choices, Options, Run},
};
use holdfast_job::undo::{Order, Report};
use holdfast_restore::{RestoreError, undo::Phase};
use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

const DEFAULT_LOCK_TIMEOUT_MS: u64 = 5000;
const UNFINISHED_HINT: &str = "repeat the command, which continues the undo; until it finishes, the restored columns may \
    lack values, and updates that set them to NULL or their default fail";

/// An order whose changes are known.
pub(super) struct Prepared {
    order: Order,
    /// The parts that do not depend on the live data.
    report: Report,
    /// `None` if everything was undone before.
    work: Option<(Arc<Undo>, Advice, Choices)>,
}

impl Prepared {
    /// Finds the selected transactions, verifies the server, and reads their changes through a scratch server.
    ///
    /// # Errors
    /// If the selection is invalid or cannot be undone exactly. The hint then gives an alternative.
    pub async fn new(setting: &Setting<'_>, order: Order) -> Result<Self, Fault> {
        if logical::applies(setting, &order).await? {
            let (report, work) = logical::prepare(setting, &order).await?;
            let work =
                work.map(|(undo, advice, markers)| (Arc::new(undo), advice, choices_of(&order, markers)));
            return Ok(Self { order, report, work });
        }
        let find = |order| search::find(setting.source, setting.backups, &setting.journal, order);
        let search = find(order.clone()).await?;
        let drops_end = search
            .found
            .selected
            .before_rebuild
            .map(|mark| search.found.id_of(mark));
        let whole_end = Some(search.found.id_of(search.found.selected.edges.1.0));
        let markers = drops_end.map(|_| search.found.markers.clone());
        match (Self::capture(setting, &order, search).await, drops_end) {
            // Migrations pass through definitions that match neither the earlier table nor the live one.
            (Err(refusal), Some(end))
                if refusal.kind == ErrorKind::Unsupported
                    && order.from.is_none()
                    && order.ids().count() == 1 =>
            {
                let mut shorter = order.clone();
                shorter.end = Some(end);
                let mut search = find(shorter).await?;
                // This undoes the whole incident, so a repetition must not revert the rest.
                search.found.markers = markers.unwrap_or_default();
                let mut prepared = Self::capture(setting, &order, search)
                    .await
                    .map_err(|_| refusal)?;
                prepared.report.outcome.notes.push(
                    "the transactions that created the tables again are left out, so \
                 their rows count as later changes"
                        .into(),
                );
                prepared.report.end = whole_end;
                Ok(prepared)
            }
            (result, _) => result,
        }
    }

    async fn capture(setting: &Setting<'_>, order: &Order, search: Search) -> Result<Self, Fault> {
        let (mut report, phase) = (
            search.report(setting.source, order, &setting.into),
            Phase::start("undo-verify"),
        );
        let Search {
            mut found,
            snapshot,
            is_undone,
            skip_tables,
            ..
        } = search;
        let (first, is_repeat) = (
            found.id_of(found.selected.edges.0.0),
            found.selected.incident.undone_at.is_some(),
        );
        // A retry completes no transaction.
        let last_batch = found.selected.last_batch.take().filter(|_| order.retry.is_none());
        let last_batch = last_batch.unwrap_or_default();
        let followers = last_batch
            .followers
            .iter()
            .map(|(row, mark)| (*row, found.id_of(*mark)));
        let followers = BTreeMap::from_iter(followers);
        let probable = last_batch.probable.map(|mark| found.id_of(mark));
        let (incident, backup) = (found.selected.incident, found.backup);
        let database = incident
            .database
            .as_deref()
            .or(setting.server.database.as_deref());
        let advice = Advice::new(setting.source, first, &setting.into, database.unwrap_or("NAME"));
        if incident.drops_database {
            return Err(Fault::new(
                ErrorKind::Unsupported,
                "a dropped database is not undone, but restored",
            )
            .with_hint(format!(
                "run this command, with --as NAME or --replace if the database was created again: {}",
                advice.restore_database()
            )));
        }
        let recovery = Recovery {
            mode: RecoveryMode::Primary,
            primary: None,
            restore_command: NO_ARCHIVE.into(),
            target: RecoveryTarget::Lsn(found.selected.edges.0.0.lsn),
            inclusive: false,
            action: TargetAction::Promote,
            timeline: TargetTimeline::Is(incident.timeline),
            keeps_archiving: false,
        };
        let recover_to = RecoverTo {
            recovery,
            journal: setting.journal.clone(),
        };
        let options = Options {
            event: format!("{first}{}", if order.single { " --single" } else { "" }),
            skip_tables,
            changes_schema: incident.changes_schema,
            steps: incident.steps.len(),
            is_repeat,
            later: found.selected.later,
            retry: order.retry.as_ref().map(PathBuf::from),
        };
        let is_recurring = incident.is_recurring;
        let target = Target::connect(
            setting.server.clone(),
            incident,
            &backup,
            &recover_to,
            Arc::clone(&setting.cancel),
        )
        .await;
        let mut target = target.map_err(|error| advice.about_target(Fault::from(error)))?;
        phase.finish();
        if is_undone {
            (report.selected, report.base) = (None, None);
            return Ok(Self {
                order: order.clone(),
                report,
                work: None,
            });
        }
        search::check_recurring(is_recurring, order)?;
        target.foreign = found.selected.foreign;
        let request = Request {
            target,
            snapshot,
            backup,
            recover_to,
            options,
            last_batch: last_batch.rows,
            temporary_dir: setting.temporary_dir.clone(),
        };
        let undo = Undo::capture(request)
            .await
            .map_err(|error| advice.add_to(Fault::from(error)))?;
        let adjacent = undo.next_batch.iter().find_map(|row| followers.get(row));
        if let Some(id) = adjacent.or(probable.as_ref()) {
            return Err(advice.about_last_batch(order, *id, adjacent.is_some()));
        }
        let choices = choices_of(order, found.markers);
        Ok(Self {
            order: order.clone(),
            report,
            work: Some((Arc::new(undo), advice, choices)),
        })
    }

    /// Compares the changes with the live rows and, with `commit`, reverts them. `conflicts` is as in [`Run`].
    pub async fn run(&self, commit: bool, conflicts: Option<&Path>) -> Result<Report, Fault> {
        let mut report = self.report.clone();
        let Some((undo, advice, choices)) = &self.work else {
            return Ok(report);
        };
        let undo = Arc::clone(undo);
        let choices = Choices {
            burst_len: self.burst_len(),
            ..choices.clone()
        };
        let conflicts = conflicts.map(Path::to_path_buf);
        let Order {
            skip_conflicts,
            republish,
            lock_timeout_ms,
            ..
        } = self.order;
        let lock_timeout = Duration::from_millis(lock_timeout_ms.unwrap_or(DEFAULT_LOCK_TIMEOUT_MS));
        let span = tracing::Span::current();
        let apply = move || {
            let _entered = span.enter();
            undo.apply(
                &Run {
                    commit,
                    skip_conflicts,
                    republish,
                    lock_timeout,
                    conflicts: conflicts.as_deref(),
                },
                &choices,
            )
        };
        let outcome = tokio::task::spawn_blocking(apply)
            .await
            .map_err(|_| Fault::new(ErrorKind::Internal, "the undo's thread failed"))?;
        let arguments = outcome
            .as_ref()
            .err()
            .map(|error| error.arguments().to_vec())
            .unwrap_or_default();
        let is_unfinished = outcome.as_ref().is_err_and(DumpError::is_unfinished);
        report.outcome = outcome.map_err(|error| match Fault::from(RestoreError::from(error)) {
            fault if !arguments.is_empty() => advice.about_decision(fault, &self.order, &arguments),
            fault if fault.kind == ErrorKind::Timeout => fault.with_hint(
                "repeat the command with a longer --lock-timeout or, if the rows are always in use, with \
                 --lock-tables, which makes all writes to their tables wait"),
            // The commit may have reached the server.
            fault if commit && self.order.is_in_wal() && matches!(fault.kind, ErrorKind::Unavailable | ErrorKind::Interrupted) => fault.with_hint(
                "the undo's last transaction is either complete or rolled back; to be certain, run SELECT pg_switch_wal() and repeat the command"),
            fault if is_unfinished => fault.with_hint(UNFINISHED_HINT),
            fault => advice.add_to(fault),
        })?;
        report.outcome.notes.extend_from_slice(&self.report.outcome.notes);
        Ok(report)
    }

    /// The value for [`Choices::burst_len`]. The user has named the transactions of any other selection.
    fn burst_len(&self) -> usize {
        let order = &self.order;
        let selected = self
            .report
            .selected
            .as_ref()
            .map_or(0, |extent| extent.transactions as usize);
        let is_proposed = order.from.is_none() && selected > order.events.len() + order.include.len();
        if is_proposed && !has_all_columns(order) {
            selected
        } else {
            0
        }
    }
}

/// Whether `--column '*'` confirms that all selected changes are to be undone.
fn has_all_columns(order: &Order) -> bool {
    order.columns.iter().any(|column| column == "*")
}

fn choices_of(order: &Order, markers: Vec<String>) -> Choices {
    Choices {
        prefer_old: order.prefer_old.clone(),
        remove_from: order.remove_from.clone(),
        columns: if has_all_columns(order) {
            Vec::new()
        } else {
            order.columns.clone()
        },
        converted: order.converted.clone(),
        successors: order.successors.clone(),
        burst_len: 0,
        lock_tables: order.lock_tables,
        markers,
    }
}
