//! The controller's Prometheus gauges. Catalog values are read on every scrape of `/metrics`; store and health values
//! come from the last periodic health check.

mod alerting;
mod drills;
mod streams;

use crate::{
    catalog::{CatalogView, Queries as _, model::JobState, paged},
    duty::TaskDeadline,
    error::Result,
    fleet::Fleet,
    health::{Health, Protection, Report},
    policies::Policies,
    raft::Catalog,
    recovery::drills::drill_statuses,
    scheduling::forecast_schedule,
};
use holdfast_core::UnixMillis;
use holdfast_net::metrics::Metrics;
use parking_lot::Mutex;
use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, EncodeMetric as _},
    metrics::{MetricType, gauge::ConstGauge},
};
use std::{sync::Arc, time::Duration};
use tokio_util::sync::CancellationToken;

/// Interval between health checks.
const POLL_INTERVAL: Duration = Duration::from_secs(30);

type Labels = Vec<(&'static str, String)>;

/// A gauge and its labelled values. Its name is exported with the prefix `holdfast_`.
struct Gauge {
    name: &'static str,
    help: &'static str,
    values: Vec<(Labels, u64)>,
}

impl Gauge {
    fn unlabelled(name: &'static str, help: &'static str, value: u64) -> Self {
        gauge(name, help, [(Vec::new(), value)])
    }
}

fn gauge(name: &'static str, help: &'static str, values: impl IntoIterator<Item = (Labels, u64)>) -> Gauge {
    let values = values.into_iter().collect();
    Gauge { name, help, values }
}

fn source_label(source: &impl ToString) -> Labels {
    vec![("source", source.to_string())]
}

fn store_labels(site: &str, store: &str) -> Labels {
    vec![("site", site.into()), ("store", store.into())]
}

struct Gauges {
    catalog: Catalog,
    fleet: Arc<dyn Fleet>,
    /// The last health report; `None` before the first check or after a failed one.
    report: Arc<Mutex<Option<Report>>>,
}

impl std::fmt::Debug for Gauges {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Gauges")
    }
}

impl Gauges {
    fn read(&self) -> Result<Vec<Gauge>> {
        let view = self.catalog.view();
        let jobs = view.active_jobs(None)?;
        let running = jobs.iter().filter(|job| job.state == JobState::Running).count();
        let (packs, bytes) = view.pack_totals()?;
        let mut gauges = vec![
            Gauge::unlabelled(
                "catalog_applied_index",
                "Index of the last Raft entry applied",
                view.applied_index(),
            ),
            Gauge::unlabelled(
                "catalog_has_leader",
                "1 while this node knows a leader",
                u64::from(self.catalog.leader().is_some()),
            ),
            Gauge::unlabelled(
                "agents_connected",
                "Connected agents",
                self.fleet.connected() as u64,
            ),
            Gauge::unlabelled("jobs_running", "Running jobs", running as u64),
            Gauge::unlabelled(
                "jobs_waiting",
                "Jobs waiting for an agent",
                (jobs.len() - running) as u64,
            ),
            Gauge::unlabelled(
                "sessions_open",
                "Open backup sessions",
                view.open_sessions()?.len() as u64,
            ),
            Gauge::unlabelled("packs", "Registered packs", packs),
            Gauge::unlabelled("pack_bytes", "Bytes of all registered packs", bytes),
        ];
        gauges.extend(source_gauges(&view, self.catalog.now())?);
        let now = self.catalog.now();
        gauges.extend(drills::gauges(&drill_statuses(&view, now)?, now));
        if let Some(report) = &*self.report.lock() {
            gauges.extend(health_gauges(report));
            gauges.extend(secondary_store_gauges(report));
            gauges.extend(alerting::source_gauges(report, &jobs, now));
            gauges.extend(alerting::space_gauges(report));
            gauges.extend(streams::gauges(&report.streams));
        }
        Ok(gauges)
    }
}

/// Per-source gauges. Each source exports its own overdue threshold, so that one alert rule covers all sources.
fn source_gauges(view: &CatalogView, now: UnixMillis) -> Result<[Gauge; 5]> {
    let policies = Policies::read(view)?;
    let (mut newest, mut last_success, mut overdue, mut snapshots) =
        (Vec::new(), Vec::new(), Vec::new(), Vec::new());
    let mut anomalies = Vec::new();
    for source in paged(|after, limit| view.sources(after, limit)) {
        let source = &source?;
        let labels = source_label(&source.source);
        snapshots.push((labels.clone(), source.snapshots));
        anomalies.push((
            labels.clone(),
            crate::anomalies::incidents(view, &source.source)?.len() as u64,
        ));
        if source.latest_at > 0 {
            newest.push((labels.clone(), source.latest_at / 1000));
        }
        if let Some(forecast) = forecast_schedule(view, &policies, source, now)?
            && let Some(at) = forecast.overdue_at
        {
            let since = forecast.saved_at.unwrap_or(source.created_at);
            last_success.push((labels.clone(), since / 1000));
            overdue.push((labels, at.saturating_sub(since) / 1000));
        }
    }
    Ok([
        gauge(
            "source_snapshot_timestamp_seconds",
            "Finish time of the newest snapshot of a source, including partial snapshots",
            newest,
        ),
        gauge(
            "source_last_success_timestamp_seconds",
            "Finish time of the newest restorable snapshot of a scheduled source, or the source's creation time \
             if it has none",
            last_success,
        ),
        gauge(
            "source_overdue_seconds",
            "Age of the last successful backup at which the source becomes overdue under its schedule",
            overdue,
        ),
        gauge("source_snapshots", "Restorable snapshots of a source", snapshots),
        gauge(
            "source_anomalies",
            "Anomalies in the backups of a source that were not accepted",
            anomalies,
        ),
    ])
}

