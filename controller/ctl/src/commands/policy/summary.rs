//! The summary that `policy set` prints: when backups start, and which of them are retained.

use crate::{
    cli::settings::SetPolicyArgs,
    cluster::Cluster,
    commands::{apply, get},
    output::short_time,
};
use holdfast_core::{Result, message, now, unix_millis};
use holdfast_policy::Policy;

/// Describes the `edited` policy, or else the stored one, on standard error.
pub(super) async fn print(cluster: &Cluster, args: &SetPolicyArgs, edited: Option<Policy>) -> Result<()> {
    let rows = apply::policies(cluster).await?;
    let stored = || rows.iter().find(|row| row.name == args.name.as_str())?.policy();
    let Some(policy) = edited.or_else(stored) else {
        return Ok(());
    };
    // A policy without a time zone is listed with that of the controller.
    let default_zone = rows
        .iter()
        .find(|row| row.policy().is_some_and(|other| other.time_zone.is_none()))
        .map_or("local time", |row| row.time_zone.as_str());
    message!("Schedule:   {}", policy.describe_schedule(default_zone));
    if let Some(start) = next_start(cluster, &policy, default_zone, args.change.dry_run).await? {
        message!("Next start: {start}");
    }
    message!("Retained:   {}", policy.describe_retention());
    if args.schedule.is_some() && args.spread.is_none() && policy.spread.is_some() {
        message!("note: `spread` delays each source by a fixed time; to start on time, add --unset spread");
    }
    if let Some(period) = policy.retains_only_one_per() {
        message!(
            "note: only the last backup of each {period} is retained; to retain more, add --keep-within or --keep-last"
        );
    }
    Ok(())
}

/// The first backup that the controller plans with the policy. If no source has it yet, the schedule's next time.
async fn next_start(
    cluster: &Cluster,
    policy: &Policy,
    zone: &str,
    is_dry_run: bool,
) -> Result<Option<String>> {
    if !is_dry_run {
        let rows = get::schedule_rows(cluster, None).await?;
        let first = rows
            .iter()
            .filter(|row| row.policy.as_deref() == Some(policy.name.as_str()) && row.next_millis > 0)
            .min_by_key(|row| row.next_millis);
        if let Some(row) = first {
            return Ok(Some(format!("{} ({})", short_time(row.next_millis), row.source)));
        }
    }
    let suffix = if policy.spread.is_some() {
        ", or later within the spread"
    } else {
        ""
    };
    let next = policy.next_start(zone, unix_millis(now()));
    Ok(next.map(|start| format!("{}{suffix}", short_time(start))))
}
