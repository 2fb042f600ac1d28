//! Derives the findings that `status` and `check` report about a server whose WAL is streamed. It does no I/O.
//!
//! A *finding* names a setting or a slot, what is wrong with it, and the fix. Its severity is *warning* or *problem*.

use super::slot::{ServerView, SlotState};
use crate::source::Finding;
use holdfast_core::{count_of, format_size};
use holdfast_postgres::{RESTORED_SETTING, RETURN_TO_PRODUCTION, quote};

/// A warning appears when the retained WAL exceeds this fraction of the free space (a quarter).
const FREE_SPACE_DIVISOR: u64 = 4;
/// Without a limit or a view of the disk, the agent drops a slot that retains more than this.
const UNBOUNDED_BYTES_MAX: u64 = 4 << 30;
const STANDBY_NAMES_SETTING: &str = "synchronous_standby_names";

/// Findings by severity.
#[derive(Debug, Default)]
pub(super) struct Findings {
    pub warnings: Vec<Finding>,
    pub problems: Vec<Finding>,
}

/// Returns the findings for a source that is streamed. `slot` is the name of both its replication slot and its
/// connection.
pub(super) fn streaming_findings(view: &ServerView, slot: &str, is_synchronous: bool) -> Findings {
    let mut found = Findings::default();
    if view.is_restored {
        found.problems.push(finding(
            RESTORED_SETTING,
            "the server is a restored copy, so it is not streamed",
            RETURN_TO_PRODUCTION,
        ));
    }
    check_retention(view, slot, &mut found);
    if is_synchronous {
        check_synchronous(view, slot, &mut found);
    } else if view.standby_names.lists(slot) {
        let why = "it lists the agent, which streams asynchronously and confirms no commits, so they can wait indefinitely";
        let fix = format!("remove {slot} from it, or set `streaming: sync` in the source");
        found.problems.push(finding(STANDBY_NAMES_SETTING, why, fix));
    }
    found
}

/// Whether the slot has grown since `last`, and is about to fill the server's disk.
pub(super) fn is_excessive(last: &ServerView, view: &ServerView) -> bool {
    let has_grown = view.retained_bytes > last.retained_bytes && !view.is_slot_current();
    has_grown
        && match view.disk.zip(last.disk) {
            Some((disk, before)) => {
                disk.free < before.free.min(disk.stream_reserve()) && view.retained_bytes > disk.free / 2
            }
            None => view.slot_limit.is_none() && view.retained_bytes > UNBOUNDED_BYTES_MAX,
        }
}

/// Returns findings about settings that only `check` reports.
pub(super) fn settings_findings(view: &ServerView) -> Vec<Finding> {
    let mut found = Vec::new();
    if view.needs_temporary_slot() && !view.keeps_wal {
        found.push(finding(
            "wal_keep_size",
            "it is 0, so a restart of the agent can interrupt point-in-time recovery until the next backup",
            alter_system("wal_keep_size", "512MB"),
        ));
    }
    if view.lacks_archive_command {
        found.push(finding(
            "archive_mode",
            "it is on without an archive_command, so the server never removes WAL",
            "ALTER SYSTEM SET archive_mode = off; then restart the server",
        ));
    }
    found
}

/// Returns the slot and settings that streaming has left behind on a server that is no longer streamed.
pub(super) fn leftover_findings(view: &ServerView, slot: &str) -> Vec<Finding> {
    let mut found = Vec::new();
    if view.slot_state != SlotState::Missing {
        found.push(finding(
            &format!("slot {slot}"),
            "the source is not streamed, so the slot retains WAL indefinitely",
            format!("SELECT pg_drop_replication_slot('{slot}');"),
        ));
    }
    if view.standby_names.lists(slot) {
        found.push(finding(
            STANDBY_NAMES_SETTING,
            format!("it lists {slot}, but the source is not streamed, so commits can wait indefinitely"),
            format!(
                "remove {slot} from it; if it lists no standby, run:\n{}",
                alter_system(STANDBY_NAMES_SETTING, "")
            ),
        ));
    }
    found
}

