//! Collects what the archive records about each timeline, so that [`live_timeline`] can choose the one that a recovery
//! follows.

use super::{available_wal::AvailableWal, generations::lineage_of, source::WalSource};
use crate::restore::{Backup, Note, RecoverTo, error::PostgresError};
use holdfast_core::{Code, ErrorKind, HasKind as _, UnixMillis, exact_time};
use holdfast_postgres::{
    Commit, KnownTimeline, Lsn, RecoveryTarget, RivalTimelines, Segment, TargetTimeline, TimelineActivity,
    TimelineHistory, TimelineId, WalFile, WalSurvey, live_timeline,
};
use holdfast_restore::{BlobOpener, RestoreError, Result};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of segments at the end of a timeline that are searched for its last commit. If none has a commit, the
/// next older segment is assumed to contain one.
const SEARCHED_MAX: usize = 32;
/// Maximum number of segments that are searched for the first commit. A timeline can begin at the end of a segment.
const FIRST_SEARCHED_MAX: usize = 4;

/// The history of the timeline that a recovery follows, assuming that `backup` is the newest one before the target.
/// `None` if the recovery is set to stay on the backup's timeline, or if the history is not archived.
///
/// # Errors
/// `Conflict` if two timelines were active concurrently; errors from reading the archive.
pub async fn followed(recover_to: &RecoverTo, backup: &Backup) -> Result<Option<TimelineHistory>> {
    let recover_to = recover_to.assembled_for(backup)?;
    let (reader, backup) = (recover_to.journal.reader().clone(), backup.clone());
    let find = move |opener: &mut BlobOpener| {
        let mut available =
            AvailableWal::of(opener, &recover_to.journal, backup.manifest.wal_segment_size, &[])?;
        let wal = WalSource {
            journal: &recover_to.journal,
            old_wal: None,
        };
        let timeline = match recover_to.recovery.timeline {
            TargetTimeline::Current => return Ok(None),
            TargetTimeline::Is(timeline) => timeline,
            TargetTimeline::Latest => {
                choose(opener, wal, &available, &backup, &recover_to.recovery.target)?.0
            }
        };
        let first_timeline_history = (timeline == TimelineId::FIRST).then(|| TimelineHistory::root(timeline));
        Ok(available.histories.remove(&timeline).or(first_timeline_history))
    };
    reader.blocking(find).await
}

/// Returns the timeline that was active at the target, and notes about concurrent timelines.
pub(super) fn choose(
    opener: &mut BlobOpener,
    wal: WalSource<'_>,
    known: &AvailableWal,
    backup: &Backup,
    target: &RecoveryTarget,
) -> Result<(TimelineId, Vec<Note>)> {
    let manifest = &backup.manifest;
    let timeline_files = files_by_timeline(wal, backup);
    let timelines: Vec<KnownTimeline> = timeline_files
        .iter()
        .map(|(id, files)| KnownTimeline {
            history: known
                .histories
                .get(id)
                .cloned()
                .unwrap_or(TimelineHistory::root(*id)),
            last_archived_at: files.last_at,
            backup_at: (*id == manifest.timeline).then_some(manifest.started_at_ms),
        })
        .collect();
    let mut commits = CommitReader {
        opener,
        wal,
        known,
        timeline_files: &timeline_files,
        last_commits: BTreeMap::new(),
        failure: None,
    };
    let outcome = match live_timeline(&timelines, &lineage_of(wal.journal), target, &mut commits) {
        Ok(None) => Ok((manifest.timeline, Vec::new())),
        Ok(Some(live)) => {
            let id = live.history.timeline();
            let notes = live.passed_over.iter().map(|other| Note { code: Code::Problem,
                text: format!(
                    "this recovery follows timeline {id}, so it omits the commits that only timeline {other} has{}",
                    commits.last_commit(*other).map_or_else(String::new, |last| format!("; the last one is from {}", exact_time(last.at)))
                ),
                next: format!("to recover that timeline instead, use --timeline {other}"),
            });
            Ok((id, notes.collect()))
        }
        Err(RivalTimelines { older, younger }) => {
            let fork = commits.fork(younger);
            Err(PostgresError::SideBySide {
                since: exact_time(commits.began_at(younger)),
                older: commits.describe(older, fork),
                younger: commits.describe(younger, fork),
            }
            .into())
        }
    };
    commits.failure.map_or(outcome, Err)
}

/// The segments of one timeline, and when its first and last files arrived.
struct TimelineFiles {
    segments: BTreeSet<Segment>,
    first_at: UnixMillis,
    last_at: UnixMillis,
}

