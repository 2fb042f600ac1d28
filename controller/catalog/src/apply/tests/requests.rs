//! Tests of request deduplication and of the audit log.

use super::*;
use holdfast_net::audit;

#[test]
fn requests_are_deduplicated_for_a_day() {
    let mut world = World::new();
    let alice = Actor::Admin(name("alice"));
    let request = Some(RequestId([1; 16]));
    let command = || create_job(9);
    let first = world.propose(alice.clone(), request, command());
    // The node that serves the retry generates a different job ID.
    let retry = world.propose(alice.clone(), request, create_job(10));
    assert_eq!(first, retry);
    let bob = world.propose(Actor::Admin(name("bob")), request, command());
    assert!(matches!(bob, Reply::Refused(r) if r.kind == ErrorKind::Conflict));
    world.time += u64::try_from(limits::REQUEST_MEMORY.as_millis()).unwrap() + 1;
    world.propose(
        alice.clone(),
        Some(RequestId([2; 16])),
        Command::CancelJob { job: JobId([9; 16]) },
    );
    let after_expiry = world.propose(alice, request, command());
    assert!(
        matches!(after_expiry, Reply::Refused(_)),
        "the request was executed again, and job 9 already exists"
    );
}

#[test]
fn operator_commands_and_refusals_are_audited_in_a_hash_chain() {
    let mut world = World::new();
    let alice = Actor::Admin(name("alice"));
    world.propose(alice.clone(), None, create_job(1));
    world.propose(alice, None, create_job(2));
    let mut records = world.kv.audit(None, 100).unwrap().items;
    assert!(records[0].outcome.starts_with("conflict:"), "{:?}", records[0]);
    assert_eq!(
        (records[1].actor.as_str(), records[1].outcome.as_str()),
        ("admin/alice", "ok")
    );
    records.reverse();
    let mut previous_hash = [0; 32];
    for (sequence, record) in (1..).zip(&records) {
        assert_eq!(record.sequence, sequence);
        assert_eq!(audit::chain(&previous_hash, record), record.hash);
        previous_hash = record.hash;
    }
}

#[test]
fn the_replay_of_an_earlier_entry_adds_no_outcome() {
    let mut world = World::new();
    world.propose(Actor::Admin(name("alice")), None, create_job(1));
    let mut entry = serde_json::json!({
        "time": world.time, "actor": Actor::Admin(name("alice")), "trace": "",
        "command": Command::CancelJob { job: JobId([1; 16]) },
    });
    let actions = |entry: &serde_json::Value| {
        let mut txn = Txn::new(&world.kv);
        apply(&mut txn, 99, &serde_json::from_value(entry.clone()).unwrap()).unwrap();
        let records = txn.audit(None, 100).unwrap().items;
        let actions = records.into_iter().map(|record| record.action);
        Vec::from_iter(actions.take_while(|action| action != "backup.run"))
    };
    assert_eq!(actions(&entry), ["job.cancel"]);
    entry["audits_outcomes"] = true.into();
    assert_eq!(actions(&entry), ["job.cancel", "backup.finish"]);
}

#[test]
fn a_backup_that_no_person_requested_is_audited() {
    let mut world = World::new();
    world.ok(create_job(1));
    world.ok(Command::CancelJob { job: JobId([1; 16]) });
    let records = world.kv.audit(None, 100).unwrap().items;
    assert_eq!(records[0].action, "backup.finish");
    assert!(records[0].object.starts_with(&format!("{} ", source())));
    assert_eq!(records[records.len() - 2].action, crate::audit::ALL_OUTCOMES);
}

#[test]
fn a_person_is_recorded_beside_the_actor() {
    let world = World::new();
    let proposal = Proposal {
        request: None,
        time: world.time,
        elapsed: 0,
        actor: Actor::Admin(name("alice")),
        on_behalf_of: Some("ann@example.com".into()),
        trace: String::new(),
        audits_outcomes: true,
        command: create_job(1),
        replication: Default::default(),
    };
    let mut txn = Txn::new(&world.kv);
    let reply = apply(&mut txn, 1000, &proposal).unwrap();
    let requester = "admin/alice for ann@example.com";
    assert!(
        matches!(&reply, Reply::Job(job) if job.requested_by == requester),
        "{reply:?}"
    );
    assert_eq!(txn.audit(None, 1).unwrap().items[0].actor, requester);
}
