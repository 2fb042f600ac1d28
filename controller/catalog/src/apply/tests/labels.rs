//! Tests of the labels of manual backups.

use super::*;

fn labelled(n: u8, label: &str) -> Command {
    Command::CreateJob {
        job: JobId([n; 16]),
        work: JobWork::Backup,
        source: source(),
        agent: name("web1"),
        label: Some(name(label)),
    }
}

#[test]
fn a_label_applies_only_to_the_snapshot_of_its_own_job() {
    let mut world = World::new();
    let job = JobId([1; 16]);
    world.ok(labelled(1, "before-deploy"));
    world.refused(ErrorKind::Conflict, labelled(2, "other"));
    world.ok(Command::StartJob { job, attempt: 1 });
    let Reply::Session { session, .. } = world.ok(open(1, 1)) else {
        panic!("no session was opened");
    };
    world.ok(commit(session.id, session.fence, world.index));
    world.ok(finish(job, JobState::Succeeded));
    let next = world.commit(3);

    let label = |id| world.kv.snapshot(id).unwrap().unwrap().label;
    assert_eq!(label(session.snapshot), Some(name("before-deploy")));
    assert_eq!(label(next), None);
}

#[test]
fn a_request_with_another_label_is_not_a_retry() {
    assert_eq!(labelled(1, "a").client_part(), labelled(2, "a").client_part());
    assert_ne!(labelled(1, "a").client_part(), labelled(1, "b").client_part());
}
