//! The backlog of WAL that has not reached the controllers, and the alerts and metrics derived from it.

use super::spool::SpoolUsage;
use holdfast_core::count_of;
use holdfast_net::metrics::Metrics;
use prometheus_client::metrics::{family::Family, gauge::Gauge};
use std::time::Duration;

/// An alert is raised when the spool is more than half full, which leaves time to react.
const SPOOL_FILL_ALERT_DIVISOR: u64 = 2;
/// WAL that is spooled for longer than this raises an alert: the controllers are unreachable or too slow.
const SPOOL_ALERT_AGE: Duration = Duration::from_secs(120);
/// This many ready files on the server raise an alert. It equals 1 GiB of WAL at the default segment size.
const READY_ALERT_COUNT: u64 = 64;
/// A file that is ready on the server for longer than this raises an alert: archiving has stalled.
const READY_ALERT_AGE: Duration = Duration::from_secs(15 * 60);

/// The backlog of one source.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct WalBacklog {
    pub spool: SpoolUsage,
    pub spool_dir: String,
    /// The number of files that the server has marked as ready for archiving.
    pub ready_files: u64,
    /// The size of the ready files, assuming that all are segments.
    pub ready_bytes: u64,
    /// How long the oldest ready file has waited.
    pub ready_age: Duration,
    /// The reason why uploads are failing, if they are.
    pub last_error: Option<String>,
    /// Why a segment that differs from the streamed WAL was refused.
    pub refused: Option<String>,
    /// Why `agent.toml` does not allow reading the server's WAL.
    pub not_allowed: Option<String>,
    /// A message about a changed setting that needs a restart of the agent.
    pub unapplied_setting: Option<String>,
}

/// A problem that needs an operator's attention. Its kind is stable, while its text may change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Alert {
    pub kind: &'static str,
    pub text: String,
}

impl WalBacklog {
    /// The alerts that the backlog raises.
    pub fn alerts(&self) -> Vec<Alert> {
        let SpoolUsage {
            files,
            bytes,
            limit,
            oldest_ms,
            aside,
        } = self.spool;
        let last_error = self.last_error.as_deref();
        let cause = last_error.map_or_else(String::new, |cause| format!(": {cause}"));
        let mut alerts = Vec::new();
        let mut alert = |kind, text| alerts.push(Alert { kind, text });
        if let Some(refused) = &self.refused {
            alert("divergent", refused.clone());
        }
        if let Some(text) = &self.not_allowed {
            alert("not-allowed", text.clone());
        }
        if let Some(text) = &self.unapplied_setting {
            alert("pending", text.clone());
        }
        if aside > 0 {
            alert(
                "aside",
                format!(
                    "{aside} set aside in {}/aside on the agent's host because of damage or a conflict with \
                     archived files; check the agent's log, and remove the files when they are no longer needed",
                    self.spool_dir,
                    aside = count_of(aside, "WAL file")
                ),
            );
        }
        if limit > 0 && bytes > limit / SPOOL_FILL_ALERT_DIVISOR {
            alert(
                "full",
                format!(
                    "the agent's WAL spool is {} % full ({files}, {} of {} MiB){cause}",
                    bytes.saturating_mul(100) / limit,
                    bytes >> 20,
                    limit >> 20,
                    files = count_of(files, "file")
                ),
            );
        }
        if u128::from(oldest_ms) > SPOOL_ALERT_AGE.as_millis() {
            let minutes = oldest_ms / 60_000;
            alert(
                "old",
                format!(
                    "WAL has been waiting in the agent's spool for {minutes}{cause}",
                    minutes = count_of(minutes, "minute")
                ),
            );
        }
        if self.ready_files >= READY_ALERT_COUNT || self.ready_age > READY_ALERT_AGE {
            alert(
                "ready",
                format!(
                    "{} ({} MiB) waiting on the server to be archived, the oldest for {} minutes{}",
                    count_of(self.ready_files, "WAL file"),
                    self.ready_bytes >> 20,
                    self.ready_age.as_secs() / 60,
                    if cause.is_empty() {
                        "; run `holdfastctl check` on this source to see the cause"
                    } else {
                        &cause
                    }
                ),
            );
        }
        alerts
    }
}

