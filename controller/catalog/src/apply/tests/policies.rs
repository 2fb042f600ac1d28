//! Tests of policy assignment, scheduled backups and retention, including under wrong clocks.

use super::*;
use crate::{
    model::{PolicyChange, SnapshotState},
    testing::put_source,
};

const DAY: u64 = 24 * 3600 * 1000;
const WEEK: u64 = 7 * DAY;

/// Returns the command that queues job `n` for the scheduled time `planned`.
fn scheduled_backup(n: u8, planned: u64) -> Command {
    Command::RunPlanned {
        job: JobId([n; 16]),
        source: source(),
        agent: name("web1"),
        planned,
    }
}

fn delete_by_policy(world: &World, snapshots: &[SnapshotId]) -> Command {
    Command::DeleteByPolicy {
        source: source(),
        snapshots: snapshots.to_vec(),
        history: world.kv.history_hash(&source()).unwrap(),
        undo_ms: WEEK,
    }
}

#[test]
fn a_source_gets_the_policy_that_its_document_names() {
    let mut world = World::new();
    let policy = |world: &World| {
        world
            .kv
            .source_plan(&source())
            .unwrap()
            .map(|schedule_record| schedule_record.policy.to_string())
    };
    // The source predates policies, so it does not get the standard one.
    world.ok(put_source(PolicyChange::Standard));
    assert_eq!(policy(&world), None);
    world.refused(ErrorKind::NotFound, put_source(PolicyChange::Is(name("nightly"))));
    world.ok(Command::PutPolicy {
        name: name("nightly"),
        document: "{}".into(),
        time_zone: "UTC".into(),
    });
    world.ok(put_source(PolicyChange::Is(name("nightly"))));
    world.ok(put_source(PolicyChange::Standard));
    assert_eq!(policy(&world).as_deref(), Some("nightly"));
    let delete = Command::DeletePolicy {
        name: name("nightly"),
    };
    world.refused(ErrorKind::Conflict, delete.clone());
    world.ok(put_source(PolicyChange::None));
    assert_eq!(policy(&world), None);
    world.ok(delete);
    world.ok(Command::DeleteSource { source: source() });
    world.ok(put_source(PolicyChange::Standard));
    assert_eq!(policy(&world).as_deref(), Some("standard"));
}

/// Applies a command as an administrator, and returns the action and object of each record that it adds.
fn audited(world: &mut World, command: Command) -> Vec<String> {
    let last = world.kv.audit(None, 1).unwrap().items[0].sequence;
    world.propose(Actor::Admin(name("alice")), None, command);
    let records = world.kv.audit(None, 100).unwrap().items.into_iter().rev();
    let added = records.filter(|record| record.sequence > last);
    Vec::from_iter(added.map(|record| format!("{} {}", record.action, record.object)))
}

/// Every version must write these records, because they are part of the hash chain.
#[test]
fn the_built_in_policy_is_audited_with_its_values_and_its_sources() {
    let mut world = World::new();
    world.ok(put_source(PolicyChange::Is(name("standard"))));
    let put = Command::PutPolicy {
        name: name("standard"),
        document: r#"{"kind": "Policy", "name": "standard", "keep": {"daily": 2}}"#.into(),
        time_zone: "UTC".into(),
    };
    let affected = format!("policy.affect standard: {}", source());
    let change = "policy.change standard (keep.daily: 14 -> 2; keep.monthly: 12 -> unset; \
                  keep.recovery: \"14d\" -> unset; keep.weekly: 8 -> unset; \
                  schedule: \"0 1 * * *\" -> unset; spread: \"2h\" -> unset)";
    assert_eq!(
        audited(&mut world, put),
        ["policy.put standard", change, affected.as_str()]
    );

    let delete = Command::DeletePolicy {
        name: name("standard"),
    };
    let records = audited(&mut world, delete.clone());
    assert!(
        records[1].starts_with("policy.change standard (keep.daily: 2 -> 14; "),
        "{records:?}"
    );
    assert_eq!(records[2..], [affected]);
    assert_eq!(audited(&mut world, delete), ["policy.delete standard"]);
}

