//! Tests of the roster rules that keep a cluster from losing data. Each test replays a sequence of events that a rule
//! guards against.

use super::*;
use crate::model::{Peer, PendingRoot, Roster, RosterChange, SiteChange};
use holdfast_net::audit;

fn peer(id: u64) -> Peer {
    Peer {
        id,
        address: format!("ctl{id}:7443"),
        key: name(&format!("key{id}")),
    }
}

fn activate(id: u64) -> Command {
    Command::Roster(RosterChange::Activate { id })
}

/// Returns a cluster of three in-sync voters, of which node 1 is active, with an open session and its fence.
fn cluster() -> (World, SessionId, u64) {
    cluster_with(None)
}

/// Like `cluster`, optionally with one node as a witness. Node N is at site `siteN`.
fn cluster_with(witness: Option<u64>) -> (World, SessionId, u64) {
    let mut world = World::upgraded();
    world.ok(Command::Roster(RosterChange::Form {
        name: name("ctl1"),
        founder: peer(1),
        site: name("site1"),
        level: 1,
        time_zone: "UTC".into(),
    }));
    for id in [2, 3] {
        assert_eq!(world.roster().min_copies(), 1);
        let (site, is_witness) = (name(&format!("site{id}")), witness == Some(id));
        let (auth_hash, name) = ([id as u8; 32], name(&format!("ctl{id}")));
        world.ok(Command::CreateToken {
            auth_hash,
            role: TokenRole::Controller,
            name: name.clone(),
            vault: None,
            wrapped_vault: Vec::new(),
            ttl_ms: 1000,
            replace: false,
        });
        world.ok(Command::UseToken {
            auth_hash,
            name: name.clone(),
            version: String::new(),
            controller: Some(peer(id)),
        });
        world.ok(Command::Roster(RosterChange::Add {
            name,
            site,
            is_witness,
            is_async: false,
        }));
        world.report_filled(id, world.index);
        world.refused_with_audit(activate(id));
        world.ok(Command::Roster(RosterChange::Promote { ids: vec![2, 3] }));
    }
    assert_eq!(world.roster().voters(), [1, 2, 3].into());
    world.ok(create_job(1));
    world.ok(Command::StartJob {
        job: JobId([1; 16]),
        attempt: 1,
    });
    world.ok(open(1, 1));
    let fence = world.index;
    (world, SessionId([1; 16]), fence)
}

impl World {
    fn roster(&self) -> Roster {
        self.kv.roster().unwrap().unwrap()
    }

    /// Reports that member `id` holds all objects registered up to log `index`.
    fn report_filled(&mut self, id: u64, index: u64) {
        self.ok(Command::Roster(RosterChange::Filled { id, index }));
    }

    /// Sets the members that hold the objects of subsequent proposals.
    fn held_by(&mut self, holders: &[u64]) -> &mut Self {
        self.replication.holders = holders.iter().copied().collect();
        self
    }

    /// Asserts that the command is refused as a conflict, and that the audit log records the refusal.
    #[track_caller]
    fn refused_with_audit(&mut self, command: Command) {
        assert!(matches!(self.system(command), Reply::Refused(_)));
        assert_eq!(
            self.kv.audit(None, 1).unwrap().items[0].outcome,
            "conflict: refused"
        );
    }
}

#[test]
fn a_member_that_missed_a_pack_neither_activates_nor_counts_as_a_copy() {
    let (mut world, session, fence) = cluster();
    world.refused(ErrorKind::Unavailable, register(session, fence, 1));
    world.held_by(&[2]).ok(register(session, fence, 1));
    world.refused_with_audit(activate(3));
    world
        .held_by(&[3])
        .refused(ErrorKind::Unavailable, register(session, fence, 2));
    let remove = |allow_fewer_copies| {
        Command::Roster(RosterChange::Remove {
            name: name("ctl2"),
            allow_fewer_copies,
        })
    };
    world.refused(ErrorKind::Conflict, remove(false));
    world.ok(remove(true));
}

fn sites(change: SiteChange) -> Command {
    Command::Roster(RosterChange::Sites(change))
}

#[test]
fn a_witness_votes_but_neither_activates_nor_counts_as_a_copy() {
    let (mut world, session, fence) = cluster_with(Some(3));
    assert_eq!((world.roster().quorum(), world.roster().min_copies()), (2, 1));
    world.refused_with_audit(activate(3));
    world.refused(
        ErrorKind::NotFound,
        sites(SiteChange::FailOver { site: name("site3") }),
    );
    world.refused(
        ErrorKind::Invalid,
        sites(SiteChange::MinCopies { copies: Some(3) }),
    );
    world.ok(sites(SiteChange::MinCopies { copies: Some(2) }));
    world
        .held_by(&[3])
        .refused(ErrorKind::Unavailable, register(session, fence, 1));
    world.ok(sites(SiteChange::MinCopies { copies: None }));
    world.ok(register(session, fence, 1));
    assert!(!world.roster().is_in_sync_at(&name("site2")));
    world.refused_with_audit(activate(2));
}

#[test]
fn a_failover_keeps_the_home_site_and_both_follow_a_renamed_site() {
    let (mut world, ..) = cluster();
    // Returns the preferred site and the home site.
    let roles = |world: &World| (world.roster().preferred_site, world.roster().home_site);
    world.ok(sites(SiteChange::FailOver { site: name("site2") }));
    assert_eq!(roles(&world), (name("site2"), name("site1")));
    world.ok(sites(SiteChange::Assign {
        name: name("ctl1"),
        site: name("berlin"),
    }));
    assert_eq!(roles(&world), (name("site2"), name("berlin")));
    world.ok(sites(SiteChange::Prefer { site: name("site3") }));
    assert_eq!(roles(&world), (name("site3"), name("site3")));
}

