//! Tests of sources that several agents serve: permissions, alternating backups and concurrent journal sessions.

use super::*;
use crate::{
    NewFile, NewPage,
    model::{JournalOutcome, PostgresSpec},
    testing::join,
};

const SYSTEM_ID: u64 = 77;
const OTHER_VAULT: VaultId = VaultId([2; 16]);

fn shared_source() -> SourceRef {
    "web1/main".parse().unwrap()
}

/// Returns the command that defines the shared source, with these members in addition to `web1`.
fn put(members: &[&str]) -> Command {
    Command::PutSource {
        source: shared_source(),
        document: format!("{members:?}"),
        files: None,
        postgres: Some(PostgresSpec {
            cluster: name("main"),
            fast_checkpoint: true,
            members: members.iter().copied().map(name).collect(),
            streaming: None,
            method: Default::default(),
            options: String::new(),
        }),
        limits: HostLimits::default(),
        policy: crate::model::PolicyChange::Keep,
    }
}

/// A catalog with the agents `web1`, `web2` and `web3` in one vault and `away4` in another. `web1` and `web2` serve the
/// shared source.
fn world() -> World {
    let mut world = World::new();
    world.ok(Command::PutVault {
        vault: OTHER_VAULT,
        name: name("other"),
        key_object: vec![1],
    });
    join(&mut world, "web2", VAULT);
    join(&mut world, "web3", VAULT);
    join(&mut world, "away4", OTHER_VAULT);
    world.ok(put(&["web2"]));
    world
}

fn job(n: u8, agent: &str) -> Command {
    Command::CreateJob {
        job: JobId([n; 16]),
        work: JobWork::Backup,
        source: shared_source(),
        agent: name(agent),
        label: None,
    }
}

fn start(n: u8) -> Command {
    Command::StartJob {
        job: JobId([n; 16]),
        attempt: 1,
    }
}

fn open(n: u8, agent: &str) -> Command {
    Command::OpenSession {
        session: SessionId([n; 16]),
        snapshot: SnapshotId([n; 16]),
        source: shared_source(),
        agent: name(agent),
        incarnation: 1,
        job: JobId([n; 16]),
        attempt: 1,
        system_id: Some(SYSTEM_ID),
    }
}

fn open_journal(n: u8, agent: &str) -> Command {
    Command::OpenJournal {
        session: SessionId([n; 16]),
        source: shared_source(),
        agent: name(agent),
        incarnation: 1,
        system_id: SYSTEM_ID,
    }
}

/// Returns the command that adds (`is_open`) or removes the agent's spool record with mark `n`.
fn mark_spool(n: u8, agent: &str, is_open: bool) -> Command {
    Command::MarkTail {
        source: shared_source(),
        agent: name(agent),
        incarnation: 1,
        system_id: SYSTEM_ID,
        mark: [n; 16],
        is_open,
    }
}

/// An open journal session, with the next page number and the last root hash.
struct JournalSession {
    session: SessionId,
    fence: u64,
    next_page: u64,
    last_root: [u8; 32],
}

fn journal_session(reply: Reply) -> JournalSession {
    match reply {
        Reply::Journal {
            session,
            next_page,
            last_root,
        } => JournalSession {
            session: session.id,
            fence: session.fence,
            next_page,
            last_root,
        },
        other => panic!("{other:?}"),
    }
}

/// Returns the command that appends a page with one file. `root` determines the page's ID and root hash.
fn append(world: &World, journal: &JournalSession, root: u8, file: &str) -> Command {
    Command::AppendJournal {
        session: journal.session,
        fence: journal.fence,
        as_of_index: world.index,
        page: NewPage {
            id: SnapshotId([100 + root; 16]),
            number: journal.next_page,
            root_hash: [root; 32],
            root_len: 10,
            previous: journal.last_root,
            files: vec![NewFile {
                written_at: 0,
                name: file.into(),
                len: 16,
                content: [1; 32],
            }],
        },
    }
}

fn outcomes(reply: Reply) -> Vec<JournalOutcome> {
    match reply {
        Reply::Appended { outcomes, .. } => outcomes,
        other => panic!("{other:?}"),
    }
}