type Labels = Vec<(&'static str, String)>;

/// The backlog as Prometheus metrics.
#[derive(Clone, Default)]
pub(super) struct Gauges {
    files: Family<Labels, Gauge>,
    bytes: Family<Labels, Gauge>,
    limit: Family<Labels, Gauge>,
    oldest: Family<Labels, Gauge>,
    aside: Family<Labels, Gauge>,
    ready: Family<Labels, Gauge>,
    ready_bytes: Family<Labels, Gauge>,
    ready_oldest: Family<Labels, Gauge>,
}

impl Gauges {
    pub fn register(metrics: &Metrics) -> Self {
        let this = Self::default();
        metrics.register(|registry| {
            let mut add = |name: &str, help: &str, gauge: &Family<Labels, Gauge>| {
                registry.register(name, help, gauge.clone());
            };
            add("agent_wal_spool_files", "WAL files in the spool", &this.files);
            add("agent_wal_spool_bytes", "Bytes in the spool", &this.bytes);
            add(
                "agent_wal_spool_limit_bytes",
                "Size limit of the spool",
                &this.limit,
            );
            add(
                "agent_wal_spool_oldest_seconds",
                "Age of the oldest file in the spool",
                &this.oldest,
            );
            add(
                "agent_wal_spool_aside_files",
                "Damaged or rejected WAL files that need attention",
                &this.aside,
            );
            add(
                "agent_wal_ready_files",
                "WAL files on the server that are ready to be archived",
                &this.ready,
            );
            add(
                "agent_wal_ready_bytes",
                "Bytes of WAL on the server that are ready to be archived",
                &this.ready_bytes,
            );
            add(
                "agent_wal_ready_oldest_seconds",
                "Age of the oldest WAL file on the server that is ready to be archived",
                &this.ready_oldest,
            );
        });
        this
    }

    pub fn set(&self, source: &str, backlog: &WalBacklog) {
        let labels = vec![("source", source.to_owned())];
        let set = |family: &Family<Labels, Gauge>, value: u64| {
            family
                .get_or_create(&labels)
                .set(i64::try_from(value).unwrap_or(i64::MAX));
        };
        set(&self.files, backlog.spool.files);
        set(&self.bytes, backlog.spool.bytes);
        set(&self.limit, backlog.spool.limit);
        set(&self.oldest, backlog.spool.oldest_ms / 1000);
        set(&self.aside, backlog.spool.aside);
        set(&self.ready, backlog.ready_files);
        set(&self.ready_oldest, backlog.ready_age.as_secs());
        set(&self.ready_bytes, backlog.ready_bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kinds(backlog: &WalBacklog) -> Vec<&'static str> {
        backlog.alerts().iter().map(|alert| alert.kind).collect()
    }

    #[test]
    fn alerts_are_raised_only_above_their_thresholds() {
        let mut backlog = WalBacklog::default();
        assert!(kinds(&backlog).is_empty());
        backlog.spool = SpoolUsage {
            files: 3,
            bytes: 50,
            limit: 100,
            oldest_ms: 1000,
            aside: 0,
        };
        backlog.ready_files = READY_ALERT_COUNT - 1;
        assert!(kinds(&backlog).is_empty());
        let stalled = WalBacklog {
            ready_files: 1,
            ready_age: 2 * READY_ALERT_AGE,
            ..WalBacklog::default()
        };
        assert_eq!(kinds(&stalled), ["ready"]);
        backlog.spool.bytes = 51;
        assert_eq!(kinds(&backlog), ["full"]);
        backlog.spool.oldest_ms = 300_000;
        backlog.spool.aside = 1;
        backlog.ready_files = READY_ALERT_COUNT;
        backlog.last_error = Some("nobody answers".into());
        assert_eq!(kinds(&backlog), ["aside", "full", "old", "ready"]);
        assert!(backlog.alerts()[1].text.contains("nobody answers"));
    }
}
