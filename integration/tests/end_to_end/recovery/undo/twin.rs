//! A property test: after `undo`, a database equals a twin that never had the accident.
//!
//! Each case is determined by its seed and the server's version. To repeat one and print its SQL, set `HOLDFAST_SEED` and
//! `HOLDFAST_CASES=1`. The short run uses fixed seeds, and the long run new ones. `TMPDIR=/dev/shm` makes it faster.

mod bursts;
mod case;
mod logical;
mod schema;

use super::{DATABASE, Shop, code};
use case::{Case, Kind};
use holdfast_core::ErrorKind;
use holdfast_integration::{
    harness::{Output, Server, archiving::SOURCE},
    seed,
};
use serde_json::Value;
use std::{
    collections::BTreeMap,
    env, fs,
    path::{Path, PathBuf},
};

/// The cases that share a database, a base backup and a search for events.
const BATCH: usize = 10;
/// One case in this many is undone twice. The number is coprime to that of the kinds of accidents.
const REPETITION_PERIOD: u64 = 7;
/// Prints the definitions and rows of a case.
const STATE: &str = include_str!("twin/state.sql");
const SETTINGS: &str = "max_prepared_transactions = 1\nautovacuum = off\nshared_buffers = 16MB";
const ROLES: &str = "CREATE ROLE reader; CREATE ROLE keeper";

#[test]
fn undo_restores_the_twin() {
    check_version(15, seed::count(10, 170));
}

#[test]
#[ignore = "needs those servers: integration/run.sh --long"]
fn undo_restores_the_twin_in_other_versions() {
    let only = env::var("HOLDFAST_POSTGRES_VERSION").ok();
    for major in [13, 18] {
        if only.as_ref().is_none_or(|only| *only == major.to_string()) {
            check_version(major, seed::count(10, 165));
        }
    }
}

fn check_version(major: u32, count: usize) {
    check_cases(&Servers::start(major), major, count, Some);
}

/// `adapt` changes a case, or omits it.
fn check_cases(servers: &impl Stage, major: u32, count: usize, adapt: fn(Case) -> Option<Case>) {
    let count = env::var("HOLDFAST_CASES").map_or(count, |count| count.parse().unwrap());
    let is_seeded = seed::long() || env::var_os("HOLDFAST_SEED").is_some();
    let first = if is_seeded { seed::of_run("twin") } else { 0 };
    let cases: Vec<_> = (first..)
        .filter_map(|seed| adapt(Case::new(seed, major)))
        .take(count)
        .collect();
    if let [case] = &cases[..] {
        let plant = case.conflict.as_ref().map_or("", |conflict| &conflict.plant);
        println!("{}{}-- conflict\n{plant}", case.setup, case.history);
    }

    let (mut results, mut failures) = (BTreeMap::<String, u32>::new(), 0);
    for batch in cases.chunks(BATCH) {
        let (damaged, events) = servers.cause_accidents(batch);
        for (case, damaged) in batch.iter().zip(damaged) {
            let result = servers.check(case, &damaged, &events).unwrap_or_else(|failure| {
                println!(
                    "PostgreSQL {major}, HOLDFAST_SEED={} ({:?}): {failure}\n",
                    case.seed, case.kind
                );
                failures += 1;
                "failed".into()
            });
            *results.entry(result).or_default() += 1;
        }
    }
    println!("PostgreSQL {major}, {count} cases: {results:#?}");
    assert_eq!(failures, 0, "see the cases above");
}

/// The server that has the accidents, and one that does not.
struct Servers {
    // Declared before `shop`, so that it exits before its files are removed.
    twin: Server,
    shop: Shop,
    major: u32,
}

impl Servers {
    fn start(major: u32) -> Self {
        let shop = Shop::start_version(major, SETTINGS, ROLES);
        // Every database makes each recovery slower.
        shop.world
            .server
            .execute("ALTER DATABASE template1 IS_TEMPLATE false");
        shop.world.server.execute("DROP DATABASE template1");
        let programs = shop
            .world
            .server
            .query("SELECT setting FROM pg_config WHERE name = 'BINDIR'");
        let mut twin = Server::init_with(shop.world.base.path(), "twin", Path::new(&programs), &[]);
        twin.configure(&format!("{SETTINGS}\nfsync = off"));
        twin.start();
        twin.execute(ROLES);
        Self { twin, shop, major }
    }

