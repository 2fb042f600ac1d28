//! Tests of jobs that restore a whole PostgreSQL cluster: their validation, reports and stored format.

use super::{test_restores::world, *};
use crate::model::{ClusterReport, ClusterRestoreSpec, Job, RecoverySpec, RestoreSpec};
use serde::Serialize;

fn spec(snapshot: SnapshotId) -> ClusterRestoreSpec {
    ClusterRestoreSpec {
        snapshot,
        target: "/srv/pg".into(),
        in_place: false,
        tablespaces: vec!["fast=/srv/fast".into()],
        recovery: Some(RecoverySpec {
            target: "xid".into(),
            value: "733".into(),
            timeline: "latest".into(),
        }),
        exclusive: false,
        action: "promote".into(),
        accept_loss: false,
        instant: false,
        production: false,
        no_space_check: false,
        start: true,
    }
}

fn restore(spec: ClusterRestoreSpec) -> Command {
    Command::CreateJob {
        job: JobId([2; 16]),
        work: JobWork::RestoreCluster(spec),
        source: source(),
        agent: name("web1"),
        label: None,
    }
}

fn report() -> ClusterReport {
    ClusterReport {
        dir: "/srv/pg".into(),
        complete: true,
        system_id: 7,
        server_version: "15.1".into(),
        tablespaces: Vec::new(),
        wal_aside: String::new(),
        recovery: None,
        server: None,
        damaged_count: 0,
        damaged: Vec::new(),
        replayed: None,
        deferred_bytes: 0,
    }
}

/// Returns a command that finishes the job with a report.
fn finish_with_report(job: JobId) -> Command {
    let Command::FinishJob { outcome, .. } = finish(job, JobState::Succeeded) else {
        unreachable!()
    };
    Command::FinishJob {
        job,
        attempt: 1,
        outcome: JobOutcome {
            cluster: Some(Box::new(report())),
            ..outcome
        },
    }
}

#[test]
fn cluster_restore_needs_a_postgres_snapshot_and_bounded_fields() {
    let (mut world, snapshot) = world();
    world.refused(ErrorKind::NotFound, restore(spec(SnapshotId([9; 16]))));
    let restore_with = |change: &dyn Fn(&mut ClusterRestoreSpec)| {
        let mut spec = spec(snapshot);
        change(&mut spec);
        restore(spec)
    };
    let long = "/".repeat(10_000);
    for oversized in [
        restore_with(&|spec| spec.target.clone_from(&long)),
        restore_with(&|spec| spec.action.clone_from(&long)),
        restore_with(&|spec| spec.tablespaces = vec![long.clone()]),
        restore_with(&|spec| spec.tablespaces = vec!["a=/b".into(); 1001]),
        restore_with(&|spec| spec.recovery.as_mut().unwrap().value.clone_from(&long)),
    ] {
        world.refused(ErrorKind::TooLarge, oversized);
    }
    world.ok(restore(spec(snapshot)));

    let mut file_world = World::new();
    let snapshot = file_world.commit(1);
    file_world.refused(ErrorKind::Invalid, restore(spec(snapshot)));
}

#[test]
fn the_report_is_stored_and_a_lost_job_is_not_restarted() {
    let job = JobId([2; 16]);
    let (mut world, snapshot) = world();
    world.ok(restore(spec(snapshot)));
    world.ok(Command::StartJob { job, attempt: 1 });
    world.ok(finish_with_report(job));
    let stored = world.kv.job(job).unwrap().unwrap().outcome.unwrap();
    assert_eq!(stored.cluster.as_deref(), Some(&report()));

    let (mut world, snapshot) = self::world();
    world.ok(restore(spec(snapshot)));
    world.ok(Command::StartJob { job, attempt: 1 });
    world.ok(Command::LoseJob {
        job,
        attempt: 1,
        reason: "gone".into(),
    });
    let lost = world.kv.job(job).unwrap().unwrap();
    assert_eq!(lost.state, JobState::Interrupted);
    assert!(lost.outcome.unwrap().error.contains("--in-place"));
}

/// A restore job as written by versions that could restore only files.
#[derive(Serialize)]
struct EarlierJob {
    id: JobId,
    work: EarlierWork,
    source: SourceRef,
    agent: Name,
    state: JobState,
    attempt: u32,
    created_at: u64,
    started_at: u64,
    finished_at: u64,
    outcome: Option<EarlierOutcome>,
    session: Option<SessionId>,
    requested_by: String,
    trace: String,
}

#[derive(Serialize)]
enum EarlierWork {
    Restore(EarlierSpec),
}

#[derive(Serialize)]
struct EarlierSpec {
    snapshot: SnapshotId,
    target: String,
    paths: Vec<String>,
    in_place: bool,
}

#[derive(Serialize)]
struct EarlierOutcome {
    state: JobState,
    error_kind: Option<ErrorKind>,
    error: String,
    snapshot: Option<SnapshotId>,
    stats: RunStats,
}

#[test]
fn jobs_of_an_earlier_version_round_trip_unchanged() {
    let snapshot = SnapshotId([3; 16]);
    let earlier = EarlierJob {
        id: JobId([2; 16]),
        work: EarlierWork::Restore(EarlierSpec {
            snapshot,
            target: "/srv/x".into(),
            paths: vec!["/a".into()],
            in_place: true,
        }),
        source: source(),
        agent: name("web1"),
        state: JobState::Succeeded,
        attempt: 1,
        created_at: 5,
        started_at: 6,
        finished_at: 7,
        outcome: Some(EarlierOutcome {
            state: JobState::Succeeded,
            error_kind: None,
            error: String::new(),
            snapshot: Some(snapshot),
            stats: RunStats::default(),
        }),
        session: None,
        requested_by: "admin/a".into(),
        trace: String::new(),
    };
    let bytes = crate::kv::encode(&earlier).unwrap();
    let decoded: Job = crate::kv::decode(&bytes).unwrap();
    let spec = RestoreSpec {
        snapshot,
        target: "/srv/x".into(),
        paths: vec!["/a".into()],
        in_place: true,
        numeric_owner: false,
        options: None,
    };
    assert_eq!(decoded.work, JobWork::Restore(spec));
    assert_eq!(decoded.outcome.as_ref().unwrap().cluster, None);
    assert_eq!(crate::kv::encode(&decoded).unwrap(), bytes);
}