#[test]
fn the_removal_of_a_policy_is_audited_as_none() {
    let mut world = World::new();
    world.ok(put_source(PolicyChange::Is(name("standard"))));
    assert_eq!(
        audited(&mut world, put_source(PolicyChange::None))[1],
        format!(r#"source.change {} (policy: "standard" -> "none")"#, source())
    );
}

#[test]
fn a_manual_backup_takes_over_a_scheduled_one_that_has_not_started() {
    let mut world = World::new();
    world.ok(put_source(PolicyChange::Is(name("standard"))));
    world.ok(scheduled_backup(1, 500));
    world.refused(ErrorKind::Conflict, scheduled_backup(2, 500));
    let request_backup =
        |world: &mut World, n| world.propose(Actor::Admin(name("alice")), None, create_job(n));
    match request_backup(&mut world, 3) {
        Reply::Job(job) => assert_eq!(
            (job.id, job.requested_by.as_str()),
            (JobId([1; 16]), "admin/alice")
        ),
        other => panic!("{other:?}"),
    }
    // The job is now a manual one, so its failure does not count against the schedule.
    world.ok(finish(JobId([1; 16]), JobState::Failed));
    let schedule = |world: &World| world.kv.source_plan(&source()).unwrap().unwrap();
    assert_eq!((schedule(&world).planned, schedule(&world).failures), (500, 0));
    world.ok(scheduled_backup(4, 600));
    world.ok(Command::StartJob {
        job: JobId([4; 16]),
        attempt: 1,
    });
    assert!(
        matches!(request_backup(&mut world, 5), Reply::Refused(refusal) if refusal.kind == ErrorKind::Conflict)
    );
    world.ok(finish(JobId([4; 16]), JobState::Failed));
    assert_eq!((schedule(&world).planned, schedule(&world).failures), (600, 1));
    // Retry the same scheduled run, then start the next one.
    world.ok(scheduled_backup(6, 600));
    assert_eq!(schedule(&world).failures, 1);
    world.ok(finish(JobId([6; 16]), JobState::Cancelled));
    world.ok(scheduled_backup(7, 700));
    assert_eq!(schedule(&world).failures, 0);
}

#[test]
fn schedule_at_changes_only_with_the_schedule() {
    let mut world = World::new();
    // Stores the policy a day later. Returns whether `changed_at` and `schedule_at` were updated.
    let mut put = |document: &str| {
        world.time += DAY;
        world.ok(Command::PutPolicy {
            name: name("nightly"),
            document: document.into(),
            time_zone: "UTC".into(),
        });
        let policy = world.kv.policy(&name("nightly")).unwrap().unwrap();
        (policy.changed_at == world.time, policy.schedule_at == world.time)
    };
    assert_eq!(put(r#"{"schedule":"@daily"}"#), (true, true));
    assert_eq!(put(r#"{"schedule":"@daily","keep":{"last":3}}"#), (true, false));
    assert_eq!(put(r#"{"schedule":"@daily","keep":{"last":3}}"#), (false, false));
    assert_eq!(put(r#"{"schedule":"@hourly"}"#), (true, true));
}

#[test]
fn a_backup_that_lost_most_files_does_not_count_as_complete() {
    let mut world = World::new();
    world.ok(put_source(PolicyChange::Is(name("standard"))));
    // Runs backup `n` with that many files, and returns whether it counts as complete.
    let mut back_up = |n: u8, files| {
        world.time += DAY;
        let (session, fence, job) = world.session(n);
        let mut commit = commit(session, fence, world.index);
        if let Command::CommitSnapshot { snapshot, .. } = &mut commit {
            snapshot.stats.files = files;
        }
        world.ok(commit);
        world.ok(finish(job, JobState::Succeeded));
        world.kv.source_plan(&source()).unwrap().unwrap().whole_at == world.time
    };
    let complete = [(1, 4000), (2, 0), (3, 0), (4, 3900)].map(|(n, files)| back_up(n, files));
    assert_eq!(complete, [true, false, false, true]);
    // The backup counts as complete once an operator accepts the loss.
    assert!(!back_up(5, 12));
    assert_eq!(
        world.ok(Command::AcceptChange { source: source() }),
        Reply::Count(1)
    );
    let schedule_record = world.kv.source_plan(&source()).unwrap().unwrap();
    assert_eq!(
        (
            schedule_record.lost_since,
            schedule_record.files,
            schedule_record.whole_at
        ),
        (None, Some(12), world.time)
    );
    assert_eq!(
        world.ok(Command::AcceptChange { source: source() }),
        Reply::Count(0)
    );
}

#[test]
fn a_stale_retention_decision_deletes_nothing() {
    let mut world = World::new();
    let [first, second, third] = [1, 2, 3].map(|n| world.commit(n));
    let stale = delete_by_policy(&world, &[first, second]);
    world.ok(Command::DeleteSnapshot {
        snapshot: third,
        undo_ms: WEEK,
    });
    world.refused(ErrorKind::Conflict, stale);
    // Retention never deletes the last snapshot, whatever the rules specify.
    let all = delete_by_policy(&world, &[first, second]);
    world.refused(ErrorKind::Internal, all);
    world.ok(Command::HoldSnapshot {
        snapshot: first,
        reason: "the audit of 2026".into(),
        until: world.time + DAY,
    });
    let held = delete_by_policy(&world, &[first]);
    world.refused(ErrorKind::Conflict, held);
    // A hold does not expire when only the date advances. Counted time (`elapsed`) must advance too.
    world.time += 2 * DAY;
    let held = delete_by_policy(&world, &[first]);
    assert!(matches!(world.system(held), Reply::Refused(refusal) if refusal.text.contains("held")));
    world.elapsed = 2 * DAY;
    let after_hold = delete_by_policy(&world, &[first]);
    world.ok(after_hold);
    assert_eq!(
        world.kv.snapshot(first).unwrap().unwrap().state,
        SnapshotState::Deleted
    );
}

/// Invariant 9: a clock that jumps deletes nothing early.
#[test]
fn a_clock_jump_does_not_shorten_the_undo_period() {
    let mut world = World::new();
    let [first, _] = [1, 2].map(|n| world.commit(n));
    world.elapsed = 5;
    world.ok(Command::DeleteSnapshot {
        snapshot: first,
        undo_ms: WEEK,
    });
    world.time += 10 * 365 * DAY;
    let fence = match world.ok(Command::GcBegin) {
        Reply::Gc { fence } => fence,
        other => panic!("{other:?}"),
    };
    let forget = |ignore_undo| Command::ForgetSnapshots {
        fence,
        snapshots: vec![first],
        ignore_undo,
    };
    for ignore_undo in [false, true] {
        world.refused(ErrorKind::Conflict, forget(ignore_undo));
    }
    // One day of counted time is not enough; the full week is.
    world.elapsed = DAY;
    world.refused(ErrorKind::Conflict, forget(false));
    world.ok(Command::Tick { free: None });
    world.elapsed = 6 * DAY;
    assert!(matches!(world.ok(forget(false)), Reply::Count(1)));
}

#[test]
fn old_jobs_and_sessions_are_removed_but_their_snapshots_are_kept() {
    let mut world = World::new();
    // IDs begin with a timestamp. ID 0 dates from 1970, so its job and session are old enough to be scanned.
    let snapshot = world.commit(0);
    world.ok(create_job(7));
    // Whether the finished job, its session and the unfinished job exist.
    let records_exist = |world: &World| {
        let job = |n| world.kv.job(JobId([n; 16])).unwrap().is_some();
        (
            job(0),
            world.kv.session(SessionId([0; 16])).unwrap().is_some(),
            job(7),
        )
    };
    let (start, clock_error) = (world.time, 3650 * DAY);
    // A clock that is ahead expires nothing.
    world.time += clock_error;
    world.ok(Command::Tick { free: None });
    assert_eq!(records_exist(&world), (true, true, true));
    world.time = start + 80 * DAY;
    world.elapsed = 80 * DAY;
    world.ok(Command::Tick { free: None });
    assert_eq!(records_exist(&world), (true, true, true));
    world.time += 20 * DAY;
    world.elapsed = 20 * DAY;
    world.ok(Command::Tick { free: None });
    // The unfinished job is kept.
    assert_eq!(records_exist(&world), (false, false, true));
    assert!(world.kv.snapshot(snapshot).unwrap().is_some());
}