#[test]
fn a_scan_does_not_cover_packs_registered_after_it_began() {
    let (mut world, session, fence) = cluster();
    world.held_by(&[2]).ok(register(session, fence, 1));
    let scanned = world.index;
    world.ok(register(session, fence, 2));
    world.report_filled(3, scanned);
    assert!(!world.roster().is_in_sync(3));
    let scanned = world.index;
    world.held_by(&[2, 3]).ok(register(session, fence, 3));
    world.report_filled(3, scanned);
    world.ok(activate(3));
}

#[test]
fn proposals_of_an_earlier_tenure_are_refused_even_from_the_same_member() {
    let (mut world, session, fence) = cluster();
    world.ok(Command::GcBeginBeside);
    let delete = Command::GcDelete {
        fence: world.index,
        packs: Vec::new(),
    };
    world.ok(activate(2));
    world.ok(activate(1));
    world.elapsed = 1000;
    world.refused(ErrorKind::Unavailable, delete);
    assert_eq!(world.kv.counted_time().unwrap(), 0);
    world
        .held_by(&[2, 3])
        .refused(ErrorKind::Unavailable, register(session, fence, 1));
    world.replication.tenure = world.roster().tenure;
    world.ok(register(session, fence, 1));
}

/// Proposes a commit whose log entry carries the root object `bytes`. The reply is ignored.
fn commit_root(world: &mut World, session: SessionId, fence: u64, bytes: &[u8]) {
    let mut command = commit(session, fence, world.index);
    if let Command::CommitSnapshot { snapshot, .. } = &mut command {
        snapshot.root_hash = holdfast_repo::Root::hash(bytes);
    }
    world.replication.root = Some(PendingRoot {
        vault: VAULT,
        id: SnapshotId(session.0),
        bytes: bytes.into(),
    });
    world.system(command);
    world.replication.root = None;
}

#[test]
fn the_catalog_keeps_the_committed_root_until_enough_stores_have_it() {
    let (mut world, session, fence) = cluster();
    let id = SnapshotId(session.0);
    commit_root(&mut world, session, fence, b"first");
    commit_root(&mut world, session, fence, b"retry");
    let stored = Command::Roster(RosterChange::RootStored { vault: VAULT, id });
    world.refused(ErrorKind::Unavailable, stored.clone());
    assert_eq!(world.kv.pending_root(id).unwrap().unwrap().bytes, b"first");
    world.held_by(&[2]).ok(stored);
    assert_eq!(world.kv.pending_root(id).unwrap(), None);
    assert!(!world.roster().is_in_sync(3));
}

#[test]
fn the_audit_hash_covers_the_whole_outcome() {
    let record = World::new().kv.audit(None, 1).unwrap().items.remove(0);
    let hash = |outcome: &str| {
        audit::chain(
            &[0; 32],
            &crate::model::Audit {
                outcome: outcome.into(),
                ..record.clone()
            },
        )
    };
    assert_ne!(hash("conflict: one wording"), hash("conflict: another"));
    assert_ne!(hash("ok"), hash("ok: refused"));
    assert_ne!(hash("conflict: one wording"), hash("denied: one wording"));
}

/// If this fails, members of different versions would diverge. Keep the old behaviour at cluster level 1, and put the
/// change behind a new level.
#[test]
fn level_1_applies_a_fixed_log_to_fixed_hashes() {
    let (mut world, session, fence) = cluster();
    world.held_by(&[2]).ok(register(session, fence, 1));
    commit_root(&mut world, session, fence, b"root");
    let (snapshot, job) = (SnapshotId(session.0), JobId([2; 16]));
    let hold = |reason: &str| Command::HoldSnapshot {
        snapshot,
        reason: reason.into(),
        until: 0,
    };
    let gc_fence = world.index + 1;
    let log = [
        Command::GcBeginBeside,
        finish(JobId([1; 16]), JobState::Succeeded),
        Command::PutPolicy {
            name: name("nightly"),
            document: "{}".into(),
            time_zone: "UTC".into(),
        },
        create_job(2),
        Command::StartJob { job, attempt: 1 },
        open(2, 1),
        Command::LoseJob {
            job,
            attempt: 1,
            reason: "lost".into(),
        },
        Command::CancelJob { job },
        hold("audit"),
        Command::DeleteSnapshot { snapshot, undo_ms: 1 },
        hold(""),
        Command::DeleteSnapshot { snapshot, undo_ms: 1 },
        Command::Tick { free: Some(1) },
        Command::ForgetSnapshots {
            fence: gc_fence,
            snapshots: vec![snapshot],
            ignore_undo: false,
        },
        Command::GcCondemn {
            fence: gc_fence,
            packs: vec![PackId([1; 32])],
        },
        Command::GcDelete {
            fence: gc_fence,
            packs: vec![PackId([1; 32])],
        },
        Command::GcEnd { fence: gc_fence },
        Command::DeleteSource { source: source() },
        Command::DeleteAgent {
            agent: name("web1"),
            keep_until: 0,
            is_chosen: false,
        },
        Command::Roster(RosterChange::Fail { id: 3 }),
        activate(2),
    ];
    let mut hashes = blake3::Hasher::new();
    for (request, command) in (0..).zip(log) {
        world.elapsed = 24 * 3600 * 1000;
        world.time += world.elapsed;
        world.propose(
            Actor::Admin(name("alice")),
            Some(RequestId([request; 16])),
            command,
        );
        hashes.update(&world.hash.to_bytes());
    }
    assert!(world.kv.pack_deleted_at(PackId([1; 32])).unwrap().is_some());
    assert_eq!(
        hashes.finalize().to_string(),
        "6369164ccf26ae603ff68081e2666cdfc3d7b81e843263d7258acab68246ca81"
    );
}
