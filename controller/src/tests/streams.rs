//! Tests of journals with streams: the required cluster level, range entries, retention, and the deletion of their
//! sources.

use super::*;
use crate::{
    catalog::{
        NewFile, NewPage,
        model::{
            Journal, JournalMode, Now, Peer, PolicyChange, PostgresSpec, RosterChange, Source, SourceSpec,
            Streaming,
        },
    },
    policies::Policies,
    retention::streams::expired_ranges,
    scheduling::forecast_schedule,
};
use holdfast_core::{StreamId, StreamPosition, StreamRange};

const DAY: u64 = 24 * 3_600_000;
const SEGMENT: &str = "000000010000000000000001";

fn put_spec(kind: &str, journal: Option<JournalMode>) -> Command {
    Command::PutSourceSpec {
        source: source(),
        document: "{}".into(),
        spec: SourceSpec {
            kind: name(kind),
            settings: "{}".into(),
            members: Vec::new(),
            journal,
        },
        limits: HostLimits::default(),
        policy: PolicyChange::Standard,
    }
}

fn put_logs() -> Command {
    put_spec("logs", Some(JournalMode::Only))
}

fn put_postgres(streaming: Option<Streaming>) -> Command {
    Command::PutSource {
        source: source(),
        document: "{}".into(),
        files: None,
        postgres: Some(PostgresSpec {
            cluster: name("main"),
            fast_checkpoint: true,
            members: Vec::new(),
            streaming,
            method: Default::default(),
            options: String::new(),
        }),
        limits: HostLimits::default(),
        policy: PolicyChange::Keep,
    }
}

/// Opens the journal in session number `n`. `system_id` is PostgreSQL's system identifier, or 0 if there is none.
fn open_journal(n: u64, system_id: u64) -> Command {
    Command::OpenJournal {
        session: SessionId(u128::from(n).to_be_bytes()),
        source: source(),
        agent: name("web1"),
        incarnation: 1,
        system_id,
    }
}

/// Returns the name of the range entry that starts at offset `10 * n`.
fn entry(n: u64) -> String {
    let range = StreamRange {
        stream: StreamId(1),
        start: 10 * n,
        end: 10 * n + 10,
        last_time: n,
    };
    range.entry_name()
}

/// Operations on the journal of the test source.
trait StreamWorld {
    /// A catalog whose source was created by `put`, and therefore has the standard policy.
    fn with_source(put: Command) -> Self;
    fn followed(&self) -> Source;
    fn stream_journal(&self) -> Journal;
    fn pass_days(&mut self, days: u64);
    /// Opens the journal, and returns the command that appends one file with new content. `system_id` is PostgreSQL's
    /// system identifier, or 0 if there is none.
    fn next_page(&mut self, system_id: u64, file: &str) -> Command;
    fn append_file(&mut self, system_id: u64, file: &str);
    /// Applies stream retention once, and returns the names that it deleted.
    fn expire_ranges(&mut self) -> Vec<String>;
}

impl StreamWorld for World {
    fn with_source(put: Command) -> Self {
        let mut world = Self::new();
        world.ok(Command::DeleteSource { source: source() });
        world.ok(put);
        world
    }

    fn followed(&self) -> Source {
        self.kv.source(&source()).unwrap().unwrap()
    }

    fn stream_journal(&self) -> Journal {
        self.followed().journal.unwrap()
    }

    fn pass_days(&mut self, days: u64) {
        (self.time, self.elapsed) = (self.time + days * DAY, days * DAY);
        self.ok(Command::Tick { free: None });
    }

    fn next_page(&mut self, system_id: u64, file: &str) -> Command {
        let Reply::Journal {
            session,
            next_page,
            last_root,
        } = self.ok(open_journal(self.index, system_id))
        else {
            panic!("the journal was not opened");
        };
        let page = NewPage {
            id: SnapshotId(u128::from(next_page).to_be_bytes()),
            number: next_page,
            root_hash: [next_page as u8; 32],
            root_len: 10,
            previous: last_root,
            files: vec![NewFile {
                name: file.into(),
                len: 16,
                content: [next_page as u8; 32],
                written_at: 0,
            }],
        };
        Command::AppendJournal {
            session: session.id,
            fence: session.fence,
            as_of_index: self.index,
            page,
        }
    }

