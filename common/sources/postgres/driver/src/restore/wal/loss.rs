//! Refuses a PostgreSQL recovery that would end before its target, or without WAL that only the replaced cluster has.
//!
//! A *survey* (`WalSurvey`) reads the WAL in replay order and records its commits and any *break*: a damaged record at
//! which replay would end early.

use super::{
    source::WalSource,
    streamed,
    wal_tablespaces::{segments_to_replay, survey_segment},
};
use crate::restore::{
    Manifest, Note, Plan, RecoverTo, RecoveryPath, Request, WAL, error::PostgresError, files,
};
use holdfast_core::{Code, UnixMillis};
use holdfast_postgres::{Lsn, PgVersion, RecoveryMode, RecoveryTarget, Segment, SegmentSize, WalSurvey};
use holdfast_restore::{BlobOpener, Result, Snapshot};
use std::{
    collections::BTreeSet,
    ops::Range,
    os::fd::{AsFd as _, OwnedFd},
};

/// Refuses a recovery to the latest state that would silently end at an older one. That happens if the stream tail is
/// damaged, or if the replaced cluster has later WAL that has diverged from the archive or does not connect with it.
pub(crate) fn refuse_loss(
    plan: &Plan,
    recovery_path: &RecoveryPath,
    recover_to: &RecoverTo,
) -> Result<(), PostgresError> {
    streamed::refuse_damaged_tail(recover_to)?;
    let wants_latest = recover_to.recovery.target == RecoveryTarget::Latest || recovery_path.is_open_ended;
    if wants_latest && !recovery_path.diverged.is_empty() {
        return Err(PostgresError::Diverged(recovery_path.diverged.named().join(", ")));
    }
    if !wants_latest || recovery_path.cut_off.is_empty() {
        return Ok(());
    }
    let (dir, segments) = (
        plan.dir.display().to_string(),
        recovery_path.cut_off.named().join(", "),
    );
    let newest = recovery_path.cut_off.iter().map(Segment::timeline).max();
    Err(match newest.filter(|newest| *newest > recovery_path.timeline) {
        Some(timeline) => PostgresError::OtherTimeline {
            dir,
            timeline,
            segments,
            follows: recovery_path.timeline,
        },
        None => PostgresError::WouldLose { dir, segments },
    })
}

/// Creates a survey whose range is the WAL that a server replays: the backup's own, and then the recovery path.
fn new_survey(manifest: &Manifest, recovery_path: Option<&RecoveryPath>) -> WalSurvey {
    let mut survey = WalSurvey::replayed_from(manifest.start_lsn);
    let Some(recovery_path) = recovery_path else {
        return survey.checking(manifest.stop_lsn.checked_sub(1));
    };
    // Only the server knows where the other targets are, and a standby cannot read unlogged tables.
    let recovery = &recovery_path.recovery;
    if matches!(recovery.target, RecoveryTarget::Latest | RecoveryTarget::Lsn(_))
        && recovery.mode != RecoveryMode::Standby
        && !manifest.omits_unlogged
        && let Ok(version) = PgVersion::from_server_version_num(manifest.version.saturating_mul(10_000))
    {
        survey = survey.finding_unlogged(version);
    }
    // If replay must stop within the last segment, neither limit may exceed the last byte before that point.
    let last_byte = recovery_path
        .partial_segment
        .and_then(|part| part.until?.checked_sub(1));
    let clamp = |until: Option<Lsn>| until.into_iter().chain(last_byte).min();
    survey
        .until(clamp(recovery_path.until))
        .checking(clamp(recovery_path.needed_until))
}

/// Describes the data that replay does not bring back, although the snapshot records no gap for it.
pub(crate) fn missing_rows(survey: &WalSurvey) -> Option<String> {
    survey.leaves_unlogged().then(|| {
        "tables or sequences became unlogged after the backup began, and recovery leaves them empty; list them with: \
         SELECT oid::regclass FROM pg_class WHERE relpersistence = 'u'"
            .to_owned()
    })
}

/// The time of the survey's last commit, unless replay might end before that commit.
pub(crate) fn last_commit_at(
    survey: &WalSurvey,
    manifest: &Manifest,
    recovery_path: Option<&RecoveryPath>,
) -> Option<UnixMillis> {
    let (_, last) = survey.commits()?;
    let is_before_end = match recovery_path.map(|recovery_path| &recovery_path.recovery.target) {
        None | Some(RecoveryTarget::Immediate) => last.lsn < manifest.stop_lsn,
        Some(RecoveryTarget::Latest) => true,
        Some(RecoveryTarget::Lsn(lsn)) => {
            last.lsn < *lsn
                || (last.lsn == *lsn
                    && recovery_path.is_some_and(|recovery_path| recovery_path.recovery.inclusive))
        }
        // Only the server knows where these targets are. A time target that was located in the WAL has already been
        // converted to an LSN.
        Some(RecoveryTarget::Time(_) | RecoveryTarget::Xid(_) | RecoveryTarget::Name(_)) => false,
    };
    let is_intact = survey.wal_break().is_none() && survey.last_chained_commit() == Some(last.lsn);
    (is_before_end && is_intact).then_some(last.at)
}

