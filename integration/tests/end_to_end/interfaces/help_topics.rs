//! Tests that the help of `restore` and `recover` is split into topics without losing an option.

use holdfast_integration::harness::{Binaries, Output, exit_code::INVALID};
use std::{collections::BTreeSet, process::Command};

/// The heading of the section that lists a command's topics.
pub(super) const TOPICS_HEADING: &str = "Options for each source kind";

/// The names of the topics that a help text lists.
pub(super) fn topics(help: &str) -> Vec<String> {
    let section = help.lines().skip_while(|line| !line.starts_with(TOPICS_HEADING));
    let entries = section.skip(1).take_while(|line| !line.is_empty());
    // Each entry starts with `holdfastctl help COMMAND TOPIC`.
    entries
        .map(|line| line.split_whitespace().nth(3).unwrap().to_owned())
        .collect()
}

fn ctl(args: &[&str]) -> Output {
    let mut command = Command::new(Binaries::find().ctl());
    command.args(args).env("COLUMNS", "100");
    Output::of(command)
}

/// The long options that a help text describes.
fn options(help: &str) -> BTreeSet<String> {
    let entries = help
        .lines()
        .take_while(|line| *line != "Examples:")
        .filter(|line| line.starts_with("  -") || line.starts_with("      --"));
    let names = entries.filter_map(|line| line.split_whitespace().find(|word| word.starts_with("--")));
    names.map(str::to_owned).collect()
}

#[test]
fn every_option_is_in_the_common_help_or_in_a_topic() {
    // The shell completions serve as the complete list of options.
    let completions = ctl(&["completion", "fish"]).ok().text();
    for command in ["restore", "recover"] {
        let help = ctl(&["help", command]).ok().text();
        assert_eq!(help, ctl(&[command, "--help"]).ok().text());
        let mut shown = options(&help);
        assert!(
            shown.contains("--to") && !shown.contains("--xid") && shown.len() < 25,
            "{help}"
        );

        let topics = topics(&help);
        assert_eq!(topics.len(), 10, "{help}");
        for topic in &topics {
            let page = ctl(&["help", command, topic]).ok().text();
            assert_eq!(page, ctl(&[command, topic, "--help"]).ok().text());
            let (_, examples) = page.split_once("\nExamples:\n").unwrap();
            assert!(examples.contains(&format!("holdfastctl {command} ")), "{page}");
            let topic_options = options(&page);
            assert_eq!(topic_options.contains("--xid"), topic == "postgres", "{page}");
            shown.extend(topic_options);
        }

        let all_options: BTreeSet<String> = completions
            .lines()
            .filter(|line| line.contains(&format!("using_subcommand {command}\"")))
            .filter_map(|line| line.split_once(" -l ")?.1.split(' ').next())
            .map(|name| format!("--{name}"))
            .collect();
        assert_eq!(shown, all_options, "{command}");
        let manual = ctl(&["man", command]).ok().text().replace("\\-", "-");
        for option in &shown {
            assert!(
                manual.contains(&format!("\\fB{option}\\fR")),
                "{command} {option}"
            );
        }
    }
}

#[test]
fn other_spellings_of_a_topic_are_accepted() {
    for (spelling, topic) in [("postgresql", "postgres"), ("postgres-dump", "postgres_dump")] {
        let page = |topic| ctl(&["help", "restore", topic]).ok().text();
        assert_eq!(page(spelling), page(topic));
    }
}

#[test]
fn an_unknown_topic_is_a_usage_error() {
    let _ = ctl(&["help", "restore", "mysql"]).expect_code(INVALID);
    let _ = ctl(&["help", "status", "postgres"]).expect_code(INVALID);
}

#[test]
fn the_short_help_lists_only_everyday_commands() {
    let [short, long] = ["-h", "--help"].map(|flag| ctl(&[flag]).ok().text());
    assert_eq!(long, ctl(&["help"]).ok().text());
    assert!(short.lines().count() <= 32, "{short}");
    assert!(short.contains("holdfastctl --help"), "{short}");
    for (command, is_everyday) in [("status", true), ("restore", true), ("takeover", false)] {
        let entry = format!("\n  {command}  ");
        assert_eq!(short.contains(&entry), is_everyday, "{short}");
        assert!(long.contains(&entry), "{long}");
    }
}

#[test]
fn the_short_help_lists_only_everyday_options() {
    for command in ["restore", "recover"] {
        let [short, long] = ["-h", "--help"].map(|flag| options(&ctl(&[command, flag]).ok().text()));
        assert!(short.contains("--in-place") && short.len() <= 15, "{short:?}");
        assert!(
            !short.contains("--layout") && long.contains("--layout"),
            "{command}"
        );
    }
}
