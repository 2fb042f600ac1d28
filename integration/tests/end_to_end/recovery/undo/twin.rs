//! A property test: the `undo` that `events` advises makes a database equal to a twin that never had the accident, or
//! stops without a change. Physical and managed sources run the same cases.
//!
//! Each case is determined by its seed. A run takes `HOLDFAST_CASES` consecutive seeds from `HOLDFAST_SEED`. By default,
//! the short run uses fixed seeds, and the long run new ones. `TMPDIR=/dev/shm` makes it faster.

mod bursts;
mod case;
mod history;
mod logical;
mod objects;
mod physical;
mod schema;

use super::{DATABASE, Shop, code};
use history::History;
use holdfast_integration::{
    harness::{Cluster, Output, Server, archiving::SOURCE, managed::NOW},
    seed,
};
use serde_json::Value;
use std::{collections::BTreeMap, env, fs, ops::Range, path::PathBuf};

/// The cases of `bursts` and `objects` that share a database, a base backup and a search for events.
const BATCH: usize = 10;
/// The histories that share a cluster and its backup. Each round has a new cluster, because searches also read earlier logs.
const ROUND: usize = 20;
/// Minimum number of cases for which the share of stops is meaningful.
const LARGE_SAMPLE: usize = 100;
/// The exit code of a panic. Those of signals are higher.
const PANIC_CODE: i32 = 101;
/// Prints the definitions and rows of a case.
const STATE: &str = include_str!("twin/state.sql");

#[test]
fn undo_restores_the_twin() {
    check_histories::<physical::Servers>("physical");
}

/// A protected server with accidents, and its twin.
trait Stage: Sized {
    /// Starts both servers, runs `setup` on each, and takes a backup. Also returns a value for `events --since`.
    fn protect(setup: &str) -> (Self, String);

    fn cluster(&self) -> &Cluster;

    fn live(&self) -> &Server;

    fn twin(&self) -> &Server;

    fn script_file(&self) -> PathBuf;

    /// Runs `undo` with the options for the connection.
    fn undo(&self, event: &str, options: &[&str]) -> Output;

    /// Waits until the backups have all changes so far. A stream has then checked the schema.
    fn wait_stored(&self);

    /// Keeps the next drop or truncation out of the incident of a schema.
    fn end_incident(&self, schema: &str);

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

    /// Runs a script, and returns the resulting state of the schemas whose names start with `prefix`.
    fn state_after(&self, server: &Server, prefix: &str, script: &str) -> String {
        self.run(
            server,
            DATABASE,
            &format!("\\o /dev/null\n{script}\\o\n\\set prefix {prefix}\n{STATE}"),
        )
    }
}

/// The seeds of the cases. `HOLDFAST_CASES` replaces `count`.
fn seeds(test: &str, count: usize) -> Range<u64> {
    let count = env::var("HOLDFAST_CASES").map_or(count, |count| count.parse().unwrap());
    let is_seeded = seed::long() || env::var_os("HOLDFAST_SEED").is_some();
    let first = if is_seeded { seed::of_run(test) } else { 0 };
    first..first + count as u64
}

/// How a case ended, if it did not fail.
enum Outcome {
    Undone,
    /// The database is unchanged, for this reason.
    Stopped(String),
}

#[derive(Debug, Default)]
struct Counts {
    undone: usize,
    stopped: usize,
    failed: usize,
}

fn check_histories<S: Stage>(source_kind: &str) {
    let histories = Vec::from_iter(seeds(source_kind, seed::count(10, 300)).map(History::new));
    let mut distinguishable = Counts::default();
    let mut ambiguous = Counts::default();
    for round in histories.chunks(ROUND) {
        let setup = String::from_iter(round.iter().map(|history| history.setup.as_str()));
        let (stage, since) = S::protect(&setup);
        let ends = play(&stage, round);
        for (history, end) in round.iter().zip(&ends) {
            let counts = if history.is_distinguishable {
                &mut distinguishable
            } else {
                &mut ambiguous
            };
            let title = format!(
                "{source_kind}, HOLDFAST_SEED={} ({})",
                history.seed, history.label
            );
            match check(&stage, history, &since, end) {
                Ok(Outcome::Undone) => counts.undone += 1,
                Ok(Outcome::Stopped(reason)) => {
                    counts.stopped += 1;
                    println!("{title} stopped: {reason}");
                }
                Err(failure) => {
                    counts.failed += 1;
                    println!("{title} FAILED: {failure}\n{}", history.script());
                }
            }
        }
    }
    println!(
        "{source_kind}, {} cases: distinguishable {distinguishable:?}, ambiguous {ambiguous:?}",
        histories.len()
    );
    assert_eq!(
        distinguishable.failed + ambiguous.failed,
        0,
        "see the cases above"
    );
    let Counts { undone, stopped, .. } = distinguishable;
    if histories.len() >= LARGE_SAMPLE {
        assert!(
            stopped * 10 <= undone + stopped,
            "more than a tenth of the distinguishable cases stopped"
        );
    } else {
        assert!(undone > 0 || stopped < 5, "every case stopped");
    }
}

