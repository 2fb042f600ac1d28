//! `restore --group`: restores the snapshots of one group run, each into `TARGET/AGENT/SOURCE`, or those of Kubernetes
//! sources into a cluster.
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
use holdfast_repo::EntryKind;
use holdfast_restore::Snapshot;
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

struct Member {
    source: SourceRef,
    snapshot: SnapshotId,
    /// The number of objects, if this is a Kubernetes snapshot.
    objects: Option<u64>,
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
    let mut snapshots = check_snapshots(cluster, run, args.agent.is_some()).await?;
    if args.server.into.is_some() {
        snapshots = kubernetes_members(&name, snapshots)?;
    }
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
    for Member { source, snapshot, .. } in snapshots {
        let target = match &args.server.into {
            Some(into) => into.into(),
            None => args
                .to
                .insert(base_dir.join(source.agent.as_str()).join(source.source.as_str()))
                .clone(),
        };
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
        if args.files.dry_run && args.server.into.is_some() && failure.is_none() {
            args.kubernetes.with_sources.push(source.clone());
        }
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

/// Selects the Kubernetes members. The one with the most objects comes last, because its workloads need the claims of
/// the others.
fn kubernetes_members(group: &Name, members: Vec<Member>) -> Result<Vec<Member>> {
    let (mut selected, others): (Vec<_>, Vec<_>) =
        members.into_iter().partition(|member| member.objects.is_some());
    if selected.is_empty() {
        return Err(invalid(format!(
            "--into applies only to Kubernetes members, and group {group} has none that you can read"
        ))
        .with_hint("use --to DIRECTORY"));
    }
    for Member { source, snapshot, .. } in others {
        message!(
            "warning: {source} is not a Kubernetes source and is NOT restored; restore it as {source}@{snapshot}"
        );
    }
    selected.sort_by_key(|member| member.objects);
    Ok(selected)
}

fn count_objects(snapshot: &Snapshot) -> Option<u64> {
    let sealed = &snapshot.root().sealed;
    sealed
        .source_kind()
        .filter(|kind| kind.as_str() == holdfast_kubernetes::KIND)?;
    let tree = sealed
        .trees
        .iter()
        .find(|tree| tree.path == holdfast_kubernetes::layout::ROOT.as_bytes())?;
    match tree.entry.kind {
        EntryKind::Dir { files, .. } => Some(files),
        _ => None,
    }
}

/// Opens every snapshot before anything is written, which also verifies its origin. A restore by snapshot ID skips the
/// origin check, because it trusts the user's choice. Here the controller chose the IDs.
async fn check_snapshots(cluster: &Cluster, run: &GroupRunRow, is_on_agent: bool) -> Result<Vec<Member>> {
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
        let mut objects = None;
        if !is_keyless {
            let opened = opener.open(&row).await.map_err(|mut failure| {
                failure.message = format!(
                    "{}@{id} of run {}: {}",
                    member.source, run.number, failure.message
                );
                failure
            })?;
            objects = count_objects(&opened);
        }
        snapshots.push(Member {
            source: member.source.clone(),
            snapshot: id,
            objects,
        });
    }
    Ok(snapshots)
}