    fn append_file(&mut self, system_id: u64, file: &str) {
        let append = self.next_page(system_id, file);
        self.ok(append);
    }

    fn expire_ranges(&mut self) -> Vec<String> {
        let policies = Policies::read(&self.kv).unwrap();
        let plan = self.kv.source_plan(&source()).unwrap();
        let policy = plan.and_then(|plan| policies.get(&plan.policy));
        let now = Now {
            date: self.time,
            counted: self.kv.counted_time().unwrap(),
        };
        let Some(plan) = expired_ranges(&self.kv, &self.followed(), policy, now).unwrap() else {
            return Vec::new();
        };
        self.ok(Command::PruneJournal {
            source: source(),
            generation: plan.generation,
            files: plan.files.clone(),
            history: plan.history,
        });
        plan.files
    }
}

#[test]
fn entries_of_level_1_are_replayed_by_its_rules() {
    let mut world = World::new();
    world.ok(Command::Roster(RosterChange::Form {
        name: name("ctl1"),
        founder: Peer {
            id: 1,
            address: "ctl1:7443".into(),
            key: name("key1"),
        },
        site: name("site1"),
        level: 1,
        time_zone: "UTC".into(),
    }));
    world.ok(put_postgres(None));
    // A leader of an earlier release can propose any file name. At cluster level 1, the members record a range entry as
    // WAL.
    let append = world.next_page(7, &entry(0));

    world.ok(append);
    assert_eq!(world.stream_journal().last_file, entry(0));
    world.ok(Command::Roster(RosterChange::Upgrade { level: 2 }));
    world.ok(Command::Roster(RosterChange::Upgrade { level: 1 }));
    world.ok(put_postgres(Some(Streaming::Sync)));
    assert!(world.followed().is_followed());
}

#[test]
fn postgres_range_entries_do_not_count_as_archiving_progress() {
    let mut world = World::with_source(put_postgres(Some(Streaming::Async)));
    world.append_file(7, SEGMENT);
    let archived_at = world.time;
    world.pass_days(1);
    // The second append has different content under the same name. Its system identifier is 0, as from an agent whose
    // server is down.
    world.append_file(7, &entry(0));
    world.append_file(0, &entry(0));
    let journal = world.stream_journal();
    assert_eq!(
        (journal.last_file.as_str(), journal.last_at),
        (SEGMENT, archived_at)
    );
    assert_eq!(
        (
            journal.system_id,
            journal.files,
            journal.divergent,
            journal.refused
        ),
        (7, 2, 0, None)
    );
    let malformed = world.next_page(7, "s.1");
    world.refused(ErrorKind::Invalid, malformed);
    // A different system identifier is refused.
    world.refused(ErrorKind::Conflict, open_journal(1000, 8));
}

#[test]
fn a_reset_keeps_the_record_of_a_journal_that_has_only_a_tail() {
    let mut world = World::with_source(put_postgres(Some(Streaming::Async)));
    world.ok(open_journal(1000, 7));
    world.ok(Command::ResetJournal { source: source() });
    assert_eq!(world.kv.closed_journals(&source()).unwrap().len(), 1);
}

