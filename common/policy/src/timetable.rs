//! The timetable of one source: which run is next, when it begins, and by when a snapshot is overdue.
//!
//! A pure function of what became of earlier runs: whoever asks again, after a restart or on another controller, gets the same answer.

use crate::{
    adaptive::{Bounds, Interval},
    schedule::Schedule,
    window::Window,
};
use holdfast_core::UnixMillis;
use jiff::tz::TimeZone;
use serde::{Deserialize, Serialize};

const MINUTE: u64 = 60_000;
/// Pauses before a failed run is tried again. After the last one the next planned run counts.
const RETRY_PAUSES_MS: [u64; 3] = [10 * MINUTE, 30 * MINUTE, 90 * MINUTE];
/// A run that begins later than this was missed, not late.
const LATE_MAX_MS: u64 = 60 * MINUTE;
/// How long a run may take before its snapshot is overdue: a quarter of the time between runs, within these bounds.
const GRACE_MS: (u64, u64) = (15 * MINUTE, 6 * 60 * MINUTE);

/// When runs begin.
#[derive(Debug, Clone)]
pub struct Timetable {
    pub(crate) schedule: Option<Schedule>,
    pub(crate) bounds: Option<Bounds>,
    pub(crate) zone: TimeZone,
    pub(crate) spread: u64,
    pub(crate) window: Option<Window>,
    pub(crate) missed: Missed,
}

/// What became of earlier runs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Progress {
    /// For when the last run was planned; in the beginning, when the source got its schedule.
    pub planned: UnixMillis,
    /// How often that run has failed; 0 when it did not.
    pub failures: u32,
    /// When it last did.
    pub failed_at: UnixMillis,
}

/// A run of the timetable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Run {
    /// For when it is planned: a time of the schedule, and the source's place in the spread.
    pub planned: UnixMillis,
    /// It begins no earlier. It is due when this has passed.
    pub begins: UnixMillis,
    /// How many before it were missed.
    pub missed: u32,
    /// The last run failed, and this is the same once more.
    pub is_retry: bool,
}

impl Timetable {
    /// The zone whose days count.
    #[must_use]
    pub fn zone(&self) -> &TimeZone {
        &self.zone
    }

    /// The bounds of an adaptive interval. Until [`Self::with_interval`] sets another one, the timetable uses the longest.
    #[must_use]
    pub fn bounds(&self) -> Option<Bounds> {
        self.bounds
    }

    /// This timetable with a run at the end of each interval after `since`.
    #[must_use]
    pub fn with_interval(&self, interval: Interval, since: UnixMillis) -> Self {
        let first = since.saturating_add(interval.millis);
        Self {
            schedule: Some(Schedule::every(interval.millis, first)),
            ..self.clone()
        }
    }

    /// The next run of the source of that name; none without a schedule.
    #[must_use]
    pub fn next(&self, source: &str, progress: &Progress, now: UnixMillis) -> Option<Run> {
        let schedule = self.schedule.as_ref()?;
        let offset = self.offset(source);
        let run = |planned, begins, missed| Run {
            planned,
            begins,
            missed,
            is_retry: false,
        };
        if progress.planned > now {
            // The clock was ahead when that was noted. Nobody knows how old it is.
            return Some(run(now, self.opens(now), 0));
        }
        let shifted = |at: UnixMillis| at.saturating_sub(offset);
        let due = schedule.due(shifted(progress.planned), shifted(now));
        let due = due.and_then(|due| {
            let planned = due.planned.saturating_add(offset);
            Some(run(planned, self.begins(planned, now)?, due.missed))
        });
        let next = due.or_else(|| {
            let planned = schedule.next(shifted(now))?.saturating_add(offset);
            Some(run(planned, self.opens(planned), 0))
        });
        self.or_retry(next, progress, now)
    }

