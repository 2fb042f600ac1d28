//! Alerts, metrics, traces and automatic test restores.

mod anomalies;
pub(super) mod metrics;
mod test_restores;
mod traces;