#[test]
fn a_journal_only_source_refuses_wal_and_backups() {
    let mut world = World::with_source(put_logs());
    world.refused(ErrorKind::Invalid, open_journal(1000, 7));
    world.append_file(0, &entry(0));
    let wal = world.next_page(0, SEGMENT);
    world.refused(ErrorKind::Invalid, wal);
    assert_eq!(world.stream_journal().last_file, entry(0));
    world.refused(ErrorKind::Invalid, create_job(1));
    world.refused(ErrorKind::Invalid, Command::ResetJournal { source: source() });
    let policies = Policies::read(&world.kv).unwrap();
    assert!(
        forecast_schedule(&world.kv, &policies, &world.followed(), world.time)
            .unwrap()
            .is_none()
    );
    for other in [put_spec("redis", None), put_postgres(None)] {
        world.refused(ErrorKind::Conflict, other);
    }
}

#[test]
fn a_continuous_source_records_positions_and_can_stop_being_followed() {
    let mut world = World::with_source(put_spec("redis", Some(JournalMode::Continuous)));
    world.append_file(0, &entry(0));
    let position = Some(StreamPosition {
        stream: StreamId(1),
        offset: 5,
    });
    let (session, fence, job) = world.session(1);
    let mut command = commit(session, fence, world.index);
    if let Command::CommitSnapshot { snapshot, .. } = &mut command {
        snapshot.position = position;
    }
    assert!(matches!(world.ok(command), Reply::Snapshot(snapshot) if snapshot.position == position));
    world.ok(finish(job, JobState::Succeeded));
    world.refused(ErrorKind::Conflict, put_spec("redis", Some(JournalMode::Only)));
    world.ok(put_spec("redis", None));
    assert!(!world.followed().is_followed());
    world.append_file(0, &entry(1));
    // The stream after the only snapshot is retained, however old both are.
    world.pass_days(100);
    world.append_file(0, &entry(2));
    assert!(world.expire_ranges().is_empty());
}

#[test]
fn recorded_logs_expire_after_the_window_and_the_undo_period() {
    let mut world = World::with_source(put_logs());
    for n in 0..3 {
        world.append_file(0, &entry(n));
        world.pass_days(10);
    }
    // The standard window is 14 days, and the newest entry is 20 days younger than the first.
    world.pass_days(100);
    assert!(world.expire_ranges().is_empty());
    world.append_file(0, &entry(3));
    world.ok(Command::PutPolicy {
        name: name("standard"),
        document: r#"{"kind":"Policy","name":"standard","keep":{"last":1,"recovery":"110d"}}"#.into(),
        time_zone: "UTC".into(),
    });
    world.pass_days(6);
    assert!(world.expire_ranges().is_empty());
    world.pass_days(1);
    assert_eq!(world.expire_ranges(), [entry(0), entry(1)]);
    let expired = world.stream_journal().expired.unwrap();
    assert_eq!((expired.before.offset, expired.until), (20, 1));
}

#[test]
fn a_deleted_source_keeps_its_stream_for_the_undo_period() {
    let mut world = World::with_source(put_logs());
    world.append_file(0, &entry(0));
    let delete = || Command::DeleteSource { source: source() };
    let by_admin = |world: &mut World| world.propose(Actor::Admin(name("alice")), None, delete());
    assert!(
        matches!(by_admin(&mut world), Reply::Deleted { undo_until } if undo_until == world.time + 7 * DAY)
    );
    assert!(!world.followed().is_followed() && world.kv.open_sessions().unwrap().is_empty());
    world.refused(ErrorKind::NotFound, open_journal(1000, 0));
    world.pass_days(6);
    assert!(world.expire_ranges().is_empty());
    assert!(matches!(world.ok(put_logs()), Reply::Put { changed: true, .. }));
    world.refused(ErrorKind::Conflict, delete());

    by_admin(&mut world);
    world.pass_days(7);
    assert_eq!(world.expire_ranges(), [entry(0)]);
    assert!(matches!(world.ok(delete()), Reply::Deleted { .. }));
    world.ok(Command::GcBeginBeside);
    world.ok(Command::ForgetPages {
        fence: world.index,
        pages: vec![SnapshotId(1_u128.to_be_bytes())],
    });
    assert_eq!(world.ok(delete()), Reply::Done);
    assert_eq!(world.kv.source(&source()).unwrap(), None);
}
