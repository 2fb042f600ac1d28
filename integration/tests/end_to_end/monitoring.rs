//! Alerts, metrics, health endpoints, traces and automatic test restores.

mod anomalies;
mod health;
mod items;
pub(super) mod metrics;
mod problems;
mod test_restores;
mod traces;
