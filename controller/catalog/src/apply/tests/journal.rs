//! Tests of journals: page order, conflicting file contents, spool records and resets.

use super::*;
use crate::{
    NewFile, NewPage,
    model::{JournalOutcome, PostgresSpec},
};
use JournalOutcome::{Divergent, Kept, There};
use holdfast_core::Generation;

const SYSTEM_ID: u64 = 77;

/// A catalog whose source is a PostgreSQL source.
fn world() -> World {
    let mut world = World::new();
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
    world
}

fn open_journal(n: u8, system_id: u64) -> Command {
    Command::OpenJournal {
        session: SessionId([n; 16]),
        source: source(),
        agent: name("web1"),
        incarnation: 1,
        system_id,
    }
}

/// Unpacks the reply to `OpenJournal`: session, fence, next page number and last root hash.
fn journal_reply(reply: Reply) -> (SessionId, u64, u64, [u8; 32]) {
    match reply {
        Reply::Journal {
            session,
            next_page,
            last_root,
        } => (session.id, session.fence, next_page, last_root),
        other => panic!("{other:?}"),
    }
}

/// Builds a page that follows the root hash `previous`. Each file is a name and a byte that stands for its content.
fn page(number: u64, previous: [u8; 32], files: &[(&str, u8)]) -> NewPage {
    let new_file = |(name, content): &(&str, u8)| NewFile {
        written_at: 0,
        name: (*name).into(),
        len: 16,
        content: [*content; 32],
    };
    NewPage {
        id: SnapshotId([100 + number as u8; 16]),
        number,
        root_hash: [number as u8; 32],
        root_len: 10,
        previous,
        files: files.iter().map(new_file).collect(),
    }
}

fn append(session: SessionId, fence: u64, as_of_index: u64, page: NewPage) -> Command {
    Command::AppendJournal {
        session,
        fence,
        as_of_index,
        page,
    }
}

fn outcomes(reply: Reply) -> Vec<JournalOutcome> {
    match reply {
        Reply::Appended { outcomes, .. } => outcomes,
        other => panic!("{other:?}"),
    }
}

#[test]
fn different_content_under_an_existing_name_is_stored_as_divergent() {
    let mut world = world();
    let (session, fence, next, last) = journal_reply(world.ok(open_journal(1, SYSTEM_ID)));
    assert_eq!((next, last), (1, [0; 32]));
    let first = page(
        1,
        last,
        &[("00000001000000000000000A", 1), ("00000002.history", 2)],
    );
    let index = world.index;
    assert_eq!(
        outcomes(world.ok(append(session, fence, index, first.clone()))),
        [Kept, Kept]
    );
    // A retry after a lost reply changes nothing.
    let before = world.without_clock();
    assert_eq!(
        outcomes(world.ok(append(session, fence, index, first))),
        [Kept, Kept]
    );
    assert!(world.without_clock() == before);
    let second = page(
        2,
        [1; 32],
        &[("00000001000000000000000A", 1), ("00000002.history", 3)],
    );
    let index = world.index;
    assert_eq!(
        outcomes(world.ok(append(session, fence, index, second))),
        [There, Divergent]
    );
    let file = world
        .kv
        .journal_file(&source(), Generation::FIRST, "00000002.history")
        .unwrap()
        .unwrap();
    assert_eq!((file.content, file.page), ([2; 32], SnapshotId([101; 16])));
    assert_eq!(file.divergent.len(), 1);
    let journal = world.kv.source(&source()).unwrap().unwrap().journal.unwrap();
    assert_eq!((journal.files, journal.bytes, journal.divergent), (2, 32, 1));
    assert_eq!((journal.next_page, journal.last_root), (3, [2; 32]));
    let files = world
        .kv
        .journal_files(&source(), Generation::FIRST, None, 10)
        .unwrap()
        .items;
    let names: Vec<_> = files.into_iter().map(|file| file.name).collect();
    assert_eq!(names, ["00000001000000000000000A", "00000002.history"]);
}

