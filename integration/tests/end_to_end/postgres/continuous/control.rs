//! Tests what the controllers report about a continuous dump source, and its recovery in groups, plans and drills.

use super::{AGENT, NOT_RECOVERABLE, Protected, SOURCE, options};
use holdfast_integration::{
    harness::{
        Cluster, Output, Process,
        console::Console,
        managed::{BACKUP, DATABASE, Flavor, Managed, NOW, programs},
    },
    wait,
};
use jiff::{SignedDuration, Timestamp};
use serde_json::Value;
use std::{fs, path::Path, process::Command};

const SCHEMA: &str = "CREATE TABLE orders (id int PRIMARY KEY); INSERT INTO orders VALUES (1)";
const ORDERS: &str = "SELECT sum(id) FROM orders";
const BLOCKED_DUMP: &str = "usename = 'backup' AND wait_event_type = 'Lock' AND query LIKE 'LOCK TABLE%'";

fn time(value: &Value) -> Timestamp {
    value.as_str().unwrap().parse().unwrap()
}

/// Waits until the source has one of these protection states, and returns its stream's entry in `status`.
fn wait_for_state(protected: &Protected, states: &[&str]) -> Value {
    wait::until(states[0], || {
        let status = protected.cluster.ctl(["status", "-o", "json"]).ok().json();
        let current = &status["protection"][0]["state"];
        (states.iter().any(|state| current == state)).then(|| status["streams"][0].clone())
    })
}

/// The IDs in the dump file that a restore has written below `dir`.
fn dumped_orders(dir: &Path) -> String {
    let mut command = Command::new(programs(15).join("pg_restore"));
    command.args(["--data-only", "--file=-"]);
    command.arg(dir.join("postgres-dump/shop.dump"));
    let script = Output::of(command).ok().text();
    let mut ids: Vec<_> = script
        .lines()
        .filter(|line| line.parse::<u32>().is_ok())
        .collect();
    ids.sort_unstable();
    ids.join(" ")
}

#[test]
fn a_table_that_stays_outdated_puts_its_source_at_risk() {
    let protected = Protected::start(
        "CREATE TABLE visits AS SELECT i, md5(i::text) AS page FROM generate_series(1, 80000) i; ANALYZE visits",
    );
    wait_for_state(&protected, &["protected", "manual"]);
    protected.db.sql("UPDATE visits SET page = 'changed' WHERE i = 1");
    wait_for_state(&protected, &["at-risk"]);
    let status = protected.cluster.ctl(["status", "--check"]);
    assert!(
        status.code != 0 && status.text().contains("public.visits"),
        "{status:?}"
    );

    let _ = protected.cluster.backup(SOURCE).ok();
    wait_for_state(&protected, &["protected", "manual"]);
    let _ = protected
        .restore_as("copy", &["--at", &protected.wait_protected()])
        .ok();
}

#[test]
fn status_and_the_journal_report_only_times_that_can_be_restored() {
    let mut protected = Protected::start(SCHEMA);
    let stream = wait_for_state(&protected, &["protected", "manual"]);
    let _ = protected
        .dry_run(&time(&stream["recoverable_until"]).to_string())
        .ok();
    let _ = Console::start(&protected.cluster)
        .get(&format!("/restore?source={SOURCE}"))
        .expect(200)
        .shows(&["A point in time", "To a directory"]);

    let altered = protected
        .db
        .sql(&format!("ALTER TABLE orders ADD note text; SELECT {NOW}"));
    let altered: Timestamp = altered.parse().unwrap();
    let journal = wait::until("a period after the gap", || {
        Some(protected.journal()).filter(|journal| !journal["periods"][2].is_null())
    });
    let periods = journal["periods"].as_array().unwrap();
    let states: Vec<_> = periods.iter().map(|period| &period["state"]).collect();
    assert_eq!(states, ["recoverable", "gap", "recoverable"], "{journal:#}");
    let gap = &periods[1];
    assert!(
        (time(&gap["from"])..time(&gap["to"])).contains(&altered),
        "{journal:#}"
    );
    assert!(gap["reason"].as_str().unwrap().contains("schema"), "{journal:#}");
    for limit in [0, 2]
        .into_iter()
        .flat_map(|index| ["from", "to"].map(|end| &periods[index][end]))
    {
        let _ = protected.dry_run(&time(limit).to_string()).ok();
    }
    let _ = protected
        .dry_run(&altered.to_string())
        .expect_code(NOT_RECOVERABLE);

    // The stream ends with changes that no marker follows.
    protected.db.sql("INSERT INTO orders VALUES (2)");
    protected.cluster.kill_agent(AGENT);
    let stream = wait_for_state(&protected, &["at-risk"]);
    assert!(stream["recoverable_share"].is_null(), "{stream:#}");
    let until = time(&stream["recoverable_until"]);
    let _ = protected.dry_run(&until.to_string()).ok();
    let later = (until + SignedDuration::from_secs(5)).to_string();
    let _ = protected.dry_run(&later).expect_code(NOT_RECOVERABLE);
}

