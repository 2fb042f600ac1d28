//! Tests of extra backups: when they start, and how they affect the schedule and retention.

use super::*;
use crate::{
    catalog::{
        NewFile, NewPage,
        model::{Now, PolicyChange, PostgresSpec, Snapshot, Source, WalRange},
    },
    policies::Policies,
    replay,
    retention::retention,
    scheduling::{forecast_schedule, newest_restorable},
};

const MINUTE: u64 = 60_000;
const SEGMENT_BYTES: u64 = 16 << 20;
const DAILY: &str = r#""schedule":"0 23 * * *""#;

/// A catalog with one PostgreSQL source that has `max_replay` and the policy `p`. It is just after midnight.
struct Database {
    world: World,
    jobs: u8,
    /// The number of the segment that the server is writing.
    segment: u64,
}

fn segment_name(number: u64) -> String {
    format!("00000001{number:016X}")
}

impl Database {
    fn new(policy: &str) -> Self {
        let mut database = Self {
            world: World::new(),
            jobs: 0,
            segment: 1,
        };
        database.put_policy(policy);
        database.world.ok(Command::PutSource {
            source: source(),
            document: "{}".into(),
            files: None,
            postgres: Some(PostgresSpec {
                cluster: name("main"),
                fast_checkpoint: true,
                members: Vec::new(),
                streaming: None,
                method: Default::default(),
                options: r#"{"max_replay":"64MiB"}"#.into(),
            }),
            limits: HostLimits::default(),
            policy: PolicyChange::Is(name("p")),
        });
        database
    }

