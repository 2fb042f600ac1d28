//! Alerts, metrics, traces and automatic test restores.

mod anomalies;
mod metrics;
mod test_restores;
mod traces;