/// The state that the journal lists for a time.
fn state_at(journal: &Value, at: Timestamp) -> Option<&str> {
    let mut periods = journal["periods"].as_array()?.iter();
    periods.find(|period| (time(&period["from"])..=time(&period["to"])).contains(&at))?["state"].as_str()
}

#[test]
fn a_gap_outlasts_its_agent_and_a_restart_of_the_controller() {
    let mut protected = Protected::start(SCHEMA);
    let before = protected.db.now();
    protected.wait_recoverable(&before);
    let altered = protected
        .db
        .sql(&format!("ALTER TABLE orders ADD note text; SELECT {NOW}"));
    let journal = wait::until("a period after the gap", || {
        Some(protected.journal()).filter(|journal| !journal["periods"][2].is_null())
    });
    assert_eq!(journal["periods"][1]["state"], "gap", "{journal:#}");
    let after = protected.db.now();
    protected.wait_recoverable(&after);
    let times = [before, altered, after].map(|at| at.parse::<Timestamp>().unwrap());

    protected.cluster.kill_agent(AGENT);
    protected.cluster.kill_controller();
    protected.cluster.start_controller(None);
    let journal = wait::until("the journal", || {
        Some(protected.journal()).filter(|journal| journal["periods"].is_array())
    });
    let states = times.map(|at| state_at(&journal, at));
    assert_eq!(
        states,
        ["recoverable", "gap", "uncertain"].map(Some),
        "{journal:#}"
    );
    let _ = protected.dry_run(&times[2].to_string()).ok();

    // An agent without the earlier state knows no more than the catalog.
    fs::remove_dir_all(protected.cluster.agent(AGENT).state_dir.join("followers")).unwrap();
    protected.cluster.start_agent(AGENT, None);
    let resumed = protected.wait_protected().parse().unwrap();
    let journal = protected.journal();
    assert_eq!(times.map(|at| state_at(&journal, at)), states, "{journal:#}");
    assert_eq!(state_at(&journal, resumed), Some("recoverable"), "{journal:#}");
}

/// Starts the first dump, which takes its snapshot, locks `orders`, and then waits for the returned session.
fn with_blocked_dump() -> (Protected, Process) {
    let db = Managed::new(Flavor::Rds, 15, "");
    db.sql(&format!(
        "{SCHEMA}; CREATE TABLE obstacle (id serial PRIMARY KEY); SELECT setval('obstacle_id_seq', 9)"
    ));
    let mut cluster = Cluster::start_with(options(&db));
    // The lock must follow the slot, whose creation waits for open transactions. The hook delays the dump until then.
    let (started, locked) = (cluster.dir().join("started"), cluster.dir().join("locked"));
    let sections = format!(
        "{}[hooks.main]\npre = 'touch {started:?}; until [ -e {locked:?} ]; do sleep 0.1; done'\n",
        db.section("main", BACKUP)
    );
    cluster.add_agent_with(AGENT, Some("data"), &sections);
    let protected = Protected { cluster, db };
    protected.apply("");
    wait::until("the backup to start", || started.exists().then_some(()));
    let blocker = protected.db.hold(DATABASE, "LOCK obstacle");
    protected
        .db
        .wait_for_session("application_name = 'held' AND wait_event = 'PgSleep'");
    fs::write(locked, "").unwrap();
    protected.db.wait_for_session(BLOCKED_DUMP);
    (protected, blocker)
}

#[test]
fn a_time_during_the_first_dump_is_recoverable() {
    let (protected, _blocker) = with_blocked_dump();
    let (cluster, db) = (&protected.cluster, &protected.db);
    db.sql("INSERT INTO orders VALUES (2)");
    let at = db.now();
    db.sql("INSERT INTO orders VALUES (3)");
    db.end_held_sessions();
    protected.wait_recoverable(&at);

    let first = time(&protected.journal()["periods"][0]["from"]);
    assert!(first < at.parse::<Timestamp>().unwrap(), "{first} is after {at}");
    let _ = protected.restore_as("first", &["--at", &first.to_string()]).ok();
    let _ = protected.restore_as("during", &["--at", &at]).ok();
    assert_eq!(
        ["first", "during"].map(|name| db.query_in(name, ORDERS)),
        ["1", "3"]
    );
    let earlier = first - SignedDuration::from_millis(1);
    let _ = protected
        .dry_run(&earlier.to_string())
        .expect_code(NOT_RECOVERABLE);

    let to = cluster.dir().join("agent-restores/dump");
    cluster.apply(&format!(
        "kind: RecoveryPlan\nname: shop\nsteps: [{{name: db, restore: {{source: {SOURCE}, agent: {AGENT}, to: {to:?}}}}}]\n"
    ));
    let _ = cluster.ctl(["plan", "run", "shop", "--at", &at]).ok();
    assert_eq!(dumped_orders(&to), "1 2");
}

