//! Tests of snapshot selection, job specifications and recovery points, using an in-memory catalog.

mod agreement;

use super::*;
use crate::{
    catalog::{
        keys,
        kv::{MemoryKv, encode},
        model::{
            Agent, Journal, JournalFile, PostgresSpec, ReplayedWal, RunStats, Source, SourceSpec,
            SpoolRecord, WalRange,
        },
    },
    jobs::Hub,
};
use holdfast_core::{Generation, JobId, ManualClock, SnapshotId, VaultId};
use serde::Serialize;
use serde_json::{Value, from_value, json};
use std::sync::Arc;

const NOW: UnixMillis = 1_000_000;
const VAULT: VaultId = VaultId([1; 16]);

fn empty_fleet() -> Arc<Hub> {
    Hub::new(Arc::new(ManualClock::new(NOW)))
}

struct Fixture {
    kv: MemoryKv,
    source: Source,
}

impl Fixture {
    fn new(kind: &str) -> Self {
        let mut source = Source::new("a/data".parse().unwrap(), 0);
        match kind {
            "files" => source.files = Some(Default::default()),
            "postgres" => {
                source.postgres = Some(PostgresSpec {
                    cluster: "main".parse().unwrap(),
                    fast_checkpoint: true,
                    members: Vec::new(),
                    streaming: None,
                    method: Default::default(),
                    options: String::new(),
                });
            }
            kind => {
                source.spec = Some(SourceSpec {
                    kind: kind.parse().unwrap(),
                    settings: "{}".into(),
                    members: Vec::new(),
                    journal: None,
                });
            }
        }
        let mut fixture = Self {
            kv: MemoryKv::default(),
            source: source.clone(),
        };
        fixture.put(keys::source(&source.source), &source);
        for (name, vault) in [("b", VAULT), ("stranger", VaultId([2; 16]))] {
            let agent: Agent = from_value(json!({
                "name": name, "vault": vault, "incarnation": 1, "signing_key": [], "sealing_key": [],
                "keys_mac": [], "joined_at": 0, "allow": [], "version": "",
            }))
            .unwrap();
            fixture.put(keys::agent(&agent.name), &agent);
        }
        fixture
    }

    fn put(&mut self, key: Vec<u8>, record: &impl Serialize) {
        self.kv.0.insert(key, encode(record).unwrap());
    }

    /// Adds snapshot `n`, whose backup starts at second `100 * n` and takes ten seconds.
    fn snapshot(&mut self, n: u8, change: impl FnOnce(&mut Snapshot)) -> Snapshot {
        let (at, hash) = (u64::from(n) * 100_000, [0_u8; 32]);
        let (id, job) = (SnapshotId([n; 16]), JobId([n; 16]));
        let stats = RunStats {
            files: 100,
            ..RunStats::default()
        };
        let mut snapshot: Snapshot = from_value(json!({
            "id": id, "source": self.source.source, "vault": VAULT, "sequence": n, "root_hash": hash,
            "root_len": 1, "started_at": at, "finished_at": at + 10_000, "stats": stats, "partial": false,
            "state": "visible", "deleted_at": 0, "undo_until": 0, "hold": "", "job": job, "problems": [],
        }))
        .unwrap();
        change(&mut snapshot);
        self.put(keys::snapshot(id), &snapshot);
        self.put(keys::snapshot_by_source(&snapshot.source, snapshot.sequence), &id);
        snapshot
    }

    /// Adds snapshot `n` as a PostgreSQL backup whose WAL is in `segment` of timeline 1.
    fn base_backup(&mut self, n: u8, segment: u32) -> Snapshot {
        self.snapshot(n, |snapshot| {
            snapshot.wal = Some(WalRange {
                first: segment_name(1, segment),
                last: segment_name(1, segment),
                stop_lsn: 0,
            });
        })
    }

    /// Archives a segment that was written at `written_at` by the host's clock, and arrived at `at` in catalog time.
    fn archive(&mut self, timeline: u32, segment: u32, written_at: UnixMillis, at: UnixMillis) {
        let file = JournalFile {
            name: segment_name(timeline, segment),
            len: 16 << 20,
            content: [0; 32],
            page: SnapshotId([99; 16]),
            at,
            divergent: Vec::new(),
            written_at,
        };
        self.put(
            keys::journal_file(&self.source.source, Generation::FIRST, &file.name),
            &file,
        );
    }