    /// Creates the database anew on both servers, takes a backup, and returns the time.
    fn reset(&self, setup: &str) -> String {
        // The default strategy writes the whole template to the WAL.
        let strategy = if self.major >= 15 {
            "STRATEGY file_copy"
        } else {
            ""
        };
        let mut script = format!(
            "DROP DATABASE IF EXISTS {DATABASE} WITH (FORCE);\nCREATE DATABASE {DATABASE} TEMPLATE template0 {strategy};\n\\c {DATABASE}\n"
        );
        script += setup;
        self.run(self.live(), "postgres", &script);
        self.run(&self.twin, "postgres", &script);
        self.shop.backup();
        self.live().query("SELECT to_json(now()) #>> '{}'")
    }
}

impl Stage for Servers {
    fn live(&self) -> &Server {
        &self.shop.world.server
    }

    fn twin(&self) -> &Server {
        &self.twin
    }

    fn script_file(&self) -> PathBuf {
        self.shop.world.path("script.sql")
    }

    fn undo(&self, event: &str, options: &[&str]) -> Output {
        self.shop.undo(event, options)
    }

    fn events_max(&self, kind: Kind) -> usize {
        1 + usize::from(kind == Kind::TwoUpdates)
    }

    fn cause_accidents(&self, batch: &[Case]) -> (Vec<String>, Vec<Value>) {
        let now = self.reset(&String::from_iter(batch.iter().map(|case| case.setup.as_str())));
        let damaged = batch.iter().map(|case| {
            // An unrelated schema change ends an incident. Otherwise, the drops of two cases would look like one script.
            let separator = format!("CREATE SCHEMA before_{};\n", case.prefix);
            self.state_after(self.live(), case, &(separator + &case.history))
        });
        let damaged = damaged.collect();
        self.shop.world.archive_all();
        let command = [
            "events",
            SOURCE,
            "--since",
            &now,
            "--threshold",
            "10",
            "-o",
            "json",
        ];
        let listing = self.shop.world.cluster.ctl(command).ok().json();
        (damaged, listing["incidents"].as_array().unwrap().clone())
    }
}

/// A protected server with accidents, and its twin.
trait Stage {
    fn live(&self) -> &Server;

    fn twin(&self) -> &Server;

    fn script_file(&self) -> PathBuf;

    fn undo(&self, event: &str, options: &[&str]) -> Output;

    /// The number of incidents that an accident may be listed as.
    fn events_max(&self, kind: Kind) -> usize;

    /// Returns the damaged state of each case, and the listed incidents.
    fn cause_accidents(&self, batch: &[Case]) -> (Vec<String>, Vec<Value>);

    /// Runs a script in one psql process, and returns its output.
    fn run(&self, server: &Server, database: &str, script: &str) -> String {
        let file = self.script_file();
        fs::write(&file, script).unwrap();
        let mut psql = server.client("psql");
        psql.env("PGCLIENTENCODING", "UTF8");
        psql.args(["-XAtq", "-v", "ON_ERROR_STOP=1", "-d", database, "-f"])
            .arg(file);
        Output::of(psql).ok().text()
    }

    /// Runs a script, and returns the resulting state of a case.
    fn state_after(&self, server: &Server, case: &Case, script: &str) -> String {
        self.run(
            server,
            DATABASE,
            &format!(
                "\\o /dev/null\n{script}\\o\n\\set prefix {}\n{STATE}",
                case.prefix
            ),
        )
    }

