//! A seeded property test: every recovery point equals the source at that time, or was never reported as recoverable.
//! Without schema changes and faults, every point is recoverable.
//!
//! The oracle does not use Holdfast. While no transaction can commit, the source computes a digest of each table and
//! reads its clock. Each test checks 5 points, 8 with `HOLDFAST_EVERY_PHASE`, or 50 with `HOLDFAST_LONG`.

mod disturbances;
mod workload;

use super::{AGENT, CONTENTS, NOT_RECOVERABLE, Protected, SOURCE, options};
use disturbances::CYCLE;
use holdfast_integration::{
    harness::{
        Cluster, Members, Process,
        exit_code::PARTIAL,
        managed::{DATABASE, Flavor, Managed, NOW},
    },
    seed::{self, Rng},
};
use jiff::Timestamp;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

/// The number of undisturbed points between two dumps. It limits the cost of a replay.
const POINTS_PER_DUMP: usize = 7;
/// Server settings under which values are written ambiguously or inexactly, unless a session overrides them.
const SETTINGS: &str = "datestyle = 'SQL, DMY'\nintervalstyle = sql_standard\nextra_float_digits = -3\n\
    bytea_output = escape\ntimezone = 'Europe/Amsterdam'\nlogical_decoding_work_mem = '64kB'";
/// The session settings of the oracle.
const EXACT_OUTPUT: &str = "SET datestyle = ISO; SET intervalstyle = postgres; SET extra_float_digits = 3;
    SET timezone = UTC; SET client_encoding = UTF8";
/// Describes the definitions that [`CONTENTS`] omits.
const DEFINITIONS: &str = "SELECT string_agg(relname || relispartition, ' ' ORDER BY relname) FROM pg_class
    WHERE relnamespace = 'public'::regnamespace; SELECT enum_range(NULL::mood)";
/// Lists the tables whose sequence would return a value that is already in use.
const SEQUENCES_BEHIND: &str = "SELECT string_agg(name, ' ') FROM (
    SELECT 'typed', max(id) FROM typed UNION SELECT 'orders', max(id) FROM orders UNION SELECT 'readings', max(id) FROM readings
    UNION SELECT 'ledger', max(id) FROM ledger UNION SELECT 'booked', max(id) FROM booked UNION SELECT 'bulk', max(id) FROM bulk
    ) used (name, id) WHERE nextval(pg_get_serial_sequence(name, 'id')) <= id";

/// The state of the source at one time.
struct Point {
    time: String,
    state: String,
    /// Whether it must be recoverable: nothing disturbed it, or a dry run has accepted it.
    is_promised: bool,
    /// What happened since the previous point.
    history: Vec<String>,
}

struct Trial {
    load: Process,
    members: Members,
    world: Protected,
    flavor: Flavor,
    rng: Rng,
    /// The dropped tables, each with its last value.
    drops: Vec<(String, String)>,
    points: Vec<Point>,
    history: Vec<String>,
    /// Every period that `describe journal` has ever reported as recoverable.
    reported: BTreeSet<(Timestamp, Timestamp)>,
}

/// Runs the oracle's queries in a database, between two other statements.
fn state(db: &Managed, database: &str, before: &str, after: &str) -> String {
    db.query_in(
        database,
        &format!("{EXACT_OUTPUT}; {before}; {CONTENTS}; {DEFINITIONS}; {after}"),
    )
}

impl Trial {
    fn start(flavor: Flavor, major: u32) -> Self {
        let seed = seed::of_run(&format!("recovery points of {flavor:?} {major}"));
        let mut rng = Rng::part(seed, u64::from(major) * 2 + flavor as u64);
        let db = Managed::new(flavor, major, SETTINGS);
        db.sql(workload::SCHEMA);
        workload::change(&db, &mut rng, 1.0);
        let load = workload::start_load(&db);
        let mut cluster = Cluster::start_with(options(&db));
        let mut members = Members::of(&mut cluster);
        if seed::every_phase() {
            members.grow(&cluster, 2);
        }
        Self {
            load,
            members,
            world: Protected::on(cluster, db, ""),
            flavor,
            rng,
            drops: Vec::new(),
            points: Vec::new(),
            history: Vec::new(),
            reported: BTreeSet::new(),
        }
    }

