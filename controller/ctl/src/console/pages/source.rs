//! The console page of one source: its protection state, timeline, snapshots and jobs, and the buttons that start jobs.

use crate::{
    address::{Address, At},
    cluster::{Cluster, Control, bytes_of, job_id, request_id, wire_source},
    commands::{apply, status},
    console::{
        http::{
            failure::{Reply, section},
            page::Page,
        },
        view::{
            chart::Bars,
            events, format,
            history::{self, History},
            kind,
            paging::Paged,
            query, schedule,
            timeline::{self, Archive, Timeline},
        },
    },
    rows::{PolicyRow, RetentionRow, ScheduleRow, SnapshotRow, SourceRow, StreamDescription},
};
use axum::{Form, extract::Query};
use holdfast_client::latest::Purpose;
use holdfast_core::{Result, SourceRef, fault::not_found, format_size};
use holdfast_proto::v1;
use minijinja::{Value, context, value::Serde};
use serde::Deserialize;

const PAGE_SIZE: usize = 10;
/// Maximum number of snapshots in the size and duration charts.
const CHARTED_MAX: usize = 60;
const JOBS_SHOWN: usize = 5;
const PERIODS_SHOWN: usize = 20;

#[derive(Deserialize)]
pub(super) struct Selection {
    source: SourceRef,
    #[serde(default)]
    page: usize,
    /// Number of days to search for accidents. The search reads the backups, so it runs only on request.
    #[serde(default)]
    events: u16,
}

pub(super) async fn show(page: Page, Query(selection): Query<Selection>) -> Reply {
    let (cluster, name) = (page.cluster(), &selection.source);
    let history_start = history::start(format::now());
    let source = find(cluster, name).await?;
    // The search needs vault keys.
    let event_days = if page.is_shared() { 0 } else { selection.events };
    // Only the snapshots are required. If another request fails, its section of the page shows the error.
    let (snapshots, status, recent_jobs, next_runs, retention, policies, journal, events) = tokio::join!(
        cluster.snapshots(Some(name), false),
        status::fetch_with_certificates(cluster),
        query::recent_jobs(cluster, Some(name), history_start, history::PAGES_MAX),
        next_runs(cluster, name),
        retention_plan(cluster, name),
        policies(cluster),
        journal_coverage(cluster, &source),
        events::search(cluster, name, event_days),
    );
    let (snapshots, source_name) = (snapshots?, name.to_string());
    let loaded_status = status.as_ref().ok();
    let protection =
        loaded_status.and_then(|status| status.protection.iter().find(|found| found.source == source_name));
    let recoverable = loaded_status.and_then(|status| {
        status
            .recoverable
            .iter()
            .find(|found| found.source == source_name)
    });
    let recoverable_until = recoverable.and_then(|found| format::millis(found.until.as_deref()?));
    let now = loaded_status.map_or_else(format::now, |status| status.now_millis);

    let (archive, streams) = match &journal {
        Ok((archive, streams)) => (Some(archive), streams.as_ref()),
        Err(_) => (None, None),
    };
    let timeline = Timeline::new(
        &snapshots,
        archive.unwrap_or(&Archive::default()),
        events.iter().flatten().flat_map(|events| &events.items),
        recoverable_until,
        now,
    );
    let periods = streams
        .iter()
        .flat_map(|streams| streams.periods.iter().rev().take(PERIODS_SHOWN));
    let periods = Value::from(Serde(periods.collect::<Vec<_>>()));
    let streams = Value::from(Serde(streams));

    let chart = |value: fn(&SnapshotRow) -> Option<u64>, show: fn(u64) -> String| {
        let charted = snapshots.iter().take(CHARTED_MAX).rev();
        let values: Vec<_> = charted
            .filter_map(|row| Some((row.finished_millis, value(row)?)))
            .collect();
        Value::from(Serde(Bars::new(&values, show)))
    };
    let policy_words = source
        .policy
        .as_ref()
        .zip(policies.as_ref().ok())
        .and_then(|(name, rows)| schedule::find(rows, name.as_str()));
    let decisions = retention.as_deref().unwrap_or_default();
    let rows = Paged::of(snapshots.iter().collect(), selection.page, PAGE_SIZE).map(|row: &SnapshotRow| {
        context! {
            snapshot => Value::from(Serde(row)),
            duration => duration(row),
            fate => Value::from(Serde(decisions.iter().find(|decision| decision.snapshot == row.id))),
        }
    });
    let values = context! {
        source => Value::from(Serde(&source)),
        verdict => Value::from(Serde(protection)),
        recoverable => Value::from(Serde(recoverable)),
        streams,
        periods,
        traits => kind::traits(kind::rules(&source.kind)),
        is_journal_only => source.is_journal_only,
        timeline => Value::from(Serde(timeline)),
        sizes => chart(|row| Some(row.stats.as_ref()?.bytes), format_size),
        durations => chart(duration, format::duration),
        days => Value::from(Serde(History::new(history_start, recent_jobs.as_ref().ok()).of(name))),
        last_failure => Value::from(Serde(history::last_failure(recent_jobs.as_ref().ok(), name))),
        rows => Value::from(Serde(rows)),
        jobs => section(recent_jobs.map(|recent| Paged::of(recent.jobs, 1, JOBS_SHOWN).items)),
        // `goes` is set if retention will delete the snapshot.
        expiring => section(retention.map(|decisions| decisions.iter().filter(|decision| decision.goes).count())),
        events => section(events),
        event_days,
        schedule => section(next_runs),
        policy_words,
        policies => section(policies),
        // The template needs only the error of this request.
        archived => section(journal.map(drop)),
        status => section(status),
    };
    page.render("source.html", values)
}

