//! `restore --group`: restores the members of a group, each into `TARGET/AGENT/SOURCE`, or its Kubernetes members into a
//! cluster.
//!
//! A *run* is one backup of all the sources in a group, which are its *members*. The snapshots of one run are restored,
//! unless a time is given to which a member can be replayed; see `point_in_time`.

mod check;
mod consistency;
mod member;
mod point_in_time;
mod precheck;
mod snapshots;

pub(crate) use consistency::warn_about_files;

use crate::{
    address::{At, parse_at},
    cli::RestoreArgs,
    cluster::Cluster,
    commands::backup::group,
    output::{self, Format, short_time},
    rows::GroupRunRow,
};
use consistency::{ConsistentPoint, Roles};
use holdfast_client::data::Opener;
use holdfast_core::{
    ErrorKind, Fault, Name, Result, SnapshotId, SourceRef, UnixMillis, escape, exact_time,
    fault::{corrupt, invalid, not_found},
    message,
};
use holdfast_proto::group_run_state;
use holdfast_repo::EntryKind;
use holdfast_restore::Snapshot;
use member::{Member, RunSnapshot, Timing};
use serde::Serialize;
use std::path::Path;

/// The outcome in its stable JSON form.
#[derive(Serialize)]
struct GroupRestoreReport<'r> {
    group: &'r str,
    /// The run that is restored, or that determines the members.
    number: u64,
    /// The earliest time that any member's data is from.
    recovery_point: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    at: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    spread_ms: Option<u64>,
    /// By how much the newest database is newer than the oldest files; 0 if it is not.
    database_ahead_ms: u64,
    dry_run: bool,
    members: Vec<RestoredMember>,
}

#[derive(Serialize)]
struct RestoredMember {
    source: SourceRef,
    snapshot: SnapshotId,
    target: String,
    /// Set if a time was requested.
    #[serde(flatten)]
    timing: Option<Timing>,
    error: Option<String>,
    /// The report that restoring this member on its own would print.
    report: Option<serde_json::Value>,
    #[serde(skip)]
    error_kind: Option<ErrorKind>,
}

pub(crate) async fn run(cluster: &Cluster, mut args: RestoreArgs) -> Result<()> {
    let name: Name = args
        .source
        .parse()
        .map_err(|error| invalid(format!("--group requires the name of a group: {error}")))?;
    let at = match args.target.at.take().map(|text| parse_at(&text)).transpose()? {
        Some(At::Time(at)) => Some(at),
        None => None,
        Some(At::Latest) if args.run.is_none() => None,
        Some(_) => return Err(invalid("--at requires a time; use --run to select a run")),
    };
    let name = super::successor::group(cluster, name, at, &args).await?;
    let runs = group::runs(cluster, Some(name.as_str()), args.run.is_some()).await?;
    let (run, skipped) = select_run(&name, &runs, args.run, at.filter(|_| args.run.is_none()))?;
    let snapshots = check_snapshots(cluster, run, args.agent.is_some()).await?;
    let roles = Roles::read(cluster, &snapshots).await?;
    let point = if args.consistent {
        Some(ConsistentPoint::find(cluster, &roles, at, args.files.in_place).await?)
    } else {
        None
    };
    let at = point.as_ref().map(|point| point.at).or(at);
    let (base_dir, format) = (args.dir().to_path_buf(), args.output.output);
    let (mut replayed, accept_loss) = (None, args.target.accept_loss);
    if let (Some(at), None) = (at, &args.server.into) {
        let planning =
            point_in_time::plan_members(cluster, run, &snapshots, at, point.as_ref(), &mut args, &base_dir);
        replayed = Box::pin(planning).await?.map(|members| (members, at));
    }
    if replayed.is_none() || args.run.is_some() {
        warn_about_run(run, skipped);
    }
    let (members, subject, recovery_point) = match replayed {
        Some((members, at)) => {
            message!("restoring group {name} to {}", exact_time(at));
            let earliest = member::spread(&members, at).earliest;
            (members, format!("group {name}"), earliest)
        }
        None if at.is_some() && args.run.is_some() => {
            let text = format!(
                "--at with --run requires a member that can be replayed to that time, and group {name} has none"
            );
            return Err(invalid(text).with_hint("specify only one of them"));
        }
        None => {
            let contents = precheck::contents_of(&snapshots).await?;
            let members = members_of_run(&name, run, snapshots, &args)?;
            if at.is_some() && args.server.into.is_none() {
                message!(
                    "note: no member has WAL or a stream for that time, so the changes since the last run are not restored"
                );
            }
            let subject = format!("run {} of group {name}", run.number);
            precheck::check_all(cluster, &subject, (&members, &contents), &mut args, &base_dir).await?;
            message!(
                "restoring {subject}, with recovery point {}",
                short_time(run.started_millis)
            );
            (members, subject, run.started_millis)
        }
    };
    if let Some(at) = at {
        member::print_timings(&members, at, format)?;
    }
    let database_ahead_ms = roles.warn_about_mismatch(cluster, &members);
    let restored = GroupRestoreReport {
        group: &run.group,
        number: run.number,
        recovery_point: output::time(recovery_point),
        at: at.map(exact_time),
        spread_ms: at.map(|at| member::spread(&members, at).millis()),
        database_ahead_ms,
        dry_run: args.files.dry_run,
        members: restore_members(cluster, &members, at, &mut args, &base_dir).await?,
    };
    output::report_as(&restored, format, String::new)?;
    outcome(&subject, &members, &restored.members, accept_loss)
}

