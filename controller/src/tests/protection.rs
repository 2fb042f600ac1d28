//! Tests of protection verdicts and retention over sequences of backups, failures and policy changes.

mod histories;
mod items;

use super::*;
use crate::{
    catalog::{
        kv::Txn,
        model::{FileCount, Findings, Now, PolicyChange, PostgresSpec, Snapshot, Source, SourceSpec},
    },
    health::{
        Protection::{self, *},
        protection::{Copies, Evidence},
    },
    policies::Policies,
    retention::retention,
    scheduling::{forecast_schedule, waits_for_window},
};

const HOUR: u64 = 3_600_000;
const DAILY: &str = r#""schedule":"0 1 * * *""#;
/// The number of files on the second of two disks.
const PHOTO_FILES: u64 = 400;

/// The outcome of a simulated backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum BackupOutcome {
    Complete,
    Partial,
    Unmounted,
    Failed,
}

/// A catalog with one source that has policy `p`. A database source has `web2` as its second member.
struct Scenario {
    world: World,
    is_database: bool,
    is_mounted: bool,
    copies: Copies,
    jobs: u8,
}

impl Scenario {
    fn new(is_database: bool, policy: &str) -> Self {
        let mut world = World::new();
        join(&mut world, "web2", VAULT);
        let mut scenario = Self {
            world,
            is_database,
            is_mounted: true,
            copies: Copies::Complete,
            jobs: 0,
        };
        scenario.put_policy(policy);
        scenario.assign(PolicyChange::Is(name("p")));
        scenario
    }

