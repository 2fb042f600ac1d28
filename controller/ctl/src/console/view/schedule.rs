//! The template values that describe a policy's schedule and retention in words.

use super::format;
use crate::{cluster::Cluster, commands::apply, rows::PolicyRow};
use holdfast_policy::{Policy, describe_schedule};
use minijinja::{Value, context};

/// Describes a stored policy. Returns `None` if this version cannot read it.
pub(in crate::console) fn of_row(row: &PolicyRow) -> Option<Value> {
    Some(view(&row.policy()?, &row.time_zone))
}

/// Describes the stored policy with this name, if it is among `rows`.
pub(in crate::console) fn find(rows: &[PolicyRow], name: &str) -> Option<Value> {
    of_row(rows.iter().find(|row| row.name == name)?)
}

/// Describes a policy that has not been applied yet.
pub(in crate::console) async fn of_edited(cluster: &Cluster, policy: &Policy) -> Value {
    let rows = apply::policies(cluster).await.unwrap_or_default();
    // A policy without a time zone is listed with that of the controller.
    let default_zone = rows
        .iter()
        .find(|row| row.policy().is_some_and(|other| other.time_zone.is_none()))
        .map_or("local time", |row| row.time_zone.as_str());
    view(policy, default_zone)
}

fn view(policy: &Policy, default_zone: &str) -> Value {
    let zone = policy.time_zone.as_deref().unwrap_or(default_zone);
    context! {
        backups => policy.describe_schedule(default_zone),
        next_start => policy.next_start(default_zone, format::now()),
        has_spread => policy.spread.is_some(),
        tests => policy.test_restore.as_deref().map(|schedule| describe_schedule(schedule, zone)),
        retention => policy.describe_retention(),
        only_one_per => policy.retains_only_one_per(),
    }
}