    fn put_policy(&mut self, settings: &str) {
        self.world.ok(Command::PutPolicy {
            name: name("p"),
            document: format!(r#"{{"kind":"Policy","name":"p",{settings}}}"#),
            time_zone: "UTC".into(),
        });
    }

    fn pass(&mut self, millis: u64) {
        (self.world.time, self.world.elapsed) = (self.world.time + millis, millis);
        self.world.ok(Command::Tick { free: None });
    }

    fn record(&self) -> Source {
        self.world.kv.source(&source()).unwrap().unwrap()
    }

    fn base(&self) -> Snapshot {
        replay::base(&self.world.kv, &self.record()).unwrap().unwrap()
    }

    /// Archives a segment that takes 100 bytes in the store.
    fn archive(&mut self) {
        let Reply::Journal {
            session,
            next_page,
            last_root,
        } = self.world.ok(Command::OpenJournal {
            session: SessionId(u128::from(self.segment).to_be_bytes()),
            source: source(),
            agent: name("web1"),
            incarnation: 1,
            system_id: 7,
        })
        else {
            panic!("the journal was not opened");
        };
        self.world
            .ok(register(session.id, session.fence, self.segment as u8));
        let page = NewPage {
            id: SnapshotId(u128::from(next_page).to_be_bytes()),
            number: next_page,
            root_hash: [next_page as u8; 32],
            root_len: 10,
            previous: last_root,
            files: vec![NewFile {
                name: segment_name(self.segment),
                len: SEGMENT_BYTES,
                content: [1; 32],
                written_at: 0,
            }],
        };
        self.world.ok(Command::AppendJournal {
            session: session.id,
            fence: session.fence,
            as_of_index: self.world.index,
            page,
        });
        self.segment += 1;
    }

    /// Starts a backup, and returns the command that commits it as an increment.
    fn start(&mut self, is_extra: bool) -> Command {
        self.jobs += 1;
        let (job, source, agent) = (JobId([self.jobs; 16]), source(), name("web1"));
        self.world.ok(if is_extra {
            Command::RunExtraBackup { job, source, agent }
        } else {
            Command::RunPlanned {
                job,
                source,
                agent,
                planned: self.world.time,
            }
        });
        self.world.ok(Command::StartJob { job, attempt: 1 });
        self.world.ok(open(self.jobs, 1));
        let mut command = commit(SessionId(job.0), self.world.index, self.world.index);
        if let Command::CommitSnapshot { snapshot, .. } = &mut command {
            snapshot.is_increment = true;
            snapshot.wal = Some(WalRange {
                first: segment_name(self.segment),
                last: segment_name(self.segment),
                stop_lsn: self.segment * SEGMENT_BYTES + 100,
            });
        }
        command
    }

    fn finish(&mut self, state: JobState) {
        self.world.ok(finish(JobId([self.jobs; 16]), state));
    }

    /// Takes a backup a minute later, after `adjust` has changed its report.
    fn back_up_with(&mut self, is_extra: bool, adjust: fn(&mut crate::catalog::NewSnapshot)) {
        self.pass(MINUTE);
        let mut command = self.start(is_extra);
        if let Command::CommitSnapshot { snapshot, .. } = &mut command {
            adjust(snapshot);
        }
        self.world.ok(command);
        self.finish(JobState::Succeeded);
        self.archive();
    }

    fn back_up(&mut self, is_extra: bool) {
        self.back_up_with(is_extra, |_| {});
    }

    fn may_start(&self) -> bool {
        let (kv, now) = (&self.world.kv, self.world.time);
        let pace = replay::pace(
            kv,
            &Policies::read(kv).unwrap(),
            &self.record(),
            &self.base(),
            now,
        );
        pace.unwrap().is_some_and(|pace| pace.may_start)
    }

    /// The sequence numbers of the snapshots that retention would keep.
    fn retained(&self) -> Vec<u64> {
        let kv = &self.world.kv;
        let now = Now {
            date: self.world.time,
            counted: kv.counted_time().unwrap(),
        };
        let policies = Policies::read(kv).unwrap();
        let plan = retention(kv, &source(), policies.get(&name("p")).unwrap(), now).unwrap();
        let retained = plan.fates.iter().filter(|decision| !decision.stays.is_empty());
        retained.map(|decision| decision.snapshot.sequence).collect()
    }
}

#[test]
fn segments_that_a_timeout_closes_do_not_count_as_full() {
    let mut database = Database::new(DAILY);
    database.back_up(false);
    let mut wal_after = |interval: u64| {
        for _ in 0..10 {
            database.pass(interval);
            database.archive();
        }
        let wal = replay::wal_since(&database.world.kv, &database.base(), 4 * SEGMENT_BYTES);
        wal.unwrap().bytes()
    };
    assert!(wal_after(MINUTE) < SEGMENT_BYTES);
    assert_eq!(wal_after(1000), 10 * SEGMENT_BYTES);
}

#[test]
fn extra_backups_yield_to_the_schedule_and_pause_after_a_failure() {
    let mut database = Database::new(DAILY);
    database.back_up(false);
    let schedule = database.world.kv.source_plan(&source()).unwrap().unwrap();
    assert!(database.may_start());
    database.back_up(true);
    assert!(!database.may_start());
    database.pass(MINUTE);
    assert!(database.may_start());

    database.start(true);
    database.finish(JobState::Failed);
    database.pass(9 * MINUTE);
    assert!(!database.may_start());
    database.pass(MINUTE);
    assert!(database.may_start());
    let mut later = database.world.kv.source_plan(&source()).unwrap().unwrap();
    assert!(later.extra_run.take().is_some());
    assert_eq!(later, schedule);

    for policy in [
        r#""keep":{"last":1}"#,
        r#""schedule":"0 23 * * *","window":"22:00-23:30""#,
    ] {
        database.put_policy(policy);
        assert!(!database.may_start(), "{policy}");
    }
    database.put_policy(DAILY);
    database.pass(23 * 60 * MINUTE);
    assert!(!database.may_start(), "the scheduled run is due");
}

#[test]
fn extra_backups_do_not_postpone_an_adaptive_schedule() {
    let mut database = Database::new(r#""adaptive":{"min":"10m","max":"10m"}"#);
    database.back_up(false);
    let due_at = database.world.time + 10 * MINUTE;
    (0..5).for_each(|_| database.back_up(true));
    let kv = &database.world.kv;
    let policies = Policies::read(kv).unwrap();
    let forecast = forecast_schedule(kv, &policies, &database.record(), database.world.time).unwrap();
    assert_eq!(forecast.unwrap().run.unwrap().planned, due_at);
}

#[test]
fn extra_snapshots_are_thinned_and_displace_nothing() {
    let mut database = Database::new(&format!(r#"{DAILY},"keep":{{"last":2,"at_least":1}}"#));
    (1..=3).for_each(|_| database.back_up(false));
    database.back_up(true);
    database.back_up_with(true, |snapshot| snapshot.is_increment = false);
    database.back_up(true);
    // A segment is lost before snapshot 7.
    database.segment += 1;
    (7..=12).for_each(|_| database.back_up(true));
    assert_eq!(database.retained(), [12, 11, 10, 7, 5, 3, 2]);

    database.pass(25 * 60 * MINUTE);
    database.back_up_with(false, |snapshot| snapshot.is_increment = false);
    assert_eq!(database.retained(), [13, 7, 3]);
    database.back_up(false);
    assert_eq!(database.retained(), [14, 13]);
}

#[test]
fn an_increment_that_missed_a_change_is_no_base() {
    let mut database = Database::new(&format!(
        r#"{DAILY},"keep":{{"last":1,"at_least":1,"recovery":"1h"}}"#
    ));
    (1..=3).for_each(|_| database.back_up(false));
    database.pass(120 * MINUTE);
    database.back_up_with(false, |snapshot| {
        (snapshot.is_increment, snapshot.found_missed_changes) = (false, true);
    });
    database.world.ok(Command::AcceptChange { source: source() });
    assert_eq!(database.retained(), [4, 1]);

    for number in [4, 1] {
        database.world.ok(Command::DeleteSnapshot {
            snapshot: SnapshotId([number; 16]),
            undo_ms: MINUTE,
        });
    }
    let (kv, record) = (&database.world.kv, database.record());
    assert_eq!(record.snapshots, 2);
    assert_eq!(newest_restorable(kv, &record).unwrap(), None);
    assert_eq!(replay::base(kv, &record).unwrap(), None);
}

#[test]
fn the_preview_of_a_shorter_window_has_the_wal_that_then_expires() {
    use crate::retention::{
        preview::{Changes, preview},
        wal::expired_wal,
    };
    let settings = |days: u32| format!(r#"{DAILY},"keep":{{"last":100,"recovery":"{days}d"}}"#);
    let mut database = Database::new(&settings(30));
    for _ in 0..10 {
        database.pass(24 * 60 * MINUTE);
        database.back_up(false);
        database.archive();
    }
    let now = Now {
        date: database.world.time,
        counted: database.world.kv.counted_time().unwrap(),
    };
    let document = format!(r#"{{"kind":"Policy","name":"p",{}}}"#, settings(1));
    let changes = Changes {
        policies: vec![holdfast_policy::Policy::from_json(&document).unwrap()],
        ..Changes::default()
    };
    let affected = preview(&database.world.kv, changes, now).unwrap();
    let deletions = &affected[&source()];

    database.put_policy(&settings(1));
    let kv = &database.world.kv;
    let policies = Policies::read(kv).unwrap();
    let expiry = expired_wal(kv, &database.record(), policies.get(&name("p")).unwrap(), now);
    let files = expiry.unwrap().unwrap().files;
    assert!(!files.is_empty() && deletions.snapshots.is_empty());
    assert_eq!(deletions.journal_files, files.len() as u64);
    assert_eq!(deletions.pages.len(), files.len());
    assert_eq!(
        deletions.before.recoverable_from,
        deletions.before.oldest_snapshot
    );
    assert!(deletions.after.recoverable_from > deletions.before.recoverable_from);
}