/// Surveys the segments that will go into `pg_wal`, before an existing cluster is overwritten.
pub(crate) fn survey_before_restore(
    opener: &mut BlobOpener,
    (snapshot, manifest): (&Snapshot, &Manifest),
    recovery_path: Option<&RecoveryPath>,
    wal: Option<WalSource<'_>>,
    check_cancelled: impl Fn() -> Result<()>,
) -> Result<WalSurvey> {
    let segment_size = manifest.wal_segment_size;
    let mut after_backup = BTreeSet::new();
    if let Some(recovery_path) = recovery_path {
        after_backup.extend(
            recovery_path
                .files
                .iter()
                .map(|name| name.trim_end_matches(".partial").to_owned()),
        );
        after_backup.extend(recovery_path.taken_over.iter().map(|segment| segment.to_string()));
    }
    let backup_segments =
        segment_size.segments_between(manifest.timeline, manifest.start_lsn, manifest.stop_lsn);
    let names = backup_segments
        .map(|segment| segment.to_string())
        .chain(after_backup.iter().cloned());
    let mut survey = new_survey(manifest, recovery_path);
    for segment in segments_to_replay(names, segment_size) {
        check_cancelled()?;
        survey.begin(segment);
        match wal {
            Some(wal) if after_backup.contains(&segment.to_string()) => {
                wal.write(opener, segment, &mut survey)?
            }
            _ => drop(snapshot.write_file(opener, format!("{WAL}/{segment}").as_bytes(), &mut survey)?),
        }
    }
    Ok(survey)
}

/// Refuses WAL whose replay would end early. Returns a note instead if the loss is accepted, or if a standby can get
/// the rest from its primary.
pub(crate) fn refuse_break(survey: &WalSurvey, request: &Request) -> Result<Option<Note>, PostgresError> {
    if let Some(last) = survey.last_before_minimal() {
        return Err(PostgresError::MinimalWal(last));
    }
    let Some(error) = survey.wal_break().map(PostgresError::BrokenWal) else {
        return Ok(None);
    };
    let next = match request.recover_to.as_ref().map(|to| to.recovery.mode) {
        Some(RecoveryMode::Standby) => {
            "check that the standby receives that segment from its primary, and take a backup"
        }
        _ if request.accept_loss => {
            "later transactions can only be recovered from a snapshot that starts after that segment"
        }
        _ => return Err(error),
    };
    Ok(Some(Note {
        code: Code::Problem,
        text: error.to_string(),
        next: next.into(),
    }))
}

/// Surveys the segments in `pg_wal`, or only those that precede the segment `before`.
pub(crate) fn survey_pg_wal(
    wal: &OwnedFd,
    manifest: &Manifest,
    recovery_path: Option<&RecoveryPath>,
    before: Option<Segment>,
    check_cancelled: impl Fn() -> Result<()>,
) -> Result<WalSurvey> {
    let mut survey = new_survey(manifest, recovery_path);
    let numbers = 0..before.map_or(u64::MAX, Segment::number);
    continue_survey(
        &mut survey,
        wal,
        manifest.wal_segment_size,
        numbers,
        check_cancelled,
    )?;
    Ok(survey)
}

/// Adds the segments in `pg_wal` that have these numbers to a survey.
pub(crate) fn continue_survey(
    survey: &mut WalSurvey,
    wal: &OwnedFd,
    size: SegmentSize,
    numbers: Range<u64>,
    check_cancelled: impl Fn() -> Result<()>,
) -> Result<()> {
    let names = files::list(wal.as_fd()).map_err(files::failed("list", b"pg_wal"))?;
    let names = names
        .into_iter()
        .filter_map(|(name, _)| String::from_utf8(name).ok());
    let segments = segments_to_replay(names, size).into_iter();
    for segment in segments.filter(|segment| numbers.contains(&segment.number())) {
        check_cancelled()?;
        survey_segment(
            survey,
            segment,
            holdfast_fs::open_file(wal, segment.to_string().as_bytes()),
        )?;
    }
    Ok(())
}
