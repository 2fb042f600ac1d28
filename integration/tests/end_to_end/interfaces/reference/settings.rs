//! Checks that `settings.md` lists exactly the keys that the programs accept.
//!
//! The programs reject an unknown key with a list of the valid ones, so probing them reveals every key.

use super::{expected_names, page};
use holdfast_integration::harness::{Cluster, Output};
use serde_json::{Value, json};
use std::{collections::BTreeMap, fs};

const PROBE: &str = "no_such_key";

/// Returns a program's error message for the given input.
type Parser<'a> = &'a dyn Fn(Value) -> String;

#[test]
fn every_setting_is_documented() {
    let cluster = Cluster::start();
    let file = cluster.dir().join("probe");
    let toml = |program: std::path::PathBuf, input: Value| {
        fs::write(&file, toml::to_string(&input).unwrap()).unwrap();
        let mut command = cluster.command(&program);
        command.args(["run", "--check", "--config"]).arg(&file);
        Output::of(command).stderr
    };
    let yaml = |kind: &str, input: Value| {
        let (key, value) = input.as_object().unwrap().iter().next().unwrap();
        fs::write(&file, format!("kind: {kind}\n{key}: {value}\n")).unwrap();
        cluster.ctl(["apply", "-f", file.to_str().unwrap()]).stderr
    };
    let parsers: [(&str, Parser<'_>); 6] = [
        ("agent.toml", &|input| toml(cluster.binaries().agent(), input)),
        ("controller.toml", &|input| {
            toml(cluster.binaries().controller(), input)
        }),
        ("Source", &|input| yaml("Source", input)),
        ("Policy", &|input| yaml("Policy", input)),
        ("Store", &|input| yaml("Store", input)),
        ("RecoveryPlan", &|input| yaml("RecoveryPlan", input)),
    ];
    let text = fs::read_to_string(page("settings.md")).unwrap();
    let mut problems = Vec::new();
    for (title, parser) in parsers {
        let mut section = Section {
            parser,
            rows: rows(&text, title),
            problems: Vec::new(),
        };
        assert!(
            section.check_table("", &|input| input),
            "{title} accepts unknown keys"
        );
        let unknown = section.rows.keys().map(|key| format!("`{key}` does not exist"));
        problems.extend(
            section
                .problems
                .into_iter()
                .chain(unknown)
                .map(|text| format!("{title}: {text}")),
        );
    }
    assert!(
        problems.is_empty(),
        "correct docs/reference/settings.md: {problems:#?}"
    );
}

/// The keys in the first column under a heading, each with the rest of its row.
fn rows<'a>(text: &'a str, title: &str) -> BTreeMap<&'a str, &'a str> {
    let (_, section) = text.split_once(&format!("\n## {title}\n")).expect(title);
    let lines = section.lines().take_while(|line| !line.starts_with("## "));
    let cells = lines.filter_map(|line| line.strip_prefix("| `")?.split_once(" | "));
    cells
        .flat_map(|(keys, rest)| keys.split('`').step_by(2).map(move |key| (key, rest)))
        .filter(|(key, _)| !key.is_empty())
        .collect()
}

/// The part of the reference that describes one configuration file or document kind.
struct Section<'a> {
    parser: Parser<'a>,
    /// The rows that have not been matched with a key yet.
    rows: BTreeMap<&'a str, &'a str>,
    problems: Vec<String>,
}

impl Section<'_> {
    /// Checks that every key of one table is documented, recursively. `prefix` is the table's path in the reference,
    /// and `nest` builds a document with the given value at that path. Returns false if the program expects no table
    /// there.
    fn check_table(&mut self, prefix: &str, nest: &dyn Fn(Value) -> Value) -> bool {
        let error = (self.parser)(nest(json!({ PROBE: 1 })));
        let Some((_, error)) = error.split_once(&format!("unknown field `{PROBE}`")) else {
            return false;
        };
        // A `table.*` row links to the page that describes the table's keys.
        let linked = self.rows.remove(format!("{prefix}*").as_str()).map(|row| {
            let target = row
                .split_once("](")
                .expect(row)
                .1
                .split([')', '#'])
                .next()
                .unwrap();
            fs::read_to_string(page(target)).expect(target)
        });
        // Keys in camel case are aliases.
        for key in expected_names(error)
            .iter()
            .filter(|key| !key.contains(char::is_uppercase))
        {
            let path = format!("{prefix}{key}");
            // A key without its own row must be a table, a map of named tables or a list of tables. Probe each shape.
            let is_documented = self.rows.remove(path.as_str()).is_some()
                || linked.as_ref().is_some_and(|text| text.contains(key))
                || self.check_table(&format!("{path}."), &|inner| nest(json!({ key: inner })))
                || self.check_table(&format!("{path}.NAME."), &|inner| {
                    nest(json!({ key: { "name": inner } }))
                })
                || self.check_table(&format!("{path}."), &|inner| nest(json!({ key: [inner] })));
            if !is_documented {
                self.problems.push(format!("`{path}` is not documented"));
            }
        }
        true
    }
}
