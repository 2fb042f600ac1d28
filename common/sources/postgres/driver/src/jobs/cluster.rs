//! Restores a physical PostgreSQL backup to a data directory on this host, and optionally starts the server.
//!
//! The request may come from a compromised controller. It can therefore specify only directories that `agent.toml`
//! allows and a fixed set of recovery targets ([`super::recovery_target`]): no server options, commands or upstream
//! servers. All other behaviour of a started server comes from its own settings, which were stored encrypted and signed
//! in its vault.

use super::{instant::serve_command, recovery_target};
use crate::restore::{
    self as postgres, Backup, Network, PostgresReport, RecoverTo, Request, ServerRole, Start, Started,
    Starting, Until, instant,
};
use holdfast_core::{
    Code, ErrorKind, Fault, Result, SourceRef, count_of, fault, format_size, limits::LISTED_PROBLEMS_MAX,
    shell,
};
use holdfast_engine::{
    job_context::{JobContext, Phase, failed},
    restore::{describe_problems, privileges_finding},
    restore_job::{
        OpenSnapshot, allowed_targets, check_target, completed_result, is_host_recovery,
        journal::with_successors, open, options, restore_stats, snapshot_id, track_progress,
    },
};
use holdfast_proto::v1::{CheckFinding, ClusterReport, ClusterRestoreSpec, JobResult};
use holdfast_restore::{Progress, RestoreError, shown};
use std::{
    path::{Path, PathBuf},
    sync::{Arc, atomic::Ordering},
};

/// Runs a cluster restore job.
pub async fn run(
    context: &JobContext,
    source: &SourceRef,
    spec: &ClusterRestoreSpec,
    is_plan_step: bool,
) -> Result<JobResult> {
    context.set_phase(Phase::Restore);
    let target = PathBuf::from(&spec.target);
    check_target(&target, &allowed_targets(context))?;
    let id = snapshot_id(&spec.snapshot)?;
    let opened = open(context, id).await?;
    opened.check_source(source)?;
    let backup = Backup::find(&opened.snapshot).await?;
    let backup = backup.ok_or_else(|| fault::invalid(format!("snapshot {id} is not a PostgreSQL backup")))?;
    let request = build_request(context, source, spec, target, &opened, is_plan_step).await?;
    let until = request.recover_to.as_ref().map_or(Until::Ready, RecoverTo::until);
    let server = Start {
        dir: request.dir.clone(),
        major: backup.manifest.version,
        options: None,
        until,
        network: Network::Shared,
        for_others: true,
    };
    let server = if spec.production {
        server
    } else {
        server.isolated()
    };
    let is_instant = spec.instant && spec.start;
    let (restored, launched) = if is_instant {
        let options = options(context, &Arc::default(), false);
        let serve = Some(serve_command(&context.config)?);
        let restoring =
            instant::restore_and_replay(&opened.snapshot, &backup, request, options, server.clone(), serve);
        restoring.await?
    } else {
        (restore(context, &opened, &backup, request).await?, None)
    };
    let mut report = truncate_lists(restored.told(&backup));
    let mut result = completed_result(describe_incomplete(&restored, &backup).or(restored.missing.clone()));
    let mut socket_note = None;
    if restored.complete && spec.start {
        match start(context, server, launched, is_instant).await {
            Ok(started) => {
                report.server = Some(started.into());
                socket_note = connection_note(&spec.target).filter(|_| !spec.production);
            }
            // The start failed, but the restored files are kept and still reported.
            Err(error) => {
                let mut error = match error {
                    RestoreError::Interrupted => {
                        fault::interrupted("the server was started and continues recovery in the background")
                    }
                    error => Fault::from(error),
                };
                // The advice is to start the server manually, whereas the recovery of a host repeats the restore.
                if is_host_recovery() {
                    error.hint = None;
                }
                result = failed(&error);
            }
        }
    }
    let notes = restored.notes.iter().map(|note| {
        CheckFinding::about(note.code, "cluster", shown(note.text.as_bytes()))
            .with_fix(shown(note.next.as_bytes()))
    });
    Ok(JobResult {
        snapshot: spec.snapshot.clone(),
        stats: Some(restore_stats(&restored.report)),
        cluster: Some(report),
        findings: privileges_finding(&restored.report)
            .into_iter()
            .chain(notes)
            .chain(socket_note)
            .chain((is_instant && restored.complete).then(|| instant_note(&restored)))
            .collect(),
        ..result
    })
}

/// Runs a restore up to its first write. Fails if the real restore would fail.
pub async fn dry_run(
    context: &JobContext,
    opened: &OpenSnapshot,
    backup: &Backup,
    request: Request,
) -> Result<()> {
    check_target(&request.dir, &allowed_targets(context))?;
    let options = options(context, &Arc::default(), true);
    let planned = postgres::restore(&opened.snapshot, backup, request, options).await;
    match describe_incomplete(&planned?, backup) {
        Some(missing) => Err(Fault::new(ErrorKind::Partial, missing)),
        None => Ok(()),
    }
}

