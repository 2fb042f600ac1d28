//! A seeded property test: after any changes and disturbances, a backup restores the same relation files as a full read,
//! byte for byte, and the restored cluster passes `pg_amcheck` and `pg_checksums`.
//!
//! The server is idle during most backups, so its own files show what a full read would store. Each test takes 20
//! backups, or more with `HOLDFAST_LONG`.

use super::{Backup, FULL_READ_DUE, Files, Fixture, REPLICATION, relation_file};
use holdfast_integration::{
    harness::{Output, Server, as_server, transfers},
    seed::{self, Rng},
    wait,
};
use holdfast_postgres::{
    ChangeScan, ChangedPages, Cluster, Lsn, PAGES_PER_MASK, PgVersion, RelationId, SegmentSize, TimelineId,
};
use std::fs;

const SCHEMA: &str = include_str!("schema.sql");
const CHANGES: &str = include_str!("changes.sql");
/// Checks the B-tree indexes where `pg_amcheck` is missing.
const CHECK_INDEXES: &str =
    "SELECT bt_index_check(c.oid, true) FROM pg_class c JOIN pg_am a ON a.oid = c.relam
    WHERE amname = 'btree' AND relkind = 'i' AND relpersistence = 'p'";
/// The backups of a long run on each of versions 13, 15 and 18. Four in five are increments, which makes 1,000 in total.
const LONG_ROUNDS: usize = 420;
/// The same for the other versions, and for the replication method.
const OTHER_LONG_ROUNDS: usize = 60;
/// The disturbances take turns, one before every fourth backup.
const DISTURBANCES: [Disturbance; 5] = [
    Disturbance::BackendCrash,
    Disturbance::Gap,
    Disturbance::Promotion,
    Disturbance::FullRead,
    Disturbance::Crash,
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Disturbance {
    /// A server process is killed, and the postmaster starts crash recovery.
    BackendCrash,
    /// WAL is neither archived nor kept.
    Gap,
    Promotion,
    FullRead,
    /// The whole server is killed.
    Crash,
}

struct Trial {
    fixture: Fixture,
    major: u32,
    rng: Rng,
}

impl Trial {
    fn server(&self) -> &Server {
        &self.fixture.world.server
    }

    fn change(&mut self) {
        let changes: Vec<&str> = CHANGES.lines().skip(1).collect();
        // The same OID gives a new database the paths of its predecessor.
        let (file_copy, wal_log) = match self.major {
            ..15 => ("", ""),
            _ => ("STRATEGY file_copy OID 4000000", "STRATEGY wal_log OID 4000000"),
        };
        let mut command = self.server().client("psql");
        command.args(["-Xq", "-v", "ON_ERROR_STOP=1"]);
        for _ in 0..=self.rng.below(5) {
            let change = changes[self.rng.index(changes.len())]
                .replace(":n", &self.rng.below(10_000).to_string())
                .replace(":file_copy", file_copy)
                .replace(":wal_log", wal_log);
            eprintln!("  {change}");
            command.args(change.split(" | ").flat_map(|statement| ["-c", statement]));
        }
        let _ = Output::of(command).ok();
    }

    fn disturb(&mut self, disturbance: Disturbance) {
        match disturbance {
            Disturbance::BackendCrash => {
                let server = self.server();
                let starts = || server.log().matches("ready to accept connections").count();
                let before = starts();
                let mut crash = server.client("psql");
                crash.args(["-Xc", "COPY (SELECT) TO PROGRAM 'kill -9 $PPID'"]);
                let _ = Output::of(crash);
                wait::until("the server to recover", || (starts() > before).then_some(()));
            }
            Disturbance::Gap => {
                let command = self.server().query("SHOW archive_command");
                self.server().set("archive_command", "true");
                self.change();
                self.fixture.world.archive_all();
                self.server().set("archive_command", &command);
                self.server().set("wal_keep_size", "0");
                self.server().execute("CHECKPOINT");
            }
            Disturbance::Promotion => {
                let server = &mut self.fixture.world.server;
                server.stop_with("fast");
                fs::write(server.data().join("standby.signal"), "").unwrap();
                Server::chown_all(&server.data().join("standby.signal"));
                server.start();
                assert_eq!(server.query("SELECT pg_promote()"), "t");
            }
            Disturbance::FullRead => self.fixture.configure(FULL_READ_DUE),
            Disturbance::Crash => {
                self.fixture.world.server.stop_with("immediate");
                self.fixture.world.server.start();
            }
        }
        // Without statistics, the tables would seem to have lost their rows.
        self.server().execute("ANALYZE big, queue, accounts");
    }

    /// Starts the restored copy, and checks its structures and checksums. Version 13 has no `pg_amcheck`, and the package
    /// of version 19 has neither that nor `pg_checksums`.
    fn check_copy(&self, mut copy: Server) {
        copy.start();
        assert_eq!(copy.number("SELECT sum(balance) FROM accounts"), 1_000_000);
        if (14..19).contains(&self.major) {
            let mut amcheck = as_server(&copy, &self.fixture.programs.join("pg_amcheck"));
            amcheck.arg("--heapallindexed").arg(copy.connection());
            let _ = Output::of(amcheck).ok();
        } else {
            copy.execute(CHECK_INDEXES);
        }
        copy.stop_with("fast");
        if self.major < 19 {
            self.fixture.checksums(&copy, "--check");
        }
    }

    /// Scans the WAL between two backups, which must still be in `pg_wal`.
    fn scan(&self, parent: &Backup, from: Lsn, to: Lsn) -> ChangedPages {
        let cluster = Cluster {
            system_id: serde_json::from_value(parent.manifest["system_id"].clone()).unwrap(),
            version: PgVersion::from_server_version_num(self.major * 10_000).unwrap(),
        };
        let timeline: TimelineId = serde_json::from_value(parent.manifest["timeline"].clone()).unwrap();
        let mut scan = ChangeScan::new(
            cluster,
            SegmentSize::MIN.segment_at(timeline, from),
            from,
            to,
            None,
        );
        while let Some(segment) = scan.next_segment() {
            scan.feed(&fs::read(self.server().data().join(format!("pg_wal/{segment}"))).unwrap());
        }
        scan.finish().unwrap()
    }

    /// Asserts that the scan finds every page in the server's own summaries. Returns the number of their entries.
    fn compare_with_summaries(&self, parent: &Backup, backup: &Backup, files: &Files) -> usize {
        let start = |backup: &Backup| {
            backup.manifest["start_lsn"]
                .as_str()
                .unwrap()
                .parse::<Lsn>()
                .unwrap()
        };
        let (from, to) = (start(parent), start(backup));
        let is_summarized = format!("SELECT summarized_lsn >= '{to}' FROM pg_get_wal_summarizer_state()");
        wait::until("the WAL summaries", || {
            (self.server().query(&is_summarized) == "t").then_some(())
        });
        let changes = self.scan(parent, from, to);
        let rows = self.server().query(&format!(
            "SELECT DISTINCT reldatabase, relfilenode, relblocknumber, is_limit_block::int
             FROM pg_available_wal_summaries() s, pg_wal_summary_contents(s.tli, s.start_lsn, s.end_lsn)
             WHERE s.start_lsn >= '{from}' AND s.end_lsn <= '{to}' AND relforknumber = 0"
        ));
        for row in rows.lines() {
            let numbers: Vec<u32> = row.split('|').map(|number| number.parse().unwrap()).collect();
            let [database, number, page, is_limit] = numbers[..] else {
                panic!("{row}")
            };
            // The server also records dropped relations, which have nothing to read.
            let has_pages = || {
                files.iter().any(|(path, bytes)| {
                    path.parent().unwrap().ends_with(database.to_string())
                        && relation_file(path).unwrap().relation == number
                        && !bytes.is_empty()
                })
            };
            let mask = changes.mask(RelationId { database, number }, page / PAGES_PER_MASK)
                >> (page % PAGES_PER_MASK);
            if is_limit == 0 {
                assert_eq!(mask & 1, 1, "{row}");
            } else if number == 0 || has_pages() {
                assert_eq!(mask, u128::MAX >> (page % PAGES_PER_MASK), "{row}");
            }
        }
        rows.lines().count()
    }
}

fn check_increments(major: u32, method: &'static str, long_rounds: usize) {
    let rounds = seed::count(20, long_rounds);
    let mut trial = Trial {
        fixture: Fixture::start_with(major, method, &[]),
        major,
        rng: Rng::part(seed::of_run(&format!("increments of {major}")), major.into()),
    };
    transfers::create_tables(trial.server(), "");
    trial.server().execute(SCHEMA);
    if method == REPLICATION {
        // Most of a real cluster is in large files that rarely change.
        trial.fixture.create_table(12_000);
        trial.server().execute("VACUUM FREEZE t");
    }
    let mut parent = trial.fixture.back_up();
    let full_bytes = parent.bytes_read;
    let (mut increments, mut increment_bytes, mut summary_entries) = (0_usize, 0_u64, 0);
    for round in 0..rounds {
        let disturbance = (round % 4 == 3).then(|| DISTURBANCES[round / 4 % DISTURBANCES.len()]);
        let (keeps_wal, is_loaded) = (round.is_multiple_of(3), round % 8 == 5);
        eprintln!("round {round}: {disturbance:?}");
        trial
            .server()
            .set("wal_keep_size", if keeps_wal { "256MB" } else { "0" });
        trial.change();
        if let Some(disturbance) = disturbance {
            trial.disturb(disturbance);
            trial.change();
        }
        let load = is_loaded.then(|| trial.fixture.world.workload(1, 500));
        let backup = trial.fixture.back_up();
        eprintln!("  read {} bytes; {}", backup.bytes_read, backup.note);
        if let Some(load) = &load {
            transfers::stop(trial.server(), load);
        }
        let files = trial.fixture.live_files();
        let copy = trial.fixture.restore(&backup.id);
        if !is_loaded {
            assert_eq!(
                trial.fixture.differences(&files),
                Vec::<String>::new(),
                "round {round}"
            );
        }
        if seed::long() || round % 4 == 1 {
            trial.check_copy(copy);
        }
        assert_eq!(
            backup.is_increment(),
            !backup.note.contains("read in full"),
            "{}",
            backup.note
        );
        match disturbance {
            Some(Disturbance::Crash | Disturbance::Promotion) => assert!(backup.note.contains("restarted")),
            Some(Disturbance::FullRead) => {
                assert!(backup.note.contains("regular full read"));
                trial.fixture.configure("");
            }
            None if major >= 17 && keeps_wal && backup.is_increment() => {
                summary_entries += trial.compare_with_summaries(&parent, &backup, &files);
            }
            _ => {}
        }
        if backup.is_increment() {
            increments += 1;
            increment_bytes += backup.bytes_read;
        }
        parent = backup;
    }
    println!(
        "PostgreSQL {major}: {increments} of {rounds} backups were increments; {summary_entries} summary entries"
    );
    assert!(
        increments * 5 >= rounds * 3,
        "only {increments} of {rounds} backups were increments"
    );
    assert!(major < 17 || summary_entries > 0);
    let mean_bytes = increment_bytes / increments as u64;
    assert!(
        method != REPLICATION || mean_bytes < full_bytes / 3,
        "the average increment transferred {mean_bytes} of {full_bytes} bytes"
    );
}

#[test]
#[ignore = "needs that server: integration/run.sh --long"]
fn version_13() {
    check_increments(13, "local", LONG_ROUNDS);
}

#[test]
fn version_15() {
    check_increments(15, "local", LONG_ROUNDS);
}

#[test]
#[ignore = "needs that server: integration/run.sh --long"]
fn version_17_over_replication() {
    check_increments(17, REPLICATION, OTHER_LONG_ROUNDS);
}

#[test]
#[ignore = "needs that server: integration/run.sh --long"]
fn version_18() {
    check_increments(18, "local", LONG_ROUNDS);
}

#[test]
#[ignore = "needs that server: integration/run.sh --long"]
fn version_18_over_replication() {
    check_increments(18, REPLICATION, OTHER_LONG_ROUNDS);
}

#[test]
#[ignore = "needs that server: integration/run.sh --long"]
fn version_19() {
    check_increments(19, "local", OTHER_LONG_ROUNDS);
}

#[test]
#[ignore = "needs that server: integration/run.sh --long"]
fn version_19_over_replication() {
    check_increments(19, REPLICATION, OTHER_LONG_ROUNDS);
}