/// Formats a finding as one line.
pub(crate) fn format_finding(finding: &Finding) -> String {
    let Finding { what, why, fix, .. } = finding;
    format!("{what}: {why}. Fix: {}", fix.replace('\n', " "))
}

/// Reports a slot that retains a large part of the free space, or more than half of `max_slot_wal_keep_size`.
fn check_retention(view: &ServerView, slot: &str, found: &mut Findings) {
    let retained_bytes = view.retained_bytes;
    if view.is_slot_current() {
        return;
    }
    let (what, size) = (format!("slot {slot}"), format_size(retained_bytes));
    if let Some(free) = view
        .disk
        .map(|disk| disk.free)
        .filter(|free| retained_bytes > free / FREE_SPACE_DIVISOR)
    {
        let list = if retained_bytes > free {
            &mut found.problems
        } else {
            &mut found.warnings
        };
        list.push(finding(
            &what,
            format!(
                "it retains {size} of WAL, and {} are free; the agent drops it before the disk is full, which leaves a gap",
                format_size(free)
            ),
            "resume streaming, or free disk space",
        ));
    }
    if let Some(limit) = view.slot_limit.filter(|limit| retained_bytes > limit / 2) {
        found.warnings.push(finding(
            &what,
            format!(
                "it retains {size} of WAL; beyond max_slot_wal_keep_size ({}), the server removes WAL that was not streamed",
                format_size(limit)
            ),
            "resume streaming, or raise max_slot_wal_keep_size",
        ));
    }
}

/// Reports the settings that let a commit finish without the agent's confirmation.
fn check_synchronous(view: &ServerView, slot: &str, found: &mut Findings) {
    let names = &view.standby_names;
    let sync_state = view.sync_state.as_deref();
    let fix = alter_system(STANDBY_NAMES_SETTING, &names.with_first(slot));
    if !names.matches(slot) {
        let why = format!("it does not list {slot}, so commits do not wait for the agent and can be lost");
        found.problems.push(finding(STANDBY_NAMES_SETTING, why, fix));
    } else if !names.requires(slot) {
        let fix = format!(
            "list only {slot} and the standbys that every commit must wait for, and require all of them"
        );
        if sync_state == Some("sync") {
            let why = "another connection takes the agent's place whenever the agent disconnects; commits can then be lost";
            found.warnings.push(finding(STANDBY_NAMES_SETTING, why, fix));
        } else {
            let why = "another connection can confirm commits in the agent's place, so they can be lost";
            found.problems.push(finding(STANDBY_NAMES_SETTING, why, fix));
        }
    } else if sync_state == Some("potential") {
        found.problems.push(finding(
            "sync_state",
            format!("commits wait for another connection named {slot} instead of the agent, and can be lost"),
            "stop or rename that connection; see pg_stat_replication",
        ));
    }
    if matches!(view.synchronous_commit.as_str(), "off" | "local") {
        found.problems.push(finding(
            "synchronous_commit",
            format!(
                "it is {}, so commits do not wait for the agent and can be lost",
                view.synchronous_commit
            ),
            alter_system("synchronous_commit", "on"),
        ));
    }
    if view.async_commit_overrides > 0 {
        found.problems.push(finding(
            "synchronous_commit",
            format!(
                "it is off or local in {}; those commits do not wait for the agent and can be lost",
                count_of(view.async_commit_overrides, "role or database setting")
            ),
            "list them with \\drds in psql, then use ALTER ROLE or ALTER DATABASE with RESET synchronous_commit",
        ));
    }
}

/// Returns the SQL that changes a setting and reloads the configuration.
pub(super) fn alter_system(name: &str, value: &str) -> String {
    let value = quote::literal(value);
    format!("ALTER SYSTEM SET {name} = {value};\nSELECT pg_reload_conf();")
}