    /// The next run of a source that follows another one, of which the last backup ended at `ended`; none until there is a newer one.
    #[must_use]
    pub fn next_after(&self, ended: UnixMillis, progress: &Progress, now: UnixMillis) -> Option<Run> {
        let is_new = ended > progress.planned && ended <= now;
        let next = is_new.then(|| {
            Some(Run {
                planned: ended,
                begins: self.begins(ended, now)?,
                missed: 0,
                is_retry: false,
            })
        });
        self.or_retry(next.flatten(), progress, now)
    }

    /// That run, or before it the last one once more.
    fn or_retry(&self, next: Option<Run>, progress: &Progress, now: UnixMillis) -> Option<Run> {
        let pause = match progress.failures {
            0 => None,
            failures => RETRY_PAUSES_MS.get(failures as usize - 1),
        };
        let retry = pause.and_then(|pause| {
            let begins = self.begins(progress.failed_at.min(now).saturating_add(*pause), now)?;
            Some(Run {
                planned: progress.planned,
                begins,
                missed: 0,
                is_retry: true,
            })
        });
        // A planned run that can begin now makes up for the one that failed.
        match (retry, next) {
            (Some(retry), Some(next)) if next.begins <= retry.begins.max(now) => Some(next),
            (retry, next) => retry.or(next),
        }
    }

    /// When the runs after that one begin.
    #[must_use]
    pub fn following(&self, source: &str, after: &Run, count: usize) -> Vec<UnixMillis> {
        let mut begins = Vec::new();
        let mut planned = after.planned;
        while begins.len() < count
            && let Some(next) = self.planned(source, planned)
        {
            let time = self.opens(next);
            // A window lets what gathered before it begin once.
            if time > after.begins && begins.last() != Some(&time) {
                begins.push(time);
            }
            planned = next;
        }
        begins
    }

    /// By when there is to be a newer snapshot than the one that was finished then.
    #[must_use]
    pub fn overdue_at(&self, source: &str, finished: UnixMillis) -> Option<UnixMillis> {
        let next = self.planned(source, finished)?;
        let after = self.planned(source, next).unwrap_or(next);
        let grace = ((after - next) / 4).clamp(GRACE_MS.0, GRACE_MS.1);
        Some(self.opens(next).saturating_add(grace))
    }

    /// The first time after that one for which a run of the source is planned.
    fn planned(&self, source: &str, after: UnixMillis) -> Option<UnixMillis> {
        let offset = self.offset(source);
        let next = self.schedule.as_ref()?.next(after.saturating_sub(offset))?;
        Some(next.saturating_add(offset))
    }

    /// When a run begins that was to begin at `at`. None when it was missed, and the policy makes up for none.
    fn begins(&self, at: UnixMillis, now: UnixMillis) -> Option<UnixMillis> {
        let wanted = self.opens(at);
        // Its window may have closed meanwhile.
        let open = self.opens(now.max(wanted));
        let is_late = open - wanted > LATE_MAX_MS;
        match self.missed {
            Missed::Skip if is_late => None,
            _ if open > now => Some(open),
            _ => Some(wanted),
        }
    }

    /// The first moment from then on at which the policy lets runs begin.
    #[must_use]
    pub fn opens(&self, at: UnixMillis) -> UnixMillis {
        self.window
            .as_ref()
            .map_or(at, |window| window.opens(at, &self.zone))
    }

    /// How much later than the schedule says a source begins: always the same, so that its runs keep their distance.
    fn offset(&self, source: &str) -> u64 {
        // FNV-1a, and a last mix: names that end alike are to lie apart.
        let hash = source.bytes().fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
            (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
        });
        let minutes = self.spread / MINUTE;
        (hash ^ (hash >> 32)).checked_rem(minutes).unwrap_or(0) * MINUTE
    }
}

/// What becomes of runs that could not begin.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Missed {
    /// One makes up for all of them.
    #[default]
    Run,
    /// The next one is as planned.
    Skip,
}

impl Missed {
    pub(crate) fn is_run(&self) -> bool {
        *self == Self::Run
    }
}

#[cfg(test)]
mod tests;