    fn change(&mut self, probability: f64) {
        workload::change(&self.world.db, &mut self.rng, probability);
    }

    /// Records the present state as a point, and returns its time.
    fn record(&mut self, is_promised: bool) -> String {
        let output = state(
            &self.world.db,
            DATABASE,
            workload::PAUSE_LOAD,
            &format!("SELECT {NOW}"),
        );
        let (state, time) = output.rsplit_once('\n').unwrap();
        self.points.push(Point {
            time: time.into(),
            state: state.into(),
            is_promised,
            history: std::mem::take(&mut self.history),
        });
        time.into()
    }

    /// Notes what Holdfast reports as recoverable at present.
    fn note_reports(&mut self) {
        let journal = self.world.journal();
        let periods = journal["periods"]
            .as_array()
            .unwrap_or_else(|| panic!("{journal}"));
        for period in periods.iter().filter(|period| period["state"] == "recoverable") {
            let time = |key: &str| period[key].as_str().unwrap().parse().unwrap();
            self.reported.insert((time("from"), time("to")));
        }
        if let Some(point) = self.points.last_mut() {
            point.is_promised |= [0, PARTIAL].contains(&self.world.dry_run(&point.time).code);
        }
    }

    /// Records points without schema changes and faults.
    fn run_undisturbed(&mut self, count: usize) {
        for number in 1..=count {
            self.change(if number == 1 { 1.0 } else { 0.7 });
            workload::finish_prepared(&self.world.db, &mut self.rng);
            let is_last_of_dump = number % POINTS_PER_DUMP == 0 || number == count;
            if is_last_of_dump {
                let rows = if number == count {
                    seed::count(5000, 200_000)
                } else {
                    5000
                };
                workload::write_bulk(&self.world.db, rows);
            } else {
                workload::prepare(&self.world.db);
            }
            let time = self.record(true);
            if is_last_of_dump {
                self.world.db.sql("TRUNCATE bulk");
                self.world.wait_recoverable(&time);
                let _ = self.world.cluster.backup(SOURCE).ok();
            }
        }
        assert!(self.load.exited().is_none(), "{}", self.load.tail(10));
    }

    /// Records one point just before, during, just after or well after each disturbance.
    fn run_disturbed(&mut self, disturbances: impl Iterator<Item = disturbances::Disturbance>) {
        let mut counts = BTreeMap::new();
        let mut moments = Vec::new();
        for disturbance in disturbances {
            if moments.is_empty() {
                moments = vec!["before", "during", "after", "resumed", "resumed"];
            }
            let moment = moments.swap_remove(self.rng.index(moments.len()));
            *counts.entry(disturbance).or_insert(0) += 1;
            self.history.push(format!("{moment} {disturbance:?}"));
            // Without this transaction, the next dump can run during the changes.
            if self.rng.chance(0.5) {
                workload::prepare(&self.world.db);
            }
            let change = |trial: &mut Self, present: &str| {
                trial.change(0.3);
                if present == moment {
                    trial.record(false);
                }
            };
            change(self, "before");
            self.disturb(disturbance, |trial| change(trial, "during"));
            change(self, "after");
            // A prepared transaction would delay the next dump, as any open transaction does.
            workload::finish_prepared(&self.world.db, &mut self.rng);
            self.note_reports();
            self.world.wait_protected();
            if moment == "resumed" {
                self.change(0.7);
                let time = self.record(true);
                self.world.wait_recoverable(&time);
            }
            self.world.db.sql("TRUNCATE bulk");
            self.note_reports();
        }
        println!("disturbances: {counts:?}");
    }

