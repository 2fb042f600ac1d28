//! Tests backward compatibility for scripts: every released command, argument and JSON field still exists.
//!
//! The files in `released/` list them, one per line. For a release, `HOLDFAST_BLESS=1` adds the new entries; it never
//! removes any.

use super::help_topics::topics;
use holdfast_integration::{
    harness::{Binaries, Options, Output},
    scenario::{AGENT, SOURCE, Scenario},
    seed,
};
use serde_json::Value;
use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    process::Command,
};

fn released_file(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("tests/end_to_end/released")
        .join(name)
}

/// Asserts that every line recorded in `released/NAME` is in `current`.
fn assert_none_removed(name: &str, current: &BTreeSet<String>) {
    let path = released_file(name);
    let mut released: BTreeSet<String> = fs::read_to_string(&path)
        .unwrap_or_default()
        .lines()
        .map(str::to_owned)
        .collect();
    if std::env::var_os("HOLDFAST_BLESS").is_some() {
        released.extend(current.iter().cloned());
        let lines: Vec<&str> = released.iter().map(String::as_str).collect();
        fs::write(&path, lines.join("\n") + "\n").unwrap();
    }
    assert!(
        released.len() > 50,
        "{} is too short to be the released list",
        path.display()
    );
    let removed: Vec<&String> = released.difference(current).collect();
    assert!(removed.is_empty(), "removed since the release: {removed:#?}");
}

/// Collects the subcommands and arguments that `--help` shows for a command and its topics, recursively.
fn list_command(program: &Path, words: &mut Vec<String>, found: &mut BTreeSet<String>) {
    let help_of = |topic: Option<String>| {
        let mut command = Command::new(program);
        command.args(&*words).args(topic).arg("--help");
        Output::of(command).ok().text()
    };
    let mut help = help_of(None);
    for topic in topics(&help) {
        help += &help_of(Some(topic));
    }
    let name = format!(
        "{} {}",
        program.file_name().unwrap().to_string_lossy(),
        words.join(" ")
    );
    let name = name.trim_end();
    let mut section = "";
    let mut subcommands = Vec::new();
    for line in help.lines() {
        if let Some(usage) = line.strip_prefix("Usage: ") {
            let positionals = usage.split_whitespace().rev();
            for positional in
                positionals.take_while(|word| word.starts_with(['<', '[']) && !word.contains("OPTIONS"))
            {
                if !positional.contains("COMMAND") && !usage.contains(&format!("-- {positional}")) {
                    found.insert(format!("{name}: {positional}"));
                }
            }
        }
        if !line.starts_with(' ') && line.ends_with(':') {
            section = line;
            continue;
        }
        let entry = line.trim_start();
        let indent = line.len() - entry.len();
        match section {
            _ if section.to_lowercase().ends_with("commands:") && indent == 2 => {
                subcommands.extend(entry.split_whitespace().next().map(str::to_owned));
            }
            "Options:" if entry.starts_with('-') && indent <= 6 => {
                let flags = entry.split("  ").next().unwrap_or(entry);
                for flag in flags.split([' ', ',']).filter(|word| word.starts_with('-')) {
                    found.insert(format!("{name}: {}", flag.trim_end_matches("...")));
                }
            }
            _ => {}
        }
    }
    for command in subcommands.into_iter().filter(|command| command != "help") {
        found.insert(format!("{name} {command}"));
        words.push(command);
        list_command(program, words, found);
        words.pop();
    }
}

#[test]
fn every_released_command_and_argument_still_exists() {
    let programs = Binaries::find();
    let mut current = BTreeSet::new();
    for program in [programs.ctl(), programs.agent(), programs.controller()] {
        list_command(&program, &mut Vec::new(), &mut current);
    }
    assert_none_removed("commands.txt", &current);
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
    // Each command, with its allowed exit codes. Code 4 means that problems or differences were found.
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
        (&["diff", &snapshots[0], &snapshots[1]], &[4]),
        (&["restore", SOURCE, "--to", target], &[0]),
        (&["verify", "--read-data"], &[0]),
        (&["status"], &[0]),
        (&["doctor"], &[0, 4]),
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