pub(super) fn finding(what: &str, why: impl Into<String>, fix: impl Into<String>) -> Finding {
    Finding::problem(what, why, fix)
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_postgres::{Lsn, SegmentSize, StandbyNames};

    const GIB: u64 = 1 << 30;

    #[allow(clippy::unnecessary_wraps, reason = "the type of the field")]
    fn disk(free: u64) -> Option<holdfast_fs::Disk> {
        Some(holdfast_fs::Disk {
            total: 200 * GIB,
            free,
        })
    }

    fn healthy() -> ServerView {
        ServerView {
            is_standby: false,
            data_directory: Some("/srv/pg".into()),
            segment_size: SegmentSize::MIN,
            slot_state: SlotState::Retains(Lsn(1)),
            retained_bytes: 100,
            slot_limit: Some(50 * GIB),
            disk: disk(100 * GIB),
            keeps_wal: false,
            standby_names: StandbyNames::parse("agent"),
            synchronous_commit: "on".into(),
            async_commit_overrides: 0,
            sync_state: Some("sync".into()),
            lacks_archive_command: false,
            is_restored: false,
        }
    }

    #[test]
    fn each_risk_has_its_severity() {
        type Change = fn(&mut ServerView);
        // Each case has a change, and the expected numbers of warnings and problems.
        let cases: [(Change, usize, usize); 13] = [
            (|_| {}, 0, 0),
            (|view| view.sync_state = None, 0, 0),
            (|view| view.disk = disk(0), 0, 0),
            (|view| view.retained_bytes = 20 * GIB, 0, 0),
            (
                |view| (view.retained_bytes, view.disk) = (GIB, disk(3 * GIB)),
                1,
                0,
            ),
            (
                |view| (view.retained_bytes, view.disk) = (2 * GIB, disk(GIB)),
                0,
                1,
            ),
            (
                |view| (view.retained_bytes, view.slot_limit) = (2 * GIB, Some(3 * GIB)),
                1,
                0,
            ),
            (|view| view.standby_names = StandbyNames::default(), 0, 1),
            (|view| view.standby_names = StandbyNames::parse("*"), 1, 0),
            (
                |view| {
                    view.standby_names = StandbyNames::parse("ANY 1 (agent, b)");
                    view.sync_state = Some("quorum".into());
                },
                0,
                1,
            ),
            (|view| view.sync_state = Some("potential".into()), 0, 1),
            (|view| view.synchronous_commit = "local".into(), 0, 1),
            (|view| view.async_commit_overrides = 2, 0, 1),
        ];
        for (change, warnings, problems) in cases {
            let mut view = healthy();
            change(&mut view);
            let found = streaming_findings(&view, "agent", true);
            assert_eq!(
                (found.warnings.len(), found.problems.len()),
                (warnings, problems),
                "{view:?}"
            );
        }
    }

    #[test]
    fn only_a_growing_slot_on_a_nearly_full_disk_is_released() {
        let view = |retained_bytes, free| ServerView {
            retained_bytes,
            disk: disk(free),
            ..healthy()
        };
        for (last, now, is_released) in [
            (view(GIB, 5 * GIB), view(3 * GIB, 3 * GIB), true),
            (view(50 * GIB, 9 * GIB), view(53 * GIB, 6 * GIB), false),
            (view(GIB / 2, 5 * GIB), view(GIB, 4 * GIB), false),
            (view(5 * GIB, 4 * GIB), view(4 * GIB, 3 * GIB), false),
            (view(3 * GIB, 3 * GIB), view(4 * GIB, 3 * GIB), false),
        ] {
            assert_eq!(is_excessive(&last, &now), is_released, "{now:?}");
        }
    }

    #[test]
    fn an_asynchronous_agent_must_not_be_waited_for() {
        assert_eq!(streaming_findings(&healthy(), "agent", false).problems.len(), 1);
        assert!(streaming_findings(&healthy(), "other", false).problems.is_empty());
    }

    #[test]
    fn a_slot_is_temporary_unless_its_limit_fits_the_disk() {
        assert!(settings_findings(&healthy()).is_empty());
        for (slot_limit, disk) in [(None, None), (None, disk(GIB)), (Some(200 * GIB), disk(GIB))] {
            let view = ServerView {
                slot_limit,
                disk,
                ..healthy()
            };
            assert!(view.needs_temporary_slot());
            assert_eq!(settings_findings(&view)[0].what, "wal_keep_size");
        }
    }
}