    fn put_policy(&mut self, settings: &str) {
        self.world.ok(Command::PutPolicy {
            name: name("p"),
            document: format!(r#"{{"kind":"Policy","name":"p",{settings}}}"#),
            time_zone: "UTC".into(),
        });
    }

    fn put(&mut self, source: SourceRef, members: &[&str], policy: PolicyChange) -> Reply {
        self.world.system(Command::PutSource {
            source,
            document: "{}".into(),
            files: (!self.is_database).then(|| FilesSpec {
                roots: vec!["/etc".into(), "/photos".into()],
                ..FilesSpec::default()
            }),
            postgres: self.is_database.then(|| PostgresSpec {
                cluster: name("main"),
                fast_checkpoint: true,
                members: members.iter().copied().map(name).collect(),
                streaming: None,
                method: Default::default(),
                options: String::new(),
            }),
            limits: HostLimits::default(),
            policy,
        })
    }

    fn assign(&mut self, policy: PolicyChange) -> Reply {
        self.put(source(), &["web2"], policy)
    }

    fn source(&self) -> Source {
        self.world.kv.source(&source()).unwrap().unwrap()
    }

    fn snapshots(&self) -> Vec<Snapshot> {
        let mut all = self.world.kv.snapshots_of(&source(), None, 1000).unwrap().items;
        all.retain(|snapshot| snapshot.state == SnapshotState::Visible);
        all
    }

    /// Advances the clock and records deadlines as the scheduler does.
    fn advance_hours(&mut self, hours: u64) {
        self.world.time += hours * HOUR;
        self.world.elapsed = hours * HOUR;
        self.world.ok(Command::Tick { free: None });
        let policies = Policies::read(&self.world.kv).unwrap();
        let forecast = forecast_schedule(&self.world.kv, &policies, &self.source(), self.world.time).unwrap();
        if let Some(deadline) = forecast.and_then(|forecast| forecast.deadline_to_fix) {
            self.world.ok(Command::FixDeadline {
                source: source(),
                deadline,
            });
        }
    }

    fn delete_first_host(&mut self) {
        self.world.system(Command::DeleteAgent {
            agent: name("web1"),
            keep_until: self.world.time + 1000 * HOUR,
            is_chosen: false,
        });
    }

    /// Queues a backup for the first member that still exists.
    fn queue(&mut self) -> Option<(JobId, Name)> {
        let exists = |agent: &&Name| self.world.kv.agent(agent).unwrap().is_some();
        let member = self.source().agents().find(exists)?.clone();
        self.jobs += 1;
        let (job, source, agent) = (JobId([self.jobs; 16]), source(), member.clone());
        self.world.ok(match self.world.kv.source_plan(&source).unwrap() {
            Some(_) => Command::RunPlanned {
                job,
                source,
                agent,
                planned: self.world.time,
            },
            None => Command::CreateJob {
                job,
                source,
                agent,
                work: JobWork::Backup,
                label: None,
            },
        });
        Some((job, member))
    }

    /// Runs a backup that takes `hours` and ends as `run` specifies. Does nothing if the source has no member left.
    fn back_up(&mut self, run: BackupOutcome, hours: u64) {
        let Some((job, member)) = self.queue() else {
            return;
        };
        self.world.ok(Command::StartJob { job, attempt: 1 });
        let mut open = open(self.jobs, 1);
        if let Command::OpenSession { agent, .. } = &mut open {
            *agent = member;
        }
        self.world.ok(open);
        let mut commit = commit(SessionId(job.0), self.world.index, self.world.index);
        self.advance_hours(hours);
        self.world.time += 1;
        if run == BackupOutcome::Failed {
            self.world.ok(finish(job, JobState::Failed));
            return;
        }
        if let Command::CommitSnapshot { snapshot, .. } = &mut commit {
            let is_mounted = run != BackupOutcome::Unmounted || self.is_database;
            // An agent notices a loss only in the first backup after it.
            let is_lost = std::mem::replace(&mut self.is_mounted, is_mounted) && !is_mounted;
            snapshot.partial = run == BackupOutcome::Partial || is_lost;
            snapshot.stats.files = 100 + PHOTO_FILES * u64::from(is_mounted);
            snapshot.file_counts = vec![FileCount {
                path: "/photos".into(),
                files: PHOTO_FILES * u64::from(is_mounted || is_lost),
                is_lost,
            }];
        }
        self.world.ok(commit);
        self.world.ok(finish(job, JobState::Succeeded));
    }

    fn apply_retention(&mut self) {
        let kv = &self.world.kv;
        let now = Now {
            date: self.world.time,
            counted: kv.counted_time().unwrap(),
        };
        let policies = Policies::read(kv).unwrap();
        let decision = retention(kv, &source(), policies.get(&name("p")).unwrap(), now).unwrap();
        // The catalog refuses a retention decision that would delete the last complete snapshot.
        self.world.system(Command::DeleteByPolicy {
            source: source(),
            snapshots: decision.going().map(|snapshot| snapshot.id).collect(),
            history: decision.history,
            undo_ms: HOUR,
        });
    }

    /// Imports the source of another catalog and its snapshots.
    fn take_over(&mut self, old: &Self) {
        let kv = &old.world.kv;
        self.world.elapsed = old.world.time - self.world.time;
        self.world.time = old.world.time;
        self.world.ok(Command::TakeOverSource {
            agent: Box::new(kv.agent(&name("web1")).unwrap().unwrap()),
            is_retired: false,
            source: Box::new(old.source()),
            policy: Some(name("p")),
            findings: Box::new(Findings {
                // The source's unresolved problems, such as lost files. `plan` is its scheduling state.
                shortfall: kv.shortfall(&source()).unwrap(),
                plan: kv.source_plan(&source()).unwrap(),
            }),
        });
        for snapshot in old.snapshots() {
            self.world.ok(Command::TakeBackSnapshot {
                as_of_index: self.world.index,
                snapshot: Box::new(snapshot),
            });
        }
        self.jobs = old.jobs;
    }

    /// The source's protection state now.
    fn state(&self) -> Protection {
        let (kv, source, now) = (&self.world.kv, self.source(), self.world.time);
        let policies = Policies::read(kv).unwrap();
        let forecast = forecast_schedule(kv, &policies, &source, now).unwrap();
        let evidence = Evidence::read(kv, &source, forecast.as_ref(), self.copies.clone(), None).unwrap();
        let (state, reason) = evidence.verdict(now);
        assert_eq!(reason.is_empty(), state == Protected, "{state:?}: {reason}");
        state
    }
}

#[test]
fn only_a_restorable_snapshot_protects() {
    for (is_database, run, expected) in [
        (false, BackupOutcome::Complete, Protected),
        (false, BackupOutcome::Partial, Protected),
        (false, BackupOutcome::Failed, AtRisk),
        (true, BackupOutcome::Complete, Protected),
        (true, BackupOutcome::Partial, AtRisk),
    ] {
        let mut scenario = Scenario::new(is_database, DAILY);
        assert_eq!(scenario.state(), Pending);
        scenario.back_up(run, 0);
        assert_eq!(scenario.state(), expected, "{is_database} {run:?}");
    }
}

#[test]
fn an_edit_that_may_add_data_needs_a_backup() {
    let files = |exclude: &[&str], cross_mounts| Command::PutSource {
        source: source(),
        document: "{}".into(),
        files: Some(FilesSpec {
            roots: vec!["/etc".into()],
            exclude: exclude.iter().map(ToString::to_string).collect(),
            cross_mounts,
            ..FilesSpec::default()
        }),
        postgres: None,
        limits: HostLimits::default(),
        policy: PolicyChange::Keep,
    };
    let other_kind = |kind, settings: &str, document: &str| Command::PutSourceSpec {
        source: source(),
        document: document.into(),
        spec: SourceSpec {
            kind: name(kind),
            settings: settings.into(),
            members: Vec::new(),
            journal: None,
        },
        limits: HostLimits::default(),
        policy: PolicyChange::Keep,
    };
    let mut scenario = Scenario::new(false, DAILY);
    for (edit, expected) in [
        (files(&["*.log"], false), Protected),
        (files(&["*.log", "!a.log"], false), Pending),
        (files(&["*.log"], false), Protected),
        (files(&[], false), Pending),
        (files(&[], true), Pending),
        (other_kind("command", "{}", "{}"), Pending),
        (other_kind("redis", "{}", "{}"), Pending),
        (other_kind("redis", "{}", r#"{"limits":{}}"#), Protected),
        (other_kind("redis", r#"{"instance":"b"}"#, "{}"), Pending),
    ] {
        scenario.back_up(BackupOutcome::Complete, 0);
        assert_eq!(scenario.state(), Protected);
        scenario.world.ok(edit.clone());
        assert_eq!(scenario.state(), expected, "{edit:?}");
    }
}

#[test]
fn a_takeover_resolves_no_problem() {
    let unmount: fn(&mut Scenario) = |old| old.back_up(BackupOutcome::Unmounted, 1);
    let delay: fn(&mut Scenario) = |old| {
        old.advance_hours(31);
        old.put_policy(r#""schedule":"@yearly""#);
    };
    for (problem, has_source) in [(unmount, false), (unmount, true), (delay, false), (delay, true)] {
        let mut old = Scenario::new(false, DAILY);
        old.back_up(BackupOutcome::Complete, 1);
        problem(&mut old);
        let mut new = Scenario::new(false, r#""schedule":"@yearly""#);
        if !has_source {
            new.world.ok(Command::DeleteSource { source: source() });
        }
        new.take_over(&old);
        assert_eq!([old.state(), new.state()], [AtRisk, AtRisk]);
        new.back_up(BackupOutcome::Complete, 1);
        assert_eq!(new.state(), Protected);
    }

    // The old controller's snapshots are newer, but are of a database. They lack the files that the source has on the
    // new controller.
    let (mut old, mut new) = (Scenario::new(true, DAILY), Scenario::new(false, DAILY));
    old.back_up(BackupOutcome::Complete, 1);
    new.take_over(&old);
    assert_eq!(new.state(), Pending);
}

#[test]
fn only_a_backup_clears_an_overdue_state() {
    let mut scenario = Scenario::new(false, DAILY);
    scenario.back_up(BackupOutcome::Complete, 1);
    scenario.advance_hours(31);
    scenario.put_policy(r#""schedule":"@yearly""#);
    assert_eq!(scenario.state(), AtRisk);
    for change in [PolicyChange::Is(name("standard")), PolicyChange::None] {
        scenario.assign(change);
        assert_eq!(scenario.state(), AtRisk);
    }
    scenario.back_up(BackupOutcome::Complete, 0);
    assert_eq!(scenario.state(), Manual);
}

#[test]
fn a_changed_schedule_gets_time_for_one_run() {
    let mut scenario = Scenario::new(false, DAILY);
    scenario.back_up(BackupOutcome::Complete, 1);
    scenario.advance_hours(12);
    scenario.put_policy(r#""schedule":"0 3 * * *""#);
    scenario.advance_hours(15);
    assert_eq!(scenario.state(), Pending);
    scenario.put_policy(r#""schedule":"0 2 * * *""#);
    scenario.advance_hours(6);
    assert_eq!(scenario.state(), AtRisk);
}

#[test]
fn run_after_needs_a_predecessor_that_can_run() {
    let mut scenario = Scenario::new(false, r#""run_after":"web1/dump""#);
    scenario.back_up(BackupOutcome::Complete, 0);
    assert_eq!(scenario.state(), AtRisk);
    for (policy, expected) in [
        (PolicyChange::None, Manual),
        (PolicyChange::Is(name("p")), AtRisk),
        (PolicyChange::Is(name("standard")), Protected),
    ] {
        scenario.put("web1/dump".parse().unwrap(), &[], policy);
        assert_eq!(scenario.state(), expected);
    }
    scenario.advance_hours(48);
    assert_eq!(scenario.state(), AtRisk);
}

#[test]
fn a_source_is_not_retired_while_any_member_exists() {
    let mut scenario = Scenario::new(true, DAILY);
    scenario.delete_first_host();
    scenario.back_up(BackupOutcome::Complete, 0);
    assert_eq!(scenario.state(), Protected);
    scenario.advance_hours(2000);
    assert_eq!(scenario.state(), AtRisk);
    scenario.put(source(), &[], PolicyChange::Keep);
    assert_eq!(scenario.state(), Retired);
    let retirement = scenario.world.kv.retirement(&source()).unwrap().unwrap();
    assert_eq!(retirement.until, scenario.world.time + 1000 * HOUR);
}

#[test]
fn a_waiting_backup_moves_to_another_member() {
    let mut scenario = Scenario::new(true, DAILY);
    let (job, _) = scenario.queue().unwrap();
    let move_to = |agent, attempt| Command::MoveJob {
        job,
        attempt,
        agent: name(agent),
    };
    let world = &mut scenario.world;
    world.refused(ErrorKind::Conflict, move_to("stranger", 1));
    world.ok(move_to("web2", 1));
    let queued = |agent| world.kv.active_jobs(Some(&name(agent))).unwrap().len();
    assert_eq!(["web1", "web2"].map(queued), [0, 1]);
    world.refused(ErrorKind::Conflict, Command::StartJob { job, attempt: 1 });
    world.ok(Command::StartJob { job, attempt: 2 });
    world.refused(ErrorKind::Conflict, move_to("web1", 2));
}

#[test]
fn a_scheduled_backup_waits_for_its_window() {
    let mut scenario = Scenario::new(false, r#""window":"00:00-03:00""#);
    let (job, _) = scenario.queue().unwrap();
    let job = scenario.world.kv.job(job).unwrap().unwrap();
    let waits = |hour| waits_for_window(&scenario.world.kv, &job, hour * HOUR).unwrap();
    assert_eq!([1, 11, 25].map(waits), [false, true, false]);
}

#[test]
fn last_backup_of_an_unmounted_disk_is_kept_until_the_loss_is_accepted() {
    for first in [BackupOutcome::Complete, BackupOutcome::Partial] {
        let mut scenario = Scenario::new(false, &format!(r#"{DAILY},"keep":{{"last":2}}"#));
        let has_photos = |scenario: &Scenario| {
            scenario
                .snapshots()
                .iter()
                .any(|snapshot| snapshot.stats.files > PHOTO_FILES)
        };
        scenario.back_up(first, 0);
        for _ in 0..10 {
            scenario.back_up(BackupOutcome::Unmounted, 24);
            scenario.apply_retention();
            assert_eq!((scenario.state(), has_photos(&scenario)), (AtRisk, true));
        }
        scenario.world.ok(Command::AcceptChange { source: source() });
        scenario.back_up(BackupOutcome::Unmounted, 24);
        scenario.apply_retention();
        assert_eq!((scenario.state(), has_photos(&scenario)), (Protected, false));
    }
}

#[test]
fn a_test_that_skipped_the_stream_is_repeated_for_a_newer_snapshot() {
    let mut scenario = Scenario::new(true, DAILY);
    scenario.back_up(BackupOutcome::Complete, 0);
    scenario.back_up(BackupOutcome::Complete, 24);
    let snapshots = scenario.snapshots();
    let is_due = |tested: &Snapshot, not_run: &str| {
        let test = serde_json::json!({
            "job": tested.job, "snapshot": tested.id, "agent": "web1", "verdict": "ok", "at": 0, "duration_ms": 0,
            "recovered": null, "databases": 0, "tables": 0, "rows": 0, "findings": 0, "not_run": [not_run],
        });
        let mut source = scenario.source();
        source.last_test = serde_json::from_value(test).unwrap();
        crate::health::proof::is_test_due(&source, HOUR)
    };
    assert!(is_due(&snapshots[1], "stream"));
    assert!(!is_due(&snapshots[0], "stream"));
    assert!(!is_due(&snapshots[1], "amcheck"));
}

#[test]
fn a_snapshot_that_failed_its_test_neither_protects_nor_displaces_others() {
    let mut scenario = Scenario::new(true, &format!(r#"{DAILY},"keep":{{"last":1,"at_least":1}}"#));
    scenario.back_up(BackupOutcome::Complete, 0);
    scenario.back_up(BackupOutcome::Complete, 48);
    assert_eq!(scenario.state(), Protected);
    let mut newest = scenario.snapshots().remove(0);
    let test = serde_json::json!({
        "job": newest.job, "snapshot": newest.id, "agent": "web1", "verdict": "failed", "at": 0, "duration_ms": 0,
        "recovered": null, "databases": 0, "tables": 0, "rows": 0, "findings": 1, "not_run": [],
    });
    newest.last_test = serde_json::from_value(test).unwrap();
    let mut txn = Txn::new(&scenario.world.kv);
    txn.put(crate::catalog::keys::snapshot(newest.id), &newest)
        .unwrap();
    let (changes, hash) = txn.finish(scenario.world.hash).unwrap();
    scenario.world.kv.write(changes);
    scenario.world.hash = hash;
    scenario.apply_retention();
    assert_eq!((scenario.state(), scenario.snapshots().len()), (AtRisk, 2));
    scenario.back_up(BackupOutcome::Complete, 24);
    scenario.apply_retention();
    assert_eq!((scenario.state(), scenario.snapshots().len()), (Protected, 1));
}

#[test]
fn on_change_snapshots_expire_and_displace_no_scheduled_one() {
    for manual in [false, true] {
        let mut scenario = Scenario::new(false, &format!(r#""keep":{{"last":3,"manual":{manual}}}"#));
        for _ in 0..4 {
            scenario.back_up(BackupOutcome::Complete, 1);
        }
        for n in 10..120 {
            let (world, job) = (&mut scenario.world, JobId([n; 16]));
            world.propose(Actor::Agent(name("web1")), None, create_job(n));
            world.ok(Command::StartJob { job, attempt: 1 });
            world.ok(open(n, 1));
            world.ok(commit(SessionId(job.0), world.index, world.index));
            world.ok(finish(job, JobState::Succeeded));
        }
        scenario.apply_retention();
        // The first byte of a snapshot's ID is the number of its backup.
        let kept: Vec<u8> = scenario
            .snapshots()
            .iter()
            .map(|snapshot| snapshot.id.0[0])
            .collect();
        // The newest 100 on-change snapshots remain, and so do the last 3 scheduled ones.
        assert_eq!(kept, (20..120).rev().chain([4, 3, 2]).collect::<Vec<u8>>());
    }
}

#[test]
fn a_backup_counts_for_the_day_on_which_it_started() {
    let mut scenario = Scenario::new(false, r#""keep":{"daily":5}"#);
    scenario.advance_hours(23);
    for hours in [1, 0, 1, 0, 1, 0] {
        scenario.back_up(BackupOutcome::Complete, hours);
        scenario.advance_hours(24 - hours);
    }
    scenario.apply_retention();
    assert_eq!(scenario.snapshots().len(), 5);
}

#[test]
fn returning_to_the_built_in_policy_counts_as_an_assignment() {
    let mut scenario = Scenario::new(false, DAILY);
    scenario.assign(PolicyChange::Is(name("standard")));
    scenario.world.ok(Command::PutPolicy {
        name: name("standard"),
        document: "{}".into(),
        time_zone: "UTC".into(),
    });
    scenario.advance_hours(5);
    assert_eq!(scenario.state(), AtRisk, "the document is invalid");
    scenario.world.ok(Command::DeletePolicy {
        name: name("standard"),
    });
    let plan = scenario.world.kv.source_plan(&source()).unwrap().unwrap();
    assert_eq!(plan.assigned_at, scenario.world.time);
}
