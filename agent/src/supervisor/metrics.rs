//! The agent's metrics for followed sources.

use holdfast_core::UnixMillis;
use holdfast_net::metrics::Metrics;
use holdfast_proto::v1::FollowerReport;
use prometheus_client::metrics::{counter::Counter, family::Family, gauge::Gauge};

type Labels = Vec<(&'static str, String)>;

/// Names and descriptions, in the order of the values in [`StreamMetrics::set`].
const GAUGES: [(&str, &str); 4] = [
    (
        "agent_stream_up",
        "1 while the source is streaming or another member streams it",
    ),
    (
        "agent_stream_lag_bytes",
        "Bytes of the stream that are not yet durable on the controllers",
    ),
    (
        "agent_stream_lag_seconds",
        "Age of the last durable record or heartbeat",
    ),
    (
        "agent_stream_retained_bytes",
        "Bytes of WAL that the replication slot retains on the server",
    ),
];

#[derive(Default)]
pub(super) struct StreamMetrics {
    gauges: [Family<Labels, Gauge>; GAUGES.len()],
    failures: Family<Labels, Counter>,
}

impl StreamMetrics {
    pub fn register(metrics: &Metrics) -> Self {
        let this = Self::default();
        metrics.register(|registry| {
            for ((name, help), gauge) in GAUGES.into_iter().zip(&this.gauges) {
                registry.register(name, help, gauge.clone());
            }
            registry.register(
                "agent_stream_failures",
                "Failed attempts to follow the source",
                this.failures.clone(),
            );
        });
        this
    }

    pub fn failures(&self, source: &str) -> Counter {
        self.failures.get_or_create(&labels(source)).clone()
    }

    pub fn set(&self, source: &str, report: &FollowerReport, now: UnixMillis) {
        let is_standby = report.state == "standby";
        // A standby has no lag, because another agent streams the source. If nothing is durable yet, the lag counts
        // from the last change of state.
        let complete_at = match report.durable_at {
            _ if is_standby => now,
            0 => report.state_since,
            durable_at => durable_at,
        };
        let values = [
            u64::from(is_standby || report.state == "streaming"),
            report.lag_bytes,
            now.saturating_sub(complete_at) / 1000,
            report.retained_bytes,
        ];
        let labels = labels(source);
        for (gauge, value) in self.gauges.iter().zip(values) {
            gauge
                .get_or_create(&labels)
                .set(i64::try_from(value).unwrap_or(i64::MAX));
        }
    }

    pub fn remove(&self, source: &str) {
        let labels = labels(source);
        for gauge in &self.gauges {
            gauge.remove(&labels);
        }
        self.failures.remove(&labels);
    }
}

fn labels(source: &str) -> Labels {
    vec![("source", source.to_owned())]
}