    fn resolve(&self, mut step: Value, target: Option<UnixMillis>) -> Result<ResolvedRestore> {
        step["source"] = json!("a/data");
        if step.get("agent").is_none() {
            step["agent"] = json!("b");
        }
        let goal = Goal {
            at: target,
            ..Goal::default()
        };
        resolve(
            &self.kv,
            &TailSpans::default(),
            &*empty_fleet(),
            &from_value(step).unwrap(),
            goal,
            NOW,
            UnixMillis::MAX,
        )
    }

    /// Resolves a PostgreSQL step, and returns the number of the selected base backup and the recovery target.
    fn recovery(&self, step: Value, target: Option<UnixMillis>) -> (u8, String) {
        let JobWork::RestoreCluster(spec) = self.resolve(step, target).unwrap().jobs.remove(0).work else {
            panic!("not a cluster restore");
        };
        let to = spec.recovery.map(|to| format!("{} {}", to.target, to.value));
        (spec.snapshot.0[0], to.unwrap_or_default().trim().into())
    }
}

fn segment_name(timeline: u32, number: u32) -> String {
    format!("{timeline:08X}00000000{number:08X}")
}

#[test]
fn partial_emptied_and_later_snapshots_are_skipped() {
    let mut fixture = Fixture::new("files");
    fixture.snapshot(1, |_| {});
    fixture.snapshot(2, |_| {});
    fixture.snapshot(3, |snapshot| {
        snapshot.stats = RunStats {
            dirs: 1,
            ..RunStats::default()
        }
    });
    fixture.snapshot(4, |snapshot| snapshot.partial = true);
    let step = json!({"to": "/srv"});
    let newest = fixture.resolve(step.clone(), None).unwrap();
    assert_eq!((newest.jobs[0].point.at, newest.warnings.len()), (200_000, 3));
    assert_eq!(newest.jobs[0].point.loss_ms(), 800_000);
    // Snapshot 2 was still running at the target, so it may contain later changes.
    let earlier = fixture.resolve(step.clone(), Some(205_000)).unwrap();
    assert_eq!(earlier.jobs[0].point.loss_ms(), 105_000);
    assert!(fixture.resolve(step, Some(105_000)).is_err());
    let error = (fixture.resolve(json!({"to": "/srv", "agent": "stranger"}), None)).unwrap_err();
    assert!(error.to_string().contains("does not have the keys"), "{error}");
}

#[test]
fn agents_understand_the_options_of_each_kind() {
    let resolve = |kind, step| {
        let mut fixture = Fixture::new(kind);
        fixture.snapshot(1, |_| {});
        fixture
            .resolve(step, None)
            .map(|mut resolved| resolved.jobs.remove(0).work)
    };
    let options = |kind, step| match resolve(kind, step).unwrap() {
        JobWork::RestoreSource(spec) => serde_json::from_str::<Value>(&spec.options).unwrap(),
        other => panic!("{other:?}"),
    };
    let redis = |step| from_value::<holdfast_driver_redis::restore::Options>(options("redis", step)).unwrap();
    assert!(redis(json!({"to": "/srv", "start": true})).start);
    assert_eq!(
        redis(json!({"into": "cache", "keys": "cart:*"})).keys.pattern,
        "cart:*"
    );
    for (step, is_accepted) in [
        (json!({"to": "/srv", "replay": "snapshot"}), false),
        (
            json!({"to": "/srv", "replay": "snapshot", "if_suspect": "newest"}),
            true,
        ),
        (json!({"to": "/srv", "accept_loss": true}), true),
        (
            json!({"to": "/srv", "accept_loss": true, "if_suspect": "last-good"}),
            false,
        ),
    ] {
        assert_eq!(redis(step).accept_suspect, is_accepted);
    }
    let dump = options("postgres_dump", json!({"into": "main", "database": "shop"}));
    let dump: holdfast_driver_dump::restore::Options = from_value(dump).unwrap();
    assert_eq!(dump.database.as_deref(), Some("shop"));
    let git = options("git", json!({"to": "/srv", "repository": "app"}));
    let git: holdfast_driver_git::restore::GitRestorer = from_value(git).unwrap();
    assert_eq!(git.repository.as_deref(), Some("app"));
    assert_eq!(options("kubernetes", json!({"into": "dr"}))["existing"], "fail");
    let step = json!({"into": "dr", "existing": "skip", "exclude_resources": ["persistentvolumes"]});
    let kubernetes = options("kubernetes", step);
    assert_eq!(kubernetes["existing"], "skip");
    assert_eq!(kubernetes["exclude_resources"][0], "persistentvolumes");
    assert!(matches!(
        resolve("command", json!({"to": "/srv"})),
        Ok(JobWork::Restore(_))
    ));
    for (kind, step) in [
        ("files", json!({"to": "/srv", "start": true})),
        ("files", json!({"into": "main"})),
        ("git", json!({"to": "/srv", "in_place": true})),
        ("redis", json!({"into": "cache"})),
        ("postgres", json!({"to": "/srv", "paths": ["/a"]})),
    ] {
        assert!(resolve(kind, step).is_err(), "{kind}");
    }
}