#[test]
fn pages_must_be_consecutive_and_from_one_cluster() {
    let mut world = world();
    let (session, fence, ..) = journal_reply(world.ok(open_journal(1, SYSTEM_ID)));
    let index = world.index;
    for bad in [page(2, [0; 32], &[("A", 1)]), page(1, [9; 32], &[("A", 1)])] {
        world.refused(ErrorKind::Fenced, append(session, fence, index, bad));
    }
    for bad in [
        page(1, [0; 32], &[]),
        page(1, [0; 32], &[("A", 1), ("A", 1)]),
        page(1, [0; 32], &[("", 1)]),
        page(1, [0; 32], &[("../A", 1)]),
        page(1, [0; 32], &[(".A", 1)]),
        page(1, [0; 32], &[(&"A".repeat(65), 1)]),
    ] {
        world.refused(ErrorKind::Invalid, append(session, fence, index, bad));
    }
    let future_index = index + 100;
    world.refused(
        ErrorKind::Invalid,
        append(session, fence, future_index, page(1, [0; 32], &[("A", 1)])),
    );
    // The journal is still empty, so a first attempt with the wrong cluster does not bind it.
    let _ = journal_reply(world.ok(open_journal(2, SYSTEM_ID + 1)));
    // The same agent opens the journal again, as after a restart. This ends its previous session.
    let (new_session, new_fence, ..) = journal_reply(world.ok(open_journal(3, SYSTEM_ID)));
    let index = world.index;
    world.refused(
        ErrorKind::Fenced,
        append(session, fence, index, page(1, [0; 32], &[("A", 1)])),
    );
    world.ok(append(
        new_session,
        new_fence,
        index,
        page(1, [0; 32], &[("A", 1)]),
    ));
    world.refused(ErrorKind::Conflict, open_journal(4, SYSTEM_ID + 1));
    // A source with a journal cannot be deleted.
    world.refused(ErrorKind::Conflict, Command::DeleteSource { source: source() });
}

#[test]
fn backup_and_journal_sessions_of_one_source_run_concurrently() {
    let mut world = world();
    let (journal, journal_fence, ..) = journal_reply(world.ok(open_journal(9, SYSTEM_ID)));
    let (backup, backup_fence, _) = world.session(1);
    let index = world.index;
    world.refused(
        ErrorKind::Invalid,
        append(backup, backup_fence, index, page(1, [0; 32], &[("A", 1)])),
    );
    world.ok(append(
        journal,
        journal_fence,
        index,
        page(1, [0; 32], &[("A", 1)]),
    ));
    world.ok(commit(backup, backup_fence, index));
    let stored = world.kv.source(&source()).unwrap().unwrap();
    assert_eq!(stored.journal.unwrap().open_session, Some(journal));
}

#[test]
fn exclusive_gc_ends_journal_sessions_and_refuses_new_ones() {
    let mut world = world();
    let (session, fence, ..) = journal_reply(world.ok(open_journal(1, SYSTEM_ID)));
    let Reply::Gc { fence: gc } = world.ok(Command::GcBegin) else {
        panic!("garbage collection did not start");
    };
    let index = world.index;
    world.refused(
        ErrorKind::Fenced,
        append(session, fence, index, page(1, [0; 32], &[("A", 1)])),
    );
    world.refused(ErrorKind::Unavailable, open_journal(2, SYSTEM_ID));
    world.ok(Command::GcEnd { fence: gc });
    world.ok(open_journal(2, SYSTEM_ID));
}

#[test]
fn a_page_that_was_checked_before_a_deletion_is_checked_again() {
    let mut world = world();
    let (session, fence, job) = world.session(1);
    world.ok(register(session, fence, 1));
    world.ok(Command::CancelJob { job });
    let checked = world.index;
    let Reply::Gc { fence: gc } = world.ok(Command::GcBegin) else {
        panic!("garbage collection did not start");
    };
    world.ok(Command::GcDelete {
        fence: gc,
        packs: vec![PackId([1; 32])],
    });
    world.ok(Command::GcEnd { fence: gc });
    let (session, fence, ..) = journal_reply(world.ok(open_journal(2, SYSTEM_ID)));
    world.refused(
        ErrorKind::Conflict,
        append(session, fence, checked, page(1, [0; 32], &[("A", 1)])),
    );
    let index = world.index;
    world.ok(append(session, fence, index, page(1, [0; 32], &[("A", 1)])));
}

/// Returns the command that adds (`is_open`) or removes the spool record with mark `n`.
fn mark_spool(n: u8, system_id: u64, is_open: bool) -> Command {
    Command::MarkTail {
        source: source(),
        agent: name("web1"),
        incarnation: 1,
        system_id,
        mark: [n; 16],
        is_open,
    }
}

