//! Tests of the totals and the gaps of a report.

use super::*;
use crate::catalog::audit::ALL_OUTCOMES;
use holdfast_net::{
    audit::{Head, OK, chain},
    period_report::Tally,
};

const CLUSTER: ClusterId = ClusterId([1; 16]);
const NOW: UnixMillis = 1000;

/// The time, action, object and outcome of a record.
type Line<'a> = (UnixMillis, &'a str, &'a str, &'a str);

fn init(at: UnixMillis) -> Line<'static> {
    (at, ALL_OUTCOMES, "", OK)
}

fn backup(at: UnixMillis) -> Line<'static> {
    (at, "backup.finish", "web/a on web (JOB)", OK)
}

fn log(lines: &[Line<'_>]) -> Vec<Audit> {
    let mut hash = [0; 32];
    let records = (1..)
        .zip(lines)
        .map(|(sequence, &(at, action, object, outcome))| {
            let mut record = Audit {
                sequence,
                at,
                actor: "admin/ann".into(),
                action: action.into(),
                object: object.into(),
                outcome: outcome.into(),
                hash,
            };
            hash = chain(&hash, &record);
            record.hash = hash;
            record
        });
    records.collect()
}

/// The first log is the catalog's own.
fn report(logs: &[Vec<Audit>], since: UnixMillis, until: UnixMillis) -> Report {
    let summaries = (0..).zip(logs).map(|(number, records)| AuditLog {
        number,
        cluster: CLUSTER,
        head: Head::at(records.last().unwrap()),
        last_at: records.last().unwrap().at,
    });
    let read = |number: u32, sequence: u64| {
        let mut records = logs[number as usize].iter();
        Ok(records.find(|record| record.sequence == sequence).cloned())
    };
    let period = Period {
        since: Some(since),
        until: Some(until),
    };
    build(CLUSTER, summaries.collect(), read, period, NOW).unwrap()
}

#[track_caller]
fn assert_gap(report: &Report, start: UnixMillis, end: UnixMillis, reason: &str) {
    let times = format!("from {} to {}: ", exact_time(start), exact_time(end));
    assert!(
        matches!(&report.gaps[..], [gap] if gap.starts_with(&times) && gap.contains(reason)),
        "{:?}",
        report.gaps
    );
    let page = html(report);
    assert!(page.contains(">incomplete<") && page.contains(&times));
}

#[test]
fn the_records_of_the_period_are_added_up_by_source() {
    let records = log(&[
        init(10),
        (11, "source.put", "web/idle", OK),
        (12, "source.put", "web/gone", OK),
        (13, "source.delete", "web/gone", OK),
        (14, "source.put", "web/refused", "invalid: refused"),
        backup(99),
        backup(100),
        (110, "backup.finish", "web/a on web (JOB)", "io: failed"),
        (120, "test-restore.finish", "web/a on web (JOB)", "findings"),
        (130, "restore.local.finish", "export of web/a@ID to /srv", OK),
        (131, "restore.local.finish", "web/unknown to /srv", OK),
        (140, "backup.copy", "web/a@ID to offsite", OK),
        (150, "source.change", "web/a (policy: <b> -> c)", OK),
        (160, "policy.change", "c (keep.daily: 7 -> 3)", OK),
        backup(200),
    ]);
    let report = report(&[records], 100, 200);
    assert!(report.gaps.is_empty(), "{:?}", report.gaps);
    let [active, idle] = &report.sources[..] else {
        panic!("{:?}", report.sources)
    };
    assert_eq!((idle.source.as_str(), idle.backups.ok), ("web/idle", 0));
    assert_eq!(active.backups, Tally { ok: 1, failed: 1 });
    assert_eq!(active.last_backup, Some(exact_time(100)));
    let totals = [
        active.tests.failed,
        active.restores.ok,
        active.copies,
        active.changes,
    ];
    assert_eq!(totals, [1; 4]);
    assert_eq!(report.events.len(), 6);
    let page = html(&report);
    assert!(page.contains(">complete<") && page.contains("&lt;b&gt;"));
}

#[test]
fn changes_without_a_record_of_their_values_are_listed() {
    let records = log(&[
        init(10),
        (11, "source.register", "web/a", OK),
        (12, "policy.put", "nightly", OK),
        (100, "policy.put", "nightly", OK),
        (101, "policy.put", "standard", OK),
        (102, "policy.put", "standard", OK),
        (103, "policy.delete", "standard", OK),
        (104, "policy.put", "standard", OK),
        (105, "group.put", "nightly", OK),
        (106, "source.register", "web/a", OK),
        (107, "source.add-member", "web/a (agent db)", OK),
        (108, "source.register", "web/new", OK),
    ]);
    let report = report(&[records], 100, 200);
    let listed: Vec<String> = report.events.iter().map(|event| event.at.clone()).collect();
    assert_eq!(listed, [101, 103, 104, 105, 106, 107].map(exact_time));
    assert_eq!((report.sources[0].changes, report.sources[1].changes), (2, 0));
}

#[test]
fn an_action_is_a_change_unless_it_is_known_to_be_none() {
    let records = log(&[
        init(10),
        (100, "source.set-primary", "web/a (agent db)", OK),
        (101, "source.set-test", "web/a (agent db)", OK),
        (102, "store.migrate", "directory", OK),
        (103, "source.unknown", "web/a", OK),
        (104, "policy.unknown", "nightly", OK),
        (105, "source.observe-member", "web/a (agent db)", OK),
        (106, "group.run", "shop", OK),
        (107, "store.migrate", "directory", "refused"),
    ]);
    let report = report(&[records], 100, 200);
    let listed: Vec<String> = report.events.iter().map(|event| event.at.clone()).collect();
    assert_eq!(listed, [100, 101, 102, 103, 104].map(exact_time));
    assert_eq!(report.sources[0].changes, 3);
}

#[test]
fn a_changed_policy_counts_for_its_sources_and_is_listed_once() {
    let records = log(&[
        init(10),
        (11, "source.put", "web/other", OK),
        (99, "policy.affect", "standard: web/a", OK),
        (100, "policy.change", "standard (keep.daily: 14 -> 2)", OK),
        (100, "policy.affect", "standard: web/a web/b", OK),
    ]);
    let report = report(&[records], 100, 200);
    let changes = Vec::from_iter(report.sources.iter().map(|activity| activity.changes));
    assert_eq!(changes, [1, 1, 0]);
    assert_eq!(report.events.len(), 1);
}

#[test]
fn masked_copies_are_not_restores() {
    let records = log(&[
        init(10),
        (11, "source.put", "web/a", OK),
        (20, "masked-copy.finish", "web/a on web (JOB)", OK),
        (21, "masked-copy.finish", "web/a on web (JOB)", "invalid: failed"),
        (22, "masked-copy.local.finish", "web/a --mask", OK),
    ]);
    let report = report(&[records], 10, NOW);
    assert_eq!(report.sources[0].masked_copies, Tally { ok: 2, failed: 1 });
    assert_eq!(report.sources[0].restores, Tally::default());
    assert_eq!(report.events.len(), 3);
}

#[test]
fn a_copy_that_was_recorded_again_counts_once() {
    let records = log(&[
        init(10),
        (20, "backup.copy", "web/a@ONE to offsite", OK),
        (21, "backup.copy", "web/a@ONE to standby", OK),
        (22, "backup.copy", "web/a@ONE to offsite", OK),
        (23, "backup.copy", "web/a@TWO to offsite", OK),
    ]);
    assert_eq!(report(&[records], 10, NOW).sources[0].copies, 3);
}

#[test]
fn times_outside_the_log_are_gaps() {
    let logs = [log(&[init(10), backup(20)])];
    assert!(report(&logs, 10, NOW).gaps.is_empty());
    assert_gap(&report(&logs, 5, NOW), 5, 10, "start later");
    assert_gap(&report(&logs, 10, 2000), NOW, 2000, "future");
}

#[test]
fn the_time_of_a_version_without_outcomes_is_a_gap() {
    let logs = [log(&[(10, "cluster.init", "old", OK), backup(50)])];
    assert_gap(&report(&logs, 10, NOW), 10, 50, "earlier versions");
    assert!(report(&logs, 50, NOW).gaps.is_empty());
}

#[test]
fn a_changed_or_removed_record_makes_everything_before_it_a_gap() {
    let intact = log(&[init(10), backup(20), backup(30), backup(40)]);
    let mut changed = [intact.clone()];
    changed[0][2].outcome = "io: failed".into();
    assert_gap(&report(&changed, 10, NOW), 10, 31, "record 3 does not match");
    assert!(report(&changed, 31, NOW).gaps.is_empty());
    let mut trimmed = [intact];
    trimmed[0].remove(1);
    assert_gap(&report(&trimmed, 10, NOW), 10, 31, "expected record 2");
}

#[test]
fn an_imported_log_counts_up_to_its_last_record() {
    let logs = [
        log(&[init(500), backup(600)]),
        log(&[init(10), backup(20), backup(30)]),
    ];
    let both = report(&logs, 10, NOW);
    assert_eq!(both.sources[0].backups.ok, 3);
    assert_gap(&both, 30, 500, "not imported");
    assert!(report(&logs, 10, 30).gaps.is_empty());
}

#[test]
fn a_rollback_is_a_gap_and_shared_records_count_once() {
    let own = log(&[init(10), backup(20), (500, "retention.pause", "", OK)]);
    assert_gap(
        &report(std::slice::from_ref(&own), 10, NOW),
        20,
        500,
        "rolled back",
    );
    let both = report(&[own, log(&[init(10), backup(20), backup(30)])], 10, NOW);
    assert_eq!(both.sources[0].backups.ok, 2);
    assert_gap(&both, 30, 500, "rolled back");
}

#[test]
fn events_beyond_the_limit_are_counted_and_stated() {
    let object = format!("web/a ({})", "x".repeat(4000));
    let mut lines = vec![init(10)];
    lines.extend([(20, "source.change", object.as_str(), OK); 300]);
    let report = report(&[log(&lines)], 10, NOW);
    assert_eq!(report.sources[0].changes, 300);
    let unlisted = format!("the last {} events", 300 - report.events.len());
    assert!(matches!(&report.gaps[..], [gap] if gap.starts_with(&unlisted)));
}
