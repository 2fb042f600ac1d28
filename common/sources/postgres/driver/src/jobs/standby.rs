//! Builds a streaming PostgreSQL standby from a backup and the archived WAL.

pub mod monitor;
mod obstacles;
pub mod promote;
mod replica;

use super::cluster;
use crate::{
    config::StandbyConfig,
    restore::{
        self as postgres, Backup, NO_ARCHIVE, Network, RecoverTo, Recovery, RecoveryMode, RecoveryTarget,
        Request, Start, TargetAction, TargetTimeline, TimelineId, Until,
    },
};
use holdfast_core::{Code, Fault, Result, SnapshotId, fault};
use holdfast_engine::{
    blocking::blocking,
    job_context::{JobContext, Phase, succeeded},
    restore_job::{self, OpenSnapshot, allowed_targets, check_target, journal::journal},
    sources,
};
use holdfast_proto::v1::{BuildStandbyAction, JobResult};
use replica::{Replica, is_built};
use std::{
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

/// The build fails if the standby neither streams nor replays archived WAL for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Restores and starts the standby, and waits until it streams. An existing cluster is never overwritten.
pub async fn build(
    context: &JobContext,
    section: &StandbyConfig,
    action: &BuildStandbyAction,
) -> Result<JobResult> {
    context.set_phase(Phase::Restore);
    let dir = section.data_dir.display();
    let mut result = succeeded([]);
    let summary = if is_already_running(section).await? {
        format!("the standby in {dir} was already running and streams from its primary")
    } else {
        let (opened, backup) = open(context, section, &action.snapshot).await?;
        let request = request(context, section, action.timeline, &opened).await?;
        let restored = cluster::restore(context, &opened, &backup, request).await?;
        if let Some(missing) = cluster::describe_incomplete(&restored, &backup) {
            let message = format!("the standby was not started: {missing}");
            return Err(fault::corrupt(message));
        }
        result.stats = Some(restore_job::restore_stats(&restored.report));
        start(context, section, backup.manifest.version).await?;
        format!("the standby in {dir} streams from its primary")
    };
    tokio::select! {
        streaming = wait_until_streaming(section) => streaming?,
        () = context.cancelled() => {
            return Err(fault::interrupted("the job was cancelled; the standby keeps running"));
        }
    }
    result.findings = sources::findings(Code::Result, vec![summary]).collect();
    Ok(result)
}

/// Whether the standby is already running. Fails if its directory holds any other PostgreSQL cluster, which may be a
/// promoted standby with newer data.
pub async fn is_already_running(section: &StandbyConfig) -> Result<bool> {
    if !is_built(section) {
        return Ok(false);
    }
    if Replica::query(section)
        .await
        .is_ok_and(|replica| replica.is_standby)
    {
        return Ok(true);
    }
    let message = format!(
        "{} holds a cluster that is not a running standby and may contain newer data; start it, or move it away to \
         build a new standby",
        section.data_dir.display()
    );
    Err(fault::conflict(message))
}

/// Opens the backup, after checking that the section permits its source and that its directory is allowed.
pub async fn open(
    context: &JobContext,
    section: &StandbyConfig,
    snapshot: &[u8],
) -> Result<(OpenSnapshot, Backup)> {
    check_target(&section.data_dir, &allowed_targets(context))?;
    let id = SnapshotId::try_from(snapshot).map_err(fault::invalid)?;
    let opened = restore_job::open(context, id).await?;
    let source = &opened.snapshot.root().clear.source;
    if *source != section.source {
        return Err(fault::denied(format!(
            "agent.toml defines this standby for {}, not for {source}",
            section.source
        )));
    }
    let backup = Backup::find(&opened.snapshot).await?;
    let backup = backup.ok_or_else(|| fault::invalid(format!("snapshot {id} is not a PostgreSQL backup")))?;
    Ok((opened, backup))
}

/// Builds the request that restores the backup as a standby of the section's primary.
pub async fn request(
    context: &JobContext,
    section: &StandbyConfig,
    timeline: u32,
    opened: &OpenSnapshot,
) -> Result<Request> {
    let recovery = Recovery {
        mode: RecoveryMode::Standby,
        primary: Some(section.primary.clone()),
        restore_command: NO_ARCHIVE.into(),
        target: RecoveryTarget::Latest,
        inclusive: true,
        action: TargetAction::Promote,
        timeline: TimelineId::new(timeline).map_or(TargetTimeline::Latest, TargetTimeline::Is),
        keeps_archiving: true,
    };
    Ok(Request {
        dir: section.data_dir.clone(),
        tablespaces: Vec::new(),
        in_place: is_unfinished(section),
        recover_to: Some(RecoverTo {
            recovery,
            journal: journal(&section.source, opened, &context.state.keys_for(&section.source)).await?,
        }),
        guards_tablespaces: true,
        accept_loss: false,
        checks_space: true,
        allowed: Some(allowed_targets(context)),
        role: postgres::ServerRole::default(),
    })
}

/// Whether the directory holds an interrupted restore, which the next build continues.
fn is_unfinished(section: &StandbyConfig) -> bool {
    !is_built(section) && section.data_dir.join(postgres::UNFINISHED_MARKER).exists()
}

async fn start(context: &JobContext, section: &StandbyConfig, major: u32) -> Result<()> {
    context.set_phase(Phase::Recover);
    let start = Start {
        dir: section.data_dir.clone(),
        major,
        options: section.options.clone(),
        until: Until::Reading,
        network: Network::Shared,
        for_others: true,
    };
    let cancel = Arc::clone(&context.cancel);
    blocking(move || {
        let started = postgres::start(&start, |_| !cancel.load(Ordering::Relaxed));
        started.map(drop).map_err(Fault::from)
    })
    .await
}

/// Polls the standby until it streams from its primary. Fails after [`STALL_TIMEOUT`] without replay progress.
async fn wait_until_streaming(section: &StandbyConfig) -> Result<()> {
    let (mut progressed_at, mut replayed, mut was_streaming) = (Instant::now(), None, false);
    loop {
        let result = Replica::query(section).await;
        let is_streaming = result.as_ref().is_ok_and(|replica| replica.is_streaming);
        // A WAL receiver that the primary rejects appears to be streaming for a moment, so require two consecutive
        // polls.
        if is_streaming && was_streaming {
            return Ok(());
        }
        was_streaming = is_streaming;
        match result {
            Ok(replica) if replica.replayed != replayed => {
                (progressed_at, replayed) = (Instant::now(), replica.replayed)
            }
            _ if progressed_at.elapsed() < STALL_TIMEOUT => {}
            Err(error) => return Err(error),
            Ok(_) => {
                let message = format!(
                    "the standby runs in {} but does not stream; check its log, `primary` in agent.toml, and the \
                     replication entry in the primary's pg_hba.conf",
                    section.data_dir.display()
                );
                return Err(fault::timeout(message));
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
