//! Refuses a recovery that would end before its target, or without WAL that only the replaced cluster has.

use super::{
    source::WalSource,
    streamed,
    wal_tablespaces::{look_through, replayed},
};
use crate::{
    BlobOpener, Result, Snapshot,
    error::postgres::PostgresError,
    kinds::postgres::{Manifest, Note, Plan, RecoverTo, Request, WAL, Way, files},
};
use holdfast_core::UnixMillis;
use holdfast_postgres::{Lsn, RecoveryMode, RecoveryTarget, Segment, WalSurvey};
use std::{
    collections::BTreeSet,
    os::fd::{AsFd as _, OwnedFd},
};

/// Who asks for the latest state must not get an older one in silence.
pub(crate) fn refuse_loss(plan: &Plan, way: &Way, to: &RecoverTo) -> Result<(), PostgresError> {
    streamed::refuse_damaged_tail(to)?;
    let wanted = to.recovery.target == RecoveryTarget::Latest || way.is_open_ended;
    if wanted && !way.diverged.is_empty() {
        return Err(PostgresError::Diverged(way.diverged.named().join(", ")));
    }
    if !wanted || way.cut_off.is_empty() {
        return Ok(());
    }
    let (dir, segments) = (plan.dir.display().to_string(), way.cut_off.named().join(", "));
    let newest = way.cut_off.iter().map(Segment::timeline).max();
    Err(match newest.filter(|newest| *newest > way.timeline) {
        Some(timeline) => PostgresError::OtherTimeline {
            dir,
            timeline,
            segments,
            follows: way.timeline,
        },
        None => PostgresError::WouldLose { dir, segments },
    })
}

/// An empty survey for what a server replays of a backup and the way behind it.
fn survey(manifest: &Manifest, way: Option<&Way>) -> WalSurvey {
    let survey = WalSurvey::replayed_from(manifest.start_lsn);
    let Some(way) = way else {
        return survey.checking(manifest.stop_lsn.checked_sub(1));
    };
    let cut = way.part.and_then(|part| part.until?.checked_sub(1));
    let within = |until: Option<Lsn>| until.into_iter().chain(cut).min();
    survey.until(within(way.until)).checking(within(way.needed_until))
}

/// The time of the survey's last commit, unless replay might end before that commit.
pub(crate) fn last_commit_at(
    survey: &WalSurvey,
    manifest: &Manifest,
    way: Option<&Way>,
) -> Option<UnixMillis> {
    let (_, last) = survey.commits()?;
    let is_before_end = match way.map(|way| &way.recovery.target) {
        None | Some(RecoveryTarget::Immediate) => last.lsn < manifest.stop_lsn,
        Some(RecoveryTarget::Latest) => true,
        Some(RecoveryTarget::Lsn(lsn)) => {
            last.lsn < *lsn || (last.lsn == *lsn && way.is_some_and(|way| way.recovery.inclusive))
        }
        // The server finds these targets itself. A time that was located in the WAL has become an LSN.
        Some(RecoveryTarget::Time(_) | RecoveryTarget::Xid(_) | RecoveryTarget::Name(_)) => false,
    };
    let is_intact = survey.wal_break().is_none() && survey.last_chained_commit() == Some(last.lsn);
    (is_before_end && is_intact).then_some(last.at)
}

/// Surveys the very segments that will go into `pg_wal`, before a cluster is given up for them.
pub(crate) fn survey_ahead(
    opener: &mut BlobOpener,
    (snapshot, manifest): (&Snapshot, &Manifest),
    way: Option<&Way>,
    wal: Option<WalSource<'_>>,
    check_cancelled: impl Fn() -> Result<()>,
) -> Result<WalSurvey> {
    let size = manifest.wal_segment_size;
    let mut later = BTreeSet::new();
    if let Some(way) = way {
        later.extend(
            way.files
                .iter()
                .map(|name| name.trim_end_matches(".partial").to_owned()),
        );
        later.extend(way.taken_over.iter().map(|segment| segment.to_string()));
    }
    let own = size.segments_between(manifest.timeline, manifest.start_lsn, manifest.stop_lsn);
    let names = own
        .map(|segment| segment.to_string())
        .chain(later.iter().cloned());
    let mut survey = survey(manifest, way);
    for segment in replayed(names, size) {
        check_cancelled()?;
        survey.begin(segment);
        match wal.filter(|_| later.contains(&segment.to_string())) {
            Some(wal) => wal.write(opener, segment, &mut survey)?,
            None => drop(snapshot.write_file(opener, format!("{WAL}/{segment}").as_bytes(), &mut survey)?),
        }
    }
    Ok(survey)
}

/// Refuses WAL whose replay would end early. Only a note where that is accepted, or a standby can get the rest from its primary.
pub(crate) fn refuse_break(survey: &WalSurvey, request: &Request) -> Result<Option<Note>, PostgresError> {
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
        text: error.to_string(),
        next: next.into(),
    }))
}

/// Fills a survey from the segments in `pg_wal`.
pub(crate) fn survey_placed(
    wal: &OwnedFd,
    manifest: &Manifest,
    way: Option<&Way>,
    check_cancelled: impl Fn() -> Result<()>,
) -> Result<WalSurvey> {
    let names = files::list(wal.as_fd()).map_err(files::failed("list", b"pg_wal"))?;
    let names = names
        .into_iter()
        .filter_map(|(name, _)| String::from_utf8(name).ok());
    let mut survey = survey(manifest, way);
    for segment in replayed(names, manifest.wal_segment_size) {
        check_cancelled()?;
        look_through(
            &mut survey,
            segment,
            holdfast_fs::open_file(wal, segment.to_string().as_bytes()),
        )?;
    }
    Ok(survey)
}
