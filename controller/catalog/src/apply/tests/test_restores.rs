//! Tests of how test restores are validated and their verdicts recorded.

use super::*;
use crate::model::{
    Job, PostgresSpec, RecoverySpec, Snapshot, Source, TestCheck, TestReport, TestRestoreSpec, TestSummary,
    Verdict,
};
use serde::Serialize;

fn spec(snapshot: SnapshotId) -> TestRestoreSpec {
    TestRestoreSpec {
        snapshot,
        recovery: Some(RecoverySpec {
            target: "latest".into(),
            value: String::new(),
            timeline: "latest".into(),
        }),
    }
}

fn test_restore(job: u8, spec: TestRestoreSpec) -> Command {
    Command::CreateJob {
        job: JobId([job; 16]),
        work: JobWork::TestRestore(spec),
        source: source(),
        agent: name("web1"),
        label: None,
    }
}

fn report(verdict: Verdict, findings: u64) -> TestReport {
    let check = |name: &str, state: &str| TestCheck {
        name: name.into(),
        state: state.into(),
        detail: String::new(),
    };
    TestReport {
        verdict,
        recovered: None,
        checks: vec![check("rows", "ok"), check("amcheck", TestCheck::NOT_RUN)],
        databases: 3,
        tables: 5,
        rows: 7,
        largest: Vec::new(),
        findings,
        bytes: 9,
        restore_ms: 10,
        recover_ms: 20,
        check_ms: 30,
        server_version: "15".into(),
        notes: Vec::new(),
    }
}

/// A catalog with a visible snapshot of a PostgreSQL source.
pub(super) fn world() -> (World, SnapshotId) {
    let mut world = World::new();
    let snapshot = world.commit(1);
    world.ok(Command::PutSource {
        source: source(),
        document: "{}".into(),
        files: None,
        postgres: Some(PostgresSpec {
            cluster: name("main"),
            fast_checkpoint: true,
            members: Vec::new(),
            streaming: None,
            method: Default::default(),
            options: String::new(),
        }),
        limits: HostLimits::default(),
        policy: crate::model::PolicyChange::Keep,
    });
    (world, snapshot)
}

/// Runs a test restore job that finishes with the given state and report.
fn run(world: &mut World, job: u8, snapshot: SnapshotId, state: JobState, test: Option<TestReport>) -> Job {
    world.ok(test_restore(job, spec(snapshot)));
    let id = JobId([job; 16]);
    world.ok(Command::StartJob { job: id, attempt: 1 });
    let outcome = JobOutcome {
        state,
        error_kind: None,
        error: String::new(),
        snapshot: Some(snapshot),
        stats: RunStats::default(),
        limits: None,
        findings: Vec::new(),
        test: test.map(Box::new),
        cluster: None,
    };
    world.ok(Command::FinishJob {
        job: id,
        attempt: 1,
        outcome,
    });
    world.kv.job(id).unwrap().unwrap()
}

/// Returns the last test summaries of the snapshot and of the source.
fn last_tests(world: &World, snapshot: SnapshotId) -> (Option<TestSummary>, Option<TestSummary>) {
    let snapshot = world.kv.snapshot(snapshot).unwrap().unwrap();
    let source = world.kv.source(&source()).unwrap().unwrap();
    (snapshot.last_test, source.last_test)
}

#[test]
fn a_verdict_is_recorded_for_the_snapshot_and_the_source() {
    let (mut world, snapshot) = world();
    assert_eq!(last_tests(&world, snapshot), (None, None));
    let with_findings = report(Verdict::Findings, 2);
    let job = run(
        &mut world,
        2,
        snapshot,
        JobState::Succeeded,
        Some(with_findings.clone()),
    );
    assert_eq!(job.outcome.unwrap().test.as_deref(), Some(&with_findings));
    let (snapshot_test, source_test) = last_tests(&world, snapshot);
    let summary = snapshot_test.unwrap();
    assert_eq!(Some(&summary), source_test.as_ref());
    assert_eq!((summary.verdict, summary.findings), (Verdict::Findings, 2));
    assert_eq!((summary.job, summary.duration_ms), (JobId([2; 16]), 60));
    assert_eq!(summary.not_run, ["amcheck"]);

    // A job that reaches no verdict leaves the snapshot's summary unchanged.
    run(&mut world, 3, snapshot, JobState::Failed, None);
    assert_eq!(last_tests(&world, snapshot).0, Some(summary));
    run(
        &mut world,
        4,
        snapshot,
        JobState::Failed,
        Some(report(Verdict::Failed, 1)),
    );
    let (snapshot_test, source_test) = last_tests(&world, snapshot);
    assert_eq!(snapshot_test.unwrap().verdict, Verdict::Failed);
    assert_eq!(source_test.unwrap().job, JobId([4; 16]));
}

#[test]
fn a_lost_test_restore_is_interrupted_and_not_restarted() {
    let (mut world, snapshot) = world();
    world.ok(test_restore(2, spec(snapshot)));
    let job = JobId([2; 16]);
    world.ok(Command::StartJob { job, attempt: 1 });
    world.ok(Command::LoseJob {
        job,
        attempt: 1,
        reason: "gone".into(),
    });
    assert_eq!(world.kv.job(job).unwrap().unwrap().state, JobState::Interrupted);
    assert_eq!(last_tests(&world, snapshot), (None, None));
}

#[test]
fn invalid_test_restores_are_refused() {
    let (mut world, snapshot) = world();
    world.refused(ErrorKind::NotFound, test_restore(2, spec(SnapshotId([9; 16]))));
    let mut long = spec(snapshot);
    long.recovery.as_mut().unwrap().value = "x".repeat(1000);
    world.refused(ErrorKind::TooLarge, test_restore(2, long));
    let mut file_world = World::new();
    let snapshot = file_world.commit(1);
    file_world.refused(ErrorKind::Invalid, test_restore(2, spec(snapshot)));
}

#[test]
fn records_of_earlier_versions_have_no_test() {
    /// A record as it was encoded before test restores existed.
    #[derive(Serialize)]
    struct Earlier<T: Serialize> {
        #[serde(flatten)]
        record: T,
    }
    let (world, snapshot) = world();
    let stored = world.kv.snapshot(snapshot).unwrap().unwrap();
    let bytes = crate::kv::encode(&Earlier {
        record: stored.clone(),
    })
    .unwrap();
    assert!(!bytes.windows(9).any(|window| window == b"last_test"));
    assert_eq!(crate::kv::decode::<Snapshot>(&bytes).unwrap(), stored);
    let stored = world.kv.source(&source()).unwrap().unwrap();
    let bytes = crate::kv::encode(&stored).unwrap();
    assert!(!bytes.windows(9).any(|window| window == b"last_test"));
    assert_eq!(crate::kv::decode::<Source>(&bytes).unwrap(), stored);
}
