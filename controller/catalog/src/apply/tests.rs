//! Fixtures for testing the catalog's state machine, and tests of tokens, sessions, jobs and snapshots.
//!
//! The fixtures take small integers as IDs: `create_job(1)` creates job 1, and `open(1, 2)` opens a session for its
//! second attempt.

use super::*;
use crate::{
    PackOutcome, PackRegistration, RewrittenPack,
    model::{FilesSpec, JobOutcome, JobState, JobWork, RunStats, SessionState, SnapshotState, TokenRole},
    testing::{VAULT, World, commit, create_job, finish, name, open, outcome, register, source, use_token},
};
use holdfast_core::{
    ErrorKind, HostLimits, JobId, Name, PackId, RequestId, SessionId, SnapshotId, SourceRef, VaultId, limits,
};

mod access;
mod clock;
mod cluster_restores;
mod clusters;
mod damage;
mod determinism;
mod host_limits;
mod increments;
mod journal;
mod labels;
mod members;
mod policies;
mod postgres_sources;
mod primary;
mod requests;
mod restores;
mod reusable_tokens;
mod roster;
mod test_restores;
mod tokens;

/// Returns the outcome of a command that registered a single pack.
fn pack_outcome(reply: Reply) -> PackOutcome {
    match reply {
        Reply::Packs(mut outcomes) if outcomes.len() == 1 => outcomes.remove(0),
        other => panic!("{other:?}"),
    }
}

fn is_fenced(outcome: &PackOutcome) -> bool {
    matches!(outcome, PackOutcome::Refused(refusal) if refusal.kind == ErrorKind::Fenced)
}

#[test]
fn tokens_are_single_use_and_a_rebuilt_host_gets_the_next_incarnation() {
    let mut world = World::new();
    world.refused(ErrorKind::Unauthenticated, use_token(1));
    world.refused(ErrorKind::Unauthenticated, use_token(77));
    let create = |token: u8, replace| Command::CreateToken {
        auth_hash: [token; 32],
        role: TokenRole::Agent,
        name: name("web1"),
        vault: Some(VAULT),
        wrapped_vault: vec![9],
        ttl_ms: 1000,
        replace,
    };
    world.refused(ErrorKind::Conflict, create(2, false));
    world.ok(create(3, true));
    world.time += 1000;
    world.refused(ErrorKind::Unauthenticated, use_token(3));
    let (session, fence, _) = world.session(1);
    assert_eq!(world.join(4, true), 2);
    // The old host's session has expired.
    assert_eq!(
        world.kv.session(session).unwrap().unwrap().state,
        SessionState::Expired
    );
    assert!(is_fenced(&pack_outcome(world.ok(register(session, fence, 1)))));
    assert!(
        world
            .kv
            .token(&[4; 32])
            .unwrap()
            .unwrap()
            .wrapped_vault
            .is_empty(),
        "the wrapped keys are returned only once"
    );
    world.refused(ErrorKind::Denied, open(1, 1));
}

#[test]
fn a_session_with_an_expired_lease_changes_nothing() {
    let mut world = World::new();
    let (session, fence, _) = world.session(1);
    assert_eq!(
        pack_outcome(world.ok(register(session, fence, 1))),
        PackOutcome::Registered
    );
    assert_eq!(
        pack_outcome(world.ok(register(session, fence, 1))),
        PackOutcome::AlreadyThere
    );
    assert!(
        is_fenced(&pack_outcome(world.system(register(session, fence + 1, 2)))),
        "the fence does not match"
    );
    world.ok(Command::ExpireSession { session, fence });
    let before = world.hash;
    assert!(is_fenced(&pack_outcome(
        world.system(register(session, fence, 2))
    )));
    world.refused(ErrorKind::Fenced, commit(session, fence, world.index));
    world.refused(
        ErrorKind::Fenced,
        Command::CloseSession {
            session,
            fence,
            reason: String::new(),
        },
    );
    world.refused(ErrorKind::Fenced, Command::ExpireSession { session, fence });
    assert_eq!(world.hash, before);
    assert!(world.kv.open_sessions().unwrap().is_empty());
    // The next run can still find the session's packs.
    let closed = world.kv.session(session).unwrap().unwrap();
    assert_eq!(world.kv.packs_of_session(&closed).unwrap().len(), 1);
}

