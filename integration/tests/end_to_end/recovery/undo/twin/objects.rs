//! The twin test for types, keys, dependent objects and conflicts, with random schemas on a physical source.

use super::{
    BATCH, SOURCE, Stage as _,
    case::{Case, Kind},
    code, compare, describe,
    physical::Servers,
    seeds,
};
use holdfast_core::ErrorKind;
use holdfast_integration::{harness::Output, seed};
use serde_json::Value;
use std::{collections::BTreeMap, env};

/// One case in this many is undone twice. The number is coprime to that of the kinds of accidents.
const REPETITION_PERIOD: u64 = 7;

#[test]
fn types_and_objects_equal_the_twin() {
    check_version(15, seed::count(8, 170));
}

#[test]
#[ignore = "needs those servers: integration/run.sh --long"]
fn types_and_objects_equal_the_twin_in_other_versions() {
    let only = env::var("HOLDFAST_POSTGRES_VERSION").ok();
    for major in [13, 18] {
        if only.as_ref().is_none_or(|only| *only == major.to_string()) {
            check_version(major, seed::count(8, 165));
        }
    }
}

fn check_version(major: u32, count: usize) {
    let cases = Vec::from_iter(seeds("objects", count).map(|seed| Case::new(seed, major)));
    if let [case] = &cases[..] {
        let plant = case.conflict.as_ref().map_or("", |conflict| &conflict.plant);
        println!("{}{}-- conflict\n{plant}", case.setup, case.history);
    }

    let servers = Servers::start(major);
    let mut results = BTreeMap::<String, u32>::new();
    let mut failures = 0;
    for batch in cases.chunks(BATCH) {
        let (damaged, events) = cause_accidents(&servers, batch);
        for (case, damaged) in batch.iter().zip(damaged) {
            let result = check(&servers, case, &damaged, &events).unwrap_or_else(|failure| {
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
    println!("PostgreSQL {major}, {} cases: {results:#?}", cases.len());
    assert_eq!(failures, 0, "see the cases above");
}

/// Returns the damaged state of each case, and the listed incidents.
fn cause_accidents(servers: &Servers, batch: &[Case]) -> (Vec<String>, Vec<Value>) {
    let now = servers.reset(&String::from_iter(batch.iter().map(|case| case.setup.as_str())));
    let damaged = batch.iter().map(|case| {
        // An unrelated schema change ends an incident. Otherwise, the drops of two cases would look like one script.
        let separator = format!("CREATE SCHEMA before_{};\n", case.prefix);
        servers.state_after(servers.live(), &case.prefix, &(separator + &case.history))
    });
    let damaged = damaged.collect();
    servers.shop.world.archive_all();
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
    let listing = servers.shop.world.cluster.ctl(command).ok().json();
    (damaged, listing["incidents"].as_array().unwrap().clone())
}

/// Returns how the case ended, or a description of the failure.
fn check(servers: &Servers, case: &Case, damaged: &str, events: &[Value]) -> Result<String, String> {
    let is_own = |event: &&Value| event["name"].as_str().unwrap().contains(&case.prefix);
    let listed: Vec<_> = events.iter().filter(is_own).collect();
    if listed.is_empty() || listed.len() > 1 + usize::from(case.kind == Kind::TwoUpdates) {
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
        servers.undo(event["id"].as_str().unwrap(), &options)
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
        servers.state_after(
            servers.live(),
            &case.prefix,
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
    let twin = servers.state_after(servers.twin(), &case.prefix, &case.twin_history);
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
