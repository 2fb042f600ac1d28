//! Generates each program's command reference from its `--help`, and checks that the pages are current.

use super::assert_current;
use crate::interfaces::help_topics::TOPICS_HEADING;
use holdfast_integration::harness::{Binaries, Output};
use std::{path::Path, process::Command};

#[test]
fn commands_are_current() {
    let programs = Binaries::find();
    for program in [programs.ctl(), programs.agent(), programs.controller()] {
        let name = program.file_name().unwrap().to_str().unwrap();
        let mut text = String::new();
        append_command_section(&program, &[name], &mut text);
        assert_current(&format!("{name}.md"), &text);
    }
}

#[test]
fn help_wraps_to_the_terminal_up_to_100_columns() {
    let programs = Binaries::find();
    let commands = [
        (programs.ctl(), "restore"),
        (programs.agent(), "run"),
        (programs.controller(), "join"),
    ];
    for (program, command) in commands {
        for words in [&["program"][..], &["program", command]] {
            for columns in [60, 300] {
                let help = help(&program, words, columns);
                // clap does not wrap the usage lines.
                let (_, sections) = help
                    .split_once("\nUsage: ")
                    .unwrap()
                    .1
                    .split_once("\n\n")
                    .unwrap();
                assert!(
                    sections
                        .lines()
                        .all(|line| line.chars().count() <= columns.min(100)),
                    "{help}"
                );
            }
        }
    }
}

/// Returns the `--help` text of a command. `words` starts with the program's name.
fn help(program: &Path, words: &[&str], columns: usize) -> String {
    let mut command = Command::new(program);
    command
        .args(&words[1..])
        .arg("--help")
        .env("COLUMNS", columns.to_string());
    Output::of(command).ok().text()
}

/// Appends the section of one command, then those of its subcommands or help topics.
fn append_command_section(program: &Path, words: &[&str], text: &mut String) {
    let help = help(program, words, 100);
    let (about, rest) = help.split_once("\nUsage: ").unwrap();
    let (usage, rest) = rest.split_once("\n\n").unwrap();
    if words.len() > 1 {
        *text += &format!("{} {}\n\n", "#".repeat(words.len()), words[1..].join(" "));
    }
    for paragraph in about.split("\n\n") {
        *text += &format!("{}\n\n", markdown(paragraph));
    }
    *text += &format!("```text\n{}\n```\n\n", usage.replace("\n       ", "\n"));

    let mut subcommands = Vec::new();
    for (heading, lines) in sections(rest) {
        if heading.starts_with("Example") {
            let lines: Vec<&str> = lines
                .iter()
                .map(|line| line.strip_prefix("  ").unwrap_or(line))
                .collect();
            *text += &format!("{heading}:\n\n```sh\n{}\n```\n\n", lines.join("\n").trim_end());
            continue;
        }
        let mut rows = String::new();
        for (name, description) in entries(&lines) {
            let is_common = name.starts_with("--config-dir") && words.len() > 1;
            if is_common || ["help", "-h, --help", "-V, --version"].contains(&name) {
                continue;
            }
            let mut cell = format!("`{name}`");
            if heading.to_lowercase().ends_with("commands") || heading == TOPICS_HEADING {
                // A topic is listed as `holdfastctl help COMMAND TOPIC`.
                let name = name.rsplit(' ').next().unwrap();
                cell = format!("[{cell}](#{})", [&words[1..], &[name]].concat().join("-"));
                subcommands.push(name);
            }
            rows += &format!("| {cell} | {} |\n", describe(name, &description));
        }
        if !rows.is_empty() {
            *text += &format!("| {heading} | Description |\n| --- | --- |\n{rows}\n");
        }
    }
    for name in subcommands {
        append_command_section(program, &[words, &[name]].concat(), text);
    }
}

/// Splits a help text into headings, each with its indented lines.
pub(crate) fn sections(help: &str) -> Vec<(&str, Vec<&str>)> {
    let mut sections: Vec<(&str, Vec<&str>)> = Vec::new();
    for line in help.lines() {
        match line.strip_suffix(':').filter(|_| !line.starts_with(' ')) {
            Some(heading) => sections.push((heading, Vec::new())),
            None => sections.last_mut().unwrap().1.push(line),
        }
    }
    sections
}

/// Parses a section into names and descriptions. A description starts on the same line or on the next one.
pub(crate) fn entries<'a>(lines: &[&'a str]) -> Vec<(&'a str, String)> {
    let mut entries: Vec<(&str, String)> = Vec::new();
    for line in lines.iter().filter(|line| !line.trim().is_empty()) {
        let entry = line.trim_start();
        let indent = line.len() - entry.len();
        // clap indents an entry by 2 columns, or by 6 if it is a long option without a short form.
        if indent == 2 || (indent == 6 && entry.starts_with("--")) {
            let (name, description) = entry.split_once("  ").unwrap_or((entry, ""));
            entries.push((name, description.to_owned()));
        } else {
            entries.last_mut().unwrap().1 += &format!(" {entry}");
        }
    }
    entries
}

/// Formats a description as a table cell. Possible values become a list after the default.
fn describe(name: &str, description: &str) -> String {
    let text = markdown(description);
    let Some((summary, values)) = text.split_once(" Possible values:") else {
        return text;
    };
    let (values, default) = values.split_at(values.find(" [default: ").unwrap_or(values.len()));
    // The page's introduction lists the output formats.
    let values = if name.contains("--output") { "" } else { values };
    format!("{summary}{default}{}", values.replace(" - ", "<br>• "))
}

/// Joins wrapped lines, and escapes markup outside code spans.
fn markdown(text: &str) -> String {
    let line = text
        .split_whitespace()
        .collect::<Vec<_>>()
        .join(" ")
        .replace('|', "\\|");
    // The pieces with even indices are outside backticks.
    let parts = line.split('`').enumerate().map(|(index, part)| match index % 2 {
        0 => part.replace('*', "\\*").replace('<', "\\<"),
        _ => part.to_owned(),
    });
    parts.collect::<Vec<_>>().join("`")
}