#[test]
fn a_source_has_one_session_and_reopening_it_is_idempotent() {
    let mut world = World::new();
    world.ok(create_job(1));
    world.refused(ErrorKind::Conflict, create_job(2));
    world.refused(ErrorKind::Fenced, open(1, 1));
    world.ok(Command::StartJob {
        job: JobId([1; 16]),
        attempt: 1,
    });
    world.refused(
        ErrorKind::Conflict,
        Command::StartJob {
            job: JobId([1; 16]),
            attempt: 1,
        },
    );
    let first = world.ok(open(1, 1));
    assert_eq!(world.ok(open(1, 1)), first);
    world.refused(ErrorKind::Fenced, open(1, 2));
    world.refused(ErrorKind::Conflict, Command::DeleteSource { source: source() });
}

#[test]
fn commits_are_idempotent_and_refused_after_a_pack_deletion() {
    let mut world = World::new();
    let first = world.commit(1);
    let as_of = world.index;
    let Reply::Gc { fence: gc } = world.ok(Command::GcBegin) else {
        panic!("no gc")
    };
    world.refused(ErrorKind::Conflict, Command::GcBegin);
    world.ok(create_job(2));
    world.ok(Command::StartJob {
        job: JobId([2; 16]),
        attempt: 1,
    });
    world.refused(ErrorKind::Unavailable, open(2, 1));
    assert_eq!(
        world.ok(Command::GcDelete {
            fence: gc,
            packs: vec![PackId([1; 32])]
        }),
        Reply::Count(1)
    );
    world.ok(Command::GcEnd { fence: gc });
    world.refused(
        ErrorKind::Fenced,
        Command::GcDelete {
            fence: gc,
            packs: vec![PackId([1; 32])],
        },
    );
    let Reply::Session {
        session,
        parent,
        vault_empty,
    } = world.ok(open(2, 1))
    else {
        panic!("no session")
    };
    assert_eq!((parent.unwrap().id, vault_empty), (first, true));
    let (session, fence) = (session.id, session.fence);
    world.refused(ErrorKind::Conflict, Command::GcBegin);
    let outcome = pack_outcome(world.ok(register(session, fence, 1)));
    assert!(
        matches!(outcome, PackOutcome::Refused(r) if r.kind == ErrorKind::Conflict),
        "a deleted pack cannot be registered again"
    );
    world.refused(ErrorKind::Conflict, commit(session, fence, as_of));
    let done = world.ok(commit(session, fence, world.index));
    assert_eq!(world.ok(commit(session, fence, world.index)), done);
    let Reply::Snapshot(snapshot) = done else {
        panic!("no snapshot")
    };
    assert_eq!(snapshot.sequence, 2);
    assert_eq!(
        world.kv.source(&source()).unwrap().unwrap().latest,
        Some(snapshot.id)
    );
    assert!(
        is_fenced(&pack_outcome(world.system(register(session, fence, 9)))),
        "nothing is added after the commit"
    );
}