    /// Returns how the case ended, or a description of the failure.
    fn check(&self, case: &Case, damaged: &str, events: &[Value]) -> Result<String, String> {
        let is_own = |event: &&Value| event["name"].as_str().unwrap().contains(&case.prefix);
        let listed: Vec<_> = events.iter().filter(is_own).collect();
        if listed.is_empty() || listed.len() > self.events_max(case.kind) {
            return Err(format!(
                "{} incidents are listed: {}",
                listed.len(),
                serde_json::json!(listed)
            ));
        }
        let undo_event = |event: &Value, options: &[&str]| {
            // Two updates of different columns can form a burst, which needs a decision.
            let columns: &[&str] = if case.kind == Kind::TwoUpdates {
                &["--column=*"]
            } else {
                &[]
            };
            let options = [&["--yes", "--remove-from=*", "-o", "json"], columns, options].concat();
            self.undo(event["id"].as_str().unwrap(), &options)
        };
        let undo = |options: &[&str]| undo_event(listed[0], options);
        if let Some(newer) = listed.get(1) {
            let undone = undo_event(newer, &[]);
            if undone.code != 0 {
                return Err(format!("the newer incident failed with {}", describe(&undone)));
            }
        }
        // Planting and removing a conflict fires no triggers.
        let state_after = |script: &str| {
            self.state_after(
                self.live(),
                case,
                &format!("SET session_replication_role = replica;\n{script}"),
            )
        };

        let mut result = "undone".to_owned();
        if let Some(conflict) = case.conflict.as_ref().filter(|_| !case.may_be_refused) {
            let planted = state_after(&conflict.plant);
            let stopped = undo(&[]);
            compare("after the conflict", &planted, &state_after(""))?;
            let reported = conflicts(case, &stopped);
            if stopped.code != code(ErrorKind::Conflict) || reported != conflict.counts {
                return Err(format!(
                    "conflicts {reported:?} instead of {:?}; {}",
                    conflict.counts,
                    describe(&stopped)
                ));
            }
            // The undo below succeeds only if no other row was in conflict.
            compare(
                "without the planted rows",
                damaged,
                &state_after(&conflict.remove),
            )?;
            result += " after the planted conflicts were reported and removed";
        }

        let undone = undo(&[]);
        let state = state_after("");
        if undone.code != 0 {
            compare("after the refusal", damaged, &state)?;
            return match refusal(&undone) {
                Some(reason) if case.may_be_refused => Ok(format!("refused: {reason}")),
                _ => Err(describe(&undone)),
            };
        }
        if undone.text().contains("may not be archived") {
            return Err(describe(&undone));
        }
        let twin = self.state_after(self.twin(), case, &case.twin_history);
        if twin == damaged {
            return Err("the accident changed nothing".into());
        }
        compare("after the undo", &twin, &state)
            .map_err(|difference| format!("{difference}{}", describe(&undone)))?;

        if case.seed % REPETITION_PERIOD == 2 {
            // Without `--again`, the command would stop at the record of the first undo.
            let repeated = undo(&["--again"]);
            if repeated.code != 0 {
                return Err(format!("the repetition failed with {}", describe(&repeated)));
            }
            compare("after the repetition", &twin, &state_after(""))?;
            result += ", and repeated";
        }
        Ok(result)
    }
}

/// The number of reported conflicts for the tag of each table.
fn conflicts(case: &Case, output: &Output) -> BTreeMap<String, u64> {
    let outcome: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
    let mut counts = BTreeMap::new();
    for item in outcome["items"].as_array().into_iter().flatten() {
        let (name, count) = (
            item["name"].as_str().unwrap(),
            item["conflicts"].as_u64().unwrap(),
        );
        if count > 0 {
            let tag = case.tags.iter().find(|tag| name.contains(tag.as_str()));
            *counts
                .entry(tag.map_or(name, String::as_str).to_owned())
                .or_default() += count;
        }
    }
    counts
}

/// The reason for a refusal, without the names and numbers of the case. `None` if the command failed otherwise.
fn refusal(output: &Output) -> Option<String> {
    let refusals = [ErrorKind::Unsupported, ErrorKind::Conflict].map(code);
    let line = output.stderr.lines().find(|line| line.starts_with("error"))?;
    let is_plain = |word: &&str| word.chars().all(|c| c.is_ascii_alphabetic() || ",;".contains(c));
    let words: Vec<_> = line
        .split('"')
        .step_by(2)
        .flat_map(str::split_whitespace)
        .filter(is_plain)
        .collect();
    (refusals.contains(&output.code) && !line.contains("ERROR:")).then(|| words.join(" "))
}

fn describe(output: &Output) -> String {
    let outcome: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
    let messages: Vec<_> = output
        .stderr
        .lines()
        .filter(|line| !line.contains("Z DEBUG ") && !line.contains("Z  INFO "))
        .collect();
    format!(
        "exit code {}\n{}\n{:.1500}",
        output.code,
        messages.join("\n"),
        outcome.to_string()
    )
}

/// Returns the first lines that differ.
fn compare(moment: &str, expected: &str, actual: &str) -> Result<(), String> {
    let mut surplus = BTreeMap::<&str, i32>::new();
    for (state, weight) in [(expected, -1), (actual, 1)] {
        for line in state.lines() {
            *surplus.entry(line).or_default() += weight;
        }
    }
    surplus.retain(|_, count| *count != 0);
    if surplus.is_empty() {
        return Ok(());
    }
    let lines = surplus
        .iter()
        .take(8)
        .map(|(line, count)| format!("{count:+} {line:.300}\n"));
    Err(format!(
        "{} lines differ {moment}:\n{}",
        surplus.len(),
        lines.collect::<String>()
    ))
}