#[test]
fn members_must_be_distinct_agents_of_the_same_vault() {
    let mut world = world();
    world.refused(ErrorKind::NotFound, put(&["web2", "nobody"]));
    world.refused(ErrorKind::Invalid, put(&["web2", "away4"]));
    world.refused(ErrorKind::Invalid, put(&["web2", "web2"]));
    world.refused(ErrorKind::Invalid, put(&["web1"]));
    let many: Vec<String> = (0..=limits::SOURCE_MEMBERS_MAX)
        .map(|n| format!("m{n}"))
        .collect();
    let many: Vec<&str> = many.iter().map(String::as_str).collect();
    world.refused(ErrorKind::TooLarge, put(&many));
    let source = world.kv.source(&shared_source()).unwrap().unwrap();
    assert!(source.is_served_by(&name("web1")) && source.is_served_by(&name("web2")));
    assert!(!source.is_served_by(&name("web3")) && !source.is_served_by(&name("away4")));
}

#[test]
fn non_members_cannot_create_jobs_or_open_sessions() {
    let mut world = world();
    world.ok(job(1, "web1"));
    world.ok(start(1));
    for agent in ["web3", "away4"] {
        world.refused(ErrorKind::Denied, job(2, agent));
        world.refused(ErrorKind::Denied, open(1, agent));
        world.refused(ErrorKind::Denied, open_journal(2, agent));
        world.refused(ErrorKind::Denied, mark_spool(2, agent, true));
    }
    // A member cannot open a session for another member's job, and membership applies to one source only.
    world.refused(ErrorKind::Denied, open(1, "web2"));
    let elsewhere = Command::CreateJob {
        job: JobId([2; 16]),
        work: JobWork::Backup,
        source: source(),
        agent: name("web2"),
        label: None,
    };
    world.refused(ErrorKind::Denied, elsewhere);
}

#[test]
fn members_back_up_in_turn_and_share_one_snapshot_chain() {
    let mut world = world();
    world.ok(job(1, "web2"));
    world.refused(ErrorKind::Conflict, job(2, "web1"));
    world.ok(start(1));
    let Reply::Session { session, .. } = world.ok(open(1, "web2")) else {
        panic!("no session");
    };
    world.ok(commit(session.id, session.fence, world.index));
    world.ok(finish(JobId([1; 16]), JobState::Succeeded));

    world.ok(job(2, "web1"));
    world.ok(start(2));
    let Reply::Session { session, parent, .. } = world.ok(open(2, "web1")) else {
        panic!("no session");
    };
    assert_eq!(parent.map(|parent| parent.id), Some(SnapshotId([1; 16])));
    assert_eq!(session.sequence, 2);
}

#[test]
fn members_append_concurrently_and_no_page_is_lost() {
    let mut world = world();
    let first = journal_session(world.ok(open_journal(1, "web1")));
    let second = journal_session(world.ok(open_journal(2, "web2")));
    let page = append(&world, &first, 1, "A");
    assert_eq!(outcomes(world.ok(page)), [JournalOutcome::Kept]);
    // The second member's page no longer follows the last page. After reopening it does, and the first member's session
    // stays open.
    let late = append(&world, &second, 2, "A");
    world.refused(ErrorKind::Fenced, late);
    let second = journal_session(world.ok(open_journal(3, "web2")));
    assert_eq!((second.next_page, second.last_root), (2, [1; 32]));
    let same = append(&world, &second, 2, "A");
    assert_eq!(outcomes(world.ok(same)), [JournalOutcome::There]);
    assert_eq!(world.kv.open_sessions().unwrap().len(), 2);
    let first = JournalSession {
        next_page: 3,
        last_root: [2; 32],
        ..first
    };
    let page = append(&world, &first, 3, "B");
    assert_eq!(outcomes(world.ok(page)), [JournalOutcome::Kept]);

    // Closing one session leaves the other registered.
    for session in [&first, &second] {
        let journal = world
            .kv
            .source(&shared_source())
            .unwrap()
            .unwrap()
            .journal
            .unwrap();
        assert!(journal.sessions().any(|open| open == session.session));
        world.ok(Command::CloseSession {
            session: session.session,
            fence: session.fence,
            reason: "done".into(),
        });
    }
    let journal = world
        .kv
        .source(&shared_source())
        .unwrap()
        .unwrap()
        .journal
        .unwrap();
    assert_eq!(journal.sessions().count(), 0);
    assert!(world.kv.open_sessions().unwrap().is_empty());
}

