//! Tests that a PostgreSQL cluster is backed up by one job at a time, and that a source never mixes two clusters.

use super::*;
use crate::model::PostgresSpec;

const CLUSTER: u64 = 7_301_234_567_890_123_456;

/// Returns the command that creates a PostgreSQL source.
fn put(source_name: &str) -> Command {
    Command::PutSource {
        source: source_name.parse().unwrap(),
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
    }
}

/// Returns the command that creates backup job `n`.
fn create(n: u8, source_name: &str) -> Command {
    Command::CreateJob {
        job: JobId([n; 16]),
        work: JobWork::Backup,
        source: source_name.parse().unwrap(),
        agent: name("web1"),
        label: None,
    }
}

/// Returns the command that opens the session of job `n` for the PostgreSQL cluster `system_id`.
fn open(n: u8, source_name: &str, system_id: u64) -> Command {
    Command::OpenSession {
        session: SessionId([n; 16]),
        snapshot: SnapshotId([n; 16]),
        source: source_name.parse().unwrap(),
        agent: name("web1"),
        incarnation: 1,
        job: JobId([n; 16]),
        attempt: 1,
        system_id: Some(system_id),
    }
}

fn start(n: u8) -> Command {
    Command::StartJob {
        job: JobId([n; 16]),
        attempt: 1,
    }
}

/// A catalog with two PostgreSQL sources, of which the first has a backup of `CLUSTER`.
fn world() -> World {
    let mut world = World::new();
    world.ok(put("web1/one"));
    world.ok(put("web1/two"));
    back_up(&mut world, 1, "web1/one");
    world
}

fn back_up(world: &mut World, n: u8, source_name: &str) {
    world.ok(create(n, source_name));
    world.ok(start(n));
    let Reply::Session { session, .. } = world.ok(open(n, source_name, CLUSTER)) else {
        panic!("no session");
    };
    world.ok(commit(session.id, session.fence, world.index));
    world.ok(finish(JobId([n; 16]), JobState::Succeeded));
}

#[test]
fn a_cluster_is_backed_up_by_one_job_at_a_time() {
    let mut world = world();
    world.ok(create(2, "web1/one"));
    world.ok(start(2));
    world.ok(open(2, "web1/one", CLUSTER));
    // The second source's cluster is unknown until its agent has queried the server and opens a session.
    world.ok(create(3, "web1/two"));
    world.ok(start(3));
    world.refused(ErrorKind::Conflict, open(3, "web1/two", CLUSTER));
    // A backup of a different cluster does not conflict.
    world.ok(open(3, "web1/two", CLUSTER + 1));
    world.ok(finish(JobId([3; 16]), JobState::Failed));
    world.ok(finish(JobId([2; 16]), JobState::Failed));

    back_up(&mut world, 4, "web1/two");
    world.ok(create(5, "web1/two"));
    // A job that is still waiting for its agent does not block others.
    world.ok(create(6, "web1/one"));
    world.ok(start(6));
    world.ok(open(6, "web1/one", CLUSTER));
    world.ok(start(5));
    world.refused(ErrorKind::Conflict, open(5, "web1/two", CLUSTER));
    world.ok(finish(JobId([5; 16]), JobState::Failed));
    // The source's cluster is now known, so the job is refused at once. The error names the running job.
    match world.system(create(7, "web1/two")) {
        Reply::Refused(refusal) => {
            assert_eq!(refusal.kind, ErrorKind::Conflict);
            assert!(refusal.text.contains(&JobId([6; 16]).to_string()), "{refusal}");
        }
        other => panic!("not refused: {other:?}"),
    }
    world.ok(finish(JobId([6; 16]), JobState::Failed));
    world.ok(create(8, "web1/two"));
}

#[test]
fn a_source_with_snapshots_is_bound_to_its_cluster() {
    let mut world = world();
    world.ok(create(2, "web1/one"));
    world.ok(start(2));
    world.refused(ErrorKind::Invalid, open(2, "web1/one", CLUSTER + 1));
    world.ok(open(2, "web1/one", CLUSTER));
    // A first attempt that made no snapshot does not bind the source.
    world.ok(create(3, "web1/two"));
    world.ok(start(3));
    world.ok(open(3, "web1/two", CLUSTER + 1));
    world.ok(finish(JobId([3; 16]), JobState::Failed));
    world.ok(finish(JobId([2; 16]), JobState::Failed));
    back_up(&mut world, 4, "web1/two");
}
