//! `restore --group`: restores the snapshots of one group run, each into `TARGET/AGENT/SOURCE`.
//!
//! A *run* is one backup of all the sources in a group, which are its *members*.

use crate::{
    address::{Address, At, parse_at},
    cli::RestoreArgs,
    cluster::Cluster,
    commands::backup::group,
    error::{Result, fault, invalid},
    output::{self, Format, short_time},
    rows::GroupRunRow,
};
use holdfast_client::data::Opener;
use holdfast_core::{ErrorKind, Name, SnapshotId, SourceRef, UnixMillis, escape, message};
use holdfast_proto::group_run_state;
use serde::Serialize;

/// The outcome in its stable JSON form.
#[derive(Serialize)]
struct GroupRestoreReport<'r> {
    group: &'r str,
    number: u64,
    recovery_point: Option<String>,
    dry_run: bool,
    members: Vec<RestoredMember>,
}

#[derive(Serialize)]
struct RestoredMember {
    source: SourceRef,
    snapshot: SnapshotId,
    target: String,
    error: Option<String>,
    /// The report that restoring this snapshot on its own would print.
    report: Option<serde_json::Value>,
}

pub(crate) async fn run(cluster: &Cluster, mut args: RestoreArgs) -> Result<()> {
    let name: Name = args
        .source
        .parse()
        .map_err(|error| invalid(format!("--group requires the name of a group: {error}")))?;
    let at = match args.target.at.take().map(|text| parse_at(&text)).transpose()? {
        None | Some(At::Latest) => None,
        Some(At::Time(at)) => Some(at),
        Some(At::Snapshot(_)) => return Err(invalid("--at requires a time; use --run to select a run")),
    };
    let runs = group::runs(cluster, Some(name.as_str()), args.run.is_some()).await?;
    let run = select_run(&name, &runs, args.run, at)?;
    let snapshots = check_snapshots(cluster, run, args.agent.is_some()).await?;
    message!(
        "restoring run {} of group {name}, with recovery point {}",
        run.number,
        short_time(run.started_millis)
    );
    let base_dir = args.dir().to_path_buf();
    let format = args.output.output;
    let is_structured = matches!(format, Format::Json | Format::Yaml);
    if is_structured {
        // Each member's report is captured as JSON and embedded in the group's report.
        args.output.output = Format::Json;
    }
    let (mut members, mut failures) = (Vec::new(), Vec::new());
    for (source, snapshot) in snapshots {
        let target = base_dir.join(source.agent.as_str()).join(source.source.as_str());
        args.to = Some(target.clone());
        // For PostgreSQL, a snapshot ID restores the state at the end of that backup, without later WAL. That state is
        // consistent with the other members of the run.
        let address = Address {
            source: source.clone(),
            at: At::Snapshot(snapshot),
        };
        let restoring = Box::pin(super::run(cluster, address, &mut args));
        let (outcome, report) = if is_structured {
            output::capture(restoring).await
        } else {
            (restoring.await, String::new())
        };
        let failure = outcome.err();
        members.push(RestoredMember {
            source: source.clone(),
            snapshot,
            target: target.display().to_string(),
            error: failure.as_ref().map(|failure| failure.message.clone()),
            report: serde_json::from_str(&report).ok(),
        });
        // Continue with the remaining members after a failure, unless the user interrupted the restore.
        if let Some(mut failure) = failure {
            failure.message = format!("{source}: {}", failure.message);
            if failure.kind == ErrorKind::Interrupted {
                return Err(failure);
            }
            crate::report::fault(&failure);
            failures.push((source.to_string(), failure.kind));
        }
    }
    let restored = GroupRestoreReport {
        group: &run.group,
        number: run.number,
        recovery_point: output::time(run.started_millis),
        dry_run: args.files.dry_run,
        members,
    };
    output::report_as(&restored, format, String::new)?;
    // The first failure determines the exit code.
    let Some((_, kind)) = failures.first() else {
        return Ok(());
    };
    let sources: Vec<&str> = failures.iter().map(|(source, _)| source.as_str()).collect();
    let text = format!(
        "run {} of group {name} was not restored completely; failed members: {}",
        run.number,
        sources.join(", ")
    );
    Err(fault(*kind, text).with_hint(format!(
        "fix the cause and restore those members as SOURCE@SNAPSHOT; `holdfastctl get group-runs {name} -o wide` \
         lists the snapshots"
    )))
}

/// Returns the group run with that number, or the newest restorable run that had finished by `at`. `runs` is ordered
/// newest first.
fn select_run<'r>(
    name: &Name,
    runs: &'r [GroupRunRow],
    number: Option<u64>,
    at: Option<UnixMillis>,
) -> Result<&'r GroupRunRow> {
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
        return Err(fault(
            ErrorKind::NotFound,
            problem + reason.as_deref().unwrap_or_default(),
        )
        .with_hint(format!("holdfastctl get group-runs {name}")));
    };
    if let Some(newer) = skipped {
        message!("warning: skipping newer {}", escape(&newer.summary()));
    }
    if run.reason.is_some() {
        message!("warning: {}", escape(&run.summary()));
    }
    Ok(run)
}

/// Opens every snapshot before anything is written, which also verifies its origin. A restore by snapshot ID skips the
/// origin check, because it trusts the user's choice. Here the controller chose the IDs.
async fn check_snapshots(
    cluster: &Cluster,
    run: &GroupRunRow,
    is_on_agent: bool,
) -> Result<Vec<(SourceRef, SnapshotId)>> {
    let (opener, mut snapshots) = (Opener::shared(cluster), Vec::new());
    for member in &run.members {
        let Some(id) = member.snapshot else {
            let text = format!("run {} has no snapshot of {}", run.number, member.source);
            return Err(fault(ErrorKind::Corrupt, text));
        };
        let row = cluster.snapshot(id).await?;
        // A user without the vault's keys cannot open the snapshot, but may still have an agent restore it.
        let is_keyless =
            is_on_agent && cluster.context.is_user() && cluster.context.keys(row.vault)?.is_none();
        if !is_keyless {
            opener.open(&row).await.map_err(|mut failure| {
                failure.message = format!(
                    "{}@{id} of run {}: {}",
                    member.source, run.number, failure.message
                );
                failure
            })?;
        }
        snapshots.push((member.source.clone(), id));
    }
    Ok(snapshots)
}