/// Builds the restore request for `spec`. With a recovery target, it also loads the source's journal listing.
pub async fn build_request(
    context: &JobContext,
    source: &SourceRef,
    spec: &ClusterRestoreSpec,
    target: PathBuf,
    opened: &OpenSnapshot,
    is_plan_step: bool,
) -> Result<Request> {
    let ClusterRestoreSpec {
        snapshot: _,
        target: _,
        in_place,
        tablespaces,
        recovery,
        exclusive,
        action,
        accept_loss,
        no_space_check,
        start: _,
        instant: _,
        production,
    } = spec;
    let recover_to = match recovery {
        Some(recovery_spec) => Some(RecoverTo {
            recovery: recovery_target::recovery(recovery_spec, recovery_target::action(action)?, !exclusive)?,
            journal: with_successors(source, opened, &context.state.keys_for(source)).await?,
        }),
        None => None,
    };
    Ok(Request {
        dir: target,
        tablespaces: tablespaces.iter().map(Into::into).collect(),
        in_place: *in_place,
        recover_to,
        guards_tablespaces: true,
        accept_loss: *accept_loss,
        checks_space: !no_space_check,
        allowed: Some(allowed_targets(context)),
        role: if *production {
            ServerRole::Production {
                is_original_host: source.agent == context.state.membership.name,
                // A plan may be run as an exercise.
                runs_subscriptions: !is_plan_step,
            }
        } else {
            ServerRole::Copy
        },
    })
}

pub async fn restore(
    context: &JobContext,
    opened: &OpenSnapshot,
    backup: &Backup,
    request: Request,
) -> Result<PostgresReport> {
    let progress = Arc::new(Progress::default());
    let options = options(context, &progress, false);
    let restoring = postgres::restore(&opened.snapshot, backup, request, options);
    tokio::select! {
        restored = restoring => restored.map_err(Fault::from),
        never = track_progress(context, &progress) => match never {},
    }
}

fn connection_note(dir: &str) -> Option<CheckFinding> {
    let command = postgres::connect_command(Path::new(dir))?;
    let text = "the copy listens only on a socket in its data directory";
    Some(
        CheckFinding::about(Code::Problem, "cluster", text)
            .with_fix(format!("connect as its owner on that host: {command}")),
    )
}

/// Starts the restored server unless it is already `launched`, and waits until it has recovered. The directory of an
/// instant restore is mounted first.
async fn start(
    context: &JobContext,
    server: Start,
    launched: Option<Starting>,
    is_instant: bool,
) -> Result<Started, RestoreError> {
    context.set_phase(Phase::Recover);
    let (cancel, config) = (Arc::clone(&context.cancel), Arc::clone(&context.config));
    let starting = tokio::task::spawn_blocking(move || {
        if let Some(starting) = launched {
            return starting.wait(|_| !cancel.load(Ordering::Relaxed));
        }
        if is_instant {
            instant::launch(&server.dir, serve_command(&config)?)?;
        }
        postgres::start(&server, |_| !cancel.load(Ordering::Relaxed))
    });
    starting.await.map_err(|_| RestoreError::Worker)?
}

/// Tells the operator what remains to be done after an instant restore.
fn instant_note(restored: &PostgresReport) -> CheckFinding {
    CheckFinding::about(
        Code::Problem,
        "cluster",
        format!(
            "{} will be fetched in the background; until then, the server depends on the backup, and needs \
             `holdfast-agent instant resume` after a reboot",
            format_size(restored.deferred_bytes)
        ),
    )
    .with_fix(format!(
        "on that host, run: holdfast-agent instant finish {}",
        shell::quoted(&restored.plan.dir.to_string_lossy())
    ))
}

/// Describes the files that could not be restored, or else the blocks that were already corrupt in the backup.
pub fn describe_incomplete(restored: &PostgresReport, backup: &Backup) -> Option<String> {
    if restored.report.problems.count > 0 {
        return Some(describe_problems(&restored.report));
    }
    let damaged = backup.manifest.damaged_count;
    (damaged > 0).then(|| {
        format!(
            "{damaged} already had invalid checksums in the cluster when it was backed up",
            damaged = count_of(damaged, "block")
        )
    })
}

/// Truncates the report's long lists, because the report is stored in the catalog.
fn truncate_lists(mut report: ClusterReport) -> ClusterReport {
    report.damaged.truncate(LISTED_PROBLEMS_MAX);
    if let Some(recovery) = &mut report.recovery {
        // Both lists name unarchived WAL segments of the replaced PostgreSQL cluster: those that recovery uses, and
        // those that it does not. Replace the excess by a summary line, unless it would replace only one item.
        for segments in [&mut recovery.taken_over, &mut recovery.left_aside] {
            let more = segments.len().saturating_sub(LISTED_PROBLEMS_MAX - 1);
            if more > 1 {
                segments.truncate(LISTED_PROBLEMS_MAX - 1);
                segments.push(format!("and {more} more ranges"));
            }
        }
    }
    report
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::restore::PostgresError;
    use holdfast_proto::v1::{ClusterRecovery, DamagedBlock};

    #[test]
    fn truncated_lists_count_the_omitted_items() {
        let report = |runs: usize| {
            let recovery = ClusterRecovery {
                left_aside: vec!["run".into(); runs],
                ..ClusterRecovery::default()
            };
            let bounded = truncate_lists(ClusterReport {
                damaged: vec![DamagedBlock::default(); 1000],
                recovery: Some(recovery),
                ..ClusterReport::default()
            });
            assert_eq!(bounded.damaged.len(), LISTED_PROBLEMS_MAX);
            bounded.recovery.unwrap().left_aside
        };
        assert_eq!(report(LISTED_PROBLEMS_MAX), vec!["run"; LISTED_PROBLEMS_MAX]);
        let long = report(LISTED_PROBLEMS_MAX + 5);
        assert_eq!(long.len(), LISTED_PROBLEMS_MAX);
        assert_eq!(long.last().unwrap(), "and 6 more ranges");
    }

    #[test]
    fn errors_include_a_hint() {
        let error = Fault::from(PostgresError::NotEmpty {
            dir: "/srv/pg".into(),
        });
        assert_eq!(error.kind, ErrorKind::Conflict);
        assert!(error.message_with_hint().contains("--in-place"), "{error}");
        assert!(
            Fault::from(RestoreError::Interrupted)
                .message_with_hint()
                .contains("--in-place")
        );
    }
}