    /// Restores a point, and returns whether it was recoverable.
    fn check(&self, point: &Point) -> bool {
        let (db, time) = (&self.world.db, point.time.parse::<Timestamp>().unwrap());
        let context = format!("the point at {time} ({:?})", point.history);
        let restore = self.world.restore_as("restored", &["--at", &point.time]);
        if ![0, PARTIAL].contains(&restore.code) {
            let report = self
                .reported
                .iter()
                .find(|(from, to)| (*from..=*to).contains(&time));
            assert!(
                restore.code == NOT_RECOVERABLE && !point.is_promised && report.is_none(),
                "{context} was not restored; promised: {}, reported: {report:?}\n{}\n{:#}",
                point.is_promised,
                restore.stderr,
                self.world.journal()
            );
            return false;
        }
        // The restore must name a table that is outdated.
        let is_outdated = (restore.text() + &restore.stderr).contains("table public.audit has its rows of");
        assert_eq!(
            restore.code == PARTIAL,
            is_outdated,
            "{context}: {}",
            restore.stderr
        );
        let lines = |state: &str| {
            let exact = state
                .lines()
                .filter(|line| !(is_outdated && line.starts_with("public.audit ")));
            Vec::from_iter(exact.map(String::from))
        };
        let (source, restored) = (lines(&point.state), lines(&state(db, "restored", "", "")));
        let differences = Vec::from_iter(
            source
                .iter()
                .zip(&restored)
                .filter(|(source, copy)| source != copy),
        );
        assert!(restored == source, "{context} differs: {differences:#?}");
        assert_eq!(db.query_in("restored", SEQUENCES_BEHIND), "", "{context}");
        db.execute("DROP DATABASE restored WITH (FORCE)");
        true
    }

    /// Restores the last commit before each drop.
    fn check_drops(&self, events: &[Value]) {
        for (table, value) in &self.drops {
            let event = events
                .iter()
                .find(|event| event.to_string().contains(&format!("\"public.{table}\"")));
            let id = event.unwrap_or_else(|| panic!("the drop of {table} is not listed"))["id"]
                .as_str()
                .unwrap();
            let _ = self.world.restore_as("restored", &["--before", id]).ok();
            assert_eq!(
                &self
                    .world
                    .db
                    .query_in("restored", &format!("SELECT value::numeric FROM {table}")),
                value
            );
            self.world.db.execute("DROP DATABASE restored WITH (FORCE)");
        }
    }
}

fn check_recovery_points(flavor: Flavor, major: u32) {
    let (undisturbed, disturbed) = (seed::count(2, 20), seed::kill_rounds(3, 6, 30));
    let mut trial = Trial::start(flavor, major);
    trial.run_undisturbed(undisturbed);
    let skipped = if flavor == Flavor::Azure { 3 } else { 0 };
    trial.run_disturbed(CYCLE.into_iter().cycle().skip(skipped).take(disturbed));
    assert!(trial.load.exited().is_none(), "{}", trial.load.tail(10));
    trial.load.kill();
    assert!(
        !trial.reported.is_empty(),
        "no period was reported as recoverable"
    );
    let events = trial.world.events(&["--threshold", "999999999"]);
    // The restores need no agent, and it would decode the WAL that they write.
    trial.world.cluster.kill_agent(AGENT);
    trial.check_drops(&events);
    let equal = trial.points.iter().filter(|point| trial.check(point)).count();
    println!(
        "PostgreSQL {major}, {flavor:?}: {} points; {equal} equal the source, including all {undisturbed} undisturbed ones; \
         {} were never reported as recoverable; {} drops were restored",
        trial.points.len(),
        trial.points.len() - equal,
        trial.drops.len()
    );
}

#[test]
#[ignore = "needs that server: integration/run.sh --long"]
fn version_13_on_rds() {
    check_recovery_points(Flavor::Rds, 13);
}

#[test]
#[ignore = "needs that server: integration/run.sh --long"]
fn version_13_on_azure() {
    check_recovery_points(Flavor::Azure, 13);
}

#[test]
fn version_15_on_rds() {
    check_recovery_points(Flavor::Rds, 15);
}

#[test]
fn version_15_on_azure() {
    check_recovery_points(Flavor::Azure, 15);
}

#[test]
#[ignore = "needs that server: integration/run.sh --long"]
fn version_18_on_rds() {
    check_recovery_points(Flavor::Rds, 18);
}

#[test]
#[ignore = "needs that server: integration/run.sh --long"]
fn version_18_on_azure() {
    check_recovery_points(Flavor::Azure, 18);
}
