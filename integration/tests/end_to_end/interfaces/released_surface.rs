//! Tests backward compatibility for scripts: every released command, argument, JSON key and metric still exists.
//!
//! The files in `released/` list them, one per line. `deploy/record-interface.sh` adds the new entries for a release.

mod commands;
mod json_keys;

use super::reference::{Metric, scrape_all_metrics};
use holdfast_integration::{
    harness::{Options, exit_code::FINDINGS},
    scenario::{AGENT, SOURCE, Scenario},
    seed,
};
use serde_json::Value;
use std::{collections::BTreeSet, fs, path::Path};

/// The entries of `released/NAME`.
fn released(name: &str) -> BTreeSet<String> {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/end_to_end/released");
    let text = fs::read_to_string(dir.join(name)).unwrap();
    assert!(
        text.lines().count() > 50,
        "{name} is too short to be the released list"
    );
    text.lines().map(str::to_owned).collect()
}

/// Asserts that every entry of `released/NAME` is in `current`. Also writes `current` to the directory in
/// `HOLDFAST_INTERFACE_DIR`, which `deploy/record-interface.sh` sets.
fn assert_none_removed(name: &str, current: &BTreeSet<String>) {
    let removed = &released(name) - current;
    assert!(
        removed.is_empty(),
        "these entries of released/{name} were removed or changed; see released/README.md: {removed:#?}"
    );
    if let Some(dir) = std::env::var_os("HOLDFAST_INTERFACE_DIR") {
        let text: String = current.iter().flat_map(|entry| [entry, "\n"]).collect();
        fs::write(Path::new(&dir).join(name), text).unwrap();
    }
}

#[test]
fn every_released_command_and_argument_still_exists() {
    let mut current = commands::from_help();
    let not_shown = &released("commands.txt") - &current;
    current.extend(not_shown.into_iter().filter(|entry| commands::is_accepted(entry)));
    assert_none_removed("commands.txt", &current);
}

#[test]
fn every_released_metric_still_has_its_type_and_labels() {
    let scraped = scrape_all_metrics();
    let mut current = BTreeSet::new();
    for (program, text) in [("controller", scraped.controller), ("agent", scraped.agent)] {
        for Metric {
            name, kind, labels, ..
        } in Metric::parse_all(&text)
        {
            current.insert(format!("{program} {name}: {kind}"));
            current.extend(
                labels
                    .iter()
                    .map(|label| format!("{program} {name}: label {label}")),
            );
        }
    }
    assert_none_removed("metrics.txt", &current);
}

#[test]
fn every_released_json_key_is_still_in_the_sources() {
    assert_none_removed("json-keys.txt", &json_keys::from_sources());
}

/// Collects the paths of all fields below `value`. All items of an array share one path.
fn list_fields(path: &str, value: &Value, found: &mut BTreeSet<String>) {
    match value {
        Value::Object(fields) => {
            for (name, value) in fields {
                let path = format!("{path}.{name}");
                found.insert(path.clone());
                list_fields(&path, value, found);
            }
        }
        Value::Array(items) => {
            for item in items {
                list_fields(&format!("{path}[]"), item, found);
            }
        }
        _ => {}
    }
}

#[test]
fn every_released_json_field_still_exists() {
    let mut scenario = Scenario::start(Options::default(), seed::of_run("released_surface"), 30);
    let first = scenario.backup();
    scenario.change();
    let second = scenario.backup();
    let snapshots = [format!("{SOURCE}@{first}"), format!("{SOURCE}@{second}")];
    let target = scenario.cluster.dir().join("restored");
    let target = target.to_str().unwrap();
    // Each command, with its allowed exit codes.
    let calls: &[(&[&str], &[i32])] = &[
        (&["get", "agents"], &[0]),
        (&["get", "sources"], &[0]),
        (&["get", "snapshots"], &[0]),
        (&["get", "jobs"], &[0]),
        (&["get", "members"], &[0]),
        (&["get", "vaults"], &[0]),
        (&["describe", "agents", AGENT], &[0]),
        (&["describe", "sources", SOURCE], &[0]),
        (&["describe", "snapshots", &second], &[0]),
        (&["backup", "run", SOURCE, "--wait"], &[0]),
        (&["ls", SOURCE, "-r"], &[0]),
        (&["diff", &snapshots[0], &snapshots[1]], &[FINDINGS]),
        (&["restore", SOURCE, "--to", target], &[0]),
        (&["verify", "--read-data"], &[0]),
        (&["status"], &[0]),
        (&["doctor"], &[0, FINDINGS]),
        (&["gc", "--dry-run"], &[0]),
        (&["audit"], &[0]),
    ];
    let mut current = BTreeSet::new();
    for (call, codes) in calls {
        let output = scenario.cluster.ctl(call.iter().chain(&["-o", "json"]));
        assert!(codes.contains(&output.code), "{output:?}");
        // Name the call by its subcommand words, without options, sources and IDs, which may vary.
        let name: Vec<&str> = call
            .iter()
            .copied()
            .take_while(|word| !word.contains(['/', '@', '-']))
            .collect();
        let name = if call[0] == "describe" {
            &name[..2]
        } else {
            &name[..]
        };
        list_fields(&name.join(" "), &output.json(), &mut current);
    }
    assert_none_removed("json.txt", &current);
}