#[test]
fn a_dump_with_a_sequence_that_was_reset_later_serves_no_earlier_time() {
    let (protected, _blocker) = with_blocked_dump();
    let at = protected.db.now();
    protected.db.sql("SELECT setval('obstacle_id_seq', 1)");
    protected.db.end_held_sessions();
    protected.wait_protected();
    assert!(time(&protected.journal()["periods"][0]["from"]) > at.parse::<Timestamp>().unwrap());
    let _ = protected.dry_run(&at).expect_code(NOT_RECOVERABLE);
}

#[test]
fn an_automatic_dump_still_yields_after_a_restart_of_the_controller() {
    let (mut protected, _blocker) = with_blocked_dump();
    let first_attempt = protected.db.wait_for_session(BLOCKED_DUMP);
    protected.cluster.kill_controller();
    protected.cluster.start_controller(None);
    let db = &protected.db;
    db.sql("SET lock_timeout = '50s'; BEGIN; LOCK orders; COMMIT");
    db.wait_for_session(&format!("{BLOCKED_DUMP} AND pid <> {first_attempt}"));
    db.sql("SET lock_timeout = '50s'; BEGIN; LOCK orders; COMMIT");
    db.end_held_sessions();
    protected.wait_protected();
}

#[test]
fn groups_plans_and_drills_replay_the_changes() {
    let db = Managed::new(Flavor::Rds, 15, "");
    db.sql(SCHEMA);
    let mut cluster = Cluster::start_with(options(&db));
    let sections = format!(
        "{}[postgres_dump.target]\nconnection = '{}'\nallow_restore = true\n\
         [action.app]\ndrill = true\nrun = 'psql -XAt -h $PWD/db/s -p 5432 -U app -d copy -c \"{ORDERS}\" | grep -x 3'\n",
        db.section("main", BACKUP),
        db.connection()
    );
    cluster.add_agent_with(AGENT, Some("data"), &sections);
    let protected = Protected { cluster, db };
    let (cluster, db, dir) = (&protected.cluster, &protected.db, protected.cluster.dir());
    let ctl = |line: &str| cluster.ctl(line.split(' ')).ok();
    protected.apply("");
    protected.wait_protected();
    fs::write(dir.join("data/invoice"), "paid").unwrap();
    cluster.apply_source("db1/files", &dir.join("data"));
    cluster.apply(&format!(
        "kind: Group\nname: shop\nmembers: [{SOURCE}, db1/files]\n"
    ));
    let _ = ctl("backup run --group shop --wait");

    // The dump has the first order, the consistent point the first two, and the stream all three.
    db.sql("INSERT INTO orders VALUES (2)");
    let at = db.now();
    let _ = cluster.backup("db1/files").ok();
    db.sql("INSERT INTO orders VALUES (3)");
    protected.wait_protected();

    let report = ctl(&format!("restore --group shop --at {at} --to at -o json")).json();
    let mut members = report["members"].as_array().unwrap().iter();
    let member = members.find(|member| member["source"] == SOURCE).unwrap();
    assert_eq!(member["method"], "replay", "{report:#}");
    let _ = ctl("restore --group shop --consistent --to consistent");
    let _ = ctl("restore --group shop --to run");
    let restored = ["at", "consistent", "run"].map(|name| dumped_orders(&dir.join(name).join(SOURCE)));
    assert_eq!(restored, ["1 2", "1 2", "1"]);

    let apply_plan = |name: &str, target: &str, steps: &str| {
        cluster.apply(&format!(
            "kind: RecoveryPlan\nname: {name}\nsteps:\n\
             - {{name: db, restore: {{source: {SOURCE}, agent: {AGENT}, {target}}}}}\n{steps}"
        ));
    };
    let into = "into: target, database: shop, rename: copy";
    let command = format!("command: {{agent: {AGENT}, name: app}}");
    apply_plan(
        "drilled",
        into,
        &format!("- {{name: app, {command}, drill: {{{command}}}}}\n"),
    );
    let target = at.parse::<Timestamp>().unwrap().as_millisecond();
    let drill = ctl(&format!("plan drill drilled --at {at} -o json")).json();
    let point = time(&drill["snapshots"][0]["recovery_point"]);
    assert_eq!(point.as_millisecond(), target, "{drill:#}");

    apply_plan("server", into, "");
    let run = ctl(&format!("plan run server --at {at} -o json")).json();
    assert_eq!(time(&run["recovery_point"]).as_millisecond(), target, "{run:#}");
    assert_eq!(db.query_in("copy", ORDERS), "3");

    let to = dir.join("agent-restores/dump");
    apply_plan("directory", &format!("to: {to:?}"), "");
    let _ = ctl("plan run directory");
    assert_eq!(dumped_orders(&to), "1 2 3");
}