#[test]
fn each_member_has_its_own_spool_record() {
    let mut world = world();
    let spool_owners = |world: &World| -> Vec<String> {
        let journal = world
            .kv
            .source(&shared_source())
            .unwrap()
            .unwrap()
            .journal
            .unwrap();
        journal
            .tails
            .iter()
            .map(|spool| spool.agent.to_string())
            .collect()
    };
    world.ok(mark_spool(1, "web1", true));
    world.ok(mark_spool(2, "web2", true));
    assert_eq!(spool_owners(&world), ["web1", "web2"]);
    // Only the agent that registered a mark can remove it.
    world.ok(mark_spool(1, "web2", false));
    assert_eq!(spool_owners(&world), ["web1", "web2"]);
    world.ok(mark_spool(1, "web1", false));
    assert_eq!(spool_owners(&world), ["web2"]);
    // A former member may still have WAL that was reported as archived, and can report when its spool is empty.
    world.ok(put(&[]));
    assert_eq!(spool_owners(&world), ["web2"]);
    world.refused(ErrorKind::Denied, mark_spool(3, "web2", true));
    world.ok(mark_spool(2, "web2", false));
    assert!(spool_owners(&world).is_empty());
}

#[test]
fn removing_a_member_ends_its_sessions_at_once() {
    let mut world = world();
    let owner = journal_session(world.ok(open_journal(1, "web1")));
    let member = journal_session(world.ok(open_journal(2, "web2")));
    world.ok(job(3, "web2"));
    world.ok(start(3));
    let Reply::Session { session, .. } = world.ok(open(3, "web2")) else {
        panic!("no session");
    };
    // Applying the same member list ends no session.
    world.ok(put(&["web2"]));
    assert_eq!(world.kv.open_sessions().unwrap().len(), 3);
    world.ok(put(&["web3"]));
    let remaining = world.kv.open_sessions().unwrap();
    assert_eq!(
        remaining.iter().map(|remaining| remaining.id).collect::<Vec<_>>(),
        [owner.session]
    );
    let page = append(&world, &member, 1, "A");
    world.refused(ErrorKind::Fenced, page);
    let late = commit(session.id, session.fence, world.index);
    world.refused(ErrorKind::Fenced, late);
    world.refused(ErrorKind::Denied, open_journal(4, "web2"));
    world.ok(finish(JobId([3; 16]), JobState::Failed));
    world.refused(ErrorKind::Denied, job(4, "web2"));
    world.ok(job(4, "web3"));
    let page = append(&world, &owner, 1, "A");
    world.ok(page);
}

/// `PostgresSpec` as written by versions without members.
#[derive(serde::Serialize)]
struct EarlierSpec {
    cluster: Name,
    fast_checkpoint: bool,
}

#[test]
fn settings_of_an_earlier_version_have_no_members() {
    let earlier = EarlierSpec {
        cluster: name("main"),
        fast_checkpoint: true,
    };
    let bytes = crate::kv::encode(&earlier).unwrap();
    let decoded: PostgresSpec = crate::kv::decode(&bytes).unwrap();
    assert_eq!(decoded.members, Vec::<Name>::new());
    assert_eq!(crate::kv::encode(&decoded).unwrap(), bytes);
}

#[test]
fn a_retry_is_deduplicated_even_if_it_selects_another_member() {
    let mut world = world();
    let request = Some(RequestId([7; 16]));
    let Reply::Job(first) = world.propose(Actor::System, request, job(1, "web1")) else {
        panic!("no job");
    };
    let Reply::Job(again) = world.propose(Actor::System, request, job(2, "web2")) else {
        panic!("not the same request");
    };
    assert_eq!((again.id, &again.agent), (first.id, &first.agent));
}