#[derive(Deserialize)]
pub(super) struct BackupForm {
    source: SourceRef,
    #[serde(default)]
    label: String,
}

pub(super) async fn back_up(page: Page, Form(form): Form<BackupForm>) -> Reply {
    let request = v1::RunBackupRequest {
        request_id: request_id(),
        source: Some(wire_source(&form.source)),
        label: form.label,
        on_behalf_of: page.on_behalf_of(),
        ..v1::RunBackupRequest::default()
    };
    let answer = page.cluster().call(Control::run_backup, &request).await?;
    page.redirect(&format!("/job?id={}", job_id(&answer.job)?))
}

/// Starts a test restore of the latest snapshot. Like a scheduled test, and unlike `verify --test-restore`, it opens no
/// snapshot here, and so needs no keys.
pub(super) async fn test_restore(page: Page, Form(selection): Form<Selection>) -> Reply {
    let cluster = page.cluster().for_request();
    let replays_wal = find(&cluster, &selection.source).await?.kind == "postgres";
    let address = Address::new(selection.source, At::Latest);
    let snapshot = cluster
        .resolve_to(Purpose::Examine, &address, replays_wal)
        .await?;
    let request = v1::RunTestRestoreRequest {
        request_id: request_id(),
        snapshot: bytes_of(snapshot.id.as_bytes()),
        agent: String::new(),
        // Without archived WAL, the agent stops at the end of the backup.
        recovery: replays_wal.then(|| v1::RecoverySpec {
            target: "latest".into(),
            value: String::new(),
            timeline: "latest".into(),
        }),
        on_behalf_of: page.on_behalf_of(),
    };
    let answer = cluster.call(Control::run_test_restore, &request).await?;
    page.redirect(&format!("/job?id={}", job_id(&answer.job)?))
}

async fn find(cluster: &Cluster, name: &SourceRef) -> Result<SourceRow> {
    let sources = apply::sources(cluster).await?;
    let source = sources.into_iter().find(|source| source.name == *name);
    source.ok_or_else(|| not_found(format!("source {name} does not exist")))
}

fn duration(snapshot: &SnapshotRow) -> Option<u64> {
    snapshot
        .finished_millis
        .checked_sub(format::millis(snapshot.started_at.as_deref()?)?)
}

async fn next_runs(cluster: &Cluster, source: &SourceRef) -> Result<Option<ScheduleRow>> {
    let request = v1::ListScheduleRequest {
        source: Some(wire_source(source)),
        runs: 1,
        after: String::new(),
    };
    let mut answer = cluster.call(Control::list_schedule, &request).await?;
    answer.sources.pop().map(ScheduleRow::try_from).transpose()
}

async fn retention_plan(cluster: &Cluster, source: &SourceRef) -> Result<Vec<RetentionRow>> {
    let request = v1::PlanRetentionRequest {
        source: Some(wire_source(source)),
    };
    let answer = cluster.call(Control::plan_retention, &request).await?;
    answer.snapshots.into_iter().map(RetentionRow::try_from).collect()
}

async fn policies(cluster: &Cluster) -> Result<Vec<PolicyRow>> {
    let answer = cluster
        .call(Control::list_policies, &v1::ListPoliciesRequest {})
        .await?;
    answer.policies.into_iter().map(PolicyRow::try_from).collect()
}

/// Loads the periods that the source's journal covers, and the description of its streams.
async fn journal_coverage(
    cluster: &Cluster,
    source: &SourceRow,
) -> Result<(Archive, Option<StreamDescription>)> {
    let mut archive = Archive::default();
    if !source.has_journal() && !source.is_followed {
        // PostgreSQL is recoverable to the end of its backup, even without a journal.
        archive.wal = Some(Vec::new());
        return Ok((archive, None));
    }
    let summary = holdfast_client::journal::journal_summary(cluster, &source.name).await?;
    let streams = StreamDescription::of(&summary);
    if let Some(coverage) = &summary.coverage {
        archive.streamed = coverage
            .periods
            .iter()
            .map(|period| (period.since, period.until))
            .collect();
        archive.gaps = coverage.gaps.iter().map(|gap| (gap.since, gap.until)).collect();
    }
    if streams.as_ref().is_none_or(StreamDescription::is_wal) {
        let journal = holdfast_client::journal::journal(cluster, &source.name, None).await?;
        archive.wal = Some(timeline::archived_periods(&journal.files)?);
    }
    Ok((archive, streams))
}