#[test]
fn postgres_replays_to_the_target_and_never_beyond_it() {
    let (mut fixture, step) = (Fixture::new("postgres"), json!({"to": "/srv"}));
    fixture.base_backup(1, 1);
    assert_eq!(fixture.recovery(step.clone(), None), (1, String::new()));
    fixture.archive(1, 1, 105_000, 106_000);
    fixture.archive(1, 2, 150_000, 151_000);
    for (target, expected) in [
        (None, "latest"),
        (Some(110_000), "immediate"),
        (Some(120_000), "time 1970-01-01T00:02:00Z"),
        (Some(900_000), "time 1970-01-01T00:02:30Z"),
    ] {
        assert_eq!(fixture.recovery(step.clone(), target), (1, expected.into()));
    }
    let consistent = json!({"to": "/srv", "replay": "snapshot"});
    assert_eq!(fixture.recovery(consistent, None).1, "immediate");

    // The PostgreSQL cluster is rolled back to segment 2 (timeline 2), which abandons the second backup.
    fixture.base_backup(2, 3);
    fixture.archive(1, 3, 205_000, 206_000);
    assert_eq!(fixture.recovery(step.clone(), None).0, 2);
    fixture.archive(2, 2, 300_000, 301_000);
    assert_eq!(fixture.recovery(step.clone(), None).0, 1);
    assert_eq!(fixture.recovery(step.clone(), Some(250_000)).0, 2);

    let mut source = fixture.source.clone();
    source.journal.insert(Journal::new(7)).tails.push(SpoolRecord {
        agent: "a".parse().unwrap(),
        incarnation: 1,
        mark: [0; 16],
        opened_at: 0,
    });
    fixture.put(keys::source(&source.source), &source);
    let error = fixture.resolve(step, None).unwrap_err();
    assert!(error.to_string().contains("accept_loss"), "{error}");
    let accepted = json!({"to": "/srv", "accept_loss": true});
    assert_eq!(fixture.resolve(accepted, None).unwrap().warnings.len(), 2);
}

#[test]
fn a_masked_copy_replays_wal_unless_it_stops_at_its_backup() {
    let replays = |target: Option<&str>| {
        let recovery = target.map(|target| crate::catalog::model::RecoverySpec {
            target: target.into(),
            value: String::new(),
            timeline: "latest".into(),
        });
        masks_after_replay(&work::masked_copy(
            &RestoreStep::default(),
            SnapshotId::generate(),
            recovery,
            None,
        ))
    };
    assert_eq!(
        [Some("latest"), Some("immediate"), None].map(replays),
        [true, false, false]
    );
}

#[test]
fn a_clock_that_is_ahead_does_not_hide_lost_commits() {
    let mut fixture = Fixture::new("postgres");
    let snapshot = fixture.base_backup(1, 1);
    // Converts the end of replay to catalog time. Both arguments are by the host's clock.
    let until = |fixture: &Fixture, until, backup_started_at| {
        let replayed = ReplayedWal {
            until,
            backup_started_at,
            from_standby: false,
        };
        postgres::replayed_until(
            &fixture.kv,
            &crate::cluster::mirror::tail_spans::TailSpans::default(),
            &snapshot,
            replayed,
        )
        .unwrap()
    };
    // The last commit is at 400 s. Its segment arrives much later.
    fixture.archive(1, 2, 400_000, 900_000);
    assert_eq!(until(&fixture, 400_000, 100_000), 400_000);
    // The host's clock is two minutes ahead.
    assert_eq!(until(&fixture, 520_000, 220_000), 400_000);
    // The clock jumps ahead after the backup.
    fixture.archive(1, 2, 520_000, 400_000);
    assert_eq!(until(&fixture, 520_000, 100_000), 400_000);
}

