//! What is restored for one member of a group, and how far that is from the target time.

use crate::{
    address::{Address, At},
    cli::RestoreArgs,
    commands::restore::{Method, Planned, confirm::print_line},
    output::{self, Format, columns},
    rows::SnapshotRow,
};
use holdfast_client::address::parse_time;
use holdfast_core::{Result, SnapshotId, SourceRef, UnixMillis, exact_time};
use holdfast_driver_postgres::restore::RecoveryTarget;
use holdfast_policy::selection::coverage::Period;
use holdfast_restore::Snapshot;
use serde::Serialize;
use std::path::{Path, PathBuf};

/// Durations from this many milliseconds are shown in whole seconds.
const ROUNDED_FROM_MS: u64 = 60_000;

/// A member's snapshot in a run.
pub(super) struct RunSnapshot {
    pub(super) row: SnapshotRow,
    /// `None` if the user lacks the vault's keys.
    pub(super) opened: Option<Snapshot>,
}

/// The restore of one member.
#[derive(Clone)]
pub(super) struct Member {
    pub(super) source: SourceRef,
    /// The snapshot that is restored, or from which the replay starts.
    pub(super) snapshot: SnapshotId,
    /// The time up to which WAL or a stream is replayed.
    pub(super) replay_to: Option<UnixMillis>,
    pub(super) period: Period,
    /// For files, the time before which the snapshot has every change.
    pub(super) complete_until: UnixMillis,
    /// Explains the choice.
    pub(super) reason: String,
    /// Whether `--accept-loss` applies to this member.
    pub(super) accepts_loss: bool,
}

impl Member {
    /// A member that is restored from this snapshot alone.
    pub(super) fn of_snapshot(row: &SnapshotRow, reason: String) -> Self {
        Self {
            source: row.source.clone(),
            snapshot: row.id,
            replay_to: None,
            period: period_of(row),
            complete_until: complete_until(row),
            reason,
            accepts_loss: false,
        }
    }

    /// A member that is replayed from the snapshot `base` to the time `at`.
    pub(super) fn of_replay(source: &SourceRef, base: SnapshotId, at: UnixMillis, reason: &str) -> Self {
        Self {
            source: source.clone(),
            snapshot: base,
            replay_to: Some(at),
            period: Period::instant(at),
            complete_until: at,
            reason: reason.into(),
            accepts_loss: false,
        }
    }

    /// Changes `args` to those of this member's restore below `base_dir`, and returns its address.
    ///
    /// For PostgreSQL, a snapshot ID without a time restores the state at the end of that backup, without later WAL.
    pub(super) fn configure(&self, args: &mut RestoreArgs, base_dir: &Path) -> Address {
        if args.server.into.is_none() {
            args.to = Some(directory_of(&self.source, base_dir));
        }
        args.target.at = self.replay_to.map(exact_time);
        args.target.accept_loss = self.accepts_loss;
        Address {
            source: self.source.clone(),
            at: At::Snapshot(self.snapshot),
        }
    }

    /// The arguments of `restore` that select the same state of this member alone.
    pub(super) fn selector(&self) -> String {
        let at = self.replay_to.map(|at| format!(" --at {}", exact_time(at)));
        format!("{}@{}{}", self.source, self.snapshot, at.unwrap_or_default())
    }

    pub(super) fn timing(&self, at: UnixMillis) -> Timing {
        Timing {
            method: match self.replay_to {
                Some(_) if self.accepts_loss => "partial-replay",
                Some(_) => "replay",
                None => "snapshot",
            },
            earliest: exact_time(self.period.earliest),
            latest: exact_time(self.period.latest),
            offset_ms: self.period.offset(at),
            reason: self.reason.clone(),
        }
    }
}

/// A member's distance from the target time, in its stable JSON form.
#[derive(Serialize)]
pub(super) struct Timing {
    method: &'static str,
    earliest: String,
    latest: String,
    offset_ms: i64,
    reason: String,
}

#[derive(Serialize)]
struct TimingRow<'m> {
    source: &'m SourceRef,
    snapshot: SnapshotId,
    timing: Timing,
}

columns! {
    row: TimingRow<'_>, list = "GroupMemberList", name = row.source;
    let offset = row.timing.offset_ms;
    let sign = match offset {
        ..0 => "-",
        0 => "",
        1.. => "+",
    };

    "MEMBER" => row.name(),
    "SNAPSHOT" => row.snapshot,
    "OFFSET" => format!("{sign}{}", duration_text(offset.unsigned_abs())),
    "REASON" => row.timing.reason,
}

/// Prints each member's offset from `at`, and the spread.
pub(super) fn print_timings(members: &[Member], at: UnixMillis, format: Format) -> Result<()> {
    let rows = members.iter().map(|member| TimingRow {
        source: &member.source,
        snapshot: member.snapshot,
        timing: member.timing(at),
    });
    for line in output::rows(&rows.collect::<Vec<_>>(), Format::Table)?.lines() {
        print_line(line, format);
    }
    let spread = spread(members, at);
    let line = format!(
        "spread: {}, from {} to {}, plus any difference between the hosts' clocks",
        duration_text(spread.millis()),
        exact_time(spread.earliest),
        exact_time(spread.latest)
    );
    print_line(&line, format);
    Ok(())
}

/// The period that the data of all members is from.
pub(super) fn spread(members: &[Member], at: UnixMillis) -> Period {
    let periods = members.iter().map(|member| member.period);
    periods.reduce(Period::join).unwrap_or(Period::instant(at))
}

/// The start and the end of a backup, by the controllers' clock.
pub(super) fn period_of(row: &SnapshotRow) -> Period {
    let started = row.started_at.as_deref().and_then(parse_time);
    let started = started.and_then(|time| UnixMillis::try_from(time.as_millisecond()).ok());
    Period {
        earliest: started.unwrap_or(row.finished_millis).min(row.finished_millis),
        latest: row.finished_millis,
    }
}

/// The time before which a snapshot of files has every change.
pub(super) fn complete_until(row: &SnapshotRow) -> UnixMillis {
    match row.findings.complete_until {
        0 => period_of(row).earliest,
        reported => reported,
    }
}

pub(super) fn directory_of(source: &SourceRef, base_dir: &Path) -> PathBuf {
    base_dir.join(source.agent.as_str()).join(source.source.as_str())
}

/// Whether a restore replays WAL or a stream up to a time.
pub(super) fn replays_to_time(planned: &Planned) -> bool {
    match (&planned.method, &planned.recover_to) {
        (Method::Kind(restore), _) => restore.replay.is_some_and(|replay| replay.until.is_some()),
        (Method::Files(_), Some(to)) => matches!(to.recovery.target, RecoveryTarget::Time(_)),
        (Method::Files(_), None) => false,
    }
}

/// Formats a duration, as in "1s 250ms" or "2h 5m 7s". It is an upper bound, and is therefore rounded up.
pub(super) fn duration_text(millis: u64) -> String {
    let millis = if millis < ROUNDED_FROM_MS {
        millis
    } else {
        millis.div_ceil(1000).saturating_mul(1000)
    };
    let duration = jiff::SignedDuration::from_millis(i64::try_from(millis).unwrap_or(i64::MAX));
    format!("{duration:#}")
}