#[test]
fn the_catalog_state_decides_the_outcome_of_a_job() {
    let mut world = World::new();
    let job = |world: &World, n: u8| world.kv.job(JobId([n; 16])).unwrap().unwrap();
    // The agent reports success but committed nothing.
    world.session(1);
    world.ok(finish(JobId([1; 16]), JobState::Succeeded));
    assert_eq!(job(&world, 1).state, JobState::Failed);
    assert!(world.kv.open_sessions().unwrap().is_empty());
    // The agent commits and is then lost. The backup is not repeated.
    let (session, fence, id) = world.session(2);
    world.ok(commit(session, fence, world.index));
    world.ok(Command::LoseJob {
        job: id,
        attempt: 1,
        reason: "gone".into(),
    });
    assert_eq!(job(&world, 2).state, JobState::Succeeded);
    // A backup that is interrupted before its commit is queued again, for at most 12 attempts.
    let (_, _, id) = world.session(3);
    for attempt in 1..=12 {
        if attempt > 1 {
            world.ok(Command::StartJob { job: id, attempt });
        }
        let now = world.kv.catalog_time().unwrap();
        if attempt % 2 == 0 {
            let outcome = JobOutcome {
                error_kind: Some(ErrorKind::Fenced),
                ..outcome(JobState::Failed)
            };
            world.ok(Command::FinishJob {
                job: id,
                attempt,
                outcome,
            });
        } else {
            world.ok(Command::LoseJob {
                job: id,
                attempt,
                reason: "gone".into(),
            });
        }
        let job = job(&world, 3);
        if attempt < 12 {
            assert_eq!((job.state, job.attempt), (JobState::Queued, attempt + 1));
            assert_eq!(
                job.not_before > now,
                attempt > 1,
                "only the first retry is immediate"
            );
        }
    }
    assert_eq!(job(&world, 3).state, JobState::Failed);
    assert!(world.kv.active_jobs(None).unwrap().is_empty());
    // A restore is not restarted automatically.
    let spec = crate::model::RestoreSpec {
        snapshot: SnapshotId([2; 16]),
        target: "/srv/back".into(),
        paths: Vec::new(),
        in_place: false,
        numeric_owner: false,
        options: None,
    };
    let id = JobId([4; 16]);
    world.ok(Command::CreateJob {
        job: id,
        work: JobWork::Restore(spec),
        source: source(),
        agent: name("web1"),
        label: None,
    });
    world.ok(Command::OfferJob { job: id, attempt: 1 });
    world.ok(Command::LoseJob {
        job: id,
        attempt: 1,
        reason: "gone".into(),
    });
    assert_eq!(
        job(&world, 4).state,
        JobState::Queued,
        "an offer has no effect yet"
    );
    world.ok(Command::StartJob { job: id, attempt: 1 });
    world.ok(Command::LoseJob {
        job: id,
        attempt: 1,
        reason: "gone".into(),
    });
    assert_eq!(job(&world, 4).state, JobState::Interrupted);
    world.refused(ErrorKind::Conflict, Command::CancelJob { job: id });
}

#[test]
fn deleted_snapshots_are_removed_only_after_the_undo_period() {
    let mut world = World::new();
    let (first, second) = (world.commit(1), world.commit(2));
    let latest = |world: &World| world.kv.source(&source()).unwrap().unwrap().latest;
    let Reply::Deleted { undo_until } = world.ok(Command::DeleteSnapshot {
        snapshot: second,
        undo_ms: 500,
    }) else {
        panic!("not deleted")
    };
    assert_eq!(latest(&world), Some(first));
    world.ok(Command::UndeleteSnapshot { snapshot: second });
    assert_eq!(latest(&world), Some(second));
    world.ok(Command::DeleteSnapshot {
        snapshot: second,
        undo_ms: 500,
    });
    let Reply::Gc { fence } = world.ok(Command::GcBegin) else {
        panic!("no gc")
    };
    let forget = |snapshots: Vec<SnapshotId>, ignore_undo| Command::ForgetSnapshots {
        fence,
        snapshots,
        ignore_undo,
    };
    world.refused(ErrorKind::Conflict, forget(vec![second], false));
    world.refused(ErrorKind::Conflict, forget(vec![first], true));
    world.time = undo_until;
    assert_eq!(world.ok(forget(vec![second], false)), Reply::Count(1));
    assert_eq!(world.ok(forget(vec![second], false)), Reply::Count(0));
    world.ok(Command::GcRegister {
        fence,
        packs: vec![RewrittenPack {
            pack: PackId([50; 32]),
            vault: VAULT,
            len: 5,
        }],
    });
    world.ok(Command::GcEnd { fence });
    assert!(world.kv.snapshot(second).unwrap().is_none());
    assert_eq!(world.kv.snapshots_of(&source(), None, 10).unwrap().items.len(), 1);
    assert_eq!(
        world.kv.snapshot(first).unwrap().unwrap().state,
        SnapshotState::Visible
    );
    world.refused(ErrorKind::Conflict, Command::DeleteSource { source: source() });
}