fn files_by_timeline(wal: WalSource<'_>, backup: &Backup) -> BTreeMap<TimelineId, TimelineFiles> {
    let manifest = &backup.manifest;
    let mut by_timeline = BTreeMap::new();
    let mut add = |timeline, segment: Option<Segment>, at: UnixMillis| {
        let files = by_timeline.entry(timeline).or_insert(TimelineFiles {
            segments: BTreeSet::new(),
            first_at: at,
            last_at: at,
        });
        files.segments.extend(segment);
        (files.first_at, files.last_at) = (files.first_at.min(at), files.last_at.max(at));
    };
    add(manifest.timeline, None, manifest.started_at_ms);
    for (name, file) in wal.journal.files() {
        match WalFile::parse(name, manifest.wal_segment_size) {
            Ok(WalFile::Segment(segment) | WalFile::Partial(segment)) => {
                add(segment.timeline(), Some(segment), file.kept_at)
            }
            Ok(WalFile::History(timeline)) => add(timeline, None, file.kept_at),
            Ok(WalFile::Backup { .. }) | Err(_) => {}
        }
    }
    for segment in wal
        .old_wal
        .iter()
        .flat_map(|old_wal| old_wal.continuing_segments())
    {
        add(
            segment.timeline(),
            Some(segment),
            wal.archived_or_modified_at(segment).unwrap_or(UnixMillis::MAX),
        );
    }
    by_timeline
}

/// Reads the times of commits from the WAL.
struct CommitReader<'p> {
    opener: &'p mut BlobOpener,
    wal: WalSource<'p>,
    known: &'p AvailableWal,
    timeline_files: &'p BTreeMap<TimelineId, TimelineFiles>,
    last_commits: BTreeMap<TimelineId, Option<Commit>>,
    /// The first read error. Once it is set, all results are invalid.
    failure: Option<RestoreError>,
}

impl CommitReader<'_> {
    /// The position at which a timeline branched from its parent.
    fn fork(&self, timeline: TimelineId) -> Lsn {
        let branch = self
            .known
            .histories
            .get(&timeline)
            .and_then(|history| history.branches().last());
        branch.map_or(Lsn::ZERO, |branch| branch.left_at)
    }

    /// The first and last commit in `segment` and `next`. Commits that the timeline inherited from its parent are
    /// ignored.
    fn commits(&mut self, segment: Segment, next: Option<Segment>) -> Option<(Commit, Commit)> {
        let mut survey = WalSurvey::replayed_from(self.fork(segment.timeline()));
        for segment in [segment].into_iter().chain(next) {
            survey.begin(segment);
            if let Err(error) = self.wal.write(self.opener, segment, &mut survey) {
                // A damaged or missing segment is not an error here, because the recovery may not need it. Assume the
                // latest commit that it could contain.
                if !matches!(error.kind(), ErrorKind::Corrupt | ErrorKind::NotFound) {
                    self.failure = Some(error);
                }
                return self
                    .latest_possible_commit(segment)
                    .map(|commit| (commit, commit));
            }
        }
        survey.commits()
    }

    /// The latest commit that a segment could contain.
    fn latest_possible_commit(&self, segment: Segment) -> Option<Commit> {
        Some(Commit {
            lsn: segment.end()?.checked_sub(1)?,
            at: self.wal.archived_or_modified_at(segment)?,
        })
    }

    /// Describes a timeline for a message, with the amount of its WAL after `from`.
    fn describe(&mut self, timeline: TimelineId, from: Lsn) -> String {
        let segments = self
            .timeline_files
            .get(&timeline)
            .into_iter()
            .flat_map(|files| &files.segments);
        let later = segments.filter(|segment| segment.end() > Some(from));
        let mib: u64 = later.map(|segment| u64::from(segment.size().bytes() >> 20)).sum();
        match self.last_commit(timeline) {
            Some(last) => format!(
                "timeline {timeline} ({mib} MiB of WAL, last commit at {})",
                exact_time(last.at)
            ),
            None => format!("timeline {timeline} (no commit archived)"),
        }
    }
}

impl TimelineActivity for CommitReader<'_> {
    fn began_at(&mut self, timeline: TimelineId) -> UnixMillis {
        let Some(files) = self.timeline_files.get(&timeline) else {
            return 0;
        };
        // The timeline began at the earliest of three times: the arrival of its first file, its first commit, and its
        // promotion. The first commit may precede the arrival, because a restored server archives only once archiving
        // is enabled again.
        let mut segments = files.segments.iter().take(FIRST_SEARCHED_MAX);
        let commits = segments.find_map(|segment| self.commits(*segment, None));
        // The history file was written at the promotion, possibly long before the first commit.
        let promoted_at = self
            .wal
            .journal
            .written_at(&WalFile::History(timeline).to_string());
        let promoted_at = promoted_at.ok().flatten().filter(|at| *at > 0);
        commits
            .map(|(first, _)| first.at)
            .into_iter()
            .chain(promoted_at)
            .fold(files.first_at, UnixMillis::min)
    }

    fn last_commit(&mut self, timeline: TimelineId) -> Option<Commit> {
        if let Some(cached) = self.last_commits.get(&timeline) {
            return *cached;
        }
        let mut segments = self.timeline_files.get(&timeline)?.segments.iter().rev();
        // Include the next segment, in which a record may end.
        let found = segments
            .by_ref()
            .take(SEARCHED_MAX)
            .find_map(|segment| self.commits(*segment, segment.next()));
        let last = found
            .map(|(_, last)| last)
            .or_else(|| self.latest_possible_commit(*segments.next()?));
        self.last_commits.insert(timeline, last);
        last
    }
}