/// Restores the members in order. It continues after a failure, unless the user interrupted the restore.
async fn restore_members(
    cluster: &Cluster,
    members: &[Member],
    at: Option<UnixMillis>,
    args: &mut RestoreArgs,
    base_dir: &Path,
) -> Result<Vec<RestoredMember>> {
    let is_structured = matches!(args.output.output, Format::Json | Format::Yaml);
    if is_structured {
        // Each member's report is captured as JSON and embedded in the group's report.
        args.output.output = Format::Json;
    }
    let mut restored = Vec::new();
    for member in members {
        let (source, address) = (&member.source, member.configure(args, base_dir));
        let restoring = Box::pin(super::run(cluster, address, args));
        let (outcome, report) = if is_structured {
            output::capture(restoring).await
        } else {
            (restoring.await, String::new())
        };
        let failure = outcome.err();
        if args.files.dry_run && args.server.into.is_some() && failure.is_none() {
            args.kubernetes.with_sources.push(source.clone());
        }
        restored.push(RestoredMember {
            source: source.clone(),
            snapshot: member.snapshot,
            target: (args.server.into.clone()).unwrap_or_else(|| args.dir().display().to_string()),
            timing: at.map(|at| member.timing(at)),
            error: failure.as_ref().map(|failure| failure.message.clone()),
            report: serde_json::from_str(&report).ok(),
            error_kind: failure.as_ref().map(|failure| failure.kind),
        });
        if let Some(mut failure) = failure {
            failure.message = format!("{source}: {}", failure.message);
            if failure.kind == ErrorKind::Interrupted {
                return Err(failure);
            }
            crate::report::fault(&failure);
        }
    }
    Ok(restored)
}

/// The result of the command. The first failure determines the exit code.
fn outcome(subject: &str, members: &[Member], restored: &[RestoredMember], accept_loss: bool) -> Result<()> {
    let flag = if accept_loss { " --accept-loss" } else { "" };
    let Some(kind) = restored.iter().find_map(|restored| restored.error_kind) else {
        return Ok(());
    };
    let (sources, selectors): (Vec<String>, Vec<String>) = (members.iter().zip(restored))
        .filter(|(_, restored)| restored.error.is_some())
        .map(|(member, _)| (member.source.to_string(), member.selector() + flag))
        .unzip();
    let text = format!(
        "{subject} was not restored completely; failed members: {}",
        sources.join(", ")
    );
    Err(Fault::new(kind, text).with_hint(format!(
        "fix the cause and restore those members alone: {}",
        selectors.join(", ")
    )))
}

/// The members of a restore that uses only the snapshots of one run.
fn members_of_run(
    name: &Name,
    run: &GroupRunRow,
    mut snapshots: Vec<RunSnapshot>,
    args: &RestoreArgs,
) -> Result<Vec<Member>> {
    if args.server.into.is_some() {
        snapshots = kubernetes_members(name, snapshots)?;
    }
    let members = snapshots.iter().map(|snapshot| Member {
        accepts_loss: args.target.accept_loss,
        ..Member::of_snapshot(&snapshot.row, format!("snapshot of run {}", run.number))
    });
    Ok(members.collect())
}

