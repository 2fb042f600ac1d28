//! Gauges for alert rules: test restores, running backups, severities and free space.

use super::{Gauge, gauge, source_label, store_labels};
use crate::{
    catalog::model::{Job, JobState, JobWork},
    health::{Report, proof::TestState},
};
use holdfast_core::{SourceRef, UnixMillis};
use holdfast_notify::Severity;
use holdfast_proto::v1::CopyStatus;
use std::collections::BTreeMap;

pub(super) fn source_gauges(report: &Report, active_jobs: &[Job], now: UnixMillis) -> [Gauge; 3] {
    let running: BTreeMap<&SourceRef, u64> = active_jobs
        .iter()
        .filter(|job| job.work == JobWork::Backup && job.state == JobState::Running)
        .map(|job| (&job.source, now.saturating_sub(job.started_at) / 1000))
        .collect();
    let testable = report
        .proofs
        .iter()
        .filter(|(_, proof)| proof.test != TestState::NotApplicable);
    let alerts = Severity::ALL.into_iter().map(|severity| {
        let alerts = report
            .concerns
            .iter()
            .filter(|concern| concern.severity() == severity);
        (
            vec![("severity", severity.as_str().to_owned())],
            alerts.count() as u64,
        )
    });
    [
        gauge(
            "source_backup_running_seconds",
            "Time for which the current backup of a source has been running, or 0",
            report
                .sources
                .keys()
                .map(|source| (source_label(source), running.get(source).copied().unwrap_or(0))),
        ),
        gauge(
            "source_tested",
            "1 if the last test restore of a source with snapshots passed, within 90 days",
            testable
                .map(|(source, proof)| (source_label(source), u64::from(proof.test == TestState::Tested))),
        ),
        gauge("alerts", "Current alerts by severity", alerts),
    ]
}

pub(super) fn space_gauges(report: &Report) -> [Gauge; 4] {
    let copies = |value: fn(&CopyStatus) -> u64| {
        // `report.copies` has one status per secondary store. Only stores on a disk report a size.
        let measured = report.copies.iter().filter(|copy| copy.total_bytes > 0);
        measured.map(move |copy| (store_labels(&copy.site, &copy.name), value(copy)))
    };
    [
        gauge(
            "store_full_timestamp_seconds",
            "Time at which a store is forecast to reach its reserve, or 0 without a forecast",
            report
                .stores
                .iter()
                .map(|store| (store_labels(&store.site, &store.location), store.full_at / 1000)),
        ),
        gauge(
            "copy_free_bytes",
            "Free space in a secondary store on a disk",
            copies(|copy| copy.free_bytes),
        ),
        gauge(
            "copy_size_bytes",
            "Size of a secondary store on a disk",
            copies(|copy| copy.total_bytes),
        ),
        gauge(
            "copy_full_timestamp_seconds",
            "Time at which a secondary store on a disk is forecast to be full, or 0 without a forecast",
            copies(|copy| copy.full_at / 1000),
        ),
    ]
}