#[test]
fn a_spool_record_is_removed_only_by_its_own_mark() {
    let mut world = world();
    let marks = |world: &World| -> Vec<u8> {
        let journal = world.kv.source(&source()).unwrap().unwrap().journal.unwrap();
        journal.tails.iter().map(|spool| spool.mark[0]).collect()
    };
    world.ok(mark_spool(1, SYSTEM_ID, true));
    assert_eq!(marks(&world), [1]);
    // The journal is now bound to the PostgreSQL cluster. While it is empty, only the agent with the spool can change
    // that.
    world.refused(ErrorKind::Conflict, open_journal(1, SYSTEM_ID + 1));
    world.refused(ErrorKind::Conflict, Command::DeleteSource { source: source() });
    world.ok(mark_spool(2, SYSTEM_ID, true));
    assert_eq!(marks(&world), [2]);
    // A delayed removal of the old mark changes nothing.
    world.ok(mark_spool(1, SYSTEM_ID, false));
    assert_eq!(marks(&world), [2]);
    world.ok(mark_spool(2, SYSTEM_ID, false));
    assert_eq!(marks(&world), Vec::<u8>::new());
    world.ok(mark_spool(3, SYSTEM_ID, true));
    let (session, fence, next, last) = journal_reply(world.ok(open_journal(1, SYSTEM_ID)));
    let index = world.index;
    world.ok(append(session, fence, index, page(next, last, &[("a", 1)])));
    world.refused(ErrorKind::Conflict, mark_spool(4, SYSTEM_ID + 1, true));
    assert_eq!(marks(&world), [3]);
}

#[test]
fn an_agent_can_register_a_spool_again_after_it_was_given_up() {
    let mut world = world();
    let marks = |world: &World| -> Vec<u8> {
        let journal = world.kv.source(&source()).unwrap().unwrap().journal.unwrap();
        journal.tails.iter().map(|spool| spool.mark[0]).collect()
    };
    let give_up = |mark: u8| Command::GiveUpTails {
        source: source(),
        agent: name("web1"),
        marks: vec![[mark; 16]],
    };
    world.ok(mark_spool(1, SYSTEM_ID, true));
    world.refused(ErrorKind::NotFound, give_up(2));
    assert_eq!(marks(&world), [1], "the mark belongs to another spool");
    world.ok(give_up(1));
    assert_eq!(marks(&world), Vec::<u8>::new());
    for _ in 0..2 {
        world.ok(mark_spool(1, SYSTEM_ID, true));
        assert_eq!(marks(&world), [1]);
    }
}

#[test]
fn a_reset_starts_a_new_journal_and_keeps_old_files_until_pruned() {
    const NAME: &str = "00000001000000000000000A";
    let mut world = world();
    let (old_session, old_fence, ..) = journal_reply(world.ok(open_journal(1, SYSTEM_ID)));
    world.ok(append(
        old_session,
        old_fence,
        world.index,
        page(1, [0; 32], &[(NAME, 1)]),
    ));
    assert_eq!(
        world.ok(Command::ResetJournal { source: source() }),
        Reply::Count(1)
    );
    assert!(world.kv.open_sessions().unwrap().is_empty());

    let (session, fence, next, last) = journal_reply(world.ok(open_journal(2, SYSTEM_ID + 1)));
    let same_name_page = NewPage {
        number: next,
        ..page(2, last, &[(NAME, 2)])
    };
    assert_eq!(
        outcomes(world.ok(append(session, fence, world.index, same_name_page))),
        [Kept]
    );
    let contents = |world: &World| {
        [0, 1].map(|generation| {
            let files = world
                .kv
                .journal_files(&source(), Generation(generation), None, 10)
                .unwrap();
            files.items.iter().map(|file| file.content[0]).collect::<Vec<_>>()
        })
    };
    assert_eq!(contents(&world), [vec![1], vec![2]]);
    assert_eq!(world.kv.closed_journals(&source()).unwrap().len(), 1);

    world.ok(Command::PruneJournal {
        source: source(),
        generation: Generation::FIRST,
        files: vec![NAME.into()],
        history: world.kv.history_hash(&source()).unwrap(),
    });
    assert_eq!(contents(&world), [vec![], vec![2]]);
    assert!(world.kv.closed_journals(&source()).unwrap().is_empty());
}