/// Returns the group run with that number, or the newest restorable run that had finished by `at`. Also returns a
/// newer run that was skipped. `runs` is ordered newest first.
fn select_run<'r>(
    name: &Name,
    runs: &'r [GroupRunRow],
    number: Option<u64>,
    at: Option<UnixMillis>,
) -> Result<(&'r GroupRunRow, Option<&'r GroupRunRow>)> {
    let candidates = || {
        runs.iter().filter(move |run| {
            number.is_none_or(|number| run.number == number) && at.is_none_or(|at| run.finished_millis <= at)
        })
    };
    // The newest unrestorable run that the user may have expected. Unfinished runs count only if requested by number.
    let skipped = candidates().take_while(|run| !run.is_restorable()).find(|run| {
        number.is_some()
            || (run.state != group_run_state::RUNNING && (at.is_none() || run.finished_millis > 0))
    });
    let Some(run) = candidates().find(|run| run.is_restorable()) else {
        let problem = match (number, at) {
            (Some(number), _) => format!("group {name} has no good run {number}"),
            (None, Some(at)) => format!(
                "group {name} has no good run that had finished by {}",
                short_time(at)
            ),
            (None, None) => format!("group {name} has no good run"),
        };
        let reason = skipped.map(|run| format!("; {}", escape(&run.summary())));
        return Err(not_found(problem + reason.as_deref().unwrap_or_default())
            .with_hint(format!("holdfastctl get group-runs {name}")));
    };
    Ok((run, skipped))
}

fn warn_about_run(run: &GroupRunRow, skipped: Option<&GroupRunRow>) {
    if let Some(newer) = skipped {
        message!("warning: skipping newer {}", escape(&newer.summary()));
    }
    if run.reason.is_some() {
        message!("warning: {}", escape(&run.summary()));
    }
}

/// Selects the Kubernetes members. The one with the most objects comes last, because its workloads need the claims of
/// the others.
fn kubernetes_members(group: &Name, members: Vec<RunSnapshot>) -> Result<Vec<RunSnapshot>> {
    let objects = |member: &RunSnapshot| member.opened.as_ref().and_then(count_objects);
    let (mut selected, others): (Vec<_>, Vec<_>) =
        members.into_iter().partition(|member| objects(member).is_some());
    if selected.is_empty() {
        return Err(invalid(format!(
            "--into applies only to Kubernetes members, and group {group} has none that you can read"
        ))
        .with_hint("use --to DIRECTORY"));
    }
    for RunSnapshot { row, .. } in others {
        let (source, snapshot) = (row.source, row.id);
        message!(
            "warning: {source} is not a Kubernetes source and is NOT restored; restore it as {source}@{snapshot}"
        );
    }
    selected.sort_by_key(objects);
    Ok(selected)
}

/// The number of objects, if this is a snapshot of a cluster's objects.
fn count_objects(snapshot: &Snapshot) -> Option<u64> {
    let sealed = &snapshot.root().sealed;
    let dir = holdfast_specs::snapshots(sealed.source_kind()?.as_str()).objects_dir?;
    let tree = sealed.trees.iter().find(|tree| tree.path == dir.as_bytes())?;
    match tree.entry.kind {
        EntryKind::Dir { files, .. } => Some(files),
        _ => None,
    }
}

/// Opens every snapshot before anything is written, which also verifies its origin. A restore by snapshot ID skips the
/// origin check, because it trusts the user's choice. Here the controller chose the IDs.
async fn check_snapshots(
    cluster: &Cluster,
    run: &GroupRunRow,
    is_on_agent: bool,
) -> Result<Vec<RunSnapshot>> {
    let (opener, mut snapshots) = (Opener::shared(cluster), Vec::new());
    for member in &run.members {
        let Some(id) = member.snapshot else {
            let text = format!("run {} has no snapshot of {}", run.number, member.source);
            return Err(corrupt(text));
        };
        let row = cluster.snapshot(id).await?;
        if row.source != member.source {
            let text = format!(
                "snapshot {id} of run {} does not belong to {}",
                run.number, member.source
            );
            return Err(corrupt(text));
        }
        // A user without the vault's keys cannot open the snapshot, but may still have an agent restore it.
        let is_keyless =
            is_on_agent && cluster.context.is_user() && cluster.context.keys(row.vault)?.is_none();
        let mut opened = None;
        if !is_keyless {
            let snapshot = opener.open(&row).await.map_err(|mut failure| {
                failure.message = format!(
                    "{}@{id} of run {}: {}",
                    member.source, run.number, failure.message
                );
                failure
            })?;
            opened = Some(snapshot);
        }
        snapshots.push(RunSnapshot { row, opened });
    }
    Ok(snapshots)
}