/// Each line has a kind, its target, the name of the target in messages, the accepted options, and the job's options if
/// all of those except `existing` are set. A target without job options is not restored by the kind's restorer.
const TARGETS: &str = r#"
files|to|a restore of files|in_place paths strip_prefix|
postgres_dump|to|a restore of files|in_place paths strip_prefix replay|
kubernetes|to|a restore of files|in_place paths strip_prefix|
bucket|to|a restore of files|in_place paths strip_prefix|
volumes|to|a restore of files|in_place paths strip_prefix|
command|to|a restore of files|in_place paths strip_prefix|
postgres|to|a PostgreSQL cluster|in_place start instant replay timeline tablespaces|
redis|to|a Redis data directory|in_place start replay|{"start":true,"accept_suspect":true}
git|to|Git repositories|repository|{"repository":"r"}
redis|into|a running Redis server|keys replace replay|{"keys":{"pattern":"*","replace":true},"accept_suspect":true}
postgres_dump|into|a PostgreSQL dump|database rename no_owner replace replay|{"database":"d","rename":"e","no_owner":true,"replace":true}
kubernetes|into|Kubernetes objects|namespaces map_namespaces exclude_resources existing replace|{"namespaces":["n"],"map_namespaces":{"n":"m"},"exclude_resources":["x"],"existing":"replace"}
bucket|into|a bucket|existing replace|{"existing":"replace"}
volumes|into|volumes|replace|{"replace":true}
command|into|a command||{}"#;

#[test]
fn each_target_accepts_only_its_options() {
    let values = json!({
        "in_place": true, "start": true, "instant": true, "replay": "snapshot", "timeline": 1,
        "tablespaces": ["t=/t"], "paths": ["/p"], "strip_prefix": "/p", "keys": "*", "database": "d", "rename": "e",
        "no_owner": true, "replace": true, "repository": "r", "namespaces": ["n"], "map_namespaces": {"n": "m"},
        "exclude_resources": ["x"], "existing": "skip",
    });
    let resolve = |kind: &str, target: &str, options: &[&str]| {
        let mut step = json!({"accept_loss": true});
        step[target] = json!(if target == "to" { "/srv" } else { "main" });
        for option in options {
            step[*option] = values[*option].clone();
        }
        let mut fixture = Fixture::new(kind);
        if kind == "postgres" {
            fixture.base_backup(1, 1);
        } else {
            fixture.snapshot(1, |_| {});
        }
        fixture.resolve(step, None).map_err(|error| error.to_string())
    };
    for line in TARGETS.lines().skip(1) {
        let [kind, target, description, accepted, expected] = line.split('|').collect::<Vec<_>>()[..] else {
            panic!("{line}");
        };
        let accepted: Vec<&str> = accepted.split_whitespace().collect();
        for option in values.as_object().unwrap().keys().map(String::as_str) {
            // `instant` requires `start`, and a Redis server requires `keys`.
            let mut given = if option == "instant" {
                vec!["start", option]
            } else {
                vec![option]
            };
            given.extend(accepted.iter().copied().filter(|option| *option == "keys"));
            match (
                resolve(kind, target, &given),
                given.iter().find(|option| !accepted.contains(option)),
            ) {
                (Ok(_), None) => {}
                (Err(error), Some(option))
                    if error.contains(&format!("`{option}` does not apply to {description}")) => {}
                (result, _) => panic!("{kind} {target} {option}: {result:?}"),
            }
        }
        let all: Vec<&str> = accepted
            .into_iter()
            .filter(|option| *option != "existing")
            .collect();
        match resolve(kind, target, &all).unwrap().jobs.remove(0).work {
            JobWork::RestoreSource(spec) => assert_eq!(
                serde_json::from_str::<Value>(&spec.options).unwrap(),
                serde_json::from_str::<Value>(expected).unwrap()
            ),
            JobWork::RestoreCluster(_) => assert_eq!(kind, "postgres"),
            _ => assert_eq!(description, "a restore of files"),
        }
    }
    for (kind, target, message) in [
        ("files", "into", "use `to` instead of `into`"),
        ("postgres", "into", "use `to` instead of `into`"),
        ("git", "into", "use `to` instead of `into`"),
        ("redis", "into", "`into` requires `keys` for Redis"),
        ("logs", "to", "cannot restore logs sources in a plan"),
        ("unknown", "to", "cannot restore unknown sources in a plan"),
    ] {
        let error = resolve(kind, target, &[]).unwrap_err();
        assert!(error.contains(message), "{error}");
    }
    let warnings = |options: &[&str]| resolve("redis", "into", options).unwrap().warnings.join("\n");
    assert!(warnings(&["keys"]).contains("existing keys are not restored from a/data"));
    assert!(!warnings(&["keys", "replace"]).contains("existing keys"));
}