fn health_gauges(report: &Report) -> Vec<Gauge> {
    let per_store = |value: fn(&holdfast_proto::v1::StoreStatus) -> u64| {
        let stores = report.stores.iter();
        stores.map(move |store| (store_labels(&store.site, &store.location), value(store)))
    };
    let per_journal = |value: fn(&holdfast_proto::v1::Recoverable) -> u64| {
        let journals = report.recoverable.iter();
        journals.map(move |journal| (source_label(&journal.source), value(journal)))
    };
    let broken = report.concerns.iter().filter(|concern| concern.is_broken).count();
    let states = report.sources.iter().flat_map(|(source, health)| {
        Protection::ALL.map(|state| {
            let labels = vec![
                ("source", source.to_string()),
                ("state", state.as_str().to_owned()),
            ];
            (labels, u64::from(health.state == state))
        })
    });
    let per_task = |value: fn(&TaskDeadline) -> u64| {
        let deadlines = report.deadlines.iter();
        deadlines.map(move |deadline| (vec![("task", deadline.task.clone())], value(deadline)))
    };
    vec![
        gauge(
            "task_deadline_timestamp_seconds",
            "Time by which a periodic task must have completed its next work",
            per_task(|deadline| deadline.at / 1000),
        ),
        gauge(
            "task_overdue",
            "1 while a periodic task has missed its deadline",
            per_task(|deadline| u64::from(deadline.is_overdue)),
        ),
        gauge(
            "source_state",
            "1 for the current protection state of a source",
            states,
        ),
        Gauge::unlabelled(
            "problems",
            "Problems that affect protection; `holdfastctl status` lists them",
            broken as u64,
        ),
        Gauge::unlabelled(
            "warnings",
            "Warnings that do not affect protection yet",
            (report.concerns.len() - broken) as u64,
        ),
        gauge(
            "source_recoverable_timestamp_seconds",
            "Latest time to which a source with a journal can be recovered",
            per_journal(|journal| journal.until / 1000),
        ),
        gauge(
            "source_recovery_limited",
            "1 while new changes to a source with a journal are not becoming recoverable",
            // A remedy is set only while the source's recovery window has stopped advancing.
            per_journal(|journal| u64::from(!journal.remedy.is_empty())),
        ),
        gauge(
            "store_up",
            "1 while a store accepts new data",
            per_store(|store| u64::from(store.state == "ok")),
        ),
        gauge(
            "store_free_bytes",
            "Free space in a store",
            per_store(|store| store.free_bytes),
        ),
        gauge(
            "store_size_bytes",
            "Size of a store",
            per_store(|store| store.total_bytes),
        ),
        gauge(
            "store_reserve_bytes",
            "Free space below which a store refuses new data",
            per_store(|store| store.reserve_bytes),
        ),
    ]
}

fn secondary_store_gauges(report: &Report) -> Vec<Gauge> {
    if report.copies.is_empty() {
        return Vec::new();
    }
    let gauge = |name, help, value: fn(&holdfast_proto::v1::CopyStatus) -> u64| {
        let copies = report.copies.iter();
        let values = copies.map(|copy| (store_labels(&copy.site, &copy.name), value(copy)));
        gauge(name, help, values)
    };
    vec![
        gauge("copy_up", "1 while a secondary store accepts copies", |copy| {
            u64::from(copy.error.is_empty())
        }),
        gauge(
            "copy_lag_seconds",
            "Age of the oldest object not yet copied to a secondary store",
            |copy| copy.lag_ms.div_ceil(1000),
        ),
        gauge(
            "copy_missing_bytes",
            "Bytes not yet copied to a secondary store",
            |copy| copy.missing_bytes,
        ),
        Gauge::unlabelled(
            "healed_objects",
            "Objects repaired from another store since the controller started",
            report.healed,
        ),
    ]
}

impl Collector for Gauges {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> std::fmt::Result {
        let gauges = self.read().map_err(|error| {
            tracing::warn!(%error, "cannot collect metrics");
            std::fmt::Error
        })?;
        for Gauge { name, help, values } in gauges {
            let mut encoder = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
            for (labels, value) in values {
                let gauge = ConstGauge::new(i64::try_from(value).unwrap_or(i64::MAX));
                // An unlabelled gauge has exactly one value, and encoding it consumes the encoder.
                if labels.is_empty() {
                    gauge.encode(encoder)?;
                    break;
                }
                gauge.encode(encoder.encode_family(&labels)?)?;
            }
        }
        Ok(())
    }
}

/// Registers this controller's gauges, and refreshes the health report until `stop` is cancelled.
pub async fn export_gauges(metrics: Metrics, health: Health, stop: CancellationToken) {
    let report = Arc::default();
    let gauges = Gauges {
        catalog: health.catalog.clone(),
        fleet: Arc::clone(&health.fleet),
        report: Arc::clone(&report),
    };
    metrics.register(|registry| registry.register_collector(Box::new(gauges)));
    loop {
        // A failed check clears the report, so that outdated values are not exported.
        match health.look().await {
            Ok(latest) => *report.lock() = Some(latest),
            Err(error) => {
                tracing::warn!(%error, "cannot collect store and health metrics");
                *report.lock() = None;
            }
        }
        tokio::select! {
            () = stop.cancelled() => return,
            () = tokio::time::sleep(POLL_INTERVAL) => {}
        }
    }
}