/// Runs the histories on the live server. Returns a time between each accident and its migration.
fn play(stage: &impl Stage, round: &[History]) -> Vec<String> {
    let mut ends = Vec::new();
    let mut later = String::new();
    for history in round {
        // The pause keeps the migration out of the printed millisecond.
        let mut script = format!(
            "{}SELECT {NOW};\nDO 'BEGIN PERFORM pg_sleep(0.002); END';\n",
            history.accident
        );
        if history.is_migrated_at_once {
            script += &history.migration;
        } else {
            later += &history.migration;
        }
        ends.push(stage.run(stage.live(), DATABASE, &script).trim().to_owned());
        if history.may_join_next {
            stage.end_incident(&history.schema);
        }
    }
    stage.wait_stored();
    stage.run(stage.live(), DATABASE, &later);
    stage.wait_stored();
    ends
}

/// Runs the advised command. Returns a description of the failure unless it restores the twin or changes nothing.
fn check(stage: &impl Stage, history: &History, since: &str, end: &str) -> Result<Outcome, String> {
    let twin = stage.state_after(stage.twin(), &history.schema, &history.twin);
    let damaged = stage.state_after(stage.live(), &history.schema, "");
    if twin == damaged {
        return Err("the database equals the twin before the undo".into());
    }
    let mut search = vec![
        "events",
        SOURCE,
        "--since",
        since,
        "--table",
        history.damaged_table.as_str(),
    ];
    if history.is_migration_listed {
        // The advice is for the newest event.
        search.extend(["--until", end]);
    }
    let listing = stage.cluster().ctl(search);
    if listing.code != 0 {
        return Err(transcript(&listing));
    }
    let Some(mut arguments) = advised_arguments(&listing.stderr) else {
        return Ok(Outcome::Stopped(format!(
            "no undo is advised\n{}",
            transcript(&listing)
        )));
    };
    arguments.push("--yes");
    let undo = stage.undo(arguments[0], &arguments[1..]);
    let state = stage.state_after(stage.live(), &history.schema, "");
    let outcome = match undo.code {
        0 => compare("after the undo", &twin, &state).map(|()| Outcome::Undone),
        PANIC_CODE.. => Err("the command crashed\n".to_owned()),
        _ => compare("after the stop", &damaged, &state).map(|()| {
            let error = undo.stderr.lines().find(|line| line.starts_with("error"));
            Outcome::Stopped(format!(
                "exit code {}, {}",
                undo.code,
                error.unwrap_or(&undo.stderr)
            ))
        }),
    };
    outcome.map_err(|failure| format!("{failure}{}{}", transcript(&listing), transcript(&undo)))
}

/// The arguments between the source and `--into URL` in the undo that `events` advises.
fn advised_arguments(messages: &str) -> Option<Vec<&str>> {
    let start = format!(": holdfastctl undo {SOURCE} ");
    let mut steps = messages.lines().filter(|line| !line.starts_with("optional"));
    let arguments = steps.find_map(|line| line.split_once(start.as_str())?.1.strip_suffix(" --into URL"))?;
    Some(arguments.split(' ').collect())
}

/// A command with its output.
fn transcript(output: &Output) -> String {
    format!(
        "$ {}\n{}{}\nexit code {}\n",
        output.call,
        output.text(),
        messages(output),
        output.code
    )
}

/// Standard error without the log.
fn messages(output: &Output) -> String {
    let lines = output.stderr.lines();
    Vec::from_iter(lines.filter(|line| !line.contains("Z DEBUG ") && !line.contains("Z  INFO "))).join("\n")
}

fn describe(output: &Output) -> String {
    let outcome: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
    format!(
        "exit code {}\n{}\n{:.1500}",
        output.code,
        messages(output),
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
